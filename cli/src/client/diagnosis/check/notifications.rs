//! Checks that the servers can send notifications, if any of them is meant to. Pure.

use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;
use crate::notify::runner::MAX_STATUS_AGE_MS;
use fairlead_proto::v1::MemberStatus;

/// Returns no finding for a cluster without notifications. Servers that do not respond are left to other checks.
pub fn evaluate(members: &[MemberStatus]) -> Vec<Finding> {
    let (mut findings, mut with_receiver, mut without_receiver) = (Vec::new(), Vec::new(), Vec::new());
    for member in members.iter().filter(|member| member.error.is_empty()) {
        // An older server neither has this nor relays it, so nothing follows from its absence.
        let Some(notifier) = &member.notifier else { continue };
        let name = member.name.as_str();
        if !notifier.error.is_empty() {
            let text = format!("{name} cannot send notifications: {}", notifier.error);
            findings.push(Finding::problem(text, format!("on {name}, run `fairlead notify test`")));
        } else if notifier.receiver.is_empty() {
            without_receiver.push(name);
        } else if notifier.age_ms >= MAX_STATUS_AGE_MS {
            let text = format!("the notifications of {name} have stopped");
            findings.push(Finding::problem(text, format!("on {name}, check the disk, and restart fairlead-server")));
        }
        if !notifier.receiver.is_empty() {
            with_receiver.push(name);
        }
    }
    if !with_receiver.is_empty() && !without_receiver.is_empty() {
        let (with, without) = (with_receiver.join(", "), without_receiver.join(", "));
        let text = format!("notifications are set up on {with}, but not on {without}");
        findings.push(Finding::warn(text, format!("run `fairlead notify set` on {without} too")));
    }
    if findings.is_empty() && !with_receiver.is_empty() {
        return vec![Finding::ok(format!("notifications are set up on {}", with_receiver.join(", ")))];
    }
    findings.into_iter().map(|finding| finding.with_topic(topic::NOTIFICATIONS)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::NotifierStatus;

    fn member(name: &str, receiver: &str, error: &str, age_ms: u64) -> MemberStatus {
        let notifier = NotifierStatus { receiver: receiver.into(), error: error.into(), age_ms, ..Default::default() };
        MemberStatus { name: name.into(), notifier: Some(notifier), ..MemberStatus::default() }
    }

    #[test]
    fn warns_of_a_server_that_would_not_send() {
        let texts = |members: &[MemberStatus]| evaluate(members).into_iter().map(|it| it.text).collect::<Vec<_>>();
        assert!(texts(&[member("a", "", "", 0), MemberStatus::default()]).is_empty());
        for (other, expected) in [
            (member("b", "program", "", 0), "notifications are set up on a, b"),
            (MemberStatus::default(), "notifications are set up on a"),
            (member("b", "", "", 0), "notifications are set up on a, but not on b"),
            (member("b", "", "bad file", 0), "b cannot send notifications: bad file"),
            (member("b", "webhook", "HTTP 404", 0), "b cannot send notifications: HTTP 404"),
            (member("b", "webhook", "", MAX_STATUS_AGE_MS), "the notifications of b have stopped"),
        ] {
            assert_eq!(texts(&[member("a", "webhook", "", 0), other]), [expected]);
        }
    }
}
