//! What the companion of an exposed unit runs before systemd stops or restarts that unit.
//!
//! Invariant: it waits only while the agent keeps answering. Each answer extends the companion's short stop timeout, so
//! systemd also ends the wait if this program itself hangs.

use crate::system::notify::extend_timeout;
use crate::system::systemd::{Unit, systemctl};
use anyhow::bail;
use fairlead_agent::internal::restart::{Connection, Event, Purpose, Request, Target};
use std::path::Path;
use std::time::Duration;

/// How long the agent may be silent.
const AGENT_PATIENCE: Duration = Duration::from_secs(3);
/// How much more time each of the agent's events gets from systemd.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(5);
/// The job that systemd has queued for all units at a shutdown or reboot.
const SHUTDOWN_JOB: &str = "shutdown.target";

/// Returns what is about to happen to `unit`, given the output of `systemctl list-jobs`. Returns `None` if it needs no
/// drain: only its companion is stopped, or the host shuts down, which drains the whole node.
fn purpose(jobs: &str, unit: &str) -> Option<Purpose> {
    let job_type = |name: &str| {
        jobs.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_id, job_unit, job_type, ..] if job_unit == name => Some(job_type),
            _ => None,
        })
    };
    match job_type(unit) {
        _ if job_type(SHUTDOWN_JOB) == Some("start") => None,
        Some("restart" | "try-restart") => Some(Purpose::UnitRestart),
        Some("stop") => Some(Purpose::UnitStop),
        _ => None,
    }
}

fn read_purpose(unit: &str) -> anyhow::Result<Option<Purpose>> {
    // systemctl shortens long names unless it gets --full.
    Ok(purpose(&systemctl(&["list-jobs", "--full", "--no-legend", "--no-pager"])?, unit))
}

pub(super) async fn run(state_dir: &Path, unit: &str) -> anyhow::Result<()> {
    extend_timeout(TIMEOUT_EXTENSION).await;
    let state = Unit::read(unit)?;
    // A unit that has crashed, and that systemd starts again, has no connections left.
    if !state.has("ActiveState=active") && !state.has("ActiveState=reloading") {
        return Ok(());
    }
    let mut current = read_purpose(unit)?;
    while let Some(purpose) = current {
        current = drain(state_dir, unit, purpose).await?;
    }
    Ok(())
}

/// Waits until the unit may stop. Returns early with the new purpose if systemd replaces the unit's job, because a stop
/// must not go on waiting for the turn of a restart.
async fn drain(state_dir: &Path, unit: &str, purpose: Purpose) -> anyhow::Result<Option<Purpose>> {
    let request = Request { target: Target::Unit(unit.to_owned()), purpose };
    let opened = Connection::open(state_dir, &request).await;
    let mut connection =
        opened.map_err(|error| anyhow::anyhow!("{unit} was not drained: no agent answers ({error})"))?;
    loop {
        extend_timeout(TIMEOUT_EXTENSION).await;
        match connection.next(AGENT_PATIENCE).await {
            Ok(Event::Heartbeat) => {
                let current = read_purpose(unit)?;
                if current != Some(purpose) {
                    return Ok(current);
                }
            }
            Ok(Event::Step(text)) => println!("{text}"),
            Ok(Event::Warning(text)) => eprintln!("warning: {text}"),
            Ok(Event::Drained(_) | Event::Ready(_)) => return Ok(None),
            Ok(Event::Failed { message, .. }) => bail!("{unit} was not drained: {message}"),
            Err(error) => bail!("{unit} was not drained: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_restart_waits_for_a_turn_and_a_shutdown_for_nothing() {
        let companion = "812 fairlead-drain-shop.service stop running\n";
        for (jobs, expected) in [
            ("731 shop.service restart waiting", Some(Purpose::UnitRestart)),
            ("731 shop.service stop waiting", Some(Purpose::UnitStop)),
            ("731 shop.service stop waiting\n90 shutdown.target start waiting", None),
            ("731 shop2.service restart waiting", None),
            ("", None),
        ] {
            assert_eq!(purpose(&format!("{companion}{jobs}"), "shop.service"), expected, "{jobs}");
        }
    }
}
