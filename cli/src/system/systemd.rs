//! Queries and controls systemd units through `systemctl`.

use super::command;
use std::path::Path;

/// Returns whether systemd is the init system of this host.
pub fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Runs `systemctl` and returns its standard output.
pub fn systemctl(arguments: &[&str]) -> anyhow::Result<String> {
    command::change("systemctl", &[&["--no-ask-password"], arguments].concat())
}

/// The state of a unit.
pub struct Unit(String);

impl Unit {
    pub fn read(name: &str) -> anyhow::Result<Self> {
        systemctl(&["show", "--property=LoadState,UnitFileState,ActiveState,SubState,InvocationID", "--", name])
            .map(Self)
    }

    /// Returns whether a property has a value, given as `NAME=VALUE`.
    pub fn has(&self, property: &str) -> bool {
        self.0.lines().any(|line| line == property)
    }

    /// Returns the ID of the unit's latest start, by which its log can be selected.
    pub fn invocation(&self) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix("InvocationID=")).filter(|id| !id.is_empty())
    }

    /// Returns false if the unit is missing or masked.
    pub fn is_loaded(&self) -> bool {
        self.has("LoadState=loaded")
    }

    pub fn is_enabled(&self) -> bool {
        self.has("UnitFileState=enabled")
    }

    /// Returns true also while the unit starts or stops.
    pub fn is_active(&self) -> bool {
        !self.has("ActiveState=inactive") && !self.has("ActiveState=failed")
    }
}
