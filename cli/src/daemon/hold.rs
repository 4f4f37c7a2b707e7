//! The `fairlead agent hold` command. It talks only to the local agent, so it needs no cluster credentials.

use crate::options::duration;
use crate::system::command::run_to_end;
use anyhow::{Context as _, bail, ensure};
use clap::Args;
use fairlead_agent::workload::hold::{self, ContainerAction, ContainerHold, ContainerSelector, Transition};
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;
use tokio::signal::unix::{self, SignalKind};

/// Flags of `agent hold`.
#[derive(Args, Clone)]
pub(super) struct HoldArgs {
    /// Full name of the systemd unit; use %n in a unit file
    #[arg(required_unless_present_any = ["container", "compose_project", "deploy_command"])]
    #[arg(conflicts_with_all = ["container", "compose_project"])]
    unit: Option<String>,
    /// Hold the container with this name, or those with this fairlead.io/name label, instead of a unit. Can be repeated
    #[arg(long, value_name = "NAME")]
    container: Vec<String>,
    /// Hold the containers of this Compose project instead of a unit. Can be repeated
    #[arg(long, value_name = "NAME")]
    compose_project: Vec<String>,
    /// Wait for the pods to be ready on all nodes, instead of waiting for them to drain
    #[arg(long)]
    start: bool,
    /// Maximum time for each wait, such as 20s or 1m; more than 10m counts as 10m
    #[arg(long, default_value = "20s", value_parser = duration::parse)]
    timeout: Duration,
    /// Extra time for requests in flight to finish after the pods are drained
    #[arg(long, default_value = "1s", value_parser = duration::parse)]
    linger: Duration,
    /// Command that replaces the containers. It runs once they are drained; then `hold` waits until they are ready
    #[arg(last = true, value_name = "COMMAND")]
    deploy_command: Vec<OsString>,
}

impl HoldArgs {
    /// Runs the command. Succeeds only once all live nodes have programmed the change.
    pub(super) async fn run(&self, state_dir: &Path) -> anyhow::Result<()> {
        let names = self.container.iter().cloned().map(ContainerSelector::Name);
        let projects = self.compose_project.iter().cloned().map(ContainerSelector::ComposeProject);
        let selectors: Vec<_> = names.chain(projects).collect();
        match (&self.unit, self.deploy_command.as_slice()) {
            (Some(unit), []) => self.hold_unit(state_dir, unit).await,
            // A unit whose name starts with a hyphen has to follow `--`.
            (None, [unit]) if selectors.is_empty() => self.hold_unit(state_dir, &unit.to_string_lossy()).await,
            _ if selectors.is_empty() => bail!("a command needs --container or --compose-project"),
            (_, []) => {
                let action = if self.start { ContainerAction::Start } else { ContainerAction::Stop };
                self.hold_containers(state_dir, action, &selectors).await.map(drop)
            }
            _ if self.start => bail!("--start cannot be used with a command, which always waits for the start"),
            (_, [program, arguments @ ..]) => {
                let name = program.to_string_lossy();
                let drained = self.hold_containers(state_dir, ContainerAction::StopWhileConnected, &selectors).await;
                let hold = drained.with_context(|| format!("did not run {name}"))?;
                let mut terminate = unix::signal(SignalKind::terminate())?;
                let status = run_to_end(Command::new(program).args(arguments), &mut terminate).await;
                let status = status.with_context(|| format!("cannot run {name}"))?;
                ensure!(status.success(), "{name} failed ({status})");
                let ended_early = hold.is_closed();
                tokio::select! {
                    started = self.hold_containers(state_dir, ContainerAction::Start, &selectors) => drop(started?),
                    _ = terminate.recv() => bail!("terminated before the containers were ready"),
                }
                ensure!(!ended_early, "the hold ended while {name} was running, so requests may have failed");
                Ok(())
            }
        }
    }

    /// Prints the agent's response, and warns about a name that may be misspelt.
    fn report(&self, response: &str) {
        let (result, remark) = response.split_once("; ").unwrap_or((response, ""));
        println!("{result}");
        if !remark.is_empty() {
            eprintln!("warning: {remark}, so that was not drained; check the name");
        } else if result.ends_with(": 0 pods") && !self.start {
            let names: Vec<_> = self.unit.iter().chain(&self.container).chain(&self.compose_project).cloned().collect();
            eprintln!("warning: no running pod matches {}, so nothing was drained; check the name", names.join(" or "));
        }
    }

    async fn hold_unit(&self, state_dir: &Path, unit: &str) -> anyhow::Result<()> {
        let transition = if self.start { Transition::Start } else { Transition::Stop };
        self.report(&hold::request_hold(state_dir, transition, unit, self.timeout).await?);
        if transition == Transition::Stop {
            tokio::time::sleep(self.linger).await;
        }
        Ok(())
    }

    async fn hold_containers(
        &self,
        state_dir: &Path,
        action: ContainerAction,
        selectors: &[ContainerSelector],
    ) -> anyhow::Result<ContainerHold> {
        let hold = ContainerHold::request(state_dir, action, selectors, self.timeout).await?;
        self.report(hold.response());
        if action != ContainerAction::Start {
            tokio::time::sleep(self.linger).await;
        }
        Ok(hold)
    }
}
