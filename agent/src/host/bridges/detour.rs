//! Plans the iptables rules for bridges in IPVS mode, which must work without nftables. Pure.
//!
//! IPVS translates a request after the bridge has passed it up, so only a masqueraded reply changes its destination in
//! prerouting. Such a reply gets [`MARK`], and a routing rule sends it to the IPVS device. That is not the bridge, so
//! `br_netfilter` leaves the packet to the router. In the forward hook the mark is cleared, and IPVS routes the packet
//! again after restoring its source. No packet ever reaches the device.

use crate::host::bridges::select::Bridge;
use crate::kernel::catalog::{BRIDGE_FORWARD_CHAIN, BRIDGE_PREROUTING_CHAIN};
use crate::kernel::keeper::{Chain, Jump, Position};
use crate::kernel::network::{RoutingRule, RuleAction, RuleSelector};
use crate::packet_path::marks::DETOUR_MARK_BYTE;
use crate::plan::Family;
use crate::plan::host::{OWN_FLOW_MARK, SERVICE_FLOW_MARK};

/// The packet mark of a reply, next to those that select virtual servers. A whole byte, so that no other program's
/// packets have it by chance.
const MARK: u32 = u32::from_be_bytes([DETOUR_MARK_BYTE, 0, 0, 0]);
const MASK: u32 = 0xff00_0000;
/// The table with the route to the IPVS device.
pub const ROUTING_TABLE: u32 = 17_400;

/// The rules of one family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Detour {
    /// The rules that mark replies.
    prerouting: Vec<String>,
    /// The guard, and the rule that clears the mark.
    forward: Vec<String>,
}

/// Returns the rules of a family, or `None` if it needs none.
///
/// The guard drops what a host that forwards only Service traffic would route from a bridge back to it. It needs the
/// `physdev` match, which would load `br_netfilter` and so turn it on; it is left out unless the host `has_br_netfilter`.
pub fn plan(family: Family, bridges: &[Bridge], has_br_netfilter: bool) -> Option<Detour> {
    let mut prerouting = Vec::new();
    let mut forward = Vec::new();
    for Bridge { name, rerouted, guarded, .. } in bridges {
        // Mark the replies of masqueraded Service connections.
        if rerouted.contains(&family) {
            let reply = format!(
                "-m conntrack --ctstate SNAT --ctdir REPLY -m connmark --mark {SERVICE_FLOW_MARK:#x}/{SERVICE_FLOW_MARK:#x}"
            );
            prerouting.push(format!("-i {name} {reply} -j MARK --set-xmark {MARK:#x}/{MASK:#x}"));
        }
        // Drop packets that are routed rather than bridged, unless their connection is established or a Service's.
        if guarded.contains(&family) && has_br_netfilter {
            forward.push(format!(
                "-i {name} -o {name} -m physdev ! --physdev-is-bridged -m conntrack ! --ctstate RELATED,ESTABLISHED \
                 -m connmark ! --mark {OWN_FLOW_MARK:#x}/{OWN_FLOW_MARK:#x} -j DROP"
            ));
        }
    }
    if !prerouting.is_empty() {
        forward.push(format!("-m mark --mark {MARK:#x}/{MASK:#x} -j MARK --set-xmark 0x0/{MASK:#x}"));
    }
    // Any prerouting rule comes with a forward rule, so both are empty here.
    if forward.is_empty() {
        return None;
    }
    Some(Detour { prerouting, forward })
}

/// Returns the routing rule for [`MARK`]. Only local addresses take precedence.
pub fn routing_rule(family: Family) -> RoutingRule {
    let selector = RuleSelector::Mark { value: MARK, mask: MASK, interface: None };
    RoutingRule { family, priority: 1, selector, action: RuleAction::Lookup(ROUTING_TABLE) }
}

impl Detour {
    /// Whether the rules set [`MARK`].
    pub fn needs_route(&self) -> bool {
        !self.prerouting.is_empty()
    }

    /// Returns the chains of the `mangle` table.
    pub fn chains(&self) -> [Chain; 2] {
        let chain = |name: &'static str, from, rules: &[String]| {
            let jump = Jump { from, matches: String::new(), position: Position::Anywhere };
            Chain { name: name.into(), rules: rules.to_vec(), jumps: vec![jump] }
        };
        [
            chain(BRIDGE_PREROUTING_CHAIN, "PREROUTING", &self.prerouting),
            chain(BRIDGE_FORWARD_CHAIN, "FORWARD", &self.forward),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::bridges::select::tests::lan_bridge;

    #[test]
    fn mark_selects_no_virtual_server() {
        let marks = crate::plan::ipvs::server::MARKS;
        assert!(!marks.contains(&MARK) && !marks.contains(&(MARK | !MASK)));
    }

    #[test]
    fn guard_never_loads_br_netfilter() {
        let guarded = [Bridge { rerouted: Vec::new(), guarded: vec![Family::V6], ..lan_bridge() }];
        assert_eq!(plan(Family::V6, &guarded, false), None);
        assert!(!plan(Family::V6, &guarded, true).unwrap().needs_route());
        assert_eq!(plan(Family::V4, &guarded, true), None);
    }
}
