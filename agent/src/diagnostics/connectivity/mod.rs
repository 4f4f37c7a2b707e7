//! Connectivity tests: at a server's request, the agent checks that Services are reachable from this node.
//!
//! A test has three steps. Planning derives the [`Attempt`]s and their expected results from the node's view. Dialling
//! makes the connections and DNS queries. Evaluation compares each result with its expectation. The agent also checks
//! for local endpoints that listen but accept no connections. Only that check and dialling do I/O.
//!
//! The agent connects only to Service addresses, completes no TCP handshake, and sends DNS queries only about Services.

mod backlog;
pub mod dial;
pub mod dns;
pub mod evaluate;
pub mod plan;

use crate::diagnostics::inspect::Inspect;
use crate::kernel::linux::in_namespace;
use crate::plan::service::Protocol;
use crate::plan::trace::Packet;
use evaluate::evaluate;
use fairlead_proto::v1::ReachAnswer;
use plan::{Attempt, Expectation, Observation, Outcome, Responder, Task};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

const STALLED_MESSAGE: &str = "is listening but not accepting connections: its process is hung, or it is a published port of a container \
     that the agent has not discovered (see --container-socket)";

/// Runs the planned attempts and returns their results. `left_out`, the number of attempts that exceeded the limits, is
/// copied to the response. Blocks for less than 4 s.
///
/// # Errors
/// Returns an error if the test cannot run, for example because the kernel's rules cannot be read or the network
/// namespace cannot be entered.
pub fn run_attempts(
    (attempts, left_out): (Vec<Attempt>, u32),
    node_ips: &[IpAddr],
    inspect: &dyn Inspect,
    namespace: Option<&Path>,
) -> Result<ReachAnswer, String> {
    let packets: Vec<Packet> = attempts.iter().filter_map(Attempt::packet).cloned().collect();
    let traces = match packets.is_empty() {
        true => Vec::new(),
        false => inspect.trace(&packets).map_err(|error| error.to_string())?.1,
    };
    let mut traces = traces.into_iter();
    let observations = dial::run_all(&attempts, namespace)?;
    let local_endpoints: BTreeSet<SocketAddr> =
        attempts.iter().flat_map(tcp_endpoints).filter(|address| node_ips.contains(&address.ip())).collect();
    let stalled = in_namespace(namespace, || backlog::stalled(&local_endpoints)).map_err(|error| error.to_string())?;
    let results = attempts.iter().zip(observations).map(|(attempt, (observation, took_us))| {
        let observation = match &attempt.task {
            Task::Follow { .. } => {
                traces.next().map_or(Observation::Nothing, |trace| Observation::Followed(trace.kernel.ends))
            }
            _ => match tcp_endpoints(attempt).find(|endpoint| stalled.contains(endpoint)) {
                Some(endpoint) => {
                    Observation::Dialled(Outcome::Failed(format!("{endpoint} {STALLED_MESSAGE}")), Responder::Unknown)
                }
                None => observation,
            },
        };
        evaluate(attempt, &observation, took_us)
    });
    Ok(ReachAnswer { results: results.collect(), left_out })
}

/// Returns the endpoints that this attempt's TCP connection may reach.
fn tcp_endpoints(attempt: &Attempt) -> impl Iterator<Item = SocketAddr> {
    let endpoints = match (&attempt.task, &attempt.expect) {
        (Task::Dial { protocol: Protocol::Tcp, .. }, Expectation::Reaches(endpoints)) => Some(endpoints),
        _ => None,
    };
    endpoints.into_iter().flatten().copied()
}
