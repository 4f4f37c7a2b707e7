//! Compares the members' clocks with each other, and with times that the cluster has stored. Pure.

use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;
use crate::options::duration::format_millis;
use fairlead_proto::v1::{MemberStatus, StatusResponse, TokenStatus};
use fairlead_server::machine::clock::MAX_IGNORED_STEP_BACK_MS;
use fairlead_server::machine::version::OPERATIONS_VERSION;

/// Difference between two members' clocks that causes a warning. They are read up to a second apart.
const SKEW_WARN_MS: u64 = 2_000;
/// Difference at which the check fails.
const SKEW_FAIL_MS: u64 = 30_000;

fn format_difference(ms: u64) -> String {
    format_millis(i64::try_from(ms).unwrap_or(i64::MAX))
}

fn with_clocks(status: &StatusResponse) -> impl Iterator<Item = &MemberStatus> {
    status.members.iter().filter(|member| member.clock_ms > 0)
}

/// Returns by how much `time_ms` is ahead of every member's clock, if that is more than ordinary skew explains.
fn lead_over_members(time_ms: u64, status: &StatusResponse) -> Option<u64> {
    let latest = with_clocks(status).map(|member| member.clock_ms).max()?;
    time_ms.checked_sub(latest).filter(|lead| *lead > MAX_IGNORED_STEP_BACK_MS)
}

/// Returns the findings about skew between the members and about the cluster time.
pub fn evaluate(status: &StatusResponse) -> Vec<Finding> {
    check_skew(status).into_iter().chain(check_cluster_time(status)).collect()
}

fn check_skew(status: &StatusResponse) -> Option<Finding> {
    let mut members: Vec<&MemberStatus> = with_clocks(status).collect();
    members.sort_by_key(|member| member.clock_ms);
    let [earliest, .., latest] = members[..] else { return None };
    let skew = latest.clock_ms - earliest.clock_ms;
    let text =
        format!("the clock of {} is {} ahead of that of {}", latest.name, format_difference(skew), earliest.name);
    let hint = "run chrony or systemd-timesyncd on every server; each checks certificates and tokens, and timestamps \
         writes, by its own clock";
    Some(match skew {
        SKEW_FAIL_MS.. => Finding::wrong(text, hint).with_topic(topic::CLOCKS),
        SKEW_WARN_MS.. => Finding::warn(text, hint).with_topic(topic::CLOCKS),
        _ => Finding::ok(format!("the clocks of {} members agree", members.len())),
    })
}

fn check_cluster_time(status: &StatusResponse) -> Option<Finding> {
    let lead = format_difference(lead_over_members(status.cluster_time_ms, status)?);
    let text =
        format!("the cluster time is {lead} ahead of the members' clocks: a server with a wrong clock has written");
    let finding = if status.machine_version >= OPERATIONS_VERSION {
        Finding::warn(text, "the next write corrects it; objects keep the timestamps that they already have")
    } else {
        Finding::wrong(text, "upgrade every member; until then, all new timestamps show that future time")
    };
    Some(finding.with_topic(topic::CLOCKS))
}

/// Reports a token that was created by a clock that was ahead, because it outlives its TTL by as much.
pub fn check_token(token: &TokenStatus, status: &StatusResponse) -> Option<Finding> {
    let created = token.created.parse::<jiff::Timestamp>().ok().filter(|_| !token.expires.is_empty())?;
    let lead = format_difference(lead_over_members(u64::try_from(created.as_millisecond()).ok()?, status)?);
    let text = format!("token {} was created {lead} in the future, so it is valid until {}", token.id, token.expires);
    Some(Finding::warn(text, format!("run `fairlead token delete {}`", token.id)).with_topic(topic::CLOCKS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;

    const NOW_MS: u64 = 1_800_000_000_000;
    const DAY_MS: u64 = 86_400_000;

    fn status(second_clock_ms: u64, cluster_time_ms: u64, machine_version: u32) -> StatusResponse {
        let member = |(name, clock_ms): (&str, u64)| MemberStatus { name: name.into(), clock_ms, ..Default::default() };
        let members = [("n1", NOW_MS), ("n2", second_clock_ms), ("unreachable", 0)].map(member).into();
        StatusResponse { members, cluster_time_ms, machine_version, ..StatusResponse::default() }
    }

    #[test]
    fn reports_skew_and_a_cluster_time_in_the_future() {
        let future = NOW_MS + 9 * DAY_MS;
        for (status, level, text) in [
            (status(NOW_MS + 900, NOW_MS - DAY_MS, 11), Level::Ok, "the clocks of 2 members agree"),
            (status(NOW_MS - 5_000, NOW_MS, 11), Level::Warn, "the clock of n1 is 5s ahead of that of n2"),
            (status(future, future, 11), Level::Wrong, "the clock of n2 is 9d ahead of that of n1"),
            (status(NOW_MS, future, 11), Level::Warn, "the cluster time is 9d ahead"),
            (status(NOW_MS, future, 10), Level::Wrong, "the cluster time is 9d ahead"),
        ] {
            let finding = evaluate(&status).pop().unwrap();
            assert!(finding.level == level && finding.text.starts_with(text), "{finding:?}");
        }
    }

    #[test]
    fn reports_a_token_from_the_future() {
        let check = |created: &str| {
            let token = TokenStatus { created: created.into(), expires: "later".into(), ..TokenStatus::default() };
            check_token(&token, &status(NOW_MS, NOW_MS, 11))
        };
        assert_eq!(check("2027-01-15T08:00:30Z"), None);
        assert!(check("2027-01-24T08:00:00Z").unwrap().text.contains("9d in the future"));
    }
}
