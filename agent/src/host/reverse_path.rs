//! Finds the external addresses whose clients strict reverse path filtering drops.
//!
//! With `rp_filter=1`, an interface accepts only sources that the host routes through it. Clients behind a router
//! therefore get through only if it has the default route, or a source rule applies. The filter is the host's defence
//! against forged addresses, so the agent does not change it. It only warns, because it cannot know of such clients.

use crate::host::conditions::{self, REVERSE_PATH_ALLOWS_CLIENTS};
use crate::host::local_networks::is_engine_bridge_name;
use crate::kernel::linux::sysctl;
use crate::kernel::network::{Network, RoutingRule, RuleSelector};
use fairlead_proto::v1::{HostCondition, HostConditionState};
use fairlead_proto::view::NamespacedName;
use ipnet::{IpNet, Ipv4Net};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The value of `rp_filter` for strict filtering.
const STRICT: i64 = 1;

/// The state of the kernel's filter.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Filter {
    /// The interfaces that filter strictly while the default route uses another.
    strict: BTreeSet<u32>,
    /// Whether the filter has dropped any packet since the host started.
    has_dropped: bool,
}

impl Filter {
    /// Reads the settings of this thread's network namespace.
    pub(super) fn read(network: &Network) -> Self {
        let setting = |name: &str| sysctl::read(&format!("ipv4/conf/{name}/rp_filter"));
        // The kernel uses the higher of the two values.
        let is_strict = |name: &str| setting(name).max(setting("all")) == Some(STRICT);
        let mut strict = side_interfaces(network);
        strict.retain(|interface| network.name(*interface).is_some_and(is_strict));
        if strict.is_empty() {
            return Self::default();
        }
        let counters = std::fs::read_to_string("/proc/thread-self/net/netstat").unwrap_or_default();
        Self { strict, has_dropped: parse_drops(&counters).is_some_and(|count| count > 0) }
    }

    /// Returns the warning for the Services whose `addresses` are affected, if any are. `rules` are the routing rules.
    pub(super) fn condition(
        &self,
        network: &Network,
        rules: &[RoutingRule],
        addresses: &BTreeMap<NamespacedName, Vec<IpAddr>>,
    ) -> Option<HostCondition> {
        let mut services = BTreeSet::new();
        let mut names = BTreeSet::new();
        for interface in &self.strict {
            for (service, ips) in addresses {
                if ips.iter().any(|ip| self.affects(network, rules, *interface, *ip)) {
                    services.insert(service);
                    names.extend(network.name(*interface));
                }
            }
        }
        if names.is_empty() {
            return None;
        }
        // In the name of a sysctl, a slash stands for a dot in the interface's name.
        let setting = |name: &&str| format!("net.ipv4.conf.{}.rp_filter=2", name.replace('.', "/"));
        let settings: Vec<String> = names.iter().map(setting).collect();
        let fix = format!("sysctl -w {}", settings.join(" "));
        let message = format!(
            "rp_filter is 1 on {} and the default route uses another interface, so clients behind a router there are \
             dropped unless they have a route of their own",
            Vec::from_iter(names).join(", ")
        );
        let condition = conditions::affecting(
            conditions::failing(REVERSE_PATH_ALLOWS_CLIENTS, "StrictFilter", &message, &fix),
            services,
        );
        Some(HostCondition { state: HostConditionState::Warning.into(), ..condition })
    }

    /// Whether the strict filter of `interface` drops the routed clients of `ip`.
    fn affects(&self, network: &Network, rules: &[RoutingRule], interface: u32, ip: IpAddr) -> bool {
        let has_source_rule = |ip: IpAddr| {
            rules.iter().any(|rule| matches!(rule.selector, RuleSelector::Source(prefix) if prefix.contains(&ip)))
        };
        if ip.is_ipv6() || has_source_rule(ip) {
            return false;
        }
        // An address outside the host's subnets may arrive on any interface, so only dropped packets are a reason to warn.
        let may_arrive = network.connected(ip).map_or(self.has_dropped, |own| own.interface == interface);
        if !may_arrive {
            return false;
        }
        // Something other than a source rule, such as a VRF or a packet mark, may select a table for the interface.
        let mut policy_routes = network.routes.iter().filter(|route| !route.is_main && route.interface == interface);
        let has_own_table = policy_routes.any(|route| route.destination == IpNet::V4(Ipv4Net::default()));
        let mut own = network.addresses.iter().filter(|own| own.interface == interface && own.net.addr().is_ipv4());
        !has_own_table || own.any(|own| has_source_rule(own.net.addr()))
    }
}

/// Returns the interfaces to other hosts that have an IPv4 subnet but not the default route. Without a default route
/// there are none, because no setting of the filter would let the host answer an unknown client.
fn side_interfaces(network: &Network) -> BTreeSet<u32> {
    let Some(default) = network.route_to(IpNet::V4(Ipv4Net::default())).filter(|route| route.delivers) else {
        return BTreeSet::new();
    };
    let uplinks = network.interfaces_of(default);
    let is_for_guests = |name: &str| is_engine_bridge_name(name) || name.starts_with("virbr");
    let mut interfaces = BTreeSet::new();
    for own in &network.addresses {
        let has_subnet = own.net.addr().is_ipv4() && own.net.prefix_len() < own.net.max_prefix_len();
        if has_subnet && !uplinks.contains(&own.interface) && !network.name(own.interface).is_some_and(is_for_guests) {
            interfaces.insert(own.interface);
        }
    }
    interfaces
}

/// Returns the filter's counter from `/proc/net/netstat`, in which a line of values follows a line of names.
fn parse_drops(text: &str) -> Option<u64> {
    let mut lines = text.lines().filter(|line| line.starts_with("TcpExt:"));
    let position = lines.next()?.split_whitespace().position(|name| name == "IPReversePathFilter")?;
    lines.next()?.split_whitespace().nth(position)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::network::tests::{host, ips, route};
    use crate::kernel::network::{Route, RuleAction};
    use crate::plan::Family;

    const POOL_ADDRESS: &str = "192.0.2.200";

    fn two_interfaces() -> Network {
        let mut network = host(&[("eth0", "10.0.0.11/24"), ("pub.7", "192.0.2.11/24"), ("docker0", "172.17.0.1/16")]);
        network.routes.push(route("0.0.0.0/0", Some("10.0.0.1")));
        network
    }

    /// Returns the fix for a host on which every interface filters strictly.
    fn fix(network: &Network, source_rules: &[&str], address: &str, has_dropped: bool) -> Option<String> {
        let rule = |prefix: &&str| RoutingRule {
            family: Family::V4,
            priority: 100,
            selector: RuleSelector::Source(prefix.parse().unwrap()),
            action: RuleAction::Lookup(100),
        };
        let rules: Vec<RoutingRule> = source_rules.iter().map(rule).collect();
        let addresses = BTreeMap::from([(NamespacedName::new("default", "web"), ips(&[address]))]);
        let filter = Filter { strict: side_interfaces(network), has_dropped };
        filter.condition(network, &rules, &addresses).map(|condition| condition.fix)
    }

    #[test]
    fn warns_only_of_an_address_on_the_side_interface() {
        let network = two_interfaces();
        let expected = Some("sysctl -w net.ipv4.conf.pub/7.rp_filter=2".to_owned());
        assert_eq!(fix(&network, &[], POOL_ADDRESS, false), expected);
        assert_eq!(fix(&network, &[], "10.0.0.200", true), None);
        assert_eq!(fix(&network, &[], "fd00::200", true), None);
        assert_eq!(fix(&network, &[], "203.0.113.200", false), None);
        assert_eq!(fix(&network, &[], "203.0.113.200", true), expected);
    }

    #[test]
    fn only_a_default_route_in_use_counts() {
        let mut network = two_interfaces();
        network.routes.push(Route { interface: 2, metric: 100, ..route("0.0.0.0/0", Some("192.0.2.1")) });
        assert!(fix(&network, &[], POOL_ADDRESS, true).is_some());
        network.routes.retain(|route| route.gateways.is_empty());
        assert_eq!(fix(&network, &[], POOL_ADDRESS, true), None);
        let multipath = Route { interface: 0, gateways: ips(&["10.0.0.1", "192.0.2.1"]), ..route("0.0.0.0/0", None) };
        network.routes.push(multipath);
        assert_eq!(fix(&network, &[], POOL_ADDRESS, true), None);
    }

    #[test]
    fn source_rule_must_cover_the_address() {
        let mut network = two_interfaces();
        network.routes.push(Route { interface: 2, is_main: false, ..route("0.0.0.0/0", Some("192.0.2.1")) });
        assert_eq!(fix(&network, &["192.0.2.0/24"], POOL_ADDRESS, true), None);
        assert!(fix(&network, &["192.0.2.11/32"], POOL_ADDRESS, true).is_some());
        assert_eq!(fix(&network, &[], POOL_ADDRESS, true), None, "something else selects the table");
    }

    #[test]
    fn reads_the_kernels_counter() {
        assert!(parse_drops(&std::fs::read_to_string("/proc/thread-self/net/netstat").unwrap()).is_some());
        assert_eq!(parse_drops("TcpExt: A IPReversePathFilter B\nTcpExt: 1 2 3\nIpExt: C\nIpExt: 4\n"), Some(2));
    }
}
