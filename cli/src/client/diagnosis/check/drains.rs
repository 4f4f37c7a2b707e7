//! Notices nodes that were left drained. Pure.

use crate::client::diagnosis::check::{Section, topic};
use crate::client::diagnosis::findings::{Finding, Impact, Level};
use crate::client::plural::format_age;
use fairlead_proto::model::annotations::DRAIN;
use fairlead_proto::v1::Node;
use fairlead_server::machine::internal::DRAINED_SINCE;

/// How long ordinary maintenance takes, in seconds. A longer drain may have been forgotten.
const MAINTENANCE_SECONDS: u64 = 3_600;

/// The drain of a node.
#[derive(Clone, Copy, Debug)]
pub struct Drain {
    /// `None` if it began before the servers recorded that.
    pub age_seconds: Option<u64>,
}

impl Drain {
    /// Returns `None` if the node is not drained.
    pub fn of(node: &Node, now_s: i64) -> Option<Self> {
        let annotations = &node.metadata.as_ref()?.annotations;
        let age_seconds = annotations.get(DRAINED_SINCE).and_then(|time| seconds_since(time, now_s));
        annotations.get(DRAIN).is_some_and(|value| value == "true").then_some(Self { age_seconds })
    }

    /// Returns `drained`, with the duration if that is known.
    pub fn describe(self) -> String {
        self.age_seconds.map_or("drained".to_owned(), |seconds| format!("drained for {}", format_age(seconds)))
    }
}

/// Returns the seconds since an RFC 3339 `time`, or 0 if another clock has put it in the future.
pub fn seconds_since(time: &str, now_s: i64) -> Option<u64> {
    let then_s = time.parse::<jiff::Timestamp>().ok()?.as_second();
    Some(u64::try_from(now_s.saturating_sub(then_s)).unwrap_or(0))
}

/// Returns whether a node is drained, and has not been down for longer than ordinary maintenance takes.
pub fn is_in_maintenance(node: &Node, now_s: i64) -> bool {
    let Some(drain) = Drain::of(node, now_s) else { return false };
    seconds_down(node, now_s).or(drain.age_seconds).is_some_and(|seconds| seconds < MAINTENANCE_SECONDS)
}

/// Returns for how long a node has not been ready.
pub fn seconds_down(node: &Node, now_s: i64) -> Option<u64> {
    let conditions = &node.status.as_ref()?.conditions;
    let unready = conditions.iter().find(|condition| condition.is_readiness() && !condition.is_true())?;
    seconds_since(&unready.last_transition_time, now_s)
}

/// Marks the findings that the host `name` is down as expected, and replaces their advice to remove it.
pub fn excuse(sections: &mut [Section], name: &str) {
    for section in sections {
        let is_its_node = section.name == format!("node {name}");
        for finding in section.findings.iter_mut().filter(|finding| finding.level == Level::Wrong) {
            let is_its_server = finding.topic == topic::MEMBERS && finding.text.starts_with(&format!("{name} "));
            if is_its_server || (is_its_node && finding.topic == topic::NODES) {
                finding.impact = Impact::Maintenance;
                finding.hint =
                    format!("{name} is drained for maintenance; once it is up, run `fairlead uncordon {name}`");
            }
        }
    }
}

/// Returns a reminder for a drained node, which becomes a warning once the drain has outlasted ordinary maintenance.
pub fn evaluate(node: &Node, now_s: i64) -> Option<Finding> {
    let (drain, name) = (Drain::of(node, now_s)?, &node.metadata.as_ref()?.name);
    let text = format!("{name} has been {}, so its pods get no traffic", drain.describe());
    let undo = format!("fairlead uncordon {name}");
    Some(if drain.age_seconds.is_some_and(|seconds| seconds < MAINTENANCE_SECONDS) {
        Finding::advice(format!("{text} until `{undo}`"))
    } else {
        Finding::warn(text, format!("when its maintenance is over, run `{undo}`")).with_topic(topic::NODES)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::ObjectMeta;

    #[test]
    fn a_long_drain_and_one_of_unknown_age_are_warnings() {
        let level = |annotations: &[(&str, &str)], now_s| {
            let annotations = annotations.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
            let metadata = Some(ObjectMeta { name: "n1".into(), annotations, ..ObjectMeta::default() });
            evaluate(&Node { metadata, ..Node::default() }, now_s).map(|finding| finding.level)
        };
        let drained = [(DRAIN, "true"), (DRAINED_SINCE, "1970-01-01T00:00:10Z")];
        assert_eq!(
            [0, 600, 7_200].map(|now_s| level(&drained, now_s)),
            [Level::Note, Level::Note, Level::Warn].map(Some)
        );
        assert_eq!(level(&drained[..1], 0), Some(Level::Warn));
        assert_eq!(level(&[(DRAIN, "false")], 0), None);
    }
}
