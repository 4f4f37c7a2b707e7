//! Checks the watch guarantees:
//!
//! - Events arrive once and in revision order, with no gaps between the start of a stream and its last message.
//! - All servers deliver the same events.
//! - A bookmark follows all events that it covers.
//! - The initial state reflects every write that was acknowledged before the watch was opened.

use super::{anomaly, verdict};
use crate::history::{Anomaly, Answer, Call, Operation, Verdict};
use crate::workload::watchers::{WatchEvent, WatchSession};
use crate::workload::{lists, registers, set};
use fairlead_proto::v1::EventType;
use std::collections::BTreeMap;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::validate::watches::*;

/// Checks all watch sessions against each other and against the acknowledged writes.
#[must_use]
pub fn check_watches(sessions: &[WatchSession], history: &[Operation]) -> Verdict {
    let mut anomalies = Vec::new();
    for session in sessions {
        check_order(session, &mut anomalies);
    }
    let log = merge_sessions(sessions, &mut anomalies);
    for session in sessions {
        check_gaps(session, &log, &mut anomalies);
    }
    check_writes(history, &log, sessions, &mut anomalies);
    check_initial_states(sessions, history, &mut anomalies);
    if log.is_empty() { Verdict::Unknown("no watcher received an event".to_owned()) } else { verdict(anomalies) }
}

fn describe_session(session: &WatchSession) -> String {
    format!("watcher {} at n{} from {:?}", session.watcher, session.node, session.from)
}

/// Returns the events after the initial state.
fn live_events(session: &WatchSession) -> impl Iterator<Item = &WatchEvent> {
    session.events.iter().filter(|event| !event.initial)
}

/// Returns the revision after which a session's live events start, or `None` if its initial state never completed.
fn base_revision(session: &WatchSession) -> Option<u64> {
    let end = session.events.iter().find(|event| event.initial && event.kind == EventType::Bookmark);
    session.from.or(end.map(|event| event.revision))
}

fn check_order(session: &WatchSession, anomalies: &mut Vec<Anomaly>) {
    let Some(mut last) = base_revision(session) else { return };
    for event in session.events.iter().filter(|event| event.initial && event.revision > last) {
        let message = format!(
            "{}: the initial state at revision {last} contains {} of revision {}",
            describe_session(session),
            event.key,
            event.revision
        );
        anomalies.push(anomaly("initial-state-from-later", message));
    }
    for event in live_events(session) {
        let bookmark = event.kind == EventType::Bookmark;
        if event.revision < last || (event.revision == last && !bookmark) {
            let message =
                format!("{}: revision {} of {:?} after {last}", describe_session(session), event.revision, event.key);
            anomalies.push(anomaly("watch-order", message));
        }
        last = last.max(event.revision);
    }
}

type Log = BTreeMap<u64, WatchEvent>;

/// Merges all sessions' events into one log, and reports sessions that disagree about a revision.
fn merge_sessions(sessions: &[WatchSession], anomalies: &mut Vec<Anomaly>) -> Log {
    let mut log = Log::new();
    for session in sessions {
        for event in live_events(session).filter(|event| event.kind != EventType::Bookmark) {
            match log.get(&event.revision) {
                Some(existing) if existing != event => {
                    let message = format!(
                        "{}: revision {} is {event:?}, but another session received {existing:?}",
                        describe_session(session),
                        event.revision
                    );
                    anomalies.push(anomaly("watchers-disagree", message));
                }
                Some(_) => {}
                None => drop(log.insert(event.revision, event.clone())),
            }
        }
    }
    log
}

/// Reports the first event that other sessions received and this one skipped.
fn check_gaps(session: &WatchSession, log: &Log, anomalies: &mut Vec<Anomaly>) {
    let Some(base) = base_revision(session) else { return };
    let Some(end) = live_events(session).map(|event| event.revision).max() else { return };
    let mut received =
        live_events(session).filter(|event| event.kind != EventType::Bookmark).map(|event| event.revision).peekable();
    for revision in log.range(base.saturating_add(1)..=end).map(|(revision, _)| *revision) {
        while received.next_if(|received| *received < revision).is_some() {}
        if received.peek() != Some(&revision) {
            let message =
                format!("{}: reached revision {end} but never received revision {revision}", describe_session(session));
            return anomalies.push(anomaly("watch-gap", message));
        }
    }
}

/// Reports acknowledged writes that a watcher skipped or received with different content.
fn check_writes(history: &[Operation], log: &Log, sessions: &[WatchSession], anomalies: &mut Vec<Anomaly>) {
    let spans: Vec<(u64, u64)> = sessions
        .iter()
        .filter_map(|session| Some((base_revision(session)?, live_events(session).map(|event| event.revision).max()?)))
        .collect();
    for (index, operation) in history.iter().enumerate() {
        let Answer::Done { revision } = operation.answer else { continue };
        let (key, value) = match &operation.call {
            Call::Write(key, value) | Call::Cas { key, to: value, .. } => {
                (format!("{}/{key}", registers::NAMESPACE), value)
            }
            Call::Append(key, value) => (format!("{}/{key}", lists::NAMESPACE), value),
            Call::Add(value) | Call::Remove(value) => (format!("{}/m{value}", set::NAMESPACE), value),
            Call::Read(_) | Call::ReadLists(_) | Call::ReadSet => continue,
        };
        match log.get(&revision) {
            Some(event) if event.key == key && ends_with_value(&event.value, *value) => {}
            Some(event) => {
                let message =
                    format!("{key} = {value} was acknowledged at {revision}, which watchers saw as {event:?}");
                anomalies.push(Anomaly { kind: "watch-differs-from-write", what: message, operations: vec![index] });
            }
            None if spans.iter().any(|(base, end)| *base < revision && revision <= *end) => {
                let message = format!("{key} = {value} was acknowledged at {revision}, which a watcher skipped");
                anomalies.push(Anomaly { kind: "watch-gap", what: message, operations: vec![index] });
            }
            None => {}
        }
    }
}

/// Returns whether `text` is `value` or a comma-separated list that ends with it.
fn ends_with_value(text: &str, value: u64) -> bool {
    text.rsplit(',').next().is_some_and(|last| last.parse() == Ok(value))
}

/// Reports initial states that are older than a revision returned to a client before the watch was opened.
fn check_initial_states(sessions: &[WatchSession], history: &[Operation], anomalies: &mut Vec<Anomaly>) {
    let mut acknowledged: Vec<(u64, u64)> =
        history.iter().filter_map(|operation| Some((operation.returned, operation.revision()?))).collect();
    acknowledged.sort_unstable();
    let mut newest = 0;
    for (_, revision) in &mut acknowledged {
        newest = newest.max(*revision);
        *revision = newest;
    }
    for session in sessions.iter().filter(|session| session.from.is_none()) {
        let before = acknowledged.partition_point(|(returned, _)| *returned < session.opened);
        let acknowledged_revision =
            before.checked_sub(1).and_then(|last| acknowledged.get(last)).map_or(0, |(_, revision)| *revision);
        if let Some(base) = base_revision(session)
            && base < acknowledged_revision
        {
            let message = format!(
                "{}: starts at revision {base}, but revision {acknowledged_revision} was already acknowledged",
                describe_session(session)
            );
            anomalies.push(anomaly("watch-starts-in-the-past", message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(revision: u64) -> WatchEvent {
        WatchEvent {
            kind: EventType::Modified,
            key: format!("{}/r1", registers::NAMESPACE),
            revision,
            initial: false,
            value: revision.to_string(),
            held: Vec::new(),
            uid: String::new(),
        }
    }

    fn bookmark(revision: u64, initial: bool) -> WatchEvent {
        WatchEvent { kind: EventType::Bookmark, key: String::new(), value: String::new(), initial, ..event(revision) }
    }

    fn session(from: Option<u64>, events: Vec<WatchEvent>) -> WatchSession {
        WatchSession { watcher: 1, node: 1, from, opened: 100, events, compacted: false }
    }

    fn write(revision: u64, returned: u64) -> Operation {
        Operation {
            process: 1,
            node: 1,
            called: 0,
            returned,
            call: Call::Write("r1".into(), revision),
            answer: Answer::Done { revision },
        }
    }

    fn anomaly_kinds(verdict: Verdict) -> Vec<&'static str> {
        match verdict {
            Verdict::Broken(anomalies) => anomalies.iter().map(|anomaly| anomaly.kind).collect(),
            Verdict::Valid => Vec::new(),
            Verdict::Unknown(why) => panic!("{why}"),
        }
    }

    #[test]
    fn complete_and_resumed_streams_pass() {
        let initial_session = session(None, vec![event(3), bookmark(4, true), event(5), event(7), bookmark(8, false)]);
        let initial_session = WatchSession {
            events: initial_session
                .events
                .into_iter()
                .enumerate()
                .map(|(index, item)| WatchEvent { initial: index < 2, ..item })
                .collect(),
            ..initial_session
        };
        let resumed = session(Some(5), vec![event(7), event(9)]);
        assert_eq!(
            anomaly_kinds(check_watches(&[initial_session, resumed], &[write(5, 200), write(7, 300)])),
            Vec::<&str>::new()
        );
    }

    #[test]
    fn detects_watch_violations() {
        let complete = || session(Some(4), vec![event(5), event(6), event(7)]);
        let cases: [(&str, Vec<WatchSession>, Vec<Operation>); 8] = [
            ("watch-order", vec![session(Some(4), vec![event(6), event(5)])], vec![]),
            ("watch-order", vec![session(Some(4), vec![event(5), event(5)])], vec![]),
            ("watch-order", vec![session(Some(4), vec![bookmark(6, false), event(5)])], vec![]),
            ("watch-gap", vec![complete(), session(Some(4), vec![event(5), event(7)])], vec![]),
            ("watch-gap", vec![complete(), session(Some(4), vec![event(5), bookmark(7, false)])], vec![]),
            ("watch-gap", vec![session(Some(4), vec![event(5), event(7)])], vec![write(6, 10)]),
            (
                "watchers-disagree",
                vec![complete(), session(Some(5), vec![WatchEvent { value: "x".into(), ..event(6) }])],
                vec![],
            ),
            ("watch-starts-in-the-past", vec![complete(), session(None, vec![bookmark(6, true)])], vec![write(7, 50)]),
        ];
        for (kind, sessions, history) in cases {
            let anomalies = anomaly_kinds(check_watches(&sessions, &history));
            assert!(anomalies.contains(&kind), "{kind}: {anomalies:?}");
        }
    }
}
