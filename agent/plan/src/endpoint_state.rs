//! Reads an endpoint's flags, and writes those that a node changes by itself. No other part of the agent or the CLI
//! does, which the `tidy` test checks.
//!
//! An endpoint has two forms. In the API, `unreachable`, `standby`, `fallback` and `priority` are fields. In a node's
//! view, they are marks in `hostname`.
//!
//! Invariant: both forms of an endpoint have the same [`Rank`] and [`Level`].

use fairlead_proto::v1::Endpoint;
use fairlead_proto::view::{UNREACHABLE_HOSTNAME, is_unreachable};

/// An endpoint's claim to new connections, from worst to best. A traffic policy uses only the best rank that it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// No node sends it new connections.
    Unusable,
    /// Its host does not respond, but may merely have paused. Waiting for it is better than being refused.
    Unreachable,
    /// Terminating but still serving.
    Fallback,
    /// On standby because of its priority.
    Backup,
    /// Ready and active.
    Ready,
}

/// Orders the endpoints of one tier. Only the highest level that it has is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    /// On standby, with this priority.
    Standby(i32),
    Active,
}

/// Whether an endpoint works and is meant to be used, whatever its weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Unready,
    Unreachable,
    /// Terminating but still serving.
    Draining,
    /// On standby, and only the servers may activate it. In a view, it is `Unready`.
    Reserved,
    /// On standby, and a node may fall back to it.
    Backup,
    Ready,
}

/// The state of an endpoint from the API or from a node's view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndpointState {
    condition: Condition,
    level: Level,
    weight: u32,
    is_serving: bool,
    is_terminating: bool,
    is_lost: bool,
}

impl EndpointState {
    /// Reads either form of an endpoint.
    #[must_use]
    pub fn of(endpoint: &Endpoint) -> Self {
        let backup_priority = if endpoint.fallback { Some(endpoint.priority) } else { endpoint.backup_priority() };
        let is_reserved = endpoint.standby && !endpoint.fallback;
        let condition = match endpoint {
            Endpoint { ready: true, .. } => Condition::Ready,
            Endpoint { serving: true, terminating: true, .. } => Condition::Draining,
            _ if is_reserved && endpoint.is_backup() => Condition::Reserved,
            _ if is_reserved => Condition::Unready,
            _ if is_unreachable(endpoint) => Condition::Unreachable,
            _ if backup_priority.is_none() => Condition::Unready,
            // Standby has cleared `serving`, although the pod is ready.
            Endpoint { terminating: true, .. } => Condition::Draining,
            _ => Condition::Backup,
        };
        Self {
            condition,
            level: backup_priority.map_or(Level::Active, Level::Standby),
            weight: endpoint.weight.unwrap_or(1),
            is_serving: endpoint.serving,
            is_terminating: endpoint.terminating,
            is_lost: endpoint.lost,
        }
    }

    /// Returns its claim to new connections. Whether it gets any also depends on the other endpoints: see
    /// `chosen_endpoints`.
    #[must_use]
    pub fn rank(self) -> Rank {
        match self.condition {
            _ if self.weight == 0 => Rank::Unusable,
            Condition::Unready | Condition::Reserved => Rank::Unusable,
            Condition::Unreachable => Rank::Unreachable,
            Condition::Draining => Rank::Fallback,
            Condition::Backup => Rank::Backup,
            Condition::Ready => Rank::Ready,
        }
    }

    pub(crate) fn level(self) -> Level {
        self.level
    }

    /// Returns its relative share of new connections.
    #[must_use]
    pub fn weight(self) -> u32 {
        self.weight
    }

    /// Returns whether a node can send it new connections other than as a last resort.
    #[must_use]
    pub fn is_available(self) -> bool {
        self.rank() >= Rank::Backup
    }

    /// Returns whether EndpointSlices and DNS list it as ready. It may still have weight 0.
    #[must_use]
    pub fn is_ready(self) -> bool {
        self.condition == Condition::Ready
    }

    /// Returns whether it would be ready if no other endpoint were preferred.
    #[must_use]
    pub fn is_on_standby(self) -> bool {
        matches!(self.condition, Condition::Backup | Condition::Reserved)
    }

    /// Returns whether it is ready or on standby. Users see both counted as ready.
    #[must_use]
    pub fn is_healthy(self) -> bool {
        self.is_ready() || self.is_on_standby()
    }

    /// Returns whether nodes expect it to answer: it is ready, a backup, or terminating but still serving.
    #[must_use]
    pub fn is_in_service(self) -> bool {
        matches!(self.condition, Condition::Ready | Condition::Backup | Condition::Draining)
    }

    /// Returns whether it is out of service only because its host does not respond.
    #[must_use]
    pub fn is_unreachable(self) -> bool {
        self.condition == Condition::Unreachable
    }

    /// Returns whether a node would use it as soon as its pod passed its probes, as far as the node can tell.
    #[must_use]
    pub fn awaits_readiness(self) -> bool {
        self.condition == Condition::Unready
    }

    /// Returns whether it is active and its pod is ready. A Service can publish it as ready without that.
    #[must_use]
    pub fn is_serving(self) -> bool {
        self.is_serving
    }

    /// Returns whether its pod is being deleted, or its node is drained.
    #[must_use]
    pub fn is_terminating(self) -> bool {
        self.is_terminating
    }

    /// Returns whether its node's lease has expired, which ends its connections.
    #[must_use]
    pub fn is_lost(self) -> bool {
        self.is_lost
    }
}

/// A state that only one node knows of. The planners read nothing but a view, so the node gives its own copy of the
/// endpoint the flags of a state with the same effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disguise {
    /// It has left its Service, and its connections have yet to be reset. It poses as unready, under another name.
    Departed,
    /// It has left its Service while its pod keeps running. It poses as unready, and keeps only TCP connections.
    Released,
    /// Its connections fail from this node. It poses as having weight 0, and keeps the established ones.
    Ejected,
    /// Its connections fail, but the `Local` policy has nothing better. It poses as terminating, so that only a policy
    /// without a ready endpoint chooses it.
    EjectedLastLocal,
    /// Its host does not answer this node. It poses as unreachable, as the servers would mark it.
    SilentHost,
    /// Its probes pass again, while no server can record that. It poses as terminating, and so ranks before the
    /// endpoints on silent hosts.
    Recovered,
    /// Its pod has not passed its probes since this node's host booted. It poses as unready.
    Unproven,
}

impl Disguise {
    /// Returns an endpoint of a view in this disguise.
    #[must_use]
    pub fn apply(self, endpoint: Endpoint) -> Endpoint {
        match self {
            Self::Departed => Endpoint {
                // The Service may still have an endpoint of this name. No pod's name starts with a slash.
                pod_name: format!("/{}", endpoint.pod_name),
                // The marks of a backup or an unreachable endpoint would keep it in use.
                hostname: String::new(),
                ready: false,
                serving: false,
                ..endpoint
            },
            // Without `serving`, its UDP and SCTP flows are deleted. They might otherwise never end.
            Self::Released | Self::Unproven => Endpoint { ready: false, serving: false, weight: Some(0), ..endpoint },
            Self::Ejected => Endpoint { weight: Some(0), ..endpoint },
            Self::EjectedLastLocal | Self::Recovered => {
                Endpoint { ready: false, serving: true, terminating: true, ..endpoint }
            }
            Self::SilentHost => {
                let hostname = format!("{}{UNREACHABLE_HOSTNAME}", endpoint.hostname);
                Endpoint { ready: false, serving: false, hostname, ..endpoint }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready() -> Endpoint {
        Endpoint { ready: true, serving: true, ..Endpoint::default() }
    }

    fn backup() -> Endpoint {
        Endpoint { standby: true, fallback: true, priority: -1, ..Endpoint::default() }
    }

    fn in_view(endpoint: &Endpoint) -> Endpoint {
        let hostname = endpoint.marks();
        Endpoint { hostname, unreachable: false, standby: false, fallback: false, priority: 0, ..endpoint.clone() }
    }

    #[test]
    fn both_forms_have_the_same_rank_and_level() {
        let reserved = Endpoint { fallback: false, ..backup() };
        for (case, endpoint, expected) in [
            ("ready", ready(), Rank::Ready),
            ("published although unready", Endpoint { serving: false, ..ready() }, Rank::Ready),
            ("weight 0", Endpoint { weight: Some(0), ..ready() }, Rank::Unusable),
            ("unready", Endpoint::default(), Rank::Unusable),
            ("unready in a slice", Endpoint { ready: false, ..ready() }, Rank::Unusable),
            ("terminating", Endpoint { ready: false, terminating: true, ..ready() }, Rank::Fallback),
            ("terminating and unready", Endpoint { terminating: true, ..Endpoint::default() }, Rank::Unusable),
            ("unreachable", Endpoint { unreachable: true, ..Endpoint::default() }, Rank::Unreachable),
            ("backup", backup(), Rank::Backup),
            ("terminating backup", Endpoint { terminating: true, ..backup() }, Rank::Fallback),
            ("unreachable backup", Endpoint { unreachable: true, ..backup() }, Rank::Unreachable),
            ("second writer", reserved.clone(), Rank::Unusable),
            ("unreachable second writer", Endpoint { unreachable: true, ..reserved }, Rank::Unusable),
        ] {
            let api = EndpointState::of(&endpoint);
            let view = EndpointState::of(&in_view(&endpoint));
            assert_eq!(api.rank(), expected, "{case}");
            assert_eq!(view.rank(), expected, "{case}");
            assert_eq!(api.level(), view.level(), "{case}");
        }
    }

    #[test]
    fn disguises_have_their_ranks() {
        for (disguise, endpoint, expected) in [
            (Disguise::Departed, ready(), Rank::Unusable),
            (Disguise::Departed, backup(), Rank::Unusable),
            (Disguise::Released, ready(), Rank::Unusable),
            (Disguise::Released, backup(), Rank::Unusable),
            (Disguise::Ejected, ready(), Rank::Unusable),
            (Disguise::EjectedLastLocal, ready(), Rank::Fallback),
            (Disguise::SilentHost, ready(), Rank::Unreachable),
            (Disguise::SilentHost, backup(), Rank::Unreachable),
            (Disguise::Recovered, Endpoint::default(), Rank::Fallback),
        ] {
            let disguised = disguise.apply(in_view(&endpoint));
            assert_eq!(EndpointState::of(&disguised).rank(), expected, "{disguise:?}");
        }
    }
}
