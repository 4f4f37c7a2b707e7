//! Reports the agent's calls that do not return, in the log and as a node condition.

use crate::host::conditions::{AGENT_RESPONSIVE, Reporter, failing, is_examined};
use crate::runtime::timer::next_beat;
use fairlead_proto::{hangs, simulation};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the condition up to date until cancelled. It is present only while a call hangs.
pub(crate) async fn report(reporter: Reporter, cancel: CancellationToken) {
    // The calls are timed by the real clock, and those of all simulated hosts share one list.
    if simulation::is_enabled() {
        return cancel.cancelled().await;
    }
    let mut previous = Vec::new();
    loop {
        let hung = hangs::older_than(hangs::LIMIT);
        publish(&reporter, &hung, &previous);
        previous = hung;
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep_until(next_beat(Instant::now(), CHECK_INTERVAL).into()) => {}
        }
    }
}

fn publish(reporter: &Reporter, hung: &[String], previous: &[String]) {
    for call in hung.iter().filter(|call| !previous.contains(call)) {
        tracing::error!(call, "a call hangs; continuing without it");
    }
    for call in previous.iter().filter(|call| !hung.contains(call)) {
        tracing::info!(call, "a call no longer hangs");
    }
    if hung.is_empty() {
        if !previous.is_empty() {
            reporter.remove_condition(AGENT_RESPONSIVE);
        }
        return;
    }
    // A report replaces the stored one, so this condition alone must not cause the first.
    if is_examined(&reporter.subscribe().borrow()) {
        let message = format!("not finished after {} s: {}", hangs::LIMIT.as_secs(), hung.join("; "));
        let fix = "repair the disk, program or service that the message names; dmesg may show the cause";
        reporter.set_conditions(vec![failing(AGENT_RESPONSIVE, "CallHangs", &message, fix)]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::conditions::node_address;
    use fairlead_proto::v1::HostConditionState;

    #[test]
    fn condition_fails_while_a_call_hangs() {
        let (reporter, hung) = (Reporter::default(), ["reading a file".to_owned()]);
        let conditions = || reporter.subscribe().borrow().conditions.clone();
        publish(&reporter, &hung, &[]);
        assert_eq!(conditions(), []);
        reporter.set_conditions(vec![node_address(None)]);
        publish(&reporter, &hung, &hung);
        let condition = conditions().remove(0);
        assert_eq!((condition.r#type.as_str(), condition.state()), (AGENT_RESPONSIVE, HostConditionState::Failing));
        assert!(condition.message.ends_with("reading a file"));
        publish(&reporter, &[], &hung);
        assert_eq!(conditions(), [node_address(None)]);
    }
}
