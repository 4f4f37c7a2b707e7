//! What this node's clients have met at the endpoints, and the silences that follow from it. Pure; callers pass the
//! time.
//!
//! A *silence* begins with a SYN that an endpoint does not answer. It ends when the endpoint answers any client, or when
//! clients stop trying. A refusal is no answer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A silence is forgotten after this long without a SYN.
pub(super) const LAPSE: Duration = crate::services::shared_table::handshakes::RETRIED_TIMEOUT;
/// A silence persists once a SYN that is this much later than its first goes unanswered. A pause of 3 s is shorter.
const PERSISTENCE: Duration = Duration::from_millis(3_500);
/// While clients keep trying, the agent finds out at this interval whether the endpoint refuses connections.
const INQUIRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of silences. Further ones are not noticed.
const MAX_SILENCES: usize = 16_384;

/// Some connections to one endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Clients {
    pub(super) endpoint: SocketAddr,
    pub(super) at: Instant,
    /// How many there were at least. It is zero if they are also reported in another way.
    pub(super) count: u32,
}

/// What has become known about clients since the last step.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// Those that got a SYN-ACK, each with the earliest time at which that can have happened.
    pub(super) answered: Vec<Clients>,
    /// Those that have got none so far, oldest first. They are later than the `answered` ones of the same endpoint.
    pub(super) unanswered: Vec<Clients>,
    /// If set, every answer up to this time has been reported.
    pub(super) complete_until: Option<Instant>,
}

/// The time in which an endpoint has answered no client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Silence {
    /// When the first SYN was sent.
    pub(super) since: Instant,
    /// When the latest SYN was sent.
    tried_at: Instant,
    /// The number of SYNs that have not been counted as failures.
    pub(super) uncounted: u32,
    /// Whether a SYN has been sent since the last confirmation started.
    pub(super) is_unexamined: bool,
    /// When the agent last tried the endpoint itself, or `since`.
    pub(super) inquired_at: Instant,
    /// When the SYN that makes the silence persist was noticed.
    pub(super) persists_from: Option<Instant>,
}

impl Silence {
    fn new(since: Instant) -> Self {
        Self { since, tried_at: since, uncounted: 0, is_unexamined: true, inquired_at: since, persists_from: None }
    }

    /// Returns whether clients have kept trying for so long that the agent should try too.
    pub(super) fn needs_inquiry(&self) -> bool {
        self.tried_at >= self.inquired_at + INQUIRY_INTERVAL
    }
}

/// The silences that last, by endpoint.
#[derive(Debug, Default)]
pub(super) struct Silences(BTreeMap<SocketAddr, Silence>);

impl Silences {
    /// Ends, begins and extends silences.
    pub(super) fn record(&mut self, traffic: &Traffic, patience: Duration, now: Instant) {
        for answer in &traffic.answered {
            if self.0.get(&answer.endpoint).is_some_and(|silence| silence.since <= answer.at) {
                self.0.remove(&answer.endpoint);
            }
        }
        for clients in &traffic.unanswered {
            if self.0.len() >= MAX_SILENCES && !self.0.contains_key(&clients.endpoint) {
                continue;
            }
            let silence = self.0.entry(clients.endpoint).or_insert_with(|| Silence::new(clients.at));
            silence.tried_at = silence.tried_at.max(clients.at);
            silence.uncounted = silence.uncounted.saturating_add(clients.count);
            silence.is_unexamined = true;
            if silence.tried_at >= silence.since + PERSISTENCE + patience {
                silence.persists_from.get_or_insert(now);
            }
        }
        self.0.retain(|_, silence| now < silence.tried_at + LAPSE);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (SocketAddr, &Silence)> {
        self.0.iter().map(|(endpoint, silence)| (*endpoint, silence))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (SocketAddr, &mut Silence)> {
        self.0.iter_mut().map(|(endpoint, silence)| (*endpoint, silence))
    }

    /// Records that a confirmation has started. Only another SYN can cause the next.
    pub(super) fn mark_examined(&mut self, endpoint: SocketAddr, now: Instant) {
        if let Some(silence) = self.0.get_mut(&endpoint) {
            silence.is_unexamined = false;
            silence.inquired_at = now;
        }
    }

    pub(super) fn end(&mut self, endpoint: SocketAddr) {
        self.0.remove(&endpoint);
    }
}
