//! Whether services are reached from this node: connections and questions that the servers ask for, made by the agent.
//!
//! `plan` says what to try and what should come of it, by the node's own view; `dial` tries; `judge` compares; `dns` is the
//! bytes of a question. `backlog` finds local endpoints that accept nothing. All but that and `dial` are pure.
//! Only addresses of services are dialled, and only questions about them asked.

mod backlog;
pub mod dial;
pub mod dns;
pub mod judge;
pub mod plan;

#[doc(hidden)]
pub use crate::compat::answer;

use crate::inspect::Inspect;
use crate::kernel::linux::in_namespace;
use crate::plan::service::Protocol;
use crate::plan::trace::Packet;
use fairlead_proto::v1::ReachAnswer;
use judge::judge;
use plan::{Attempt, By, Expect, Outcome, Seen, Task};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

const STALLED: &str = "listens but accepts no connections: its process hangs, or it is a published port whose container \
                       the agent does not know (see --container-socket)";

/// Tries what was planned, and says how much was left out; blocks, for less than 4 s.
///
/// # Errors
/// What kept it from trying anything.
pub fn test(
    (attempts, left_out): (Vec<Attempt>, u32),
    node_ips: &[IpAddr],
    inspect: &dyn Inspect,
    namespace: Option<&Path>,
) -> Result<ReachAnswer, String> {
    let packets: Vec<Packet> = attempts.iter().filter_map(Attempt::packet).cloned().collect();
    let ways = match packets.is_empty() {
        true => Vec::new(),
        false => inspect.trace(&packets).map_err(|error| error.to_string())?.1,
    };
    let mut ways = ways.into_iter();
    let tried = dial::all(&attempts, namespace)?;
    let local: BTreeSet<SocketAddr> =
        attempts.iter().flat_map(tcp_endpoints).filter(|at| node_ips.contains(&at.ip())).collect();
    let stalled = in_namespace(namespace, || backlog::stalled(&local)).map_err(|error| error.to_string())?;
    let results = attempts.iter().zip(tried).map(|(attempt, (seen, took_us))| {
        let seen = match &attempt.task {
            Task::Follow { .. } => ways.next().map_or(Seen::Nothing, |ways| Seen::Followed(ways.kernel.ends)),
            _ => match tcp_endpoints(attempt).find(|endpoint| stalled.contains(endpoint)) {
                Some(endpoint) => Seen::Dialled(Outcome::Failed(format!("{endpoint} {STALLED}")), By::Unknown),
                None => seen,
            },
        };
        judge(attempt, &seen, took_us)
    });
    Ok(ReachAnswer { results: results.collect(), left_out })
}

/// The endpoints that a TCP connection of this attempt may reach.
fn tcp_endpoints(attempt: &Attempt) -> impl Iterator<Item = SocketAddr> {
    let endpoints = match (&attempt.task, &attempt.expect) {
        (Task::Dial { protocol: Protocol::Tcp, .. }, Expect::Reaches(endpoints)) => Some(endpoints),
        _ => None,
    };
    endpoints.into_iter().flatten().copied()
}
