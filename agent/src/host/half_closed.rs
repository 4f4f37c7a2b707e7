//! Makes conntrack remember a half-closed TCP connection for an hour, as kube-proxy does. Every function acts on the
//! calling thread's network namespace.
//!
//! The kernel's default is a minute. A client that has closed its sending side would then lose a slower answer, because
//! that is no longer translated.

use crate::kernel::linux::sysctl;
use std::io;

const CLOSE_WAIT: &str = "netfilter/nf_conntrack_tcp_timeout_close_wait";
const RAISED_SECONDS: i64 = 3_600;

/// Raises the timeout unless it is high enough, and records the host's own value in `previous`.
pub(super) fn raise(previous: &mut Option<i64>) -> io::Result<()> {
    // The sysctl does not exist until conntrack is loaded.
    let Some(seconds) = sysctl::read(CLOSE_WAIT).filter(|seconds| *seconds < RAISED_SECONDS) else { return Ok(()) };
    sysctl::write(CLOSE_WAIT, RAISED_SECONDS)?;
    *previous = Some(seconds);
    Ok(())
}

/// Undoes [`raise`], unless the timeout has been changed since.
pub(super) fn restore(previous: &mut Option<i64>) -> io::Result<()> {
    match previous.take() {
        Some(seconds) if sysctl::read(CLOSE_WAIT) == Some(RAISED_SECONDS) => sysctl::write(CLOSE_WAIT, seconds),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sched::{CloneFlags, unshare};

    #[test]
    fn never_lowers_a_value_of_the_host() {
        unshare(CloneFlags::CLONE_NEWNET).expect("creating a network namespace requires root");
        // The value at the start, one that is set while the agent runs, and the values after each step.
        for (initial, changed, raised, restored) in [
            (60, None, 3_600, 60),
            (7_200, None, 7_200, 7_200),
            (3_600, None, 3_600, 3_600),
            (60, Some(9_000), 3_600, 9_000),
        ] {
            sysctl::write(CLOSE_WAIT, initial).unwrap();
            let mut previous = None;
            raise(&mut previous).unwrap();
            raise(&mut previous).unwrap();
            assert_eq!(sysctl::read(CLOSE_WAIT), Some(raised));
            if let Some(changed) = changed {
                sysctl::write(CLOSE_WAIT, changed).unwrap();
            }
            restore(&mut previous).unwrap();
            assert_eq!(sysctl::read(CLOSE_WAIT), Some(restored));
        }
    }
}
