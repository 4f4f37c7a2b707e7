//! Decides which hosts of the node's `host_table` are silent or dead.
//!
//! Kernels reply to the pings, so a stopped or overloaded agent looks alive. `ring`
//! chooses the hosts that every node watches, with one `host` each, and `named` adds those that the servers name.
//! `blocked` recognizes hosts that are up but drop echo requests, and [`check_host`] gives the leader this node's opinion.
//!
//! Invariant: a verdict affects only this node's own traffic. Only the leader's check removes endpoints everywhere, so a
//! node whose own link is down does no harm.

mod blocked;
mod check;
mod host;
mod memory;
mod named;
mod own_link;
pub(crate) mod ring;
#[cfg(test)]
mod simulation;

pub use check::check_host;
pub(crate) use memory::Memory;

use crate::cluster::server_link::ServerLink;
use crate::cluster::view::shared::SharedView;
use crate::cluster::view::subscription::Interest;
use crate::failover_timers::hosts::WATCH_INTERVAL;
use crate::host::conditions::{Reporter, is_examined};
use crate::packet::echo::EchoSockets;
use crate::runtime::timer::{EPOCH, Timer, next_beat};
use fairlead_proto::tasks::Tasks;
use fairlead_proto::view::NamespacedName;
use host::{Connection, Target};
use named::NamedHosts;
use ring::{Ring, Successor, Tick};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::host_monitor::*;

/// The addresses of the watched hosts that have stopped responding.
pub type SilentHosts = watch::Receiver<BTreeSet<IpAddr>>;

/// The monitor's optional inputs.
pub(crate) struct Options {
    /// Where blocked echo requests are reported.
    pub conditions: Reporter,
    pub memory: Option<Memory>,
    /// Without probes, the verdicts follow only the servers.
    pub sends_probes: bool,
}

/// Starts the monitor. Returns `None`, and logs why, if the agent may not send echo requests.
pub(crate) fn start_with(
    node_name: String,
    shared: Arc<SharedView>,
    link: ServerLink,
    mut options: Options,
    tasks: &mut Tasks,
    cancel: &CancellationToken,
) -> Option<SilentHosts> {
    if options.sends_probes
        && let Err(error) = EchoSockets::check_permission()
    {
        tracing::warn!(
            %error,
            "host monitoring is off because the agent cannot open an ICMP socket; a failure of this host is detected \
             only when its lease expires. Grant CAP_NET_RAW, or set --host-monitor off"
        );
        options.sends_probes = false;
    }
    let silent = watch::Sender::default();
    let receiver = options.sends_probes.then(|| silent.subscribe());
    let mut ring = Ring::new(shared.hosts().clone());
    if let Some(memory) = options.memory.as_ref().filter(|_| options.sends_probes) {
        ring.remembered.clone_from(&memory.addresses);
        ring.set_successors(shared.with_view(|view| ring::successors(&view.nodes, &node_name)));
        // The first rules must already avoid what the last run avoided.
        shared.hosts().publish(ring.verdicts());
    }
    let monitor = Monitor { node_name, shared, link, options, silent };
    let cancel = cancel.clone();
    tasks.spawn_infallible("host monitor", async move {
        cancel.run_until_cancelled(monitor.run(ring)).await;
    });
    receiver
}

/// Does the IO for a [`Ring`].
struct Monitor {
    node_name: String,
    shared: Arc<SharedView>,
    /// Carries suspicions to the servers.
    link: ServerLink,
    options: Options,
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
    async fn run(mut self, mut ring: Ring) {
        let mut named = NamedHosts::default();
        let mut connections: JoinSet<FinishedConnection> = JoinSet::new();
        let nodes = self.shared.follow(Interest::Nodes);
        let host_report = self.options.conditions.subscribe();
        let mut published_condition = None;
        let mut timer = Timer::new();
        let monitored_hosts = metrics::gauge!("fairlead_agent_monitored_hosts");
        // The counter appears, as zero, before the first suspicion.
        metrics::counter!("fairlead_agent_host_suspicions_total").increment(0);
        loop {
            nodes.take(|view, changes| {
                if self.options.sends_probes && (changes.all || changes.nodes) {
                    ring.set_successors(ring::successors(&view.nodes, &self.node_name));
                    ring.set_witnesses(ring::witnesses(&view.nodes, &self.node_name));
                }
            });
            // These tasks are never aborted, so one without a result has panicked, which the panic hook reports.
            while let Some(Ok(finished)) = connections.try_join_next() {
                ring.finish_connection(&finished.successor, finished.result);
            }
            let tick = self.tick(&mut ring, &mut named);
            if let Some(memory) = &mut self.options.memory {
                memory.save(ring.expected_to_reply());
            }
            self.report(&tick);
            for (successor, target) in tick.connections {
                connections.spawn(self.connect(successor, target));
            }

            let condition = blocked::condition(&ring.blocked());
            let has_changed = self.options.sends_probes && published_condition.as_ref() != Some(&condition);
            // A report with only this condition would replace the last run's before the host has been examined.
            if has_changed && is_examined(&host_report.borrow()) {
                self.options.conditions.set_conditions(vec![condition.clone()]);
                published_condition = Some(condition);
            }
            let responding = u32::try_from(ring.responding()).unwrap_or(u32::MAX);
            monitored_hosts.set(responding);

            // The next tick is on the agent's common beat, at least half a delay away.
            let delay = if ring.is_calm() { crate::runtime::overload::stretch(tick.delay) } else { tick.delay };
            timer.sleep_until(next_beat(Instant::now() + delay / 2, delay)).await;
        }
    }

    /// Takes the replies and the servers' word, sends the probes that are due, and publishes the verdicts.
    fn tick(&self, ring: &mut Ring, named: &mut NamedHosts) -> Tick {
        let table = self.shared.hosts();
        self.shared.pinger.receive();
        let now = EPOCH.elapsed();
        let (server, mut unreachable, refuted) = {
            let mut word = table.servers_word();
            (word.server, word.unreachable.clone(), std::mem::take(&mut word.refuted))
        };
        // A host that returns gets the view in which it is unreachable.
        unreachable.remove(&self.node_name);
        named.set_unreachable(unreachable, |node| self.address_to_ping(node), now);
        ring.follow_servers(*self.link.connected().borrow(), &refuted, now);
        ring.overload_factor = crate::runtime::overload::factor();
        ring.patience = self.shared.patience();

        let mut tick = ring.tick(now);
        tick.probes.extend(named.tick(table, server, now));
        if server.is_some() {
            tick.delay = tick.delay.min(WATCH_INTERVAL);
        }
        self.shared.pinger.send(&tick.probes);

        let mut verdicts = ring.verdicts();
        verdicts.dead.extend(named.dead(table, now));
        if verdicts.is_without_servers && !verdicts.silent.is_empty() {
            verdicts.ready_pods = self.recovered_pods();
        }
        table.publish(verdicts);
        let addresses = &ring.silent_addresses() | &named.silent_servers;
        self.silent.send_if_modified(|published| std::mem::replace(published, addresses) != *published);
        tick
    }

    /// Returns the pods that pass their probes, although the view says otherwise.
    fn recovered_pods(&self) -> BTreeSet<NamespacedName> {
        let mut pods = self.shared.pod_reports.ready_pods();
        self.shared.with_view(|view| pods.retain(|name| view.pods.get(name).is_some_and(|pod| !pod.is_ready())));
        pods
    }

    fn address_to_ping(&self, node: &str) -> Option<IpAddr> {
        let address = self.shared.with_view(|view| view.nodes.get(node)?.addresses.first()?.parse().ok());
        address.filter(|_| self.options.sends_probes)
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
