//! Which traffic an endpoint is eligible for, and the order in which a traffic policy tries groups of endpoints.
//!
//! Selection follows kube-proxy (`CategorizeEndpoints`, KEP-1669 for terminating endpoints, KEP-3015 and KEP-4444 for
//! traffic distribution). Backup endpoints come between the ready and the terminating ones, and those on unreachable
//! hosts last.

use crate::protocol::Protocol;
use fairlead_proto::v1::Endpoint;
use fairlead_proto::view::is_unreachable;

/// Whether an endpoint may get new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    Unusable,
    /// Its host does not respond, but may merely have paused. Waiting for it is better than being refused.
    Unreachable,
    /// Terminating but still serving. Such endpoints are used only if none is ready.
    Fallback,
    /// On standby because of its priority.
    Backup,
    Ready,
}

/// Orders the endpoints of one tier. Only the highest level that it has is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    /// On standby, with this priority.
    Standby(i32),
    Active,
}

/// What selection needs to know about an endpoint. Of the host-network pods that share an address and port, the
/// greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Eligibility {
    pub rank: Rank,
    pub level: Level,
    is_on_node: bool,
    is_in_zone: bool,
    /// Whether it keeps its connections while it is not selected.
    pub keeps_connections: bool,
    pub weight: u32,
}

impl Eligibility {
    /// Classifies `endpoint` for a port of `protocol`, as seen from `node` in `zone`.
    pub fn new(endpoint: &Endpoint, protocol: Protocol, node: &str, zone: &str) -> Self {
        let weight = endpoint.weight.unwrap_or(1);
        let level = endpoint.backup_priority().map_or(Level::Active, Level::Standby);
        let rank = match weight {
            1.. if endpoint.ready => Rank::Ready,
            1.. if endpoint.serving && endpoint.terminating => Rank::Fallback,
            1.. if is_unreachable(endpoint) => Rank::Unreachable,
            1.. if level != Level::Active && endpoint.terminating => Rank::Fallback,
            1.. if level != Level::Active => Rank::Backup,
            _ => Rank::Unusable,
        };
        Self {
            rank,
            level,
            is_on_node: endpoint.node_name == node,
            is_in_zone: !zone.is_empty() && endpoint.zone == zone,
            keeps_connections: !endpoint.lost && (endpoint.serving || protocol == Protocol::Tcp),
            weight,
        }
    }
}

/// A group of endpoints. A traffic policy uses the first of its tiers that is not empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    ReadyOnNode,
    ReadyInZone,
    Ready,
    BackupOnNode,
    Backup,
    FallbackOnNode,
    Fallback,
    UnreachableOnNode,
    Unreachable,
}

impl Tier {
    pub const ALL: [Self; 9] = [
        Self::ReadyOnNode,
        Self::ReadyInZone,
        Self::Ready,
        Self::BackupOnNode,
        Self::Backup,
        Self::FallbackOnNode,
        Self::Fallback,
        Self::UnreachableOnNode,
        Self::Unreachable,
    ];
    /// The tiers of the `Cluster` policy without a traffic distribution.
    pub const CLUSTER: &[Self] = &[Self::Ready, Self::Backup, Self::Fallback, Self::Unreachable];
    /// The tiers of the `Local` policy.
    pub const LOCAL: &[Self] = &[Self::ReadyOnNode, Self::BackupOnNode, Self::FallbackOnNode, Self::UnreachableOnNode];

    /// Returns the tiers of the `Cluster` policy for a value of `spec.trafficDistribution`.
    pub fn for_distribution(distribution: &str) -> &'static [Self] {
        match distribution {
            "PreferSameNode" => {
                &[Self::ReadyOnNode, Self::ReadyInZone, Self::Ready, Self::Backup, Self::Fallback, Self::Unreachable]
            }
            "PreferClose" | "PreferSameZone" => {
                &[Self::ReadyInZone, Self::Ready, Self::Backup, Self::Fallback, Self::Unreachable]
            }
            _ => Self::CLUSTER,
        }
    }

    pub fn includes(self, endpoint: &Eligibility) -> bool {
        match self {
            Self::ReadyOnNode => endpoint.rank == Rank::Ready && endpoint.is_on_node,
            Self::ReadyInZone => endpoint.rank == Rank::Ready && endpoint.is_in_zone,
            Self::Ready => endpoint.rank == Rank::Ready,
            Self::BackupOnNode => endpoint.rank == Rank::Backup && endpoint.is_on_node,
            Self::Backup => endpoint.rank == Rank::Backup,
            Self::FallbackOnNode => endpoint.rank == Rank::Fallback && endpoint.is_on_node,
            Self::Fallback => endpoint.rank == Rank::Fallback,
            // A host that returns gets the view in which it is unreachable, before it can say otherwise.
            Self::UnreachableOnNode => endpoint.rank == Rank::Unreachable && endpoint.is_on_node,
            Self::Unreachable => endpoint.rank == Rank::Unreachable,
        }
    }
}
