# Run with `promtool test rules rules_test.yaml`. Each alert must fire on time, not early and not for healthy targets.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
- name: FairleadServerDown
  interval: 1m
  input_series:
  - {series: 'up{job="fairlead",role="server",node="n1"}', values: '1x5 0x10'}
  - {series: 'up{job="fairlead",role="server",node="n2"}', values: '1x15'}
  - {series: 'up{job="fairlead",role="agent",node="w1"}', values: '0x15'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadServerDown}
  - {eval_time: 7m, alertname: FairleadServerDown}
  - eval_time: 9m
    alertname: FairleadServerDown
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "Prometheus cannot scrape server n1 in cluster fairlead."
        description: "Check the fairlead-server service, the network path to its metrics port and the client certificate of Prometheus."
        runbook: deploy/observability/README.md#fairleadserverdown
- name: FairleadServersMissing
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_members{job="fairlead",role="server",node="n1"}', values: '3x15'}
  - {series: 'fairlead_raft_is_leader{job="fairlead",role="server",node="n1"}', values: '1x15'}
  - {series: 'fairlead_raft_is_leader{job="fairlead",role="server",node="n2"}', values: '0x15'}
  - {series: 'fairlead_raft_is_leader{job="fairlead",role="server",node="n3"}', values: '0x5 stale'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadServersMissing}
  - {eval_time: 10m, alertname: FairleadServersMissing}
  - eval_time: 12m
    alertname: FairleadServersMissing
    exp_alerts:
    - exp_labels: {job: "fairlead", severity: "warning"}
      exp_annotations:
        summary: "Prometheus is not scraping 1 member of cluster fairlead."
        description: "Find them with `fairlead member list`. Restart them, or run `fairlead delete host NAME` if they are permanently gone."
        runbook: deploy/observability/README.md#fairleadserversmissing
- name: FairleadNoServers
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_is_leader{job="fairlead",role="server",node="n1"}', values: '1x5 stale'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadNoServers}
  - {eval_time: 9m, alertname: FairleadNoServers}
  - eval_time: 12m
    alertname: FairleadNoServers
    exp_alerts:
    - exp_labels: {severity: "critical"}
      exp_annotations:
        summary: "Prometheus has no metrics from any Fairlead server."
        description: "Run `fairlead status`. If the cluster is healthy, check service discovery and the client certificate of Prometheus."
        runbook: deploy/observability/README.md#fairleadserverdown
- name: FairleadQuorumAtRisk
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_voters{job="fairlead",role="server",node="n1"}', values: '3x15'}
  - {series: 'fairlead_raft_is_voter{job="fairlead",role="server",node="n1"}', values: '1x15'}
  - {series: 'fairlead_raft_is_voter{job="fairlead",role="server",node="n2"}', values: '1x15'}
  - {series: 'fairlead_raft_is_voter{job="fairlead",role="server",node="n3"}', values: '1x5 stale'}
  - {series: 'fairlead_raft_voters{job="alone",role="server",node="a"}', values: '1x15'}
  - {series: 'fairlead_raft_is_voter{job="alone",role="server",node="a"}', values: '1x15'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadQuorumAtRisk}
  - {eval_time: 7m, alertname: FairleadQuorumAtRisk}
  - eval_time: 9m
    alertname: FairleadQuorumAtRisk
    exp_alerts:
    - exp_labels: {job: "fairlead", severity: "critical"}
      exp_annotations:
        summary: "Cluster fairlead has only 2 voters up, so its quorum is at risk or lost."
        description: "Bring the missing servers back. Do not restart, upgrade or remove any other server until then."
        runbook: deploy/observability/README.md#fairleadquorumatrisk
- name: FairleadNoLeader
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_has_leader{job="fairlead",role="server",node="n1"}', values: '1x3 0 1 0x5'}
  - {series: 'fairlead_raft_has_leader{job="fairlead",role="server",node="n2"}', values: '1x10'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadNoLeader}
  - {eval_time: 5m, alertname: FairleadNoLeader}
  - {eval_time: 6m, alertname: FairleadNoLeader}
  - eval_time: 8m
    alertname: FairleadNoLeader
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "critical"}
      exp_annotations:
        summary: "Server n1 has no leader."
        description: "It cannot serve writes or linearizable reads. Check that a majority of the voters is up and that their peer ports are reachable."
        runbook: deploy/observability/README.md#fairleadnoleader
- name: FairleadLeaderChanges
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_leader_changes_total{job="fairlead",role="server",node="n1"}', values: '0x20 1x2 2+0x2 4 6 8 10x20'}
  alert_rule_test:
  - {eval_time: 20m, alertname: FairleadLeaderChanges}
  - {eval_time: 24m, alertname: FairleadLeaderChanges}
  - eval_time: 34m
    alertname: FairleadLeaderChanges
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "Server n1 saw 10 leader changes in 15 minutes."
        description: "Look for slow disks, CPU starvation or packet loss between servers."
        runbook: deploy/observability/README.md#fairleadleaderchanges
- name: FairleadLeadersDie
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_suspicions_total{job="fairlead",role="server",node="n1"}', values: '0x20 2x10 4x10'}
  alert_rule_test:
  - {eval_time: 20m, alertname: FairleadLeadersDie}
  - {eval_time: 29m, alertname: FairleadLeadersDie}
  - eval_time: 35m
    alertname: FairleadLeadersDie
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "Server n1 detected 4 leader process failures in an hour."
        description: "Look for crashes, OOM kills or automation that restarts the servers."
        runbook: deploy/observability/README.md#fairleadleadersdie
- name: FairleadMemberDiverged
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="divergence"}', values: '0x5 1x5'}
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="backup"}', values: '1x10'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadMemberDiverged}
  - eval_time: 7m
    alertname: FairleadMemberDiverged
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", alarm: "divergence", severity: "critical"}
      exp_annotations:
        summary: "Leader n1 reports that the members of cluster fairlead have inconsistent state."
        description: "Find the diverged member with `fairlead status`. Keep its data directory for analysis, and read the runbook before replacing it."
        runbook: deploy/observability/README.md#fairleadmemberdiverged
- name: FairleadMemberBehind
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_applied_index{job="fairlead",role="server",node="n2"}', values: '0+2000x20'}
  - {series: 'fairlead_raft_applied_index{job="fairlead",role="server",node="n1"}', values: '0+2000x5 10000x15'}
  - {series: 'fairlead_raft_applied_index{job="other",role="server",node="n1"}', values: '1x20'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadMemberBehind}
  - {eval_time: 8m, alertname: FairleadMemberBehind}
  - eval_time: 14m
    alertname: FairleadMemberBehind
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "Server n1 is 18k Raft log entries behind the most up-to-date member."
        description: "Reads on this server wait until it catches up. Check its disk, CPU and network."
        runbook: deploy/observability/README.md#fairleadmemberbehind
- name: FairleadApplySlow
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_last_log_index{job="fairlead",role="server",node="n1"}', values: '10000x10'}
  - {series: 'fairlead_raft_applied_index{job="fairlead",role="server",node="n1"}', values: '4000x10'}
  - {series: 'fairlead_raft_last_log_index{job="fairlead",role="server",node="n2"}', values: '10000x10'}
  - {series: 'fairlead_raft_applied_index{job="fairlead",role="server",node="n2"}', values: '9999x10'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadApplySlow}
  - eval_time: 6m
    alertname: FairleadApplySlow
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "Server n1 has 6k unapplied Raft log entries."
        description: "Check that the cluster has a quorum, then check the server's disk and CPU."
        runbook: deploy/observability/README.md#fairleadapplyslow
- name: FairleadProposalsPile
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_proposals{job="fairlead",role="server",node="n1"}', values: '2000x10'}
  - {series: 'fairlead_raft_proposals{job="fairlead",role="server",node="n2"}', values: '900x10'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadProposalsPile}
  - eval_time: 6m
    alertname: FairleadProposalsPile
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "Server n1 has 2k writes waiting to commit."
        description: "Check the quorum and fsync latency. The audit log identifies clients with a high write rate."
        runbook: deploy/observability/README.md#fairleadproposalspile
- name: FairleadFsyncSlow
  interval: 1m
  input_series:
  - {series: 'fairlead_storage_commit_seconds_bucket{job="fairlead",role="server",node="n1",le="0.1"}', values: '0x30'}
  - {series: 'fairlead_storage_commit_seconds_bucket{job="fairlead",role="server",node="n1",le="0.25"}', values: '0+60x30'}
  - {series: 'fairlead_storage_commit_seconds_bucket{job="fairlead",role="server",node="n1",le="+Inf"}', values: '0+60x30'}
  - {series: 'fairlead_storage_commit_seconds_bucket{job="fairlead",role="server",node="n2",le="0.005"}', values: '0+60x40'}
  - {series: 'fairlead_storage_commit_seconds_bucket{job="fairlead",role="server",node="n2",le="+Inf"}', values: '0+60x40'}
  alert_rule_test:
  - {eval_time: 9m, alertname: FairleadFsyncSlow}
  - eval_time: 15m
    alertname: FairleadFsyncSlow
    exp_alerts:
    - exp_labels: {job: "fairlead", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "The p99 fsync latency on server n1 is 248.5ms."
        description: "Measure the disk with `fairlead check --pre`. Consider a dedicated disk for the data directory."
        runbook: deploy/observability/README.md#fairleadfsyncslow
- name: FairleadFsyncVerySlow
  interval: 1m
  input_series:
  - {series: 'fairlead_storage_commit_seconds_bucket{job="fairlead",role="server",node="n1",le="0.5"}', values: '0x30'}
  - {series: 'fairlead_storage_commit_seconds_bucket{job="fairlead",role="server",node="n1",le="1.0"}', values: '0+60x30'}
  - {series: 'fairlead_storage_commit_seconds_bucket{job="fairlead",role="server",node="n1",le="+Inf"}', values: '0+60x30'}
  - {series: 'fairlead_storage_commit_seconds_bucket{job="fairlead",role="server",node="n2",le="0.1"}', values: '0x30'}
  - {series: 'fairlead_storage_commit_seconds_bucket{job="fairlead",role="server",node="n2",le="0.25"}', values: '0+60x30'}
  - {series: 'fairlead_storage_commit_seconds_bucket{job="fairlead",role="server",node="n2",le="+Inf"}', values: '0+60x30'}
  alert_rule_test:
  - {eval_time: 9m, alertname: FairleadFsyncVerySlow}
  - eval_time: 15m
    alertname: FairleadFsyncVerySlow
    exp_alerts:
    - exp_labels: {job: "fairlead", node: "n1", severity: "critical"}
      exp_annotations:
        summary: "The p99 fsync latency on server n1 is 995ms."
        description: "Writes wait for an fsync on a majority of the servers. Reduce other disk load, or move the data directory to a faster disk."
        runbook: deploy/observability/README.md#fairleadfsyncslow
- name: FairleadDiskLow
  interval: 1m
  input_series:
  - {series: 'fairlead_storage_free_bytes{job="fairlead",role="server",node="n1"}', values: '500000000x10'}
  - {series: 'fairlead_storage_min_free_bytes{job="fairlead",role="server",node="n1"}', values: '268435456x10'}
  - {series: 'fairlead_storage_free_bytes{job="fairlead",role="server",node="n2"}', values: '600000000x10'}
  - {series: 'fairlead_storage_min_free_bytes{job="fairlead",role="server",node="n2"}', values: '268435456x10'}
  - {series: 'fairlead_storage_free_bytes{job="fairlead",role="server",node="n3"}', values: '5x10'}
  - {series: 'fairlead_storage_min_free_bytes{job="fairlead",role="server",node="n3"}', values: '0x10'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadDiskLow}
  - eval_time: 6m
    alertname: FairleadDiskLow
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "Server n1 has only 476.8MiB of free disk space."
        description: "Free space on the data directory's filesystem, starting with logs and old backups."
        runbook: deploy/observability/README.md#fairleaddisklow
- name: FairleadDiskFillsUp
  interval: 1m
  input_series:
  - {series: 'fairlead_storage_free_bytes{job="fairlead",role="server",node="n1"}', values: '5000000000-5000000x120'}
  - {series: 'fairlead_storage_min_free_bytes{job="fairlead",role="server",node="n1"}', values: '268435456x120'}
  - {series: 'fairlead_storage_free_bytes{job="fairlead",role="server",node="n2"}', values: '5000000000-100000x120'}
  - {series: 'fairlead_storage_min_free_bytes{job="fairlead",role="server",node="n2"}', values: '268435456x120'}
  alert_rule_test:
  - {eval_time: 50m, alertname: FairleadDiskFillsUp}
  - eval_time: 90m
    alertname: FairleadDiskFillsUp
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "Free disk space on server n1 is predicted to fall below --min-free-mib within 24 hours."
        description: "Find what is growing on the data directory's filesystem, and free or add space."
        runbook: deploy/observability/README.md#fairleaddisklow
- name: FairleadDiskStalled
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="disk-stall"}', values: '0x5 1x5'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadDiskStalled}
  - eval_time: 8m
    alertname: FairleadDiskStalled
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", alarm: "disk-stall", severity: "critical"}
      exp_annotations:
        summary: "The disk of server n1 does not respond."
        description: "The server refuses requests and does not lead. Check the kernel log and the storage behind the data directory."
        runbook: deploy/observability/README.md#fairleaddiskstalled
- name: FairleadPeerLinkBroken
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="peer-link"}', values: '0x5 1x5'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadPeerLinkBroken}
  - eval_time: 8m
    alertname: FairleadPeerLinkBroken
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", alarm: "peer-link", severity: "warning"}
      exp_annotations:
        summary: "Server n1 cannot reach another server that is running."
        description: "`fairlead status` names the link. Check the firewalls and routes for the peer port."
        runbook: deploy/observability/README.md#fairleadpeerlinkbroken
- name: FairleadDiskShort
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="disk"}', values: '0x5 1x5'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadDiskShort}
  - eval_time: 7m
    alertname: FairleadDiskShort
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", alarm: "disk", severity: "critical"}
      exp_annotations:
        summary: "Free disk space on server n1 is below --min-free-mib."
        description: "Free space now. The cluster refuses writes that need space once the servers with enough space no longer form a majority."
        runbook: deploy/observability/README.md#fairleaddisklow
- name: FairleadWritesRefused
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="space"}', values: '0x5 1x5'}
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n2",alarm="space"}', values: '0x10'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadWritesRefused}
  - eval_time: 7m
    alertname: FairleadWritesRefused
    exp_alerts:
    - exp_labels: {job: "fairlead", severity: "critical"}
      exp_annotations:
        summary: "Cluster fairlead refuses writes that need space because it is over its storage quota or low on disk space."
        description: "`fairlead status` shows the cause. Delete unused objects, raise --quota-mib on every server, or free disk space."
        runbook: deploy/observability/README.md#fairleadwritesrefused
- name: FairleadQuotaNear
  interval: 1m
  input_series:
  - {series: 'fairlead_state_bytes{job="fairlead",role="server",node="n1"}', values: '70x3 90x10'}
  - {series: 'fairlead_state_quota_bytes{job="fairlead",role="server",node="n1"}', values: '100x13'}
  - {series: 'fairlead_state_bytes{job="free",role="server",node="a"}', values: '90x13'}
  - {series: 'fairlead_state_quota_bytes{job="free",role="server",node="a"}', values: '0x13'}
  alert_rule_test:
  - {eval_time: 3m, alertname: FairleadQuotaNear}
  - {eval_time: 7m, alertname: FairleadQuotaNear}
  - eval_time: 10m
    alertname: FairleadQuotaNear
    exp_alerts:
    - exp_labels: {job: "fairlead", severity: "warning"}
      exp_annotations:
        summary: "Cluster fairlead is using 90% of its storage quota."
        description: "Delete unused objects or raise --quota-mib on every server. Above the quota, the cluster refuses writes that need space."
        runbook: deploy/observability/README.md#fairleadquotanear
- name: FairleadBackupFails
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="backup"}', values: '1x20'}
  alert_rule_test:
  - {eval_time: 9m, alertname: FairleadBackupFails}
  - eval_time: 11m
    alertname: FairleadBackupFails
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", alarm: "backup", severity: "warning"}
      exp_annotations:
        summary: "Scheduled backups are failing on server n1."
        description: "`fairlead status` shows the reason. Check that --backup-dir is writable and has space, and that the cluster has a quorum."
        runbook: deploy/observability/README.md#fairleadbackupfails
- name: FairleadCertificateExpires
  interval: 1m
  input_series:
  - {series: 'fairlead_certificate_expiry_timestamp_seconds{job="fairlead",role="server",node="n1",certificate="client"}', values: '345600x120'}
  - {series: 'fairlead_certificate_expiry_timestamp_seconds{job="fairlead",role="server",node="n1",certificate="peer"}', values: '777600x120'}
  - {series: 'fairlead_certificate_expiry_timestamp_seconds{job="fairlead",role="server",node="n1",certificate="peer-authority"}', values: '345600x120'}
  alert_rule_test:
  - {eval_time: 50m, alertname: FairleadCertificateExpires}
  - eval_time: 70m
    alertname: FairleadCertificateExpires
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", certificate: "client", severity: "warning"}
      exp_annotations:
        summary: "The client certificate of n1 expires in 3d 22h 50m 0s."
        description: "Automatic renewal is failing. Read the log of the server or agent on that host."
        runbook: deploy/observability/README.md#fairleadcertificateexpires
- name: FairleadCertificateExpiresSoon
  interval: 1m
  input_series:
  - {series: 'fairlead_certificate_expiry_timestamp_seconds{job="fairlead",role="agent",node="w1",certificate="node"}', values: '86460x10'}
  alert_rule_test:
  - {eval_time: 0m, alertname: FairleadCertificateExpiresSoon}
  - eval_time: 5m
    alertname: FairleadCertificateExpiresSoon
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", certificate: "node", severity: "critical"}
      exp_annotations:
        summary: "The node certificate of w1 expires in 23h 56m 0s."
        description: "Automatic renewal is failing, and an expired certificate needs manual recovery. Read the log of the server or agent on that host now."
        runbook: deploy/observability/README.md#fairleadcertificateexpires
- name: FairleadAuthorityExpires
  interval: 1m
  input_series:
  - {series: 'fairlead_certificate_expiry_timestamp_seconds{job="fairlead",role="server",node="n1",certificate="peer-authority"}', values: '6912000x120'}
  - {series: 'fairlead_certificate_expiry_timestamp_seconds{job="fairlead",role="server",node="n2",certificate="peer-authority"}', values: '6912000x120'}
  - {series: 'fairlead_certificate_expiry_timestamp_seconds{job="fairlead",role="server",node="n2",certificate="client-authority"}', values: '69120000x120'}
  - {series: 'fairlead_certificate_expiry_timestamp_seconds{job="fairlead",role="server",node="n2",certificate="client"}', values: '6912000x120'}
  alert_rule_test:
  - {eval_time: 50m, alertname: FairleadAuthorityExpires}
  - eval_time: 70m
    alertname: FairleadAuthorityExpires
    exp_alerts:
    - exp_labels: {job: "fairlead", certificate: "peer-authority", severity: "warning"}
      exp_annotations:
        summary: "The CA certificate peer-authority of cluster fairlead expires in 79d 22h 50m 0s."
        description: "Run `fairlead cert rotate client` or `fairlead cert rotate peer`. After rotating the client CA, reissue user certificates."
        runbook: deploy/observability/README.md#fairleadauthorityexpires
- name: FairleadVersionsMixed
  interval: 1m
  input_series:
  - {series: 'fairlead_build_info{job="fairlead",role="server",node="n1",version="0.1.0"}', values: '1x1500'}
  - {series: 'fairlead_build_info{job="fairlead",role="server",node="n2",version="0.2.0"}', values: '1x1500'}
  - {series: 'fairlead_build_info{job="same",node="a",version="0.2.0"}', values: '1x1500'}
  - {series: 'fairlead_build_info{job="same",node="b",version="0.2.0"}', values: '1x1500'}
  alert_rule_test:
  - {eval_time: 23h, alertname: FairleadVersionsMixed}
  - eval_time: 24h30m
    alertname: FairleadVersionsMixed
    exp_alerts:
    - exp_labels: {job: "fairlead", severity: "info"}
      exp_annotations:
        summary: "Cluster fairlead has been running 2 different Fairlead versions for over a day."
        description: "Finish the upgrade. Features that need the newer version are rejected until every member runs it."
        runbook: deploy/observability/README.md#fairleadversionsmixed
- name: FairleadApiErrors
  interval: 1m
  input_series:
  - {series: 'fairlead_api_requests_total{job="fairlead",role="server",node="n1",rpc="fairlead.v1.Objects/Get",code="0"}', values: '0+90x20'}
  - {series: 'fairlead_api_requests_total{job="fairlead",role="server",node="n1",rpc="fairlead.v1.Objects/Get",code="14"}', values: '0+10x20'}
  - {series: 'fairlead_api_requests_total{job="fairlead",role="server",node="n2",rpc="fairlead.v1.Objects/Get",code="0"}', values: '0+90x20'}
  - {series: 'fairlead_api_requests_total{job="fairlead",role="server",node="n2",rpc="fairlead.v1.Objects/Get",code="5"}', values: '0+90x20'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadApiErrors}
  - eval_time: 10m
    alertname: FairleadApiErrors
    exp_alerts:
    - exp_labels: {job: "fairlead", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "10% of gRPC requests to server n1 are failing."
        description: "Check the quorum with `fairlead status`, then read the server's log."
        runbook: deploy/observability/README.md#fairleadapierrors
- name: FairleadApiSlow
  interval: 1m
  input_series:
  - {series: 'fairlead_api_request_seconds_bucket{job="fairlead",role="server",node="n1",rpc="fairlead.v1.Objects/Apply",le="1.0"}', values: '0x30'}
  - {series: 'fairlead_api_request_seconds_bucket{job="fairlead",role="server",node="n1",rpc="fairlead.v1.Objects/Apply",le="2.5"}', values: '0+60x30'}
  - {series: 'fairlead_api_request_seconds_bucket{job="fairlead",role="server",node="n1",rpc="fairlead.v1.Objects/Apply",le="+Inf"}', values: '0+60x30'}
  - {series: 'fairlead_api_request_seconds_bucket{job="fairlead",role="server",node="n1",rpc="fairlead.v1.Cluster/WaitProgrammed",le="1.0"}', values: '0x30'}
  - {series: 'fairlead_api_request_seconds_bucket{job="fairlead",role="server",node="n1",rpc="fairlead.v1.Cluster/WaitProgrammed",le="2.5"}', values: '0+60x30'}
  - {series: 'fairlead_api_request_seconds_bucket{job="fairlead",role="server",node="n1",rpc="fairlead.v1.Cluster/WaitProgrammed",le="+Inf"}', values: '0+60x30'}
  - {series: 'fairlead_api_request_seconds_bucket{job="fairlead",role="server",node="n2",rpc="fairlead.v1.Objects/Apply",le="0.005"}', values: '0+60x40'}
  - {series: 'fairlead_api_request_seconds_bucket{job="fairlead",role="server",node="n2",rpc="fairlead.v1.Objects/Apply",le="+Inf"}', values: '0+60x40'}
  alert_rule_test:
  - {eval_time: 9m, alertname: FairleadApiSlow}
  - eval_time: 15m
    alertname: FairleadApiSlow
    exp_alerts:
    - exp_labels: {job: "fairlead", node: "n1", rpc: "fairlead.v1.Objects/Apply", severity: "warning"}
      exp_annotations:
        summary: "The p99 latency of fairlead.v1.Objects/Apply on server n1 is 2.485s."
        description: "Check fsync latency, pending writes and the network between servers."
        runbook: deploy/observability/README.md#fairleadapislow
- name: FairleadKubeErrors
  interval: 1m
  input_series:
  - {series: 'fairlead_kube_requests_total{job="fairlead",role="server",node="n1",verb="get",code="200"}', values: '0+90x20'}
  - {series: 'fairlead_kube_requests_total{job="fairlead",role="server",node="n1",verb="get",code="503"}', values: '0+10x20'}
  - {series: 'fairlead_kube_requests_total{job="fairlead",role="server",node="n2",verb="get",code="200"}', values: '0+90x20'}
  - {series: 'fairlead_kube_requests_total{job="fairlead",role="server",node="n2",verb="get",code="404"}', values: '0+90x20'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadKubeErrors}
  - eval_time: 10m
    alertname: FairleadKubeErrors
    exp_alerts:
    - exp_labels: {job: "fairlead", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "10% of Kubernetes API requests to server n1 are failing with 5xx errors."
        description: "Check the quorum with `fairlead status`, then read the server's log."
        runbook: deploy/observability/README.md#fairleadapierrors
- name: FairleadConnectionsRefused
  interval: 1m
  input_series:
  - {series: 'fairlead_api_refused_connections_total{job="fairlead",role="server",node="n1"}', values: '0x10 5x10'}
  alert_rule_test:
  - {eval_time: 9m, alertname: FairleadConnectionsRefused}
  - {eval_time: 20m, alertname: FairleadConnectionsRefused}
  - eval_time: 12m
    alertname: FairleadConnectionsRefused
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "Server n1 rejected 5 connections in 5 minutes."
        description: "The server has reached its connection limit. Find the clients that hold the connections."
        runbook: deploy/observability/README.md#fairleadconnectionsrefused
- name: FairleadCallsRefused
  interval: 1m
  input_series:
  - {series: 'fairlead_api_refused_calls_total{job="fairlead",role="server",node="n1"}', values: '0+120x30'}
  - {series: 'fairlead_api_refused_calls_total{job="fairlead",role="server",node="n2"}', values: '0+30x30'}
  alert_rule_test:
  - {eval_time: 9m, alertname: FairleadCallsRefused}
  - eval_time: 15m
    alertname: FairleadCallsRefused
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "info"}
      exp_annotations:
        summary: "Server n1 is rejecting 2 requests per second."
        description: "A client is not authorized or has too many requests in flight. Find it in the server's audit log."
        runbook: deploy/observability/README.md#fairleadcallsrefused
- name: FairleadAuditLogFails
  interval: 1m
  input_series:
  - {series: 'fairlead_api_audit_errors_total{job="fairlead",role="server",node="n1"}', values: '0x10 1x30'}
  alert_rule_test:
  - {eval_time: 9m, alertname: FairleadAuditLogFails}
  - {eval_time: 35m, alertname: FairleadAuditLogFails}
  - eval_time: 12m
    alertname: FairleadAuditLogFails
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "critical"}
      exp_annotations:
        summary: "Server n1 failed to write 1 audit log record in 15 minutes."
        description: "Check for a full disk, and check that the server has permission to write the audit log."
        runbook: deploy/observability/README.md#fairleadauditlogfails
- name: FairleadWatchesExpire
  interval: 1m
  input_series:
  - {series: 'fairlead_watch_expired_total{job="fairlead",role="server",node="n1"}', values: '0+2x60'}
  - {series: 'fairlead_watch_expired_total{job="fairlead",role="server",node="n2"}', values: '0x60'}
  alert_rule_test:
  - {eval_time: 15m, alertname: FairleadWatchesExpire}
  - eval_time: 35m
    alertname: FairleadWatchesExpire
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "info"}
      exp_annotations:
        summary: "30 watches on server n1 expired in 15 minutes, forcing clients to relist."
        description: "Look for slow watch clients, or for a client that writes in a loop."
        runbook: deploy/observability/README.md#fairleadwatchesexpire
- name: FairleadAgentDown
  interval: 1m
  input_series:
  - {series: 'up{job="fairlead",role="agent",node="w1"}', values: '1x5 0x10'}
  - {series: 'up{job="fairlead",role="server",node="n1"}', values: '0x15'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadAgentDown}
  - {eval_time: 10m, alertname: FairleadAgentDown}
  - eval_time: 12m
    alertname: FairleadAgentDown
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", severity: "warning"}
      exp_annotations:
        summary: "Prometheus cannot scrape the agent on node w1."
        description: "Run `systemctl status fairlead-agent` on the node. Without its agent, a node keeps its rules but gets no endpoint updates."
        runbook: deploy/observability/README.md#fairleadagentdown
- name: FairleadAgentDisconnected
  interval: 1m
  input_series:
  - {series: 'fairlead_agent_connected{job="fairlead",role="agent",node="w1"}', values: '1x5 0x10'}
  - {series: 'fairlead_agent_connected{job="fairlead",role="agent",node="w2"}', values: '1x15'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadAgentDisconnected}
  - {eval_time: 10m, alertname: FairleadAgentDisconnected}
  - eval_time: 12m
    alertname: FairleadAgentDisconnected
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", severity: "warning"}
      exp_annotations:
        summary: "The agent on node w1 is not connected to any server."
        description: "The node gets no endpoint updates. Read the agent's log, and check its network path to the servers, its certificate and its clock."
        runbook: deploy/observability/README.md#fairleadagentdisconnected
- name: FairleadStreamsFlap
  interval: 1m
  input_series:
  - {series: 'fairlead_agent_stream_ends_total{job="fairlead",role="agent",node="w1"}', values: '0+1x40'}
  - {series: 'fairlead_agent_stream_ends_total{job="fairlead",role="agent",node="w2"}', values: '0x40'}
  alert_rule_test:
  - {eval_time: 10m, alertname: FairleadStreamsFlap}
  - eval_time: 25m
    alertname: FairleadStreamsFlap
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", severity: "warning"}
      exp_annotations:
        summary: "The agent on node w1 disconnected 15 times in 15 minutes."
        description: "Read the agent's log for the reason, and check the network between the node and the servers."
        runbook: deploy/observability/README.md#fairleadagentdisconnected
- name: FairleadNodesLost
  interval: 1m
  input_series:
  - {series: 'fairlead_state_nodes{job="fairlead",role="server",node="n1",lease="expired"}', values: '0x5 2x10'}
  - {series: 'fairlead_state_nodes{job="fairlead",role="server",node="n1",lease="live"}', values: '9x15'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadNodesLost}
  - {eval_time: 10m, alertname: FairleadNodesLost}
  - eval_time: 12m
    alertname: FairleadNodesLost
    exp_alerts:
    - exp_labels: {job: "fairlead", severity: "warning"}
      exp_annotations:
        summary: "The leases of 2 nodes in cluster fairlead have expired."
        description: "Their pods were removed from the endpoints. Find the nodes with `fairlead get nodes`, and restore or delete them."
        runbook: deploy/observability/README.md#fairleadnodeslost
- name: FairleadNodesFrozen
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="mass-failure"}', values: '0x5 1x5'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadNodesFrozen}
  - {eval_time: 6m, alertname: FairleadNodesFrozen}
  - eval_time: 8m
    alertname: FairleadNodesFrozen
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", alarm: "mass-failure", severity: "critical"}
      exp_annotations:
        summary: "Most nodes in cluster fairlead stopped sending heartbeats at once, so endpoint removal is suspended."
        description: "Check the network and the servers. If the nodes are permanently gone, delete them."
        runbook: deploy/observability/README.md#fairleadnodesfrozen
- name: FairleadNodeTwice
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="twins"}', values: '0x5 1x5'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadNodeTwice}
  - {eval_time: 6m, alertname: FairleadNodeTwice}
  - eval_time: 8m
    alertname: FairleadNodeTwice
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", alarm: "twins", severity: "critical"}
      exp_annotations:
        summary: "Multiple agents in cluster fairlead are using the same node identity."
        description: "`fairlead status` shows their addresses. On the cloned host, stop the agent, delete its state directory and join under a different name."
        runbook: deploy/observability/README.md#fairleadnodetwice
- name: FairleadAgentBehind
  interval: 1m
  input_series:
  - {series: 'fairlead_state_revision{job="fairlead",role="server",node="n1"}', values: '100+10x20'}
  - {series: 'fairlead_agent_applied_revision{job="fairlead",role="agent",node="w1"}', values: '100x20'}
  - {series: 'fairlead_agent_applied_revision{job="fairlead",role="agent",node="w2"}', values: '90+10x20'}
  alert_rule_test:
  - {eval_time: 2m, alertname: FairleadAgentBehind}
  - {eval_time: 4m, alertname: FairleadAgentBehind}
  - eval_time: 8m
    alertname: FairleadAgentBehind
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", severity: "warning"}
      exp_annotations:
        summary: "The data plane on node w1 is more than two minutes out of date."
        description: "Run `fairlead check` to see whether the agent is disconnected, slow or failing to program the kernel."
        runbook: deploy/observability/README.md#fairleadagentbehind
- name: FairleadSyncFails
  interval: 1m
  input_series:
  - {series: 'fairlead_agent_sync_failures_total{job="fairlead",role="agent",node="w1"}', values: '0x5 1+1x30'}
  - {series: 'fairlead_agent_sync_failures_total{job="fairlead",role="agent",node="w2"}', values: '0x5 1x30'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadSyncFails}
  - {eval_time: 14m, alertname: FairleadSyncFails}
  - eval_time: 20m
    alertname: FairleadSyncFails
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", severity: "critical"}
      exp_annotations:
        summary: "Rule updates are failing on node w1."
        description: "The existing rules stay in place. Run `fairlead check` to see the kernel's error."
        runbook: deploy/observability/README.md#fairleadsyncfails
- name: FairleadSyncStuck
  interval: 1m
  input_series:
  - {series: 'kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds{job="fairlead",role="agent",node="w1"}', values: '60x20'}
  - {series: 'kubeproxy_sync_proxy_rules_last_timestamp_seconds{job="fairlead",role="agent",node="w1"}', values: '30x20'}
  - {series: 'kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds{job="fairlead",role="agent",node="w2"}', values: '60x20'}
  - {series: 'kubeproxy_sync_proxy_rules_last_timestamp_seconds{job="fairlead",role="agent",node="w2"}', values: '61x20'}
  alert_rule_test:
  - {eval_time: 2m, alertname: FairleadSyncStuck}
  - {eval_time: 3m, alertname: FairleadSyncStuck}
  - eval_time: 6m
    alertname: FairleadSyncStuck
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", severity: "critical"}
      exp_annotations:
        summary: "A rule update on node w1 has been pending for over a minute."
        description: "The existing rules stay in place. Run `fairlead check` and read the agent's log."
        runbook: deploy/observability/README.md#fairleadsyncfails
- name: FairleadSyncSlow
  interval: 1m
  input_series:
  - {series: 'kubeproxy_sync_proxy_rules_duration_seconds_bucket{job="fairlead",role="agent",node="w1",le="2.5"}', values: '0x60'}
  - {series: 'kubeproxy_sync_proxy_rules_duration_seconds_bucket{job="fairlead",role="agent",node="w1",le="5.0"}', values: '0+60x60'}
  - {series: 'kubeproxy_sync_proxy_rules_duration_seconds_bucket{job="fairlead",role="agent",node="w1",le="+Inf"}', values: '0+60x60'}
  - {series: 'kubeproxy_sync_proxy_rules_duration_seconds_bucket{job="fairlead",role="agent",node="w2",le="0.005"}', values: '0+60x40'}
  - {series: 'kubeproxy_sync_proxy_rules_duration_seconds_bucket{job="fairlead",role="agent",node="w2",le="+Inf"}', values: '0+60x40'}
  alert_rule_test:
  - {eval_time: 14m, alertname: FairleadSyncSlow}
  - eval_time: 30m
    alertname: FairleadSyncSlow
    exp_alerts:
    - exp_labels: {job: "fairlead", node: "w1", severity: "warning"}
      exp_annotations:
        summary: "The p99 rule sync duration on node w1 is 4.975s."
        description: "Check the node's CPU. In iptables mode with many Services, consider nftables or IPVS mode."
        runbook: deploy/observability/README.md#fairleadsyncslow
- name: FairleadDriftOften
  interval: 1m
  input_series:
  - {series: 'fairlead_agent_drift_total{job="fairlead",role="agent",node="w1"}', values: '0+3x10 30x50'}
  - {series: 'fairlead_agent_drift_total{job="fairlead",role="agent",node="w2"}', values: '0x5 900x55'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadDriftOften}
  - eval_time: 30m
    alertname: FairleadDriftOften
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", severity: "warning"}
      exp_annotations:
        summary: "The agent on node w1 repaired rule drift 10 times in an hour."
        description: "Another program keeps changing Fairlead's rules. Run `fairlead events --for node/w1`, and look for kube-proxy, a second agent or a firewall manager."
        runbook: deploy/observability/README.md#fairleaddriftoften
- name: FairleadConntrackSlow
  interval: 1m
  input_series:
  - {series: 'fairlead_agent_flows_look_seconds_sum{job="fairlead",role="agent",node="w1"}', values: '0+15x40'}
  - {series: 'fairlead_agent_flows_look_seconds_sum{job="fairlead",role="agent",node="w2"}', values: '0+1x40'}
  alert_rule_test:
  - {eval_time: 14m, alertname: FairleadConntrackSlow}
  - eval_time: 35m
    alertname: FairleadConntrackSlow
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", severity: "info"}
      exp_annotations:
        summary: "The agent on node w1 spends 25% of its time scanning the conntrack table."
        description: "Remove fewer endpoints at a time, or reduce the size of the conntrack table."
        runbook: deploy/observability/README.md#fairleadconntrackslow
- name: FairleadDnsErrors
  interval: 1m
  input_series:
  - {series: 'fairlead_dns_replies_total{job="fairlead",role="server",node="n1",code="NOERROR"}', values: '0+90x20'}
  - {series: 'fairlead_dns_replies_total{job="fairlead",role="server",node="n1",code="SERVFAIL"}', values: '0+10x20'}
  - {series: 'fairlead_dns_replies_total{job="fairlead",role="server",node="n2",code="NOERROR"}', values: '0+90x20'}
  - {series: 'fairlead_dns_replies_total{job="fairlead",role="server",node="n2",code="NXDOMAIN"}', values: '0+90x20'}
  # A busy agent on the same host does not hide the server's errors.
  - {series: 'fairlead_dns_replies_total{job="fairlead",role="agent",node="n1",code="NOERROR"}', values: '0+9000x20'}
  # A quiet agent whose clients ask for one broken outside name.
  - {series: 'fairlead_dns_replies_total{job="fairlead",role="agent",node="w1",code="NOERROR"}', values: '0+2x20'}
  - {series: 'fairlead_dns_replies_total{job="fairlead",role="agent",node="w1",code="SERVFAIL"}', values: '0+2x20'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadDnsErrors}
  - eval_time: 10m
    alertname: FairleadDnsErrors
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "critical"}
      exp_annotations:
        summary: "Server n1 answers 10% of DNS queries with SERVFAIL."
        description: "Check whether it has lost contact with the quorum, is overloaded, or has failing upstreams."
        runbook: deploy/observability/README.md#fairleaddnserrors
- name: FairleadDnsSlow
  interval: 1m
  input_series:
  - {series: 'fairlead_dns_reply_seconds_bucket{job="fairlead",role="server",node="n1",le="0.25"}', values: '0x30'}
  - {series: 'fairlead_dns_reply_seconds_bucket{job="fairlead",role="server",node="n1",le="0.5"}', values: '0+60x30'}
  - {series: 'fairlead_dns_reply_seconds_bucket{job="fairlead",role="server",node="n1",le="+Inf"}', values: '0+60x30'}
  - {series: 'fairlead_dns_reply_seconds_bucket{job="fairlead",role="server",node="n2",le="0.005"}', values: '0+60x40'}
  - {series: 'fairlead_dns_reply_seconds_bucket{job="fairlead",role="server",node="n2",le="+Inf"}', values: '0+60x40'}
  alert_rule_test:
  - {eval_time: 9m, alertname: FairleadDnsSlow}
  - eval_time: 15m
    alertname: FairleadDnsSlow
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "The p99 DNS latency on server n1 is 497.5ms."
        description: "Queries wait for a round trip to a quorum. Check the network to and between the servers, and their CPU load."
        runbook: deploy/observability/README.md#fairleaddnsslow
- name: FairleadDnsOverloaded
  interval: 1m
  input_series:
  - {series: 'fairlead_dns_overload_total{job="fairlead",role="server",node="n1"}', values: '0x5 10+10x20'}
  - {series: 'fairlead_dns_overload_total{job="fairlead",role="server",node="n2"}', values: '0x25'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadDnsOverloaded}
  - {eval_time: 7m, alertname: FairleadDnsOverloaded}
  - eval_time: 10m
    alertname: FairleadDnsOverloaded
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "Server n1 is overloaded with DNS queries."
        description: "It answers the excess with SERVFAIL. Point each host at its own agent, or enable DNS caching on the clients."
        runbook: deploy/observability/README.md#fairleaddnsoverloaded
- name: FairleadDnsStale
  interval: 1m
  input_series:
  - {series: 'fairlead_dns_stale_reads_total{job="fairlead",role="server",node="n1"}', values: '0x5 10+10x20'}
  - {series: 'fairlead_dns_snapshot_age_seconds{job="fairlead",role="server",node="n1"}', values: '1x25'}
  - {series: 'fairlead_dns_stale_reads_total{job="fairlead",role="agent",node="w1"}', values: '0x25'}
  - {series: 'fairlead_dns_stale_reads_total{job="fairlead",role="agent",node="during-restart"}', values: '0x6 3x18'}
  - {series: 'fairlead_dns_snapshot_age_seconds{job="fairlead",role="agent",node="w1"}', values: '1x5 40x20'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadDnsStale}
  - {eval_time: 7m, alertname: FairleadDnsStale}
  - eval_time: 10m
    alertname: FairleadDnsStale
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "warning"}
      exp_annotations:
        summary: "Server n1 cannot reach a quorum, so its DNS answers may be stale."
        description: "Run `fairlead status`, and restore the quorum or this host's connection to it."
        runbook: deploy/observability/README.md#fairleaddnsstale
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", severity: "warning"}
      exp_annotations:
        summary: "Agent w1 cannot reach a quorum, so its DNS answers may be stale."
        description: "Run `fairlead status`, and restore the quorum or this host's connection to it."
        runbook: deploy/observability/README.md#fairleaddnsstale
- name: FairleadDnsUnavailable
  interval: 1m
  input_series:
  - {series: 'fairlead_dns_unavailable_total{job="fairlead",role="server",node="n1"}', values: '0x5 10+10x20'}
  - {series: 'fairlead_dns_unavailable_total{job="fairlead",role="server",node="n2"}', values: '0x25'}
  alert_rule_test:
  - {eval_time: 5m, alertname: FairleadDnsUnavailable}
  - {eval_time: 6m, alertname: FairleadDnsUnavailable}
  - eval_time: 10m
    alertname: FairleadDnsUnavailable
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", severity: "critical"}
      exp_annotations:
        summary: "Server n1 is failing DNS queries because it has no sufficiently recent state."
        description: "It answers with SERVFAIL. Run `fairlead status`, and restore the quorum or this host's connection to it."
        runbook: deploy/observability/README.md#fairleaddnsstale
- name: FairleadDnsUpstreamFailing
  interval: 1m
  input_series:
  - {series: 'fairlead_dns_forward_upstreams{job="fairlead",role="agent",node="n1",state="down"}', values: '0x4 2x20'}
  - {series: 'fairlead_dns_cache_misses_total{job="fairlead",role="agent",node="n1"}', values: '0+10x25'}
  - {series: 'fairlead_dns_forward_upstreams{job="fairlead",role="server",node="n2",state="looping"}', values: '0x4 1x20'}
  - {series: 'fairlead_dns_forward_upstreams{job="fairlead",role="server",node="n2",state="up"}', values: '1x25'}
  - {series: 'fairlead_dns_cache_misses_total{job="fairlead",role="server",node="n2"}', values: '0+10x25'}
  # This server forwards nothing, so it does not test its upstream.
  - {series: 'fairlead_dns_forward_upstreams{job="fairlead",role="server",node="n1",state="down"}', values: '1x25'}
  - {series: 'fairlead_dns_cache_misses_total{job="fairlead",role="server",node="n1"}', values: '7x25'}
  # A short outage.
  - {series: 'fairlead_dns_forward_upstreams{job="fairlead",role="agent",node="w1",state="down"}', values: '0x9 1x7 0x7'}
  - {series: 'fairlead_dns_cache_misses_total{job="fairlead",role="agent",node="w1"}', values: '0+10x25'}
  alert_rule_test:
  - {eval_time: 14m, alertname: FairleadDnsUpstreamFailing}
  - eval_time: 16m
    alertname: FairleadDnsUpstreamFailing
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "n1", state: "down", severity: "warning"}
      exp_annotations:
        summary: "Agent n1 has 2 DNS upstreams in state down."
        description: "Names outside the cluster fail if no other upstream serves them. Its log names the upstream. Restore that, or correct `--dns-upstream`."
        runbook: deploy/observability/README.md#fairleaddnsupstreamfailing
    - exp_labels: {job: "fairlead", role: "server", node: "n2", state: "looping", severity: "warning"}
      exp_annotations:
        summary: "Server n2 has 1 DNS upstream in state looping."
        description: "Names outside the cluster fail if no other upstream serves them. Its log names the upstream. Restore that, or correct `--dns-upstream`."
        runbook: deploy/observability/README.md#fairleaddnsupstreamfailing
- name: FairleadBackupStale
  interval: 1m
  input_series:
  - {series: 'fairlead_backup_last_timestamp_seconds{job="fairlead",role="server",node="n1"}', values: '1x150'}
  - {series: 'fairlead_backup_interval_seconds{job="fairlead",role="server",node="n1"}', values: '3600x150'}
  alert_rule_test:
  - {eval_time: 130m, alertname: FairleadBackupStale}
  - eval_time: 140m
    alertname: FairleadBackupStale
    exp_alerts:
    - exp_labels: {job: "fairlead", severity: "warning"}
      exp_annotations:
        summary: "The newest backup of cluster fairlead is older than two backup intervals."
        description: "Run `fairlead check`, and read the servers' logs."
        runbook: deploy/observability/README.md#fairleadbackupstale
- name: FairleadServerHangs
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="hang"}', values: '0x4 1x20'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadServerHangs}
  - eval_time: 8m
    alertname: FairleadServerHangs
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", alarm: "hang", severity: "warning"}
      exp_annotations:
        summary: "A call of server n1 has not returned for over a minute."
        description: "`fairlead status` names the call. Check the disk or the program that it waits for."
        runbook: deploy/observability/README.md#fairleadserverhangs
- name: FairleadServerAddressUnused
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="address"}', values: '0x4 1x20'}
  alert_rule_test:
  - {eval_time: 8m, alertname: FairleadServerAddressUnused}
  - eval_time: 12m
    alertname: FairleadServerAddressUnused
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", alarm: "address", severity: "warning"}
      exp_annotations:
        summary: "The other servers do not use the peer address that n1 advertises."
        description: "`fairlead status` shows the reason."
        runbook: deploy/observability/README.md#fairleadserveraddressunused
- name: FairleadServerRolledBack
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="rollback"}', values: '0x4 1x20'}
  alert_rule_test:
  - {eval_time: 4m, alertname: FairleadServerRolledBack}
  - eval_time: 6m
    alertname: FairleadServerRolledBack
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", alarm: "rollback", severity: "warning"}
      exp_annotations:
        summary: "Server n1 started from an older copy of its data directory."
        description: "Acknowledged writes may be lost if other servers were restored too. Read the runbook."
        runbook: deploy/observability/README.md#fairleadserverrolledback
- name: FairleadAuditLogDown
  interval: 1m
  input_series:
  - {series: 'fairlead_alarm_in_force{job="fairlead",role="server",node="n1",alarm="audit"}', values: '0x4 1x20'}
  alert_rule_test:
  - {eval_time: 8m, alertname: FairleadAuditLogDown}
  - eval_time: 12m
    alertname: FairleadAuditLogDown
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "server", node: "n1", alarm: "audit", severity: "warning"}
      exp_annotations:
        summary: "Server n1 still cannot write its audit log."
        description: "It accepts changes without recording them. `fairlead status` shows the reason."
        runbook: deploy/observability/README.md#fairleadauditlogfails
- name: FairleadServiceWithoutEndpoints
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_has_leader{job="fairlead",role="server",node="n1"}', values: '1x90'}
  - {series: 'fairlead_service_endpoints{job="fairlead",role="server",node="n1",namespace="shop",service="web",state="ready"}', values: '2x4 0x80'}
  - {series: 'fairlead_service_endpoints{job="fairlead",role="server",node="n1",namespace="shop",service="web",state="unready"}', values: '0x85'}
  - {series: 'fairlead_service_endpoints{job="fairlead",role="server",node="n1",namespace="shop",service="restarted",state="ready"}', values: '1x6 0 0 1x80'}
  - {series: 'fairlead_service_endpoints{job="fairlead",role="server",node="n1",namespace="shop",service="unused",state="ready"}', values: '0x85'}
  - {series: 'fairlead_service_endpoints{job="fairlead",role="server",node="n1",namespace="shop",service="unused",state="unready"}', values: '0x85'}
  alert_rule_test:
  - {eval_time: 6m, alertname: FairleadServiceWithoutEndpoints}
  - eval_time: 10m
    alertname: FairleadServiceWithoutEndpoints
    exp_alerts:
    - exp_labels: {job: "fairlead", namespace: "shop", service: "web", severity: "critical"}
      exp_annotations:
        summary: "Service shop/web has no ready endpoint."
        description: "Its clients fail. Run `fairlead why web -n shop`."
        runbook: deploy/observability/README.md#fairleadservicewithoutendpoints
  promql_expr_test:
  - eval_time: 80m
    expr: count by (service) (ALERTS{alertname="FairleadServiceWithoutEndpoints", alertstate="firing"})
    exp_samples: [{labels: '{service="web"}', value: 1}]
- name: FairleadConnectionsFail
  interval: 15s
  input_series:
  - {series: 'fairlead_service_connections_total{job="fairlead",role="agent",node="w1",namespace="shop",service="web",port="80"}', values: '0+10x80'}
  - {series: 'fairlead_service_connection_failures_total{job="fairlead",role="agent",node="w1",namespace="shop",service="web",port="80",reason="refused"}', values: '0x16 5+5x63'}
  - {series: 'fairlead_service_connections_total{job="fairlead",role="agent",node="w2",namespace="shop",service="web",port="80"}', values: '0+1000x80'}
  - {series: 'fairlead_service_connection_failures_total{job="fairlead",role="agent",node="w2",namespace="shop",service="web",port="80",reason="refused"}', values: '0x80'}
  - {series: 'fairlead_service_connections_total{job="fairlead",role="agent",node="w1",namespace="shop",service="burst",port="80"}', values: '0+10x80'}
  - {series: 'fairlead_service_connection_failures_total{job="fairlead",role="agent",node="w1",namespace="shop",service="burst",port="80",reason="refused"}', values: '0x16 10 20 30x61'}
  - {series: 'fairlead_service_connections_total{job="fairlead",role="agent",node="w1",namespace="shop",service="restarted",port="80"}', values: '0+10x20 0+10x59'}
  - {series: 'fairlead_service_connection_failures_total{job="fairlead",role="agent",node="w1",namespace="shop",service="restarted",port="80",reason="refused"}', values: '30x20 0x59'}
  - {series: 'fairlead_service_connections_total{job="fairlead",role="agent",node="w1",namespace="shop",service="idle",port="80"}', values: '0x80'}
  - {series: 'fairlead_service_connection_failures_total{job="fairlead",role="agent",node="w1",namespace="shop",service="idle",port="80",reason="refused"}', values: '0x80'}
  alert_rule_test:
  - {eval_time: 8m, alertname: FairleadConnectionsFail}
  - eval_time: 11m
    alertname: FairleadConnectionsFail
    exp_alerts:
    - exp_labels: {job: "fairlead", namespace: "shop", service: "web", severity: "critical"}
      exp_annotations:
        summary: "50% of the connections to shop/web fail on at least one node."
        description: "Run `fairlead top service web -n shop` to see the endpoints and the callers."
        runbook: deploy/observability/README.md#fairleadconnectionsfail
- name: FairleadConnectionsDenied
  interval: 30s
  input_series:
  - {series: 'fairlead_service_connections_total{job="fairlead",node="w1",namespace="shop",service="web"}', values: '0+30x40 1200x300'}
  - {series: 'fairlead_service_connections_denied_total{job="fairlead",node="w1",namespace="shop",service="web"}', values: '0x40 10+10x300'}
  # Strangers try a Service that is in use, one that never was, and one whose clients have finished.
  - {series: 'fairlead_service_connections_total{job="fairlead",node="w1",namespace="shop",service="busy"}', values: '0+3x340'}
  - {series: 'fairlead_service_connections_denied_total{job="fairlead",node="w1",namespace="shop",service="busy"}', values: '0x40 900+900x300'}
  - {series: 'fairlead_service_connections_total{job="fairlead",node="w1",namespace="shop",service="idle"}', values: '0x340'}
  - {series: 'fairlead_service_connections_denied_total{job="fairlead",node="w1",namespace="shop",service="idle"}', values: '0x40 10+10x300'}
  - {series: 'fairlead_service_connections_total{job="fairlead",node="w1",namespace="shop",service="batch"}', values: '0+30x40 1200x300'}
  - {series: 'fairlead_service_connections_denied_total{job="fairlead",node="w1",namespace="shop",service="batch"}', values: '0+10x340'}
  # A stranger arrives soon after a pool has opened its connections.
  - {series: 'fairlead_service_connections_total{job="fairlead",node="w1",namespace="shop",service="pooled"}', values: '0x34 50x306'}
  - {series: 'fairlead_service_connections_denied_total{job="fairlead",node="w1",namespace="shop",service="pooled"}', values: '0x40 10+10x300'}
  alert_rule_test:
  - {eval_time: 22m, alertname: FairleadConnectionsDenied}
  - eval_time: 2h
    alertname: FairleadConnectionsDenied
    exp_alerts:
    - exp_labels: {job: "fairlead", namespace: "shop", service: "web", severity: "critical"}
      exp_annotations:
        summary: NetworkPolicies deny nearly all connections to shop/web, which was in use.
        description: Run `fairlead policy denials -n shop` to see the callers.
        runbook: deploy/observability/README.md#fairleadconnectionsdenied
- name: FairleadPolicyRulesFail
  interval: 1m
  input_series:
  - {series: 'fairlead_policy_rules_failing{job="fairlead",role="agent",node="w1"}', values: '0x4 1x10'}
  alert_rule_test:
  - {eval_time: 8m, alertname: FairleadPolicyRulesFail}
  - eval_time: 12m
    alertname: FairleadPolicyRulesFail
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", severity: "warning"}
      exp_annotations:
        summary: Node w1 does not apply the NetworkPolicies.
        description: '`fairlead policy status` shows the reason.'
        runbook: deploy/observability/README.md#fairleadpolicyrulesfail
- name: FairleadConnectionsUncounted
  interval: 1m
  input_series:
  - {series: 'fairlead_agent_connections_uncounted{job="fairlead",role="agent",node="w1"}', values: '0x4 1x40'}
  alert_rule_test:
  - {eval_time: 30m, alertname: FairleadConnectionsUncounted}
  - eval_time: 40m
    alertname: FairleadConnectionsUncounted
    exp_alerts:
    - exp_labels: {job: "fairlead", role: "agent", node: "w1", severity: "info"}
      exp_annotations:
        summary: "Node w1 does not count all connections, so their failures may go unnoticed."
        description: "`fairlead top --once` shows the reason."
        runbook: deploy/observability/README.md#fairleadconnectionsuncounted
- name: FairleadNodeConditionFails
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_has_leader{job="fairlead",role="server",node="n1"}', values: '1x90'}
  - {series: 'fairlead_node_condition_failing{job="fairlead",role="server",node="n1",node_name="w1",condition="ForwardingEnabled"}', values: '_x5 1x20'}
  alert_rule_test:
  - {eval_time: 8m, alertname: FairleadNodeConditionFails}
  - eval_time: 12m
    alertname: FairleadNodeConditionFails
    exp_alerts:
    - exp_labels: {job: "fairlead", node_name: "w1", condition: "ForwardingEnabled", severity: "critical"}
      exp_annotations:
        summary: "ForwardingEnabled fails on node w1."
        description: "Service traffic fails there. `fairlead check` shows the cause and the fix."
        runbook: deploy/observability/README.md#fairleadnodeconditionfails
- name: FairleadWorkloadFailed
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_has_leader{job="fairlead",role="server",node="n1"}', values: '1x90'}
  - {series: 'fairlead_workloads_failed{job="fairlead",role="server",node="n1",namespace="default",workload="shop",node_name="w1"}', values: '_x5 1x10 stale'}
  alert_rule_test:
  - {eval_time: 6m, alertname: FairleadWorkloadFailed}
  - eval_time: 9m
    alertname: FairleadWorkloadFailed
    exp_alerts:
    - exp_labels: {job: "fairlead", namespace: "default", workload: "shop", node_name: "w1", severity: "warning"}
      exp_annotations:
        summary: "The workload default/shop has failed on node w1."
        description: "`fairlead check` shows how it exited, and the command for its log."
        runbook: deploy/observability/README.md#fairleadworkloadfailed
  - {eval_time: 18m, alertname: FairleadWorkloadFailed}
- name: FairleadAddressWithoutOwner
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_has_leader{job="fairlead",role="server",node="n1"}', values: '1x90'}
  - {series: 'fairlead_address_owner{job="fairlead",role="server",node="n1",address="192.0.2.1",owner="w1"}', values: '1x4 stale'}
  - {series: 'fairlead_address_owner{job="fairlead",role="server",node="n1",address="192.0.2.1"}', values: '_x5 0x20'}
  - {series: 'fairlead_address_owner{job="fairlead",role="server",node="n1",address="192.0.2.2",owner="w1"}', values: '1x25'}
  alert_rule_test:
  - {eval_time: 6m, alertname: FairleadAddressWithoutOwner}
  - eval_time: 9m
    alertname: FairleadAddressWithoutOwner
    exp_alerts:
    - exp_labels: {job: "fairlead", address: "192.0.2.1", severity: "critical"}
      exp_annotations:
        summary: "No node announces the LoadBalancer address 192.0.2.1."
        description: "Run `fairlead check` to find its Service, and then `fairlead why`."
        runbook: deploy/observability/README.md#fairleadaddresswithoutowner
- name: FairleadAddressConflict
  interval: 1m
  input_series:
  - {series: 'fairlead_raft_has_leader{job="fairlead",role="server",node="n1"}', values: '1x90'}
  - {series: 'fairlead_address_conflict{job="fairlead",role="server",node="n1",address="192.0.2.1"}', values: '0x4 1x20'}
  alert_rule_test:
  - {eval_time: 6m, alertname: FairleadAddressConflict}
  - eval_time: 9m
    alertname: FairleadAddressConflict
    exp_alerts:
    - exp_labels: {job: "fairlead", address: "192.0.2.1", severity: "critical"}
      exp_annotations:
        summary: "Another machine uses the LoadBalancer address 192.0.2.1."
        description: "`fairlead check` shows that machine's Ethernet address."
        runbook: deploy/observability/README.md#fairleadaddressconflict
