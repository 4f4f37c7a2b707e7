//! Checks the data plane contract without a kernel, by tracing every packet of the table through the planned rules.
//!
//! This shows that the tracer and the rule compiler agree with the table. The kernel tests cover real kernel behaviour.

use super::contract::{Client, Expected, Row, destination_address, node_facts, table};
use super::{requests, view};
use fairlead_agent::plan::trace::{self, Packet, PacketTrace, TraceOutcomes};
use fairlead_agent::plan::{Desired, DiffStyle, Family, Plane, compile};
use fairlead_proto::v1::{Endpoint, ServiceItem};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// Returns the state that an empty kernel would have after being programmed with `desired`.
pub fn simulate_programming<P: Plane>(desired: &Desired<P>) -> P::Observed {
    let mut observed = P::Observed::default();
    let ops = P::diff(&observed, desired, DiffStyle::Edit);
    P::replay(&mut observed, &ops);
    observed
}

/// Returns the Services of the contract table, with their endpoints.
pub fn services() -> Vec<(ServiceItem, Vec<Endpoint>)> {
    table().into_iter().map(|row| (row.item, row.endpoints)).collect()
}

/// Runs [`trace_cases`] against the rules that data plane `P` plans for the table's Services.
pub fn trace_planned_rules<P: Plane>() -> (Vec<String>, usize) {
    trace_observed_rules::<P>(&simulate_programming(&compile::<P>(&view(&services()), &node_facts())))
}

/// Runs [`trace_cases`] against an observed kernel state.
pub fn trace_observed_rules<P: Plane>(observed: &P::Observed) -> (Vec<String>, usize) {
    trace_cases(|packet| P::trace(observed, &node_facts(), std::slice::from_ref(packet)).remove(0))
}

/// Traces every packet of the table with `trace_packet`. Returns the failures and the number of cases.
pub fn trace_cases(trace_packet: impl Fn(&Packet) -> PacketTrace) -> (Vec<String>, usize) {
    let rows = table();
    let (mut failures, mut count) = (Vec::new(), 0);
    for (number, row) in (1..).zip(&rows) {
        for (from, to, expected) in &row.packets {
            for family in Family::ALL {
                count += 1;
                let packet = Packet {
                    source: client_address(*from, family),
                    destination: destination_address(number, *to, family).parse().unwrap(),
                    protocol: row.protocol,
                    remembered: None,
                };
                let traced = trace_packet(&packet);
                let mut passed = outcomes_match(&traced.ends, &expected_outcomes(row, *from, *expected, family));
                if let Expected::Sticky(pods) = expected {
                    for pod in *pods {
                        let remembered = Packet { remembered: Some(pod_address(row, *pod, family)), ..packet.clone() };
                        passed &= reached_endpoints(&trace_packet(&remembered).ends)
                            == [(pod_address(row, *pod, family), 100)];
                    }
                }
                if !passed || traced.steps.is_empty() {
                    failures
                        .push(format!("{} (s{number}): {packet:?}: expected {expected:?}, got {traced:#?}", row.name));
                }
            }
        }
    }
    (failures, count)
}

/// Returns the source address of a client.
pub fn client_address(from: Client, family: Family) -> IpAddr {
    let [v4, v6] = match from {
        Client::Pod1 => ["10.244.1.2", "fd00:244:1::2"],
        Client::Pod2 => ["10.244.2.2", "fd00:244:2::2"],
        Client::Node => ["192.0.2.1", "2001:db8::1"],
        Client::Outside => ["192.0.2.2", "2001:db8::2"],
    };
    if family == Family::V4 { v4 } else { v6 }.parse().unwrap()
}

fn pod_address(row: &Row, pod: u8, family: Family) -> SocketAddr {
    let address = if family == Family::V4 { format!("10.244.{pod}.2") } else { format!("fd00:244:{pod}::2") };
    SocketAddr::new(address.parse().unwrap(), requests::pod_port(row.protocol))
}

/// Returns the weight of a pod's endpoints.
fn weight(row: &Row, pod: u8) -> f64 {
    let node = format!("node{pod}");
    row.endpoints
        .iter()
        .find(|endpoint| endpoint.node_name == node)
        .and_then(|endpoint| endpoint.weight)
        .unwrap_or(1)
        .into()
}

/// Converts a case's expectation to trace outcomes with probabilities. Returns `None` for session affinity.
fn expected_outcomes(row: &Row, from: Client, expected: Expected, family: Family) -> Option<TraceOutcomes> {
    let balanced_over = |pods: &[u8], masqueraded: bool| {
        // Hairpin traffic is always masqueraded.
        let is_hairpin = |pod: u8| matches!((from, pod), (Client::Pod1, 1) | (Client::Pod2, 2));
        let reaches = |pod: u8| trace::TraceOutcome::Reaches {
            destination: pod_address(row, pod, family),
            masqueraded: masqueraded || is_hairpin(pod),
        };
        let total_weight: f64 = pods.iter().map(|pod| weight(row, *pod)).sum();
        pods.iter().map(|pod| (reaches(*pod), weight(row, *pod) / total_weight)).collect::<TraceOutcomes>()
    };
    match expected {
        Expected::SourcePreserved(pods) => Some(balanced_over(pods, false)),
        Expected::Masqueraded(pods) => Some(balanced_over(pods, true)),
        Expected::Sticky(_) => None,
        Expected::Refused => Some(TraceOutcomes::from([(trace::TraceOutcome::Rejected, 1.0)])),
        Expected::Dropped => Some(TraceOutcomes::from([(trace::TraceOutcome::Dropped, 1.0)])),
    }
}

/// Compares trace outcomes. If `expected` is `None`, the client's address decides, or two pods are equally likely.
fn outcomes_match(ends: &TraceOutcomes, expected: &Option<TraceOutcomes>) -> bool {
    match expected {
        Some(expected) => {
            ends.len() == expected.len()
                && ends.iter().zip(expected).all(|((end, share), (expected_end, expected_share))| {
                    end == expected_end && (share - expected_share).abs() < 1e-6
                })
        }
        None => matches!(reached_endpoints(ends)[..], [(_, 100)] | [(_, 50), (_, 50)]),
    }
}

/// Returns the endpoints reached, each with its probability in percent.
fn reached_endpoints(ends: &TraceOutcomes) -> Vec<(SocketAddr, u32)> {
    let mut shares = BTreeMap::<SocketAddr, f64>::new();
    for (end, share) in ends {
        if let trace::TraceOutcome::Reaches { destination, .. } = end {
            *shares.entry(*destination).or_default() += share;
        }
    }
    shares.into_iter().map(|(endpoint, share)| (endpoint, (share * 100.0).round() as u32)).collect()
}
