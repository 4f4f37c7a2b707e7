//! Deletes stale conntrack entries on a background thread, so that rule updates are acknowledged without waiting for
//! it. An open TCP connection is [`reset`] instead, so that neither end goes on waiting.
//!
//! A scan dumps the conntrack table for all pending requests together. Its cost grows with the number of flows, which
//! must not add to the latency of rule updates. Scans are throttled to a small share of a core, and requests that
//! arrive in the meantime join the next scan. Deletion is best effort: failures are logged.
//!
//! Invariant: a TCP connection to an endpoint that a later batch serves again is not ended. The same holds for flows
//! of any protocol in the sweep at startup.

mod connection;
mod filter;
mod follow_up;
mod reset;
mod socket;
mod table;
mod throttle;

use crate::kernel::linux::namespace::in_namespace;
use crate::plan::Family;
use crate::plan::flows::{Flow, FlowSelector, Frontend, ReplySource};
use crate::plan::service::Protocol;
pub(crate) use connection::{OpenConnection, list_open, list_translated_to};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::lock::ignore_poison;
use filter::Filter;
pub(crate) use follow_up::{FollowUps, reset_and_wait};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use reset::Resetter;
pub(crate) use reset::reset_connections;
pub(crate) use socket::ConntrackSocket;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
pub use table::FlowTuple;
use table::{Entry, Table};
use throttle::{Throttle, has_same_pause};

/// A scan uses one filtered dump per address if the table has at least this many flows per address, up to
/// [`MAX_FILTERED_DUMPS`] addresses. Otherwise a single dump per family covers them all.
///
/// Every dump walks the whole table (10 ms for 262,144 buckets, however few flows). With 200,000 flows a filtered dump
/// takes 55 ms and an unfiltered one 390 ms.
const FLOWS_PER_FILTERED_DUMP: usize = 20_000;
/// Maximum number of per-address dumps in one scan.
const MAX_FILTERED_DUMPS: usize = 6;
/// Delay before a scan. The requester is about to acknowledge its rules, and on a single core the scan would hold it
/// up.
const SCAN_DELAY: Duration = Duration::from_millis(2);
/// Delay from the first scan to the second. A packet that matched the old rules may create its entry after the first
/// scan.
const RESCAN_DELAY: Duration = Duration::from_millis(500);

/// Returns the reply source of each flow, which is the endpoint that it was translated to, or `None` if it has no
/// conntrack entry. Uses the calling thread's network namespace.
///
/// # Errors
/// The conntrack table cannot be read.
pub fn lookup_reply_sources(flows: &[FlowTuple]) -> io::Result<Vec<Option<SocketAddr>>> {
    let mut table = Table::open()?;
    flows.iter().map(|flow| table.reply_source(flow)).collect()
}

/// Deletes stale conntrack entries of one network namespace in the background.
#[derive(Debug, Default)]
pub(super) struct ConntrackCleaner {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    follow_ups: FollowUps,
}

#[derive(Debug, Default)]
struct State {
    /// Logical clock that orders deletion requests and endpoint updates.
    sequence: u64,
    /// Requests that wait for their first or second scan.
    pending: Vec<DeleteRequest>,
    /// The lowest sequence number among the requests of the scan in progress, if there is one.
    oldest_in_scan: Option<u64>,
    /// The sequence number at which each endpoint was last served. Retained only while an older request is outstanding.
    served_at: BTreeMap<SocketAddr, u64>,
    /// Set when the [`ConntrackCleaner`] is dropped.
    closed: bool,
}

/// A request to delete the conntrack entries of some flows.
#[derive(Clone, Debug)]
struct DeleteRequest {
    flows: FlowSelector,
    /// The value of [`State::sequence`] when the request was made.
    sequence: u64,
    /// When the second scan is due; `None` until the first scan, which is due immediately.
    rescan_at: Option<Instant>,
}

impl ConntrackCleaner {
    /// Records that `endpoints` are about to receive new flows, so that earlier requests do not delete their TCP
    /// connections.
    pub(super) fn protect_endpoints(&self, endpoints: impl Iterator<Item = SocketAddr>) {
        let mut state = self.shared.state.locked();
        if state.is_idle() {
            return;
        }
        state.sequence += 1;
        let sequence = state.sequence;
        state.served_at.extend(endpoints.map(|endpoint| (endpoint, sequence)));
    }

    /// Resets those of `connections` whose entries the kernel deletes in the next seconds.
    pub(super) fn reset_when_forgotten(&self, namespace: Option<&Path>, connections: Vec<OpenConnection>) {
        if connections.is_empty() {
            return;
        }
        let add_all =
            || connections.into_iter().for_each(|connection| self.shared.follow_ups.add_endangered(connection));
        if let Err(error) = in_namespace(namespace, add_all) {
            tracing::warn!(%error, "failed to reset the connections that have lost their conntrack entries");
        }
    }

    /// Queues `flows` for deletion, and starts the worker thread on first use.
    pub(super) fn schedule_deletion(&self, namespace: Option<&Path>, flows: Vec<FlowSelector>) {
        if flows.is_empty() {
            return;
        }
        let mut state = self.shared.state.locked();
        // The worker need not wake up for requests that wait as long as one that it already knows of.
        let known = state.pending.last().filter(|last| last.rescan_at.is_none());
        let skip_wakeup = known.is_some_and(|known| flows.iter().all(|flows| has_same_pause(flows, &known.flows)));
        state.sequence += 1;
        let sequence = state.sequence;
        state.pending.extend(flows.into_iter().map(|flows| DeleteRequest { flows, sequence, rescan_at: None }));
        drop(state);
        if !skip_wakeup {
            self.shared.changed.notify_all();
        }
        let mut thread = self.thread.locked();
        if thread.is_none() {
            let (shared, namespace) = (self.shared.clone(), namespace.map(Path::to_owned));
            let work = move || Worker { shared, namespace, sockets: None }.run();
            match std::thread::Builder::new().name("conntrack".into()).spawn(work) {
                Ok(handle) => *thread = Some(handle),
                Err(error) => tracing::warn!(%error, "failed to start the thread that deletes stale conntrack entries"),
            }
        }
    }
}

impl Drop for ConntrackCleaner {
    /// Waits for the worker, which still runs the first scan of pending requests but no second scans.
    fn drop(&mut self) {
        self.shared.state.locked().closed = true;
        self.shared.changed.notify_all();
        if let Some(thread) = self.thread.locked().take() {
            let _ = thread.join();
        }
    }
}

impl State {
    fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.oldest_in_scan.is_none()
    }

    /// Removes and returns the requests that are due, and marks a scan as in progress.
    fn take_due(&mut self) -> Vec<DeleteRequest> {
        let now = Instant::now();
        let closed = self.closed;
        let is_due = |request: &mut DeleteRequest| request.rescan_at.is_none_or(|due| due <= now && !closed);
        let due: Vec<DeleteRequest> = self.pending.extract_if(.., is_due).collect();
        self.oldest_in_scan = due.iter().map(|request| request.sequence).min();
        due
    }

    /// Returns the time until a request is both due and allowed by `throttle`, or `None` if none is pending.
    fn time_until_scan(&self, throttle: &Throttle) -> Option<Duration> {
        let now = Instant::now();
        let time_until_allowed = |request: &DeleteRequest| {
            let until_due = request.rescan_at.map_or(Duration::ZERO, |due| due.saturating_duration_since(now));
            until_due.max(throttle.remaining_pause(&request.flows, now))
        };
        self.pending.iter().map(time_until_allowed).min()
    }

    /// Ends a scan and schedules a second one for the requests that had their first, except for the sweep at startup.
    fn finish_scan(&mut self, requests: Vec<DeleteRequest>) {
        self.oldest_in_scan = None;
        let due = Some(Instant::now() + RESCAN_DELAY);
        let is_startup_sweep = |request: &DeleteRequest| matches!(request.flows.answered, ReplySource::ByOthersThan(_));
        let first_scanned =
            requests.into_iter().filter(|request| request.rescan_at.is_none() && !is_startup_sweep(request));
        self.pending.extend(first_scanned.map(|request| DeleteRequest { rescan_at: due, ..request }));
        let oldest = self.pending.iter().map(|request| request.sequence).min().unwrap_or(u64::MAX);
        self.served_at.retain(|_, sequence| *sequence > oldest);
    }

    /// Returns whether `flow` must be kept because its endpoint was served after `request` was made, so that the flow
    /// may be new.
    ///
    /// UDP and SCTP flows are protected only from the sweep at startup: their next packet creates a new entry.
    fn is_protected(&self, flow: &Flow, request: &DeleteRequest) -> bool {
        let is_eligible =
            flow.protocol == Protocol::Tcp || matches!(request.flows.answered, ReplySource::ByOthersThan(_));
        is_eligible && self.served_at.get(&flow.answered_from).is_some_and(|served_at| *served_at > request.sequence)
    }

    /// Returns whether one of the requests in `index` still applies to `entry`.
    fn is_stale(&self, entry: &Entry<'_>, index: &RequestIndex<'_>) -> bool {
        let is_answered_connection = entry.flow.protocol == Protocol::Tcp && !entry.unanswered;
        index.matching(&entry.flow).any(|request| match request.flows.answered {
            ReplySource::Itself => !is_answered_connection,
            _ => !self.is_protected(&entry.flow, request),
        })
    }
}

/// The requests of a scan, indexed by frontend and by the endpoint that they name, if any.
struct RequestIndex<'a>(BTreeMap<RequestKey, Vec<&'a DeleteRequest>>);

type RequestKey = (Frontend, Option<SocketAddr>);

impl<'a> RequestIndex<'a> {
    fn new(requests: impl Iterator<Item = &'a DeleteRequest>) -> Self {
        let mut index: BTreeMap<RequestKey, Vec<&DeleteRequest>> = BTreeMap::new();
        for request in requests {
            let endpoint = if let ReplySource::By(endpoint) = request.flows.answered { Some(endpoint) } else { None };
            index.entry((request.flows.frontend, endpoint)).or_default().push(request);
        }
        Self(index)
    }

    fn matching(&self, flow: &Flow) -> impl Iterator<Item = &'a DeleteRequest> {
        let (flow, protocol, port) = (*flow, flow.protocol, flow.destination.port());
        let frontends = [Some(flow.destination.ip()), None].map(|address| Frontend { protocol, address, port });
        let keys =
            frontends.into_iter().flat_map(move |frontend| [(frontend, Some(flow.answered_from)), (frontend, None)]);
        let requests = keys.filter_map(|key| self.0.get(&key)).flatten().copied();
        requests.filter(move |request| request.flows.answered.matches(&flow))
    }
}

struct Worker {
    shared: Arc<Shared>,
    namespace: Option<PathBuf>,
    sockets: Option<(Table, Resetter)>,
}

impl Worker {
    fn run(mut self) {
        let mut throttle = Throttle::new(Instant::now());
        while self.wait(&throttle) {
            std::thread::sleep(SCAN_DELAY);
            let started = Instant::now();
            let requests = self.shared.state.locked().take_due();
            // A reset opens sockets, so the whole scan runs in the namespace.
            let namespace = self.namespace.clone();
            let scanned = in_namespace(namespace.as_deref(), || {
                let cpu_before = cpu_time();
                let result = self.scan(&requests);
                (result, cpu_time().saturating_sub(cpu_before))
            });
            let (result, cost) = scanned.unwrap_or_else(|error| (Err(io::Error::other(error)), Duration::ZERO));
            match result {
                Ok(count) => metrics::counter!("fairlead_agent_flows_forgotten_total").increment(count as u64),
                Err(error) => tracing::warn!(%error, "failed to delete stale conntrack entries"),
            }
            metrics::histogram!("fairlead_agent_flows_look_seconds").record(started.elapsed().as_secs_f64());
            throttle.charge(requests.iter().map(|request| &request.flows), cost, Instant::now());
            self.shared.state.locked().finish_scan(requests);
        }
    }

    /// Blocks until a request is due and the pause is over. Returns `false` if the worker should exit.
    fn wait(&self, throttle: &Throttle) -> bool {
        let mut state = self.shared.state.locked();
        loop {
            if state.closed {
                return state.pending.iter().any(|request| request.rescan_at.is_none());
            }
            state = match state.time_until_scan(throttle) {
                Some(Duration::ZERO) => return true,
                Some(remaining) => ignore_poison(self.shared.changed.wait_timeout(state, remaining)).0,
                None => ignore_poison(self.shared.changed.wait(state)),
            };
        }
    }

    /// Returns the number of flows that it has ended. After an error, the next scan opens new sockets.
    fn scan(&mut self, requests: &[DeleteRequest]) -> io::Result<usize> {
        let (mut table, mut resetter) = match self.sockets.take() {
            Some(sockets) => sockets,
            None => (Table::open()?, Resetter::open()?),
        };
        let flow_count = usize::try_from(table.count()?).unwrap_or(usize::MAX);
        let mut deleted = 0;
        if flow_count > 0 {
            for ((family, _), group) in group_into_dumps(requests, flow_count) {
                let filter = Filter::common(group.iter().map(|request| &request.flows));
                let index = RequestIndex::new(group.into_iter());
                deleted += self.scan_family(&mut table, &mut resetter, family, &index, filter)?;
            }
        }
        self.sockets = Some((table, resetter));
        Ok(deleted)
    }

    fn scan_family(
        &self,
        table: &mut Table,
        resetter: &mut Resetter,
        family: Family,
        index: &RequestIndex<'_>,
        filter: Filter,
    ) -> io::Result<usize> {
        let mut first_error = None;
        let count = table.delete_where(family, filter, |mut entries, delete| {
            entries.retain(|entry| index.matching(&entry.flow).next().is_some());
            if entries.is_empty() {
                return Ok(0);
            }
            let (open, mut others): (Vec<Entry<'_>>, _) = entries.into_iter().partition(|entry| entry.is_open);

            // Hold the lock until the entries are deleted. An endpoint that is served again is recorded under this lock
            // before it gets its first new flow.
            let state = self.shared.state.locked();
            others.retain(|entry| state.is_stale(entry, index));
            let mut count = delete(&others)?;
            drop(state);

            // Resets are too slow for that, because rule updates wait for the lock. Each connection is judged after it
            // was listed and just before its reset, so it is older than any batch that serves its endpoint again.
            for entry in open.iter().filter(|entry| self.shared.state.locked().is_stale(entry, index)) {
                let connection = OpenConnection::new(entry);
                // One failure must not keep the other connections open.
                if let Err(error) = resetter.reset(&connection) {
                    first_error.get_or_insert(error);
                }
                self.shared.follow_ups.add(connection);
                count += 1;
            }
            Ok(count)
        })?;
        if let Some(error) = first_error {
            tracing::warn!(%error, "failed to reset connections to endpoints that are gone");
        }
        Ok(count)
    }
}

/// Splits a scan into dumps, keyed by family and by the reply address that the kernel can filter on, if any.
fn group_into_dumps(
    requests: &[DeleteRequest],
    flow_count: usize,
) -> BTreeMap<(Family, Option<IpAddr>), Vec<&DeleteRequest>> {
    let mut groups: BTreeMap<(Family, Option<IpAddr>), Vec<&DeleteRequest>> = BTreeMap::new();
    for request in requests {
        // The kernel's filter works only for IPv4 addresses.
        let address = request.flows.reply_address().filter(IpAddr::is_ipv4);
        groups.entry((request.flows.family, address)).or_default().push(request);
    }
    let families = requests.iter().map(|request| request.flows.family).collect::<BTreeSet<_>>().len();
    if groups.len() <= families.max((flow_count / FLOWS_PER_FILTERED_DUMP).min(MAX_FILTERED_DUMPS)) {
        return groups;
    }
    let mut by_family: BTreeMap<_, Vec<&DeleteRequest>> = BTreeMap::new();
    for ((family, _), mut group) in groups {
        by_family.entry((family, None)).or_default().append(&mut group);
    }
    by_family
}

/// Returns this thread's CPU time. Unlike wall time, it does not grow when the machine is busy.
fn cpu_time() -> Duration {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_THREAD) else {
        return Duration::ZERO;
    };
    let micros = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Duration::from_micros(u64::try_from(micros).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delete_request(answered: ReplySource, sequence: u64, protocol: Protocol) -> DeleteRequest {
        let frontend = Frontend { protocol, address: Some("10.96.0.10".parse().unwrap()), port: 80 };
        DeleteRequest { flows: FlowSelector { family: Family::V4, frontend, answered }, sequence, rescan_at: None }
    }

    fn flow(from: &str, protocol: Protocol) -> Flow {
        let (destination, answered_from) = ("10.96.0.10:80".parse().unwrap(), from.parse().unwrap());
        Flow { protocol, destination, answered_from }
    }

    #[test]
    fn protects_endpoint_that_is_served_again() {
        let endpoint: SocketAddr = "10.244.0.1:80".parse().unwrap();
        let mut state = State::default();
        state.served_at.insert(endpoint, 5);
        for (answered, sequence, protocol, expected) in [
            (ReplySource::By(endpoint), 4, Protocol::Tcp, true),
            (ReplySource::By(endpoint), 6, Protocol::Tcp, false),
            (ReplySource::By(endpoint), 4, Protocol::Udp, false),
            (ReplySource::ByOthersThan(BTreeSet::new()), 4, Protocol::Udp, true),
        ] {
            let deletion = delete_request(answered.clone(), sequence, protocol);
            let flow = flow("10.244.0.1:80", protocol);
            assert_eq!(
                state.is_protected(&flow, &deletion),
                expected,
                "{answered:?} requested at {sequence}, {protocol:?}"
            );
        }
    }

    #[test]
    fn scans_each_request_exactly_twice() {
        let endpoint: SocketAddr = "10.244.0.1:80".parse().unwrap();
        let mut state =
            State { pending: vec![delete_request(ReplySource::By(endpoint), 1, Protocol::Tcp)], ..State::default() };
        assert_eq!(state.time_until_scan(&Throttle::new(Instant::now())), Some(Duration::ZERO));
        let due = state.take_due();
        assert_eq!((due.len(), state.oldest_in_scan, state.is_idle()), (1, Some(1), false));
        state.served_at.insert(endpoint, 2);
        state.finish_scan(due);
        assert!(state.take_due().is_empty(), "the second scan is not due yet");
        assert!(state.served_at.contains_key(&endpoint), "the second scan needs the served endpoints");
        state.pending[0].rescan_at = Some(Instant::now());
        let due = state.take_due();
        assert_eq!(due.len(), 1);
        state.finish_scan(due);
        assert!(state.is_idle() && state.served_at.is_empty());
        // After closing, second scans are skipped.
        state.pending = vec![DeleteRequest {
            rescan_at: Some(Instant::now()),
            ..delete_request(ReplySource::By(endpoint), 3, Protocol::Tcp)
        }];
        state.closed = true;
        assert!(state.take_due().is_empty());
    }

    #[test]
    fn filters_by_address_only_for_few_addresses_and_many_flows() {
        let request_for = |address: &str| delete_request(ReplySource::By(address.parse().unwrap()), 1, Protocol::Tcp);
        let two_addresses = [request_for("10.244.0.1:80"), request_for("10.244.0.2:80"), request_for("10.244.0.2:81")];
        assert_eq!(group_into_dumps(&two_addresses, 100_000).len(), 2);
        assert_eq!(group_into_dumps(&two_addresses, 100).len(), 1);
        assert_eq!(
            group_into_dumps(&two_addresses[1..], 100).keys().next().unwrap().1,
            Some("10.244.0.2".parse().unwrap())
        );
        let many: Vec<DeleteRequest> = (1..=9).map(|n| request_for(&format!("10.244.0.{n}:80"))).collect();
        assert_eq!(group_into_dumps(&many, 1_000_000).len(), 1);
    }

    #[test]
    fn index_matches_requests_by_frontend() {
        let endpoint: SocketAddr = "10.244.0.1:80".parse().unwrap();
        let address = delete_request(ReplySource::By(endpoint), 1, Protocol::Tcp);
        let mut node_port = address.clone();
        node_port.flows.frontend.address = None;
        let all = [address, node_port];
        let index = RequestIndex::new(all.iter());
        assert_eq!(index.matching(&flow("10.244.0.1:80", Protocol::Tcp)).count(), 2);
        assert_eq!(index.matching(&flow("10.244.0.2:80", Protocol::Tcp)).count(), 0);
        assert_eq!(index.matching(&flow("10.244.0.1:80", Protocol::Udp)).count(), 0);
    }
}
