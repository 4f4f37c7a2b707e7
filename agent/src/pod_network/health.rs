//! Measures the network with echo requests to other nodes' addresses in it, small and of full size.
//!
//! Each round tests the next nodes in turn, and those that failed before. A node whose host does not answer outside the
//! network either is not counted.

use super::plan::{Plan, Tunnel, is_same_family};
use crate::echo::{Echo, EchoSockets};
use crate::host::conditions::{failing, without_fix};
use fairlead_proto::model::pod_network::CONDITION;
use fairlead_proto::v1::{HostCondition, HostConditionState as State};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The number of nodes that a round tests in turn.
const NODES_PER_ROUND: usize = 2;
/// The maximum number of nodes that a round tests in addition, because they failed before.
const MAX_RETESTED: usize = 8;
/// A path counts as broken after this many failures in a row.
const FAILURES: u32 = 3;
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SMALL_BYTES: usize = 64;
/// The sequence numbers that tell the replies to the two sizes apart.
const SMALL_SEQUENCE: u16 = 0;
const FULL_SIZE_SEQUENCE: u16 = 1;

/// What a test of one node showed. Of several, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    /// A packet of full size is answered.
    Passed,
    /// Not even its host answers.
    Silent,
    /// Only a small packet is answered.
    FullSizeLost,
    /// The node answers, but not at this address in the network.
    Blocked,
}

/// The results so far.
#[derive(Default)]
pub(super) struct Health {
    /// The node after which the next round continues.
    cursor: Option<String>,
    /// The nodes whose last test failed.
    failures: BTreeMap<String, Failure>,
    /// The tests in a row that no host has answered, or `None` if none has passed yet.
    silent_since_pass: Option<usize>,
}

/// The failed tests of one node.
struct Failure {
    latest: Outcome,
    in_a_row: u32,
}

/// The addresses at which a node is tested.
struct Target {
    name: String,
    /// Its address outside the network.
    host: Option<IpAddr>,
    /// The first address of each of its ranges, which its tunnel device has.
    pod_addresses: Vec<IpAddr>,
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
        names.into_iter().collect()
    }

    /// Records the outcome of a test of the node `name`.
    pub fn record(&mut self, name: String, outcome: Outcome) {
        // Silence ends a series of failures too: a host that is down says nothing about the network.
        let earlier = self.failures.remove(&name);
        match outcome {
            Outcome::Passed => self.silent_since_pass = Some(0),
            Outcome::Silent => {
                if let Some(count) = &mut self.silent_since_pass {
                    *count += 1;
                }
            }
            Outcome::FullSizeLost | Outcome::Blocked => {
                let in_a_row = earlier.map_or(1, |failure| failure.in_a_row.saturating_add(1));
                self.failures.insert(name, Failure { latest: outcome, in_a_row });
            }
        }
    }

    /// Returns whether the next round should follow soon.
    pub fn is_in_doubt(&self) -> bool {
        self.silent_since_pass.is_none() || !self.failures.is_empty()
    }

    /// Sums up the results. It reports success only if a packet has passed.
    pub fn condition(&self, plan: &Plan) -> HostCondition {
        for (name, failure) in &self.failures {
            if failure.in_a_row >= FAILURES {
                return broken_path(plan, name, failure.latest);
            }
        }
        if plan.peers.is_empty() {
            return without_fix(CONDITION, State::Ok, "Alone", "the pod network has no other node");
        }
        // A pass expires once every other node has been silent several times since.
        let max_silent = plan.peers.len() * FAILURES as usize;
        let is_verified = self.silent_since_pass.is_some_and(|silent| silent < max_silent);
        if is_verified {
            let bytes = plan.tunnel_mtu();
            let message = format!("packets of {bytes} bytes reach other nodes by {}", describe_transport(plan));
            return without_fix(CONDITION, State::Ok, "ProbesPass", &message);
        }
        let message = "no other node has answered in the pod network";
        HostCondition { fix: open_port_advice(plan), ..without_fix(CONDITION, State::Unknown, "NotTested", message) }
    }
}

/// Returns the condition for a node whose tests keep failing.
fn broken_path(plan: &Plan, name: &str, outcome: Outcome) -> HostCondition {
    if outcome == Outcome::FullSizeLost {
        let bytes = plan.tunnel_mtu();
        let message = format!(
            "small packets reach the pods of node {name}, but those of {bytes} bytes are lost, so downloads stall"
        );
        let fix = "fairlead network enable --mtu BYTES, with the MTU of the path between the hosts";
        return failing(CONDITION, "FullSizeLost", &message, fix);
    }
    let message = format!("the host of node {name} answers, but its pod range does not");
    let open_port = open_port_advice(plan);
    let fix = format!(
        "{open_port}; if the network drops packets from pod addresses, run `fairlead network enable --transport vxlan`"
    );
    failing(CONDITION, "Unreachable", &message, &fix)
}

fn open_port_advice(plan: &Plan) -> String {
    format!("allow UDP port {} between the nodes in every firewall", plan.tunnel.port())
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

/// Tests these nodes from the calling thread's network namespace. Blocks for up to a second.
pub(super) fn test(plan: &Plan, names: Vec<String>) -> Vec<(String, Outcome)> {
    let targets: Vec<Target> = names.into_iter().map(|name| Target::new(plan, name)).collect();
    let mut sockets = EchoSockets::new();
    for target in &targets {
        target.send_requests(&mut sockets, plan.tunnel_mtu() as usize);
    }

    // The other replies only explain a lost packet of full size, so nothing waits for them alone.
    let deadline = Instant::now() + REPLY_TIMEOUT;
    let mut replies = Vec::new();
    while Instant::now() < deadline {
        if targets.iter().all(|target| target.has_all_full_size_replies(&replies)) {
            break;
        }
        std::thread::sleep(POLL_INTERVAL);
        replies.extend(sockets.receive());
    }

    let mut outcomes = Vec::new();
    for target in targets {
        let outcome = target.outcome(&replies);
        outcomes.push((target.name, outcome));
    }
    outcomes
}

impl Target {
    fn new(plan: &Plan, name: String) -> Self {
        let Some(peer) = plan.peers.get(&name) else {
            return Self { name, host: None, pod_addresses: Vec::new() };
        };
        let mut pod_addresses = Vec::new();
        for cidr in &peer.cidrs {
            // A family that this node lacks has no source address.
            if plan.cidrs.iter().any(|own| is_same_family(own.addr(), cidr.addr())) {
                pod_addresses.push(cidr.network());
            }
        }
        Self { name, host: peer.address, pod_addresses }
    }

    fn send_requests(&self, sockets: &mut EchoSockets, full_bytes: usize) {
        let mut send = |echo, bytes| {
            // A packet that cannot be sent is a packet lost.
            let _ = sockets.send_padded(echo, bytes);
        };
        for ip in &self.pod_addresses {
            send(small_echo(*ip), SMALL_BYTES);
            send(full_size_echo(*ip), full_bytes);
        }
        if let Some(ip) = self.host {
            send(small_echo(ip), SMALL_BYTES);
        }
    }

    fn has_all_full_size_replies(&self, replies: &[Echo]) -> bool {
        self.pod_addresses.iter().all(|ip| replies.contains(&full_size_echo(*ip)))
    }

    /// Returns the greatest outcome among the node's addresses in the network.
    fn outcome(&self, replies: &[Echo]) -> Outcome {
        let answers_small = |ip: &IpAddr| replies.contains(&small_echo(*ip));
        let is_up = self.host.as_ref().is_some_and(answers_small) || self.pod_addresses.iter().any(answers_small);
        let outcome_at = |ip: &IpAddr| {
            if replies.contains(&full_size_echo(*ip)) {
                Outcome::Passed
            } else if answers_small(ip) {
                Outcome::FullSizeLost
            } else if is_up {
                Outcome::Blocked
            } else {
                Outcome::Silent
            }
        };
        self.pod_addresses.iter().map(outcome_at).max().unwrap_or(Outcome::Silent)
    }
}

fn small_echo(address: IpAddr) -> Echo {
    Echo { address, sequence: SMALL_SEQUENCE }
}

fn full_size_echo(address: IpAddr) -> Echo {
    Echo { address, sequence: FULL_SIZE_SEQUENCE }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_network::plan::tests::plan_for;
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
            "FullSizeLost"
        );
        assert_eq!(reason_after(1, |_| Outcome::Passed), "ProbesPass");
        assert_eq!(reason_after(5, |_| Outcome::Silent), "NotTested");
    }
}
