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
pub(crate) mod icmp;
pub(crate) mod ring;
mod server_ping;
#[cfg(test)]
mod simulation;

pub use check::check_host;
pub(crate) use icmp::EchoSockets;
pub(crate) use ring::Echo;
pub(crate) use server_ping::ServerPing;

use crate::host::conditions::{Reporter, is_examined};
use crate::server_link::ServerLink;
use crate::timer::{Timer, next_beat};
use crate::view::shared::SharedView;
use crate::view::subscription::Interest;
use fairlead_proto::tasks::Tasks;
use host::Connection;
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
    let (monitor, cancel) = (Monitor { node_name, shared, link, conditions, silent }, cancel.clone());
    tasks.spawn_infallible("host monitor", async move {
        cancel.run_until_cancelled(monitor.run()).await;
    });
    Some(receiver)
}

struct Monitor {
    node_name: String,
    shared: Arc<SharedView>,
    link: ServerLink,
    conditions: Reporter,
    silent: watch::Sender<BTreeSet<IpAddr>>,
}

impl Monitor {
    async fn run(self) {
        let mut ring = Ring::default();
        let mut sockets = EchoSockets::new();
        let nodes = self.shared.follow(Interest::Nodes);
        let responding = metrics::gauge!("fairlead_agent_monitored_hosts");
        metrics::counter!("fairlead_agent_host_suspicions_total").increment(0);
        let (mut connections, report, mut published) = (JoinSet::new(), self.conditions.subscribe(), None);
        let mut timer = Timer::new();
        loop {
            nodes.take(|view, changes| {
                if changes.all || changes.nodes {
                    ring.set_successors(ring::successors(&view.nodes, &self.node_name));
                }
            });
            while let Some(Ok((successor, result))) = connections.try_join_next() {
                ring.finish_connection(&successor, result);
            }
            let tick = ring.tick(&sockets.receive());
            for probe in &tick.probes {
                // A host that cannot be sent to is as useless to this node as one that does not reply.
                let _ = sockets.send(*probe);
            }
            let silent = ring.silent_addresses();
            self.silent.send_if_modified(|old| std::mem::replace(old, silent.clone()) != silent);
            self.report(&tick);
            for successor in tick.connections {
                connections.spawn(self.connect(successor));
            }
            let condition = blocked::condition(&ring.blocked());
            // A report with only this condition would replace the last run's before the host has been examined.
            if published.as_ref() != Some(&condition) && is_examined(&report.borrow()) {
                self.conditions.set_conditions(vec![published.insert(condition).clone()]);
            }
            responding.set(u32::try_from(ring.responding()).unwrap_or(u32::MAX));
            // The ring's clock is right on average, because no beat is used twice.
            timer.sleep_until(next_beat(Instant::now() + tick.delay / 2, tick.delay)).await;
        }
    }

    fn connect(&self, successor: Successor) -> impl Future<Output = (Successor, Connection)> + use<> {
        let endpoints = self.shared.with_view(|view| {
            blocked::endpoints_at(view.services.values().map(|service| &service.endpoints), &successor.addresses)
        });
        async move {
            let result = blocked::connect(successor.primary, endpoints).await;
            (successor, result)
        }
    }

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
