//! The search for a witness: an endpoint that accepts while others of its group fail. Pure; callers pass the time.
//!
//! All suspects of a group share one search, so its cost does not grow with their number. It ignores the hold time of
//! ejected endpoints: one that has recovered may be the only one that works.
//!
//! A search tries batches of endpoints. The first has the likely witnesses. The others go through the group in turn,
//! quickly on the first pass and slowly afterwards.

use crate::failover_timers::ejection::STAGGER;
use crate::services::outlier::attempts::Attempts;
use crate::services::outlier::budget::Budget;
use crate::services::outlier::detector::{Detector, outage_probe_interval};
use crate::services::outlier::index::{EndpointIndex, Group};
use crate::services::outlier::rate::RateLimit;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Number of endpoints among which the first batch is chosen, and the most that the first pass visits.
const MAX_EXAMINED: usize = 256;
/// Number of failing endpoints in the first batch.
const FAILING_IN_FIRST_BATCH: usize = 8;
/// Number of endpoints in the other batches.
const BATCH: usize = 16;
/// A search that nobody has needed for this long is forgotten.
const MEMORY: Duration = Duration::from_secs(5);

/// The rate limit of attempts up to the end of a first pass.
const FIRST_PASS_PER_SECOND: u32 = 200;
const FIRST_PASS_BURST: u32 = 128;
/// The rate limit of later attempts.
const REPEATS_PER_SECOND: u32 = 64;
const REPEAT_BURST: u32 = 16;

/// The search in one group.
#[derive(Debug)]
struct Search {
    /// The endpoint that last accepted.
    witness: Option<SocketAddr>,
    /// The number of endpoints that were tried in turn since then, or `None` before the first batch.
    tried: Option<usize>,
    /// The last endpoint that was tried in turn.
    cursor: Option<SocketAddr>,
    /// When the first batch was tried.
    started_at: Instant,
    next_batch_at: Instant,
    /// When a suspect last waited for it.
    needed_at: Instant,
}

/// A search whose next batch is due. The derived order is their turn at the rate limits: first batches come first, and
/// then the most overdue.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DueSearch<'a> {
    has_started: bool,
    due_at: Instant,
    group: &'a Group,
    suspect: SocketAddr,
}

/// How poor a witness an endpoint in service would be. The derived order weighs the fields from the top.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Drawbacks {
    /// A draining endpoint should get no connection.
    is_draining: bool,
    /// It is not the one that accepted last time.
    is_unproven: bool,
    /// One failure often affects all ports of an address.
    has_address_of_suspect: bool,
}

/// What a search chooses from.
pub(super) struct Endpoints<'a> {
    pub(super) index: &'a EndpointIndex,
    pub(super) detector: &'a mut Detector,
    pub(super) budget: &'a Budget,
    /// Returns whether an endpoint is being confirmed.
    pub(super) is_suspect: &'a dyn Fn(SocketAddr) -> bool,
}

impl Endpoints<'_> {
    fn may_try(&self, endpoint: SocketAddr, now: Instant) -> bool {
        self.budget.allows(self.index, self.detector, endpoint, now)
    }
}

/// The searches of all Services.
#[derive(Debug, Default)]
pub(super) struct Searches {
    searches: BTreeMap<Group, Search>,
    /// Separate limits, so that Services that have long been down do not delay the first pass over another.
    first_pass_rate: RateLimit<FIRST_PASS_PER_SECOND, FIRST_PASS_BURST>,
    repeat_rate: RateLimit<REPEATS_PER_SECOND, REPEAT_BURST>,
}

impl Searches {
    /// Returns whether the likely witnesses of a group have not accepted.
    pub(super) fn is_fruitless(&self, group: &Group) -> bool {
        let Some(search) = self.searches.get(group) else { return false };
        search.tried.is_some_and(|tried| tried > 0)
    }

    /// Records that an endpoint of a group has accepted.
    pub(super) fn on_witness(&mut self, group: &Group, witness: SocketAddr, now: Instant) {
        let Some(search) = self.searches.get_mut(group) else { return };
        // The next suspect needs a fresh acceptance, so the search starts again, and prefers this endpoint.
        search.witness = Some(witness);
        search.tried = None;
        search.next_batch_at = now;
    }

    /// Starts the attempts that are due for the `needed` groups, each of which comes with one of its suspects. Returns
    /// when the next ones are due.
    pub(super) fn advance(
        &mut self,
        needed: &BTreeMap<Group, SocketAddr>,
        endpoints: &mut Endpoints<'_>,
        attempts: &mut Attempts,
        now: Instant,
    ) -> Option<Instant> {
        self.searches.retain(|_, search| now < search.needed_at + MEMORY);

        let mut queue = Vec::new();
        for (group, &suspect) in needed {
            let search = self.searches.entry(group.clone()).or_insert_with(|| Search::new(now));
            search.needed_at = now;
            let due_at = search.next_batch_at;
            if due_at <= now {
                queue.push(DueSearch { has_started: search.tried.is_some(), due_at, group, suspect });
            }
        }
        queue.sort_unstable();
        for due in &queue {
            self.start_batch(due, endpoints, attempts, now);
        }

        // A search that the limits have held back is still due. It tries again at the next regular step.
        let searches = needed.keys().filter_map(|group| self.searches.get(group));
        let batch_times = searches.map(|search| search.next_batch_at);
        batch_times.filter(|at| *at > now).min()
    }

    /// Starts as much of a search's next batch as the rate limits allow.
    fn start_batch(
        &mut self,
        due: &DueSearch<'_>,
        endpoints: &mut Endpoints<'_>,
        attempts: &mut Attempts,
        now: Instant,
    ) {
        let Some(search) = self.searches.get_mut(due.group) else { return };
        let wanted: Vec<SocketAddr> = if due.has_started {
            let examined = endpoints.index.in_turn(due.group, search.cursor).take(MAX_EXAMINED);
            examined.filter(|endpoint| endpoints.may_try(*endpoint, now)).take(BATCH).collect()
        } else {
            search.likely_witnesses(due.group, due.suspect, endpoints, now)
        };

        let pass_length = endpoints.index.count(due.group).min(MAX_EXAMINED);
        let is_first_pass = search.tried.is_none_or(|tried| tried < pass_length);
        let mut batch = Vec::new();
        for &endpoint in &wanted {
            let is_admitted = if is_first_pass { self.first_pass_rate.admit(now) } else { self.repeat_rate.admit(now) };
            if is_admitted {
                batch.push(endpoint);
            }
        }
        // A batch that the limit has held back entirely stays due. One without any candidate counts as tried.
        if batch.is_empty() && !wanted.is_empty() {
            return;
        }

        search.record(&batch, pass_length, now);
        for endpoint in batch {
            endpoints.detector.mark_probed(endpoint, now);
            attempts.start(endpoint, now);
        }
    }
}

impl Search {
    fn new(now: Instant) -> Self {
        Self { witness: None, tried: None, cursor: None, started_at: now, next_batch_at: now, needed_at: now }
    }

    /// Returns the endpoint in service that is most likely to accept, and the least recently probed failing ones.
    fn likely_witnesses(
        &self,
        group: &Group,
        suspect: SocketAddr,
        endpoints: &Endpoints<'_>,
        now: Instant,
    ) -> Vec<SocketAddr> {
        let Endpoints { index, detector, is_suspect, .. } = endpoints;
        let mut examined: Vec<SocketAddr> = index.in_turn(group, Some(suspect)).take(MAX_EXAMINED).collect();
        // In a large group, the last witness may not be among those. It may also have left the group.
        if let Some(witness) = self.witness
            && index.groups_of(witness).any(|other| other == *group)
        {
            examined.push(witness);
        }

        examined.retain(|endpoint| endpoints.may_try(*endpoint, now));

        let mut in_service = Vec::new();
        let mut failing = Vec::new();
        for endpoint in examined {
            if let Some(failure) = detector.failure(endpoint) {
                if failure.may_be_probed_early(now) {
                    failing.push((failure.probed_at, endpoint));
                }
            } else if !is_suspect(endpoint) {
                in_service.push(endpoint);
            }
        }

        let mut batch = Vec::new();
        let best = in_service.into_iter().min_by_key(|&endpoint| Drawbacks {
            is_draining: !index.is_chosen_by(&group.service, endpoint),
            is_unproven: self.witness != Some(endpoint),
            has_address_of_suspect: endpoint.ip() == suspect.ip(),
        });
        if let Some(best) = best {
            batch.push(best);
        }
        // By the time of their last probe.
        failing.sort_unstable();
        for (_, endpoint) in failing.into_iter().take(FAILING_IN_FIRST_BATCH) {
            batch.push(endpoint);
        }
        batch
    }

    /// Records a batch, and schedules the next. The first `pass_length` endpoints are tried quickly.
    fn record(&mut self, batch: &[SocketAddr], pass_length: usize, now: Instant) {
        let tried = match self.tried {
            // The likely witnesses are not part of the pass.
            None => {
                self.started_at = now;
                0
            }
            Some(tried) => {
                self.cursor = batch.last().copied();
                // An empty batch counts as one, so that the search becomes fruitless.
                tried.saturating_add(batch.len().max(1))
            }
        };
        self.tried = Some(tried);
        let delay = if tried < pass_length { STAGGER } else { outage_probe_interval(self.started_at, now) };
        self.next_batch_at = now + delay;
    }
}
