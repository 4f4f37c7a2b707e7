//! Decides whether an endpoint may be sent another SYN. Pure; callers pass the time.
//!
//! A firewall may limit new connections per source. `ufw limit` rejects the sixth in 30 s, and each rejected one renews
//! the block. The agent shares its address with this node's clients, so its attempts must follow theirs:
//!
//! - While a port is *busy*, its clients exceed such a limit by themselves, and the agent tries as often as it needs to.
//! - Otherwise each failed client *pays* for one attempt at each endpoint where that cannot renew a block for clients.
//! - Any other attempt waits until the endpoint has *rested*.
//!
//! Only the first attempt of a confirmation asks the budget. The endpoints on this node are exempt.

use crate::services::outlier::detector::{Detector, Outcome, Reason};
use crate::services::outlier::index::{EndpointIndex, Group};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The time without an attempt after which a limiter has forgotten the last one.
pub(super) const REST: Duration = Duration::from_secs(31);
/// The rest of an endpoint that clients use although it has not accepted. They need time to get through first.
const LONG_REST: Duration = Duration::from_secs(62);
/// A port is busy if it has had this many clients within [`BUSY_WINDOW`], the last of them within [`BUSY_GAP`].
pub(super) const BUSY_CLIENTS: u32 = 4;
const BUSY_WINDOW: Duration = Duration::from_secs(5);
const BUSY_GAP: Duration = Duration::from_secs(2);
/// An endpoint that has just failed by silence is probed for this long in any case. It has probably only paused.
const SHORT_SILENCE: Duration = Duration::from_secs(10);
/// A refusal describes an endpoint until an attempt that is this much later gets none.
const REFUSAL_VALIDITY: Duration = Duration::from_millis(2_500);
/// Interval at which outdated records are dropped.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of ports, and of endpoints, with a record. The global rate limits still apply to the others.
const MAX_RECORDS: usize = 8_192;

/// The clients of a port on which something has failed.
#[derive(Debug)]
struct Demand {
    /// When the last [`BUSY_CLIENTS`] were noticed, oldest first.
    clients: VecDeque<Instant>,
    failed_at: Option<Instant>,
    answered_at: Option<Instant>,
    /// When something last failed on the port, or was still failing.
    needed_at: Instant,
}

impl Demand {
    fn add_clients(&mut self, count: u32, now: Instant) {
        for _ in 0..count.min(BUSY_CLIENTS) {
            if self.clients.len() == BUSY_CLIENTS as usize {
                self.clients.pop_front();
            }
            self.clients.push_back(now);
        }
    }

    fn had_client_within(&self, period: Duration, now: Instant) -> bool {
        self.clients.back().is_some_and(|last| now < *last + period)
    }

    fn is_busy(&self, now: Instant) -> bool {
        let has_enough = self.clients.len() == BUSY_CLIENTS as usize && now < self.clients[0] + BUSY_WINDOW;
        has_enough && self.had_client_within(BUSY_GAP, now)
    }
}

/// The last attempt at an endpoint.
#[derive(Clone, Copy, Debug)]
struct LastAttempt {
    at: Instant,
    /// Whether the endpoint has since accepted an attempt or a client.
    has_accepted: bool,
    refused_at: Option<Instant>,
}

/// The recent attempts, and the clients that pay for further ones.
#[derive(Debug, Default)]
pub(super) struct Budget {
    demands: BTreeMap<Group, Demand>,
    attempts: BTreeMap<SocketAddr, LastAttempt>,
    next_prune_at: Option<Instant>,
}

impl Budget {
    /// Returns whether an attempt at `endpoint` may start.
    pub(super) fn allows(
        &self,
        index: &EndpointIndex,
        detector: &Detector,
        endpoint: SocketAddr,
        now: Instant,
    ) -> bool {
        let last = self.attempts.get(&endpoint);
        let failure = detector.failure(endpoint);
        // Clients still use it, and it may be blocking them.
        let may_be_blocking = failure.is_none() && last.is_some_and(|last| !last.has_accepted);
        let rest = if may_be_blocking { LONG_REST } else { REST };
        let has_rested = last.is_none_or(|last| now >= last.at + rest);
        let may_have_paused =
            failure.is_some_and(|failure| failure.reason == Reason::Timeout && now < failure.since + SHORT_SILENCE);
        let is_free = has_rested || may_have_paused || index.is_on_node(endpoint);
        if is_free && index.allows_probes(endpoint) {
            return true;
        }

        let is_after_last = |event: Option<Instant>| event.zip(last).is_some_and(|(event, last)| event > last.at);
        index.ports_of(endpoint).filter_map(|port| self.demands.get(&port)).any(|demand| {
            // A Service that has opted out of probes gets them only while it has clients.
            if demand.is_busy(now) || (is_free && demand.had_client_within(LONG_REST, now)) {
                return true;
            }
            // Once another endpoint answers, a blocked one can be ejected.
            is_after_last(demand.failed_at) && (!may_be_blocking || is_after_last(demand.answered_at))
        })
    }

    /// Returns whether the endpoint has accepted since the last attempt, or has had none lately.
    pub(super) fn has_accepted(&self, endpoint: SocketAddr) -> bool {
        self.attempts.get(&endpoint).is_none_or(|last| last.has_accepted)
    }

    /// Returns whether the endpoint refuses the agent's attempts, as far as that is known.
    pub(super) fn is_refusing(&self, endpoint: SocketAddr) -> bool {
        let Some(last) = self.attempts.get(&endpoint) else { return false };
        last.refused_at.is_some_and(|at| last.at < at + REFUSAL_VALIDITY)
    }

    /// Returns whether the answers that clients get make a difference.
    pub(super) fn follows_clients(&self) -> bool {
        !self.demands.is_empty()
    }

    /// Records that `endpoint` has failed `count` clients. With a count of zero, it has failed the agent.
    pub(super) fn record_failure(&mut self, index: &EndpointIndex, endpoint: SocketAddr, count: u32, now: Instant) {
        for port in index.ports_of(endpoint) {
            if let Some(demand) = self.follow(port, now) {
                demand.add_clients(count, now);
                demand.failed_at = Some(now);
            }
        }
    }

    /// Records that `endpoint` has answered `count` clients.
    pub(super) fn record_answer(&mut self, index: &EndpointIndex, endpoint: SocketAddr, count: u32, now: Instant) {
        self.record_acceptance(endpoint);
        if !self.follows_clients() {
            return;
        }
        for port in index.ports_of(endpoint) {
            if let Some(demand) = self.demands.get_mut(&port) {
                demand.add_clients(count, now);
                demand.answered_at = Some(now);
            }
        }
    }

    /// Records that an attempt has started.
    pub(super) fn record_attempt(&mut self, endpoint: SocketAddr, now: Instant) {
        let previous = self.attempts.get(&endpoint);
        if previous.is_none() && self.attempts.len() >= MAX_RECORDS {
            return;
        }
        let refused_at = previous.and_then(|previous| previous.refused_at);
        self.attempts.insert(endpoint, LastAttempt { at: now, has_accepted: false, refused_at });
    }

    pub(super) fn record_outcome(&mut self, endpoint: SocketAddr, outcome: Outcome, now: Instant) {
        match outcome {
            Outcome::Accepted(_) => self.record_acceptance(endpoint),
            Outcome::Failed(Reason::Refused) => {
                if let Some(last) = self.attempts.get_mut(&endpoint) {
                    last.refused_at = Some(now);
                }
            }
            Outcome::Failed(_) | Outcome::Inconclusive => {}
        }
    }

    /// Lets the next attempt at `endpoint` start at once.
    pub(super) fn forget(&mut self, endpoint: SocketAddr) {
        self.attempts.remove(&endpoint);
    }

    /// Drops the records that make no difference any more. The ports of failing endpoints stay.
    pub(super) fn prune(&mut self, index: &EndpointIndex, detector: &Detector, now: Instant) {
        if self.next_prune_at.is_some_and(|at| now < at) {
            return;
        }
        self.next_prune_at = Some(now + PRUNE_INTERVAL);
        for port in detector.failing().flat_map(|endpoint| index.ports_of(endpoint)) {
            self.follow(port, now);
        }
        self.demands.retain(|_, demand| now < demand.needed_at + LONG_REST);
        self.attempts.retain(|_, last| now < last.at + LONG_REST);
    }

    fn record_acceptance(&mut self, endpoint: SocketAddr) {
        if let Some(last) = self.attempts.get_mut(&endpoint) {
            last.has_accepted = true;
            last.refused_at = None;
        }
    }

    /// Starts or continues to count the clients of a port, if there is room.
    fn follow(&mut self, port: Group, now: Instant) -> Option<&mut Demand> {
        if self.demands.len() >= MAX_RECORDS && !self.demands.contains_key(&port) {
            return None;
        }
        let unused = || Demand { clients: VecDeque::new(), failed_at: None, answered_at: None, needed_at: now };
        let demand = self.demands.entry(port).or_insert_with(unused);
        demand.needed_at = now;
        Some(demand)
    }
}
