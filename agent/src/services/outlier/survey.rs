//! Finds the [`Traffic`] between two surveys of conntrack, for a host whose kernel has no handshake sets. Pure; callers
//! pass the time.
//!
//! A connection that was refused with a reset leaves no entry. Only `active` finds its endpoint.

use crate::services::outlier::traffic::{Clients, Traffic};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

/// Maximum number of connections that a survey remembers, at eight bytes each. It ignores further ones.
const MAX_CONNECTIONS: usize = 1 << 20;
/// Maximum number of endpoints with new connections in one survey.
const MAX_ENDPOINTS: usize = 10_000;

/// A connection in one stage of its life. It is new again once it has been answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Connection {
    pub(super) id: u32,
    /// Whether its handshake is complete.
    pub(super) is_answered: bool,
}

/// The connections to one endpoint that the last survey did not have.
#[derive(Debug, Default)]
struct News {
    answered: u32,
    pending: Vec<Connection>,
}

/// Compares each survey with the one before it.
#[derive(Debug, Default)]
pub(super) struct Surveys {
    /// The connections of the last survey, sorted.
    known: Vec<Connection>,
    /// When the last survey started.
    known_at: Option<Instant>,
    /// Those of the survey in progress.
    current: Vec<Connection>,
    news: BTreeMap<SocketAddr, News>,
}

impl Surveys {
    /// Adds a connection to the survey in progress.
    pub(super) fn add(&mut self, endpoint: SocketAddr, connection: Connection) {
        if self.current.len() >= MAX_CONNECTIONS {
            return;
        }
        if self.known.binary_search(&connection).is_ok() {
            self.current.push(connection);
            return;
        }
        if self.news.len() >= MAX_ENDPOINTS && !self.news.contains_key(&endpoint) {
            return;
        }
        let news = self.news.entry(endpoint).or_default();
        if connection.is_answered {
            news.answered += 1;
            self.current.push(connection);
        } else {
            news.pending.push(connection);
        }
    }

    /// Ends the survey that started at `started_at`, and returns what is new in it.
    pub(super) fn finish(&mut self, started_at: Instant) -> Traffic {
        let mut traffic = Traffic { complete_until: Some(started_at), ..Traffic::default() };
        for (endpoint, news) in std::mem::take(&mut self.news) {
            if news.answered == 0 {
                let count = u32::try_from(news.pending.len()).unwrap_or(u32::MAX);
                traffic.unanswered.push(Clients { endpoint, at: started_at, count });
                self.current.extend(news.pending);
                continue;
            }
            // The pending ones may be older than the answers, so the next survey judges them. The answers in the first
            // survey may have any age.
            if let Some(at) = self.known_at {
                traffic.answered.push(Clients { endpoint, at, count: news.answered });
            }
        }
        self.known = std::mem::take(&mut self.current);
        self.known.sort_unstable();
        self.known_at = Some(started_at);
        traffic
    }

    /// Drops a survey that could not be completed.
    pub(super) fn abandon(&mut self) {
        self.current.clear();
        self.news.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_connection_counts_once_in_each_stage() {
        let mut surveys = Surveys::default();
        let mut survey = |answered: &[u32], pending: &[u32]| {
            for (ids, is_answered) in [(answered, true), (pending, false)] {
                for &id in ids {
                    surveys.add(([10, 0, 0, 1], 80).into(), Connection { id, is_answered });
                }
            }
            let traffic = surveys.finish(Instant::now());
            [traffic.answered, traffic.unanswered].map(|all| all.iter().map(|clients| clients.count).sum::<u32>())
        };
        assert_eq!(survey(&[1], &[]), [0, 0], "the age of this one is unknown");
        assert_eq!(survey(&[1, 2, 3], &[4]), [2, 0]);
        assert_eq!(survey(&[1, 2, 3], &[4, 5]), [0, 2]);
        assert_eq!(survey(&[2, 3], &[4, 5]), [0, 0]);
        assert_eq!(survey(&[2, 3, 5], &[4]), [1, 0]);
    }
}
