//! Evaluates the facts collected from the servers into findings. Pure.

use crate::client::diagnosis::check::host::{ClockSkew, check_skew};
use crate::client::diagnosis::check::{Section, backups, clocks, timing, topic};
use crate::client::diagnosis::findings::Finding;
use crate::client::plural::counted;
use crate::client::quorum::{describe_missing_quorum, describe_stalled_disks, find_better_server};
use crate::options::duration::format_millis;
use fairlead_proto::v1::{HistoryEvent, MemberState, MemberStatus, NodeProgress, StatusResponse, TokenStatus};
use fairlead_server::internal::{describe_state, member_state};
use std::collections::BTreeMap;

/// Number of log entries by which a member may trail the most advanced member without a warning.
const MAX_LAG_ENTRIES: u64 = 1_000;
const DAY_S: i64 = 86_400;
/// How long before a CA expires to warn, in seconds.
const CA_EXPIRY_WARNING_S: i64 = 90 * DAY_S;
/// How long before a certificate with an unknown start time expires to warn, in seconds.
const DEFAULT_EXPIRY_WARNING_S: i64 = 5 * DAY_S;
/// Maximum number of `Warning` events listed.
const MAX_LISTED_WARNINGS: usize = 5;

/// The validity period of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateValidity {
    /// The certificate's owner, as shown in findings.
    pub subject: String,
    /// True for a CA certificate.
    pub is_ca: bool,
    /// Start of validity, in seconds since the Unix epoch. Zero if unknown.
    pub not_before_s: i64,
    /// End of validity, in seconds since the Unix epoch.
    pub not_after_s: i64,
}

/// The results of querying one server directly from this host.
#[derive(Clone, Debug)]
pub struct ServerFacts {
    /// The member name.
    pub name: String,
    /// This host's clock skew against the server, or the error from querying it.
    pub clock: Result<ClockSkew, String>,
    /// The certificates that the server reported, or the error from requesting them.
    pub certificates: Result<Vec<CertificateValidity>, String>,
    /// The zone's SOA serial or the DNS error. `None` if the server's DNS address is unknown.
    pub dns: Option<Result<u32, String>>,
}

/// The facts collected about the cluster's servers.
#[derive(Clone, Debug)]
pub struct ClusterFacts {
    /// The cluster status, fetched before all other facts.
    pub status: StatusResponse,
    /// Later statuses, fetched only while the digests differed.
    pub rechecks: Vec<StatusResponse>,
    /// The results of querying each server.
    pub servers: Vec<ServerFacts>,
    /// The join tokens, or the error from listing them.
    pub tokens: Result<Vec<TokenStatus>, String>,
    /// This client's certificate, if it uses one.
    pub client_certificate: Option<CertificateValidity>,
    /// Recent `Warning` events, oldest first.
    pub warnings: Vec<HistoryEvent>,
    /// The current time, in seconds since the Unix epoch.
    pub now_s: i64,
}

/// Runs all server checks and returns the sections that have findings.
pub fn evaluate(cluster: &ClusterFacts) -> Vec<Section> {
    [evaluate_status(&cluster.status, &cluster.rechecks), evaluate_queries(cluster)].concat()
}

/// Runs the checks that need only the cluster's status. `rechecks` are other statuses from about the same time.
pub fn evaluate_status(status: &StatusResponse, rechecks: &[StatusResponse]) -> Vec<Section> {
    let sections = [
        Section::new("servers", check_servers(status, rechecks)),
        Section::new("alarms", check_alarms(status)),
        Section::new("timing", timing::evaluate(&status.members)),
        Section::new("backups", Vec::from_iter(backups::evaluate(&status.members))),
        Section::new("notifications", super::notifications::evaluate(&status.members)),
    ];
    sections.into_iter().filter(|section| !section.findings.is_empty()).collect()
}

/// Runs the checks that need further queries to the servers.
pub fn evaluate_queries(cluster: &ClusterFacts) -> Vec<Section> {
    let sections = [
        Section::new("clocks", check_clocks(cluster)),
        Section::new("DNS", check_dns(cluster)),
        Section::new("certificates", check_certificates(cluster)),
        Section::new("tokens", check_tokens(cluster)),
        Section::new("warnings of the last minutes", summarize_warnings(cluster)),
    ];
    sections.into_iter().filter(|section| !section.findings.is_empty()).collect()
}

fn check_servers(status: &StatusResponse, rechecks: &[StatusResponse]) -> Vec<Finding> {
    let members = &status.members;
    let highest_index = members.iter().map(|member| member.applied_index).max().unwrap_or(0);
    if let Some(better) = find_better_server(status).filter(|_| describe_missing_quorum(status).is_some()) {
        // The servers that this one cannot reach may be healthy, and probably include the leader.
        let text = format!("{} is cut off from the leader, and cannot examine the other servers", status.server);
        let hint = format!("run `fairlead check --server {}`, which asks {}", better.grpc_address, better.name);
        return vec![Finding::wrong(text, hint).with_topic(topic::MEMBERS)];
    }
    let mut findings: Vec<Finding> = members.iter().map(|member| check_member(member, highest_index)).collect();
    findings.push(check_leader(status));
    findings.extend(check_quorum(members));
    findings.extend(check_digests(status, rechecks));
    findings.extend(check_versions(status));
    findings
}

fn check_member(member: &MemberStatus, highest_index: u64) -> Finding {
    let MemberStatus { name, error, applied_index, .. } = member;
    if !error.is_empty() && member.grpc_address.is_empty() && !member.voter {
        // This server is not part of the Raft membership.
        return Finding::warn(error.clone(), "fairlead member list").with_topic(topic::MEMBERS);
    }
    if !error.is_empty() {
        // Only a host that runs refuses a connection. The words are the C library's.
        let hint = if error.contains("refused") {
            format!("run `systemctl status fairlead-server` on {name}")
        } else {
            format!(
                "check that {name} is switched on, still has the address {}, and that no firewall blocks that port; if \
                 it is gone for good, run `fairlead delete host {name}`",
                member.peer_address
            )
        };
        return Finding::wrong(format!("{name} is unreachable from the other servers: {error}"), hint)
            .with_topic(topic::MEMBERS);
    }
    if let Some(finding) = check_member_state(member) {
        return finding.with_topic(topic::MEMBERS);
    }
    let lag = highest_index.saturating_sub(*applied_index);
    if lag > MAX_LAG_ENTRIES {
        let hint = "the member is catching up, or its disk or network is too slow; reads from it are delayed until it \
             catches up";
        return Finding::warn(format!("{name} is {lag} log entries behind"), hint).with_topic(topic::MEMBERS);
    }
    let role = match (member.leader, member.voter) {
        (true, _) => "is the leader",
        (_, true) => "is a voter",
        _ => "is a learner",
    };
    let drained = if member.drained { " (drained from leadership)" } else { "" };
    Finding::ok(format!("{name} {role}{drained}, at index {applied_index} in term {}", member.term))
}

/// A stalled disk has an alarm, and a missing quorum has a finding of its own.
fn check_member_state(member: &MemberStatus) -> Option<Finding> {
    let (name, state) = (&member.name, member_state(member));
    let text = describe_state(name, state);
    match state {
        MemberState::CatchingUp => {
            Some(Finding::warn(text, "clients use the others meanwhile; if it lasts, look at its disk and its network"))
        }
        MemberState::SlowDisk => {
            Some(Finding::problem(text, format!("look at the storage of {name}, and at what else uses it")))
        }
        MemberState::CutOff => {
            let hint = format!("check the firewalls and the MTU between the leader and {}", member.peer_address);
            // The alarm, which names the link, is the same problem.
            let has_alarm = member.alarm_names.iter().any(|alarm| alarm == "peer-link");
            Some(if has_alarm { Finding::warn(text, hint) } else { Finding::problem(text, hint) })
        }
        MemberState::Failed => {
            Some(Finding::problem(text, format!("run `systemctl status fairlead-server` on {name}")))
        }
        MemberState::Unspecified | MemberState::Serving | MemberState::NoQuorum | MemberState::Stalled => None,
    }
}

fn check_leader(status: &StatusResponse) -> Finding {
    let leaders = status.members.iter().filter(|member| member.leader && member.error.is_empty());
    match leaders.max_by_key(|member| member.term) {
        Some(leader) => Finding::ok(format!("{} is the leader in term {}", leader.name, leader.term)),
        None => {
            let hint = match describe_stalled_disks(status) {
                Some(stalled) => format!("{stalled}; writes fail until a majority of the voters have working disks"),
                None => "writes fail until a majority of the voters can reach each other on port 7401".to_owned(),
            };
            Finding::wrong("the cluster has no leader", hint).with_topic(topic::LEADER)
        }
    }
}

fn check_quorum(members: &[MemberStatus]) -> Option<Finding> {
    let total = members.iter().filter(|member| member.voter).count();
    let reachable = members.iter().filter(|member| member.voter && member.error.is_empty()).count();
    if reachable * 2 <= total {
        let hint = "restart the missing voters; if they are permanently lost, use `fairlead operator recover`";
        return Some(
            Finding::wrong(format!("no quorum: only {reachable} of {total} voters are reachable"), hint)
                .with_topic(topic::LEADER),
        );
    }
    match total {
        1 => Some(Finding::note("the cluster has a single voter and is unavailable whenever it is down")),
        2 => Some(Finding {
            hint: "fairlead token create --role server --print-join-command".to_owned(),
            ..Finding::advice("2 voters tolerate no failure; add a third server")
        }),
        4 => Some(Finding::advice("4 voters tolerate no more failures than 3 would; use an odd number")),
        _ => None,
    }
}

/// Returns the names of two members whose state digests differ at the same log index.
pub fn find_digest_mismatch(status: &StatusResponse) -> Option<(String, String)> {
    let mut by_index: BTreeMap<u64, &MemberStatus> = BTreeMap::new();
    let has_digest = |member: &&MemberStatus| member.error.is_empty() && !member.state_digest.is_empty();
    for member in status.members.iter().filter(has_digest) {
        match by_index.get(&member.applied_index) {
            Some(other) if other.state_digest != member.state_digest => {
                return Some((other.name.clone(), member.name.clone()));
            }
            _ => drop(by_index.insert(member.applied_index, member)),
        }
    }
    None
}

/// Reports a digest mismatch only if it appears in every recheck. A member reads its index and its digest at slightly
/// different times, so a single mismatch can be spurious.
fn check_digests(status: &StatusResponse, rechecks: &[StatusResponse]) -> Option<Finding> {
    let (first, second) = find_digest_mismatch(status)?;
    if rechecks.is_empty() || rechecks.iter().any(|status| find_digest_mismatch(status).is_none()) {
        return None;
    }
    let hint = "the leader stops a member that differs from the majority; keep its data for analysis, run \
         `fairlead member remove` for it, and add it again with `fairlead join --role server`";
    Some(Finding::wrong(format!("the state digests of {first} and {second} differ"), hint).with_topic(topic::DIGESTS))
}

fn check_versions(status: &StatusResponse) -> Option<Finding> {
    let reported = status.members.iter().filter(|member| member.error.is_empty()).map(|member| member.machine_version);
    let (oldest, newest) = (reported.clone().min()?, reported.max()?);
    if oldest < newest {
        let outdated =
            status.members.iter().filter(|member| member.error.is_empty() && member.machine_version == oldest);
        let outdated: Vec<&str> = outdated.map(|member| member.name.as_str()).collect();
        let hint = "upgrade them; features of the newer version are rejected until every member supports it";
        return Some(
            Finding::warn(format!("members running an older version: {}", outdated.join(", ")), hint)
                .with_topic(topic::VERSIONS),
        );
    }
    Some(Finding::ok(format!("machine version {}", status.machine_version)))
}

fn check_alarms(status: &StatusResponse) -> Vec<Finding> {
    let hint = "fix the cause; the alarm then clears automatically";
    status.alarms.iter().map(|alarm| Finding::wrong(alarm.as_str(), hint).with_topic(topic::ALARMS)).collect()
}

fn check_clocks(cluster: &ClusterFacts) -> Vec<Finding> {
    let clock = |server: &ServerFacts| match &server.clock {
        Ok(measured) => check_skew("this host's clock", measured),
        Err(error) => {
            let member = cluster.status.members.iter().find(|member| member.name == server.name);
            let hint = match member.map(member_state) {
                Some(MemberState::Stalled) => "the server refuses requests until its disk responds",
                _ => "check that this host can reach the server on port 7400; other hosts may be unaffected",
            };
            Finding::warn(format!("failed to query {} from this host: {error}", server.name), hint)
                .with_topic(topic::MEMBERS)
        }
    };
    cluster.servers.iter().map(clock).chain(clocks::evaluate(&cluster.status)).collect()
}

fn check_dns(cluster: &ClusterFacts) -> Vec<Finding> {
    let check_server = |server: &ServerFacts| {
        let name = &server.name;
        match &server.dns {
            None => Finding::note(format!("{name} did not report its DNS address")),
            Some(Ok(serial)) if is_older(*serial, cluster.status.revision) => {
                let text = format!(
                    "{name} answers from revision {serial}, but the cluster had already reached revision {}",
                    cluster.status.revision
                );
                Finding::wrong(
                    text,
                    "check that the server can reach a quorum and that no other DNS server is using its address",
                )
                .with_topic(topic::DNS)
            }
            Some(Ok(serial)) => Finding::ok(format!("{name} answers from revision {serial}")),
            Some(Err(error)) => {
                let hint = "check that its DNS port is open for UDP and that it can reach a quorum; test with `dig \
                     @ADDRESS -p PORT DOMAIN SOA`";
                Finding::wrong(format!("DNS query to {name} failed: {error}"), hint).with_topic(topic::DNS)
            }
        }
    };
    // Skip unreachable servers, which the clocks section already reports.
    cluster.servers.iter().filter(|server| server.clock.is_ok()).map(check_server).collect()
}

/// Returns true if `serial` is older than `revision`. DNS serials have 32 bits and wrap around (RFC 1982).
fn is_older(serial: u32, revision: u64) -> bool {
    let expected = u32::try_from(revision & u64::from(u32::MAX)).unwrap_or(u32::MAX);
    expected != serial && expected.wrapping_sub(serial) < 1 << 31
}

fn check_certificates(cluster: &ClusterFacts) -> Vec<Finding> {
    let now = cluster.now_s;
    let mut findings: Vec<Finding> =
        cluster.client_certificate.iter().map(|client| check_expiry(client, now)).collect();
    let mut seen: Vec<&CertificateValidity> = Vec::new();
    for server in &cluster.servers {
        match &server.certificates {
            Ok(certificates) => {
                for item in certificates.iter().filter(|item| !seen.contains(item)).collect::<Vec<_>>() {
                    findings.push(check_expiry(item, now));
                    seen.push(item);
                }
            }
            Err(error) => {
                findings.push(Finding::note(format!("failed to list the certificates of {}: {error}", server.name)))
            }
        }
    }
    findings.extend(node_certificates(&cluster.status).map(|validity| check_expiry(&validity, now)));
    if findings.is_empty() {
        findings.push(Finding::note("no certificates: the cluster runs without TLS (--insecure)"));
    }
    findings
}

/// Returns the certificates that the agents have reported.
pub fn node_certificates(status: &StatusResponse) -> impl Iterator<Item = CertificateValidity> {
    let certificate = |node: &NodeProgress| CertificateValidity {
        subject: format!("node {}", node.name),
        is_ca: false,
        not_before_s: 0,
        not_after_s: i64::try_from(node.certificate_ends_s).unwrap_or(i64::MAX),
    };
    status.nodes.iter().filter(|node| node.certificate_ends_s > 0).map(certificate)
}

/// Checks how long a certificate is still valid.
pub fn check_expiry(validity: &CertificateValidity, now_s: i64) -> Finding {
    let remaining_s = validity.not_after_s.saturating_sub(now_s);
    let warning_threshold_s = match (validity.is_ca, validity.not_before_s) {
        (true, _) => CA_EXPIRY_WARNING_S,
        (false, 0) => DEFAULT_EXPIRY_WARNING_S,
        // Members renew with a third of the lifetime left, so a sixth means that renewal is failing.
        (false, from_s) => validity.not_after_s.saturating_sub(from_s) / 6,
    };
    let hint = match validity.is_ca {
        true => "run `fairlead cert rotate`, then retire the old CA once all certificates have been renewed",
        false => {
            "members and nodes renew automatically, so check their logs for errors; for a user, issue a new \
                 certificate with `fairlead user create`"
        }
    };
    let text = format!("{}: expires in {}", validity.subject, format_millis(remaining_s.saturating_mul(1_000)));
    match remaining_s {
        ..=0 => Finding::wrong(format!("{}: expired", validity.subject), hint).with_topic(topic::CERTIFICATES),
        remaining_s if remaining_s <= warning_threshold_s => {
            Finding::problem(text, hint).with_topic(topic::CERTIFICATES)
        }
        _ => Finding::ok(text),
    }
}

fn check_tokens(cluster: &ClusterFacts) -> Vec<Finding> {
    let tokens = match &cluster.tokens {
        Ok(tokens) => tokens,
        Err(error) => return vec![Finding::note(format!("failed to list join tokens: {error}"))],
    };
    let mut findings = Vec::new();
    let non_expiring = tokens.iter().filter(|token| token.expires.is_empty() && !token.single_use);
    for token in non_expiring {
        let text = format!("token {} never expires and lets any number of {}s join", token.id, token.role);
        let hint =
            format!("run `fairlead token delete {}`, and `fairlead token create --ttl 1h` when you need one", token.id);
        findings.push(Finding::warn(text, hint).with_topic(topic::TOKENS));
    }
    findings.extend(tokens.iter().filter_map(|token| clocks::check_token(token, &cluster.status)));
    let expired = tokens.iter().filter(|token| token.expired).count();
    if expired > 0 {
        findings.push(Finding::note(format!("{} can be deleted", counted(expired, "expired token"))));
    }
    if findings.is_empty() {
        findings
            .push(Finding::ok(format!("{}; all expire or are single-use", counted(tokens.len(), "active join token"))));
    }
    findings
}

fn summarize_warnings(cluster: &ClusterFacts) -> Vec<Finding> {
    if cluster.warnings.is_empty() {
        return Vec::new();
    }
    let describe_event = |event: &HistoryEvent| {
        let object = event.key.as_ref().map(|key| format!("{}/{}", key.kind().title(), key.name)).unwrap_or_default();
        format!("{} {} {object}: {}", event.time, event.reason, event.message)
    };
    let newest = cluster.warnings.iter().rev().take(MAX_LISTED_WARNINGS);
    let note = Finding::note(format!("{}, newest first", counted(cluster.warnings.len(), "Warning event")));
    vec![note.with_details(newest.map(describe_event).collect()).with_topic(topic::WARNINGS)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;

    fn healthy_member(name: &str, leader: bool) -> MemberStatus {
        MemberStatus {
            name: name.into(),
            leader,
            voter: true,
            term: 3,
            applied_index: 5_000,
            state_digest: "ab".into(),
            machine_version: 4,
            ..MemberStatus::default()
        }
    }

    fn healthy_server(name: &str) -> ServerFacts {
        let certificate = CertificateValidity {
            subject: format!("server of {name}"),
            is_ca: false,
            not_before_s: 1_000,
            not_after_s: 3_001_000,
        };
        let ca = CertificateValidity {
            subject: "client CA".into(),
            is_ca: true,
            not_before_s: 1_000,
            not_after_s: 300_000_000,
        };
        ServerFacts {
            name: name.into(),
            clock: Ok(ClockSkew { server: name.into(), low_ms: -1, high_ms: 1 }),
            certificates: Ok(vec![certificate, ca]),
            dns: Some(Ok(70)),
        }
    }

    fn healthy_cluster() -> ClusterFacts {
        let members = vec![healthy_member("n1", false), healthy_member("n2", true), healthy_member("n3", false)];
        let node = NodeProgress { name: "w1".into(), certificate_ends_s: 2_000_000, ..NodeProgress::default() };
        let nodes = vec![node];
        ClusterFacts {
            status: StatusResponse { members, nodes, revision: 70, machine_version: 4, ..StatusResponse::default() },
            rechecks: Vec::new(),
            servers: ["n1", "n2", "n3"].map(healthy_server).to_vec(),
            tokens: Ok(Vec::new()),
            client_certificate: Some(CertificateValidity {
                subject: "this client".into(),
                is_ca: false,
                not_before_s: 0,
                not_after_s: 2_000_000,
            }),
            warnings: Vec::new(),
            now_s: 1_000,
        }
    }

    fn findings_with(change: impl FnOnce(&mut ClusterFacts)) -> Vec<Finding> {
        let mut cluster = healthy_cluster();
        change(&mut cluster);
        evaluate(&cluster).into_iter().flat_map(|section| section.findings).collect()
    }

    fn warnings_and_failures(results: &[Finding]) -> Vec<&Finding> {
        results.iter().filter(|finding| matches!(finding.level, Level::Warn | Level::Wrong)).collect()
    }

    #[test]
    fn healthy_cluster_has_no_warnings() {
        let results = findings_with(|_| {});
        assert_eq!(warnings_and_failures(&results), Vec::<&Finding>::new());
        let ca_count = results.iter().filter(|finding| finding.text.starts_with("client CA")).count();
        assert_eq!(ca_count, 1, "a CA that all servers report must be listed once: {results:?}");
        assert!(results.iter().any(|finding| finding.text == "node w1: expires in 23d"), "{results:?}");
        let plaintext = findings_with(|cluster| {
            (cluster.client_certificate, cluster.servers) = (None, Vec::new());
            cluster.status.nodes.clear();
        });
        assert!(plaintext.iter().any(|finding| finding.text.contains("--insecure")), "{plaintext:?}");
        assert_eq!(warnings_and_failures(&plaintext), Vec::<&Finding>::new());
    }

    #[test]
    #[allow(clippy::too_many_lines, reason = "a table")]
    fn each_server_problem_has_level_message_and_hint() {
        type Change = fn(&mut ClusterFacts);
        let table: [(Change, Level, &str, &str); 17] = [
            (
                |facts| facts.status.members[0].error = "no answer within 1 s".into(),
                Level::Wrong,
                "n1 is unreachable from the other servers: no answer within 1 s",
                "switched on",
            ),
            (|facts| facts.status.members[1].leader = false, Level::Wrong, "the cluster has no leader", "7401"),
            (
                |facts| facts.status.members[0].applied_index = 3_000,
                Level::Warn,
                "n1 is 2000 log entries behind",
                "disk",
            ),
            (
                |facts| facts.status.members[2].machine_version = 3,
                Level::Warn,
                "members running an older version: n3",
                "upgrade",
            ),
            (|facts| facts.status.alarms = vec!["a disk".into()], Level::Wrong, "a disk", "automatically"),
            (
                |facts| {
                    facts.status.members[0].state_digest = "cd".into();
                    facts.rechecks = vec![facts.status.clone(); 2];
                },
                Level::Wrong,
                "the state digests of n1 and n2 differ",
                "join --role server",
            ),
            (
                |facts| facts.servers[0].clock = Ok(ClockSkew { server: "n1".into(), low_ms: 2_000, high_ms: 2_100 }),
                Level::Warn,
                "2.0 s ahead of that of n1",
                "chrony",
            ),
            (
                |facts| facts.servers[0].clock = Err("refused".into()),
                Level::Warn,
                "failed to query n1 from this host: refused",
                "7400",
            ),
            (
                |facts| facts.servers[0].dns = Some(Ok(69)),
                Level::Wrong,
                "revision 69, but the cluster had already reached revision 70",
                "quorum",
            ),
            (
                |facts| facts.servers[0].dns = Some(Err("SERVFAIL".into())),
                Level::Wrong,
                "DNS query to n1 failed: SERVFAIL",
                "dig",
            ),
            (
                |facts| facts.client_certificate.as_mut().unwrap().not_after_s = 900,
                Level::Wrong,
                "this client: expired",
                "user create",
            ),
            (
                |facts| facts.client_certificate.as_mut().unwrap().not_after_s = 3 * DAY_S,
                Level::Warn,
                "this client: expires in 2d23h",
                "user create",
            ),
            (|facts| facts.status.nodes[0].certificate_ends_s = 4_600, Level::Warn, "w1: expires in 60m", "their logs"),
            (|facts| facts.servers[0].certificates.as_mut().unwrap()[0].not_after_s = 101_000, Level::Ok, "", ""),
            (
                |facts| {
                    facts.now_s = 3_001_000 - 300_000;
                    facts.client_certificate = None;
                    facts.status.nodes.clear();
                    facts.servers.truncate(1);
                },
                Level::Warn,
                "server of n1: expires in 3d11h",
                "their logs",
            ),
            (
                |facts| {
                    for server in &mut facts.servers {
                        server.certificates.as_mut().unwrap()[1].not_after_s = 1_000 + 60 * DAY_S;
                    }
                },
                Level::Warn,
                "client CA: expires in 60d",
                "cert rotate",
            ),
            (
                |facts| {
                    let token = TokenStatus { id: "abc".into(), role: "agent".into(), ..TokenStatus::default() };
                    facts.tokens = Ok(vec![token]);
                },
                Level::Warn,
                "token abc never expires and lets any number of agents join",
                "token delete abc",
            ),
        ];
        for (change, level, expected, hint) in table {
            let results = findings_with(change);
            let problems = warnings_and_failures(&results);
            if level == Level::Ok {
                assert_eq!(problems, Vec::<&Finding>::new());
                continue;
            }
            let [finding] = problems[..] else { panic!("{expected}: {problems:?}") };
            assert!(
                finding.level == level && finding.text.contains(expected) && finding.hint.contains(hint),
                "{expected}: {finding:?}"
            );
            assert!(topic::ALL.contains(&finding.topic), "{finding:?}");
        }
    }

    #[test]
    fn reports_lost_quorum_and_missing_leader() {
        let results = findings_with(|facts| {
            facts.status.members[0].error = "gone".into();
            facts.status.members[1].error = "gone".into();
        });
        let texts: Vec<&str> = warnings_and_failures(&results).iter().map(|finding| finding.text.as_str()).collect();
        assert!(
            texts.contains(&"no quorum: only 1 of 3 voters are reachable")
                && texts.contains(&"the cluster has no leader"),
            "{texts:?}"
        );
    }

    #[test]
    fn ignores_transient_digest_mismatch() {
        let mut status = healthy_cluster().status;
        assert_eq!(find_digest_mismatch(&status), None);
        status.members[0].state_digest = "cd".into();
        assert_eq!(find_digest_mismatch(&status), Some(("n1".into(), "n2".into())));
        let transient = findings_with(|facts| {
            facts.rechecks = vec![facts.status.clone()];
            facts.status = status.clone();
        });
        assert_eq!(warnings_and_failures(&transient), Vec::<&Finding>::new());
        status.members[0].applied_index += 1;
        assert_eq!(find_digest_mismatch(&status), None, "digests at different indexes are not comparable");
    }

    #[test]
    fn serial_comparison_wraps_around() {
        assert!(is_older(9, 10) && !is_older(10, 10) && !is_older(11, 10));
        assert!(!is_older(2, u64::from(u32::MAX)) && is_older(u32::MAX, (1 << 32) + 1));
    }
}
