//! The `init` command, which creates a cluster on this host.

use super::install::{Installation, admin_session, describe_backups};
use super::{change, program};
use crate::client::installation::layout::GRPC_PORT;
use crate::client::installation::plan::{Plan, ServerPlan};
use crate::client::installation::preflight::{self, Purpose, require_unchanged};
use crate::client::installation::record::{Phase, Record};
use crate::client::installation::restore::{self, Restore};
use crate::client::installation::{HostArgs, addresses, firewall, request_error};
use crate::client::plural::counted;
use crate::client::verbs::network::{EnableArgs, Transport};
use crate::client::verbs::{access, token};
use crate::console::write_lines;
use crate::options::duration::{format_millis, parse_timeout};
use crate::options::service_cidr::service_cidr;
use crate::options::{GlobalOptions, settings};
use clap::Args;
use fairlead_proto::convert::is_dns1123_subdomain;
use fairlead_proto::v1::CreateTokenRequest;
use fairlead_server::machine::ranges::Cidrs;
use fairlead_server::storage::backup::SavedCluster;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

const DEFAULT_DOMAIN: &str = "cluster.local";
const DEFAULT_NODE_PORT_RANGE: &str = "30000-32767";

/// Flags of `init`.
#[derive(Args, Debug)]
pub struct InitArgs {
    /// Range of ClusterIPs, or one per IP family; it cannot be changed later [default: 10.96.0.0/12, or another range
    /// if that overlaps a network of this host]
    #[arg(long, value_name = "CIDR[,CIDR]")]
    service_cidr: Option<Cidrs>,
    /// DNS zone of the cluster; a backup brings its own [default: cluster.local]
    #[arg(long, value_name = "DOMAIN")]
    cluster_domain: Option<String>,
    /// Range of NodePorts; it cannot be changed later [default: 30000-32767]
    #[arg(long, value_name = "FIRST-LAST")]
    node_port_range: Option<String>,
    /// Turn the pod network on, which gives containers addresses that work across hosts
    #[arg(long, value_enum, value_name = "TRANSPORT", num_args = 0..=1, default_missing_value = "auto")]
    pod_network: Option<Transport>,
    /// Turn the pod network on with this range of all pods, or one per IP family [default: 10.244.0.0/14, or another
    /// range that this host does not use]
    #[arg(long, value_name = "CIDR[,CIDR]")]
    pod_network_cidr: Option<Cidrs>,
    /// Start the cluster from this backup, with this host as its only server
    #[arg(long, value_name = "FILE", conflicts_with_all = ["service_cidr", "node_port_range", "pod_network", "pod_network_cidr"])]
    restore: Option<PathBuf>,
    /// File with the age private key that opens an encrypted backup; can be repeated
    #[arg(long, value_name = "FILE", requires = "restore")]
    identity: Vec<PathBuf>,
    /// Only test the backup, on a spare host: serve its objects, but program no rules and announce no addresses
    #[arg(long, requires = "restore")]
    trial: bool,
    /// Restore although this host, the only server, is running; every change since the backup is discarded
    #[arg(long, requires = "restore", conflicts_with = "trial")]
    force: bool,
    /// Accept an --address that belongs to a NAT device in front of this host, even if this host cannot reach itself there
    #[arg(long, requires = "address")]
    behind_nat: bool,
    /// How long the printed join commands work; 0 means forever
    #[arg(long, default_value = "2h", value_name = "DURATION", value_parser = parse_timeout)]
    token_ttl: Duration,
    #[command(flatten)]
    host: HostArgs,
}

/// Runs `init`.
pub async fn run(global: &GlobalOptions, args: &InitArgs) -> anyhow::Result<()> {
    let _lock = preflight::lock_host(args.host.dry_run)?;
    let earlier = preflight::earlier_set_up(&args.host, args.restore.is_none())?;
    let mut saved = None;
    let restore = args.restore.as_deref().map(|file| Restore::new(file, &args.identity)).transpose()?;
    let request =
        change::Request { is_behind_nat: args.behind_nat, is_forced: args.force, ..change::Request::new(&args.host) };
    let is_repeated = restore.is_none() && earlier.as_ref().is_some_and(|(record, _)| record.phase == Phase::Complete);
    match (earlier, restore) {
        (Some((record, plan)), Some(backup)) if record.phase == Phase::Complete => {
            anyhow::ensure!(
                !args.trial && !plan.is_trial(),
                "a trial needs a host of its own, so nothing was changed; use a spare host, or run `fairlead leave` first"
            );
            require_unchanged("--cluster-domain", args.cluster_domain.as_deref(), &plan.cluster_domain)?;
            saved = Some(change::restore(global, &request, backup, record, plan).await?);
        }
        (Some((record, plan)), None) if record.phase == Phase::Complete => {
            args.require_same_cluster(&plan)?;
            change::run(global, &request, record, plan).await?;
            if args.pod_network().is_some() {
                eprintln!(
                    "The cluster exists already; turn its pod network on or change it with `fairlead network enable`."
                );
            }
        }
        (Some((record, plan)), _) => {
            args.require_same_cluster(&plan)?;
            Installation { may_undo: false, ..args.installation(global, &plan) }.run(record).await?;
        }
        (None, restore) => {
            let restored = restore::find_restored()?;
            saved = restore.as_ref().map(Restore::read).transpose()?;
            if let Some(saved) = saved.as_ref().filter(|_| !args.trial) {
                restore::require_cluster_down(saved).await?;
            }
            let (mut record, plan) = examine_host(args, saved.as_ref(), restored.as_ref())?;
            record.restore = restore;
            // Undoing would delete the data that was there before.
            let (may_undo, is_restored) = (restored.is_none(), restored.is_some());
            Installation { may_undo, is_restored, ..args.installation(global, &plan) }.run(record).await?;
        }
    }
    if args.host.dry_run {
        println!("Nothing was changed.");
        return Ok(());
    }
    if Record::load()?.and_then(|record| record.plan).is_some_and(|plan| plan.is_trial()) {
        write_lines(
            std::io::stdout(),
            "\nThe backup works; see `fairlead get services -A`. End the trial with `fairlead leave --force`.",
        );
        return Ok(());
    }
    if is_repeated {
        write_lines(std::io::stdout(), &format!("\n{}", describe_growth(count_voters(global).await)));
        return Ok(());
    }
    print_join_commands(global, args.token_ttl).await?;
    if let Some(text) = firewall::describe_own_admission() {
        write_lines(std::io::stdout(), &format!("\n{text}"));
    }
    write_lines(std::io::stdout(), &format!("\n{}", describe_backups()?));
    if let (Some(saved), Some(plan)) = (saved, Record::load()?.and_then(|record| record.plan)) {
        write_lines(std::io::stdout(), &format!("\n{}", describe_return(&saved, &plan)));
    }
    Ok(())
}

/// Says how the hosts of a cluster that was restored come back to it.
fn describe_return(saved: &SavedCluster, plan: &Plan) -> String {
    let nodes = if saved.members.iter().any(|(_, address)| *address == plan.peer_address()) {
        "Nodes that are running return by themselves.".to_owned()
    } else {
        let server = SocketAddr::new(plan.public_address().unwrap_or(plan.address), GRPC_PORT);
        format!(
            "The other nodes do not know this server's address. On each, run:\n\n  fairlead join --server {server}\n"
        )
    };
    format!("{nodes}\nA former server that is still running needs the command for servers above.")
}

impl InitArgs {
    fn installation<'a>(&'a self, global: &'a GlobalOptions, plan: &'a Plan) -> Installation<'a> {
        Installation { pod_network: self.pod_network(), ..Installation::new(global, &self.host, plan) }
    }

    fn pod_network(&self) -> Option<EnableArgs> {
        let (cidr, transport) = (self.pod_network_cidr, self.pod_network);
        (cidr.is_some() || transport.is_some()).then(|| EnableArgs { cidr, transport, ..EnableArgs::default() })
    }

    fn require_same_cluster(&self, plan: &Plan) -> anyhow::Result<()> {
        anyhow::ensure!(
            plan.is_first(),
            "this host has joined a cluster, so nothing was changed; change it with `fairlead join`, or run `fairlead \
             leave` before you create another one"
        );
        let range = plan.server.as_ref().and_then(|server| server.node_port_range.as_deref());
        require_unchanged(
            "--service-cidr",
            self.service_cidr.map(|cidrs| cidrs.to_string()).as_deref(),
            &plan.service_cidr,
        )?;
        require_unchanged("--cluster-domain", self.cluster_domain.as_deref(), &plan.cluster_domain)?;
        require_unchanged(
            "--node-port-range",
            self.node_port_range.as_deref(),
            range.unwrap_or(DEFAULT_NODE_PORT_RANGE),
        )
    }
}

/// `saved` is the cluster of `--restore`, and `restored` the one that is in the data directory already.
fn examine_host(
    args: &InitArgs,
    saved: Option<&SavedCluster>,
    restored: Option<&SavedCluster>,
) -> anyhow::Result<(Record, Plan)> {
    let saved_domain = saved.and_then(|cluster| cluster.cluster_domain.as_deref());
    let domain = args.cluster_domain.as_deref().or(saved_domain).unwrap_or(DEFAULT_DOMAIN);
    anyhow::ensure!(is_dns1123_subdomain(domain), "--cluster-domain: {domain:?} is not a lowercase DNS domain");
    args.node_port_range.as_deref().map(settings::parse_node_port_range).transpose()?;
    println!("==> Checking this host");
    let program = program::choose()?;
    let (all, (address_choice, flag)) = (addresses::read()?, addresses::interpret(args.host.address.as_deref()));
    let public_address = addresses::public(&all, flag, args.behind_nat)?;
    let flag = flag.filter(|_| public_address.is_none());
    let source = public_address.and_then(|ip| addresses::source_towards(&[SocketAddr::new(ip, GRPC_PORT).to_string()]));
    let address = addresses::choose(&all, flag, source)?;
    let (ranges, purpose) = match (saved.or(restored), args.service_cidr) {
        (Some(cluster), given) => {
            let given = given.map(|cidrs| cidrs.to_string());
            let is_same = given.is_none_or(|given| given == cluster.service_cidr);
            anyhow::ensure!(is_same, "--service-cidr: the restored cluster has {}", cluster.service_cidr);
            (cluster.service_cidr.parse()?, Purpose::ExistingCluster)
        }
        (None, None) => (addresses::choose_range(address.ip)?, Purpose::NewCluster),
        (None, given) => (service_cidr(given)?, Purpose::NewCluster),
    };
    let server = ServerPlan::new(preflight::choose_dns_port(address.ip));
    let mut plan = Plan {
        name: preflight::host_name(&args.host)?,
        address: address.ip,
        interface: address.interface.clone(),
        address_choice,
        second_address: addresses::choose_second(&all, flag, &address, ranges)?,
        server: Some(ServerPlan {
            node_port_range: args.node_port_range.clone(),
            public_address,
            is_trial: args.trial,
            ..server
        }),
        other_servers: Vec::new(),
        ca_sha256: String::new(),
        cluster_domain: domain.to_owned(),
        service_cidr: ranges.to_string(),
    };
    args.host.apply_tls_names(&mut plan)?;
    restored.map(|cluster| adopt_identity(&mut plan, cluster)).transpose()?;
    let openings = preflight::check_host(&args.host, &plan, &address, purpose, None)?;
    Ok((Record::begin(plan.clone(), openings, program), plan))
}

/// Makes the plan's server the member that `snapshot restore` has created.
fn adopt_identity(plan: &mut Plan, restored: &SavedCluster) -> anyhow::Result<()> {
    let [(name, address)] = restored.members.as_slice() else {
        anyhow::bail!(
            "the data was restored for several servers, which `init` cannot start together; delete it and run `fairlead \
             init --restore FILE`, after which the others can join"
        );
    };
    anyhow::ensure!(*name == plan.name, "the data was restored for the server {name}; pass --name {name}");
    let founding_address = Some(address.clone()).filter(|address| *address != plan.peer_address());
    plan.server.get_or_insert_default().founding_address = founding_address;
    Ok(())
}

/// Returns the number of servers that vote, or `None` if no server says.
async fn count_voters(global: &GlobalOptions) -> Option<usize> {
    let status = admin_session(global).ok()?.servers.status().await.ok()?;
    Some(status.members.iter().filter(|member| member.voter).count())
}

/// Says how to add hosts to a cluster that exists already. It makes no tokens, which nobody may have wanted.
fn describe_growth(voters: Option<usize>) -> String {
    const COMMAND: &str = "fairlead token create --print-join-command";
    match voters {
        Some(voters @ ..=2) => format!(
            "The cluster has {}, and needs three to survive the loss of a host.\n\
             For the command that adds one, run `{COMMAND} --role server`.",
            counted(voters, "server")
        ),
        _ => format!("For the command that adds a host, run `{COMMAND}`."),
    }
}

async fn print_join_commands(global: &GlobalOptions, ttl: Duration) -> anyhow::Result<()> {
    let servers = admin_session(global)?.servers;
    let command = async |role: &str| {
        let request = CreateTokenRequest {
            role: role.to_owned(),
            ttl_seconds: access::ttl_seconds(ttl),
            single_use: false,
            description: "printed by fairlead init".to_owned(),
        };
        token::create_join_command(&servers, request).await.map_err(request_error)
    };
    let (server, node) = (command("server").await?, command("agent").await?);
    let lifetime = match i64::try_from(ttl.as_millis()).unwrap_or(i64::MAX) {
        0 => "do not expire".to_owned(),
        millis => format!("expire in {}", format_millis(millis)),
    };
    let text = format!(
        "\nThe cluster is running; see `fairlead get nodes`.\n\n\
         To survive the loss of a host, it needs three servers. Run this as root on two more hosts:\n\n  {server}\n\n\
         On any further host, run:\n\n  {node}\n\n\
         Keep these tokens secret: the first gives full access to the cluster. They {lifetime}, and\n\
         `fairlead token create --print-join-command` makes a new one."
    );
    write_lines(std::io::stdout(), &text);
    Ok(())
}
