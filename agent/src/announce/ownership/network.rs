//! How an address reacts to other hosts' claims, and to evidence about its holder.

use super::{CONFLICT_DELAY, CONFLICT_INTERVALS, Ownership, State};
use crate::announce::packet::Mac;
use crate::announce::signature::{Fitness, Signature};
use crate::announce::takeover::{Cause, Claim, Distrust, Evidence, Holder, STAGGER, Verdict};
use std::time::Duration;

impl Ownership {
    /// Another host has claimed the address.
    pub fn claimed(&mut self, now: Duration, claim: Claim) {
        let Some(theirs) = claim.signature.filter(|_| !self.role.is_new) else {
            return self.claimed_by_foreigner(now, claim.mac);
        };
        let is_newer = self.heard_term < Some(theirs.term);
        self.heard_term = self.heard_term.max(Some(theirs.term));
        // Clients follow the last announcement, whatever its term.
        let is_followed = is_newer || claim.is_announcement || theirs.node == self.holder.node;
        match self.state {
            State::Holding if theirs.fitness == Fitness::HandingOver => {}
            State::Holding if (theirs.term, theirs.node) < (self.term, self.role.own) => self.announce(now),
            State::Holding => {
                self.count_loss(now);
                self.follow(now, claim, theirs);
            }
            State::Probing(cause) if self.may_displace(cause, theirs, is_followed) => {
                // The answer ends the search, but a foreign machine still gets time to answer too.
                (self.owes_announcement, self.has_moved) = (Some(true), true);
                if self.sent > 0 && cause != Cause::FirstUse {
                    self.sent = cause.probes().0;
                }
            }
            _ if theirs.fitness == Fitness::HandingOver => {}
            State::Standby if !is_followed && self.holder.claim.is_some() => {}
            State::Standby | State::Probing(_) | State::HandingOver => self.follow(now, claim, theirs),
            State::Unused | State::Conflict(_) | State::Released => {}
        }
    }

    fn may_displace(&self, cause: Cause, theirs: Signature, is_followed: bool) -> bool {
        let is_holder = theirs.node == self.holder.node;
        // A former holder that never learned of the failed one. Clients do not use it, and it will not announce.
        let is_outdated = !is_followed && self.holder.claim.is_some();
        theirs.fitness == Fitness::HandingOver
            || match cause {
                Cause::FirstUse | Cause::Assigned | Cause::Doubt => theirs.term < self.term,
                Cause::PathFailed => is_holder || is_outdated,
                Cause::HolderUnfit => (is_holder && theirs.fitness != Fitness::Fit) || is_outdated,
                Cause::HostSilent | Cause::Unanswered => is_outdated,
            }
    }

    fn claimed_by_foreigner(&mut self, now: Duration, mac: Mac) {
        self.conflict_heard_at = now;
        match self.state {
            State::Holding | State::Probing(_) | State::Unused => {
                self.enter(State::Conflict(mac), now, Some(now + CONFLICT_INTERVALS.0));
            }
            State::Conflict(_) => {
                let is_known = now >= self.entered_at + CONFLICT_DELAY;
                self.sent = 0;
                self.due = Some(now + if is_known { CONFLICT_INTERVALS.1 } else { CONFLICT_INTERVALS.0 });
            }
            State::HandingOver => self.stand_by_for_owner(now),
            State::Standby | State::Released => {}
        }
    }

    /// Weighs what is known about the holder.
    pub fn observe(&mut self, now: Duration, evidence: &Evidence, fitness: Fitness) {
        if self.state == State::Probing(Cause::HostSilent) && evidence.host_silence.is_none() {
            return self.stand_by(now);
        }
        let (rank, is_owner) = (self.role.rank(self.holder.node), self.role.is_owner());
        match (self.state == State::Standby).then(|| self.holder.judge(now, evidence, rank, fitness, is_owner)) {
            Some(Verdict::AskServers) => self.doubted_at = Some(now),
            Some(Verdict::TakeOver(cause)) if cause != Cause::HolderUnfit || now >= self.displace_after => {
                self.probe(cause, now, now);
            }
            _ => {}
        }
    }

    /// Connections through the holder failed in a test at `tested_at`.
    pub fn path_failed(&mut self, now: Duration, tested_at: Duration, fitness: Fitness) {
        let is_current = self.state == State::Standby && tested_at >= self.holder.since;
        if is_current && fitness == Fitness::Fit && now >= self.displace_after && self.distrust.is_over(now) {
            self.probe(Cause::PathFailed, now, now + STAGGER * 2 * self.role.rank(self.holder.node));
        }
    }

    /// A connection through the holder has passed, so this node's tests can be trusted.
    pub fn path_passed(&mut self) {
        self.distrust = Distrust::default();
    }

    /// Makes a node on standby ask the holder about the address now.
    pub fn check_holder(&mut self, now: Duration) {
        if self.state == State::Standby && self.due.is_none() {
            (self.sent, self.due) = (0, Some(now));
        }
    }

    /// This node may have missed frames, because its link was down or the process did not run.
    pub fn interrupted(&mut self, now: Duration) {
        match self.state {
            State::Holding | State::Probing(Cause::Assigned | Cause::Doubt) => {
                (self.doubted_at, self.has_moved) = (Some(now), true);
                self.probe(Cause::Doubt, now, now);
            }
            State::Unused | State::Probing(Cause::FirstUse) => self.probe(Cause::FirstUse, now, now),
            State::HandingOver => self.stand_by_for_owner(now),
            State::Standby | State::Probing(_) => {
                self.holder = Holder::new(self.holder.node, now);
                self.stand_by(now);
            }
            State::Conflict(_) | State::Released => {}
        }
    }
}
