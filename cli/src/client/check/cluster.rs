//! Evaluates the facts collected from the servers into findings. Pure.

use crate::client::check::host::{Skew, skew};
use crate::client::check::{Section, topic};
use crate::client::findings::Finding;
use crate::options::duration::format_millis;
use fairlead_proto::v1::{HistoryEvent, MemberStatus, NodeProgress, StatusResponse, TokenStatus};
use std::collections::BTreeMap;

/// Number of log entries by which a member may trail the most advanced member without a warning.
const BEHIND: u64 = 1_000;
const DAY_S: i64 = 86_400;
/// How long before a CA expires to warn, in seconds.
const AUTHORITY_S: i64 = 90 * DAY_S;
/// How long before a certificate with an unknown start time expires to warn, in seconds.
const OTHER_S: i64 = 5 * DAY_S;
/// Maximum number of `Warning` events listed.
const NAMED: usize = 5;

/// The validity period of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The certificate's owner, as shown in findings.
    pub of: String,
    /// True for a CA certificate.
    pub authority: bool,
    /// Start of validity, in seconds since the Unix epoch. Zero if unknown.
    pub from_s: i64,
    /// End of validity, in seconds since the Unix epoch.
    pub to_s: i64,
}

/// The results of querying one server directly from this host.
#[derive(Clone, Debug)]
pub struct Server {
    /// The member name.
    pub name: String,
    /// This host's clock skew against the server, or the error from querying it.
    pub clock: Result<Skew, String>,
    /// The certificates that the server reported, or the error from requesting them.
    pub certificates: Result<Vec<Certificate>, String>,
    /// The zone's SOA serial or the DNS error. `None` if the server's DNS address is unknown.
    pub dns: Option<Result<u32, String>>,
}

/// The facts collected about the cluster's servers.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The cluster status, fetched before all other facts.
    pub status: StatusResponse,
    /// Later statuses, fetched only while the digests differed.
    pub again: Vec<StatusResponse>,
    /// The results of querying each server.
    pub servers: Vec<Server>,
    /// The join tokens, or the error from listing them.
    pub tokens: Result<Vec<TokenStatus>, String>,
    /// This client's certificate, if it uses one.
    pub own: Option<Certificate>,
    /// Recent `Warning` events, oldest first.
    pub warnings: Vec<HistoryEvent>,
    /// The current time, in seconds since the Unix epoch.
    pub now_s: i64,
}

/// Runs all server checks and returns the sections that have findings.
pub fn judge(cluster: &Cluster) -> Vec<Section> {
    let sections = [
        Section::new("servers", servers(cluster)),
        Section::new("alarms", alarms(&cluster.status)),
        Section::new("clocks", clocks(cluster)),
        Section::new("DNS", dns(cluster)),
        Section::new("certificates", certificates(cluster)),
        Section::new("tokens", tokens(cluster)),
        Section::new("warnings of the last minutes", warnings(cluster)),
    ];
    sections.into_iter().filter(|section| !section.findings.is_empty()).collect()
}

fn servers(cluster: &Cluster) -> Vec<Finding> {
    let members = &cluster.status.members;
    let foremost = members.iter().map(|member| member.applied_index).max().unwrap_or(0);
    let mut findings: Vec<Finding> = members.iter().map(|member| self::member(member, foremost)).collect();
    findings.push(leader(members));
    findings.extend(voters(members));
    findings.extend(digests(cluster));
    findings.extend(versions(&cluster.status));
    findings
}

fn member(member: &MemberStatus, foremost: u64) -> Finding {
    let MemberStatus { name, error, applied_index, .. } = member;
    if !error.is_empty() && member.grpc_address.is_empty() && !member.voter {
        // This server is not part of the Raft membership.
        return Finding::warn(error.clone(), "fairlead member list").see(topic::MEMBERS);
    }
    if !error.is_empty() {
        let hint = format!(
            "run `systemctl status fairlead-server` on {name}, and check that the other servers can reach its \
                 port 7401"
        );
        return Finding::wrong(format!("{name} is unreachable from the other servers: {error}"), hint)
            .see(topic::MEMBERS);
    }
    let behind = foremost.saturating_sub(*applied_index);
    if behind > BEHIND {
        let hint = "the member is catching up, or its disk or network is too slow; reads from it are delayed until it \
             catches up";
        return Finding::warn(format!("{name} is {behind} log entries behind"), hint).see(topic::MEMBERS);
    }
    let part = match (member.leader, member.voter) {
        (true, _) => "is the leader",
        (_, true) => "is a voter",
        _ => "is a learner",
    };
    let drained = if member.drained { " (drained from leadership)" } else { "" };
    Finding::fine(format!("{name} {part}{drained}, at index {applied_index} in term {}", member.term))
}

fn leader(members: &[MemberStatus]) -> Finding {
    let leads = members.iter().filter(|member| member.leader && member.error.is_empty());
    match leads.max_by_key(|member| member.term) {
        Some(leader) => Finding::fine(format!("{} is the leader in term {}", leader.name, leader.term)),
        None => {
            let hint = "writes fail until a majority of the voters can reach each other on port 7401";
            Finding::wrong("the cluster has no leader", hint).see(topic::LEADER)
        }
    }
}

fn voters(members: &[MemberStatus]) -> Option<Finding> {
    let all = members.iter().filter(|member| member.voter).count();
    let there = members.iter().filter(|member| member.voter && member.error.is_empty()).count();
    if there * 2 <= all {
        let hint = "restart the missing voters; if they are permanently lost, use `fairlead operator recover`";
        return Some(
            Finding::wrong(format!("no quorum: only {there} of {all} voters are reachable"), hint).see(topic::LEADER),
        );
    }
    match all {
        1 => Some(Finding::note("the cluster has a single voter and is unavailable whenever it is down")),
        2 | 4 => Some(Finding::note(format!(
            "{all} voters tolerate no more failures than {} would; use an odd number",
            all - 1
        ))),
        _ => None,
    }
}

/// Returns the names of two members whose state digests differ at the same log index.
pub fn differ(status: &StatusResponse) -> Option<(String, String)> {
    let mut seen: BTreeMap<u64, &MemberStatus> = BTreeMap::new();
    let says = |member: &&MemberStatus| member.error.is_empty() && !member.state_digest.is_empty();
    for member in status.members.iter().filter(says) {
        match seen.get(&member.applied_index) {
            Some(other) if other.state_digest != member.state_digest => {
                return Some((other.name.clone(), member.name.clone()));
            }
            _ => drop(seen.insert(member.applied_index, member)),
        }
    }
    None
}

/// Reports a digest mismatch only if it appears in every recheck. A member reads its index and its digest at slightly
/// different times, so a single mismatch can be spurious.
fn digests(cluster: &Cluster) -> Option<Finding> {
    let (one, other) = differ(&cluster.status)?;
    if cluster.again.is_empty() || cluster.again.iter().any(|status| differ(status).is_none()) {
        return None;
    }
    let hint = "the leader stops a member that differs from the majority; keep its data directory for analysis and \
         rejoin it with an empty one";
    Some(Finding::wrong(format!("the state digests of {one} and {other} differ"), hint).see(topic::DIGESTS))
}

fn versions(status: &StatusResponse) -> Option<Finding> {
    let known = status.members.iter().filter(|member| member.error.is_empty()).map(|member| member.machine_version);
    let (least, most) = (known.clone().min()?, known.max()?);
    if least < most {
        let old = status.members.iter().filter(|member| member.error.is_empty() && member.machine_version == least);
        let old: Vec<&str> = old.map(|member| member.name.as_str()).collect();
        let hint = "upgrade them; features of the newer version are rejected until every member supports it";
        return Some(
            Finding::warn(format!("members running an older version: {}", old.join(", ")), hint).see(topic::VERSIONS),
        );
    }
    Some(Finding::fine(format!("machine version {}", status.machine_version)))
}

fn alarms(status: &StatusResponse) -> Vec<Finding> {
    let hint = "fix the cause; the alarm then clears automatically";
    status.alarms.iter().map(|alarm| Finding::wrong(alarm.as_str(), hint).see(topic::ALARMS)).collect()
}

fn clocks(cluster: &Cluster) -> Vec<Finding> {
    let clock = |server: &Server| match &server.clock {
        Ok(seen) => skew("this host's clock", seen),
        Err(error) => {
            let hint = "check that this host can reach the server on port 7400; other hosts may be unaffected";
            Finding::warn(format!("failed to query {} from this host: {error}", server.name), hint).see(topic::MEMBERS)
        }
    };
    cluster.servers.iter().map(clock).collect()
}

fn dns(cluster: &Cluster) -> Vec<Finding> {
    let answer = |server: &Server| {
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
                .see(topic::DNS)
            }
            Some(Ok(serial)) => Finding::fine(format!("{name} answers from revision {serial}")),
            Some(Err(error)) => {
                let hint = "check that its DNS port is open for UDP and that it can reach a quorum; test with `dig \
                     @ADDRESS -p PORT DOMAIN SOA`";
                Finding::wrong(format!("DNS query to {name} failed: {error}"), hint).see(topic::DNS)
            }
        }
    };
    // Skip unreachable servers, which the clocks section already reports.
    cluster.servers.iter().filter(|server| server.clock.is_ok()).map(answer).collect()
}

/// Returns true if `serial` is older than `revision`. DNS serials have 32 bits and wrap around (RFC 1982).
fn is_older(serial: u32, revision: u64) -> bool {
    let wanted = u32::try_from(revision & u64::from(u32::MAX)).unwrap_or(u32::MAX);
    wanted != serial && wanted.wrapping_sub(serial) < 1 << 31
}

fn certificates(cluster: &Cluster) -> Vec<Finding> {
    let now = cluster.now_s;
    let mut findings: Vec<Finding> = cluster.own.iter().map(|own| certificate(own, now)).collect();
    let mut seen: Vec<&Certificate> = Vec::new();
    for server in &cluster.servers {
        match &server.certificates {
            Ok(certificates) => {
                for one in certificates.iter().filter(|one| !seen.contains(one)).collect::<Vec<_>>() {
                    findings.push(certificate(one, now));
                    seen.push(one);
                }
            }
            Err(error) => {
                findings.push(Finding::note(format!("failed to list the certificates of {}: {error}", server.name)))
            }
        }
    }
    let nodes = cluster.status.nodes.iter().filter(|node| node.certificate_ends_s > 0);
    let node = |node: &NodeProgress| Certificate {
        of: format!("node {}", node.name),
        authority: false,
        from_s: 0,
        to_s: i64::try_from(node.certificate_ends_s).unwrap_or(i64::MAX),
    };
    findings.extend(nodes.map(|one| certificate(&node(one), now)));
    if findings.is_empty() {
        findings.push(Finding::note("no certificates: the cluster runs without TLS (--insecure)"));
    }
    findings
}

fn certificate(one: &Certificate, now_s: i64) -> Finding {
    let left = one.to_s.saturating_sub(now_s);
    let soon = match (one.authority, one.from_s) {
        (true, _) => AUTHORITY_S,
        (false, 0) => OTHER_S,
        // Members renew with a third of the lifetime left, so a sixth means that renewal is failing.
        (false, from_s) => one.to_s.saturating_sub(from_s) / 6,
    };
    let hint = match one.authority {
        true => "run `fairlead cert rotate`, then retire the old CA once all certificates have been renewed",
        false => {
            "members and nodes renew automatically, so check their logs for errors; for a user, issue a new \
                 certificate with `fairlead user create`"
        }
    };
    let text = format!("{}: expires in {}", one.of, format_millis(left.saturating_mul(1_000)));
    match left {
        ..=0 => Finding::wrong(format!("{}: expired", one.of), hint).see(topic::CERTIFICATES),
        left if left <= soon => Finding::warn(text, hint).see(topic::CERTIFICATES),
        _ => Finding::fine(text),
    }
}

fn tokens(cluster: &Cluster) -> Vec<Finding> {
    let tokens = match &cluster.tokens {
        Ok(tokens) => tokens,
        Err(error) => return vec![Finding::note(format!("failed to list join tokens: {error}"))],
    };
    let mut findings = Vec::new();
    let eternal = tokens.iter().filter(|token| token.expires.is_empty() && !token.single_use);
    for token in eternal {
        let text = format!("token {} never expires and lets any number of {}s join", token.id, token.role);
        let hint = format!("run `fairlead token delete {}`, and create a token with --ttl when you need one", token.id);
        findings.push(Finding::warn(text, hint).see(topic::TOKENS));
    }
    let over = tokens.iter().filter(|token| token.expired).count();
    if over > 0 {
        findings.push(Finding::note(format!("{over} expired token(s) can be deleted")));
    }
    if findings.is_empty() {
        findings.push(Finding::fine(format!("{} active join token(s); all expire or are single-use", tokens.len())));
    }
    findings
}

fn warnings(cluster: &Cluster) -> Vec<Finding> {
    if cluster.warnings.is_empty() {
        return Vec::new();
    }
    let told = |event: &HistoryEvent| {
        let of = event.key.as_ref().map(|key| format!("{}/{}", key.kind().title(), key.name)).unwrap_or_default();
        format!("{} {} {of}: {}", event.time, event.reason, event.message)
    };
    let newest = cluster.warnings.iter().rev().take(NAMED);
    let note = Finding::note(format!("{} Warning event(s), newest first", cluster.warnings.len()));
    vec![note.with(newest.map(told).collect()).see(topic::WARNINGS)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::findings::Level;

    fn member(name: &str, leader: bool) -> MemberStatus {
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

    fn server(name: &str) -> Server {
        let own = Certificate { of: format!("server of {name}"), authority: false, from_s: 1_000, to_s: 3_001_000 };
        let authority = Certificate { of: "client CA".into(), authority: true, from_s: 1_000, to_s: 300_000_000 };
        Server {
            name: name.into(),
            clock: Ok(Skew { of: name.into(), low_ms: -1, high_ms: 1 }),
            certificates: Ok(vec![own, authority]),
            dns: Some(Ok(70)),
        }
    }

    fn cluster() -> Cluster {
        let members = vec![member("n1", false), member("n2", true), member("n3", false)];
        let node = NodeProgress { name: "w1".into(), certificate_ends_s: 2_000_000, ..NodeProgress::default() };
        let nodes = vec![node];
        Cluster {
            status: StatusResponse { members, nodes, revision: 70, machine_version: 4, ..StatusResponse::default() },
            again: Vec::new(),
            servers: ["n1", "n2", "n3"].map(server).to_vec(),
            tokens: Ok(Vec::new()),
            own: Some(Certificate { of: "this client".into(), authority: false, from_s: 0, to_s: 2_000_000 }),
            warnings: Vec::new(),
            now_s: 1_000,
        }
    }

    fn findings(change: impl FnOnce(&mut Cluster)) -> Vec<Finding> {
        let mut cluster = cluster();
        change(&mut cluster);
        judge(&cluster).into_iter().flat_map(|section| section.findings).collect()
    }

    fn odd(found: &[Finding]) -> Vec<&Finding> {
        found.iter().filter(|one| matches!(one.level, Level::Warn | Level::Wrong)).collect()
    }

    #[test]
    fn healthy_cluster_has_no_warnings() {
        let found = findings(|_| {});
        assert_eq!(odd(&found), Vec::<&Finding>::new());
        let authorities = found.iter().filter(|one| one.text.starts_with("client CA")).count();
        assert_eq!(authorities, 1, "a CA that all servers report must be listed once: {found:?}");
        assert!(found.iter().any(|one| one.text == "node w1: expires in 23d"), "{found:?}");
        let plain = findings(|cluster| {
            (cluster.own, cluster.servers) = (None, Vec::new());
            cluster.status.nodes.clear();
        });
        assert!(plain.iter().any(|one| one.text.contains("--insecure")), "{plain:?}");
        assert_eq!(odd(&plain), Vec::<&Finding>::new());
    }

    #[test]
    #[allow(clippy::too_many_lines, reason = "a table")]
    fn each_server_problem_has_level_message_and_hint() {
        type Change = fn(&mut Cluster);
        let table: [(Change, Level, &str, &str); 17] = [
            (
                |all| all.status.members[0].error = "no answer within 1 s".into(),
                Level::Wrong,
                "n1 is unreachable from the other servers: no answer within 1 s",
                "systemctl status",
            ),
            (|all| all.status.members[1].leader = false, Level::Wrong, "the cluster has no leader", "7401"),
            (|all| all.status.members[0].applied_index = 3_000, Level::Warn, "n1 is 2000 log entries behind", "disk"),
            (
                |all| all.status.members[2].machine_version = 3,
                Level::Warn,
                "members running an older version: n3",
                "upgrade",
            ),
            (|all| all.status.alarms = vec!["a disk".into()], Level::Wrong, "a disk", "automatically"),
            (
                |all| {
                    all.status.members[0].state_digest = "cd".into();
                    all.again = vec![all.status.clone(); 2];
                },
                Level::Wrong,
                "the state digests of n1 and n2 differ",
                "rejoin",
            ),
            (
                |all| all.servers[0].clock = Ok(Skew { of: "n1".into(), low_ms: 2_000, high_ms: 2_100 }),
                Level::Warn,
                "2.0 s ahead of that of n1",
                "chrony",
            ),
            (
                |all| all.servers[0].clock = Err("refused".into()),
                Level::Warn,
                "failed to query n1 from this host: refused",
                "7400",
            ),
            (
                |all| all.servers[0].dns = Some(Ok(69)),
                Level::Wrong,
                "revision 69, but the cluster had already reached revision 70",
                "quorum",
            ),
            (
                |all| all.servers[0].dns = Some(Err("SERVFAIL".into())),
                Level::Wrong,
                "DNS query to n1 failed: SERVFAIL",
                "dig",
            ),
            (|all| all.own.as_mut().unwrap().to_s = 900, Level::Wrong, "this client: expired", "user create"),
            (
                |all| all.own.as_mut().unwrap().to_s = 3 * DAY_S,
                Level::Warn,
                "this client: expires in 2d23h",
                "user create",
            ),
            (|all| all.status.nodes[0].certificate_ends_s = 4_600, Level::Warn, "w1: expires in 60m", "their logs"),
            (|all| all.servers[0].certificates.as_mut().unwrap()[0].to_s = 101_000, Level::Fine, "", ""),
            (
                |all| {
                    all.now_s = 3_001_000 - 300_000;
                    all.own = None;
                    all.status.nodes.clear();
                    all.servers.truncate(1);
                },
                Level::Warn,
                "server of n1: expires in 3d11h",
                "their logs",
            ),
            (
                |all| {
                    for server in &mut all.servers {
                        server.certificates.as_mut().unwrap()[1].to_s = 1_000 + 60 * DAY_S;
                    }
                },
                Level::Warn,
                "client CA: expires in 60d",
                "cert rotate",
            ),
            (
                |all| {
                    let token = TokenStatus { id: "abc".into(), role: "agent".into(), ..TokenStatus::default() };
                    all.tokens = Ok(vec![token]);
                },
                Level::Warn,
                "token abc never expires and lets any number of agents join",
                "token delete abc",
            ),
        ];
        for (change, level, says, hint) in table {
            let found = findings(change);
            let odd = odd(&found);
            if level == Level::Fine {
                assert_eq!(odd, Vec::<&Finding>::new());
                continue;
            }
            let [one] = odd[..] else { panic!("{says}: {odd:?}") };
            assert!(one.level == level && one.text.contains(says) && one.hint.contains(hint), "{says}: {one:?}");
            assert!(topic::ALL.contains(&one.see), "{one:?}");
        }
    }

    #[test]
    fn reports_lost_quorum_and_missing_leader() {
        let found = findings(|all| {
            all.status.members[0].error = "gone".into();
            all.status.members[1].error = "gone".into();
        });
        let texts: Vec<&str> = odd(&found).iter().map(|one| one.text.as_str()).collect();
        assert!(
            texts.contains(&"no quorum: only 1 of 3 voters are reachable")
                && texts.contains(&"the cluster has no leader"),
            "{texts:?}"
        );
    }

    #[test]
    fn ignores_transient_digest_mismatch() {
        let mut status = cluster().status;
        assert_eq!(differ(&status), None);
        status.members[0].state_digest = "cd".into();
        assert_eq!(differ(&status), Some(("n1".into(), "n2".into())));
        let once = findings(|all| {
            all.again = vec![all.status.clone()];
            all.status = status.clone();
        });
        assert_eq!(odd(&once), Vec::<&Finding>::new());
        status.members[0].applied_index += 1;
        assert_eq!(differ(&status), None, "digests at different indexes are not comparable");
    }

    #[test]
    fn serial_comparison_wraps_around() {
        assert!(is_older(9, 10) && !is_older(10, 10) && !is_older(11, 10));
        assert!(!is_older(2, u64::from(u32::MAX)) && is_older(u32::MAX, (1 << 32) + 1));
    }
}
