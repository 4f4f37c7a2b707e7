# Alerting rules for Fairlead servers and agents. They need the `job`, `role` and `node` labels from prometheus.yaml.
# Severities: critical (act now), warning (act today), info (no urgency). README.md has a runbook for each alert.
groups:
- name: fairlead-servers
  rules:
  - alert: FairleadServerDown
    expr: up{role="server"} == 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: Prometheus cannot scrape server {{ $labels.node }} in cluster {{ $labels.job }}.
      description: Check the fairlead-server service, the network path to its metrics port and the client certificate of Prometheus.
      runbook: deploy/observability/README.md#fairleadserverdown
  - alert: FairleadServersMissing
    expr: max by (job) (fairlead_raft_members) - count by (job) (fairlead_raft_is_leader) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Prometheus is not scraping {{ $value }} member{{ if ne $value 1.0 }}s{{ end }} of cluster {{ $labels.job }}.
      description: Find them with `fairlead member list`. Restart them, or run `fairlead delete host NAME` if they are permanently gone.
      runbook: deploy/observability/README.md#fairleadserversmissing
  - alert: FairleadNoServers
    expr: absent(fairlead_raft_is_leader)
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: Prometheus has no metrics from any Fairlead server.
      description: Run `fairlead status`. If the cluster is healthy, check service discovery and the client certificate of Prometheus.
      runbook: deploy/observability/README.md#fairleadserverdown
  - alert: FairleadQuorumAtRisk
    expr: >-
      count by (job) (fairlead_raft_is_voter == 1) <= on (job) floor(max by (job) (fairlead_raft_voters) / 2) + 1
      and on (job) max by (job) (fairlead_raft_voters) >= 3
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: Cluster {{ $labels.job }} has only {{ $value }} voter{{ if ne $value 1.0 }}s{{ end }} up, so its quorum is at risk or lost.
      description: Bring the missing servers back. Do not restart, upgrade or remove any other server until then.
      runbook: deploy/observability/README.md#fairleadquorumatrisk
  - alert: FairleadNoLeader
    expr: fairlead_raft_has_leader == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Server {{ $labels.node }} has no leader.
      description: It cannot serve writes or linearizable reads. Check that a majority of the voters is up and that their peer ports are reachable.
      runbook: deploy/observability/README.md#fairleadnoleader
  - alert: FairleadLeaderChanges
    expr: increase(fairlead_raft_leader_changes_total[15m]) >= 6
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Server {{ $labels.node }} saw {{ $value | humanize }} leader changes in 15 minutes.
      description: Look for slow disks, CPU starvation or packet loss between servers.
      runbook: deploy/observability/README.md#fairleadleaderchanges
  - alert: FairleadLeadersDie
    expr: increase(fairlead_raft_suspicions_total[1h]) >= 3
    labels: {severity: warning}
    annotations:
      summary: Server {{ $labels.node }} detected {{ $value | humanize }} leader process failures in an hour.
      description: Look for crashes, OOM kills or automation that restarts the servers.
      runbook: deploy/observability/README.md#fairleadleadersdie
  - alert: FairleadMemberDiverged
    expr: fairlead_alarm_in_force{alarm="divergence"} == 1
    labels: {severity: critical}
    annotations:
      summary: Leader {{ $labels.node }} reports that the members of cluster {{ $labels.job }} have inconsistent state.
      description: Find the diverged member with `fairlead status`. Keep its data directory for analysis, and read the runbook before replacing it.
      runbook: deploy/observability/README.md#fairleadmemberdiverged
  - alert: FairleadMemberBehind
    expr: >-
      max by (job) (fairlead_raft_applied_index) - on (job) group_right () fairlead_raft_applied_index > 5000
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Server {{ $labels.node }} is {{ $value | humanize }} Raft log entries behind the most up-to-date member.
      description: Reads on this server wait until it catches up. Check its disk, CPU and network.
      runbook: deploy/observability/README.md#fairleadmemberbehind
  - alert: FairleadApplySlow
    expr: fairlead_raft_last_log_index - fairlead_raft_applied_index > 5000
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Server {{ $labels.node }} has {{ $value | humanize }} unapplied Raft log entries.
      description: Check that the cluster has a quorum, then check the server's disk and CPU.
      runbook: deploy/observability/README.md#fairleadapplyslow
  - alert: FairleadProposalsPile
    expr: fairlead_raft_proposals > 1000
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Server {{ $labels.node }} has {{ $value | humanize }} writes waiting to commit.
      description: Check the quorum and fsync latency. The audit log identifies clients with a high write rate.
      runbook: deploy/observability/README.md#fairleadproposalspile
  - alert: FairleadFsyncSlow
    expr: histogram_quantile(0.99, sum by (job, node, le) (rate(fairlead_storage_commit_seconds_bucket[5m]))) > 0.1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The p99 fsync latency on server {{ $labels.node }} is {{ $value | humanizeDuration }}.
      description: Measure the disk with `fairlead check --pre`. Consider a dedicated disk for the data directory.
      runbook: deploy/observability/README.md#fairleadfsyncslow
  - alert: FairleadFsyncVerySlow
    expr: histogram_quantile(0.99, sum by (job, node, le) (rate(fairlead_storage_commit_seconds_bucket[5m]))) > 0.5
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: The p99 fsync latency on server {{ $labels.node }} is {{ $value | humanizeDuration }}.
      description: Writes wait for an fsync on a majority of the servers. Reduce other disk load, or move the data directory to a faster disk.
      runbook: deploy/observability/README.md#fairleadfsyncslow
  - alert: FairleadDiskStalled
    expr: fairlead_alarm_in_force{alarm="disk-stall"} == 1
    labels: {severity: critical}
    annotations:
      summary: The disk of server {{ $labels.node }} does not respond.
      description: The server refuses requests and does not lead. Check the kernel log and the storage behind the data directory.
      runbook: deploy/observability/README.md#fairleaddiskstalled
  - alert: FairleadPeerLinkBroken
    expr: fairlead_alarm_in_force{alarm="peer-link"} == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: Server {{ $labels.node }} cannot reach another server that is running.
      description: '`fairlead status` names the link. Check the firewalls and routes for the peer port.'
      runbook: deploy/observability/README.md#fairleadpeerlinkbroken
  - alert: FairleadDiskLow
    expr: fairlead_storage_free_bytes < 2 * fairlead_storage_min_free_bytes
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Server {{ $labels.node }} has only {{ $value | humanize1024 }}B of free disk space.
      description: Free space on the data directory's filesystem, starting with logs and old backups.
      runbook: deploy/observability/README.md#fairleaddisklow
  - alert: FairleadDiskFillsUp
    expr: >-
      predict_linear(fairlead_storage_free_bytes[6h], 24 * 3600) < fairlead_storage_min_free_bytes
      and fairlead_storage_free_bytes < 20 * fairlead_storage_min_free_bytes
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: Free disk space on server {{ $labels.node }} is predicted to fall below --min-free-mib within 24 hours.
      description: Find what is growing on the data directory's filesystem, and free or add space.
      runbook: deploy/observability/README.md#fairleaddisklow
  - alert: FairleadDiskShort
    expr: fairlead_alarm_in_force{alarm="disk"} == 1
    labels: {severity: critical}
    annotations:
      summary: Free disk space on server {{ $labels.node }} is below --min-free-mib.
      description: Free space now. The cluster refuses writes that need space once the servers with enough space no longer form a majority.
      runbook: deploy/observability/README.md#fairleaddisklow
  - alert: FairleadWritesRefused
    expr: max by (job) (fairlead_alarm_in_force{alarm="space"}) == 1
    labels: {severity: critical}
    annotations:
      summary: Cluster {{ $labels.job }} refuses writes that need space because it is over its storage quota or low on disk space.
      description: '`fairlead status` shows the cause. Delete unused objects, raise --quota-mib on every server, or free disk space.'
      runbook: deploy/observability/README.md#fairleadwritesrefused
  - alert: FairleadQuotaNear
    expr: >-
      max by (job) (fairlead_state_bytes) / min by (job) (fairlead_state_quota_bytes > 0) > 0.8
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Cluster {{ $labels.job }} is using {{ $value | humanizePercentage }} of its storage quota.
      description: Delete unused objects or raise --quota-mib on every server. Above the quota, the cluster refuses writes that need space.
      runbook: deploy/observability/README.md#fairleadquotanear
  - alert: FairleadBackupFails
    expr: fairlead_alarm_in_force{alarm="backup"} == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Scheduled backups are failing on server {{ $labels.node }}.
      description: '`fairlead status` shows the reason. Check that --backup-dir is writable and has space, and that the cluster has a quorum.'
      runbook: deploy/observability/README.md#fairleadbackupfails
  - alert: FairleadBackupStale
    expr: >-
      time() - max by (job) (fairlead_backup_last_timestamp_seconds)
      > 2 * max by (job) (fairlead_backup_interval_seconds > 0)
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: The newest backup of cluster {{ $labels.job }} is older than two backup intervals.
      description: Run `fairlead check`, and read the servers' logs.
      runbook: deploy/observability/README.md#fairleadbackupstale
  - alert: FairleadServerHangs
    expr: fairlead_alarm_in_force{alarm="hang"} == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: A call of server {{ $labels.node }} has not returned for over a minute.
      description: '`fairlead status` names the call. Check the disk or the program that it waits for.'
      runbook: deploy/observability/README.md#fairleadserverhangs
  - alert: FairleadServerAddressUnused
    expr: fairlead_alarm_in_force{alarm="address"} == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The other servers do not use the peer address that {{ $labels.node }} advertises.
      description: '`fairlead status` shows the reason.'
      runbook: deploy/observability/README.md#fairleadserveraddressunused
  - alert: FairleadServerRolledBack
    expr: fairlead_alarm_in_force{alarm="rollback"} == 1
    labels: {severity: warning}
    annotations:
      summary: Server {{ $labels.node }} started from an older copy of its data directory.
      description: Acknowledged writes may be lost if other servers were restored too. Read the runbook.
      runbook: deploy/observability/README.md#fairleadserverrolledback
  - alert: FairleadAuditLogDown
    expr: fairlead_alarm_in_force{alarm="audit"} == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Server {{ $labels.node }} still cannot write its audit log.
      description: It accepts changes without recording them. `fairlead status` shows the reason.
      runbook: deploy/observability/README.md#fairleadauditlogfails
  - alert: FairleadCertificateExpires
    expr: >-
      fairlead_certificate_expiry_timestamp_seconds{certificate!~".+-authority"} - time() < 5 * 86400
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The {{ $labels.certificate }} certificate of {{ $labels.node }} expires in {{ $value | humanizeDuration }}.
      description: Automatic renewal is failing. Read the log of the server or agent on that host.
      runbook: deploy/observability/README.md#fairleadcertificateexpires
  - alert: FairleadCertificateExpiresSoon
    expr: >-
      fairlead_certificate_expiry_timestamp_seconds{certificate!~".+-authority"} - time() < 86400
    labels: {severity: critical}
    annotations:
      summary: The {{ $labels.certificate }} certificate of {{ $labels.node }} expires in {{ $value | humanizeDuration }}.
      description: Automatic renewal is failing, and an expired certificate needs manual recovery. Read the log of the server or agent on that host now.
      runbook: deploy/observability/README.md#fairleadcertificateexpires
  - alert: FairleadAuthorityExpires
    expr: >-
      min by (job, certificate) (fairlead_certificate_expiry_timestamp_seconds{certificate=~".+-authority"}) - time()
      < 90 * 86400
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The CA certificate {{ $labels.certificate }} of cluster {{ $labels.job }} expires in {{ $value | humanizeDuration }}.
      description: Run `fairlead cert rotate client` or `fairlead cert rotate peer`. After rotating the client CA, reissue user certificates.
      runbook: deploy/observability/README.md#fairleadauthorityexpires
  - alert: FairleadVersionsMixed
    expr: count by (job) (count by (job, version) (fairlead_build_info)) > 1
    for: 1d
    labels: {severity: info}
    annotations:
      summary: Cluster {{ $labels.job }} has been running {{ $value }} different Fairlead versions for over a day.
      description: Finish the upgrade. Features that need the newer version are rejected until every member runs it.
      runbook: deploy/observability/README.md#fairleadversionsmixed
- name: fairlead-api
  rules:
  - alert: FairleadApiErrors
    expr: >-
      sum by (job, node) (rate(fairlead_api_requests_total{code=~"2|4|13|14|15"}[5m]))
      / sum by (job, node) (rate(fairlead_api_requests_total[5m])) > 0.05
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: '{{ $value | humanizePercentage }} of gRPC requests to server {{ $labels.node }} are failing.'
      description: Check the quorum with `fairlead status`, then read the server's log.
      runbook: deploy/observability/README.md#fairleadapierrors
  - alert: FairleadApiSlow
    expr: >-
      histogram_quantile(0.99, sum by (job, node, rpc, le) (rate(fairlead_api_request_seconds_bucket{rpc=~"fairlead.v1.Objects/(Create|Apply|Update|Delete|Get|List)"}[5m])))
      > 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The p99 latency of {{ $labels.rpc }} on server {{ $labels.node }} is {{ $value | humanizeDuration }}.
      description: Check fsync latency, pending writes and the network between servers.
      runbook: deploy/observability/README.md#fairleadapislow
  - alert: FairleadKubeErrors
    expr: >-
      sum by (job, node) (rate(fairlead_kube_requests_total{code=~"5.."}[5m]))
      / sum by (job, node) (rate(fairlead_kube_requests_total[5m])) > 0.05
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: '{{ $value | humanizePercentage }} of Kubernetes API requests to server {{ $labels.node }} are failing with 5xx errors.'
      description: Check the quorum with `fairlead status`, then read the server's log.
      runbook: deploy/observability/README.md#fairleadapierrors
  - alert: FairleadConnectionsRefused
    expr: increase(fairlead_api_refused_connections_total[5m]) > 0
    labels: {severity: warning}
    annotations:
      summary: Server {{ $labels.node }} rejected {{ $value | humanize }} connection{{ if ne $value 1.0 }}s{{ end }} in 5 minutes.
      description: The server has reached its connection limit. Find the clients that hold the connections.
      runbook: deploy/observability/README.md#fairleadconnectionsrefused
  - alert: FairleadCallsRefused
    expr: rate(fairlead_api_refused_calls_total[5m]) > 1
    for: 10m
    labels: {severity: info}
    annotations:
      summary: Server {{ $labels.node }} is rejecting {{ $value | humanize }} requests per second.
      description: A client is not authorized or has too many requests in flight. Find it in the server's audit log.
      runbook: deploy/observability/README.md#fairleadcallsrefused
  - alert: FairleadAuditLogFails
    expr: increase(fairlead_api_audit_errors_total[15m]) > 0
    labels: {severity: critical}
    annotations:
      summary: Server {{ $labels.node }} failed to write {{ $value | humanize }} audit log record{{ if ne $value 1.0 }}s{{ end }} in 15 minutes.
      description: Check for a full disk, and check that the server has permission to write the audit log.
      runbook: deploy/observability/README.md#fairleadauditlogfails
  - alert: FairleadWatchesExpire
    expr: increase(fairlead_watch_expired_total[15m]) > 10
    for: 15m
    labels: {severity: info}
    annotations:
      summary: '{{ $value | humanize }} watches on server {{ $labels.node }} expired in 15 minutes, forcing clients to relist.'
      description: Look for slow watch clients, or for a client that writes in a loop.
      runbook: deploy/observability/README.md#fairleadwatchesexpire
- name: fairlead-agents
  rules:
  - alert: FairleadAgentDown
    expr: up{role="agent"} == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Prometheus cannot scrape the agent on node {{ $labels.node }}.
      description: Run `systemctl status fairlead-agent` on the node. Without its agent, a node keeps its rules but gets no endpoint updates.
      runbook: deploy/observability/README.md#fairleadagentdown
  - alert: FairleadAgentDisconnected
    expr: fairlead_agent_connected == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The agent on node {{ $labels.node }} is not connected to any server.
      description: The node gets no endpoint updates. Read the agent's log, and check its network path to the servers, its certificate and its clock.
      runbook: deploy/observability/README.md#fairleadagentdisconnected
  - alert: FairleadStreamsFlap
    expr: increase(fairlead_agent_stream_ends_total[15m]) > 10
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The agent on node {{ $labels.node }} disconnected {{ $value | humanize }} times in 15 minutes.
      description: Read the agent's log for the reason, and check the network between the node and the servers.
      runbook: deploy/observability/README.md#fairleadagentdisconnected
  - alert: FairleadNodesLost
    expr: max by (job) (fairlead_state_nodes{lease="expired"}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The leases of {{ $value }} node{{ if ne $value 1.0 }}s{{ end }} in cluster {{ $labels.job }} have expired.
      description: Their pods were removed from the endpoints. Find the nodes with `fairlead get nodes`, and restore or delete them.
      runbook: deploy/observability/README.md#fairleadnodeslost
  - alert: FairleadNodesFrozen
    expr: fairlead_alarm_in_force{alarm="mass-failure"} == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Most nodes in cluster {{ $labels.job }} stopped sending heartbeats at once, so endpoint removal is suspended.
      description: Check the network and the servers. If the nodes are permanently gone, delete them.
      runbook: deploy/observability/README.md#fairleadnodesfrozen
  - alert: FairleadNodeTwice
    expr: fairlead_alarm_in_force{alarm="twins"} == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Multiple agents in cluster {{ $labels.job }} are using the same node identity.
      description: '`fairlead status` shows their addresses. On the cloned host, stop the agent, delete its state directory and join under a different name.'
      runbook: deploy/observability/README.md#fairleadnodetwice
  - alert: FairleadAgentBehind
    expr: >-
      max by (job) (fairlead_state_revision offset 2m) - on (job) group_right () fairlead_agent_applied_revision > 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: The data plane on node {{ $labels.node }} is more than two minutes out of date.
      description: Run `fairlead check` to see whether the agent is disconnected, slow or failing to program the kernel.
      runbook: deploy/observability/README.md#fairleadagentbehind
  - alert: FairleadSyncFails
    expr: increase(fairlead_agent_sync_failures_total[10m]) > 0
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: Rule updates are failing on node {{ $labels.node }}.
      description: The existing rules stay in place. Run `fairlead check` to see the kernel's error.
      runbook: deploy/observability/README.md#fairleadsyncfails
  - alert: FairleadSyncStuck
    expr: >-
      kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds > kubeproxy_sync_proxy_rules_last_timestamp_seconds
      and time() - kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds > 60
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: A rule update on node {{ $labels.node }} has been pending for over a minute.
      description: The existing rules stay in place. Run `fairlead check` and read the agent's log.
      runbook: deploy/observability/README.md#fairleadsyncfails
  - alert: FairleadSyncSlow
    expr: >-
      histogram_quantile(0.99, sum by (job, node, le) (rate(kubeproxy_sync_proxy_rules_duration_seconds_bucket[15m]))) > 2.5
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: The p99 rule sync duration on node {{ $labels.node }} is {{ $value | humanizeDuration }}.
      description: Check the node's CPU. In iptables mode with many Services, consider nftables or IPVS mode.
      runbook: deploy/observability/README.md#fairleadsyncslow
  - alert: FairleadDriftOften
    expr: changes(fairlead_agent_drift_total[1h]) >= 5
    labels: {severity: warning}
    annotations:
      summary: The agent on node {{ $labels.node }} repaired rule drift {{ $value }} times in an hour.
      description: Another program keeps changing Fairlead's rules. Run `fairlead events --for node/{{ $labels.node }}`, and look for kube-proxy, a second agent or a firewall manager.
      runbook: deploy/observability/README.md#fairleaddriftoften
  - alert: FairleadConntrackSlow
    expr: rate(fairlead_agent_flows_look_seconds_sum[15m]) > 0.2
    for: 15m
    labels: {severity: info}
    annotations:
      summary: The agent on node {{ $labels.node }} spends {{ $value | humanizePercentage }} of its time scanning the conntrack table.
      description: Remove fewer endpoints at a time, or reduce the size of the conntrack table.
      runbook: deploy/observability/README.md#fairleadconntrackslow
- name: fairlead-services
  rules:
  # A server without a leader may have an outdated state. A Service that never had backends counts as unused. Once the alert
  # fires, it keeps itself going.
  - alert: FairleadServiceWithoutEndpoints
    expr: >-
      max by (job, namespace, service) (
        fairlead_service_endpoints{state="ready"} and on (job, node) fairlead_raft_has_leader == 1
      ) == 0
      and on (job, namespace, service) (
        max_over_time(fairlead_service_endpoints[1h]) > 0
        or max_over_time(ALERTS{alertname="FairleadServiceWithoutEndpoints", alertstate="firing"}[1h])
      )
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: Service {{ $labels.namespace }}/{{ $labels.service }} has no ready endpoint.
      description: Its clients fail. Run `fairlead why {{ $labels.service }} -n {{ $labels.namespace }}`.
      runbook: deploy/observability/README.md#fairleadservicewithoutendpoints
  # The worst node counts, so that a fault on one of many is not averaged away. The wait is longer than the window, so
  # that a single burst of failures fires nothing.
  - alert: FairleadConnectionsFail
    expr: >-
      max by (job, namespace, service) (clamp_max(
        sum by (job, node, namespace, service) (rate(fairlead_service_connection_failures_total[2m]))
        / sum by (job, node, namespace, service) (rate(fairlead_service_connections_total[2m])), 1
      )) > 0.05
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: '{{ $value | humanizePercentage }} of the connections to {{ $labels.namespace }}/{{ $labels.service }} fail on at least one node.'
      description: Run `fairlead top service {{ $labels.service }} -n {{ $labels.namespace }}` to see the endpoints and the callers.
      runbook: deploy/observability/README.md#fairleadconnectionsfail
  - alert: FairleadConnectionsDenied
    # It begins when new denials replace the connections that got through, and lasts while nearly all are denied.
    # One burst, as from a connection pool, does not count as use.
    expr: >-
      sum by (job, namespace, service) (rate(fairlead_service_connections_denied_total[2m]))
      > 9 * sum by (job, namespace, service) (rate(fairlead_service_connections_total[2m]))
      and on (job, namespace, service) (
        (
          sum by (job, namespace, service) (rate(fairlead_service_connections_total[2m]))
          < 0.1 * sum by (job, namespace, service) (rate(fairlead_service_connections_total[10m]))
          and
          max by (job, namespace, service) (changes(fairlead_service_connections_total[10m])) > 2
          and
          sum by (job, namespace, service) (rate(fairlead_service_connections_denied_total[2m]))
          > 2 * sum by (job, namespace, service) (rate(fairlead_service_connections_denied_total[10m]))
        )
        or ALERTS{alertname="FairleadConnectionsDenied"}
      )
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: NetworkPolicies deny nearly all connections to {{ $labels.namespace }}/{{ $labels.service }}, which was in use.
      description: Run `fairlead policy denials -n {{ $labels.namespace }}` to see the callers.
      runbook: deploy/observability/README.md#fairleadconnectionsdenied
  - alert: FairleadConnectionsUncounted
    expr: fairlead_agent_connections_uncounted == 1
    for: 30m
    labels: {severity: info}
    annotations:
      summary: Node {{ $labels.node }} does not count all connections, so their failures may go unnoticed.
      description: '`fairlead top --once` shows the reason.'
      runbook: deploy/observability/README.md#fairleadconnectionsuncounted
  - alert: FairleadPolicyRulesFail
    expr: fairlead_policy_rules_failing == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.node }} does not apply the NetworkPolicies.
      description: '`fairlead policy status` shows the reason.'
      runbook: deploy/observability/README.md#fairleadpolicyrulesfail
  - alert: FairleadNodeConditionFails
    expr: max by (job, node_name, condition) (fairlead_node_condition_failing and on (job, node) fairlead_raft_has_leader == 1)
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: '{{ $labels.condition }} fails on node {{ $labels.node_name }}.'
      description: Service traffic fails there. `fairlead check` shows the cause and the fix.
      runbook: deploy/observability/README.md#fairleadnodeconditionfails
  - alert: FairleadWorkloadFailed
    expr: max by (job, namespace, workload, node_name) (fairlead_workloads_failed and on (job, node) fairlead_raft_has_leader == 1)
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: The workload {{ $labels.namespace }}/{{ $labels.workload }} has failed on node {{ $labels.node_name }}.
      description: '`fairlead check` shows how it exited, and the command for its log.'
      runbook: deploy/observability/README.md#fairleadworkloadfailed
  - alert: FairleadAddressWithoutOwner
    expr: max by (job, address) (fairlead_address_owner and on (job, node) fairlead_raft_has_leader == 1) == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: No node announces the LoadBalancer address {{ $labels.address }}.
      description: Run `fairlead check` to find its Service, and then `fairlead why`.
      runbook: deploy/observability/README.md#fairleadaddresswithoutowner
  - alert: FairleadAddressConflict
    expr: max by (job, address) (fairlead_address_conflict and on (job, node) fairlead_raft_has_leader == 1) == 1
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: Another machine uses the LoadBalancer address {{ $labels.address }}.
      description: '`fairlead check` shows that machine''s Ethernet address.'
      runbook: deploy/observability/README.md#fairleadaddressconflict
- name: fairlead-dns
  rules:
  - alert: FairleadDnsErrors
    expr: >-
      (sum by (job, role, node) (rate(fairlead_dns_replies_total{code="SERVFAIL"}[5m])) > 0.1)
      / sum by (job, role, node) (rate(fairlead_dns_replies_total[5m])) > 0.05
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.role | title }} {{ $labels.node }} answers {{ $value | humanizePercentage }} of DNS queries with SERVFAIL."
      description: Check whether it has lost contact with the quorum, is overloaded, or has failing upstreams.
      runbook: deploy/observability/README.md#fairleaddnserrors
  - alert: FairleadDnsSlow
    expr: histogram_quantile(0.99, sum by (job, role, node, le) (rate(fairlead_dns_reply_seconds_bucket[5m]))) > 0.25
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The p99 DNS latency on {{ $labels.role }} {{ $labels.node }} is {{ $value | humanizeDuration }}.
      description: Queries wait for a round trip to a quorum. Check the network to and between the servers, and their CPU load.
      runbook: deploy/observability/README.md#fairleaddnsslow
  - alert: FairleadDnsOverloaded
    expr: rate(fairlead_dns_overload_total[2m]) > 0
    for: 3m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.role | title }} {{ $labels.node }} is overloaded with DNS queries."
      description: It answers the excess with SERVFAIL. Point each host at its own agent, or enable DNS caching on the clients.
      runbook: deploy/observability/README.md#fairleaddnsoverloaded
  # The wait is longer than the range, so that a single event such as a restart fires nothing.
  - alert: FairleadDnsStale
    expr: rate(fairlead_dns_stale_reads_total[2m]) > 0 or fairlead_dns_snapshot_age_seconds > 30
    for: 3m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.role | title }} {{ $labels.node }} cannot reach a quorum, so its DNS answers may be stale."
      description: Run `fairlead status`, and restore the quorum or this host's connection to it.
      runbook: deploy/observability/README.md#fairleaddnsstale
  - alert: FairleadDnsUnavailable
    expr: rate(fairlead_dns_unavailable_total[2m]) > 0
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.role | title }} {{ $labels.node }} is failing DNS queries because it has no sufficiently recent state."
      description: It answers with SERVFAIL. Run `fairlead status`, and restore the quorum or this host's connection to it.
      runbook: deploy/observability/README.md#fairleaddnsstale
  # An upstream is tested only while there are queries to forward, so the state means little without them.
  - alert: FairleadDnsUpstreamFailing
    expr: >-
      fairlead_dns_forward_upstreams{state=~"down|looping"} > 0
      and on (job, role, node) rate(fairlead_dns_cache_misses_total[5m]) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.role | title }} {{ $labels.node }} has {{ $value }} DNS upstream{{ if ne $value 1.0 }}s{{ end }} in state {{ $labels.state }}."
      description: Names outside the cluster fail if no other upstream serves them. Its log names the upstream. Restore that, or correct `--dns-upstream`.
      runbook: deploy/observability/README.md#fairleaddnsupstreamfailing
