//! Checks of a host's disk, open-file limit and clock.

use super::{ClockSkew, DiskFacts, HostFacts, MIB};
use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;

/// Fsync latency above which every cluster write becomes slow, in microseconds.
const FSYNC_WARN_US: u64 = 10_000;

/// Fsync latency that the default election timeout does not allow for, in microseconds.
const FSYNC_FAIL_US: u64 = 500_000;

/// Free space below which a server rejects writes: the default of `--min-free-mib`.
const MIN_FREE_BYTES: u64 = 256 * MIB;

/// Free space below which the check warns.
const RECOMMENDED_FREE_BYTES: u64 = 2_048 * MIB;

/// The lowest open file limit that suffices for RocksDB and a few agents.
const MIN_OPEN_FILES: u64 = 1_024;

/// The open file limit that covers the connections on all of a server's ports.
const RECOMMENDED_OPEN_FILES: u64 = 16_384;

/// Returns the 99th percentile of `times`, which is the maximum for fewer than 100 samples.
pub fn p99(times: &[u64]) -> Option<u64> {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let index = (sorted.len() * 99).div_ceil(100).checked_sub(1)?;
    sorted.get(index).copied()
}

pub(super) fn check_disk(disk: &DiskFacts) -> Vec<Finding> {
    let DiskFacts { directory, filesystem, bytes: (available, total), fsyncs_us, error } = disk;
    let mut findings = Vec::new();
    let mib = |bytes: u64| format!("{} MiB", bytes / MIB);
    let space = format!("{directory} has {} free of {}", mib(*available), mib(*total));
    findings.push(if *available < MIN_FREE_BYTES {
        let hint =
            "a server rejects writes below min-free-mib (default 256); free some space, or mount a larger disk there";
        Finding::wrong(space, hint).with_topic(topic::DISK)
    } else if *available < RECOMMENDED_FREE_BYTES {
        Finding::warn(space, "keep at least 2 GiB free for the log, snapshots and backups").with_topic(topic::DISK)
    } else {
        Finding::ok(space)
    });
    match *filesystem {
        "tmpfs" => {
            let hint = "a member's votes and log must survive a power failure; mount a disk there";
            findings.push(Finding::wrong("the data directory is in memory (tmpfs)", hint).with_topic(topic::DISK));
        }
        "nfs" => {
            let hint = "RocksDB is slow on network file systems, and unsafe if locks or syncs are not honoured; use \
                     a local disk";
            findings
                .push(Finding::warn("the data directory is on a network file system", hint).with_topic(topic::DISK));
        }
        "overlay" => {
            let hint = "a container's writable layer is deleted with the container; mount a volume";
            findings
                .push(Finding::warn("the data directory is on an overlay file system", hint).with_topic(topic::DISK));
        }
        _ => {}
    }
    findings.push(check_fsync(fsyncs_us, error));
    findings
}

fn check_fsync(times: &[u64], error: &str) -> Finding {
    let Some(p99) = p99(times).filter(|_| error.is_empty()) else {
        let hint = "run this check as the user that will run the server, or choose another --data-dir";
        return Finding::wrong(format!("failed to write and sync a test file in the data directory: {error}"), hint)
            .with_topic(topic::FSYNC);
    };
    let text = format!("a synced write takes {}.{} ms (p99 of {} writes)", p99 / 1_000, p99 % 1_000 / 100, times.len());
    let hint = "every write waits for an fsync on a majority of the servers; use a dedicated local SSD with \
             power-loss protection";
    match p99 {
        FSYNC_FAIL_US.. => Finding::wrong(text, hint).with_topic(topic::FSYNC),
        0..=FSYNC_WARN_US => Finding::ok(text),
        _ => Finding::warn(text, hint).with_topic(topic::FSYNC),
    }
}

pub(super) fn check_open_files((soft_limit, hard_limit): (u64, u64)) -> Finding {
    let text = format!("the open file limit is {soft_limit} (hard limit {hard_limit})");
    let hint = "raise the limit with `ulimit -n 65536`, or set LimitNOFILE=65536 in the systemd unit";
    if hard_limit < MIN_OPEN_FILES {
        Finding::wrong(text, hint).with_topic(topic::FILES)
    } else if hard_limit < RECOMMENDED_OPEN_FILES {
        // The server raises the soft limit itself.
        // Only a note: under a service manager, the unit's limit applies instead of this shell's.
        Finding::note(text).with_details(vec![format!("for a server with many clients, {hint}")])
    } else {
        Finding::ok(text)
    }
}

pub(super) fn check_clock(host: &HostFacts) -> Vec<Finding> {
    let mut findings = vec![match host.clock_synchronized {
        Some(true) => Finding::ok("the clock is synchronized (NTP)"),
        Some(false) => {
            let hint = "start chrony or systemd-timesyncd, and wait until `timedatectl` reports a synchronized clock";
            Finding::warn("the clock is not synchronized", hint).with_topic(topic::CLOCKS)
        }
        None => {
            let hint = "run chrony or systemd-timesyncd; certificate and token expiry depend on the clock";
            Finding::warn("no time synchronization service was found", hint).with_topic(topic::CLOCKS)
        }
    }];
    match &host.skews {
        Ok(skews) => findings.extend(skews.iter().map(|skew| check_skew("this host's clock", skew))),
        Err(error) => findings.push(Finding::note(format!("the clock was not compared with any server: {error}"))),
    }
    findings
}

/// Returns the finding for a clock skew: a warning from 1 s and a failure from 30 s. `clock_name` describes the local
/// clock.
pub fn check_skew(clock_name: &str, skew: &ClockSkew) -> Finding {
    let ms = skew.certain_ms();
    let direction = if ms > 0 { "ahead of" } else { "behind" };
    let text = format!(
        "{clock_name} is {}.{} s {direction} that of {}",
        ms.abs() / 1_000,
        ms.abs() % 1_000 / 100,
        skew.server
    );
    let hint =
        "run chrony or systemd-timesyncd on both hosts; certificates, tokens and log timestamps depend on the clock";
    match ms.unsigned_abs() {
        30_000.. => Finding::wrong(text, hint).with_topic(topic::CLOCKS),
        1_000.. => Finding::warn(text, hint).with_topic(topic::CLOCKS),
        _ => Finding::ok(format!("{clock_name} agrees with that of {}", skew.server)),
    }
}
