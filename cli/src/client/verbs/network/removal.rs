//! `network delete`, which is also a step of `leave`: removes what `network create` has made on this host.

use super::engine::{Engine, FIREWALLD_POLICY, FIREWALLD_TUNNEL_POLICY, QUERY_TIMEOUT};
use crate::client::setup::installed::Installed;
use crate::client::setup::{Steps, require_root};
use crate::system::{command, files};
use clap::Args;
use fairlead_agent::EngineSettings;
use fairlead_proto::model::pod_network::{BRIDGE, ENGINE_NETWORK};
use std::path::Path;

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
    networks: Vec<(Engine, Vec<String>)>,
    /// The engines that could not be asked, each with the reason.
    unknown: Vec<anyhow::Error>,
    firewalld_policies: Vec<&'static str>,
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
            match engine.inspect().and_then(|network| network.map(|_| engine.containers()).transpose()) {
                Ok(containers) => found.networks.extend(containers.map(|containers| (engine, containers))),
                Err(error) => found.unknown.push(error),
            }
        }
        let policies = command::run("firewall-cmd", &["--permanent", "--get-policies"], "", QUERY_TIMEOUT);
        let exists = |name: &&str| policies.iter().flat_map(|list| list.split_whitespace()).any(|it| it == *name);
        found.firewalld_policies = [FIREWALLD_POLICY, FIREWALLD_TUNNEL_POLICY].into_iter().filter(exists).collect();
        found
    }

    /// Returns what [`Self::remove`] deletes, one thing per line.
    pub fn describe(&self) -> Vec<String> {
        let networks = self.networks.iter().map(|(engine, containers)| {
            let users = if containers.is_empty() { "no container".to_owned() } else { containers.join(", ") };
            format!("{}'s network {ENGINE_NETWORK}, which disconnects {users}", engine.program())
        });
        networks.chain(self.firewalld_policies.iter().map(|name| format!("firewalld's policy {name}"))).collect()
    }

    /// Containers are disconnected, and keep running with their data.
    pub fn remove(&self, steps: Steps) -> anyhow::Result<()> {
        let run = |program: &str, arguments: &[&str]| -> anyhow::Result<()> {
            if steps.begin(&format!("{program} {}", arguments.join(" "))) {
                command::change(program, arguments)?;
            }
            Ok(())
        };
        for (engine, containers) in &self.networks {
            for container in containers {
                run(engine.program(), &["network", "disconnect", "--force", ENGINE_NETWORK, container])?;
            }
            run(engine.program(), &["network", "rm", ENGINE_NETWORK])?;
        }
        for name in &self.firewalld_policies {
            run("firewall-cmd", &["--permanent", &format!("--delete-policy={name}")])?;
        }
        if !self.firewalld_policies.is_empty() {
            run("firewall-cmd", &["--reload"])?;
        }
        for error in &self.unknown {
            eprintln!("warning: {error:#}; if it has the network {ENGINE_NETWORK}, remove that once it runs");
        }
        Ok(())
    }
}
