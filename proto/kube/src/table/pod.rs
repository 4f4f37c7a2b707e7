//! Table rows for Pods. The Status cell summarizes all containers in one word: the pod's own reason, the reason of a
//! blocking init container, or the reason of an app container. A pending deletion takes precedence over all of them.

use crate::table::age::seconds;
use crate::table::{NONE, at, condition, created, human_duration, list, name, number, text, text_or};
use serde_json::{Value, json};

/// The status reason of a pod whose node is unreachable.
const NODE_LOST: &str = "NodeLost";

pub(super) fn pod(object: &Value, now: i64) -> Vec<Value> {
    let seen = Seen::of(object);
    let restarts = match seen.last_restart {
        Some(last) if seen.restarts != 0 => {
            format!("{} ({} ago)", seen.restarts, human_duration(now.saturating_sub(last)))
        }
        _ => seen.restarts.to_string(),
    };
    let address = list(object, &["status", "podIPs"]).first().map_or(NONE, |first| text_or(first, &["ip"], NONE));
    vec![
        name(object),
        format!("{}/{}", seen.ready, seen.containers).into(),
        seen.reason.into(),
        restarts.into(),
        created(object, now),
        address.into(),
        text_or(object, &["spec", "nodeName"], NONE).into(),
        text_or(object, &["status", "nominatedNodeName"], NONE).into(),
        gates(object).into(),
    ]
}

/// Returns the row conditions of a pod: `Completed` if it has succeeded or failed, and otherwise `None`.
pub(super) fn conditions(object: &Value) -> Option<Value> {
    let (reason, message) = match text(object, &["status", "phase"]) {
        "Succeeded" => ("Succeeded", "The pod has completed successfully."),
        "Failed" => ("Failed", "The pod failed."),
        _ => return None,
    };
    Some(json!([{"type": "Completed", "status": "True", "reason": reason, "message": message}]))
}

/// Formats the number of satisfied readiness gates out of the total.
fn gates(object: &Value) -> String {
    let gates = list(object, &["spec", "readinessGates"]);
    if gates.is_empty() {
        return NONE.to_owned();
    }
    let open = gates.iter().filter(|gate| condition(object, text(gate, &["conditionType"])) == "True");
    format!("{}/{}", open.count(), gates.len())
}

/// A summary of a pod's container statuses.
#[derive(Default)]
struct Seen {
    reason: String,
    ready: usize,
    containers: usize,
    restarts: i64,
    /// The time of the most recent restart, in seconds since the Unix epoch.
    last_restart: Option<i64>,
}

impl Seen {
    fn of(object: &Value) -> Self {
        let phase = text(object, &["status", "phase"]);
        let sidecars = list(object, &["spec", "initContainers"]).iter().filter(|one| is_sidecar(one)).count();
        let mut seen = Self {
            reason: text_or(object, &["status", "reason"], phase).to_owned(),
            containers: list(object, &["spec", "containers"]).len() + sidecars,
            ..Self::default()
        };
        let gated = |one: &&Value| text(one, &["type"]) == "PodScheduled" && text(one, &["reason"]) == GATED;
        if list(object, &["status", "conditions"]).iter().any(|condition| gated(&condition)) {
            seen.reason = GATED.to_owned();
        }
        let (of_sidecars, initializing) = seen.init_containers(object);
        if !initializing || condition(object, "Initialized") == "True" {
            // Restarts of completed init containers no longer count.
            (seen.restarts, seen.last_restart) = of_sidecars;
            seen.app_containers(object);
        }
        if !at(object, &["metadata", "deletionTimestamp"]).is_null() {
            if text(object, &["status", "reason"]) == NODE_LOST {
                seen.reason = "Unknown".to_owned();
            } else if phase != "Succeeded" && phase != "Failed" {
                seen.reason = "Terminating".to_owned();
            }
        }
        seen
    }

    /// Adds the init containers, up to the first one that blocks the pod. Returns the sidecars' restart count and last
    /// restart time, and whether an init container is blocking.
    fn init_containers(&mut self, object: &Value) -> ((i64, Option<i64>), bool) {
        let specs = list(object, &["spec", "initContainers"]);
        let mut of_sidecars = (0, None);
        for (index, status) in list(object, &["status", "initContainerStatuses"]).iter().enumerate() {
            let spec = specs.iter().find(|spec| text(spec, &["name"]) == text(status, &["name"]));
            let sidecar = spec.is_some_and(is_sidecar);
            let (restarts, last) = (number(status, &["restartCount"]), last_end(status));
            self.restarts = self.restarts.saturating_add(restarts);
            self.last_restart = self.last_restart.max(last);
            if sidecar {
                of_sidecars = (i64::saturating_add(of_sidecars.0, restarts), of_sidecars.1.max(last));
            }
            let ended = at(status, &["state", "terminated"]);
            if !ended.is_null() && number(ended, &["exitCode"]) == 0 {
                continue;
            }
            if sidecar && at(status, &["started"]).as_bool() == Some(true) {
                self.ready += usize::from(is_ready(status));
                continue;
            }
            let waiting = text(status, &["state", "waiting", "reason"]);
            self.reason = if !ended.is_null() {
                format!("Init:{}", end_reason(ended))
            } else if !waiting.is_empty() && waiting != "PodInitializing" {
                format!("Init:{waiting}")
            } else {
                format!("Init:{index}/{}", specs.len())
            };
            return (of_sidecars, true);
        }
        (of_sidecars, false)
    }

    /// Adds the app containers in reverse order, so that the first container's reason wins.
    fn app_containers(&mut self, object: &Value) {
        // Agents report one Ready condition per pod. Without container statuses, it stands for every container.
        if at(object, &["status", "containerStatuses"]).is_null() && condition(object, "Ready") == "True" {
            self.ready += list(object, &["spec", "containers"]).len();
        }
        let mut running = false;
        for status in list(object, &["status", "containerStatuses"]).iter().rev() {
            self.restarts = self.restarts.saturating_add(number(status, &["restartCount"]));
            self.last_restart = self.last_restart.max(last_end(status));
            let waiting = text(status, &["state", "waiting", "reason"]);
            let ended = at(status, &["state", "terminated"]);
            if !waiting.is_empty() {
                waiting.clone_into(&mut self.reason);
            } else if !ended.is_null() {
                self.reason = end_reason(ended);
            } else if is_ready(status) && !at(status, &["state", "running"]).is_null() {
                running = true;
                self.ready += 1;
            }
        }
        // The pod has not completed while any container is still running.
        if running && self.reason == "Completed" {
            let ready = condition(object, "Ready") == "True";
            self.reason = if ready { "Running" } else { "NotReady" }.to_owned();
        }
    }
}

const GATED: &str = "SchedulingGated";

fn is_ready(status: &Value) -> bool {
    at(status, &["ready"]).as_bool() == Some(true)
}

/// Returns whether an init container is a sidecar, which keeps running alongside the app containers (KEP-753).
fn is_sidecar(spec: &Value) -> bool {
    text(spec, &["restartPolicy"]) == "Always"
}

/// Returns when the container's previous instance terminated, in seconds since the Unix epoch.
fn last_end(status: &Value) -> Option<i64> {
    seconds(text(status, &["lastState", "terminated", "finishedAt"]))
}

fn end_reason(ended: &Value) -> String {
    let (reason, signal) = (text(ended, &["reason"]), number(ended, &["signal"]));
    if !reason.is_empty() {
        reason.to_owned()
    } else if signal != 0 {
        format!("Signal:{signal}")
    } else {
        format!("ExitCode:{}", number(ended, &["exitCode"]))
    }
}
