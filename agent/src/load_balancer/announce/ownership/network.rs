//! How an address reacts to other hosts' claims, and to evidence about its holder.

use super::Ownership;
use super::back_off::Distrust;
use super::states::{Announcements, Conflict, Phase, Purpose, StandbyTimer};
use super::steps::CONFLICT_PROBE_INTERVAL;
use crate::failover_timers::ownership::{CONFLICT_DELAY, DOUBT_PERIOD};
use crate::failover_timers::takeover::SLOW_STAGGER;
use crate::load_balancer::announce::signature::{Fitness, Signature};
use crate::load_balancer::announce::takeover::{Candidate, Claim, Evidence, Holder, Reason, Verdict};
use crate::packet::Mac;
use std::time::Duration;

/// Interval between the probes of a foreign machine that keeps answering after [`CONFLICT_DELAY`]. Such a conflict can
/// last indefinitely, and all that is left to find out is when it ends.
const KNOWN_CONFLICT_PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Claims.
impl Ownership {
    /// Another host has claimed the address.
    pub fn claimed(&mut self, now: Duration, claim: Claim) {
        match claim.signature {
            // No node of this cluster answers for a new address, so even a signed claim is a foreign machine's.
            Some(theirs) if !self.role.is_new => self.claimed_by_node(now, claim, theirs),
            _ => self.claimed_by_foreigner(now, claim.mac),
        }
    }

    /// An answer without a signature names another node's Ethernet address. A switch with ARP suppression answers like
    /// that until an announcement corrects it. If the answers outlast the announcements, that host really has the address.
    pub fn claimed_in_name_of_node(&mut self, now: Duration, mac: Mac) {
        let is_about_to_announce = match &self.phase {
            Phase::Probing(probing) => !matches!(probing.purpose, Purpose::FirstUse),
            Phase::Holding(holding) => !matches!(holding.announcements, Announcements::Done { .. }),
            // The node was not yet known by its Ethernet address at the first answer.
            Phase::Conflict(conflict) => !conflict.is_verified && !self.role.is_new && !self.role.has_conflict,
            _ => false,
        };
        if is_about_to_announce {
            self.suspects_proxy = true;
            return;
        }
        self.claimed_by_foreigner(now, mac);
        if let Phase::Conflict(conflict) = &mut self.phase {
            conflict.is_verified = true;
        }
    }

    fn claimed_by_node(&mut self, now: Duration, claim: Claim, theirs: Signature) {
        let is_outdated = self.is_outdated(claim, theirs);
        self.heard_term = self.heard_term.max(Some(theirs.term));
        // Such a node yields to any host that answers next, so nobody yields to it.
        let is_handing_over = theirs.fitness == Fitness::HandingOver;
        let may_displace = is_handing_over || is_outdated || self.is_probing_against(theirs);
        match &mut self.phase {
            Phase::Probing(probing) if may_displace => probing.record_rival(),
            _ if is_handing_over => {}
            Phase::Holding(_) => self.contest(now, claim, theirs),
            Phase::Standby(_) if is_outdated => {}
            Phase::Standby(_) | Phase::Probing(_) | Phase::HandingOver(_) => self.follow(now, claim, theirs),
            Phase::Unused(_) | Phase::Conflict(_) | Phase::Released => {}
        }
    }

    /// Returns whether a claim comes from a former holder that never learned of the watched one. Clients do not use
    /// that node, and it will not announce.
    fn is_outdated(&self, claim: Claim, theirs: Signature) -> bool {
        let Some(holder) = self.watched() else { return false };
        // A holder that was never heard is only the view's guess, and any claim is better than that.
        if holder.claim().is_none() || theirs.node == holder.node {
            return false;
        }
        let is_newer = self.heard_term < Some(theirs.term);
        // Clients follow the last announcement, whatever its term.
        !is_newer && !claim.is_announcement
    }

    /// Returns whether this node is probing, and the purpose of that stands although `theirs` answers.
    fn is_probing_against(&self, theirs: Signature) -> bool {
        let Phase::Probing(probing) = &self.phase else { return false };
        let Purpose::Takeover { reason, holder } = &probing.purpose else {
            return theirs.term < self.term && !self.is_rescuer(theirs);
        };
        let is_holder = theirs.node == holder.node;
        match reason {
            // A holder that cannot forward still answers probes.
            Reason::PathFailed | Reason::LinkSilent => is_holder,
            Reason::HolderUnfit => is_holder && theirs.fitness != Fitness::Fit,
            // An answer refutes these.
            Reason::HostSilent | Reason::Unanswered => false,
        }
    }

    /// Decides between this holder and another. Both reach the same result: the higher term wins, then the higher ID.
    fn contest(&mut self, now: Duration, claim: Claim, theirs: Signature) {
        let has_won = (self.term, self.role.own) > (theirs.term, theirs.node);
        if has_won {
            // Clients may have cached the loser.
            self.announce(now);
        } else {
            self.back_off.count_loss(now);
            self.follow(now, claim, theirs);
        }
    }

    /// Accepts the node that has made a claim as the holder.
    fn follow(&mut self, now: Duration, claim: Claim, theirs: Signature) {
        let mut holder = match self.watched() {
            Some(known) if known.node == theirs.node => known.clone(),
            _ => Holder::new(theirs.node, now),
        };
        holder.hear(claim, now);
        self.damping.record_holder(theirs.node, now);
        if let Phase::Standby(standby) = &mut self.phase {
            // Entering the state again would drop its timer, and a confirmation that is in flight.
            standby.holder = holder;
            self.dispute(now);
        } else {
            self.stand_by(now, holder);
        }
    }

    fn claimed_by_foreigner(&mut self, now: Duration, mac: Mac) {
        match &mut self.phase {
            Phase::Holding(_) | Phase::Probing(_) | Phase::Unused(_) => {
                let due = now + CONFLICT_PROBE_INTERVAL;
                self.phase = Phase::Conflict(Conflict {
                    mac,
                    since: now,
                    heard_at: now,
                    unanswered: 0,
                    due,
                    is_verified: false,
                });
            }
            Phase::Conflict(conflict) => {
                let is_known = now >= conflict.since + CONFLICT_DELAY;
                let interval = if is_known { KNOWN_CONFLICT_PROBE_INTERVAL } else { CONFLICT_PROBE_INTERVAL };
                conflict.heard_at = now;
                conflict.unanswered = 0;
                conflict.due = now + interval;
            }
            // This may be the new owner, if it runs a release that does not sign.
            Phase::HandingOver(_) => self.stand_by_for_owner(now),
            Phase::Standby(_) | Phase::Released => {}
        }
    }
}

/// Evidence.
impl Ownership {
    /// Weighs what is known about the holder. `fitness` is this node's.
    pub fn observe(&mut self, now: Duration, evidence: &Evidence, fitness: Fitness) {
        // The host has responded after all, or the silence may be this node's own fault.
        if let Phase::Probing(probing) = &self.phase
            && let Purpose::Takeover { reason: Reason::HostSilent, holder } = &probing.purpose
            && evidence.host_silence.is_none()
        {
            self.stand_by(now, holder.clone());
            return;
        }
        let may_displace = self.may_displace_live_holder(now);
        let Phase::Standby(standby) = &mut self.phase else { return };
        let rank = self.role.rank(standby.holder.node);
        let candidate = Candidate { rank, fitness, is_owner: self.role.is_owner() };
        match standby.holder.judge(now, evidence, candidate) {
            Verdict::Wait => {}
            Verdict::AskServers => self.doubted_at = Some(now),
            // An unfit holder is alive.
            Verdict::TakeOver(Reason::HolderUnfit) if !may_displace => {}
            Verdict::TakeOver(reason) => {
                let holder = standby.holder.clone();
                self.probe(Purpose::Takeover { reason, holder }, now);
            }
        }
    }

    /// Connections through the holder failed in a test at `tested_at`. `fitness` is this node's.
    pub fn path_failed(&mut self, now: Duration, tested_at: Duration, fitness: Fitness) {
        let Phase::Standby(standby) = &self.phase else { return };
        // An earlier test went through another holder, or was made while this node may have missed frames.
        if tested_at < standby.holder.since {
            return;
        }
        if self.distrust.is_over(now) {
            self.displace(now, Reason::PathFailed, fitness);
        }
    }

    /// The holder has stopped responding on one of the address's networks. `fitness` is this node's.
    pub fn link_silent(&mut self, now: Duration, fitness: Fitness) {
        self.displace(now, Reason::LinkSilent, fitness);
    }

    /// Starts to take over from a holder that still answers, if this node may.
    fn displace(&mut self, now: Duration, reason: Reason, fitness: Fitness) {
        let Phase::Standby(standby) = &self.phase else { return };
        if fitness != Fitness::Fit || !self.may_displace_live_holder(now) {
            return;
        }
        let holder = standby.holder.clone();
        // All successors have the same evidence, and those before this one go first.
        let start = now + SLOW_STAGGER * self.role.rank(holder.node);
        self.probe(Purpose::Takeover { reason, holder }, start);
    }

    fn may_displace_live_holder(&self, now: Duration) -> bool {
        self.back_off.is_over(now) && now >= self.damping.until()
    }

    /// This node's clients have begun to fail. An announcement tells the successors sooner than their checks would.
    pub fn clients_failed(&mut self, now: Duration) {
        if self.is_settled() {
            self.announce(now);
        }
    }

    /// A connection through the holder has passed, so this node's tests can be trusted.
    pub fn path_passed(&mut self) {
        self.distrust = Distrust::default();
    }

    /// Makes a node on standby ask the holder about the address now.
    pub fn check_holder(&mut self, now: Duration) {
        if let Phase::Standby(standby) = &mut self.phase
            && standby.timer == StandbyTimer::Idle
        {
            standby.timer = StandbyTimer::CheckHolder { due: now };
        }
    }

    /// This process has not run for a moment. Usually the host was only busy, so the address stays served. But if the
    /// host was paused, a successor may have taken over, and an announcement would draw its clients here to be reset.
    pub fn lagged(&mut self, now: Duration) {
        match &mut self.phase {
            Phase::Holding(holding) if !self.role.successors.is_empty() => {
                self.doubted_at = Some(now);
                holding.reminder_at = holding.reminder_at.max(now + DOUBT_PERIOD);
                holding.announcements = match holding.announcements {
                    Announcements::Done { .. } => Announcements::Done { search_at: Some(now) },
                    Announcements::Sending { .. } | Announcements::Withheld { .. } => {
                        Announcements::Withheld { search_at: now }
                    }
                };
            }
            Phase::Probing(probing) => probing.probes_left = probing.probes_left.max(1),
            _ => {}
        }
    }

    /// This node may have missed frames, because its link was down or the process did not run.
    pub fn interrupted(&mut self, now: Duration) {
        // What was known about the holder may be obsolete, including the reason to take over from it.
        if let Some(holder) = self.watched() {
            self.stand_by(now, Holder::new(holder.node, now));
            return;
        }
        match &self.phase {
            Phase::Unused(_) => self.probe(Purpose::FirstUse, now),
            Phase::Probing(probing) if matches!(probing.purpose, Purpose::FirstUse) => {
                self.probe(Purpose::FirstUse, now);
            }
            // A successor may have taken over meanwhile.
            Phase::Holding(_) | Phase::Probing(_) => {
                self.doubted_at = Some(now);
                self.probe(Purpose::Doubt, now);
            }
            // The new owner's claim may be among the missed frames.
            Phase::HandingOver(_) => self.stand_by_for_owner(now),
            Phase::Standby(_) | Phase::Conflict(_) | Phase::Released => {}
        }
    }
}
