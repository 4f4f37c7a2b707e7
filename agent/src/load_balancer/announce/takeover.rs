//! Decides when a node on standby takes an address from its holder. Pure.
//!
//! Invariant: silence is evidence only while a witness responds. A holder that was never heard may be behind a cut that
//! no client notices, so it is left to the servers if there are any. So is every holder, for a successor that cannot
//! serve the address.

use crate::failover_timers::hosts::SILENT_AFTER;
use crate::failover_timers::takeover::{
    AGENT_SILENCE, OWNER_PATIENCE, SERVER_PATIENCE, SLOW_STAGGER, STAGGER, UNHEARD_SILENCE,
};
use crate::load_balancer::announce::signature::{Fitness, NodeId, Signature};
use crate::packet::Mac;
use std::time::Duration;

/// A node that cannot serve the address waits this many ranks longer, which puts it after the owner and all three
/// successors.
const UNFIT_RANKS: u32 = 4;

/// Why a node takes an address from its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The holder's host does not respond at its own address.
    HostSilent,
    /// The holder does not answer for the address.
    Unanswered,
    /// The holder says that it cannot serve the address.
    HolderUnfit,
    /// Connections through the holder fail.
    PathFailed,
    /// The holder's host does not respond on one of the address's networks, although it does on another.
    LinkSilent,
}

/// A frame in which another host presents the address as its own.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    /// Index of the interface on which it arrived.
    pub interface: u32,
    /// The sender.
    pub mac: Mac,
    /// `None` if the sender is a foreign machine.
    pub signature: Option<Signature>,
    /// Whether it went to all neighbors.
    pub is_announcement: bool,
}

/// What this node has observed of a holder and of its own link.
#[derive(Clone, Copy, Debug, Default)]
pub struct Evidence {
    /// Whether the holder has an address of its own on the segment, at which its host is probed.
    pub has_host: bool,
    /// When the host last responded there.
    pub host_heard_at: Option<Duration>,
    /// For how long the host has been silent while a witness responds.
    pub host_silence: Option<Duration>,
    /// For how long the holder has left probes of an address unanswered.
    pub unanswered: Duration,
    /// Whether any neighbor has just responded to this node.
    pub is_connected: bool,
    /// Whether the gateway responds to this node.
    pub reaches_gateway: bool,
    /// How much of a silence the cluster's settings excuse.
    pub patience: Duration,
}

/// This node, as the one that would take over.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// The number of nodes that take over before it.
    pub rank: u32,
    pub fitness: Fitness,
    /// Whether the view names it as the owner.
    pub is_owner: bool,
}

impl Candidate {
    /// Returns the number of turns that it leaves to other nodes.
    fn turns_to_wait(self) -> u32 {
        if self.fitness == Fitness::Fit { self.rank } else { self.rank + UNFIT_RANKS }
    }
}

/// What follows from the evidence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Wait,
    /// Find out whether servers are there to decide.
    AskServers,
    TakeOver(Reason),
}

/// The node that answers for an address, as far as this node knows.
#[derive(Clone, Debug)]
pub struct Holder {
    pub node: NodeId,
    /// When this node began to regard it as the holder.
    pub since: Duration,
    /// Its last claim.
    claim: Option<Claim>,
    /// When that arrived. Equal to `since` until there is one.
    claimed_at: Duration,
    /// The same without repeated announcements, which a holder also sends while it receives nothing.
    answered_at: Duration,
    /// Since when its claims have not been [`Fitness::Fit`].
    unfit_since: Option<Duration>,
    servers: Servers,
}

/// Whether servers are there to replace a holder that this node should not.
#[derive(Clone, Copy, Debug)]
enum Servers {
    NotAsked,
    /// They were asked to confirm the view, and have not.
    Asked {
        at: Duration,
    },
    Confirmed,
}

impl Holder {
    pub fn new(node: NodeId, now: Duration) -> Self {
        Self {
            node,
            since: now,
            claim: None,
            claimed_at: now,
            answered_at: now,
            unfit_since: None,
            servers: Servers::NotAsked,
        }
    }

    /// Returns the last claim, or `None` if the holder has not been heard.
    pub fn claim(&self) -> Option<Claim> {
        self.claim
    }

    /// Returns the signature of the last claim.
    pub fn signature(&self) -> Option<Signature> {
        self.claim?.signature
    }

    /// Returns whether the holder says that it cannot serve the address.
    pub fn is_unfit(&self) -> bool {
        self.unfit_since.is_some()
    }

    /// Records a claim of the holder.
    pub fn hear(&mut self, claim: Claim, now: Duration) {
        if self.claim.is_none() || !claim.is_announcement {
            self.answered_at = now;
            // Its next silence may be one that the servers do not outlive.
            self.servers = Servers::NotAsked;
        }
        self.claim = Some(claim);
        self.claimed_at = now;
        let is_unfit = claim.signature.is_some_and(|signature| signature.fitness != Fitness::Fit);
        if is_unfit {
            self.unfit_since.get_or_insert(now);
        } else {
            self.unfit_since = None;
        }
    }

    /// Records that a server has confirmed the view, so the servers can replace the holder if it is dead.
    pub fn confirm(&mut self) {
        self.servers = Servers::Confirmed;
    }

    /// Records that the stream to the server has ended, so the servers have to be asked again.
    pub fn doubt_servers(&mut self) {
        if let Servers::Confirmed = self.servers {
            self.servers = Servers::NotAsked;
        }
    }

    /// Decides whether `candidate` should take over from the holder.
    pub fn judge(&mut self, now: Duration, evidence: &Evidence, candidate: Candidate) -> Verdict {
        // A node that hears nobody may be the one that is cut off.
        if !evidence.is_connected {
            return Verdict::Wait;
        }
        let stagger = STAGGER * candidate.turns_to_wait();
        let slow_stagger = SLOW_STAGGER * candidate.turns_to_wait();

        // The evidence covers all of the holder's addresses. Silence from before its last claim of this one is refuted.
        let unclaimed = now.saturating_sub(self.claimed_at);
        let host_silence = evidence.host_silence.unwrap_or_default().min(unclaimed).saturating_sub(evidence.patience);
        let since_answer = now.saturating_sub(self.answered_at);
        let unanswered = evidence.unanswered.min(since_answer).saturating_sub(evidence.patience);

        let has_host_responded = evidence.host_heard_at.is_some_and(|at| at > self.since);
        if self.claim.is_none() && !has_host_responded {
            if unanswered < UNHEARD_SILENCE {
                return Verdict::Wait;
            }
            return self.leave_to_servers(now, slow_stagger);
        }

        // A host's silence means something only if it used to respond.
        let is_host_silent = evidence.host_heard_at.is_some() && host_silence >= SILENT_AFTER + stagger;
        let is_agent_silent = unanswered >= unanswered_limit(evidence, candidate) + slow_stagger;
        if is_host_silent || is_agent_silent {
            // The servers may know a node that can serve the address.
            if candidate.fitness == Fitness::Unfit && !candidate.is_owner {
                return self.leave_to_servers(now, slow_stagger);
            }
            let reason = if is_host_silent { Reason::HostSilent } else { Reason::Unanswered };
            return Verdict::TakeOver(reason);
        }

        let has_stayed_unfit = self.unfit_since.is_some_and(|since| now >= since + stagger);
        if has_stayed_unfit && self.is_worse_than(candidate, evidence) {
            return Verdict::TakeOver(Reason::HolderUnfit);
        }
        Verdict::Wait
    }

    /// Returns whether `candidate` would serve the address better than this unfit holder.
    fn is_worse_than(&self, candidate: Candidate, evidence: &Evidence) -> bool {
        let Some(theirs) = self.signature() else { return false };
        // A gateway that fails for all nodes must not move anything.
        let is_holders_fault = theirs.fitness == Fitness::Unfit || evidence.reaches_gateway;
        candidate.fitness == Fitness::Fit && is_holders_fault
    }

    /// Takes over only if no server responds.
    fn leave_to_servers(&mut self, now: Duration, stagger: Duration) -> Verdict {
        match self.servers {
            Servers::NotAsked => {
                self.servers = Servers::Asked { at: now };
                Verdict::AskServers
            }
            Servers::Asked { at } if now >= at + SERVER_PATIENCE + stagger => Verdict::TakeOver(Reason::Unanswered),
            Servers::Asked { .. } | Servers::Confirmed => Verdict::Wait,
        }
    }
}

/// Returns for how long a holder may leave probes of its addresses unanswered.
fn unanswered_limit(evidence: &Evidence, candidate: Candidate) -> Duration {
    if evidence.has_host && evidence.host_heard_at.is_none() {
        UNHEARD_SILENCE
    } else if candidate.is_owner {
        OWNER_PATIENCE
    } else {
        AGENT_SILENCE
    }
}
