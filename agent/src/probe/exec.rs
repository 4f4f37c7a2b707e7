//! Runs `exec` probes as the workload's user, each in its own transient systemd unit.
//!
//! Invariant: a command never runs as root or as a child of the agent, and it runs only if this host's own files or
//! units declare it.

use crate::workload::systemd::{Bus, Systemd, Unread};
use crate::workload::units::PROBE;
use nix::unistd::{Uid, User};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio_stream::StreamExt as _;
use zbus::MessageStream;
use zbus::zvariant::{OwnedObjectPath, Value};

/// Time that systemd gets, beyond the probe's timeout, to report the result.
const MARGIN: Duration = Duration::from_secs(5);
/// `LOG_NOTICE` of syslog(3).
const NOTICE: i32 = 5;

/// Runs the commands of `exec` probes. Connects to systemd on first use.
pub struct Runner {
    bus: Bus,
    manager: Mutex<Option<Systemd>>,
    next: AtomicU64,
}

/// The properties of a transient unit, as D-Bus name and value pairs.
type Properties<'a> = Vec<(&'static str, Value<'a>)>;

impl Runner {
    /// Creates a runner that reaches systemd over `bus`.
    #[must_use]
    pub fn new(bus: Bus) -> Self {
        Self { bus, manager: Mutex::default(), next: AtomicU64::new(0) }
    }

    /// Runs `command` as `user`, for at most `timeout`.
    ///
    /// # Errors
    /// Returns a one-line message if the command fails, times out or cannot be started.
    pub async fn run(&self, user: &str, command: &[String], timeout: Duration) -> Result<(), String> {
        let program = check(user, command)?;
        let unit = format!("{PROBE}{}-{}.service", std::process::id(), self.next.fetch_add(1, Ordering::Relaxed));
        let ran = async {
            let manager = self.manager().await?;
            let removed = manager.jobs_removed().await?;
            let job = manager.start_transient(&unit, properties(program, (user, command), timeout)).await?;
            ended(removed, &job).await
        };
        let why = match tokio::time::timeout(timeout + MARGIN, ran).await {
            Ok(Ok(result)) if result == "done" => return Ok(()),
            Ok(Ok(result)) => format!("job result {result}; see journalctl -u {unit}"),
            Ok(Err(error)) => {
                // Reconnect on the next probe.
                *self.manager.lock().await = None;
                error.to_string()
            }
            Err(_) => format!("timed out after {} s", timeout.as_secs()),
        };
        Err(format!("{program} as {user}: {why}"))
    }

    async fn manager(&self) -> Result<Systemd, Unread> {
        let mut held = self.manager.lock().await;
        if let Some(manager) = held.as_ref() {
            return Ok(manager.clone());
        }
        let manager = Systemd::connect(&self.bus).await?;
        *held = Some(manager.clone());
        Ok(manager)
    }
}

/// Checks that `user` may run `command`, and returns the program's path.
fn check<'a>(user: &str, command: &'a [String]) -> Result<&'a str, String> {
    // A user that is unknown here may be one of systemd's dynamic users, which are never root.
    let id = user
        .parse()
        .map_or_else(|_| User::from_name(user).ok().flatten().map(|user| user.uid), |id| Some(Uid::from_raw(id)));
    if user.is_empty() || id.is_some_and(Uid::is_root) {
        return Err("exec probes don't run as root: set User= in the unit, or `user` in the workload".to_owned());
    }
    match command.first() {
        Some(program) if program.starts_with('/') => Ok(program),
        Some(program) => Err(format!("exec probe program {program:?} must be an absolute path")),
        None => Err("exec probe has no command".to_owned()),
    }
}

fn properties<'a>(program: &'a str, (user, command): (&'a str, &'a [String]), timeout: Duration) -> Properties<'a> {
    let micros = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
    let exec: Vec<(&str, Vec<String>, bool)> =
        vec![(program, command.iter().map(|word| literal(word)).collect(), false)];
    vec![
        ("Description", Value::from("Fairlead exec probe")),
        // The start job of a oneshot unit finishes when the command exits.
        ("Type", Value::from("oneshot")),
        ("ExecStart", Value::from(exec)),
        ("User", Value::from(user)),
        ("NoNewPrivileges", Value::from(true)),
        ("TimeoutStartUSec", Value::from(micros)),
        // Kill a command that ignores SIGTERM before the next probe is due.
        ("TimeoutStopUSec", Value::from(500_000_u64)),
        ("CollectMode", Value::from("inactive-or-failed")),
        // Log the command's output to the journal, but not the unit's start and stop messages.
        ("LogLevelMax", Value::from(NOTICE)),
        ("SyslogLevel", Value::from(NOTICE)),
    ]
}

/// Escapes `$` in an argument, because systemd would expand `$NAME` and `${NAME}`.
fn literal(argument: &str) -> String {
    argument.replace('$', "$$")
}

/// Waits for a job to finish and returns its result: `done`, `failed`, `timeout` and so on.
async fn ended(mut removed: MessageStream, job: &OwnedObjectPath) -> Result<String, Unread> {
    while let Some(message) = removed.next().await {
        let said = message?.body().deserialize::<(u32, OwnedObjectPath, String, String)>();
        if let Ok((_, path, _, result)) = said
            && path == *job
        {
            return Ok(result);
        }
    }
    Err(Unread::Ended)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_variables_in_arguments() {
        assert_eq!(literal("i=1; echo \"${i} $$\""), "i=1; echo \"$${i} $$$$\"");
    }

    #[test]
    fn rejects_root_and_relative_programs() {
        let command = |program: &str| vec![program.to_owned()];
        assert_eq!(check("www-data", &command("/bin/true")), Ok("/bin/true"));
        for user in ["", "root", "0", "00"] {
            assert!(check(user, &command("/bin/true")).unwrap_err().contains("don't run as root"), "{user}");
        }
        assert!(check("www", &command("true")).unwrap_err().contains("absolute path"));
        assert!(check("www", &[]).unwrap_err().contains("has no command"));
    }
}
