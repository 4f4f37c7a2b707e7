//! Plans where the host's iptables rules accept the connections that its own containers open. Pure.
//!
//! They are not accepted first like other Service traffic, because the administrator may have forbidden them. They pass
//! the host's rules like any connection to the endpoint. Only two things are overridden: an engine's isolation of its
//! networks from each other, which published ports cross too, and the firewall's default.

use super::accept::{is_admitted, skip_others};
use crate::host::forwarding::is_rule_safe_name;
use crate::kernel::catalog::{ACCEPT_LAST_CHAIN, ACCEPT_LOCAL_CHAIN};
use crate::kernel::keeper::{Chain, Jump, Listing, Position, target_of};
use crate::plan::Family;
use crate::plan::host::DNS_ADDRESS;
use ipnet::IpNet;
use std::collections::BTreeSet;

/// The chains in which Docker names each of its bridges, before and from version 28 on.
pub(super) const DOCKER_CHAINS: [&str; 3] = ["DOCKER-FORWARD", "DOCKER-ISOLATION-STAGE-1", "DOCKER-INTERNAL"];
/// The chains with which the engines isolate their networks.
const ISOLATION_CHAINS: [&str; 4] =
    ["DOCKER-ISOLATION-STAGE-1", "DOCKER-FORWARD", "NETAVARK_ISOLATION_1", "CNI-ISOLATION-STAGE-1"];

/// The bridges of the host's container engines.
#[derive(Clone, Debug, Default)]
pub(super) struct Bridges {
    pub all: BTreeSet<String>,
    /// Those of Docker's internal networks.
    internal: BTreeSet<String>,
    /// Those of which some containers are kept from the host itself.
    kept_from_host: BTreeSet<String>,
}

impl Bridges {
    /// Adds the bridges in a listing of [`DOCKER_CHAINS`], which may have any name, to those that are `known` by theirs.
    pub fn new(known: impl IntoIterator<Item = String>, docker_rules: &str) -> Self {
        let mut bridges = Self { all: known.into_iter().collect(), ..Self::default() };
        for rule in docker_rules.lines() {
            let Some(name) = value_of("-i", rule) else { continue };
            bridges.all.insert(name.to_owned());
            if target_of(rule) == "DROP" && rule.contains("! -d ") {
                bridges.internal.insert(name.to_owned());
            }
        }
        bridges.all.retain(|name| is_rule_safe_name(name));
        bridges.internal.retain(|name| is_rule_safe_name(name));
        bridges
    }

    /// Takes the rules for the host's own traffic, and the subnets of its interfaces.
    pub fn read_input_rules(&mut self, rules: &[&str], subnets: &[(String, IpNet)]) {
        let names = |rule: &str, bridge: &str| {
            let is_bridge = |pattern: &str| {
                pattern.strip_suffix('+').map_or(pattern == bridge, |prefix| bridge.starts_with(prefix))
            };
            let is_on_bridge =
                |net: IpNet| subnets.iter().any(|(name, subnet)| name == bridge && subnet.contains(&net));
            value_of("-i", rule).is_some_and(is_bridge)
                || value_of("-s", rule).and_then(|it| it.parse().ok()).is_some_and(is_on_bridge)
        };
        let is_kept = |bridge: &&String| rules.iter().any(|rule| is_denial(rule) && names(rule, bridge));
        self.kept_from_host = self.all.iter().filter(is_kept).cloned().collect();
    }
}

/// Returns the value of an option that is not negated.
fn value_of<'a>(option: &str, rule: &'a str) -> Option<&'a str> {
    let mut words = rule.split(' ').skip_while(|word| *word != option);
    words.nth(1).filter(|_| !rule.contains(&format!("! {option} ")))
}

fn is_denial(rule: &str) -> bool {
    matches!(target_of(rule).split(' ').next(), Some("DROP" | "REJECT"))
}

/// Returns whether a rule of a built-in chain is where the firewall's default begins.
fn is_default(rule: &str) -> bool {
    let is_catch_all = is_denial(rule) && (rule.starts_with("-j ") || rule.starts_with("-m comment "));
    is_catch_all || ["ufw-after-", "ufw6-after-"].iter().any(|prefix| target_of(rule).starts_with(prefix))
}

/// Returns the rules with which the first accept chain leaves the containers' new connections to the host's rules.
pub(super) fn exemptions(bridges: &Bridges, family: Family) -> Vec<String> {
    let exempt = |bridge: &String| match family {
        _ if !bridges.kept_from_host.contains(bridge) => {
            format!("-i {bridge} -m addrtype ! --dst-type LOCAL -j RETURN")
        }
        // That rule did not keep them from the name servers that node-local DNS has replaced.
        Family::V4 => format!("! -d {DNS_ADDRESS}/32 -i {bridge} -j RETURN"),
        Family::V6 => format!("-i {bridge} -j RETURN"),
    };
    bridges.all.iter().map(exempt).collect()
}

/// Returns the chains that accept what `first` has exempted. `last_rules` go to the end of the last one.
pub(super) fn later_chains(listing: &Listing, bridges: &Bridges, first: &Chain, last_rules: Vec<String>) -> Vec<Chain> {
    let jump_before = |from, next: Option<&str>| Jump {
        from,
        matches: String::new(),
        position: Position::Before(next.map(str::to_owned)),
    };
    let is_exempted =
        |from: &&str| bridges.all.iter().any(|bridge| *from == "FORWARD" || bridges.kept_from_host.contains(bridge));
    let built_in: Vec<_> = first.jumps.iter().map(|jump| jump.from).filter(is_exempted).collect();
    if built_in.is_empty() {
        return Vec::new();
    }
    let accept = format!("{} -j ACCEPT", is_admitted());
    let before_default =
        |&from: &&'static str| jump_before(from, listing.rules(from).into_iter().find(|rule| is_default(rule)));
    let mut chains = vec![Chain {
        name: ACCEPT_LAST_CHAIN.into(),
        rules: [vec![accept], last_rules].concat(),
        jumps: built_in.iter().map(before_default).collect(),
    }];

    let isolation = listing.rules("FORWARD").into_iter().find(|rule| ISOLATION_CHAINS.contains(&target_of(rule)));
    if isolation.is_some() {
        let mut rules = vec![skip_others()];
        rules.extend(bridges.internal.iter().map(|bridge| format!("-i {bridge} -j RETURN")));
        rules.extend(bridges.all.iter().map(|bridge| format!("-o {bridge} -j ACCEPT")));
        chains.push(Chain { name: ACCEPT_LOCAL_CHAIN.into(), rules, jumps: vec![jump_before("FORWARD", isolation)] });
    }
    chains
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::firewall::accept;
    use crate::kernel::catalog::ACCEPT_CHAINS;
    use crate::kernel::keeper::restore_input;

    fn jump_changes(forward: &[&str]) -> Vec<String> {
        let listing = Listing(forward.iter().map(|rule| format!("-A FORWARD {rule}")).collect::<Vec<_>>().join("\n"));
        let first = accept::chain(&listing, &accept::BUILT_IN, "KUBE", Vec::new(), Vec::new()).unwrap();
        let mut chains = later_chains(&listing, &Bridges::new(["docker0".into()], ""), &first, Vec::new());
        chains.push(first);
        let input = restore_input(&ACCEPT_CHAINS, &listing, &chains);
        input.lines().filter(|line| line.contains(" FORWARD ")).map(str::to_owned).collect()
    }

    #[test]
    fn overrides_only_the_isolation_and_the_default() {
        let [first, local, last] = ["-j FAIRLEAD-ACCEPT", "-j FAIRLEAD-ACCEPT-LOCAL", "-j FAIRLEAD-ACCEPT-LAST"];
        let [user, isolation, denial] = ["-j DOCKER-USER", "-j DOCKER-FORWARD", "-i docker0 -j DROP"];
        assert_eq!(
            jump_changes(&[user, isolation, denial, "-j REJECT --reject-with icmp-host-prohibited"]),
            [format!("-I FORWARD {first}"), format!("-I FORWARD 3 {local}"), format!("-I FORWARD 6 {last}")]
        );
        assert!(jump_changes(&[first, user, local, isolation, last]).is_empty());
        assert_eq!(jump_changes(&[first, last, denial]), [format!("-D FORWARD {last}"), format!("-A FORWARD {last}")]);
    }

    #[test]
    fn reads_the_bridges_from_the_rules_of_docker() {
        let rules =
            "-A X -i front ! -o front -j Y\n-A X ! -d 172.31.0.0/24 -i back -j DROP\n-A X -i front -o front -j DROP";
        let bridges = Bridges::new([], rules);
        assert_eq!(Vec::from_iter(bridges.all), ["back", "front"]);
        assert_eq!(Vec::from_iter(bridges.internal), ["back"]);
    }
}
