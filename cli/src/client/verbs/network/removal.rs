//! `network delete`, which is also a step of `leave`: removes what `network create` has made on this host.

use super::engine::{self, Engine, ExistingNetwork};
use super::firewalld;
use crate::client::installation::installed::Installed;
use crate::client::installation::{Steps, require_root};
use crate::system::files;
use clap::Args;
use fairlead_agent::EngineSettings;
use fairlead_proto::model::pod_network::{BRIDGE, ENGINE_NETWORK};
use std::path::{Path, PathBuf};

/// Flags of `network delete`.
#[derive(Args, Debug)]
pub struct DeleteArgs {
    /// Print the commands without running them
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn run(args: &DeleteArgs) -> anyhow::Result<()> {
    require_root()?;
    Leftovers::find(&Installed::read()?.agent.data_dir()).remove(Steps { dry_run: args.dry_run })
}

/// What this host has of the pod network, apart from the agent's routes and rules.
#[derive(Default)]
pub struct Leftovers {
    /// The engines that have the network, each with the containers in it.
    networks: Vec<(Engine, ExistingNetwork, Vec<String>)>,
    /// The engines that could not be asked, each with the reason.
    unknown: Vec<anyhow::Error>,
    firewalld_policies: Vec<&'static str>,
    /// The agent's, if the host has any sign of the pod network.
    state_dir: Option<PathBuf>,
}

impl Leftovers {
    /// Asks no engine on a host without a sign of the pod network, because a question can start a stopped one.
    pub fn find(state_dir: &Path) -> Self {
        let mut found = Self::default();
        let has_bridge = nix::net::if_::if_nametoindex(BRIDGE).is_ok();
        let has_podman_file = files::is_present(format!("/etc/containers/networks/{ENGINE_NETWORK}.json"));
        if !has_bridge && !has_podman_file && matches!(EngineSettings::read(state_dir), Ok(None)) {
            return found;
        }
        for engine in [Engine::Docker, Engine::Podman].into_iter().filter(|engine| engine.is_installed()) {
            let inspect = || engine.inspect()?.map(|network| Ok((engine, network, engine.containers()?))).transpose();
            match inspect() {
                Ok(network) => found.networks.extend(network),
                Err(error) => found.unknown.push(error),
            }
        }
        found.firewalld_policies = firewalld::installed_policies();
        found.state_dir = Some(state_dir.to_owned());
        found
    }

    /// Returns what [`Self::remove`] deletes, one thing per line.
    pub fn describe(&self) -> Vec<String> {
        let networks = self.networks.iter().map(|(engine, _, containers)| {
            let users = if containers.is_empty() { "no container".to_owned() } else { containers.join(", ") };
            format!("{}'s network {ENGINE_NETWORK}, which disconnects {users}", engine.program())
        });
        networks.chain(self.firewalld_policies.iter().map(|name| format!("firewalld's policy {name}"))).collect()
    }

    /// Containers are disconnected, and keep running with their data.
    pub fn remove(&self, steps: Steps) -> anyhow::Result<()> {
        for (engine, network, containers) in &self.networks {
            for container in containers {
                engine::run(steps, engine.program(), &["network", "disconnect", "--force", ENGINE_NETWORK, container])?;
            }
            engine.remove_network(&network.subnets, steps)?;
        }
        firewalld::remove(&self.firewalld_policies, steps)?;
        if let Some(state_dir) = self.state_dir.as_ref().filter(|_| !steps.dry_run) {
            fairlead_agent::forget_engine_network(state_dir)?;
        }
        for error in &self.unknown {
            eprintln!("warning: {error:#}; if it has the network {ENGINE_NETWORK}, remove that once it runs");
        }
        Ok(())
    }
}
