//! `network create`: makes the container engine's network on this host, from what the agent has saved.

use crate::client::setup::installed::Installed;
use crate::client::setup::{Steps, require_root};
use crate::system::command;
use anyhow::Context as _;
use clap::{Args, ValueEnum};
use fairlead_agent::EngineSettings;
use fairlead_proto::model::pod_network::{BRIDGE, ENGINE_NETWORK, VXLAN_PORT, WIREGUARD_PORT};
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
pub(super) const FIREWALLD_POLICY: &str = "fairlead-pods";
pub(super) const FIREWALLD_TUNNEL_POLICY: &str = "fairlead-tunnel";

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

    /// Returns the ranges and the MTU of the engine's network, if it has one.
    pub fn inspect(self) -> anyhow::Result<Option<(BTreeSet<IpNet>, Option<u32>)>> {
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
        Ok(Some((subnets.collect(), mtu.as_str().and_then(|mtu| mtu.parse().ok()))))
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
                // From version 28, Docker would drop packets that are routed to a container. The agent guards them instead.
                let version = self.query(&["version", "--format", "{{.Server.Version}}"]).unwrap_or_default();
                if version
                    .split('.')
                    .next()
                    .and_then(|major| major.parse::<u32>().ok())
                    .is_some_and(|major| major >= 28)
                {
                    let option =
                        |family| format!("--opt=com.docker.network.bridge.gateway_mode_{family}=nat-unprotected");
                    arguments.extend(["ipv4", "ipv6"].map(option));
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
    let run = |program: &str, arguments: &[&str]| match steps.begin(&format!("{program} {}", arguments.join(" "))) {
        true => command::change(program, arguments).map(drop),
        false => Ok(()),
    };
    for other in installed.iter().filter(|other| **other != engine) {
        let program = other.program();
        anyhow::ensure!(
            !matches!(other.inspect(), Ok(Some(_))),
            "{program} has this node's range, and two engines cannot share it; run `{program} network rm {ENGINE_NETWORK}` first"
        );
    }
    let existing = engine.inspect()?;
    // Containers that are already there would have to be replaced for a larger MTU, which gains little.
    let fits = |(cidrs, mtu): &(BTreeSet<IpNet>, Option<u32>)| {
        *cidrs == BTreeSet::from_iter(settings.cidrs.clone()) && mtu.is_some_and(|mtu| mtu <= settings.mtu)
    };
    let is_unchanged = existing.as_ref().is_some_and(fits);
    if existing.is_some() && !is_unchanged {
        // Docker would remove the network under stopped containers, which then could not start.
        let users = engine.containers()?.join(", ");
        anyhow::ensure!(
            users.is_empty(),
            "the network {ENGINE_NETWORK} has another range or MTU; remove its containers first: {users}"
        );
        run(engine.program(), &["network", "rm", ENGINE_NETWORK])?;
    }
    if !is_unchanged {
        let words = engine.create_command(&settings);
        run(&words[0], &words[1..].iter().map(String::as_str).collect::<Vec<_>>())?;
    }
    open_firewalld(&settings, args.open_firewall, run)?;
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

/// firewalld has a table of its own, which the agent's rules cannot override.
fn open_firewalld(
    settings: &EngineSettings,
    may_open: bool,
    run: impl Fn(&str, &[&str]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let Ok(active) = command::run("firewall-cmd", &["--get-policies"], "", QUERY_TIMEOUT) else { return Ok(()) };
    let mut commands: Vec<Vec<String>> = Vec::new();
    let family = |cidr: &IpNet| if cidr.addr().is_ipv4() { "ipv4" } else { "ipv6" };
    let to_pods = settings
        .cluster_cidrs
        .iter()
        .map(|cidr| format!("--add-rich-rule=rule family={} destination address={cidr} accept", family(cidr)));
    let to_tunnel = [format!("--add-port={VXLAN_PORT}-{WIREGUARD_PORT}/udp")];
    for (name, egress, rules) in
        [(FIREWALLD_POLICY, "ANY", to_pods.collect()), (FIREWALLD_TUNNEL_POLICY, "HOST", to_tunnel.to_vec())]
    {
        let options =
            |options: Vec<String>| [vec!["--permanent".to_owned(), format!("--policy={name}")], options].concat();
        if !active.split_whitespace().any(|known| known == name) {
            commands.push(vec!["--permanent".to_owned(), format!("--new-policy={name}")]);
            commands.extend(
                ["--add-ingress-zone=ANY".to_owned(), format!("--add-egress-zone={egress}")]
                    .map(|zone| options(vec![zone])),
            );
        }
        let is_set = |rule: &String| {
            command::run(
                "firewall-cmd",
                &[&format!("--policy={name}"), &rule.replacen("--add-", "--query-", 1)],
                "",
                QUERY_TIMEOUT,
            )
            .is_ok()
        };
        commands.extend(Vec::into_iter(rules).filter(|rule| !is_set(rule)).map(|rule| options(vec![rule])));
    }
    if commands.is_empty() {
        return Ok(());
    }
    commands.push(vec!["--reload".to_owned()]);
    if !may_open {
        eprintln!(
            "warning: firewalld blocks pod traffic from other nodes; repeat this with --open-firewall, which runs:"
        );
    }
    for arguments in commands {
        if may_open {
            run("firewall-cmd", &arguments.iter().map(String::as_str).collect::<Vec<_>>())?;
        } else {
            let quoted =
                arguments.iter().map(|word| if word.contains(' ') { format!("'{word}'") } else { word.clone() });
            eprintln!("  firewall-cmd {}", quoted.collect::<Vec<_>>().join(" "));
        }
    }
    Ok(())
}
