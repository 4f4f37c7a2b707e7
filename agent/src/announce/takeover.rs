//! Decides when a node on standby takes an address from its holder. Pure.
//!
//! Invariant: silence is evidence only while a witness responds. A holder that was never heard may be behind a cut that
//! no client notices, so it is left to the servers if there are any. So is every holder, for a successor that cannot
//! serve the address.

use crate::announce::packet::Mac;
use crate::announce::signature::{Fitness, NodeId, Signature};
use std::time::Duration;

/// The first successor starts to take over after this much silence of the holder's host. With the probe that follows,
/// a round trip may suddenly grow by 290 ms.
const HOST_SILENCE: Duration = Duration::from_millis(240);
/// Each further successor waits this much longer.
pub const STAGGER: Duration = Duration::from_millis(250);
/// A node that cannot serve the address comes after all others.
const UNFIT_RANKS: u32 = 4;
/// Patience with a holder whose host responds. It outlasts a restart of the agent, and the leader's own limit.
const AGENT_SILENCE: Duration = Duration::from_secs(12);
/// The same for the owner, while another node holds its address.
const OWNER_PATIENCE: Duration = Duration::from_secs(2);
/// Patience with a holder whose host has never responded.
const UNHEARD_SILENCE: Duration = Duration::from_secs(1);
/// How long servers get to confirm the view, before such a holder is presumed dead.
const SERVER_PATIENCE: Duration = Duration::from_secs(3);
/// First and longest duration of [`Distrust`].
const DISTRUST: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3_600));

/// Keeps a node from taking an address over again and again for failed path tests, none of which has passed since.
/// The fault may be in its own firewall, or in all nodes', and then no move helps.
#[derive(Clone, Debug, Default)]
pub struct Distrust {
    takeovers: u32,
    until: Duration,
}

impl Distrust {
    /// Records a takeover that rests on a failed path test.
    pub fn raise(&mut self, now: Duration) {
        self.until = now + DISTRUST.0.saturating_mul(2_u32.saturating_pow(self.takeovers)).min(DISTRUST.1);
        self.takeovers = self.takeovers.saturating_add(1);
    }

    pub fn is_over(&self, now: Duration) -> bool {
        now >= self.until
    }
}

/// Why a node probes an address before it answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The address may belong to another machine.
    FirstUse,
    /// A server has just assigned it.
    Assigned,
    /// Another node may have taken over unnoticed.
    Doubt,
    HostSilent,
    /// The holder does not answer for the address.
    Unanswered,
    /// The holder says that it cannot serve the address.
    HolderUnfit,
    /// Connections through the holder fail.
    PathFailed,
}

impl Cause {
    /// Returns the label in logs and metrics if this is a takeover.
    pub fn takeover_label(self) -> Option<&'static str> {
        match self {
            Self::FirstUse | Self::Assigned | Self::Doubt => None,
            Self::HostSilent => Some("host-silent"),
            Self::Unanswered => Some("unanswered"),
            Self::HolderUnfit => Some("holder-unfit"),
            Self::PathFailed => Some("path-failed"),
        }
    }

    /// Returns the number of probes, and the wait after each.
    pub fn probes(self) -> (usize, Duration) {
        let (count, milliseconds) = match self {
            Self::FirstUse => (3, 333),
            Self::Assigned | Self::HostSilent | Self::PathFailed => (1, 50),
            Self::Doubt => (3, 100),
            Self::Unanswered | Self::HolderUnfit => (4, 100),
        };
        (count, Duration::from_millis(milliseconds))
    }
}

/// A frame in which another host presents the address as its own.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    pub interface: u32,
    pub mac: Mac,
    pub signature: Option<Signature>,
    /// Whether it went to all neighbors.
    pub is_announcement: bool,
}

/// What this node has observed of a holder and of its own link.
#[derive(Clone, Copy, Debug, Default)]
pub struct Evidence {
    /// Whether the holder has an address on the segment.
    pub has_host: bool,
    pub host_heard_at: Option<Duration>,
    /// For how long the host has been silent while a witness responds.
    pub host_silence: Option<Duration>,
    /// For how long the holder has left probes of an address unanswered.
    pub unanswered: Duration,
    pub is_connected: bool,
    pub reaches_gateway: bool,
}

/// What follows from the evidence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Wait,
    /// Find out whether servers are there to decide.
    AskServers,
    TakeOver(Cause),
}

/// The node that answers for an address, as far as this node knows.
#[derive(Clone, Debug)]
pub struct Holder {
    pub node: NodeId,
    /// When this node began to regard it as the holder.
    pub since: Duration,
    /// Its last claim, and when that arrived.
    pub claim: Option<(Claim, Duration)>,
    /// Since when its claims have not been [`Fitness::Fit`].
    unfit_since: Option<Duration>,
    /// When the servers were first asked about it.
    asked_at: Option<Duration>,
    /// Whether servers have confirmed it although this node cannot hear it.
    pub is_confirmed: bool,
}

impl Holder {
    pub fn new(node: NodeId, now: Duration) -> Self {
        Self { node, since: now, claim: None, unfit_since: None, asked_at: None, is_confirmed: false }
    }

    /// Returns the signature of the last claim.
    pub fn signature(&self) -> Option<Signature> {
        self.claim?.0.signature
    }

    /// Returns whether the holder says that it cannot serve the address.
    pub fn is_unfit(&self) -> bool {
        self.unfit_since.is_some()
    }

    /// Records a claim of the holder.
    pub fn hear(&mut self, claim: Claim, now: Duration) {
        let is_unfit = claim.signature.is_some_and(|signature| signature.fitness != Fitness::Fit);
        (self.claim, self.unfit_since) = (Some((claim, now)), is_unfit.then(|| self.unfit_since.unwrap_or(now)));
    }

    /// Judges the holder for a node of this `rank` and `fitness`.
    pub fn judge(
        &mut self,
        now: Duration,
        evidence: &Evidence,
        rank: u32,
        fitness: Fitness,
        is_owner: bool,
    ) -> Verdict {
        if !evidence.is_connected {
            return Verdict::Wait;
        }
        let stagger = STAGGER * (rank + if fitness == Fitness::Fit { 0 } else { UNFIT_RANKS });
        let unclaimed = now.saturating_sub(self.claim.map_or(self.since, |(_, at)| at));
        let host_silence = evidence.host_silence.unwrap_or_default().min(unclaimed);
        let unanswered = evidence.unanswered.min(unclaimed);
        if self.claim.is_none() && evidence.host_heard_at <= Some(self.since) {
            return if unanswered < UNHEARD_SILENCE { Verdict::Wait } else { self.leave_to_servers(now, stagger) };
        }
        let patience = match evidence.has_host && evidence.host_heard_at.is_none() {
            true => UNHEARD_SILENCE,
            false if is_owner => OWNER_PATIENCE,
            false => AGENT_SILENCE,
        };
        let is_host_silent = evidence.host_heard_at.is_some() && host_silence >= HOST_SILENCE + stagger;
        if is_host_silent || unanswered >= patience + 2 * stagger {
            return match fitness {
                Fitness::Unfit if !is_owner => self.leave_to_servers(now, stagger),
                _ => Verdict::TakeOver(if is_host_silent { Cause::HostSilent } else { Cause::Unanswered }),
            };
        }
        let is_better = fitness == Fitness::Fit
            && self.signature().is_some_and(|theirs| theirs.fitness == Fitness::Unfit || evidence.reaches_gateway);
        match self.unfit_since {
            Some(since) if is_better && now >= since + stagger => Verdict::TakeOver(Cause::HolderUnfit),
            _ => Verdict::Wait,
        }
    }

    /// Takes over only if no server responds.
    fn leave_to_servers(&mut self, now: Duration, stagger: Duration) -> Verdict {
        if self.is_confirmed {
            return Verdict::Wait;
        }
        match self.asked_at.replace(self.asked_at.unwrap_or(now)) {
            None => Verdict::AskServers,
            Some(at) if now >= at + SERVER_PATIENCE + 2 * stagger => Verdict::TakeOver(Cause::Unanswered),
            Some(_) => Verdict::Wait,
        }
    }
}
