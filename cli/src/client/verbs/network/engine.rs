//! `network create`: makes the container engine's network on this host, from what the agent has saved.

use super::firewalld;
use crate::client::installation::installed::Installed;
use crate::client::installation::{Steps, require_root};
use crate::system::command;
use anyhow::Context as _;
use clap::{Args, ValueEnum};
use fairlead_agent::EngineSettings;
use fairlead_proto::model::pod_network::{BRIDGE, ENGINE_NETWORK};
use ipnet::IpNet;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the agent has to learn its range, if the network was enabled a moment ago.
const RANGE_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const DOCKER_MTU: &str = "com.docker.network.driver.mtu";
/// From this version on, Docker drops packets that are routed to a container, unless its network has [`OPEN_MODE`].
const FIRST_PROTECTING_DOCKER: u32 = 28;
const OPEN_MODE: &str = "nat-unprotected";

/// The engine's network, as it exists.
pub(super) struct ExistingNetwork {
    pub subnets: BTreeSet<IpNet>,
    mtu: Option<u32>,
    /// Whether it has [`OPEN_MODE`].
    is_open: bool,
}

/// A container engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Engine {
    Docker,
    Podman,
}

/// Flags of `network create`.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// The container engine [default: the one that is installed]
    #[arg(value_enum)]
    engine: Option<Engine>,
    /// State directory of this host's agent [default: the one in the agent's configuration]
    #[arg(long, env = "FAIRLEAD_STATE_DIR")]
    state_dir: Option<PathBuf>,
    /// If firewalld runs, let pod traffic and the tunnel through it
    #[arg(long)]
    open_firewall: bool,
    /// Print the commands without running them
    #[arg(long)]
    dry_run: bool,
}

impl Engine {
    pub fn program(self) -> &'static str {
        if self == Self::Docker { "docker" } else { "podman" }
    }

    fn query(self, arguments: &[&str]) -> Result<String, String> {
        command::run(self.program(), arguments, "", QUERY_TIMEOUT)
    }

    /// podman can be installed under Docker's name.
    pub fn is_installed(self) -> bool {
        self.query(&["--version"]).is_ok_and(|version| version.to_lowercase().starts_with(self.program()))
    }

    /// Returns whether the engine's network needs [`OPEN_MODE`]. The agent guards its containers instead.
    fn protects_networks(self) -> bool {
        if self != Self::Docker {
            return false;
        }
        let version = self.query(&["version", "--format", "{{.Server.Version}}"]).unwrap_or_default();
        let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
        major.is_some_and(|major| major >= FIRST_PROTECTING_DOCKER)
    }

    /// Returns the engine's network, if it has one.
    pub fn inspect(self) -> anyhow::Result<Option<ExistingNetwork>> {
        let failed = |error| anyhow::anyhow!("{} does not list its networks: {error}", self.program());
        if !self
            .query(&["network", "ls", "--format", "{{.Name}}"])
            .map_err(failed)?
            .lines()
            .any(|name| name == ENGINE_NETWORK)
        {
            return Ok(None);
        }
        let inspected: Value =
            serde_json::from_str(&self.query(&["network", "inspect", ENGINE_NETWORK]).map_err(failed)?)?;
        let (subnets, key, mtu) = match self {
            Self::Docker => (&inspected[0]["IPAM"]["Config"], "Subnet", &inspected[0]["Options"][DOCKER_MTU]),
            Self::Podman => (&inspected[0]["subnets"], "subnet", &inspected[0]["options"]["mtu"]),
        };
        let subnets = subnets.as_array().into_iter().flatten().filter_map(|entry| entry[key].as_str()?.parse().ok());
        Ok(Some(ExistingNetwork {
            subnets: subnets.collect(),
            mtu: mtu.as_str().and_then(|mtu| mtu.parse().ok()),
            is_open: inspected[0]["Options"][gateway_mode("ipv4")] == OPEN_MODE,
        }))
    }

    /// Removes the network, which must have no containers.
    pub fn remove_network(self, subnets: &BTreeSet<IpNet>, steps: Steps) -> anyhow::Result<()> {
        run(steps, self.program(), &["network", "rm", ENGINE_NETWORK])?;
        self.remove_unused_bridges(subnets, steps)
    }

    /// podman would go on using a bridge that its last container has left behind.
    fn remove_unused_bridges(self, subnets: &BTreeSet<IpNet>, steps: Steps) -> anyhow::Result<()> {
        if self == Self::Podman && !steps.dry_run {
            let subnets: Vec<IpNet> = subnets.iter().copied().collect();
            fairlead_agent::remove_unused_bridges(&subnets).context("failed to remove the network's bridge")?;
        }
        Ok(())
    }

    /// Returns whether any container runs.
    pub fn has_running_containers(self) -> bool {
        self.query(&["ps", "--quiet"]).is_ok_and(|ids| !ids.trim().is_empty())
    }

    /// Returns the names of the containers in the network, including stopped ones.
    pub fn containers(self) -> anyhow::Result<Vec<String>> {
        let filter = format!("network={ENGINE_NETWORK}");
        let names = self.query(&["ps", "--all", "--format", "{{.Names}}", "--filter", &filter]);
        Ok(names.map_err(anyhow::Error::msg)?.split_whitespace().map(str::to_owned).collect())
    }

    fn create_command(self, settings: &EngineSettings) -> Vec<String> {
        // podman only writes a file, but refuses a range in which it sees an address, such as the tunnel's.
        let program = if self == Self::Podman { "unshare --net podman" } else { "docker" };
        let mut arguments: Vec<String> = program.split(' ').chain(["network", "create"]).map(str::to_owned).collect();
        arguments.extend(settings.cidrs.iter().map(|cidr| format!("--subnet={cidr}")));
        let has_ipv6 = settings.cidrs.iter().any(|cidr| cidr.addr().is_ipv6());
        match self {
            Self::Docker => {
                arguments.extend(has_ipv6.then(|| "--ipv6".to_owned()));
                arguments
                    .extend(settings.cidrs.iter().all(|cidr| cidr.addr().is_ipv6()).then(|| "--ipv4=false".to_owned()));
                arguments.push(format!("--opt=com.docker.network.bridge.name={BRIDGE}"));
                arguments.push(format!("--opt={DOCKER_MTU}={}", settings.mtu));
                if self.protects_networks() {
                    arguments
                        .extend(["ipv4", "ipv6"].map(|family| format!("--opt={}={OPEN_MODE}", gateway_mode(family))));
                }
            }
            Self::Podman => {
                // Its own name server would listen on the bridge. The containers get the host's instead.
                arguments.extend(["--disable-dns".to_owned(), format!("--opt=mtu={}", settings.mtu)]);
                if self.query(&["network", "create", "--help"]).is_ok_and(|help| help.contains("--interface-name")) {
                    arguments.push(format!("--interface-name={BRIDGE}"));
                }
            }
        }
        arguments.push(ENGINE_NETWORK.to_owned());
        arguments
    }
}

fn gateway_mode(family: &str) -> String {
    format!("com.docker.network.bridge.gateway_mode_{family}")
}

/// Prints a command, and runs it unless this is a dry run.
pub(super) fn run(steps: Steps, program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    if steps.begin(&format!("{program} {}", arguments.join(" "))) {
        command::change(program, arguments)?;
    }
    Ok(())
}

/// Removes an `existing` network that should be replaced. Returns whether it stays.
fn keep_or_remove(
    engine: Engine,
    existing: &ExistingNetwork,
    settings: &EngineSettings,
    steps: Steps,
) -> anyhow::Result<bool> {
    // Containers that are already there would have to be replaced for a larger MTU, which gains little.
    let has_mtu = existing.mtu.is_some_and(|mtu| mtu <= settings.mtu);
    let fits = has_mtu && existing.subnets == BTreeSet::from_iter(settings.cidrs.clone());
    if fits && (existing.is_open || !engine.protects_networks()) {
        return Ok(true);
    }
    // Docker would remove the network under stopped containers, which then could not start.
    let users = engine.containers()?.join(", ");
    if users.is_empty() {
        engine.remove_network(&existing.subnets, steps)?;
        return Ok(false);
    }
    anyhow::ensure!(
        fits,
        "the network {ENGINE_NETWORK} has another range or MTU; remove its containers first: {users}"
    );
    eprintln!(
        "warning: the network {ENGINE_NETWORK} is older than Docker {FIRST_PROTECTING_DOCKER}, so it works only while the \
         agent may add iptables rules; to replace it, remove its containers and repeat this: {users}"
    );
    Ok(true)
}

/// Runs `network create`.
pub(super) async fn create(args: &CreateArgs) -> anyhow::Result<()> {
    require_root()?;
    let installed: Vec<Engine> =
        [Engine::Docker, Engine::Podman].into_iter().filter(|engine| engine.is_installed()).collect();
    let engine = match (args.engine, installed.as_slice()) {
        (Some(engine), _) if installed.contains(&engine) => engine,
        (Some(engine), _) => anyhow::bail!("{} is not installed", engine.program()),
        (None, [only]) => *only,
        (None, []) => anyhow::bail!("neither docker nor podman is installed"),
        (None, _) => anyhow::bail!("both docker and podman are installed; name the one that gets this node's range"),
    };
    let (settings, steps) = (read_settings(args).await?, Steps { dry_run: args.dry_run });
    for other in installed.iter().filter(|other| **other != engine) {
        let program = other.program();
        anyhow::ensure!(
            !matches!(other.inspect(), Ok(Some(_))),
            "{program} has this node's range, and two engines cannot share it; run `{program} network rm {ENGINE_NETWORK}` first"
        );
    }
    let is_unchanged = match engine.inspect()? {
        Some(existing) => keep_or_remove(engine, &existing, &settings, steps)?,
        None => false,
    };
    if !is_unchanged {
        engine.remove_unused_bridges(&settings.cidrs.iter().copied().collect(), steps)?;
        let words = engine.create_command(&settings);
        run(steps, &words[0], &words[1..].iter().map(String::as_str).collect::<Vec<_>>())?;
    }
    firewalld::open(&settings, args.open_firewall, steps)?;
    if !crate::host_dns::is_installed() {
        eprintln!(
            "warning: containers get this host's name servers; run `fairlead dns install` so that they resolve Services"
        );
    }
    let cidrs: Vec<String> = settings.cidrs.iter().map(ToString::to_string).collect();
    let (outcome, suffix) =
        (if is_unchanged { "unchanged" } else { "created" }, if args.dry_run { " (dry run)" } else { "" });
    println!("network {ENGINE_NETWORK} {outcome}: {}{suffix}", cidrs.join(","));
    Ok(())
}

async fn read_settings(args: &CreateArgs) -> anyhow::Result<EngineSettings> {
    let directory = match &args.state_dir {
        Some(directory) => directory.clone(),
        None => Installed::read()?.agent.data_dir(),
    };
    anyhow::ensure!(
        directory.is_dir(),
        "{} does not exist; run `fairlead join` first, or set --state-dir",
        directory.display()
    );
    let deadline = Instant::now() + RANGE_TIMEOUT;
    loop {
        let settings = EngineSettings::read(&directory);
        if let Some(settings) =
            settings.context("failed to read the agent's pod network settings; restart the agent")?
        {
            return Ok(settings);
        }
        anyhow::ensure!(
            Instant::now() < deadline,
            "this node has no pod range; on a server, run `fairlead network enable`, or see `fairlead network status`"
        );
        sleep(Duration::from_millis(100)).await;
    }
}
