//! Compares the latencies that the members have measured with their timing flags. Pure.

use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;
use fairlead_proto::v1::{MemberState, MemberStatus};
use fairlead_server::internal::member_state;

/// Number of round trips that the election timeout must cover: a new connection takes three.
const ROUND_TRIPS_PER_TIMEOUT: u64 = 4;
/// Number of synced writes that the election timeout must cover.
const FSYNCS_PER_TIMEOUT: u64 = 2;
/// The largest value of `--election-timeout`, in seconds.
const MAX_ELECTION_TIMEOUT_S: u64 = 30;

/// Formats a measured latency. Zero means that it is unknown.
pub fn format_micros(micros: u64) -> String {
    match micros {
        0 => "-".to_owned(),
        1..10_000 => format!("{}.{}ms", micros.div_ceil(100) / 10, micros.div_ceil(100) % 10),
        _ => format!("{}ms", micros / 1_000),
    }
}

/// Returns the findings about the members that report their timing, which older releases do not. A disk that is
/// stalled or takes seconds has its own finding, and a longer timeout is no remedy.
pub fn evaluate(members: &[MemberStatus]) -> Vec<Finding> {
    let has_disk_fault =
        |member: &MemberStatus| matches!(member_state(member), MemberState::SlowDisk | MemberState::Stalled);
    let members: Vec<&MemberStatus> =
        members.iter().filter(|member| member.election_timeout_ms > 0 && !has_disk_fault(member)).collect();
    let needed_us = members.iter().map(|member| needed_timeout_us(member)).max().unwrap_or(0);
    // Twice the minimum leaves room for variation.
    let advised_s = needed_us.saturating_mul(2).div_ceil(1_000_000).min(MAX_ELECTION_TIMEOUT_S);
    let check = |member: &&MemberStatus| check_member(member, members.len(), advised_s);
    members.iter().map(check).chain(check_agreement(&members)).collect()
}

fn needed_timeout_us(member: &MemberStatus) -> u64 {
    member.round_trip_us.saturating_mul(ROUND_TRIPS_PER_TIMEOUT).max(member.fsync_us.saturating_mul(FSYNCS_PER_TIMEOUT))
}

fn check_member(member: &MemberStatus, member_count: usize, advised_s: u64) -> Finding {
    let measured = |what: &str, micros| match micros {
        0 => format!("{what} not measured"),
        _ => format!("{what} {}", format_micros(micros)),
    };
    let (round_trip, fsync) = (measured("round trip", member.round_trip_us), measured("fsync", member.fsync_us));
    let text = format!("{}: {round_trip}, {fsync}", member.name);
    // A lone member has no leader to lose.
    if member_count == 1 || needed_timeout_us(member) <= member.election_timeout_ms.saturating_mul(1_000) {
        return Finding::ok(text);
    }
    let text = format!("{text}: too slow for its election timeout of {}ms", member.election_timeout_ms);
    let hint = format!(
        "set election-timeout = \"{advised_s}s\" in every /etc/fairlead/server.toml and restart the servers, \
         or use closer servers or faster disks; otherwise elections may fail or depose a healthy leader"
    );
    Finding::warn(text, hint).with_topic(topic::TIMING)
}

fn check_agreement(members: &[&MemberStatus]) -> Option<Finding> {
    let settings = |member: &MemberStatus| (member.heartbeat_interval_ms, member.election_timeout_ms);
    let first = settings(members.first()?);
    let describe = |member: &&MemberStatus| {
        let (heartbeat, election) = settings(member);
        format!("{}: heartbeat-interval {heartbeat}ms, election-timeout {election}ms", member.name)
    };
    members.iter().any(|member| settings(member) != first).then(|| {
        let hint = "use the same heartbeat-interval and election-timeout in every /etc/fairlead/server.toml";
        let finding = Finding::warn("the members' timing flags differ", hint);
        finding.with_details(members.iter().map(describe).collect()).with_topic(topic::TIMING)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;

    fn member(round_trip_ms: u64, fsync_ms: u64, election_timeout_ms: u64) -> MemberStatus {
        MemberStatus {
            name: "n1".into(),
            round_trip_us: round_trip_ms * 1_000,
            fsync_us: fsync_ms * 1_000,
            heartbeat_interval_ms: 100,
            election_timeout_ms,
            ..MemberStatus::default()
        }
    }

    fn warnings(members: &[MemberStatus]) -> Vec<Finding> {
        evaluate(members).into_iter().filter(|finding| finding.level != Level::Ok).collect()
    }

    #[test]
    fn advises_a_timeout_that_suits_the_slowest_member() {
        assert_eq!(warnings(&[member(210, 450, 1_000), member(0, 0, 1_000), MemberStatus::default()]), []);
        assert_eq!(warnings(&[member(0, 900, 1_000)]), []);
        let slow = warnings(&[member(300, 1, 1_000), member(1, 1_700, 1_000), member(1, 1, 1_000)]);
        assert_eq!(slow.len(), 2);
        assert_eq!(slow[0].text, "n1: round trip 300ms, fsync 1.0ms: too slow for its election timeout of 1000ms");
        assert!(slow.iter().all(|finding| finding.hint.contains("election-timeout = \"7s\"")), "{slow:?}");
        assert_eq!(warnings(&[member(300, 1, 7_000), member(1, 1_700, 7_000)]), []);
    }

    #[test]
    fn reports_differing_flags() {
        let [differing] = &warnings(&[member(1, 1, 1_000), member(1, 1, 2_000)])[..] else { panic!() };
        assert_eq!(differing.details[1], "n1: heartbeat-interval 100ms, election-timeout 2000ms");
    }

    #[test]
    fn formats_latencies() {
        assert_eq!([0, 30, 1_450, 212_900].map(format_micros), ["-", "0.1ms", "1.5ms", "212ms"]);
    }
}
