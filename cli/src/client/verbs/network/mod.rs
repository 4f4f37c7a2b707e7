//! The `network` command, which turns the pod network on and off and shows its state.

mod engine;
mod firewalld;
pub mod removal;

use crate::client::connect::{InterceptedChannel, ServerPool};
use crate::client::diagnosis::findings::TextOrJson;
use crate::client::failure::Failure;
use crate::client::output::print;
use crate::client::retry::RequestKind;
use crate::client::table::Aligner;
use crate::options::GlobalOptions;
use clap::{Args, Subcommand, ValueEnum};
use fairlead_proto::v1::network_client::NetworkClient;
use fairlead_proto::v1::{
    ConfigurePodNetworkRequest, GetPodNetworkRequest, PodNetwork, PodNetworkStatus, PodTransport,
    ReleasePodRangesRequest,
};
use fairlead_server::machine::ranges::Cidrs;
use serde_json::{Value, json};
use std::time::Duration;

/// Maximum time that `enable` waits for the nodes. Healthy ones set the network up and probe it in about two seconds.
const SETUP_WAIT: Duration = Duration::from_secs(5);
const SETUP_POLL_INTERVAL: Duration = Duration::from_millis(250);

type Client = NetworkClient<InterceptedChannel>;

/// Subcommands of `network`.
#[derive(Debug, Subcommand)]
pub enum NetworkVerb {
    /// Turn the pod network on, or change it; a setting that is not given keeps its value
    Enable(EnableArgs),
    /// Turn the pod network off and remove its routes and rules from the nodes, which keep their ranges
    Disable,
    /// Show the settings, and each node's range and health; exits with 1 if a node has a problem
    Status {
        /// Output format
        #[arg(short, long, value_enum, default_value = "text")]
        output: TextOrJson,
    },
    /// Create this host's Docker or podman network `fairlead`, with the node's range and MTU
    Create(engine::CreateArgs),
    /// Undo `network create` on this host: disconnect the containers from the network `fairlead`, and remove it
    Delete(removal::DeleteArgs),
    /// Free the range of a deleted node, whose host must no longer run containers in it
    Release {
        /// Name of the node
        node: String,
    },
}

/// How pod traffic travels between nodes.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Transport {
    /// Direct routes within a subnet, and VXLAN otherwise
    Auto,
    /// Always VXLAN, for networks that drop packets from unknown addresses
    Vxlan,
    /// Always WireGuard, which encrypts
    Wireguard,
}

/// Flags of `network enable`.
#[derive(Args, Debug, Default)]
pub struct EnableArgs {
    /// Range of all pods, or one per IP family [default: 10.244.0.0/14, or another range that no host uses]
    #[arg(long, value_name = "CIDR[,CIDR]")]
    pub cidr: Option<Cidrs>,
    /// How pod traffic travels between nodes [default: auto]
    #[arg(long, value_enum)]
    pub transport: Option<Transport>,
    /// Prefix length of each new node's IPv4 range, from 16 to 28 [default: 24]
    #[arg(long, value_name = "LENGTH")]
    pub node_prefix: Option<u32>,
    /// MTU of the paths between the hosts, from 1360 to 65535; 0 uses those of the nodes' interfaces [default: 0]
    #[arg(long, value_name = "BYTES")]
    pub mtu: Option<u32>,
}

/// Runs `network`.
pub async fn run(global: &GlobalOptions, verb: NetworkVerb) -> Result<(), Failure> {
    let servers = || global.session().map(|session| session.servers);
    match verb {
        NetworkVerb::Delete(args) => removal::run(&args).map_err(crate::client::installation::command_failure),
        NetworkVerb::Create(args) => engine::create(&args).await.map_err(crate::client::installation::command_failure),
        NetworkVerb::Enable(args) => {
            let before = status(&servers()?).await?.settings;
            let after = enable(&servers()?, &args).await?.settings;
            let outcome = if after == before { "unchanged" } else { "enabled" };
            print(&format!("pod network {outcome}: {}\n", describe(&after.unwrap_or_default())))?;
            if before.is_none_or(|before| !before.enabled) {
                if !wait_for_nodes(&servers()?).await {
                    eprintln!("Warning: the pod network is not ready on every node yet; see `fairlead network status`");
                }
                eprintln!("Next, run `fairlead network create` on each host that has containers.");
            }
            Ok(())
        }
        NetworkVerb::Disable => {
            configure(&servers()?, ConfigurePodNetworkRequest::default()).await?;
            print("pod network disabled; on each host with containers, run `fairlead network delete`\n")
        }
        NetworkVerb::Release { node } => {
            let servers = servers()?;
            if !status(&servers).await?.nodes.iter().any(|known| known.name == node) {
                return Err(Failure::local(format!(
                    "no node named {node:?} holds a range; see `fairlead network status`"
                )));
            }
            let release = async |channel, request| Client::new(channel).release_pod_ranges(request).await;
            servers.send_admin_change(ReleasePodRangesRequest { node: node.clone() }, release).await?;
            print(&format!("the ranges of node {node} are free\n"))
        }
        NetworkVerb::Status { output } => {
            let status = status(&servers()?).await?;
            print(&output.render_with(|| render_table(&status), || to_json(&status))?)?;
            if is_healthy(&status) { Ok(()) } else { Err(Failure::Silent) }
        }
    }
}

fn is_healthy(status: &PodNetworkStatus) -> bool {
    status.nodes.iter().all(|node| node.problem.is_empty())
}

/// Returns whether every node reports a working network within [`SETUP_WAIT`].
async fn wait_for_nodes(servers: &ServerPool) -> bool {
    let all_healthy = async {
        // The network is enabled by now, so a failed read must not fail the command.
        while !status(servers).await.is_ok_and(|status| is_healthy(&status)) {
            tokio::time::sleep(SETUP_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(SETUP_WAIT, all_healthy).await.is_ok()
}

/// Returns the network's settings and nodes.
pub async fn status(servers: &ServerPool) -> Result<PodNetworkStatus, Failure> {
    let get = async |channel, request| Client::new(channel).get_pod_network(request).await;
    servers.send(GetPodNetworkRequest {}, RequestKind::Read, get).await
}

/// Turns the network on with these settings.
pub async fn enable(servers: &ServerPool, args: &EnableArgs) -> Result<PodNetworkStatus, Failure> {
    let transport = args.transport.map(|transport| match transport {
        Transport::Auto => PodTransport::Auto,
        Transport::Vxlan => PodTransport::Vxlan,
        Transport::Wireguard => PodTransport::Wireguard,
    });
    let request = ConfigurePodNetworkRequest {
        enabled: true,
        cidrs: args.cidr.iter().flat_map(Cidrs::iter).map(|cidr| cidr.to_string()).collect(),
        node_prefix_length: args.node_prefix,
        transport: transport.map(Into::into),
        mtu: args.mtu,
    };
    configure(servers, request).await.map_err(name_flag)
}

/// Replaces the rejection of a setting with one that names its flag.
fn name_flag(failure: Failure) -> Failure {
    let Failure::Server(problem) = &failure else { return failure };
    let Some(cause) = problem.causes.first() else { return failure };
    let flag = match cause.field.as_str() {
        "cidrs" => "--cidr",
        "nodePrefixLength" => "--node-prefix",
        "mtu" => "--mtu",
        _ => return failure,
    };
    Failure::local(format!("the pod network's {flag}: {}", cause.message))
}

async fn configure(servers: &ServerPool, request: ConfigurePodNetworkRequest) -> Result<PodNetworkStatus, Failure> {
    servers
        .send_admin_change(request, async |channel, request| Client::new(channel).configure_pod_network(request).await)
        .await
}

fn transport_name(settings: &PodNetwork) -> &'static str {
    match settings.transport() {
        PodTransport::Auto => "auto",
        PodTransport::Vxlan => "vxlan",
        PodTransport::Wireguard => "wireguard",
    }
}

fn describe(settings: &PodNetwork) -> String {
    let mtu = if settings.mtu == 0 { String::new() } else { format!(", MTU {}", settings.mtu) };
    format!("{}, transport {}{mtu}", settings.cidrs.join(","), transport_name(settings))
}

fn render_table(status: &PodNetworkStatus) -> String {
    let Some(settings) = status.settings.as_ref().filter(|settings| settings.enabled) else {
        return "The pod network is off; `fairlead network enable` turns it on.\n".to_owned();
    };
    let rows = status.nodes.iter().map(|node| {
        let state = match (node.deleted, node.problem.as_str()) {
            (true, _) => format!("deleted; free its range with `fairlead network release {}`", node.name),
            (_, "") => format!("ok: {}", node.message),
            (_, problem) => format!("problem: {problem}"),
        };
        let cidrs = if node.cidrs.is_empty() { "<none>".to_owned() } else { node.cidrs.join(",") };
        vec![node.name.clone(), cidrs, state]
    });
    let rows: Vec<_> = [["NODE", "POD CIDR", "STATUS"].map(str::to_owned).to_vec()].into_iter().chain(rows).collect();
    format!("Pod network {}\n\n{}", describe(settings), Aligner::default().render(&rows))
}

fn to_json(status: &PodNetworkStatus) -> Value {
    let settings = status.settings.clone().unwrap_or_default();
    let nodes = status.nodes.iter().map(|node| {
        json!({"name": node.name, "cidrs": node.cidrs, "deleted": node.deleted, "problem": node.problem, "message": node.message})
    });
    json!({
        "enabled": settings.enabled,
        "cidrs": settings.cidrs,
        "nodePrefixLength": settings.node_prefix_length,
        "transport": transport_name(&settings),
        "mtu": settings.mtu,
        "nodes": nodes.collect::<Vec<_>>(),
    })
}
