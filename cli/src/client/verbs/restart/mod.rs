//! The `restart` command: deploys a unit or containers on this host without losing requests.
//!
//! The agent takes the turn, drains and judges the new copy. This command only runs what restarts the program, so it
//! needs no user's credentials, and nobody but the host's own administrator can start anything.

mod before_stop;
mod programs;

use crate::client::installation::installed::Installed;
use crate::client::progress::Progress;
use crate::options::duration;
use crate::system::command::run_to_end;
use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use fairlead_agent::internal::restart::{Connection, DeployOptions, Event, Program, Purpose, Request, Target};
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep};

/// How long the agent may be silent, or take to start again.
const AGENT_PATIENCE: Duration = Duration::from_secs(15);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Flags of `restart`.
#[derive(Args, Debug)]
pub struct RestartArgs {
    /// What to restart on this host: a name, or `unit NAME`, `container NAME` or `compose PROJECT`
    #[arg(value_name = "[KIND] NAME", required = true, num_args = 1..=2)]
    target: Vec<String>,
    /// Restart even if the restart of another copy has failed, or no server answers
    #[arg(long)]
    force: bool,
    /// How long open connections may take to end, such as 10s [default: the workload's grace period, or 30s]
    #[arg(long, value_parser = duration::parse)]
    grace: Option<Duration>,
    /// How long the new copy may take to become ready
    #[arg(long, default_value = "60s", value_parser = duration::parse)]
    timeout: Duration,
    /// How long it must then stay ready. Raise this if a bad release crashes only after a while
    #[arg(long, default_value = "5s", value_parser = duration::parse)]
    min_ready: Duration,
    /// The agent's state directory [default: that of the installed agent]
    #[arg(long, env = "FAIRLEAD_STATE_DIR")]
    state_dir: Option<PathBuf>,
    /// Only prepare the stop or restart that systemd has queued. The unit that `expose` writes passes this
    #[arg(long, hide = true)]
    before_stop: bool,
    /// Your own command, which replaces the workload once it is drained [default: systemctl, docker or podman restart]
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn parse_target(words: &[String]) -> anyhow::Result<Target> {
    let (kind, name) = match words {
        [kind, name] => (kind.as_str(), name.as_str()),
        [word] => word.split_once('/').unwrap_or(("", word)),
        _ => bail!("name one workload; your own command goes after `--`"),
    };
    anyhow::ensure!(!name.is_empty(), "the name is empty");
    let name = name.to_owned();
    match kind {
        "" => Ok(Target::Any(name)),
        "unit" => Ok(Target::Unit(name)),
        "container" => Ok(Target::Container(name)),
        "compose" | "project" | "compose-project" => Ok(Target::ComposeProject(name)),
        _ => bail!(
            "{kind:?} is not `unit`, `container` or `compose`. Name one workload of this host, as in `fairlead restart \
             shop` or `fairlead restart unit shop`, and put your own command after `--`"
        ),
    }
}

/// Runs `restart`.
///
/// # Errors
/// Fails if the workload was not restarted, or has not become ready.
pub async fn run(args: &RestartArgs) -> anyhow::Result<()> {
    let target = parse_target(&args.target)?;
    let state_dir = match &args.state_dir {
        Some(directory) => directory.clone(),
        None => Installed::read().map_err(|error| advise_root(error, "read the agent's settings"))?.agent.data_dir(),
    };
    if args.before_stop {
        let Target::Unit(unit) = &target else { bail!("--before-stop needs a unit") };
        return before_stop::run(&state_dir, unit).await;
    }
    if args.state_dir.is_none() && matches!(state_dir.try_exists(), Ok(false)) {
        bail!(
            "this host is not a node; run this on the program's host, or run `fairlead init` or `fairlead join` first"
        );
    }
    let has_command = !args.command.is_empty();
    let options = DeployOptions {
        force: args.force,
        has_command,
        grace: args.grace,
        timeout: args.timeout,
        min_ready: args.min_ready,
    };
    let request = Request { target, purpose: Purpose::Deploy(options) };
    let mut connection = Connection::open(&state_dir, &request).await.map_err(|error| unreachable_agent(&error))?;
    let event = follow(&mut connection).await.context("nothing was restarted")?;
    let Event::Drained(programs) = event else { return conclude(event) };
    restart(&programs, &args.command).await?;

    let result = async {
        connection.report_restarted().await?;
        follow(&mut connection).await
    };
    let event = match result.await {
        Ok(event) => event,
        // A command that upgrades packages may restart the agent too.
        Err(error) => {
            eprintln!("warning: lost the connection to the agent ({error}), so the drain and the turn ended early");
            let request = Request { purpose: Purpose::Confirm(options), ..request };
            let result = async { follow(&mut reconnect(&state_dir, &request).await?).await };
            result.await.context("the workload was restarted, but its state is unknown")?
        }
    };
    conclude(event)
}

fn advise_root(error: anyhow::Error, action: &str) -> anyhow::Error {
    let is_denied = error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::PermissionDenied);
    if is_denied { anyhow!("only root may {action}; run this command with sudo") } else { error }
}

fn unreachable_agent(error: &io::Error) -> anyhow::Error {
    match error.kind() {
        ErrorKind::PermissionDenied => anyhow!("only root may talk to the agent; run this command with sudo"),
        _ => anyhow!(
            "nothing was restarted: this host's agent is not running, or is older than this command ({error}); see \
             `systemctl status fairlead-agent`"
        ),
    }
}

async fn reconnect(state_dir: &Path, request: &Request) -> io::Result<Connection> {
    let deadline = Instant::now() + AGENT_PATIENCE;
    loop {
        match Connection::open(state_dir, request).await {
            Err(_) if Instant::now() < deadline => sleep(RECONNECT_DELAY).await,
            result => return result,
        }
    }
}

/// Shows the agent's steps and warnings, and returns its first other event.
async fn follow(connection: &mut Connection) -> io::Result<Event> {
    let mut _progress = None;
    loop {
        match connection.next(AGENT_PATIENCE).await? {
            Event::Heartbeat => {}
            Event::Step(text) => {
                _progress = None;
                println!("{text}");
                _progress = Some(Progress::start("waiting"));
            }
            Event::Warning(text) => eprintln!("warning: {text}"),
            other => return Ok(other),
        }
    }
}

/// Runs the user's command, or else restarts the programs with their own tools.
async fn restart(programs: &[Program], own_command: &[OsString]) -> anyhow::Result<()> {
    let commands =
        if own_command.is_empty() { programs::restart_commands(programs) } else { vec![own_command.to_vec()] };
    let mut terminate = unix::signal(SignalKind::terminate())?;
    // If a lost terminal ended only this process, the turn would end while the command is still at work.
    let _ignored = unix::signal(SignalKind::hangup())?;
    for words in commands {
        let Some((program, arguments)) = words.split_first() else { continue };
        let line = words.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
        println!("Running {line}");
        let status = run_to_end(Command::new(program).args(arguments), &mut terminate).await;
        let status = status.with_context(|| format!("cannot run {}", program.to_string_lossy()))?;
        if !status.success() {
            bail!("`{line}` failed ({status}){}", programs::log_tails(programs));
        }
    }
    // The handler stays installed, so SIGTERM no longer ends this process by itself.
    tokio::spawn(async move {
        terminate.recv().await;
        eprintln!("error: terminated before the workload was ready");
        std::process::exit(1);
    });
    Ok(())
}

fn conclude(event: Event) -> anyhow::Result<()> {
    match event {
        Event::Ready(text) => {
            println!("{text}");
            Ok(())
        }
        Event::Failed { message, programs } => bail!("{message}{}", programs::log_tails(&programs)),
        other => bail!("the agent sent {other:?} out of turn"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_has_an_optional_kind() {
        let parse = |line: &str| parse_target(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(parse("shop.service").unwrap(), Target::Any("shop.service".into()));
        assert_eq!(parse("unit shop").unwrap(), Target::Unit("shop".into()));
        assert_eq!(parse("container/shop").unwrap(), Target::Container("shop".into()));
        assert_eq!(parse("compose shop").unwrap(), Target::ComposeProject("shop".into()));
        for (line, expected) in
            [("shop ./deploy.sh", "\"shop\" is not `unit`"), ("unit/", "empty"), ("a b c", "after `--`")]
        {
            let error = parse(line).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
