//! Chooses the nodes that a round tests, and sums up the results of many rounds. Pure.
//!
//! Each round tests the next nodes in turn, and those that failed before. A node whose host does not answer outside the
//! network either is not counted.

use super::prober::{OUTSIDE, OUTSIDE_PORT};
use super::round::{Results, Way};
use super::transport::Outcome;
use crate::host::conditions::{failing, without_fix};
use crate::plan::Family;
use crate::pods::network::plan::{Plan, Tunnel};
use fairlead_proto::model::pod_network::{CONDITION, ISOLATED_REASONS, PEER_REASON};
use fairlead_proto::v1::{HostCondition, HostConditionState as State};
use std::collections::{BTreeMap, BTreeSet};

/// The number of nodes that a round tests in turn.
const NODES_PER_ROUND: usize = 2;
/// The maximum number of nodes that a round tests in addition, because they failed before.
const MAX_RETESTED: usize = 8;
/// A path counts as broken after this many failures in a row.
const FAILURES: u32 = 3;
/// The same for another node's station. That node needs a round of its own to notice that the fault is with it.
const STATION_FAILURES: u32 = 6;

/// The results so far.
#[derive(Default)]
pub(super) struct Health {
    /// The node after which the next round continues.
    cursor: Option<String>,
    /// The nodes whose last test failed.
    failures: BTreeMap<String, Failure>,
    /// The nodes that have passed since the latest of these began to fail.
    passing: BTreeSet<String>,
    /// The nodes that responded to the last round's requests for a call.
    witnesses: Vec<String>,
    /// The ways of containers that the last round tested, with the number of their failures in a row.
    ways: BTreeMap<(Way, Family), u32>,
    /// Whether the host table has every other node as silent.
    pub are_all_hosts_silent: bool,
    /// The tests in a row that no host has answered, or `None` if none has passed yet.
    silent_since_pass: Option<usize>,
}

/// The failed tests of one node.
struct Failure {
    latest: Outcome,
    in_a_row: u32,
}

impl Health {
    /// Returns the nodes to test next. The first round starts after `own`, so that nodes do not all test the same ones.
    pub fn next_nodes(&mut self, plan: &Plan, own: &str) -> Vec<String> {
        self.failures.retain(|name, _| plan.peers.contains_key(name));

        // The names form a ring, which wraps around after the last.
        let cursor = self.cursor.as_deref().unwrap_or(own);
        let later = plan.peers.keys().filter(|name| name.as_str() > cursor);
        let earlier = plan.peers.keys().filter(|name| name.as_str() <= cursor);
        let in_turn: Vec<String> = later.chain(earlier).take(NODES_PER_ROUND).cloned().collect();
        self.cursor = in_turn.last().cloned();

        let mut names = BTreeSet::from_iter(in_turn);
        names.extend(self.failures.keys().take(MAX_RETESTED).cloned());
        // Not every node can test a way, and one that is not tested counts as working again.
        if self.has_own_failure() {
            names.extend(self.witnesses.iter().take(NODES_PER_ROUND).cloned());
        }
        names.into_iter().collect()
    }

    /// Records the outcome of a test of the node `name`.
    pub fn record(&mut self, name: String, outcome: Outcome) {
        // Silence ends a series of failures too: a host that is down says nothing about the network.
        let earlier = self.failures.remove(&name);
        match outcome {
            Outcome::Passed => {
                self.silent_since_pass = Some(0);
                self.passing.insert(name);
            }
            Outcome::Silent => {
                if let Some(count) = &mut self.silent_since_pass {
                    *count += 1;
                }
            }
            Outcome::PodsLost | Outcome::FullSizeLost | Outcome::Blocked => {
                if earlier.is_none() {
                    self.passing.clear();
                }
                let in_a_row = earlier.map_or(1, |failure| failure.in_a_row.saturating_add(1));
                self.failures.insert(name, Failure { latest: outcome, in_a_row });
            }
        }
    }

    /// Records a round's tests from the station. `witnesses` are the nodes that took part.
    pub fn record_ways(&mut self, results: &Results, witnesses: Vec<String>) {
        let failures_so_far = |way| self.ways.get(way).copied().unwrap_or(0);
        let count = |way, has_passed: bool| if has_passed { 0 } else { failures_so_far(way).saturating_add(1) };
        self.ways = results.iter().map(|(way, has_passed)| (*way, count(way, *has_passed))).collect();
        self.witnesses = witnesses;
    }

    /// Returns whether the last round has found a way to or from this node's bridge closed.
    pub fn has_own_failure(&self) -> bool {
        self.ways.values().any(|failures| *failures > 0)
    }

    /// Returns whether the next round should follow soon.
    pub fn is_in_doubt(&self, plan: &Plan) -> bool {
        let is_untested = self.silent_since_pass.is_none() && !plan.peers.is_empty();
        is_untested || !self.failures.is_empty() || self.has_own_failure()
    }

    /// Sums up the results. It reports success only if a packet has passed.
    pub fn condition(&self, plan: &Plan) -> HostCondition {
        if let Some(((way, family), _)) = self.ways.iter().find(|(_, failures)| **failures >= FAILURES) {
            return broken_way(*way, *family);
        }
        let broken: Vec<_> = self.failures.iter().filter(|(_, failure)| failure.is_lasting()).collect();
        if let Some((name, failure)) = broken.first() {
            let is_isolated = self.failures.len() > self.passing.len();
            return broken_path(plan, name, failure.latest, is_isolated);
        }
        let of_containers = self.describe_ways();
        if plan.peers.is_empty() {
            return without_fix(
                CONDITION,
                State::Ok,
                "Alone",
                &format!("the pod network has no other node{of_containers}"),
            );
        }
        if self.are_all_hosts_silent && self.silent_since_pass != Some(0) {
            return without_fix(CONDITION, State::Ok, "Alone", &format!("no other node's host is up{of_containers}"));
        }
        // A pass expires once every other node has been silent several times since.
        let max_silent = plan.peers.len() * FAILURES as usize;
        let is_verified = self.silent_since_pass.is_some_and(|silent| silent < max_silent);
        if is_verified {
            let bytes = plan.tunnel_mtu();
            let message =
                format!("packets of {bytes} bytes reach other nodes by {}{of_containers}", describe_transport(plan));
            return without_fix(CONDITION, State::Ok, "ProbesPass", &message);
        }
        let message = "no other node has answered in the pod network";
        HostCondition { fix: open_port_advice(plan), ..without_fix(CONDITION, State::Unknown, "NotTested", message) }
    }

    /// Returns the end of a message that says whether probes from the bridge have been sent.
    fn describe_ways(&self) -> &'static str {
        if self.ways.is_empty() { "" } else { ", and probes from the containers' bridge pass" }
    }
}

impl Failure {
    fn is_lasting(&self) -> bool {
        self.in_a_row >= if self.latest == Outcome::PodsLost { STATION_FAILURES } else { FAILURES }
    }
}

/// Returns the condition for a way to or from this node's bridge whose tests keep failing.
fn broken_way(way: Way, family: Family) -> HostCondition {
    let (reason, what) = match way {
        Way::ToGateway => ("GatewayUnreachable", "containers get no answer from their gateway"),
        Way::ToOtherNodes => ("PodEgressBlocked", "containers do not reach other nodes, although this host does"),
        Way::FromOtherNodes => ("PodIngressBlocked", "other nodes reach this host, but not its containers"),
        Way::ToClusterIps => {
            ("ClusterIPsBlocked", "containers' connections to ClusterIPs do not get through this host")
        }
        Way::ToOutside => {
            ("OutboundBlocked", "containers' connections to outside networks do not get through this host")
        }
    };
    let (family, outside) = if family == Family::V4 { ("IPv4", OUTSIDE[0]) } else { ("IPv6", OUTSIDE[1]) };
    let mut fix =
        "on that host, look for the cause in `nft list ruleset`, `iptables-legacy-save`, `ip rule` and `tc filter`"
            .to_owned();
    if way == Way::ToOutside {
        fix = format!(
            "{fix}; the probe is addressed to TCP port {OUTSIDE_PORT} of {outside}; if that is blocked on purpose, set \
             outbound-probes = \"off\" in /etc/fairlead/agent.toml"
        );
    }
    failing(CONDITION, reason, &format!("in {family}, {what}"), &fix)
}

/// Returns the condition for a node whose tests keep failing. `is_isolated` is set if those of most nodes do.
///
/// The servers find the other node by the words "node NAME" in the message.
fn broken_path(plan: &Plan, name: &str, outcome: Outcome, is_isolated: bool) -> HostCondition {
    let [unreachable, full_size_lost] = if is_isolated { ISOLATED_REASONS } else { [PEER_REASON; 2] };
    let other_transport = if plan.has_direct_routes() {
        "; if the network drops packets from pod addresses, run `fairlead network enable --transport vxlan`"
    } else {
        ""
    };
    match outcome {
        Outcome::FullSizeLost => {
            let mtu = plan.path_mtu;
            let message = format!(
                "small packets reach the pods of node {name}, but large ones are lost, so downloads stall; this node has \
                 the MTU {mtu}"
            );
            let fix = "fairlead network enable --mtu BYTES, with the MTU of the path between the hosts";
            failing(CONDITION, full_size_lost, &message, fix)
        }
        Outcome::PodsLost => {
            let message = format!("node {name} answers, but containers here do not reach those there");
            failing(CONDITION, PEER_REASON, &message, &format!("examine both hosts' firewalls{other_transport}"))
        }
        _ => {
            let message = format!("the host of node {name} answers, but its pod range does not");
            failing(CONDITION, unreachable, &message, &format!("{}{other_transport}", open_port_advice(plan)))
        }
    }
}

fn open_port_advice(plan: &Plan) -> String {
    let for_nat = if plan.tunnel == Tunnel::WireGuard {
        "--wireguard-keepalive, and one of two such nodes --wireguard-endpoint"
    } else {
        "the transport wireguard"
    };
    format!(
        "allow UDP port {} between the nodes in every firewall, and the nodes' outgoing traffic to the pod range; a node \
         behind NAT needs {for_nat}",
        plan.tunnel.port()
    )
}

fn describe_transport(plan: &Plan) -> &'static str {
    if plan.tunnel == Tunnel::WireGuard {
        "WireGuard"
    } else if !plan.has_tunnel_routes() {
        "direct routes"
    } else if plan.has_direct_routes() {
        "direct routes and VXLAN"
    } else {
        "VXLAN"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::network::plan::tests::plan_for;
    use fairlead_proto::v1::PodTransport;

    #[test]
    fn only_measured_paths_count() {
        let plan =
            plan_for(PodTransport::Auto, &["10.0.0.1/24", "10.0.0.2/24", "10.0.0.3/24", "10.0.0.4/24"], |_, _| {});
        let mut health = Health::default();
        let mut reason_after = |rounds: usize, outcome: fn(&str) -> Outcome| {
            for _ in 0..rounds {
                for name in health.next_nodes(&plan, "n0") {
                    let outcome = outcome(&name);
                    health.record(name, outcome);
                }
            }
            health.condition(&plan).reason
        };
        assert_eq!(reason_after(3, |_| Outcome::Silent), "NotTested");
        assert_eq!(reason_after(9, |name| if name == "n1" { Outcome::Passed } else { Outcome::Silent }), "ProbesPass");
        assert_eq!(reason_after(2, |_| Outcome::Blocked), "ProbesPass");
        assert_eq!(
            reason_after(4, |name| if name == "n3" { Outcome::FullSizeLost } else { Outcome::Passed }),
            PEER_REASON
        );
        assert_eq!(reason_after(4, |_| Outcome::FullSizeLost), "FullSizeLost");
        assert_eq!(reason_after(1, |_| Outcome::Passed), "ProbesPass");
        assert_eq!(reason_after(5, |_| Outcome::Silent), "NotTested");
    }

    #[test]
    fn way_is_broken_after_three_failures_in_a_row() {
        let plan = plan_for(PodTransport::Auto, &["10.0.0.1/24"], |_, _| {});
        let mut health = Health::default();
        let reasons = [false, false, true, false, false, false, true].map(|has_passed| {
            health.record_ways(&[((Way::ToOutside, Family::V6), has_passed)].into(), Vec::new());
            health.condition(&plan).reason
        });
        assert_eq!(reasons, ["Alone", "Alone", "Alone", "Alone", "Alone", "OutboundBlocked", "Alone"]);
    }
}
