//! Checks that some server has saved a backup recently. Pure.

use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;
use crate::options::duration::format_millis;
use fairlead_proto::v1::{BackupStatus, MemberStatus};
use std::net::SocketAddr;

/// A backup is recent for two intervals and this long.
const MARGIN_MS: u64 = 120_000;

/// Returns `None` if a server that cannot tell may have the backups.
pub fn evaluate(members: &[MemberStatus]) -> Option<Finding> {
    let scheduled = members.iter().filter_map(|member| Some((member, member.backups.as_ref()?)));
    let scheduled: Vec<_> = scheduled.filter(|(_, backups)| !backups.directory.is_empty()).collect();
    let age_ms = |(member, backups): &(&MemberStatus, &BackupStatus)| member.clock_ms.saturating_sub(backups.newest_ms);
    let is_recent = |entry: &&(&MemberStatus, &BackupStatus)| {
        entry.1.newest_ms > 0 && age_ms(entry) <= entry.1.interval_ms.saturating_mul(2).saturating_add(MARGIN_MS)
    };
    if let Some(entry @ (member, backups)) = scheduled.iter().filter(is_recent).min_by_key(|entry| age_ms(entry)) {
        let age = format_millis(i64::try_from(age_ms(entry)).unwrap_or(i64::MAX));
        return Some(Finding::ok(format!("{} has a backup from {age} ago in {}", member.name, backups.directory)));
    }
    let is_local =
        |member: &MemberStatus| member.grpc_address.parse().is_ok_and(|it: SocketAddr| it.ip().is_loopback());
    let finding = match scheduled.first() {
        _ if members.iter().any(|member| member.backups.is_none()) => return None,
        // Such a cluster is an experiment, as with `fairlead dev`.
        None if members.iter().all(is_local) => return None,
        None => Finding::warn(
            "no server saves backups",
            "on a server, run `fairlead join` without arguments, or set backup-dir in /etc/fairlead/server.toml",
        ),
        Some((member, backups)) => Finding::problem(
            "no server has a recent backup",
            format!("check {} on {}, and the server's log", backups.directory, member.name),
        ),
    };
    Some(finding.with_topic(topic::BACKUPS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;

    const HOUR_MS: u64 = 3_600_000;

    fn member(directory: &str, age_hours: Option<u64>) -> MemberStatus {
        let (clock_ms, directory) = (100 * HOUR_MS, directory.to_owned());
        let newest_ms = age_hours.map_or(0, |hours| clock_ms - hours * HOUR_MS);
        let backups = Some(BackupStatus { directory, interval_ms: HOUR_MS, newest_ms });
        MemberStatus { grpc_address: "10.0.0.11:7400".into(), clock_ms, backups, ..MemberStatus::default() }
    }

    #[test]
    fn one_recent_backup_is_enough() {
        let level = |members: &[MemberStatus]| evaluate(members).map(|finding| finding.level);
        assert_eq!(level(&[member("", None), member("/b", Some(3)), member("/b", Some(2))]), Some(Level::Ok));
        for lacking in [member("", None), member("/b", None), member("/b", Some(3))] {
            assert_eq!(level(std::slice::from_ref(&lacking)), Some(Level::Warn));
            assert_eq!(level(&[lacking, MemberStatus::default()]), None, "the other one is old or down");
        }
    }
}
