//! The subcommands of `policy` that act on this host alone.

use crate::client::installation::installed::Installed;
use crate::client::installation::require_root;
use crate::options::duration;
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use fairlead_agent::HostPolicy;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Flags of `policy lift`.
#[derive(Args, Debug)]
pub struct HostArgs {
    /// State directory of this host's agent [default: the one in the agent's configuration]
    #[arg(long, env = "FAIRLEAD_STATE_DIR")]
    state_dir: Option<PathBuf>,
}

/// Flags of `policy restore`.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    #[command(flatten)]
    host: HostArgs,
    /// Leave lifted rules lifted; fairlead-policy.service uses this at boot
    #[arg(long)]
    unless_lifted: bool,
}

/// Flags of `policy wait`.
#[derive(Args, Debug)]
pub struct WaitArgs {
    /// Full name of the unit, as `%n` gives it
    unit: String,
    #[command(flatten)]
    host: HostArgs,
    /// How long to wait before failing
    #[arg(long, default_value = "20s", value_parser = duration::parse_timeout)]
    timeout: Duration,
}

impl HostArgs {
    fn open(&self) -> Result<HostPolicy> {
        let state_dir = match &self.state_dir {
            Some(directory) => directory.clone(),
            None => Installed::read()?.agent.data_dir(),
        };
        ensure!(state_dir.is_dir(), "no agent has the state directory {}; pass --state-dir", state_dir.display());
        Ok(HostPolicy::new(&state_dir))
    }
}

/// Returns what to tell the user.
pub(super) fn lift(args: &HostArgs) -> Result<&'static str> {
    require_root()?;
    args.open()?.lift().context("cannot lift the rules")?;
    Ok("no policy drops anything on this host until `fairlead policy restore`\n\
        Other nodes still apply theirs. For a denied connection between two nodes, run this on both: the client's and the \
        destination's.\n")
}

/// Returns what to tell the user.
pub(super) fn restore(args: &RestoreArgs) -> Result<&'static str> {
    if args.unless_lifted {
        args.host.open()?.load().context("cannot install the saved rules")?;
        return Ok("");
    }
    require_root()?;
    args.host.open()?.restore().context("cannot restore the rules")?;
    Ok("this host's policy rules are no longer lifted\n")
}

pub(super) async fn wait(args: &WaitArgs) -> Result<()> {
    let (policy, unit, started) = (args.host.open()?, &args.unit, Instant::now());
    while !policy.covers_unit(unit).context("cannot read the agent's state")? {
        ensure!(
            started.elapsed() < args.timeout,
            "the agent has installed no rules for {unit}; check that it runs, and that the unit is a workload"
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
