//! Deletes stored Events an hour after their last occurrence, like kube-apiserver's `--event-ttl`.
//!
//! Each delete has a revision precondition, so an Event that recurs in the meantime is kept. [`expired_events`] is
//! pure.

use crate::machine::State;
use crate::raft::Consensus;
use crate::raft::proposer::Proposer;
use fairlead_proto::internal::v1::{Delete, command};
use fairlead_proto::v1::{Event, Kind};
use tokio_util::sync::CancellationToken;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::controller::events::*;

/// How long an Event is kept after its last occurrence, in seconds.
const EVENT_TTL_SECONDS: i64 = 3_600;
/// How far in the future an Event's creation may be and still count, in seconds.
const MAX_CLOCK_SKEW_SECONDS: i64 = 2 * EVENT_TTL_SECONDS;
/// How often to check for expired Events.
const CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(30);
/// Maximum number of Events deleted per check.
const MAX_DELETIONS_PER_CHECK: usize = 256;

/// Returns delete commands for up to `limit` Events that have expired at `now`, in Unix seconds.
#[must_use]
pub fn expired_events(state: &State, now: i64, limit: usize) -> Vec<Delete> {
    let events = state.list(Kind::Event, "").filter(|object| {
        let last = object.as_event().map(|event| last_seen(event, now)).unwrap_or_default();
        now.saturating_sub(last) > EVENT_TTL_SECONDS
    });
    let delete = |object: &fairlead_proto::model::ObjectRef| Delete {
        key: Some(object.key().to_wire()),
        expect_uid: object.metadata().uid.clone(),
        expect_revision: object.metadata().revision,
        grace_period_seconds: None,
    };
    events.take(limit).map(|event| delete(&event)).collect()
}

/// Returns the time of an Event's last occurrence as reported by its client, but no earlier than its creation.
///
/// If the Event was created far beyond `now`, a server's clock was wrong. Such times are then ignored, because they
/// would keep the Event until they have come.
fn last_seen(event: &Event, now: i64) -> i64 {
    let seconds = |text: &str| text.parse().map(jiff::Timestamp::as_second).unwrap_or_default();
    let created = event.metadata.as_ref().map(|metadata| seconds(&metadata.creation_timestamp)).unwrap_or_default();
    let series = serde_json::from_str::<serde_json::Value>(&event.extra_json).unwrap_or_default();
    let last_observed =
        series.pointer("/series/lastObservedTime").and_then(serde_json::Value::as_str).unwrap_or_default();
    let times = [created, seconds(&event.last_timestamp), seconds(last_observed)];
    let is_future = |time: i64| time.saturating_sub(now) > MAX_CLOCK_SKEW_SECONDS;
    times.into_iter().filter(|time| !is_future(created) || !is_future(*time)).max().unwrap_or_default()
}

/// Deletes expired Events while this member is the leader.
pub async fn run(consensus: Consensus, proposer: Proposer, cancel: CancellationToken) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            _ = tick.tick() => {}
        }
        if !consensus.is_leader() {
            continue;
        }
        let now = i64::try_from(crate::runtime::time::now_ms() / 1000).unwrap_or(i64::MAX);
        for delete in expired_events(&consensus.local_snapshot().state, now, MAX_DELETIONS_PER_CHECK) {
            if let Err(error) = proposer.propose(command::Kind::Delete(delete)).await {
                tracing::debug!(%error, "failed to delete an expired Event; will retry");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, event, put_with};

    #[test]
    fn event_expires_an_hour_after_last_occurrence() {
        let mut world = World::newest();
        let mut store_event = |name: &str, last: &str, extra: &str| {
            let stored = Event { last_timestamp: last.into(), extra_json: extra.into(), ..event(name) };
            world.run(put_with(stored.into(), None));
        };
        let created_at = 1_700_000_003;
        store_event("once", "", "");
        store_event("again", "2023-11-14T23:00:00Z", "");
        store_event("series", "", r#"{"series":{"lastObservedTime":"2023-11-14T23:00:00.000000Z","count":2}}"#);
        store_event("unclear", "yesterday", "no JSON");
        let names = |now: i64, limit: usize| -> Vec<String> {
            expired_events(&world.snapshot.state, now, limit)
                .into_iter()
                .map(|command| command.key.unwrap().name)
                .collect()
        };
        assert_eq!(names(created_at + EVENT_TTL_SECONDS - 5, 9), [""; 0]);
        assert_eq!(names(created_at + EVENT_TTL_SECONDS + 60, 9), ["once", "unclear"]);
        // 23:00 is 1_700_002_800.
        assert_eq!(names(1_700_002_800 + EVENT_TTL_SECONDS, 9), ["once", "unclear"]);
        assert_eq!(names(1_700_002_801 + EVENT_TTL_SECONDS, 9), ["again", "once", "series", "unclear"]);
        assert_eq!(names(created_at - 600, 9), [""; 0]);
        assert_eq!(names(created_at - 9 * 86_400, 9).len(), 4, "created by a clock that was ahead");
        assert_eq!(names(i64::MAX, 1), ["again"]);
        let delete = expired_events(&world.snapshot.state, i64::MAX, 1).remove(0);
        let revision = delete.expect_revision;
        assert_ne!(revision, 0);
        assert_eq!(world.run(command::Kind::Delete(delete)).outcome.rejection, None);
    }
}
