//! Deletes stale conntrack entries on a background thread, so that rule updates are acknowledged without waiting for
//! it.
//!
//! A scan dumps the conntrack table for all pending requests together. Its cost grows with the number of flows, which
//! must not add to the latency of rule updates. Scans are throttled to a small share of a core, and requests that
//! arrive in the meantime join the next scan. Deletion is best effort: failures are logged.
//!
//! Invariant: a TCP connection to an endpoint that a later batch serves again is not deleted. The same holds for flows
//! of any protocol in the sweep at startup.

mod table;

use crate::kernel::linux::program;
use crate::kernel::time_budget::Budget;
use crate::plan::Family;
use crate::plan::flows::{Answered, Flow, Flows, Frontend};
use crate::plan::service::Protocol;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
pub use table::Asked;
use table::{Entry, Filter, Table};

/// CPU time that scans may use before they are throttled, so that occasional changes are handled immediately.
const SAVINGS: Duration = Duration::from_millis(50);
/// Once throttled, a scan is followed by a pause of this many times its CPU time, which is 0.25% of a core.
const REST: u32 = 400;
/// Upper limit of the pause. It is halved for UDP and SCTP flows, which stay broken until they are deleted, whereas a
/// TCP client is reset or times out.
const LONG_REST: Duration = Duration::from_secs(4);
/// The pause is at least this many times the scan's CPU time, even if that exceeds [`MAX_PAUSE`].
const LEAST_REST: u32 = 3;
/// A scan uses one filtered dump per address if the table has at least this many flows per address, up to
/// [`MAX_FILTERED_DUMPS`] addresses. Otherwise a single dump per family covers them all.
///
/// Every dump walks the whole table (10 ms for 262,144 buckets, however few flows). With 200,000 flows a filtered dump
/// takes 55 ms and an unfiltered one 390 ms.
const FLOWS_AN_ADDRESS: usize = 20_000;
/// Maximum number of per-address dumps in one scan.
const ONE_BY_ONE: usize = 6;
/// Delay before a scan. The requester is about to acknowledge its rules, and on a single core the scan would hold it
/// up.
const AFTER_YOU: Duration = Duration::from_millis(2);
/// Delay from the first scan to the second. A packet that matched the old rules may create its entry after the first
/// scan.
const AGAIN_AFTER: Duration = Duration::from_millis(500);

/// Returns the reply source of each flow, which is the endpoint that it was translated to, or `None` if it has no
/// conntrack entry. Uses the calling thread's network namespace.
///
/// # Errors
/// The conntrack table cannot be read.
pub fn answering(flows: &[Asked]) -> io::Result<Vec<Option<SocketAddr>>> {
    let mut table = Table::open()?;
    flows.iter().map(|flow| table.answering(flow)).collect()
}

/// Deletes stale conntrack entries of one network namespace in the background.
#[derive(Debug, Default)]
pub(super) struct Forgetter {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Logical clock that orders deletion requests and endpoint updates.
    now: u64,
    /// Requests that wait for their first or second scan.
    waiting: Vec<Wanted>,
    /// The lowest sequence number among the requests of the scan in progress, if there is one.
    looking: Option<u64>,
    /// The sequence number at which each endpoint was last served. Retained only while an older request is outstanding.
    served: BTreeMap<SocketAddr, u64>,
    /// Set when the [`ConntrackCleaner`] is dropped.
    closed: bool,
}

/// A request to delete the conntrack entries of some flows.
#[derive(Clone, Debug)]
struct Wanted {
    flows: Flows,
    /// The value of [`State::sequence`] when the request was made.
    asked: u64,
    /// When the second scan is due; `None` until the first scan, which is due immediately.
    due: Option<Instant>,
}

impl Forgetter {
    /// Records that `endpoints` are about to receive new flows, so that earlier requests do not delete their TCP
    /// connections.
    pub(super) fn serve(&self, endpoints: impl Iterator<Item = SocketAddr>) {
        let mut state = self.shared.lock();
        if state.is_idle() {
            return;
        }
        state.now += 1;
        let now = state.now;
        state.served.extend(endpoints.map(|endpoint| (endpoint, now)));
    }

    /// Queues `flows` for deletion, and starts the worker thread on first use.
    pub(super) fn forget(&self, namespace: Option<&Path>, flows: Vec<Flows>) {
        if flows.is_empty() {
            return;
        }
        let mut state = self.shared.lock();
        // The worker already knows that a scan is due, and more TCP flows do not shorten its pause.
        let heard = state.waiting.last().is_some_and(|last| last.due.is_none())
            && flows.iter().all(|flows| flows.frontend.protocol == Protocol::Tcp);
        state.now += 1;
        let asked = state.now;
        state.waiting.extend(flows.into_iter().map(|flows| Wanted { flows, asked, due: None }));
        drop(state);
        if !heard {
            self.shared.changed.notify_all();
        }
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        if thread.is_none() {
            let (shared, namespace) = (self.shared.clone(), namespace.map(Path::to_owned));
            let work = move || Worker { shared, namespace, table: None }.run();
            match std::thread::Builder::new().name("conntrack".into()).spawn(work) {
                Ok(handle) => *thread = Some(handle),
                Err(error) => tracing::warn!(%error, "failed to start the thread that deletes stale conntrack entries"),
            }
        }
    }
}

impl Drop for Forgetter {
    /// Waits for the worker, which still runs the first scan of pending requests but no second scans.
    fn drop(&mut self) {
        self.shared.lock().closed = true;
        self.shared.changed.notify_all();
        if let Some(thread) = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take() {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.looking.is_none()
    }

    /// Removes and returns the requests that are due, and marks a scan as in progress.
    fn take_due(&mut self) -> Vec<Wanted> {
        let now = Instant::now();
        let closed = self.closed;
        let is_due = |wanted: &mut Wanted| wanted.due.is_none_or(|due| due <= now && !closed);
        let due: Vec<Wanted> = self.waiting.extract_if(.., is_due).collect();
        self.looking = due.iter().map(|wanted| wanted.asked).min();
        due
    }

    /// Returns the time until the next request is due, or `None` if none is pending.
    fn next(&self) -> Option<Duration> {
        let now = Instant::now();
        self.waiting
            .iter()
            .map(|wanted| wanted.due.map_or(Duration::ZERO, |due| due.saturating_duration_since(now)))
            .min()
    }

    /// Ends a scan and schedules a second one for the requests that had their first, except for the sweep at startup.
    fn looked(&mut self, requests: Vec<Wanted>) {
        self.looking = None;
        let due = Some(Instant::now() + AGAIN_AFTER);
        let others = |wanted: &Wanted| matches!(wanted.flows.answered, Answered::ByOthersThan(_));
        let first = requests.into_iter().filter(|wanted| wanted.due.is_none() && !others(wanted));
        self.waiting.extend(first.map(|wanted| Wanted { due, ..wanted }));
        let oldest = self.waiting.iter().map(|wanted| wanted.asked).min().unwrap_or(u64::MAX);
        self.served.retain(|_, at| *at > oldest);
    }

    /// Returns whether `flow` must be kept because its endpoint was served after `request` was made, so that the flow
    /// may be new.
    ///
    /// UDP and SCTP flows are protected only from the sweep at startup: their next packet creates a new entry.
    fn is_spared(&self, flow: &Flow, wanted: &Wanted) -> bool {
        let matters = flow.protocol == Protocol::Tcp || matches!(wanted.flows.answered, Answered::ByOthersThan(_));
        matters && self.served.get(&flow.answered_from).is_some_and(|at| *at > wanted.asked)
    }
}

/// The requests of a scan, indexed by frontend.
struct Index<'a>(BTreeMap<Frontend, Vec<&'a Wanted>>);

impl<'a> Index<'a> {
    fn new(wanted: impl Iterator<Item = &'a Wanted>) -> Self {
        let mut index: BTreeMap<Frontend, Vec<&Wanted>> = BTreeMap::new();
        for one in wanted {
            index.entry(one.flows.frontend).or_default().push(one);
        }
        Self(index)
    }

    fn selecting(&self, flow: &Flow) -> impl Iterator<Item = &'a Wanted> {
        let (protocol, port) = (flow.protocol, flow.destination.port());
        let at = |address| self.0.get(&Frontend { protocol, address, port }).into_iter().flatten().copied();
        let flow = *flow;
        at(Some(flow.destination.ip())).chain(at(None)).filter(move |wanted| wanted.flows.answered.fits(&flow))
    }
}

struct Worker {
    shared: Arc<Shared>,
    namespace: Option<PathBuf>,
    table: Option<Table>,
}

impl Worker {
    fn run(mut self) {
        let mut tired = None;
        let mut budget = Budget::new(REST, SAVINGS, Instant::now());
        while self.wait(tired) {
            std::thread::sleep(AFTER_YOU);
            let (begun, spent) = (Instant::now(), cpu_time());
            let wanted = self.shared.lock().take_due();
            match self.look(&wanted) {
                Ok(count) => metrics::counter!("fairlead_agent_flows_forgotten_total").increment(count as u64),
                Err(error) => {
                    self.table = None;
                    tracing::warn!(%error, "failed to delete stale conntrack entries");
                }
            }
            metrics::histogram!("fairlead_agent_flows_look_seconds").record(begun.elapsed().as_secs_f64());
            // The sweep at startup runs only once, so it is not charged to the budget.
            let once = wanted.iter().any(|one| matches!(one.flows.answered, Answered::ByOthersThan(_)));
            let cost = if once { Duration::ZERO } else { cpu_time().saturating_sub(spent) };
            let ended = Instant::now();
            tired = Some((ended, cost)).filter(|_| budget.spend(cost, rest(cost, false), ended) > ended);
            self.shared.lock().looked(wanted);
        }
    }

    /// Blocks until a request is due and the pause is over. Returns `false` if the worker should exit.
    ///
    /// `throttled_scan` is the end time and CPU time of the last scan, if it exceeded the budget.
    fn wait(&self, tired: Option<(Instant, Duration)>) -> bool {
        let mut state = self.shared.lock();
        loop {
            if state.closed {
                return state.waiting.iter().any(|wanted| wanted.due.is_none());
            }
            let hurry = state.waiting.iter().any(|one| one.flows.frontend.protocol != Protocol::Tcp);
            let left = tired.map_or(Duration::ZERO, |(ended, cost)| {
                (ended + rest(cost, hurry)).saturating_duration_since(Instant::now())
            });
            state = match state.next().map(|next| next.max(left)) {
                Some(Duration::ZERO) => return true,
                Some(left) => self.shared.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0,
                None => self.shared.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
            };
        }
    }

    fn look(&mut self, wanted: &[Wanted]) -> io::Result<usize> {
        let mut table = match self.table.take() {
            Some(table) => table,
            None => program::in_namespace(self.namespace.as_deref(), Table::open).map_err(io::Error::other)??,
        };
        let flows = usize::try_from(table.count()?).unwrap_or(usize::MAX);
        let mut count = 0;
        if flows > 0 {
            for ((family, _), group) in grouped(wanted, flows) {
                let filter = Filter::common(group.iter().map(|one| &one.flows));
                count += self.look_in(&mut table, family, (&Index::new(group.into_iter()), filter))?;
            }
        }
        self.table = Some(table);
        Ok(count)
    }

    fn look_in(&self, table: &mut Table, family: Family, what: (&Index<'_>, Filter)) -> io::Result<usize> {
        let (index, filter) = what;
        table.delete_where(family, filter, |mut entries, delete| {
            entries.retain(|entry| index.selecting(&entry.flow).next().is_some());
            if entries.is_empty() {
                return Ok(0);
            }
            // Hold the lock until the entries are deleted. An endpoint that is served again is recorded under this lock
            // before it gets its first new flow.
            let state = self.shared.lock();
            let is_stale =
                |entry: &Entry<'_>| index.selecting(&entry.flow).any(|wanted| !state.is_spared(&entry.flow, wanted));
            entries.retain(is_stale);
            delete(&entries)
        })
    }
}

/// Splits a scan into dumps, keyed by family and by the reply address that the kernel can filter on, if any.
fn grouped(wanted: &[Wanted], flows: usize) -> BTreeMap<(Family, Option<IpAddr>), Vec<&Wanted>> {
    let mut groups: BTreeMap<(Family, Option<IpAddr>), Vec<&Wanted>> = BTreeMap::new();
    for one in wanted {
        // The kernel's filter works only for IPv4 addresses.
        let address = one.flows.answering().filter(IpAddr::is_ipv4);
        groups.entry((one.flows.family, address)).or_default().push(one);
    }
    let families = wanted.iter().map(|one| one.flows.family).collect::<BTreeSet<_>>().len();
    if groups.len() <= families.max((flows / FLOWS_AN_ADDRESS).min(ONE_BY_ONE)) {
        return groups;
    }
    let mut whole: BTreeMap<_, Vec<&Wanted>> = BTreeMap::new();
    for ((family, _), mut group) in groups {
        whole.entry((family, None)).or_default().append(&mut group);
    }
    whole
}

/// Returns the pause after a scan that used `cost` of CPU time. It is halved if `is_urgent`, but is never less than
/// [`MIN_PAUSE_FACTOR`] times the cost.
fn rest(cost: Duration, hurry: bool) -> Duration {
    let part = if hurry { 2 } else { 1 };
    (cost * (REST / part)).min((LONG_REST / part).max(cost * LEAST_REST))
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

    fn wanted(answered: Answered, asked: u64, protocol: Protocol) -> Wanted {
        let frontend = Frontend { protocol, address: Some("10.96.0.10".parse().unwrap()), port: 80 };
        Wanted { flows: Flows { family: Family::V4, frontend, answered }, asked, due: None }
    }

    fn flow(from: &str, protocol: Protocol) -> Flow {
        let (destination, answered_from) = ("10.96.0.10:80".parse().unwrap(), from.parse().unwrap());
        Flow { protocol, destination, answered_from }
    }

    #[test]
    fn protects_endpoint_that_is_served_again() {
        let endpoint: SocketAddr = "10.244.0.1:80".parse().unwrap();
        let mut state = State::default();
        state.served.insert(endpoint, 5);
        for (answered, asked, protocol, spared) in [
            (Answered::By(endpoint), 4, Protocol::Tcp, true),
            (Answered::By(endpoint), 6, Protocol::Tcp, false),
            (Answered::By(endpoint), 4, Protocol::Udp, false),
            (Answered::ByOthersThan(BTreeSet::new()), 4, Protocol::Udp, true),
        ] {
            let one = wanted(answered.clone(), asked, protocol);
            let flow = flow("10.244.0.1:80", protocol);
            assert_eq!(state.is_spared(&flow, &one), spared, "{answered:?} requested at {asked}, {protocol:?}");
        }
    }

    #[test]
    fn scans_each_request_exactly_twice() {
        let endpoint: SocketAddr = "10.244.0.1:80".parse().unwrap();
        let mut state = State { waiting: vec![wanted(Answered::By(endpoint), 1, Protocol::Tcp)], ..State::default() };
        assert_eq!(state.next(), Some(Duration::ZERO));
        let due = state.take_due();
        assert_eq!((due.len(), state.looking, state.is_idle()), (1, Some(1), false));
        state.served.insert(endpoint, 2);
        state.looked(due);
        assert!(state.take_due().is_empty(), "the second scan is not due yet");
        assert!(state.served.contains_key(&endpoint), "the second scan needs the served endpoints");
        state.waiting[0].due = Some(Instant::now());
        let due = state.take_due();
        assert_eq!(due.len(), 1);
        state.looked(due);
        assert!(state.is_idle() && state.served.is_empty());
        // After closing, second scans are skipped.
        state.waiting = vec![Wanted { due: Some(Instant::now()), ..wanted(Answered::By(endpoint), 3, Protocol::Tcp) }];
        state.closed = true;
        assert!(state.take_due().is_empty());
    }

    #[test]
    fn filters_by_address_only_for_few_addresses_and_many_flows() {
        let by = |address: &str| wanted(Answered::By(address.parse().unwrap()), 1, Protocol::Tcp);
        let two = [by("10.244.0.1:80"), by("10.244.0.2:80"), by("10.244.0.2:81")];
        assert_eq!(grouped(&two, 100_000).len(), 2);
        assert_eq!(grouped(&two, 100).len(), 1);
        assert_eq!(grouped(&two[1..], 100).keys().next().unwrap().1, Some("10.244.0.2".parse().unwrap()));
        let many: Vec<Wanted> = (1..=9).map(|n| by(&format!("10.244.0.{n}:80"))).collect();
        assert_eq!(grouped(&many, 1_000_000).len(), 1);
    }

    #[test]
    fn pause_limits_cpu_share_of_scans() {
        for (cost, expect, hurried) in [(1, 400, 200), (10, 4_000, 2_000), (700, 4_000, 2_100), (1_400, 4_200, 4_200)] {
            let rests = [false, true].map(|hurry| rest(Duration::from_millis(cost), hurry).as_millis());
            assert_eq!(rests, [expect, hurried], "{cost} ms");
        }
    }

    #[test]
    fn index_matches_requests_by_frontend() {
        let endpoint: SocketAddr = "10.244.0.1:80".parse().unwrap();
        let address = wanted(Answered::By(endpoint), 1, Protocol::Tcp);
        let mut node_port = address.clone();
        node_port.flows.frontend.address = None;
        let all = [address, node_port];
        let index = Index::new(all.iter());
        assert_eq!(index.selecting(&flow("10.244.0.1:80", Protocol::Tcp)).count(), 2);
        assert_eq!(index.selecting(&flow("10.244.0.2:80", Protocol::Tcp)).count(), 0);
        assert_eq!(index.selecting(&flow("10.244.0.1:80", Protocol::Udp)).count(), 0);
    }
}
