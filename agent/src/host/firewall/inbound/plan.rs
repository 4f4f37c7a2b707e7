//! Plans the chains that lead a stranger's packets for Services through copies of the host's rules. Pure.

use super::copy::{Copier, PASS, Purpose};
use super::frontends::{self, Exposure, Frontend, PRIVATE_NETWORKS};
use super::host_rules::{Hook, State, Table};
use super::syntax::{Action, Syntax};
use crate::host::forwarding::is_rule_safe_name;
use crate::kernel::keeper::Set;
use crate::kernel::network::{Address, Network};
use crate::plan::NodeFacts;
use crate::plan::host::DNS_ADDRESS;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Which packets are for Services, and who is no stranger.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Surface {
    pub frontends: BTreeMap<Frontend, Exposure>,
    /// The Service ranges and the node-local DNS address.
    pub internal: Vec<IpNet>,
    /// The real hosts and networks among those.
    pub not_internal: Vec<IpNet>,
    /// The other nodes. Their probes must not be limited or banned, and what they forward has passed their own firewall.
    pub nodes: Vec<IpNet>,
    pub public_interfaces: BTreeSet<String>,
    /// The private networks of the other interfaces. An address in one of them is not meant for a public interface.
    pub site_networks: Vec<IpNet>,
}

impl Surface {
    pub fn new(
        frontends: BTreeMap<Frontend, Exposure>,
        facts: &NodeFacts,
        network: &Network,
        peers: &BTreeSet<IpAddr>,
    ) -> Self {
        let mut internal = facts.service_cidrs.clone();
        internal.push(IpAddr::from(DNS_ADDRESS).into());
        let hosts = facts.node_ips.iter().chain(peers).filter(|ip| internal.iter().any(|range| range.contains(*ip)));
        let not_internal = hosts.map(|ip| IpNet::from(*ip)).chain(facts.host.protected.iter().copied()).collect();
        let nodes = IpNet::aggregate(&peers.iter().map(|ip| IpNet::from(*ip)).collect());
        let mut public_interfaces = frontends::public_interfaces(network);
        public_interfaces.retain(|name| is_rule_safe_name(name));
        let is_on_site = |address: &&Address| {
            let is_on_public_interface =
                network.name(address.interface).is_some_and(|it| public_interfaces.contains(it));
            !is_on_public_interface && !frontends::is_public(address.net.addr())
        };
        let site_networks = network.external_addresses().filter(is_on_site).map(|it| it.net.trunc()).collect();
        Self { frontends, internal, not_internal, nodes, public_interfaces, site_networks }
    }
}

/// The rules for one firewall backend.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The rules that packets meet first. If there are none, nothing has to be installed.
    pub entry: Vec<String>,
    /// Whether the entry must see the packets of established connections too, because the host denies some.
    pub sees_established: bool,
    pub chains: BTreeMap<String, Vec<String>>,
    pub sets: Vec<Set>,
    /// Names each chain of the host with a rule that had to be left out.
    pub unsupported: Vec<String>,
}

/// The rules that call the copies. Each list is empty if the host's firewall would drop nothing there.
#[derive(Default)]
struct Checks {
    new_denials: Vec<String>,
    established_denials: Vec<String>,
    host_port: Vec<String>,
    internal: Vec<String>,
}

/// Plans the rules for the host's `tables`. Connections from the containers on `bridges` pass the real ones instead.
pub(super) fn plan(tables: &[Table], surface: &Surface, bridges: &BTreeSet<String>, syntax: &dyn Syntax) -> Plan {
    let mut planner = Planner { syntax, plan: Plan::default() };
    let mut checks = Checks::default();
    for (number, table) in tables.iter().enumerate() {
        planner.add_table(number, table, &mut checks);
    }
    planner.add_entry(surface, bridges, &checks);
    let mut plan = planner.plan;
    plan.remove_unused_chains();
    plan
}

struct Planner<'a> {
    syntax: &'a dyn Syntax,
    plan: Plan,
}

impl Planner<'_> {
    fn add_table(&mut self, number: usize, table: &Table, checks: &mut Checks) {
        let syntax = self.syntax;
        let mut copier = Copier::new(table, syntax);
        let mut routed = Vec::new();
        let mut internal = Vec::new();
        for root in &table.roots {
            if root.hook == Hook::Forward
                && let Some(copied) = copier.copy_root(root, Purpose::Routed).filter(|copied| copied.may_accept)
            {
                routed.push(syntax.rule(table.family_match, &Action::Jump(copied.name)));
                routed.push(syntax.rule(&syntax.has_passed(true), &Action::Goto(syntax.chain_name("clear"))));
            }
            // Returns the rules that drop what this base chain drops for `purpose`.
            let mut check = |purpose: Purpose| -> Vec<String> {
                let applies_policy = root.policy_drops && !matches!(purpose, Purpose::Denials(_));
                let copied = copier.copy_root(root, purpose).filter(|copied| copied.may_drop || applies_policy);
                let mut rules =
                    Vec::from_iter(copied.map(|to| syntax.rule(table.family_match, &Action::Jump(to.name))));
                if applies_policy {
                    let is_undecided = format!("{} {}", table.family_match, syntax.has_passed(false));
                    rules.push(syntax.rule(&is_undecided, &Action::Drop));
                }
                if !rules.is_empty() {
                    rules.push(syntax.rule("", &Action::SetPassed(false)));
                }
                rules
            };
            let denials = check(Purpose::Denials(State::New));
            checks.established_denials.extend(check(Purpose::Denials(State::Established)));
            if root.hook == Hook::Input {
                checks.host_port.extend(check(Purpose::HostPort));
                internal.extend(check(Purpose::Internal));
            } else {
                checks.host_port.extend(denials.clone());
            }
            checks.new_denials.extend(denials);
        }
        if !internal.is_empty() {
            let name = self.add_chain(&format!("table-{number}"), [routed, internal].concat());
            checks.internal.push(syntax.rule("", &Action::Jump(name)));
        }
        self.plan.unsupported.extend(copier.unsupported.iter().map(|chain| format!("chain {chain} of {}", table.name)));
        self.plan.chains.extend(copier.chains);
    }

    fn add_entry(&mut self, surface: &Surface, bridges: &BTreeSet<String>, checks: &Checks) {
        let syntax = self.syntax;
        self.plan.sees_established = !checks.established_denials.is_empty();
        let has_denials = self.plan.sees_established || !checks.new_denials.is_empty();
        let first_rules = self.first_rules(surface, bridges, checks);

        let stranger = Action::Goto(self.add_chain("stranger", checks.internal.clone()));
        let on_public_interface: Vec<String> =
            surface.public_interfaces.iter().map(|name| syntax.arrives_on(name)).collect();

        let mut requested = checks.new_denials.clone();
        if !checks.internal.is_empty() {
            // A neighbour on the public network can send packets for the site's addresses to this host.
            let public =
                self.add_chain("public", each(syntax, &syntax.destinations(&surface.site_networks), &stranger));
            requested.extend(each(syntax, &on_public_interface, &Action::Goto(public)));
        }

        // A check that would drop nothing gets no rule in the entry, so that its packets do not pay for it.
        for (exposure, label, rules) in
            [(Exposure::Requested, "requested", requested), (Exposure::Implicit, "nodeport", checks.host_port.clone())]
        {
            if !rules.is_empty() || has_denials {
                let name = self.add_chain(label, [first_rules.clone(), rules].concat());
                let selected = surface.frontends.iter().filter(|(_, its_exposure)| **its_exposure == exposure);
                let frontends: Vec<Frontend> = selected.map(|(frontend, _)| *frontend).collect();
                let conditions = syntax.frontends(label, &frontends, &mut self.plan.sets);
                self.plan.entry.extend(each(syntax, &conditions, &Action::Goto(name)));
            }
        }

        if has_denials || !checks.internal.is_empty() {
            let rules = [
                each(syntax, &syntax.destinations(&surface.not_internal), &Action::Return),
                first_rules,
                checks.new_denials.clone(),
                each(syntax, &on_public_interface, &stranger),
                // These are the clients that route the Service range from the site's own networks or a VPN.
                each(syntax, &syntax.sources(&PRIVATE_NETWORKS), &Action::Return),
                vec![syntax.rule("", &stranger)],
            ];
            let name = self.add_chain("internal", rules.concat());
            self.plan.entry.extend(each(syntax, &syntax.destinations(&surface.internal), &Action::Goto(name)));
        }
    }

    /// Returns the rules with which each check begins. Only a stranger's first packet gets past them.
    fn first_rules(&mut self, surface: &Surface, bridges: &BTreeSet<String>, checks: &Checks) -> Vec<String> {
        let syntax = self.syntax;
        let pass = self.add_chain(PASS, vec![syntax.rule("", &Action::SetPassed(true))]);
        let clear = self.add_chain("clear", vec![syntax.rule("", &Action::SetPassed(false))]);

        let interfaces = bridges.iter().map(String::as_str).chain(["lo"]);
        let mut is_member: Vec<String> = interfaces.map(|name| syntax.arrives_on(name)).collect();
        is_member.extend(syntax.sources(&surface.nodes));
        let members = self.add_chain("cluster", each(syntax, &is_member, &Action::Goto(pass)));

        let mut rules =
            vec![syntax.rule("", &Action::Jump(members)), syntax.rule(&syntax.has_passed(true), &Action::Goto(clear))];
        if self.plan.sees_established {
            let established = self.add_chain("established", checks.established_denials.clone());
            rules.push(syntax.rule(syntax.is_established(), &Action::Goto(established)));
        }
        rules
    }

    fn add_chain(&mut self, label: &str, rules: Vec<String>) -> String {
        let name = self.syntax.chain_name(label);
        self.plan.chains.insert(name.clone(), rules);
        name
    }
}

fn each(syntax: &dyn Syntax, conditions: &[String], action: &Action) -> Vec<String> {
    conditions.iter().map(|condition| syntax.rule(condition, action)).collect()
}

impl Plan {
    fn remove_unused_chains(&mut self) {
        // In both syntaxes, a rule ends with the chain that it leads to.
        let targets = |rules: &[String]| -> Vec<String> {
            rules.iter().filter_map(|rule| rule.rsplit(' ').next()).map(str::to_owned).collect()
        };
        let mut unvisited = std::mem::take(&mut self.chains);
        let mut pending = targets(&self.entry);
        while let Some(name) = pending.pop() {
            if let Some(rules) = unvisited.remove(&name) {
                pending.extend(targets(&rules));
                self.chains.insert(name, rules);
            }
        }
    }
}
