//! Black-box consistency tests in the style of Jepsen. The harness runs the real binary in network namespaces, injects
//! faults, and checks what clients, watchers, agents, kernels and DNS observed against Fairlead's guarantees.
//!
//! - [`scenario`] selects the faults, [`setup`] creates the initial state, and [`run`] drives a run.
//! - [`hosts`] and [`cluster`] manage the namespaces and processes; [`certificates`] bootstraps TLS as an operator
//!   would, and `distance` delays the packets between servers.
//! - [`workload`] holds the clients, [`nemesis`] injects faults, and [`disk`] is a file system that simulates power
//!   loss.
//! - [`checker`] and [`validate`] evaluate the recorded observations. Both are pure.
//! - `models` (tests only) holds small protocol models that are checked exhaustively.
//! - `simulation` (tests only) runs a cluster deterministically on one thread with a simulated clock.

pub mod certificates;
pub mod checker;
pub mod client;
pub mod cluster;
#[cfg(not(without_compat))]
mod compat;
mod detection;
pub mod disk;
mod distance;
pub mod edn;
pub mod history;
pub mod hosts;
#[cfg(test)]
mod models;
pub mod mutants;
pub mod nemesis;
pub mod random;
pub mod report;
mod retry;
pub mod run;
pub mod scenario;
pub mod setup;
#[cfg(test)]
mod simulation;
pub mod validate;
pub mod workload;
