//! A command as a probe: run by systemd, as the workload's own user, in a unit of its own that is gone when it ends.
//!
//! INVARIANT: never as root, never as a child of the agent, and only a command that this host's own files or units name.

use crate::workload::systemd::{Bus, Systemd, Unread};
use crate::workload::units::PROBE;
use nix::unistd::{Uid, User};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio_stream::StreamExt as _;
use zbus::MessageStream;
use zbus::zvariant::{OwnedObjectPath, Value};

/// What systemd is given beyond the probe's own time.
const MARGIN: Duration = Duration::from_secs(5);
/// `LOG_NOTICE` of syslog(3).
const NOTICE: i32 = 5;

/// The way to systemd, opened when it is first needed.
pub struct Runner {
    bus: Bus,
    manager: Mutex<Option<Systemd>>,
    next: AtomicU64,
}

/// Properties of a unit, as D-Bus has them.
type Properties<'a> = Vec<(&'static str, Value<'a>)>;

impl Runner {
    /// On a bus.
    #[must_use]
    pub fn new(bus: Bus) -> Self {
        Self { bus, manager: Mutex::default(), next: AtomicU64::new(0) }
    }

    /// Runs a command as a user, for so long.
    ///
    /// # Errors
    /// It failed, or could not be run; in one line.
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
            Ok(Ok(result)) => format!("{result}; journalctl -u {unit}"),
            Ok(Err(error)) => {
                // The next one connects anew.
                *self.manager.lock().await = None;
                error.to_string()
            }
            Err(_) => format!("no end within {} s", timeout.as_secs()),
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

/// The program, if it may be run.
fn check<'a>(user: &str, command: &'a [String]) -> Result<&'a str, String> {
    // Who isn't known here may be one that systemd makes for a unit, and is never root.
    let id = user
        .parse()
        .map_or_else(|_| User::from_name(user).ok().flatten().map(|user| user.uid), |id| Some(Uid::from_raw(id)));
    if user.is_empty() || id.is_some_and(Uid::is_root) {
        return Err(
            "exec probes don't run as root: give the unit a User=, or the workload a `user` of its own".to_owned()
        );
    }
    match command.first() {
        Some(program) if program.starts_with('/') => Ok(program),
        Some(program) => Err(format!("exec probe {program:?}: say the whole path of the program")),
        None => Err("exec probe without a command".to_owned()),
    }
}

fn properties<'a>(program: &'a str, (user, command): (&'a str, &'a [String]), timeout: Duration) -> Properties<'a> {
    let micros = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
    let exec: Vec<(&str, Vec<String>, bool)> =
        vec![(program, command.iter().map(|word| literal(word)).collect(), false)];
    vec![
        ("Description", Value::from("Fairlead exec probe")),
        // Its job ends when the command does.
        ("Type", Value::from("oneshot")),
        ("ExecStart", Value::from(exec)),
        ("User", Value::from(user)),
        ("NoNewPrivileges", Value::from(true)),
        ("TimeoutStartUSec", Value::from(micros)),
        // Whoever passes over the signal is killed before the next probe comes.
        ("TimeoutStopUSec", Value::from(500_000_u64)),
        ("CollectMode", Value::from("inactive-or-failed")),
        // The journal gets what the command says, and not that it begins and ends.
        ("LogLevelMax", Value::from(NOTICE)),
        ("SyslogLevel", Value::from(NOTICE)),
    ]
}

/// An argument as systemd passes it on unchanged: it puts variables of its own in place of `$NAME` and `${NAME}`.
fn literal(argument: &str) -> String {
    argument.replace('$', "$$")
}

/// How a job ended: `done`, `failed`, `timeout` and so on.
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
    fn systemd_puts_no_variables_into_arguments() {
        assert_eq!(literal("i=1; echo \"${i} $$\""), "i=1; echo \"$${i} $$$$\"");
    }

    #[test]
    fn nothing_runs_as_root_and_nothing_by_a_search_path() {
        let command = |program: &str| vec![program.to_owned()];
        assert_eq!(check("www-data", &command("/bin/true")), Ok("/bin/true"));
        for user in ["", "root", "0", "00"] {
            assert!(check(user, &command("/bin/true")).unwrap_err().contains("don't run as root"), "{user}");
        }
        assert!(check("www", &command("true")).unwrap_err().contains("whole path"));
        assert!(check("www", &[]).unwrap_err().contains("without a command"));
    }
}
