//! Table rows for Pods. The Status cell summarizes all containers in one word: the pod's own reason, the reason of a
//! blocking init container, or the reason of an app container. A pending deletion takes precedence over all of them.

use crate::table::age::parse_timestamp;
use crate::table::{
    NONE, age_cell, array_at, condition_status, human_duration, int_at, name_cell, str_at, str_at_or, value_at,
};
use serde_json::{Value, json};

/// The status reason of a pod whose node is unreachable.
const NODE_LOST: &str = "NodeLost";

pub(super) fn pod_cells(object: &Value, now: i64) -> Vec<Value> {
    let summary = PodSummary::from_pod(object);
    let restarts = match summary.last_restart {
        Some(last) if summary.restarts != 0 => {
            format!("{} ({} ago)", summary.restarts, human_duration(now.saturating_sub(last)))
        }
        _ => summary.restarts.to_string(),
    };
    let address = array_at(object, &["status", "podIPs"]).first().map_or(NONE, |first| str_at_or(first, &["ip"], NONE));
    vec![
        name_cell(object),
        format!("{}/{}", summary.ready, summary.containers).into(),
        summary.reason.into(),
        restarts.into(),
        age_cell(object, now),
        address.into(),
        str_at_or(object, &["spec", "nodeName"], NONE).into(),
        str_at_or(object, &["status", "nominatedNodeName"], NONE).into(),
        format_readiness_gates(object).into(),
    ]
}

/// Returns the row conditions of a pod: `Completed` if it has succeeded or failed, and otherwise `None`.
pub(super) fn row_conditions(object: &Value) -> Option<Value> {
    let (reason, message) = match str_at(object, &["status", "phase"]) {
        "Succeeded" => ("Succeeded", "The pod has completed successfully."),
        "Failed" => ("Failed", "The pod failed."),
        _ => return None,
    };
    Some(json!([{"type": "Completed", "status": "True", "reason": reason, "message": message}]))
}

/// Formats the number of satisfied readiness gates out of the total.
fn format_readiness_gates(object: &Value) -> String {
    let gates = array_at(object, &["spec", "readinessGates"]);
    if gates.is_empty() {
        return NONE.to_owned();
    }
    let satisfied = gates.iter().filter(|gate| condition_status(object, str_at(gate, &["conditionType"])) == "True");
    format!("{}/{}", satisfied.count(), gates.len())
}

/// A summary of a pod's container statuses.
#[derive(Default)]
struct PodSummary {
    reason: String,
    ready: usize,
    containers: usize,
    restarts: i64,
    /// The time of the most recent restart, in seconds since the Unix epoch.
    last_restart: Option<i64>,
}

impl PodSummary {
    fn from_pod(object: &Value) -> Self {
        let phase = str_at(object, &["status", "phase"]);
        let sidecars = array_at(object, &["spec", "initContainers"]).iter().filter(|item| is_sidecar(item)).count();
        let mut summary = Self {
            reason: str_at_or(object, &["status", "reason"], phase).to_owned(),
            containers: array_at(object, &["spec", "containers"]).len() + sidecars,
            ..Self::default()
        };
        let is_gated =
            |item: &&Value| str_at(item, &["type"]) == "PodScheduled" && str_at(item, &["reason"]) == SCHEDULING_GATED;
        if array_at(object, &["status", "conditions"]).iter().any(|condition| is_gated(&condition)) {
            summary.reason = SCHEDULING_GATED.to_owned();
        }
        let (sidecar_restarts, initializing) = summary.add_init_containers(object);
        if !initializing || condition_status(object, "Initialized") == "True" {
            // Restarts of completed init containers no longer count.
            (summary.restarts, summary.last_restart) = sidecar_restarts;
            summary.add_app_containers(object);
        }
        if !value_at(object, &["metadata", "deletionTimestamp"]).is_null() {
            if str_at(object, &["status", "reason"]) == NODE_LOST {
                summary.reason = "Unknown".to_owned();
            } else if phase != "Succeeded" && phase != "Failed" {
                summary.reason = "Terminating".to_owned();
            }
        }
        summary
    }

    /// Adds the init containers, up to the first one that blocks the pod. Returns the sidecars' restart count and last
    /// restart time, and whether an init container is blocking.
    fn add_init_containers(&mut self, object: &Value) -> ((i64, Option<i64>), bool) {
        let specs = array_at(object, &["spec", "initContainers"]);
        let mut sidecar_restarts = (0, None);
        for (index, status) in array_at(object, &["status", "initContainerStatuses"]).iter().enumerate() {
            let spec = specs.iter().find(|spec| str_at(spec, &["name"]) == str_at(status, &["name"]));
            let sidecar = spec.is_some_and(is_sidecar);
            let (restarts, last) = (int_at(status, &["restartCount"]), last_termination_time(status));
            self.restarts = self.restarts.saturating_add(restarts);
            self.last_restart = self.last_restart.max(last);
            if sidecar {
                sidecar_restarts = (i64::saturating_add(sidecar_restarts.0, restarts), sidecar_restarts.1.max(last));
            }
            let terminated = value_at(status, &["state", "terminated"]);
            if !terminated.is_null() && int_at(terminated, &["exitCode"]) == 0 {
                continue;
            }
            if sidecar && value_at(status, &["started"]).as_bool() == Some(true) {
                self.ready += usize::from(is_ready(status));
                continue;
            }
            let waiting = str_at(status, &["state", "waiting", "reason"]);
            self.reason = if !terminated.is_null() {
                format!("Init:{}", termination_reason(terminated))
            } else if !waiting.is_empty() && waiting != "PodInitializing" {
                format!("Init:{waiting}")
            } else {
                format!("Init:{index}/{}", specs.len())
            };
            return (sidecar_restarts, true);
        }
        (sidecar_restarts, false)
    }

    /// Adds the app containers in reverse order, so that the first container's reason wins.
    fn add_app_containers(&mut self, object: &Value) {
        // Agents report one Ready condition per pod. Without container statuses, it stands for every container.
        if value_at(object, &["status", "containerStatuses"]).is_null() && condition_status(object, "Ready") == "True" {
            self.ready += array_at(object, &["spec", "containers"]).len();
        }
        let mut running = false;
        for status in array_at(object, &["status", "containerStatuses"]).iter().rev() {
            self.restarts = self.restarts.saturating_add(int_at(status, &["restartCount"]));
            self.last_restart = self.last_restart.max(last_termination_time(status));
            let waiting = str_at(status, &["state", "waiting", "reason"]);
            let terminated = value_at(status, &["state", "terminated"]);
            if !waiting.is_empty() {
                waiting.clone_into(&mut self.reason);
            } else if !terminated.is_null() {
                self.reason = termination_reason(terminated);
            } else if is_ready(status) && !value_at(status, &["state", "running"]).is_null() {
                running = true;
                self.ready += 1;
            }
        }
        // The pod has not completed while any container is still running.
        if running && self.reason == "Completed" {
            let ready = condition_status(object, "Ready") == "True";
            self.reason = if ready { "Running" } else { "NotReady" }.to_owned();
        }
    }
}

const SCHEDULING_GATED: &str = "SchedulingGated";

fn is_ready(status: &Value) -> bool {
    value_at(status, &["ready"]).as_bool() == Some(true)
}

/// Returns whether an init container is a sidecar, which keeps running alongside the app containers (KEP-753).
fn is_sidecar(spec: &Value) -> bool {
    str_at(spec, &["restartPolicy"]) == "Always"
}

/// Returns when the container's previous instance terminated, in seconds since the Unix epoch.
fn last_termination_time(status: &Value) -> Option<i64> {
    parse_timestamp(str_at(status, &["lastState", "terminated", "finishedAt"]))
}

fn termination_reason(terminated: &Value) -> String {
    let (reason, signal) = (str_at(terminated, &["reason"]), int_at(terminated, &["signal"]));
    if !reason.is_empty() {
        reason.to_owned()
    } else if signal != 0 {
        format!("Signal:{signal}")
    } else {
        format!("ExitCode:{}", int_at(terminated, &["exitCode"]))
    }
}
