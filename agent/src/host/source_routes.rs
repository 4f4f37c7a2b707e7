//! Makes Service connections follow the host's rules of the form `from PREFIX lookup TABLE`.
//!
//! With such a rule, a host answers through the uplink whose address was asked. A Service's reply is routed while its
//! source is still the endpoint, so it would miss the rule and leave by the default route. Strict reverse path filtering
//! would drop the request for the same reason. IPVS routes replies with the Service's address, and is left alone.
//!
//! Packets of a connection to an address in the prefix therefore carry a packet mark, only while they are routed, and
//! Fairlead's own routing rules lead that mark to the table. A packet that another program has marked is left alone.
//!
//! Invariant: only the default route is replaced, so a client or an endpoint with a more specific route keeps it.

use crate::host::Options;
use crate::host::conditions::{self, Reporter, SOURCE_ROUTING_FOLLOWED};
use crate::kernel::catalog::UPLINKS_TABLE;
use crate::kernel::keeper::{self, Schedule, Status, Table, TableChain, TableFamily, TableKeeper, match_service_flow};
use crate::kernel::linux::{routing_rules, sysctl};
use crate::kernel::network::{Network, RoutingRule, RuleAction, RuleSelector};
use crate::packet_path::marks::UPLINK_MARK_BYTE;
use crate::packet_path::stages;
use crate::plan::Family;
use crate::plan::iptables::rule::MASQUERADE_MARK;
use crate::plan::nftables::set::family_name;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The first packet of a connection in iptables mode also has the masquerade bit.
const MASK: u32 = !MASQUERADE_MARK;
const MAX_UPLINKS: usize = 32;
/// The number of priorities that Fairlead's rules take, right before the host's first source rule.
const PRIORITIES: u32 = 3;
const MAIN_TABLE: u32 = 254;
/// The tables `default`, `main` and `local`.
const BUILT_IN_TABLES: std::ops::RangeInclusive<u32> = 253..=255;
const SCHEDULE: Schedule = Schedule { check_interval: Duration::from_secs(1), retry_delay: Duration::from_secs(5) };

/// A source rule of the host that applies to an address with Services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uplink {
    prefix: IpNet,
    table: u32,
    /// The interface whose network has that address.
    interface: Option<String>,
}

/// A rule of the host of the form `from PREFIX lookup TABLE`.
struct SourceRule {
    family: Family,
    priority: u32,
    prefix: IpNet,
    table: u32,
}

impl SourceRule {
    /// Returns `None` for other rules, and for one that leaves no room for Fairlead's before it.
    fn new(rule: &RoutingRule) -> Option<Self> {
        let RuleSelector::Source(prefix) = rule.selector else { return None };
        let RuleAction::Lookup(table) = rule.action else { return None };
        if rule.priority <= PRIORITIES || BUILT_IN_TABLES.contains(&table) {
            return None;
        }
        Some(Self { family: rule.family, priority: rule.priority, prefix, table })
    }
}

/// Returns the uplinks in the order of their rules, and the routing rules that they need. Pure.
fn plan(rules: &[RoutingRule], network: &Network, addresses: &[IpAddr]) -> (Vec<Uplink>, Vec<RoutingRule>) {
    let sources: Vec<SourceRule> = rules.iter().filter_map(SourceRule::new).collect();
    let mut uplinks = Vec::new();
    let mut wanted = Vec::new();
    for source in &sources {
        let Some(ip) = addresses.iter().find(|ip| source.prefix.contains(*ip)) else { continue };
        let interface = network.connected(*ip).and_then(|own| network.name(own.interface)).map(str::to_owned);
        // Any earlier source rule could catch the reply of an endpoint in its prefix.
        let first_priority = sources.iter().find(|other| other.family == source.family).unwrap_or(source).priority;
        let rule = |offset: u32, interface, action| RoutingRule {
            family: source.family,
            priority: first_priority - PRIORITIES + offset,
            selector: RuleSelector::Mark { value: mark(uplinks.len()), mask: MASK, interface },
            action,
        };
        wanted.push(rule(0, None, RuleAction::LookupWithoutDefault(MAIN_TABLE)));
        if interface.is_some() {
            // Coming from the uplink, a lookup is for the endpoint: a request's route, or a reply's reverse path.
            wanted.push(rule(1, interface.clone(), RuleAction::Goto(first_priority)));
        }
        wanted.push(rule(2, None, RuleAction::Lookup(source.table)));
        uplinks.push(Uplink { prefix: source.prefix, table: source.table, interface });
        if uplinks.len() == MAX_UPLINKS {
            break;
        }
    }
    (uplinks, wanted)
}

fn mark(number: usize) -> u32 {
    u32::from_be_bytes([UPLINK_MARK_BYTE, 0, 0, u8::try_from(number).unwrap_or(0)])
}

/// Returns the table that sets and clears the marks, or `None` if there is no uplink. Pure.
fn table(uplinks: &[Uplink]) -> Option<Table> {
    if uplinks.is_empty() {
        return None;
    }
    let mut marking = Vec::new();
    for (number, Uplink { prefix, interface, .. }) in uplinks.iter().enumerate() {
        let asked = format!("ct original {} daddr {prefix}", family_name(Family::from_ip(prefix.addr())));
        let action = format!("meta mark set meta mark | {:#x} accept", mark(number));
        marking.push(format!("ct direction reply {asked} {action}"));
        if let Some(name) = interface.as_ref().filter(|name| super::forwarding::is_rule_safe_name(name)) {
            marking.push(format!("iifname \"{name}\" {asked} {action}"));
        }
    }
    let flow = match_service_flow();

    let set = format!("{flow} ct status dnat meta mark & {MASK:#x} == 0 goto set-mark");
    let mut chains = vec![
        TableChain::regular("set-mark", marking),
        TableChain::base("prerouting", stages::MARK_UPLINK, "prerouting", vec![set.clone()]),
        TableChain::base("output", stages::MARK_OWN_UPLINK, "output", vec![set]),
    ];
    let is_marked = format!("meta mark & 0xff000000 == {:#x} {flow}", mark(0));
    let clear = format!("{is_marked} meta mark set meta mark & {MASQUERADE_MARK:#x}");
    for hook in ["input", "forward", "postrouting"] {
        chains.push(TableChain::base(hook, stages::UNMARK_UPLINK, hook, vec![clear.clone()]));
    }
    Some(Table { sets: Vec::new(), chains })
}

/// Returns the table of a host with one uplink.
#[cfg(test)]
pub(crate) fn full_table() -> Table {
    table(&[Uplink { prefix: "192.0.2.0/24".parse().unwrap(), table: 100, interface: None }]).unwrap()
}

/// Installs the routing rules for the source rules that cover any of `addresses`, and returns their uplinks. Without
/// addresses, it removes everything.
///
/// `src_valid_mark` makes reverse path filtering use the mark. `changed` has the interfaces on which the agent set it.
pub fn apply(network: &Network, addresses: &[IpAddr], changed: &mut BTreeSet<String>) -> io::Result<Vec<Uplink>> {
    let rules = routing_rules::list()?;
    let (uplinks, wanted) = plan(&rules, network, addresses);
    routing_rules::sync(&rules, UPLINK_MARK_BYTE, &wanted)?;
    let read = |name: &str, setting: &str| sysctl::read(&format!("ipv4/conf/{name}/{setting}"));
    let write = |name: &str, value| sysctl::write(&format!("ipv4/conf/{name}/src_valid_mark"), value);
    let has_ipv4_uplink = uplinks.iter().any(|uplink| uplink.prefix.addr().is_ipv4());
    let own = network.external_addresses().filter(|address| has_ipv4_uplink && address.net.addr().is_ipv4());
    let interfaces = own.filter_map(|address| network.name(address.interface));
    let strict: BTreeSet<&str> =
        interfaces.filter(|name| read(name, "rp_filter").max(read("all", "rp_filter")) == Some(1)).collect();
    for name in changed.clone().into_iter().filter(|name| !strict.contains(name.as_str())) {
        read(&name, "src_valid_mark").map_or(Ok(()), |_| write(&name, 0))?;
        changed.remove(&name);
    }
    for name in strict.into_iter().filter(|name| read(name, "src_valid_mark") == Some(0)) {
        write(name, 1)?;
        changed.insert(name.to_owned());
    }
    Ok(uplinks)
}

/// The result of the last [`apply`]; `None` before the first.
pub type Applied = Option<Result<Vec<Uplink>, String>>;

/// Keeps the nftables table in place until cancelled, and leaves it there.
pub async fn maintain(
    options: Options,
    applied: watch::Receiver<Applied>,
    reporter: Reporter,
    cancel: CancellationToken,
) {
    let mut keeper = TableKeeper::new(&options.inventory, TableFamily::Inet, UPLINKS_TABLE);
    // A host that never had such a rule does not report the condition.
    let mut is_relevant = false;
    let sync = move |uplinks: Result<Vec<Uplink>, String>| {
        is_relevant |= uplinks != Ok(Vec::new());
        let result = match uplinks {
            Ok(uplinks) => keeper.sync(table(&uplinks).as_ref()).map_err(|error| error.to_string()),
            Err(error) => Err(error),
        };
        if is_relevant {
            reporter.set_conditions(vec![condition(result.as_ref().err().map(String::as_str))]);
        }
        if result.is_ok() { keeper.status() } else { Status::Failed }
    };
    keeper::maintain(options.namespace, SCHEDULE, applied, cancel, sync).await;
}

/// Only a warning, because the agent cannot know whether any client is behind such an uplink.
fn condition(error: Option<&str>) -> HostCondition {
    let Some(error) = error else {
        let message = "replies of Services follow the host's rules for their source address";
        return conditions::without_fix(SOURCE_ROUTING_FOLLOWED, HostConditionState::Ok, "Followed", message);
    };
    let message = format!("replies of Services ignore the host's rules for their source address ({error})");
    let fix = "correct the error, or add routes to the clients to the main table";
    conditions::affecting(conditions::failing(SOURCE_ROUTING_FOLLOWED, "InstallFailed", &message, fix), [])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::network::tests::{host, ips};

    fn source(priority: u32, prefix: &str, table: u32) -> RoutingRule {
        let selector = RuleSelector::Source(prefix.parse().unwrap());
        RoutingRule { family: Family::V4, priority, selector, action: RuleAction::Lookup(table) }
    }

    fn planned(rules: &[RoutingRule], addresses: &[&str]) -> (Vec<Uplink>, Vec<RoutingRule>) {
        plan(rules, &host(&[("eth0", "10.0.0.11/24"), ("eth1", "192.0.2.1/24")]), &ips(addresses))
    }

    #[test]
    fn own_rules_precede_every_source_rule() {
        // The first would otherwise catch the reply of an endpoint in its prefix.
        let rules = [source(100, "10.0.0.128/25", 7), source(200, "192.0.2.0/24", 8)];
        let (uplinks, wanted) = planned(&rules, &["10.0.0.11", "192.0.2.1"]);
        let prefix = "192.0.2.0/24".parse().unwrap();
        assert_eq!(uplinks, [Uplink { prefix, table: 8, interface: Some("eth1".into()) }]);
        assert_eq!(
            Vec::from_iter(wanted.iter().map(|rule| (rule.priority, rule.action))),
            [(97, RuleAction::LookupWithoutDefault(254)), (98, RuleAction::Goto(100)), (99, RuleAction::Lookup(8))]
        );
    }

    #[test]
    fn host_without_applicable_rules_needs_nothing() {
        let rules = [source(100, "192.0.2.1/32", 254), source(101, "198.51.100.0/24", 8)];
        assert_eq!(planned(&rules, &["192.0.2.1"]), (Vec::new(), Vec::new()));
        assert_eq!(table(&[]), None);
    }

    #[test]
    fn number_of_uplinks_is_bounded() {
        let rules: Vec<_> = (1_000..1_100).map(|number| source(number, "192.0.2.0/24", number)).collect();
        assert_eq!(planned(&rules, &["192.0.2.1"]).0.len(), MAX_UPLINKS);
    }
}
