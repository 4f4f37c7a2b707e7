//! The names of all nftables tables and iptables chains that the agent owns besides those of its data plane.
//!
//! A [`keeper`](crate::kernel::keeper) writes only what is listed here, and `agent cleanup` removes all of it. Cleanup
//! goes by these lists and not by a prefix, because administrators name their own tables after Fairlead too.

use crate::plan::Family;
use crate::plan::host::{ACCEPT_CHAIN, DNS_CHAIN, DNS_TABLE, OUTLIER_TABLE};

/// Refuses the unused ports of LoadBalancer addresses, and passes connections on to their former owners.
pub(crate) const POOLS_TABLE: &str = "fairlead-pools";
/// Answered path probes in version 0.4.0. It is only removed.
pub(crate) const PROBES_TABLE: &str = "fairlead-probes";
/// Makes Services work behind a bridge with `br_netfilter`.
pub(crate) const BRIDGES_TABLE: &str = "fairlead-bridges";
/// Marks the replies of Services for the host's source routing.
pub(crate) const UPLINKS_TABLE: &str = "fairlead-uplinks";
/// Guards and masquerades the pod network.
pub(crate) const PODS_TABLE: &str = "fairlead-pods";
/// Enforces NetworkPolicies.
pub(crate) const POLICY_TABLE: &str = "fairlead-policy";
/// Holds back new connections while the open ones are reset.
pub(crate) const CLOSING_TABLE: &str = "fairlead-closing";
/// Applies the host's nftables rules to strangers' connections to Services.
pub(crate) const HOST_RULES_TABLE: &str = "fairlead-firewall";

/// The one table that a second process, the DNS standby, writes too.
pub(crate) const STANDBY_TABLE: &str = DNS_TABLE;

/// The names of the nftables tables. Each may exist in several families.
pub(crate) const TABLES: [&str; 10] = [
    DNS_TABLE,
    OUTLIER_TABLE,
    POOLS_TABLE,
    PROBES_TABLE,
    BRIDGES_TABLE,
    UPLINKS_TABLE,
    PODS_TABLE,
    POLICY_TABLE,
    CLOSING_TABLE,
    HOST_RULES_TABLE,
];

/// The iptables chains of one feature, which are changed together.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ChainGroup {
    /// The iptables table that they are in.
    pub table: &'static str,
    pub names: &'static [&'static str],
    /// The built-in chains that may jump to them.
    pub built_in: &'static [&'static str],
    pub families: &'static [Family],
}

impl ChainGroup {
    /// Returns whether a chain is one of [`Self::names`], or is generated for this group.
    pub fn has_chain(&self, name: &str) -> bool {
        let is_copy = name.strip_prefix(HOST_RULES_CHAIN).is_some_and(|rest| rest.starts_with('-'));
        self.names.contains(&name) || (is_copy && *self == HOST_RULES_CHAINS)
    }
}

/// Accepts the Service traffic between containers ahead of the rules that isolate their engine's networks.
pub(crate) const ACCEPT_LOCAL_CHAIN: &str = "FAIRLEAD-ACCEPT-LOCAL";
/// Accepts the containers' Service traffic that no rule of the host has decided on.
pub(crate) const ACCEPT_LAST_CHAIN: &str = "FAIRLEAD-ACCEPT-LAST";
/// Accepts Service traffic in the host's firewall.
pub(crate) const ACCEPT_CHAINS: ChainGroup = ChainGroup {
    table: "filter",
    names: &[ACCEPT_CHAIN, ACCEPT_LOCAL_CHAIN, ACCEPT_LAST_CHAIN],
    built_in: &["INPUT", "FORWARD"],
    families: &Family::ALL,
};

pub(crate) const CONFINED_CHAIN: &str = "FAIRLEAD-CONFINED";
/// Closes the ways around the host's forwarding rules to the containers that those rules confine.
pub(crate) const CONFINED_CHAINS: ChainGroup = ChainGroup {
    table: "mangle",
    names: &[CONFINED_CHAIN],
    built_in: &["INPUT", "FORWARD", "OUTPUT"],
    families: &Family::ALL,
};

pub(crate) const DOCKER_RAW_CHAIN: &str = "FAIRLEAD-PODS";
/// Accepts packets for the pods ahead of the rules with which Docker 28 protects an older network.
pub(crate) const DOCKER_RAW_CHAINS: ChainGroup =
    ChainGroup { table: "raw", names: &[DOCKER_RAW_CHAIN], built_in: &["PREROUTING"], families: &Family::ALL };

/// What [`DNS_TABLE`] does, in iptables and IPVS mode.
pub(crate) const DNS_CHAINS: ChainGroup =
    ChainGroup { table: "nat", names: &[DNS_CHAIN], built_in: &["PREROUTING", "OUTPUT"], families: &[Family::V4] };

pub(crate) const HANDOFF_CHAIN: &str = "FAIRLEAD-HANDOFF";
/// Passes connections on to an address's former owner where nftables cannot copy packets.
pub(crate) const HANDOFF_CHAINS: ChainGroup =
    ChainGroup { table: "mangle", names: &[HANDOFF_CHAIN], built_in: &["PREROUTING"], families: &Family::ALL };

pub(crate) const PROBES_CHAIN: &str = "FAIRLEAD-PROBES";
/// Answers the path probes that are not meant to reach an endpoint, where nftables cannot.
pub(crate) const PROBES_CHAINS: ChainGroup = ChainGroup {
    table: "filter",
    names: &[PROBES_CHAIN],
    built_in: &["INPUT", "FORWARD", "OUTPUT"],
    families: &Family::ALL,
};

pub(crate) const BRIDGE_PREROUTING_CHAIN: &str = "FAIRLEAD-BRIDGES-IN";
pub(crate) const BRIDGE_FORWARD_CHAIN: &str = "FAIRLEAD-BRIDGES-FWD";
/// What [`BRIDGES_TABLE`] does, in IPVS mode.
pub(crate) const BRIDGE_CHAINS: ChainGroup = ChainGroup {
    table: "mangle",
    names: &[BRIDGE_PREROUTING_CHAIN, BRIDGE_FORWARD_CHAIN],
    built_in: &["PREROUTING", "FORWARD"],
    families: &Family::ALL,
};

pub(crate) const CLOSING_CHAIN: &str = "FAIRLEAD-CLOSING";
/// What [`CLOSING_TABLE`] does, on a host without nftables.
pub(crate) const CLOSING_CHAINS: ChainGroup = ChainGroup {
    table: "mangle",
    names: &[CLOSING_CHAIN],
    built_in: &["INPUT", "POSTROUTING"],
    families: &Family::ALL,
};

/// The first chain of [`HOST_RULES_CHAINS`]. The names of the others are generated, and begin with this one and a hyphen.
pub(crate) const HOST_RULES_CHAIN: &str = "FAIRLEAD-HOST";
/// What [`HOST_RULES_TABLE`] does, for the host's iptables rules.
pub(crate) const HOST_RULES_CHAINS: ChainGroup =
    ChainGroup { table: "mangle", names: &[HOST_RULES_CHAIN], built_in: &["PREROUTING"], families: &Family::ALL };

pub(crate) const CHAIN_GROUPS: [&ChainGroup; 9] = [
    &ACCEPT_CHAINS,
    &CONFINED_CHAINS,
    &DOCKER_RAW_CHAINS,
    &DNS_CHAINS,
    &HANDOFF_CHAINS,
    &PROBES_CHAINS,
    &BRIDGE_CHAINS,
    &CLOSING_CHAINS,
    &HOST_RULES_CHAINS,
];

/// Returns whether an iptables chain is listed here, and therefore belongs to no data plane.
pub(crate) fn has_chain(name: &str) -> bool {
    CHAIN_GROUPS.iter().any(|group| group.has_chain(name))
}
