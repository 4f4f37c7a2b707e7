//! Starts and stops the units.

use crate::system::command;
use crate::system::systemd::{Unit, systemctl};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Allows for `network-online.target`, which some hosts reach only after two minutes.
const START_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the users and directories, and makes systemd read the units.
pub fn prepare() -> anyhow::Result<()> {
    command::change("systemd-sysusers", &["fairlead.conf"])?;
    command::change("systemd-tmpfiles", &["--create", "fairlead.conf"])?;
    systemctl(&["daemon-reload"]).map(drop)
}

/// Enables and starts a unit, and waits until it is ready. The error has the end of its log.
pub async fn start(name: &str) -> anyhow::Result<()> {
    // The failure of an earlier start, such as one at boot, must not be taken for that of this one.
    if !Unit::read(name)?.has("ActiveState=active") {
        stop(name)?;
    }
    enable(name)?;
    // The units restart forever, and a blocking start would wait for that.
    systemctl(&["start", "--no-block", name])?;
    wait_until_ready(name, None).await
}

/// Like [`start`], but a unit that is running starts again.
///
/// That takes one job of systemd, not a stop and a start. An agent that is being restarted keeps its LoadBalancer
/// addresses, whereas one that is being stopped hands them to other nodes.
pub async fn restart(name: &str) -> anyhow::Result<()> {
    let running = Unit::read(name)?;
    if !running.has("ActiveState=active") {
        return start(name).await;
    }
    enable(name)?;
    systemctl(&["restart", "--no-block", name])?;
    wait_until_ready(name, running.invocation()).await
}

fn enable(name: &str) -> anyhow::Result<()> {
    // With --force, a link to the unit file of an earlier version is replaced.
    systemctl(&["enable", "--no-reload", "--force", name]).map(drop)
}

/// Waits until a unit is ready. The state of `ending_invocation`, the run that a restart replaces, does not count.
async fn wait_until_ready(name: &str, ending_invocation: Option<&str>) -> anyhow::Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let unit = Unit::read(name)?;
        let is_ending = ending_invocation.is_some() && unit.invocation() == ending_invocation;
        if !is_ending {
            if unit.has("ActiveState=active") {
                return Ok(());
            }
            let has_failed = unit.has("ActiveState=failed") || unit.has("SubState=auto-restart");
            anyhow::ensure!(!has_failed, "{name} failed to start{}", log_tail(name));
        }
        anyhow::ensure!(Instant::now() < deadline, "{name} did not become ready{}", log_tail(name));
        sleep(POLL_INTERVAL).await;
    }
}

/// Stops a unit. That also cancels a start that is still queued, during which the unit counts as inactive.
pub fn stop(name: &str) -> anyhow::Result<()> {
    let unit = Unit::read(name)?;
    if unit.is_loaded() || unit.is_active() {
        systemctl(&["stop", name])?;
    }
    let _ = systemctl(&["reset-failed", name]);
    Ok(())
}

/// Stops a unit, and keeps it from starting at boot.
pub fn disable(name: &str) -> anyhow::Result<()> {
    if Unit::read(name)?.is_loaded() {
        systemctl(&["disable", "--no-reload", name])?;
    }
    stop(name)
}

/// Returns the last lines that a unit has logged since its latest start, to append to an error.
pub fn log_tail(name: &str) -> String {
    let Some(id) = Unit::read(name).ok().and_then(|unit| unit.invocation().map(str::to_owned)) else {
        return format!("; see `journalctl -u {name}`");
    };
    let _ = command::run("journalctl", &["--sync"], "", QUERY_TIMEOUT);
    // The first selects the program's own lines, and the second those of systemd about it.
    let (own, about) = (format!("_SYSTEMD_INVOCATION_ID={id}"), format!("INVOCATION_ID={id}"));
    let arguments = ["--lines=8", "--output=cat", "--quiet", "--no-pager", &own, "+", &about];
    let log = command::run("journalctl", &arguments, "", QUERY_TIMEOUT).unwrap_or_default();
    format!("; `journalctl -u {name}` ends with:{}", log.lines().map(|line| format!("\n  {line}")).collect::<String>())
}
