//! The `join` command, which adds this host to a cluster as a node, or as a server and a node.

use super::install::{Installation, describe_backups};
use super::{change, program, units};
use crate::client::config::parse_address;
use crate::client::connect::ServerPool;
use crate::client::diagnosis::check::host::ClockSkew;
use crate::client::failure::{ConnectionCause, Failure};
use crate::client::installation::hosts_client::{Client, REQUEST_TIMEOUT, hosts_error};
use crate::client::installation::installed::has_joined;
use crate::client::installation::layout::{AGENT, DAEMONS, GRPC_PORT, PEER_PORT, SERVER};
use crate::client::installation::plan::{Plan, ServerPlan};
use crate::client::installation::preflight::{self, Purpose};
use crate::client::installation::record::{Phase, Record};
use crate::client::installation::{HostArgs, addresses, firewall, request_error};
use crate::client::retry::RequestKind;
use crate::client::verbs::token::JoinRole;
use crate::options::join_token::AddressedToken;
use crate::options::{GlobalOptions, read_small_file};
use anyhow::Context as _;
use clap::Args;
use fairlead_agent::host::ruleset::{Hook, Packet};
use fairlead_agent::internal::is_public;
use fairlead_proto::tls::{self, Transport};
use fairlead_proto::token::{JoinToken, hex};
use fairlead_proto::v1::{ClusterDescription, PreflightRequest, PreflightResponse};
use futures::future::join_all;
use jiff::Timestamp;
use std::io::{ErrorKind, IsTerminal as _};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;

pub(super) const NEW_TOKEN_ADVICE: &str = "on a server, run `fairlead token create --print-join-command`";
pub(super) const SERVER_TOKEN_ADVICE: &str =
    "on a server, run `fairlead token create --role server --print-join-command`";
pub(super) const OTHER_CLUSTER: &str =
    "this host already belongs to a cluster, so nothing was changed; to join another, run `fairlead leave` first";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum size of a token on standard input.
const MAX_TOKEN_BYTES: u64 = 64 * 1024;

/// Flags of `join`.
#[derive(Args)]
pub struct JoinArgs {
    /// Token from `fairlead init` or `fairlead token create --print-join-command`; - reads it from standard input, and
    /// --token-file from a file. A token without addresses (fl1) also needs --server. A host that has joined needs one only to
    /// become a server or to replace its certificate
    token: Option<String>,
    /// What this host runs: an agent, or a server and an agent. Without this flag, a host that has joined keeps its role
    /// [default: agent]
    #[arg(long, value_enum)]
    role: Option<JoinRole>,
    /// Confirm that this host's disk was moved or restored to another machine, and that the original is gone
    #[arg(long)]
    moved: bool,
    #[command(flatten)]
    host: HostArgs,
}

/// Runs `join`.
pub async fn run(global: &GlobalOptions, args: &JoinArgs) -> anyhow::Result<()> {
    let is_set_up = Record::load().is_ok_and(|record| record.is_some_and(|record| record.phase == Phase::Complete));
    let role = args.role.map(|role| matches!(role, JoinRole::Server));
    let needs_token = !is_set_up || (role == Some(true) && !has_joined(&SERVER));
    let (given, servers) = (read_token(global, args, needs_token)?, explicit_servers(global)?);
    let _lock = preflight::lock_host(args.host.dry_run)?;
    let plan = match preflight::earlier_set_up(&args.host, false)? {
        Some((record, plan)) if record.phase == Phase::Complete => {
            let request = change::Request {
                is_server: role,
                token: given.as_ref(),
                servers,
                is_moved: args.moved,
                ..change::Request::new(&args.host)
            };
            let Some(plan) = change::run(global, &request, record, plan).await? else { return Ok(()) };
            plan
        }
        earlier => {
            let mut given = given.with_context(|| describe_missing_token(role == Some(true)))?;
            if !servers.is_empty() {
                given.servers = servers;
            }
            set_up(global, &args.host, &given, role.unwrap_or(false), earlier).await?
        }
    };
    match (args.host.dry_run, &plan.server) {
        (true, _) => println!("Nothing was changed."),
        (_, Some(_)) => {
            println!("{} is now a server and a node; see `fairlead get nodes`.", plan.name);
            println!("{}", describe_backups()?);
            if let Some(text) = firewall::describe_own_admission().filter(|_| args.host.admit.is_empty()) {
                crate::console::write_lines(std::io::stdout(), &format!("\n{text}"));
            }
        }
        (_, None) => {
            println!("{} is now a node; see `fairlead check`, or `fairlead get nodes` on a server.", plan.name)
        }
    }
    Ok(())
}

/// Sets up a new host, or completes the `interrupted` set-up.
async fn set_up(
    global: &GlobalOptions,
    args: &HostArgs,
    given: &AddressedToken,
    is_server: bool,
    interrupted: Option<(Record, Plan)>,
) -> anyhow::Result<Plan> {
    let may_undo = interrupted.is_none();
    let (record, plan) = match interrupted {
        None => examine_host(args, given, is_server).await?,
        Some((record, plan)) => {
            anyhow::ensure!(plan.ca_sha256 == hex(&given.token.ca_sha256), OTHER_CLUSTER);
            preflight::require_unchanged("--role", Some(role_name(is_server)), role_name(plan.server.is_some()))?;
            // After a reboot, a daemon could otherwise join, or take its ports, in the middle of the checks.
            for daemon in DAEMONS.iter().filter(|daemon| !args.dry_run && !has_joined(daemon)) {
                units::stop(daemon.unit)?;
            }
            if !has_joined(if is_server { &SERVER } else { &AGENT }) {
                ask(&plan.other_servers, &given.token, request(&plan.name, plan.address, is_server)).await?;
            }
            (record, plan)
        }
    };
    Installation { token: Some(&given.token), may_undo, ..Installation::new(global, args, &plan) }.run(record).await?;
    Ok(plan)
}

/// Returns whether `servers` know a token of either role.
pub(super) async fn is_accepted(servers: &[String], token: &JoinToken, plan: &Plan) -> bool {
    let Ok(pool) = pinned_pool(servers, token, CONNECT_TIMEOUT) else { return false };
    for is_server in [false, true] {
        match send(&pool, token, request(&plan.name, plan.address, is_server)).await {
            Ok(_) => return true,
            Err(Failure::Server(problem)) if problem.reason == "AlreadyExists" => return true,
            Err(Failure::Server(_)) => {}
            Err(_) => return false,
        }
    }
    false
}

fn explicit_servers(global: &GlobalOptions) -> anyhow::Result<Vec<String>> {
    let servers = global.server.iter().filter(|server| !server.is_empty()).map(|server| parse_address(server));
    servers.collect::<Result<_, _>>().map_err(request_error)
}

/// Standard input is read without being named only if the command cannot do without a token.
fn read_token(global: &GlobalOptions, args: &JoinArgs, needs_token: bool) -> anyhow::Result<Option<AddressedToken>> {
    let stdin =
        || fairlead_proto::text::read(std::io::stdin(), MAX_TOKEN_BYTES).context("failed to read standard input");
    let text = match (args.token.as_deref(), &global.token_file, std::env::var("FAIRLEAD_TOKEN")) {
        (Some(_), Some(_), _) => anyhow::bail!("give either a token or --token-file, not both"),
        (Some("-"), ..) => stdin()?,
        (Some(text), ..) => text.to_owned(),
        (_, Some(file), _) => read_small_file(file).with_context(|| format!("failed to read {}", file.display()))?,
        (.., Ok(text)) => text,
        _ if !needs_token => return Ok(None),
        _ if std::io::stdin().is_terminal() => String::new(),
        _ => stdin()?,
    };
    let is_server = matches!(args.role, Some(JoinRole::Server));
    anyhow::ensure!(!text.trim().is_empty(), describe_missing_token(is_server));
    let given: AddressedToken = text.parse()?;
    anyhow::ensure!(
        has_joined(&AGENT) || !given.servers.is_empty() || !explicit_servers(global)?.is_empty(),
        "this token names no server; add --server HOST:{GRPC_PORT}, or {NEW_TOKEN_ADVICE}"
    );
    Ok(Some(given))
}

async fn examine_host(args: &HostArgs, given: &AddressedToken, is_server: bool) -> anyhow::Result<(Record, Plan)> {
    println!("==> Checking this host and the cluster at {}", given.servers.join(", "));
    let program = program::choose()?;
    let (reached, source) = find_reachable(&given.servers, is_server).await?;
    let (all, name) = (addresses::read()?, preflight::host_name(args)?);
    let (address_choice, flag) = addresses::interpret(args.address.as_deref());
    let address = addresses::choose(&all, flag, Some(source))?;
    let sent_ms = Timestamp::now().as_millisecond();
    let cluster = ask(&reached, &given.token, request(&name, address.ip, is_server)).await?.cluster.unwrap_or_default();
    let clock_ms = i64::try_from(cluster.clock_ms)?;
    let skew = ClockSkew {
        server: cluster.server.clone(),
        low_ms: sent_ms - clock_ms,
        high_ms: Timestamp::now().as_millisecond() - clock_ms,
    };
    if is_server {
        test_member_ports(&cluster).await?;
    } else {
        warn_of_closed_servers(&cluster).await;
    }
    let mut other_servers = reached;
    for member in &cluster.members {
        if !member.grpc_address.is_empty() && !other_servers.contains(&member.grpc_address) {
            other_servers.push(member.grpc_address.clone());
        }
    }
    let mut plan = Plan {
        name,
        address: address.ip,
        interface: address.interface.clone(),
        address_choice,
        second_address: addresses::choose_second(&all, flag, &address, cluster.service_cidr.parse()?)?,
        server: is_server.then(|| ServerPlan::new(preflight::choose_dns_port(address.ip))),
        other_servers,
        ca_sha256: hex(&given.token.ca_sha256),
        cluster_domain: cluster.cluster_domain,
        service_cidr: cluster.service_cidr,
    };
    args.apply_tls_names(&mut plan)?;
    let openings = preflight::check_host(args, &plan, &address, Purpose::ExistingCluster, Some(skew))?;
    Ok((Record::begin(plan.clone(), openings, program), plan))
}

fn role_name(is_server: bool) -> &'static str {
    if is_server { "server" } else { "agent" }
}

pub(super) fn request(name: &str, address: IpAddr, is_server: bool) -> PreflightRequest {
    let (role, name, address) = (role_name(is_server).to_owned(), name.to_owned(), address.to_string());
    PreflightRequest { role, name, address, is_node: has_joined(&AGENT), ..PreflightRequest::default() }
}

/// Sends a request to servers that have the token's CA.
pub(super) async fn ask(
    servers: &[String],
    token: &JoinToken,
    request: PreflightRequest,
) -> anyhow::Result<PreflightResponse> {
    let result = send(&pinned_pool(servers, token, REQUEST_TIMEOUT)?, token, request).await;
    result.map_err(preflight_error)
}

/// Like [`hosts_error`], with advice for a token whose CA the servers do not have.
fn preflight_error(failure: Failure) -> anyhow::Error {
    let is_ca_mismatch = matches!(&failure, Failure::Connection(error) if error.cause == ConnectionCause::CaMismatch);
    let error = hosts_error(failure);
    if !is_ca_mismatch {
        return error;
    }
    anyhow::anyhow!("{error}\nIf the token's CA was retired or the cluster recreated, {NEW_TOKEN_ADVICE}.")
}

fn describe_missing_token(is_server: bool) -> String {
    format!("no join token was given; {}", if is_server { SERVER_TOKEN_ADVICE } else { NEW_TOKEN_ADVICE })
}

fn pinned_pool(servers: &[String], token: &JoinToken, timeout: Duration) -> anyhow::Result<ServerPool> {
    Ok(ServerPool::new(servers, Transport::tls(tls::pinned_config(token)?), None, timeout))
}

async fn send(pool: &ServerPool, token: &JoinToken, request: PreflightRequest) -> Result<PreflightResponse, Failure> {
    let request = PreflightRequest { token_id: token.id.clone(), token_secret: token.secret.clone(), ..request };
    let call = async |channel, request| Client::new(channel).preflight(request).await;
    pool.send(request, RequestKind::Sequential, call).await
}

/// Returns this host's address on a connection to `server`, or why there is none and what to do.
async fn connect(server: &str, is_server: bool) -> Result<IpAddr, String> {
    let connection = tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(server)).await;
    let local = connection.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())).and_then(|stream| stream.local_addr());
    local.map(|address| address.ip()).map_err(|error| {
        if [ErrorKind::NetworkUnreachable, ErrorKind::AddrNotAvailable].contains(&error.kind()) {
            return format!("{server}: this host has no route to that address; see `ip route` and `ip -6 route`");
        }
        let Ok(address) = server.parse() else {
            let port = server.rsplit(':').next().unwrap_or_default();
            return format!(
                "{server}: {error}; check that its server runs, and {}",
                admission_advice(None, port, is_server)
            );
        };
        if let Some(command) = outgoing_advice(address) {
            return format!("{server}: this host's firewall blocks connections to it; run `{command}`");
        }
        let source =
            addresses::source_towards(&[server.to_owned()]).and_then(|source| source_seen_by(address.ip(), source));
        format!(
            "{server}: {error}; check that its server runs, and {}",
            admission_advice(source, address.port(), is_server)
        )
    })
}

/// Returns the command that lets this host connect to `server`, if its own firewall forbids that.
fn outgoing_advice(server: SocketAddr) -> Option<String> {
    let network = fairlead_agent::kernel::linux::RouteSocket::open().ok()?.read().ok()?;
    let interface = network.route_to(server.ip().into()).and_then(|route| network.name(route.interface));
    let packet = Packet {
        protocol: "tcp",
        source: addresses::source_towards(&[server.to_string()]),
        destination: server,
        destination_is_local: network.address(server.ip()).is_some(),
        in_interface: None,
        out_interface: interface.map(str::to_owned),
        established: false,
        translated: false,
    };
    Some(fairlead_agent::host::read_firewall().ok()?.blocker(Hook::Output, &packet)?.fix)
}

/// Returns `None` if a router is likely to replace `source` on the way to `server`.
fn source_seen_by(server: IpAddr, source: IpAddr) -> Option<IpAddr> {
    (is_public(source) || !is_public(server)).then_some(source)
}

/// Says how a server admits this host, which connects from `source`.
fn admission_advice(source: Option<IpAddr>, port: impl std::fmt::Display, is_server: bool) -> String {
    let (role, address) = (if is_server { "server" } else { "node" }, source.map(|source| source.to_string()));
    let placeholder = if address.is_none() { ", where ADDRESS is this host's as the server sees it" } else { "" };
    format!(
        "that every firewall admits this host to port {port}; for ufw or firewalld, run `fairlead join --admit {role}={}` on \
         each server{placeholder}",
        address.as_deref().unwrap_or("ADDRESS")
    )
}

/// Warns of the running servers that a new node does not reach. It would only miss them when the others fail.
async fn warn_of_closed_servers(cluster: &ClusterDescription) {
    let running = cluster.members.iter().filter(|member| member.reachable && member.name != cluster.server);
    let addresses = running.map(|member| &member.grpc_address).filter(|address| !address.is_empty());
    for cause in join_all(addresses.map(|address| connect(address, false))).await.into_iter().filter_map(Result::err) {
        eprintln!("warning: this node cannot fall back on {cause}");
    }
}

/// Returns the servers that accept connections, and this host's address towards the first.
async fn find_reachable(servers: &[String], is_server: bool) -> anyhow::Result<(Vec<String>, IpAddr)> {
    let results = join_all(servers.iter().map(|server| connect(server, is_server))).await;
    let Some(source) = results.iter().flatten().next().copied() else {
        let causes: Vec<String> = results.into_iter().filter_map(Result::err).collect();
        anyhow::bail!(
            "no server is reachable, so nothing was changed\n  {}\nIf the cluster has other servers by now, name one with \
             --server, or {NEW_TOKEN_ADVICE}.",
            causes.join("\n  ")
        );
    };
    Ok((
        servers.iter().zip(results).filter(|(_, result)| result.is_ok()).map(|(server, _)| server.clone()).collect(),
        source,
    ))
}

/// Fails unless a new server would reach the running members, and add to a cluster that is whole.
pub(super) async fn test_member_ports(cluster: &ClusterDescription) -> anyhow::Result<()> {
    let running = cluster.members.iter().filter(|member| member.reachable);
    let addresses: Vec<&String> = running.flat_map(|member| [&member.grpc_address, &member.peer_address]).collect();
    let is_loopback =
        |address: &&&String| address.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
    if let Some(address) = addresses.iter().find(is_loopback) {
        anyhow::bail!(
            "a server has the address {address}, which no other host reaches; set its advertise-peer and restart it"
        );
    }
    let results = join_all(addresses.iter().map(|address| connect(address, true))).await;
    let causes: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    anyhow::ensure!(causes.is_empty(), "a server is not reachable, so nothing was changed\n  {}", causes.join("\n  "));
    for member in cluster.members.iter().filter(|member| !member.reachable) {
        eprintln!("warning: server {0} is down; if it is gone for good, run `fairlead delete host {0}`", member.name);
    }
    Ok(())
}

/// Has each running server connect to the ports of this host's future server. A firewall elsewhere shows only this way.
pub async fn test_server_ports(plan: &Plan, token: &JoinToken) -> anyhow::Result<()> {
    println!("==> Testing that the other servers reach this host");
    let ports = [GRPC_PORT, PEER_PORT];
    let listen =
        |port| TcpListener::bind((plan.address, port)).with_context(|| format!("failed to listen on port {port}"));
    let _listeners = ports.map(listen).into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let request = PreflightRequest { ports: ports.map(u32::from).to_vec(), ..request(&plan.name, plan.address, true) };
    for server in find_reachable(&plan.other_servers, true).await?.0 {
        if let Some(port) = ask(std::slice::from_ref(&server), token, request.clone()).await?.closed_ports.first() {
            anyhow::bail!(
                "the server at {server} cannot connect to port {port} of {}; check that this is the right --address, and \
                 that every firewall admits that server; for ufw or firewalld on this host, pass --open-firewall",
                plan.address
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::failure::ConnectionError;

    #[test]
    fn a_server_is_to_admit_the_address_that_it_sees() {
        let advice = |server: &str, own: &str| {
            admission_advice(source_seen_by(server.parse().unwrap(), own.parse().unwrap()), GRPC_PORT, false)
        };
        assert!(advice("10.0.0.11", "10.1.0.12").contains("--admit node=10.1.0.12`"));
        assert!(advice("2001:db8::11", "2001:db8::12").contains("--admit node=2001:db8::12`"));
        assert!(advice("203.0.113.11", "192.168.1.5").contains("--admit node=ADDRESS`"));
    }

    #[test]
    fn advice_for_a_new_token_follows_the_cause() {
        let has_advice = |failure| preflight_error(failure).to_string().contains(NEW_TOKEN_ADVICE);
        let mismatch = ConnectionError { cause: ConnectionCause::CaMismatch, message: "other words".into() };
        assert!(has_advice(Failure::Connection(mismatch)));
        assert!(!has_advice(Failure::connection("the role does not match the token")));
    }
}
