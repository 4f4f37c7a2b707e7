//! The loop that reads the kernel's counters: periodically, and for each request.

use super::callers::Callers;
use super::denied::DeniedConnections;
use super::history::History;
use super::prometheus;
use super::rules::{ATTEMPT_SETS, CounterSet, REPLY_SETS, Scope};
use super::services::Services;
use super::tables::{CounterTables, Installation};
use super::tally::{ANSWER_TIME, Counter, Counts, Flow, Handshake, TIMEOUT, Tally};
use crate::cluster::view::shared::{SharedView, Subscription};
use crate::cluster::view::subscription::Interest;
use crate::kernel::linux::{ConntrackSocket, NftSocket};
use crate::plan::host::OUTLIER_TABLE;
use crate::plan::{Family, NodeFacts};
use fairlead_proto::v1::{TrafficQuery, TrafficReport, UncountedNode};
use fairlead_proto::view::NamespacedName;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep_until;

/// The pause between two readings that nobody has asked for.
const IDLE_PAUSE: Pause = Pause { shortest: Duration::from_secs(10), per_cost: 500 };
/// The shortest such pause, if a tally needs a reading sooner.
const EVENT_PAUSE: Pause = Pause { shortest: ANSWER_TIME, per_cost: 300 };
/// A request within this pause is answered from the previous reading.
const REQUEST_PAUSE: Pause = Pause { shortest: Duration::from_millis(500), per_cost: 20 };
/// The longest pause, in which no counter can both count and expire.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// The shortest time between two looks at the changes of the view.
const VIEW_INTERVAL: Duration = Duration::from_secs(1);

/// A pause that grows with the time that a reading takes, so that large sets are read less often.
struct Pause {
    shortest: Duration,
    per_cost: u32,
}

/// What the counters need from the rest of the agent.
pub(crate) struct Context {
    /// The facts at startup.
    pub facts: NodeFacts,
    /// Network namespace of the rules, or `None` for the process's own.
    pub namespace: Option<PathBuf>,
    pub shared: Arc<SharedView>,
}

pub(super) enum Request {
    Metrics(oneshot::Sender<String>),
    Report(TrafficQuery, oneshot::Sender<TrafficReport>),
}

/// The state of the loop.
struct Reader {
    context: Context,
    changes: Subscription,
    tables: CounterTables,
    socket: Option<NftSocket>,
    /// The handle and the tally of each family's table.
    tallies: BTreeMap<Family, (u64, Tally)>,
    denied: DeniedConnections,
    services: Services,
    callers: Callers,
    history: History,
    /// Why connections may be missing from the latest reading.
    problem: Option<String>,
    read_at: Instant,
    /// The earliest time at which a tally needs a reading.
    next_event: Option<Instant>,
    /// The time that the latest reading has kept this thread busy.
    cost: Duration,
}

/// Runs until the last sender of requests is dropped. The calling thread must be in the rules' network namespace, and
/// may be blocked.
pub(super) async fn run(context: Context, tables: CounterTables, mut requests: mpsc::Receiver<Request>) {
    let mut reader = Reader::new(context, tables);
    let mut changes = reader.changes.clone();
    let mut next_view_at = Instant::now();
    reader.follow_view();
    loop {
        let view_changed = async {
            sleep_until(next_view_at.into()).await;
            changes.changed().await;
        };
        tokio::select! {
            request = requests.recv() => match request {
                Some(request) => reader.answer(request),
                None => return,
            },
            () = sleep_until(reader.next_reading_at().into()) => reader.read(),
            () = view_changed => {
                reader.follow_view();
                next_view_at = Instant::now() + VIEW_INTERVAL;
            }
        }
    }
}

impl Reader {
    fn new(context: Context, tables: CounterTables) -> Self {
        let now = Instant::now();
        Self {
            changes: context.shared.follow(Interest::Services),
            context,
            tables,
            socket: None,
            tallies: BTreeMap::new(),
            denied: DeniedConnections::default(),
            services: Services::default(),
            callers: Callers::default(),
            history: History::new(now),
            problem: None,
            read_at: now,
            next_event: None,
            cost: Duration::ZERO,
        }
    }

    fn end_of(&self, pause: &Pause) -> Instant {
        self.read_at + (self.cost * pause.per_cost).clamp(pause.shortest, MAX_PAUSE)
    }

    fn next_reading_at(&self) -> Instant {
        let regular = self.end_of(&IDLE_PAUSE);
        self.next_event.map_or(regular, |event| event.max(self.end_of(&EVENT_PAUSE)).min(regular))
    }

    fn answer(&mut self, request: Request) {
        if Instant::now() >= self.end_of(&REQUEST_PAUSE) {
            self.read();
        }
        // A caller that has given up needs no answer.
        match request {
            Request::Metrics(reply) if !reply.is_closed() => drop(reply.send(prometheus::render(&self.services))),
            Request::Report(query, reply) if !reply.is_closed() => {
                let mut report = self.history.report(&query, &self.callers, &self.context.facts.node_name);
                let own_entry = self.problem.clone().map(|reason| UncountedNode { reason, ..UncountedNode::default() });
                report.uncounted_nodes.extend(own_entry);
                drop(reply.send(report));
            }
            Request::Metrics(_) | Request::Report(..) => {}
        }
    }

    /// Applies the changes of the view, tells the tables what they should cover, and returns the current facts.
    fn follow_view(&mut self) -> NodeFacts {
        let facts = self.context.shared.facts().unwrap_or_else(|| self.context.facts.clone());
        // The Services are only copied here, and decoded once the view is unlocked.
        let taken = self.changes.take(|view, changes| {
            let mut names: BTreeSet<&NamespacedName> = changes.services.iter().collect();
            if changes.all {
                names.extend(view.services.keys().chain(self.services.names()));
            }
            let changed: Vec<_> =
                names.into_iter().map(|name| (name.clone(), view.services.get(name).cloned())).collect();
            (changed, Callers::new(view, &facts))
        });
        let Some((changed, callers)) = taken else { return facts };
        self.callers = callers;
        for (name, service) in changed {
            self.services.update(name, service);
        }

        let inside = self.callers.inside();
        let service_ranges = IpNet::aggregate(&self.context.shared.cluster().service_cidrs);
        for family in Family::ALL {
            let in_family = |networks: &[IpNet]| {
                networks.iter().copied().filter(|net| Family::from_ip(net.addr()) == family).collect()
            };
            let scope = self.services.uses(family).then(|| Scope {
                inside: in_family(&inside),
                service_ranges: in_family(&service_ranges),
                external_frontends: self.services.external_frontends(family),
            });
            self.tables.set_scope(family, scope);
        }
        facts
    }

    /// Reads the counters, and adds what is new to the totals and the history.
    fn read(&mut self) {
        let installations = self.tables.installations();
        let started = Instant::now();
        let facts = self.follow_view();
        let mut flows = Vec::new();
        self.problem = None;
        for (family, installation) in installations {
            let result = match installation {
                Installation::Counting { own_handle } => {
                    let read = self.read_family(family, own_handle, started);
                    read.map_err(|error| format!("the counters cannot be read: {error}"))
                }
                Installation::Failed(_) => Err("nft could not install the counters; see the agent's log".to_owned()),
            };
            match result {
                Ok(new) => flows.extend(new),
                Err(problem) if self.services.uses(family) => self.problem = Some(problem),
                // A table that is lost after its family's last Service is not installed again.
                Err(_) => drop(self.tallies.remove(&family)),
            }
        }
        if self.context.shared.with_view(|view| !view.policy.is_empty()) {
            flows.extend(self.denied.read(&self.callers.inside(), started));
        }
        self.history.push(self.services.record(flows, &facts), started);
        self.next_event = self.tallies.values().filter_map(|(_, tally)| tally.next_event()).min();
        self.read_at = started;
        self.cost = started.elapsed();
        metrics::gauge!("fairlead_agent_connections_uncounted").set(u8::from(self.problem.is_some()));
    }

    /// Returns what one family's table has counted since the previous reading.
    fn read_family(
        &mut self,
        family: Family,
        own_handle: Option<u64>,
        now: Instant,
    ) -> io::Result<Vec<(Flow, Counts)>> {
        // After an error the socket may hold the rest of a dump, so it is not kept.
        let mut socket = self.socket.take().map_or_else(NftSocket::open, Ok)?;
        let handle = socket.table_handle(family, OUTLIER_TABLE)?;
        let mut counters = Vec::new();
        // In this order, every attempt that was answered in time has its reply in the reading.
        for set in ATTEMPT_SETS.into_iter().chain(REPLY_SETS) {
            let elements = read_set(&mut socket, family, set)?;
            if set.is_full(elements.len()) {
                self.problem = Some("there are more pairs of clients and endpoints than a node can count".to_owned());
            }
            counters.extend(elements);
        }
        let is_same_table = socket.table_handle(family, OUTLIER_TABLE)? == handle;
        self.socket = Some(socket);
        // Attempts from one table and replies from its successor would look like failures.
        if !is_same_table {
            return Ok(Vec::new());
        }

        if let Some((_, tally)) = self.tallies.get_mut(&family).filter(|(known, _)| *known == handle) {
            let mut flows = tally.advance(counters, now);
            if tally.has_open_attempts() || flows.iter().any(|(_, counts)| counts.unanswered > 0) {
                // Without the list, these attempts count once their flow pauses.
                flows.extend(tally.take_stuck(&list_handshakes(family).unwrap_or_default(), now));
            }
            return Ok(flows);
        }
        let mut tally = Tally::default();
        let mut flows = Vec::new();
        if own_handle == Some(handle) {
            flows = tally.advance(counters, now);
        } else {
            tally.skip(counters);
        }
        self.tallies.insert(family, (handle, tally));
        Ok(flows)
    }
}

fn read_set(socket: &mut NftSocket, family: Family, set: CounterSet) -> io::Result<Vec<Counter>> {
    let mut counters = Vec::new();
    socket.visit_expiring(family, OUTLIER_TABLE, set.name, |element| {
        let now = Instant::now();
        let updated_at = now.checked_sub(TIMEOUT.saturating_sub(element.remaining_lifetime)).unwrap_or(now);
        if let Some(flow) = set.parse_key(family, element.key) {
            counters.push(Counter { flow, stage: set.stage, packets: element.packets, updated_at });
        }
    })?;
    Ok(counters)
}

/// Returns the Service connections whose SYN has no answer, as far as they fit the limit.
fn list_handshakes(family: Family) -> io::Result<Vec<Handshake>> {
    const MAX_HANDSHAKES: usize = 16_384;
    let mut handshakes = Vec::new();
    ConntrackSocket::open()?.visit_unanswered(family, |flow, endpoint| {
        if handshakes.len() < MAX_HANDSHAKES {
            handshakes.push(Handshake { client: flow.from, frontend: flow.to, endpoint });
        }
    })?;
    Ok(handshakes)
}
