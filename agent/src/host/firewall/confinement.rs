//! Finds the containers that the administrator has confined, by evaluating the host's forwarding rules. Pure.
//!
//! Those rules stop most Service traffic by themselves, and are then only reported. [`chains`] applies the verdicts to
//! three kinds of packets that get around them: queries to node-local DNS, the requests that IPVS handles, and those that
//! leave through the pod network's tunnel instead of the interface that a rule names.
//!
//! A rule that may or may not match, such as one with a set, is applied to none of them. [`warning`] says so.

use super::accept::is_admitted;
use super::probes::Context;
use crate::host::conditions::{self, FIREWALL};
use crate::host::ruleset::{Hook, Packet, Ruleset};
use crate::host::usage::{Target, Usage};
use crate::kernel::catalog::CONFINED_CHAIN;
use crate::kernel::keeper::{Chain, Jump, Position};
use crate::plan::Family;
use crate::plan::host::DNS_ADDRESS;
use crate::plan::service::Protocol;
use fairlead_proto::model::pod_network::VXLAN_DEVICE;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use fairlead_proto::view::NamespacedName;
use ipnet::IpNet;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Maximum number of endpoints that the rules are evaluated for.
const MAX_TARGETS: usize = 128;
/// Maximum number of source CIDRs per bridge for which the rules are evaluated separately.
const MAX_SOURCES: usize = 32;
/// A rule that blocks this port of another node is taken to block whatever it does not name.
const UNUSED_PORT: u16 = 9;
/// No rule names this interface.
const OTHER_INTERFACE: &str = "/";
/// Matches both of the pod network's tunnels.
const TO_TUNNEL: &str = "-o fairlead-+";

/// The host's container engines, and what their containers would connect to.
pub(super) struct Inputs {
    pub bridges: BTreeSet<String>,
    /// The bridges that do not forward, which is how podman makes a network internal.
    pub closed_bridges: BTreeSet<String>,
    /// The name servers that the containers would ask without Fairlead.
    pub resolvers: Vec<SocketAddr>,
    pub targets: BTreeMap<Target, Vec<NamespacedName>>,
    pub pod_ranges: Vec<IpNet>,
}

/// Returns a sample of the endpoints that containers reach by forwarding, with their Services.
pub(super) fn targets(usage: &Usage) -> BTreeMap<Target, Vec<NamespacedName>> {
    let all = usage.samples.iter().flat_map(|(service, sample)| sample.remote.iter().map(move |it| (*it, service)));
    let mut targets: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (target, service) in all.take(MAX_TARGETS) {
        targets.entry(target).or_default().push(service.clone());
    }
    targets
}

/// What the rules say about the containers with certain addresses.
pub(super) struct Verdicts {
    pub bridge: String,
    sources: IpNet,
    /// For each target, the rule that forbids it.
    targets: BTreeMap<Target, Option<String>>,
    /// The subnets of this host's containers. The verdict for a target there says nothing about other hosts.
    local_subnets: Vec<IpNet>,
    /// Whether the targets that were not evaluated count as forbidden.
    forbids_others: bool,
    forbids_dns: bool,
    /// Whether only the tunnel would let them reach other nodes' pods.
    forbids_tunnel: bool,
}

fn verdict(is_forbidden: bool) -> &'static str {
    if is_forbidden { "DROP" } else { "RETURN" }
}

impl Verdicts {
    /// Returns the rules for new connections. The other endpoints of a Service have the same port as the one that was evaluated.
    fn request_rules(&self) -> Vec<String> {
        let is_exception = |rule: &Option<String>| rule.is_some() != self.forbids_others;
        let port = |(protocol, address): &Target| format!("-p {} --dport {}", protocol.name(), address.port());
        let (sources, default) = (self.sources, verdict(self.forbids_others));
        let excepted_range = |target: &Target| match self.local_subnets.iter().find(|net| net.contains(&target.1.ip()))
        {
            Some(subnet) => format!("-d {subnet} {}", port(target)),
            None => port(target),
        };
        let exceptions = self.targets.iter().filter(|(_, rule)| is_exception(rule));
        let excepted: BTreeSet<String> = exceptions.map(|(target, _)| excepted_range(target)).collect();
        let is_covered =
            |target: &Target| excepted.contains(&port(target)) || excepted.contains(&excepted_range(target));
        let mut rules = Vec::new();
        for (target, _) in self.targets.iter().filter(|(target, rule)| !is_exception(rule) && is_covered(target)) {
            rules.push(format!("-s {sources} -d {} {} -j {default}", target.1.ip(), port(target)));
        }
        rules.extend(excepted.iter().map(|range| format!("-s {sources} {range} -j {}", verdict(!self.forbids_others))));
        rules.push(format!("-s {sources} -j {default}"));
        rules
    }

    fn is_confined(&self) -> bool {
        self.forbids_others || self.forbids_dns || self.targets.values().any(Option::is_some)
    }

    /// Names the ways around the host's rules that these verdicts leave open, and that `strict` would close.
    fn open_ways(&self, strict: &Self, is_ipvs: bool) -> Vec<&'static str> {
        let mut targets = self.targets.values().zip(strict.targets.values());
        let has_open_target = targets.any(|(own, strict)| own.is_none() && strict.is_some());
        let ways = [
            ("Services in IPVS mode", is_ipvs && (has_open_target || (strict.forbids_others && !self.forbids_others))),
            ("node-local DNS", strict.forbids_dns && !self.forbids_dns),
            ("the pod network's tunnel", strict.forbids_tunnel && !self.forbids_tunnel),
        ];
        ways.into_iter().filter_map(|(way, is_open)| is_open.then_some(way)).collect()
    }
}

/// Returns the verdicts for the bridges that have a confined container, the most specific sources of each first.
pub(super) fn evaluate(inputs: &Inputs, context: &Context, rules: &Ruleset) -> Vec<Verdicts> {
    let named = rules.source_networks();
    let mut all = Vec::new();
    for (bridge, subnet) in bridge_subnets(inputs, context) {
        let blocker = |packet: &Packet| certain_blocker(rules, packet);
        let parts = parts_of(subnet, &named).into_iter();
        let verdicts: Vec<_> = parts.map(|sources| judge(bridge, sources, inputs, context, rules, &blocker)).collect();
        if verdicts.iter().any(Verdicts::is_confined) {
            all.extend(verdicts);
        }
    }
    all
}

/// Returns a warning if a rule may confine containers, and they get around it because that is not certain.
pub(super) fn warning(inputs: &Inputs, context: &Context, rules: &Ruleset) -> Option<HostCondition> {
    let named = rules.source_networks();
    let warn = |message: String, fix: String| {
        let condition = conditions::failing(FIREWALL, "ConfinementUncertain", &message, &fix);
        Some(HostCondition { state: HostConditionState::Warning.into(), ..condition })
    };
    for (bridge, subnet) in bridge_subnets(inputs, context) {
        for sources in parts_of(subnet, &named) {
            let doubtful_rule = OnceCell::new();
            let certain = |packet: &Packet| certain_blocker(rules, packet);
            let possible = |packet: &Packet| {
                certain(packet).or_else(|| {
                    let rule = rules.possible_forward_blocker(packet)?;
                    doubtful_rule.get_or_init(|| rule.clone());
                    Some(rule)
                })
            };
            let strict = judge(bridge, sources, inputs, context, rules, &possible);
            let Some(rule) = doubtful_rule.get() else { continue };
            let ways = judge(bridge, sources, inputs, context, rules, &certain).open_ways(&strict, context.is_ipvs);
            if !ways.is_empty() {
                let message = format!(
                    "Fairlead cannot tell whether {rule} stops the containers in {sources} on {bridge}, so it does not \
                     keep them from {}",
                    ways.join(" or ")
                );
                let fix = format!(
                    "put a rule before it that drops or accepts {sources}, or single containers, by address alone"
                );
                return warn(message, fix);
            }
        }
        if named_parts(subnet, &named).count() > MAX_SOURCES {
            let message = format!(
                "the rules name more than {MAX_SOURCES} sources in {subnet} on {bridge}, so Fairlead does not apply those \
                 for the others to node-local DNS, IPVS or the pod network's tunnel"
            );
            return warn(message, "give the confined containers a network of their own, and name that".to_owned());
        }
    }
    None
}

fn certain_blocker(rules: &Ruleset, packet: &Packet) -> Option<String> {
    rules.blocker(Hook::Forward, packet).map(|blocker| blocker.rule)
}

fn named_parts(subnet: IpNet, named: &BTreeSet<IpNet>) -> impl Iterator<Item = IpNet> {
    named.iter().copied().filter(move |net| *net != subnet && subnet.contains(net))
}

/// Returns the sources in `subnet` that are evaluated separately, the most specific first.
fn parts_of(subnet: IpNet, named: &BTreeSet<IpNet>) -> Vec<IpNet> {
    let mut parts: Vec<IpNet> = named_parts(subnet, named).take(MAX_SOURCES).collect();
    parts.sort_by_key(|net| std::cmp::Reverse(net.prefix_len()));
    parts.push(subnet);
    parts
}

fn bridge_subnets<'a>(inputs: &'a Inputs, context: &'a Context) -> impl Iterator<Item = (&'a str, IpNet)> {
    context.network.addresses.iter().filter_map(|address| {
        let bridge = context.network.name(address.interface).filter(|name| inputs.bridges.contains(*name))?;
        Some((bridge, address.net.trunc()))
    })
}

/// `blocker` names the rule that counts as stopping a packet.
fn judge(
    bridge: &str,
    sources: IpNet,
    inputs: &Inputs,
    context: &Context,
    rules: &Ruleset,
    blocker: &dyn Fn(&Packet) -> Option<String>,
) -> Verdicts {
    let forbidding_rule = |target: Target, translated: bool| {
        if inputs.closed_bridges.contains(bridge) && !sources.contains(&target.1.ip()) {
            return Some("the network's option `internal`".to_owned());
        }
        let from = |interface: &str, source: Option<IpAddr>| Packet {
            source,
            in_interface: Some(interface.to_owned()),
            translated,
            ..context.packet(target)
        };
        // The last address of a network is the one that a more specific rule is least likely to name.
        let rule = blocker(&from(bridge, Some(sources.broadcast())))?;
        // A rule that stops every client is a fault of the firewall, which `probes` reports.
        (certain_blocker(rules, &from(OTHER_INTERFACE, None)).as_ref() != Some(&rule)).then_some(rule)
    };
    let is_same_family = |ip: IpAddr| ip.is_ipv4() == sources.addr().is_ipv4();
    let reachable = inputs.targets.keys().filter(|(_, address)| is_same_family(address.ip()));
    let targets: BTreeMap<_, _> = reachable.map(|target| (*target, forbidding_rule(*target, true))).collect();
    let peer = context.peer(sources.addr()).map(|ip| (Protocol::Tcp, SocketAddr::new(ip, UNUSED_PORT)));

    let is_forbidden_resolver = |resolver: &SocketAddr| {
        let is_on_host = resolver.ip().is_loopback() || context.network.address(resolver.ip()).is_some();
        !is_on_host && forbidding_rule((Protocol::Udp, *resolver), false).is_some()
    };
    let mut resolvers = inputs.resolvers.iter().filter(|resolver| resolver.is_ipv4()).peekable();
    // A container that may use a Service needs its name.
    let has_no_service = targets.values().all(Option::is_some);
    let forbids_dns = sources.addr().is_ipv4()
        && has_no_service
        && resolvers.peek().is_some()
        && resolvers.all(is_forbidden_resolver);
    let forbids_others = peer.is_some_and(|target| forbidding_rule(target, true).is_some());
    let escapes_to = |range: &IpNet| {
        let pod = (Protocol::Tcp, SocketAddr::new(range.broadcast(), UNUSED_PORT));
        let (in_interface, out_interface) = (Some(bridge.to_owned()), Some(VXLAN_DEVICE.to_owned()));
        let tunnelled =
            Packet { source: Some(sources.broadcast()), in_interface, out_interface, ..context.packet(pod) };
        forbidding_rule(pod, true).is_some() && blocker(&tunnelled).is_none()
    };
    let mut ranges = inputs.pod_ranges.iter().filter(|range| is_same_family(range.addr()) && !range.contains(&sources));
    let forbids_tunnel = forbids_others && ranges.any(escapes_to);
    let local_subnets = bridge_subnets(inputs, context).map(|(_, subnet)| subnet).collect();
    Verdicts { bridge: bridge.to_owned(), sources, targets, local_subnets, forbids_others, forbids_dns, forbids_tunnel }
}

/// Returns the chain of each family that needs one.
pub(super) fn chains(all: &[Verdicts], is_ipvs: bool) -> BTreeMap<Family, Chain> {
    let mut chains = BTreeMap::new();
    for family in Family::ALL {
        let of_family = || all.iter().filter(move |it| Family::from_ip(it.sources.addr()) == family);
        let jump = |from, matches| Jump { from, matches, position: Position::Anywhere };
        // The bridge's own address is among the sources.
        let mut rules = vec!["-m addrtype --src-type LOCAL -j RETURN".to_owned()];
        let mut jumps = Vec::new();
        if of_family().any(|it| it.forbids_dns) {
            jumps.push(jump("INPUT", format!("-d {DNS_ADDRESS}/32")));
            rules.extend(
                of_family().map(|it| format!("-s {} -d {DNS_ADDRESS}/32 -j {}", it.sources, verdict(it.forbids_dns))),
            );
        }
        let has_requests = is_ipvs && of_family().next().is_some();
        let has_tunnel = of_family().any(|it| it.forbids_tunnel);
        if has_requests {
            jumps.push(jump("OUTPUT", format!("{} -m conntrack --ctstate NEW", is_admitted())));
        }
        if has_tunnel {
            jumps.push(jump("FORWARD", format!("{TO_TUNNEL} -m conntrack --ctstate NEW")));
        }
        if has_requests || has_tunnel {
            rules.push("-m addrtype --dst-type LOCAL -j RETURN".to_owned());
            for verdicts in of_family() {
                if is_ipvs || verdicts.forbids_tunnel {
                    rules.extend(verdicts.request_rules());
                } else {
                    rules.push(format!("-s {} -j RETURN", verdicts.sources));
                }
            }
        }
        if !jumps.is_empty() {
            chains.insert(family, Chain { name: CONFINED_CHAIN.into(), rules, jumps });
        }
    }
    chains
}

/// Returns the firewall's condition if it keeps containers from a Service. That is intended, so the condition passes.
pub(super) fn condition(all: &[Verdicts], inputs: &Inputs) -> Option<HostCondition> {
    let (mut sentences, mut services) = (BTreeSet::new(), BTreeSet::new());
    for Verdicts { bridge, sources, targets, .. } in all {
        for (target, rule) in targets {
            let Some(rule) = rule else { continue };
            sentences.insert(format!("{rule} confines the containers in {sources} on {bridge}"));
            services.extend(inputs.targets.get(target).into_iter().flatten());
        }
    }
    sentences.first()?;
    // An empty list stands for all Services.
    if all.iter().any(|it| it.forbids_others && it.targets.values().all(Option::is_some)) {
        services.clear();
    }
    let message = Vec::from_iter(sentences).join("; ");
    let passing = conditions::without_fix(FIREWALL, HostConditionState::Ok, "ContainersConfined", &message);
    Some(HostCondition { state: passing.state, ..conditions::affecting(passing, services) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::network::tests::host;
    use std::sync::Arc;

    const DROP_LISTED: &str = "-A FORWARD -m set --match-set jobs src -j DROP\n";

    /// Returns the warning for a host whose containers have one endpoint and one name server.
    fn warning_for(forward_rules: &str, is_ipvs: bool) -> Option<String> {
        let network = Arc::new(host(&[("eth0", "10.0.0.11/24"), ("docker0", "172.17.0.1/16")]));
        let inputs = Inputs {
            bridges: ["docker0".to_owned()].into(),
            closed_bridges: BTreeSet::new(),
            resolvers: vec!["10.0.0.1:53".parse().unwrap()],
            targets: [((Protocol::Tcp, "10.0.0.12:80".parse().unwrap()), Vec::new())].into(),
            pod_ranges: Vec::new(),
        };
        let mut rules = Ruleset::default();
        rules.add_iptables("iptables", false, &format!("*filter\n:FORWARD ACCEPT [0:0]\n{forward_rules}COMMIT\n"));
        warning(&inputs, &Context { network, is_ipvs, ..Context::default() }, &rules).map(|it| it.message)
    }

    #[test]
    fn uncertain_rule_is_named_with_the_ways_around_it() {
        let message = warning_for(DROP_LISTED, true).unwrap();
        assert!(message.contains("rule 1 of chain FORWARD"), "{message}");
        assert!(message.ends_with("from Services in IPVS mode or node-local DNS"), "{message}");
        assert!(warning_for(DROP_LISTED, false).unwrap().ends_with("from node-local DNS"));
    }

    #[test]
    fn list_of_exceptions_and_unknown_verdict_are_uncertain_too() {
        let exceptions = "-A FORWARD -m set --match-set free src -j ACCEPT\n-A FORWARD -i docker0 -j DROP\n";
        assert!(warning_for(exceptions, true).unwrap().contains("rule 2"));
        assert!(warning_for("-A FORWARD -j NFQUEUE --queue-num 1\n", true).unwrap().contains("unknown verdict"));
    }

    #[test]
    fn rule_that_nothing_gets_around_is_no_concern() {
        let for_endpoint = "-A FORWARD -p tcp -m tcp --dport 80 -m set --match-set jobs src -j DROP\n";
        assert!(warning_for(for_endpoint, true).is_some());
        assert_eq!(warning_for(for_endpoint, false), None);
        for verdict in ["ACCEPT", "DROP"] {
            assert_eq!(warning_for(&format!("-A FORWARD -s 172.17.0.0/16 -j {verdict}\n{DROP_LISTED}"), true), None);
        }
    }

    #[test]
    fn too_many_sources_are_reported() {
        let rules =
            |count| (0..count).map(|n| format!("-A FORWARD -s 172.17.1.{n}/32 -j DROP\n")).collect::<Vec<_>>().concat();
        assert_eq!(warning_for(&rules(MAX_SOURCES), false), None);
        assert!(warning_for(&rules(MAX_SOURCES + 1), false).unwrap().contains("more than 32 sources"));
    }
}
