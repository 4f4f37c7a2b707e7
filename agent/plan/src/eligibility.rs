//! Which traffic an endpoint is eligible for, and the order in which a traffic policy tries groups of endpoints.
//!
//! Selection follows kube-proxy (`CategorizeEndpoints`, KEP-1669 for terminating endpoints, KEP-3015 and KEP-4444 for
//! traffic distribution). Backup endpoints come between the ready and the terminating ones, and those on unreachable
//! hosts last.

use crate::endpoint_state::{EndpointState, Level, Rank};
use crate::protocol::Protocol;
use fairlead_proto::v1::Endpoint;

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
        let state = EndpointState::of(endpoint);
        Self {
            rank: state.rank(),
            level: state.level(),
            is_on_node: endpoint.node_name == node,
            is_in_zone: !zone.is_empty() && endpoint.zone == zone,
            keeps_connections: !state.is_lost() && (state.is_serving() || protocol == Protocol::Tcp),
            weight: state.weight(),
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

/// Returns the `candidates` that get new connections: those at the highest level of the first of `tiers` that has any.
pub(crate) fn select<T>(
    candidates: impl Iterator<Item = (T, Eligibility)> + Clone,
    tiers: &[Tier],
) -> impl Iterator<Item = (T, Eligibility)> {
    let best = tiers.iter().find_map(|tier| {
        let members = candidates.clone().filter(|(_, endpoint)| tier.includes(endpoint));
        let highest = members.map(|(_, endpoint)| endpoint.level).max()?;
        Some((*tier, highest))
    });
    candidates.filter(move |(_, endpoint)| {
        best.is_some_and(|(tier, level)| tier.includes(endpoint) && endpoint.level == level)
    })
}

/// The endpoints that a traffic policy may choose from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope<'a> {
    /// All of them, as under the `Cluster` policy.
    Cluster,
    /// Those on this node, as under the `Local` policy.
    Node(&'a str),
}

/// Returns the `endpoints` to which the rules send new connections. They must serve the same port in the same family,
/// and can be from the API or from a view.
///
/// A traffic distribution narrows the result further on each node, but never to nothing.
#[must_use]
pub fn chosen_endpoints<'a>(endpoints: &[&'a Endpoint], scope: Scope<'_>) -> Vec<&'a Endpoint> {
    let (tiers, node) = match scope {
        Scope::Cluster => (Tier::CLUSTER, ""),
        Scope::Node(node) => (Tier::LOCAL, node),
    };
    // The protocol matters only to established connections, and the zone only to a traffic distribution.
    let candidates = endpoints.iter().map(|endpoint| (*endpoint, Eligibility::new(endpoint, Protocol::Tcp, node, "")));
    select(candidates, tiers).map(|(endpoint, _)| endpoint).collect()
}
