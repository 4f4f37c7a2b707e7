//! Queries and controls systemd units through `systemctl`.

use super::command;
use std::path::Path;
use std::time::Duration;

const JOURNAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns whether systemd is the init system of this host.
pub fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Runs `systemctl` and returns its standard output.
pub fn systemctl(arguments: &[&str]) -> anyhow::Result<String> {
    command::change("systemctl", &[&["--no-ask-password"], arguments].concat())
}

/// Returns the last `lines` that a unit has logged since its latest start, with those of systemd about it.
pub fn recent_log(name: &str, lines: &str) -> String {
    let unit = Unit::read(name).ok();
    let selection = match unit.as_ref().and_then(Unit::invocation) {
        // The first selects the program's own lines, and the second those of systemd about it.
        Some(id) => vec![format!("_SYSTEMD_INVOCATION_ID={id}"), "+".to_owned(), format!("INVOCATION_ID={id}")],
        // systemd forgets the ID of a unit that has ended without an error.
        None => vec![format!("--unit={name}")],
    };
    let _ = command::run("journalctl", &["--sync"], "", JOURNAL_TIMEOUT);
    let mut arguments = vec!["--lines", lines, "--output=cat", "--quiet", "--no-pager"];
    arguments.extend(selection.iter().map(String::as_str));
    command::run("journalctl", &arguments, "", JOURNAL_TIMEOUT).unwrap_or_default()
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
