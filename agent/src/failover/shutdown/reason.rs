//! Asks systemd why the agent has received a stop signal (org.freedesktop.systemd1(5)). It needs no privileges.

use crate::pods::workload::systemd::{Bus, Systemd, SystemdError, UNIT_INTERFACE};
use std::time::Duration;
use zbus::zvariant::OwnedObjectPath;

const MANAGER_PATH: &str = "/org/freedesktop/systemd1";
/// systemd resolves this path to the caller's unit, whatever its name.
const OWN_UNIT_PATH: &str = "/org/freedesktop/systemd1/unit/self";
const SYSTEM_STATE: (&str, &str) = ("org.freedesktop.systemd1.Manager", "SystemState");
const JOB_TYPE: (&str, &str) = ("org.freedesktop.systemd1.Job", "JobType");
/// Time limit for the whole exchange. During a shutdown, the bus may accept a connection and never serve it.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Why the agent is being stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The host is powering off or rebooting.
    HostShutdown,
    /// The agent's unit is stopped, and not about to start again.
    UnitStop,
    /// A restart, a signal that systemd did not send, or a host on which systemd cannot be asked.
    Other,
}

/// Returns why the agent is being stopped, within 2 s.
pub async fn ask_systemd(bus: &Bus) -> StopReason {
    let error = match tokio::time::timeout(TIMEOUT, read_reason(bus)).await {
        Ok(Ok(reason)) => return reason,
        Ok(Err(SystemdError::Off | SystemdError::NotBooted)) => return StopReason::Other,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {} s", TIMEOUT.as_secs()),
    };
    tracing::warn!(error, "failed to ask systemd why the agent is stopping; assuming a restart");
    StopReason::Other
}

async fn read_reason(bus: &Bus) -> Result<StopReason, SystemdError> {
    let systemd = Systemd::connect(bus).await?;
    if read_text(&systemd, MANAGER_PATH, SYSTEM_STATE).await? == "stopping" {
        return Ok(StopReason::HostShutdown);
    }
    let Some(job) = systemd.property(OWN_UNIT_PATH, (UNIT_INTERFACE, "Job")).await? else {
        return Ok(StopReason::Other);
    };
    let (id, path): (u32, OwnedObjectPath) = job.try_into()?;
    // A restart job keeps its type until the unit has stopped.
    let is_stop = id != 0 && read_text(&systemd, path.as_str(), JOB_TYPE).await? == "stop";
    Ok(if is_stop { StopReason::UnitStop } else { StopReason::Other })
}

/// Reads a string property. It is empty if the object is gone.
async fn read_text(systemd: &Systemd, path: &str, property: (&str, &str)) -> Result<String, SystemdError> {
    Ok(systemd.property(path, property).await?.map(String::try_from).transpose()?.unwrap_or_default())
}
