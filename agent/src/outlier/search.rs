//! The search for a witness: an endpoint that accepts while others of its group fail. Pure; callers pass the time.
//!
//! All suspects of a group share one search, so its cost does not grow with their number. It ignores the hold time of
//! ejected endpoints: one that has recovered may be the only one that works.

use crate::outlier::attempts::Attempts;
use crate::outlier::confirmation::STAGGER;
use crate::outlier::detector::{Detector, outage_probe_interval};
use crate::outlier::index::{EndpointIndex, Group};
use crate::outlier::rate::RateLimit;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Number of endpoints among which the first batch is chosen, and the most that the quick pass visits.
const MAX_EXAMINED: usize = 256;
/// Number of failing endpoints in the first batch.
const FAILING_IN_FIRST_BATCH: usize = 8;
/// Number of endpoints in the other batches.
const BATCH: usize = 16;
/// A search that nobody has needed for this long is forgotten.
const MEMORY: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Search {
    /// The endpoint that last accepted.
    witness: Option<SocketAddr>,
    /// The number of endpoints that were tried in turn since then, or `None` before the first batch.
    tried: Option<usize>,
    /// The last endpoint that was tried in turn.
    cursor: Option<SocketAddr>,
    started_at: Instant,
    next_batch_at: Instant,
    needed_at: Instant,
}

/// What a search chooses from.
pub(super) struct Endpoints<'a> {
    pub(super) index: &'a EndpointIndex,
    pub(super) detector: &'a mut Detector,
    pub(super) is_suspect: &'a dyn Fn(SocketAddr) -> bool,
}

/// The searches of all Services.
#[derive(Debug, Default)]
pub(super) struct Searches {
    searches: BTreeMap<Group, Search>,
    /// Separate limits, so that Services that have long been down do not delay the first pass over another.
    first_pass_rate: RateLimit<200, 128>,
    repeat_rate: RateLimit<64, 16>,
}

impl Searches {
    /// Returns whether the likely witnesses of a group have not accepted.
    pub(super) fn is_fruitless(&self, group: &Group) -> bool {
        self.searches.get(group).is_some_and(|search| search.tried.is_some_and(|tried| tried > 0))
    }

    /// Records that an endpoint of a group has accepted.
    pub(super) fn on_witness(&mut self, group: &Group, witness: SocketAddr, now: Instant) {
        if let Some(search) = self.searches.get_mut(group) {
            (search.witness, search.tried, search.next_batch_at) = (Some(witness), None, now);
        }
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
        let mut queue = BTreeSet::new();
        for (group, suspect) in needed {
            let search = self.searches.entry(group.clone()).or_insert_with(|| Search::new(now));
            search.needed_at = now;
            if search.next_batch_at <= now {
                queue.insert((search.tried.is_some(), search.next_batch_at, group, *suspect));
            }
        }
        for (_, _, group, suspect) in queue {
            let Some(search) = self.searches.get_mut(group) else { continue };
            let pass = endpoints.index.count(group).min(MAX_EXAMINED);
            let is_first_pass = search.tried.is_none_or(|tried| tried < pass);
            let mut batch: Vec<SocketAddr> = match search.tried {
                None => search.likely_witnesses(group, suspect, endpoints, now),
                Some(_) => endpoints.index.in_turn(group, search.cursor).take(BATCH).collect(),
            };
            let wanted = batch.len();
            batch.retain(|_| if is_first_pass { self.first_pass_rate.admit(now) } else { self.repeat_rate.admit(now) });
            if batch.is_empty() && wanted > 0 {
                continue;
            }
            search.record(&batch, pass, now);
            for endpoint in batch {
                endpoints.detector.mark_probed(endpoint, now);
                attempts.start(endpoint, now);
            }
        }
        // A search that the limits have held back tries again at the next regular step.
        needed.keys().filter_map(|group| Some(self.searches.get(group)?.next_batch_at)).filter(|at| *at > now).min()
    }
}

impl Search {
    fn new(now: Instant) -> Self {
        Self { witness: None, tried: None, cursor: None, started_at: now, next_batch_at: now, needed_at: now }
    }

    /// Returns the endpoint in service that is most likely to accept, and the failing ones that were probed longest ago.
    fn likely_witnesses(
        &self,
        group: &Group,
        suspect: SocketAddr,
        endpoints: &Endpoints<'_>,
        now: Instant,
    ) -> Vec<SocketAddr> {
        let Endpoints { index, detector, is_suspect } = endpoints;
        let (mut failing, mut others) = (Vec::new(), Vec::new());
        let witness = self.witness.filter(|witness| index.groups_of(*witness).any(|other| other == *group));
        for other in index.in_turn(group, Some(suspect)).take(MAX_EXAMINED).chain(witness) {
            match detector.failure(other) {
                Some(failure) if failure.may_be_probed_early(now) => {
                    failing.push((failure.probed_at, other));
                }
                None if !is_suspect(other) => others.push(other),
                _ => {}
            }
        }
        // A draining endpoint should get no connection, and one failure often affects all ports of an address.
        let best = others.into_iter().min_by_key(|other| {
            let is_draining = !index.is_chosen_by(&group.0, *other);
            (is_draining, Some(*other) != witness, other.ip() == suspect.ip())
        });
        failing.sort_unstable();
        best.into_iter().chain(failing.into_iter().take(FAILING_IN_FIRST_BATCH).map(|(_, other)| other)).collect()
    }

    /// Records a batch, and schedules the next. The first `pass` endpoints are tried quickly.
    fn record(&mut self, batch: &[SocketAddr], pass: usize, now: Instant) {
        let tried = self.tried.map_or(0, |tried| tried.saturating_add(batch.len().max(1)));
        if self.tried.replace(tried).is_none() {
            self.started_at = now;
        } else {
            self.cursor = batch.last().copied();
        }
        self.next_batch_at = now + if tried < pass { STAGGER } else { outage_probe_interval(self.started_at, now) };
    }
}
