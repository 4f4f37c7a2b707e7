//! Queries and controls systemd units through `systemctl`.

use super::plan::UnitState;
use anyhow::Context as _;
use std::path::Path;
use std::process::Command;

/// Returns whether systemd is the init system of this host.
pub fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns the state of `unit`, or `None` if it is missing or masked, or if systemd does not run.
pub fn unit_state(unit: &str) -> anyhow::Result<Option<UnitState>> {
    if !is_running() {
        return Ok(None);
    }
    let output = systemctl(&["show", "--property=LoadState,UnitFileState,ActiveState", unit])?;
    let has = |property: &str| output.lines().any(|line| line == property);
    Ok(has("LoadState=loaded").then(|| UnitState {
        is_enabled: has("UnitFileState=enabled"),
        is_active: !has("ActiveState=inactive") && !has("ActiveState=failed"),
    }))
}

/// Runs `systemctl` and returns its standard output.
pub fn systemctl(args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("systemctl").arg("--no-ask-password").args(args).output();
    let output = output.context("failed to run systemctl")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "`systemctl {}` failed: {}", args.join(" "), stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
