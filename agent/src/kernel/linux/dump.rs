//! Reads a netlink dump, and repeats it if a concurrent change interrupted it.
//!
//! The kernel sends a dump in several datagrams and finds its position again for each one. A change in between can make
//! it skip entries, and it then sets `NLM_F_DUMP_INTR`. Under constant change every attempt may be interrupted. The
//! attempts are then merged, since an entry that exists throughout is unlikely to be skipped by all of them.

use crate::kernel::linux::wire::{DONE, ERROR, failure};
use netlink_sys::Socket;
use std::collections::BTreeSet;
use std::io;

/// Attempts before the results are merged.
const ATTEMPTS: usize = 4;
const NLM_F_DUMP_INTR: u16 = 0x10;
const HEADER: usize = 16;
/// Receive buffer size, larger than any datagram of a dump.
const PIECE_BYTES: usize = 64 * 1024;

/// Calls `attempt`, which returns entries and whether it was interrupted, until one is complete. Merged entries are
/// unique, and those of later attempts come last.
pub(super) fn retry<T: Clone + Ord>(mut attempt: impl FnMut() -> io::Result<(Vec<T>, bool)>) -> io::Result<Vec<T>> {
    let mut all = Vec::new();
    for _ in 0..ATTEMPTS {
        let (entries, interrupted) = attempt()?;
        if !interrupted {
            return Ok(entries);
        }
        let newer: BTreeSet<&T> = entries.iter().collect();
        all.retain(|entry| !newer.contains(entry));
        all.extend(entries);
    }
    Ok(all)
}

/// Passes the type and body of each message of a response to `on_message`. Returns whether the response was
/// interrupted.
pub(super) fn receive(socket: &Socket, mut take: impl FnMut(u16, &[u8])) -> io::Result<bool> {
    let mut interrupted = false;
    let mut piece = Vec::with_capacity(PIECE_BYTES);
    loop {
        piece.clear();
        socket.recv(&mut piece, 0)?;
        for (kind, flags, body) in messages(&piece) {
            interrupted |= flags & NLM_F_DUMP_INTR != 0;
            match kind {
                DONE | ERROR => return failure(body).map(|()| interrupted),
                _ => take(kind, body),
            }
        }
    }
}

/// Returns the type, flags and body of each message in a datagram.
fn messages(bytes: &[u8]) -> impl Iterator<Item = (u16, u16, &[u8])> {
    let half = |header: &[u8; HEADER], at: usize| u16::from_ne_bytes([header[at], header[at + 1]]);
    super::wire::frames(bytes).map(move |(header, body)| (half(header, 4), half(header, 6), body))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(attempts: &[(&[u8], bool)]) -> Vec<u8> {
        let mut attempts = attempts.iter();
        retry(|| Ok(attempts.next().map(|(entries, interrupted)| (entries.to_vec(), *interrupted)).unwrap())).unwrap()
    }

    #[test]
    fn retries_interrupted_dump() {
        assert_eq!(run(&[(&[1, 9], true), (&[1, 2, 3], false)]), [1, 2, 3]);
    }

    #[test]
    fn merges_attempts_if_all_are_interrupted() {
        assert_eq!(run(&[(&[1, 2], true), (&[1, 3], true), (&[2, 3], true), (&[3, 4], true)]), [1, 2, 3, 4]);
    }
}
