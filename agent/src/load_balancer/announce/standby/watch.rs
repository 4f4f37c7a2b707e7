//! The checks of one holder, and the evidence about it.

use super::Check;
use crate::failover_timers::hosts::WATCH_INTERVAL;
use crate::load_balancer::announce::segment::Segment;
use crate::load_balancer::announce::takeover::Evidence;
use crate::packet::Mac;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

/// A holder is asked for one of its addresses once in this many probes of its host.
const PROBES_PER_CHECK: u32 = 5;
/// The first successor broadcasts one in this many checks, because new clients depend on the holder hearing broadcasts.
const CHECKS_PER_BROADCAST: u32 = 4;
/// A holder counts as not answering after this many checks.
const MIN_CHECKS: u32 = 2;

/// One holder on one segment.
#[derive(Debug, Default)]
pub struct Watch {
    /// The addresses that it holds, each with this node's rank.
    pub addresses: BTreeMap<IpAddr, u32>,
    /// Its Ethernet address, once it has been heard.
    pub mac: Option<Mac>,
    /// The Ethernet address in an unsigned answer to the last check. A switch that answers a broadcast does not pass it
    /// on, so the next check goes there.
    pub(super) named_by_proxy: Option<Mac>,
    /// Its own address on the segment.
    pub(super) host: Option<IpAddr>,
    /// The usual interval between the probes of its host.
    pub(super) interval: Duration,
    /// Whether it says that it cannot serve one of the addresses.
    pub(super) is_unfit: bool,
    last_check: Option<LastCheck>,
    /// The number of checks so far.
    checks: u32,
    /// The number of checks since its last answer.
    unanswered: u32,
    /// When the first of them was sent.
    unanswered_since: Duration,
    /// Whether the last evidence called for attention.
    pub(super) was_suspect: bool,
}

/// The address that a holder was last asked for.
#[derive(Clone, Copy, Debug)]
struct LastCheck {
    address: IpAddr,
    sent_at: Duration,
}

impl Watch {
    /// Returns how many times less often than a first successor this node probes the holder. Later ranks wait longer
    /// before they act, so they can afford to notice later.
    pub(super) fn slowness(&self) -> u32 {
        let best_rank = self.addresses.values().min();
        best_rank.map_or(1, |rank| rank + 1)
    }

    /// Returns the check that is due, if any, and counts it as sent.
    pub(super) fn check(&mut self, now: Duration, interface: u32) -> Option<Check> {
        if let Some(last) = self.last_check {
            // Ticks come a little early, which must not postpone the check to the next one.
            let is_due = now + WATCH_INTERVAL / 2 >= last.sent_at + self.interval * PROBES_PER_CHECK;
            if !is_due {
                return None;
            }
        }
        let destination = self.named_by_proxy.take().filter(|_| self.unanswered > 0).or(self.destination());
        let check = Check { interface, address: self.next_address()?, destination };
        if self.unanswered == 0 {
            self.unanswered_since = now;
        }
        self.last_check = Some(LastCheck { address: check.address, sent_at: now });
        self.unanswered = self.unanswered.saturating_add(1);
        self.checks = self.checks.wrapping_add(1);
        Some(check)
    }

    /// Records that the holder has answered for `ip`.
    pub(super) fn answered(&mut self, ip: IpAddr) {
        // A holder may answer for some of its addresses and not for the one in question.
        if self.last_check.is_some_and(|check| check.address == ip) {
            self.unanswered = 0;
        }
    }

    /// Forgets the checks that are unanswered, because this process did not run.
    pub(super) fn forget(&mut self) {
        self.unanswered = 0;
    }

    /// Returns the address to ask for. They take turns, but one that is unanswered is asked for again.
    fn next_address(&self) -> Option<IpAddr> {
        if let Some(LastCheck { address: last, .. }) = self.last_check {
            if self.unanswered > 0 && self.addresses.contains_key(&last) {
                return Some(last);
            }
            if let Some((following, _)) = self.addresses.range((Excluded(last), Unbounded)).next() {
                return Some(*following);
            }
        }
        self.addresses.keys().next().copied()
    }

    /// Returns the holder's Ethernet address if the next check goes only there. A broadcast also finds a node that has
    /// taken over unnoticed.
    fn destination(&self) -> Option<Mac> {
        let is_first_successor = self.addresses.values().any(|rank| *rank == 0);
        let is_turn_of_broadcast = is_first_successor && self.checks.is_multiple_of(CHECKS_PER_BROADCAST);
        if self.unanswered > 0 || is_turn_of_broadcast { None } else { self.mac }
    }

    /// Returns the evidence about the holder if its addresses have to weigh it.
    pub(super) fn review(&mut self, segment: &Segment, now: Duration, patience: Duration) -> Option<Evidence> {
        // Checks that go unanswered while nobody responds say nothing about the holder. One still counts, so that the
        // next is a broadcast for the same address.
        if !segment.is_connected(now) && self.host.is_some() {
            self.unanswered = self.unanswered.min(1);
            self.unanswered_since = now;
        }
        let evidence = self.evidence(segment, now, patience);
        let is_suspect = evidence.host_silence.is_some() || !evidence.unanswered.is_zero() || self.is_unfit;
        // The end of a suspicion is news too, because it calls off a takeover.
        let is_news = is_suspect || self.was_suspect;
        self.was_suspect = is_suspect;
        is_news.then_some(evidence)
    }

    fn evidence(&self, segment: &Segment, now: Duration, patience: Duration) -> Evidence {
        let has_missed_checks = self.unanswered >= MIN_CHECKS;
        Evidence {
            has_host: self.host.is_some(),
            host_heard_at: self.host.and_then(|host| segment.record(host).heard_at),
            host_silence: self.host.and_then(|host| segment.witnessed(segment.record(host).own_silence(), now)),
            unanswered: if has_missed_checks { now.saturating_sub(self.unanswered_since) } else { Duration::ZERO },
            is_connected: segment.is_connected(now),
            reaches_gateway: segment.reaches_gateway(now),
            patience,
        }
    }
}
