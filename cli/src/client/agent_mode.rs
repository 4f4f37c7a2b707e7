//! Reads the mode of an agent, which responses carry as its name.

use fairlead_agent::Mode;

/// Returns `None` for the empty name of an agent that is not connected, and for a mode that only a later release knows.
pub fn parse(name: &str) -> Option<Mode> {
    name.parse().ok()
}

/// Returns whether the agent is known to install no rules.
pub fn is_dry_run(name: &str) -> bool {
    parse(name) == Some(Mode::DryRun)
}
