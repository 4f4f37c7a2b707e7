//! Tells a run of dead hosts from a failure of this node's own link. Pure.
//!
//! A node that hears nobody is more likely to be cut off than to have outlived all others. It therefore pings
//! *witnesses* elsewhere in the ring, and suspects no further hosts until it gets a reply.

use super::host::RETRY_INTERVAL;
use crate::cluster::host_table::HostTable;
use crate::failover_timers::host_monitor::REPORT_PERIOD;
use crate::failover_timers::hosts::SILENT_AFTER;
use std::net::IpAddr;
use std::time::Duration;

#[derive(Default)]
pub(super) struct OwnLink {
    pub(super) witnesses: Vec<IpAddr>,
    /// The witness to ping next. It changes unless a reply arrives.
    turn: usize,
    /// When any host last replied. `None` if echo replies are not to be expected.
    heard_at: Option<Duration>,
    pinged_at: Duration,
    /// The latest reply that has been read from the table.
    read_until: Option<Duration>,
}

impl OwnLink {
    /// Takes note of new replies from the witnesses and the `watched` hosts.
    pub(super) fn read_replies(&mut self, table: &HostTable, watched: impl Iterator<Item = IpAddr>) {
        let already_read = self.read_until;
        for address in watched.chain(self.witnesses.iter().copied()) {
            let echoed_at = table.get(address).echoed_at;
            if echoed_at <= already_read {
                continue;
            }
            self.read_until = self.read_until.max(echoed_at);
            self.heard_at = self.read_until;
            if let Some(position) = self.witnesses.iter().position(|witness| *witness == address) {
                self.turn = position;
            }
        }
    }

    /// Records that a host has answered a connection and no echo request, so that silence says nothing about the link.
    pub(super) fn record_blocked_echo(&mut self) {
        self.heard_at = None;
    }

    pub(super) fn is_in_doubt(&self, now: Duration) -> bool {
        !self.witnesses.is_empty() && self.heard_at.is_some_and(|at| now >= at + SILENT_AFTER)
    }

    /// Returns the witness to ping now, if one is due. Call it while no watched host replies on time.
    pub(super) fn next_witness(&mut self, now: Duration) -> Option<IpAddr> {
        let is_recent = now < self.heard_at? + REPORT_PERIOD;
        if !is_recent && now < self.pinged_at + RETRY_INTERVAL {
            return None;
        }
        let position = self.turn.checked_rem(self.witnesses.len())?;
        self.turn = position + 1;
        self.pinged_at = now;
        Some(self.witnesses[position])
    }
}
