//! Notices within a fraction of a second that another node's host has died.
//!
//! `ring` decides which hosts to ping over `icmp`. Their kernels reply, so a stopped or overloaded agent looks alive.
//! `host` holds what is known about each, and `blocked` recognizes those that are up but drop echo requests.
//! [`check_host`] gives the leader this node's opinion of a suspected host.
//!
//! Invariant: a suspicion removes nothing. Only the leader's check can, so a node whose own link is down does no harm.

mod blocked;
mod check;
mod host;
mod own_link;
pub(crate) mod ring;
mod server_ping;
#[cfg(test)]
mod simulation;

pub(crate) use crate::echo::EchoSockets;
pub use check::check_host;
pub(crate) use ring::Echo;
pub(crate) use server_ping::ServerPing;

use crate::host::conditions::{Reporter, is_examined};
use crate::server_link::ServerLink;
use crate::timer::{Timer, next_beat};
use crate::view::shared::SharedView;
use crate::view::subscription::Interest;
use fairlead_proto::tasks::Tasks;
use host::{Connection, Target};
use ring::{Ring, Successor, Tick};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// The addresses of the watched hosts that have stopped responding.
pub type SilentHosts = watch::Receiver<BTreeSet<IpAddr>>;

/// Starts the monitor. Returns `None`, and logs why, if the agent may not send echo requests.
pub fn start(
    node_name: String,
    shared: Arc<SharedView>,
    link: ServerLink,
    tasks: &mut Tasks,
    cancel: &CancellationToken,
) -> Option<SilentHosts> {
    start_with_conditions(node_name, shared, link, Reporter::default(), tasks, cancel)
}

/// Like [`start`], and reports blocked echo requests to `conditions`.
pub(crate) fn start_with_conditions(
    node_name: String,
    shared: Arc<SharedView>,
    link: ServerLink,
    conditions: Reporter,
    tasks: &mut Tasks,
    cancel: &CancellationToken,
) -> Option<SilentHosts> {
    if let Err(error) = EchoSockets::check_permission() {
        tracing::warn!(
            %error,
            "host monitoring is off because the agent cannot open an ICMP socket; a failure of this host is detected \
             only when its lease expires. Grant CAP_NET_RAW, or set --host-monitor off"
        );
        return None;
    }
    let (silent, receiver) = watch::channel(BTreeSet::new());
    let monitor = Monitor { node_name, shared, link, conditions, silent };
    let cancel = cancel.clone();
    tasks.spawn_infallible("host monitor", async move {
        cancel.run_until_cancelled(monitor.run()).await;
    });
    Some(receiver)
}

/// Does the IO for a [`Ring`].
struct Monitor {
    node_name: String,
    shared: Arc<SharedView>,
    /// Carries suspicions to the servers.
    link: ServerLink,
    conditions: Reporter,
    /// The sender of [`SilentHosts`].
    silent: watch::Sender<BTreeSet<IpAddr>>,
}

/// The result of connecting to a successor.
struct FinishedConnection {
    successor: Successor,
    result: Connection,
}

impl Monitor {
    /// Ticks the ring for ever. Nothing but the timer wakes the loop, so each tick collects what has happened since.
    async fn run(self) {
        let mut ring = Ring::default();
        let mut sockets = EchoSockets::new();
        let mut connections: JoinSet<FinishedConnection> = JoinSet::new();
        let nodes = self.shared.follow(Interest::Nodes);
        let host_report = self.conditions.subscribe();
        let mut published_condition = None;
        let mut timer = Timer::new();
        let monitored_hosts = metrics::gauge!("fairlead_agent_monitored_hosts");
        // The counter appears, as zero, before the first suspicion.
        metrics::counter!("fairlead_agent_host_suspicions_total").increment(0);
        loop {
            nodes.take(|view, changes| {
                if changes.all || changes.nodes {
                    ring.set_successors(ring::successors(&view.nodes, &self.node_name));
                    ring.set_witnesses(ring::witnesses(&view.nodes, &self.node_name));
                }
            });
            // These tasks are never aborted, so one without a result has panicked, which the panic hook reports.
            while let Some(Ok(finished)) = connections.try_join_next() {
                ring.finish_connection(&finished.successor, finished.result);
            }
            let replies = sockets.receive();
            let tick = ring.tick(&replies);

            for &probe in &tick.probes {
                // A host that cannot be sent to is as useless to this node as one that does not reply.
                let _ = sockets.send(probe);
            }
            self.publish_silent(ring.silent_addresses());
            self.report(&tick);
            for (successor, target) in tick.connections {
                connections.spawn(self.connect(successor, target));
            }

            let condition = blocked::condition(&ring.blocked());
            let has_changed = published_condition.as_ref() != Some(&condition);
            // A report with only this condition would replace the last run's before the host has been examined.
            if has_changed && is_examined(&host_report.borrow()) {
                self.conditions.set_conditions(vec![condition.clone()]);
                published_condition = Some(condition);
            }
            let responding = u32::try_from(ring.responding()).unwrap_or(u32::MAX);
            monitored_hosts.set(responding);

            // The next tick is on the agent's common beat, at least half a delay away. The ring's clock is right on
            // average, because no beat is used twice.
            let delay = if ring.is_calm() { crate::overload::stretch(tick.delay) } else { tick.delay };
            timer.sleep_until(next_beat(Instant::now() + delay / 2, delay)).await;
        }
    }

    /// Updates [`SilentHosts`], and wakes its receivers only if it changes.
    fn publish_silent(&self, addresses: BTreeSet<IpAddr>) {
        self.silent.send_if_modified(|published| {
            if *published == addresses {
                return false;
            }
            *published = addresses;
            true
        });
    }

    /// Returns a future that connects to the host of `successor`.
    fn connect(&self, successor: Successor, target: Target) -> impl Future<Output = FinishedConnection> + use<> {
        let endpoints = match target {
            Target::ClosedPort => Vec::new(),
            Target::Endpoints => {
                self.shared.with_view(|view| blocked::endpoints_at(view.services.values(), &successor.addresses))
            }
        };
        async move {
            let result = match target {
                Target::ClosedPort => blocked::connect_to_closed_port(successor.primary).await,
                Target::Endpoints => blocked::connect_to_each(endpoints).await,
            };
            FinishedConnection { successor, result }
        }
    }

    /// Sends the suspicions of a tick to the servers, and logs the start and the end of each silence.
    fn report(&self, tick: &Tick) {
        for suspicion in &tick.suspicions {
            if suspicion.is_new {
                metrics::counter!("fairlead_agent_host_suspicions_total").increment(1);
                tracing::info!(node = suspicion.node, "a host stopped responding; asking the leader to check it");
            }
            self.link.suspect_host(&suspicion.node, Some(suspicion.rtt));
        }
        for node in &tick.recovered {
            tracing::info!(node, "a host responds again");
        }
    }
}
