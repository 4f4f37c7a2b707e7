//! Decides whether the model is current. All times are in milliseconds since the epoch.
//!
//! A watch on a server that has lost its quorum stays open and silent, so the model counts as current only while
//! linearizable reads succeed on the same server.

use fairlead_proto::v1::Kind;
use std::collections::{BTreeMap, VecDeque};

/// How long a confirmation by the quorum is valid.
const CONFIRMATION_LIFETIME_MS: i64 = 3_000;
/// How long a watch may be behind while the model counts as current.
const MAX_WATCH_DELAY_MS: i64 = 2_000;
/// How long confirmed revisions are remembered.
const REVISION_LOG_MS: i64 = 20_000;

/// The kind and the namespace of a watch. An empty namespace means all.
pub type WatchId = (Kind, String);

/// The state of the connection to the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Connection {
    /// The objects are being listed for the first time.
    #[default]
    Loading,
    /// The model is current.
    Live,
    /// The model may be out of date, and the cause is not known yet.
    Reconnecting,
    /// Servers respond, but none can confirm a read. The text has the details.
    NoQuorum(String),
    /// No server responds. The text is the last error.
    Disconnected(String),
    /// The servers reject the credentials. The text is their error.
    Denied(String),
}

/// The evidence that the model is current.
#[derive(Default)]
pub struct Freshness {
    /// The state according to the last connection attempt.
    pub connection: Connection,
    /// Why the last connection ended. Empty once another has loaded the model.
    pub last_error: String,
    /// When the model was last known to be current.
    pub current_at: Option<i64>,
    /// Since when each watch that is behind has been so.
    pub behind: BTreeMap<WatchId, i64>,
    /// The times of recent confirmations and the cluster's revision at each, oldest first.
    revisions: VecDeque<(i64, u64)>,
}

impl Freshness {
    /// Records that a linearizable read returned `revision`.
    pub fn confirm(&mut self, revision: u64, now: i64) {
        // A restored or recreated cluster can have a lower revision.
        self.revisions.retain(|(_, earlier)| *earlier <= revision);
        self.revisions.push_back((now, revision));
        while self.revisions.get(1).is_some_and(|(time, _)| (now - time).abs() > REVISION_LOG_MS) {
            self.revisions.pop_front();
        }
        if self.state(now) == Connection::Live {
            self.current_at = Some(now);
        }
    }

    /// Returns the highest revision that the cluster is known to have had at `time`.
    pub fn revision_at(&self, time: i64) -> u64 {
        self.revisions.iter().rev().find(|(confirmed, _)| *confirmed <= time).map_or(0, |(_, revision)| *revision)
    }

    /// Returns the state at `now`.
    pub fn state(&self, now: i64) -> Connection {
        let is_confirmed = self.revisions.back().is_some_and(|(time, _)| (now - time).abs() < CONFIRMATION_LIFETIME_MS);
        let is_behind = self.behind.values().any(|since| now - since > MAX_WATCH_DELAY_MS);
        match &self.connection {
            Connection::Live if !is_confirmed || is_behind => Connection::Reconnecting,
            connection => connection.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_live_only_with_a_recent_confirmation_and_timely_watches() {
        let mut freshness = Freshness { connection: Connection::Live, ..Freshness::default() };
        assert_eq!(freshness.state(0), Connection::Reconnecting);
        freshness.confirm(7, 10_000);
        assert_eq!(freshness.state(12_900), Connection::Live);
        assert_eq!(freshness.state(13_000), Connection::Reconnecting);
        freshness.behind.insert((Kind::Pod, String::new()), 13_000);
        freshness.confirm(8, 15_500);
        assert_eq!((freshness.state(15_500), freshness.current_at), (Connection::Reconnecting, Some(10_000)));
    }

    #[test]
    fn remembers_recent_revisions_of_the_same_cluster() {
        let mut freshness = Freshness::default();
        (1..=100).for_each(|second| freshness.confirm(second, i64::try_from(second).unwrap() * 1_000));
        assert_eq!([97_500, 100_000].map(|time| freshness.revision_at(time)), [97, 100]);
        assert!(freshness.revisions.len() < 25);
        freshness.confirm(3, 101_000);
        assert_eq!([100_000, 101_000].map(|time| freshness.revision_at(time)), [0, 3]);
    }
}
