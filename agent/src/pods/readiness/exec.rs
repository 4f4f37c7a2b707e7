//! Runs `exec` probes as the workload's user, each in its own transient systemd unit.
//!
//! Invariant: a command never runs as root or as a child of the agent, and it runs only if this host's own files or
//! units declare it.

use crate::pods::workload::probe_link::EXEC_DENIED;
use crate::pods::workload::systemd::{Bus, Systemd, SystemdError};
use crate::pods::workload::units::PROBE_UNIT_PREFIX;
use fairlead_proto::hangs;
use nix::unistd::{Uid, User};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio_stream::StreamExt as _;
use zbus::MessageStream;
use zbus::zvariant::{OwnedObjectPath, Value};

/// Time that systemd gets, beyond the probe's timeout, to report the result.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(5);
/// `LOG_NOTICE` of syslog(3).
const LOG_NOTICE: i32 = 5;
/// The D-Bus errors for a caller that may not manage units, with and without polkit.
const DENIED_ERRORS: [&str; 2] =
    ["org.freedesktop.DBus.Error.InteractiveAuthorizationRequired", "org.freedesktop.DBus.Error.AccessDenied"];

/// Runs the commands of `exec` probes. Connects to systemd on first use.
pub struct ExecRunner {
    bus: Bus,
    systemd: Mutex<Option<Systemd>>,
    next_id: AtomicU64,
    /// A lock for each user that is being looked up, so that a name service that hangs holds one thread per user.
    lookups: Mutex<BTreeMap<String, Arc<Mutex<()>>>>,
    /// Whether systemd refused to start the latest command.
    denied: watch::Sender<bool>,
}

/// The properties of a transient unit, as D-Bus name and value pairs.
type Properties<'a> = Vec<(&'static str, Value<'a>)>;

impl ExecRunner {
    /// Creates a runner that reaches systemd over `bus`.
    #[must_use]
    pub fn new(bus: Bus) -> Self {
        Self {
            bus,
            systemd: Mutex::default(),
            next_id: AtomicU64::new(0),
            lookups: Mutex::default(),
            denied: watch::Sender::default(),
        }
    }

    /// Returns a runner that also tells `denied` whether systemd lets it start commands.
    #[must_use]
    pub fn reporting_to(&self, denied: watch::Sender<bool>) -> Self {
        Self { denied, ..Self::new(self.bus.clone()) }
    }

    /// Runs `command` as `user`, for at most `timeout`.
    ///
    /// # Errors
    /// Returns a one-line message if the command fails, times out or cannot be started.
    pub async fn run(&self, user: &str, command: &[String], timeout: Duration) -> Result<(), String> {
        let validated = tokio::time::timeout(timeout + TIMEOUT_MARGIN, self.validate(user, command)).await;
        let program = &validated.map_err(|_| format!("the look-up of user {user} timed out"))??;
        let unit = format!(
            "{PROBE_UNIT_PREFIX}{}-{}.service",
            std::process::id(),
            self.next_id.fetch_add(1, Ordering::Relaxed)
        );
        let run_job = async {
            let systemd = self.connect().await?;
            let removed_jobs = systemd.jobs_removed().await?;
            let job = systemd.start_transient(&unit, unit_properties(program, user, command, timeout)).await;
            let denied = job.as_ref().is_err_and(is_denied);
            self.denied.send_if_modified(|previous| std::mem::replace(previous, denied) != denied);
            wait_for_job(removed_jobs, &job?).await
        };
        let reason = match tokio::time::timeout(timeout + TIMEOUT_MARGIN, run_job).await {
            Ok(Ok(result)) if result == "done" => return Ok(()),
            Ok(Ok(result)) => format!("job result {result}; see journalctl -u {unit}"),
            Ok(Err(error)) if is_denied(&error) => return Err(EXEC_DENIED.to_owned()),
            Ok(Err(error)) => {
                // Reconnect on the next probe.
                *self.systemd.lock().await = None;
                error.to_string()
            }
            Err(_) => format!("timed out after {} s", timeout.as_secs()),
        };
        Err(format!("{program} as {user}: {reason}"))
    }

    /// Runs [`validate_command`] on the blocking pool, because the user may have to be looked up over the network.
    async fn validate(&self, user: &str, command: &[String]) -> Result<String, String> {
        let mut lookups = self.lookups.lock().await;
        lookups.retain(|_, lock| Arc::strong_count(lock) > 1);
        let lock = lookups.entry(user.to_owned()).or_default().clone();
        drop(lookups);
        let (turn, user, command) = (lock.lock_owned().await, user.to_owned(), command.to_vec());
        let validate = move || {
            let (_turn, _call) = (turn, hangs::track(format!("looking up user {user}")));
            validate_command(&user, &command).map(str::to_owned)
        };
        tokio::task::spawn_blocking(validate).await.map_err(|error| error.to_string())?
    }

    async fn connect(&self) -> Result<Systemd, SystemdError> {
        let mut cached = self.systemd.lock().await;
        if let Some(systemd) = cached.as_ref() {
            return Ok(systemd.clone());
        }
        let systemd = Systemd::connect(&self.bus).await?;
        *cached = Some(systemd.clone());
        Ok(systemd)
    }
}

fn is_denied(error: &SystemdError) -> bool {
    matches!(error, SystemdError::Bus(zbus::Error::MethodError(name, ..)) if DENIED_ERRORS.contains(&name.as_str()))
}

/// Checks that `user` may run `command`, and returns the program's path.
fn validate_command<'a>(user: &str, command: &'a [String]) -> Result<&'a str, String> {
    // A user that is unknown here may be one of systemd's dynamic users, which are never root.
    let uid = user
        .parse()
        .map_or_else(|_| User::from_name(user).ok().flatten().map(|user| user.uid), |uid| Some(Uid::from_raw(uid)));
    if user.is_empty() || uid.is_some_and(Uid::is_root) {
        return Err("exec probes don't run as root: set User= in the unit, or `user` in the workload".to_owned());
    }
    match command.first() {
        Some(program) if program.starts_with('/') || is_program_name(program) => Ok(program),
        Some(program) => Err(format!("exec probe program {program:?} must be a plain name or an absolute path")),
        None => Err("exec probe has no command".to_owned()),
    }
}

/// Returns whether systemd can look `program` up in its search path.
fn is_program_name(program: &str) -> bool {
    // In a unit, a leading `+` or `!` would make the command run as root.
    let has_no_prefix = program.starts_with(|first: char| first.is_ascii_alphanumeric());
    has_no_prefix && !program.contains('/')
}

fn unit_properties<'a>(program: &'a str, user: &'a str, command: &'a [String], timeout: Duration) -> Properties<'a> {
    let micros = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
    let exec: Vec<(&str, Vec<String>, bool)> =
        vec![(program, command.iter().map(|argument| escape_variables(argument)).collect(), false)];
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
        ("LogLevelMax", Value::from(LOG_NOTICE)),
        ("SyslogLevel", Value::from(LOG_NOTICE)),
    ]
}

/// Escapes `$` in an argument, because systemd would expand `$NAME` and `${NAME}`.
fn escape_variables(argument: &str) -> String {
    argument.replace('$', "$$")
}

/// Waits for a job to finish and returns its result: `done`, `failed`, `timeout` and so on.
async fn wait_for_job(mut removed_jobs: MessageStream, job: &OwnedObjectPath) -> Result<String, SystemdError> {
    while let Some(message) = removed_jobs.next().await {
        let signal = message?.body().deserialize::<(u32, OwnedObjectPath, String, String)>();
        if let Ok((_, path, _, result)) = signal
            && path == *job
        {
            return Ok(result);
        }
    }
    Err(SystemdError::Ended)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_variables_in_arguments() {
        assert_eq!(escape_variables("i=1; echo \"${i} $$\""), "i=1; echo \"$${i} $$$$\"");
    }

    #[test]
    fn rejects_root_and_relative_programs() {
        let command = |program: &str| vec![program.to_owned()];
        assert_eq!(validate_command("www-data", &command("/bin/true")), Ok("/bin/true"));
        for user in ["", "root", "0", "00"] {
            assert!(validate_command(user, &command("/bin/true")).unwrap_err().contains("don't run as root"), "{user}");
        }
        assert_eq!(validate_command("www", &command("pg_isready")), Ok("pg_isready"));
        for program in ["", ".", "./check", "bin/check", "+true", "!true", "-true", " true"] {
            assert!(validate_command("www", &command(program)).unwrap_err().contains("absolute path"), "{program}");
        }
        assert!(validate_command("www", &[]).unwrap_err().contains("has no command"));
    }
}
