//! A repeated `init` or `join`: derives a new plan from the recorded one and the flags, and carries it out.
//!
//! Invariant: the node, its exposures and its rules stay. A flag that is not given keeps the earlier choice.

use super::install::Installation;
use super::join::{self, NEW_TOKEN_ADVICE, OTHER_CLUSTER, SERVER_TOKEN_ADVICE};
use super::{membership, program};
use crate::client::installation::HostArgs;
use crate::client::installation::addresses::{self, HostAddress};
use crate::client::installation::hosts_client::{OwnIdentity, known_servers};
use crate::client::installation::installed::Installed;
use crate::client::installation::installed::has_joined;
use crate::client::installation::layout::{PEER_PORT, SERVER};
use crate::client::installation::plan::{AddressChoice, Plan, ServerPlan};
use crate::client::installation::preflight::{self, Purpose};
use crate::client::installation::record::Record;
use crate::client::installation::restore::Restore;
use crate::options::join_token::AddressedToken;
use crate::options::{GlobalOptions, read_small_file};
use crate::system::machine;
use crate::system::systemd::Unit;
use anyhow::Context as _;
use fairlead_agent::sync::merge_servers;
use fairlead_proto::token::hex;
use fairlead_proto::v1::ClusterDescription;
use fairlead_server::storage::backup::SavedCluster;

/// What the repeated command asks for.
pub(super) struct Request<'a> {
    pub host: &'a HostArgs,
    /// `None` keeps the role.
    pub is_server: Option<bool>,
    pub token: Option<&'a AddressedToken>,
    /// The value of `--server`.
    pub servers: Vec<String>,
    /// Whether this machine replaces the one from which its disk comes.
    pub is_moved: bool,
    /// Whether `--address` is that of a NAT device.
    pub is_behind_nat: bool,
    /// Whether a restore may replace the only server while it runs.
    pub is_forced: bool,
}

impl<'a> Request<'a> {
    pub fn new(host: &'a HostArgs) -> Self {
        Self {
            host,
            is_server: None,
            token: None,
            servers: Vec::new(),
            is_moved: false,
            is_behind_nat: false,
            is_forced: false,
        }
    }

    /// Returns the servers that the command names.
    fn named_servers(&self) -> &[String] {
        let of_token = self.token.map_or(&[][..], |token| &token.servers);
        if self.servers.is_empty() { of_token } else { &self.servers }
    }
}

/// Changes the host, and returns the new plan. Returns `None` if there was nothing to change.
pub(super) async fn run(
    global: &GlobalOptions,
    request: &Request<'_>,
    mut record: Record,
    current: Plan,
) -> anyhow::Result<Option<Plan>> {
    let installed = Installed::read()?;
    let is_other_machine = machine::is_another(&installed.agent.data_dir());
    anyhow::ensure!(request.is_moved || !is_other_machine, machine::ADVICE);
    let servers = merge_servers(request.named_servers(), &known_servers(&installed));
    let mut plan = current.clone();
    let address = choose_addresses(&mut plan, request, &servers)?;
    let has_moved =
        record.replaced.iter().chain([&current]).any(|earlier| earlier.peer_address() != plan.peer_address());
    let contact = match plan.server.as_mut().filter(|_| has_moved && request.token.is_none()) {
        // The others may have moved too. They then serve nobody until this server has found them.
        Some(server) if !request.servers.is_empty() => {
            server.peer_hints = request.servers.iter().map(|address| peer_address_of(address)).collect();
            Contact { is_elsewhere: true, ..Contact::default() }
        }
        _ => contact_cluster(request, &installed, &plan, &servers).await?,
    };
    if has_moved
        && plan.server.is_some()
        && request.servers.is_empty()
        && describe_as_node(&installed, &servers).await.is_err()
    {
        eprintln!(
            "warning: no server responds; if other servers have moved too, add --server with their new addresses"
        );
    }

    let is_server = request.is_server.unwrap_or(current.server.is_some());
    let joins_as_server = is_server && prepare_server(request, &mut plan, &servers).await?;
    if !is_server && current.server.is_some() {
        let member = membership::examine_member(&installed, &servers).await?;
        plan.server = None;
        plan.other_servers = Some(member.other_servers).filter(|others| !others.is_empty()).unwrap_or(servers.clone());
    }
    if contact.is_elsewhere && !plan.is_first() {
        plan.other_servers = merge_servers(request.named_servers(), &plan.other_servers);
    }
    if let Some(server) = &mut plan.server {
        server.has_backups = true;
    }
    request.host.apply_tls_names(&mut plan)?;

    let openings = match &plan.server {
        Some(_) if joins_as_server && !has_joined(&SERVER) => {
            preflight::check_host(request.host, &plan, &address, Purpose::Promotion, None)?
        }
        _ if request.host.open_firewall || !request.host.admit.is_empty() => {
            preflight::check_firewall(request.host, &plan)?
        }
        _ => Vec::new(),
    };
    let has_work =
        joins_as_server || contact.needs_certificate || !openings.is_empty() || program::is_outdated(&record);
    if plan == current && record.replaced.is_empty() && !has_work && !is_other_machine {
        return confirm_membership(&installed).await.map(|()| None);
    }
    program::require_same_build(program::in_use(&record))?;
    if is_other_machine && !request.host.dry_run {
        machine::forget(&installed.agent.data_dir())?;
    }
    record.add_openings(openings);
    let is_promotion = current.server.is_none() && plan.server.is_some();
    record.replaced.push(current);
    record.plan = Some(plan.clone());
    let installation = Installation {
        token: request.token.map(|given| &given.token),
        may_undo: is_promotion,
        replaces_server: joins_as_server,
        replaces_certificate: contact.needs_certificate,
        ..Installation::new(global, request.host, &plan)
    };
    installation.run(record).await?;
    Ok(Some(plan))
}

fn peer_address_of(grpc_address: &str) -> String {
    let host = grpc_address.rsplit_once(':').map_or(grpc_address, |(host, _)| host);
    format!("{host}:{PEER_PORT}")
}

/// Makes this host the only server of its cluster, with the data of a backup. Returns what that backup holds.
pub(super) async fn restore(
    global: &GlobalOptions,
    request: &Request<'_>,
    backup: Restore,
    mut record: Record,
    current: Plan,
) -> anyhow::Result<SavedCluster> {
    let installed = Installed::read()?;
    let args = request.host;
    let saved = backup.read()?;
    let trusted = read_small_file(&installed.agent.data_dir().join("ca.pem")).unwrap_or_default();
    anyhow::ensure!(
        saved.client_cas.iter().any(|certificate| trusted.contains(certificate.trim())),
        "this host does not trust the backup's CA, so nothing was changed; the backup is of another cluster, or older than \
         a CA rotation, and needs a host that has not joined"
    );
    println!("==> Checking that no server is running");
    let servers = known_servers(&installed);
    let answering = describe_as_node(&installed, &servers).await.ok();
    // After an interrupted restore, the server that answers is the restored one.
    let is_resumed = record.restore.is_some() && answering.as_ref().is_some_and(|it| it.server == current.name);
    if let Some(cluster) = answering.filter(|_| !is_resumed) {
        let is_only_server = cluster.server == current.name && cluster.members.len() == 1;
        let advice = if is_only_server {
            "pass --force".to_owned()
        } else {
            format!("first run `systemctl stop {}` on all servers", SERVER.unit)
        };
        anyhow::ensure!(
            is_only_server && request.is_forced,
            "the server {} is running, so nothing was changed; to discard every change since the backup, {advice}",
            cluster.server
        );
    }

    let mut plan = current.clone();
    let address = choose_addresses(&mut plan, request, &servers)?;
    plan.other_servers.clear();
    let server = plan.server.get_or_insert_with(|| ServerPlan::new(preflight::choose_dns_port(address.ip)));
    server.founding_address = None;
    args.apply_tls_names(&mut plan)?;
    if current.server.is_none() {
        record.add_openings(preflight::check_host(args, &plan, &address, Purpose::Promotion, None)?);
    }
    program::require_same_build(program::in_use(&record))?;
    record.replaced.push(current);
    record.plan = Some(plan.clone());
    record.restore = Some(backup);
    if !args.dry_run {
        // No server is running, so a host that was restored onto another machine takes nothing over.
        machine::forget(&installed.agent.data_dir())?;
    }
    let installation =
        Installation { may_undo: false, replaces_server: !is_resumed, ..Installation::new(global, args, &plan) };
    installation.run(record).await?;
    Ok(saved)
}

/// Applies `--address` to the plan. On the first server, it can be the address of a NAT device.
fn choose_addresses(plan: &mut Plan, request: &Request<'_>, servers: &[String]) -> anyhow::Result<HostAddress> {
    let all = addresses::read()?;
    let (is_first, former) = (plan.is_first(), plan.peer_address());
    let public = match request.host.address.as_deref() {
        Some(flag) if is_first && !plan.is_public_address(flag) => {
            addresses::public(&all, Some(flag), request.is_behind_nat)?
        }
        _ => plan.public_address(),
    };
    if let Some(server) = plan.server.as_mut().filter(|server| server.public_address != public) {
        server.public_address = public;
        server.founding_address.get_or_insert(former);
    }
    choose_address(plan, request.host, &all, servers)
}

/// Applies an `--address` of this host to the plan, or else the earlier choice to the addresses that the host has now.
fn choose_address(
    plan: &mut Plan,
    args: &HostArgs,
    all: &[HostAddress],
    servers: &[String],
) -> anyhow::Result<HostAddress> {
    let source = if plan.is_first() { None } else { addresses::source_towards(servers) };
    let automatic = || addresses::choose(all, None, source);
    let kept = all.iter().find(|address| address.ip == plan.address).cloned();
    let given = args.address.as_deref().filter(|flag| !plan.is_public_address(flag));
    let (choice, flag) = addresses::interpret(given);
    let (choice, address) = match (given.is_some(), plan.address_choice, kept) {
        (true, ..) => (choice, addresses::choose(all, flag, source)?),
        // Version 0.3.0 did not record the choice. An address that it would not have chosen was the user's.
        (_, AddressChoice::Unknown, Some(kept)) if automatic().is_ok_and(|chosen| chosen == kept) => (choice, kept),
        (_, AddressChoice::Unknown, Some(kept)) => (AddressChoice::Fixed, kept),
        (_, earlier, Some(kept)) => (earlier, kept),
        (_, AddressChoice::Fixed, None) if plan.public_address().is_none() => anyhow::bail!(
            "this host no longer has the address {} that it was set up with; pass --address with the new one, or \
             --address auto",
            plan.address
        ),
        (_, AddressChoice::Interface, None) => {
            (AddressChoice::Interface, addresses::choose(all, Some(&plan.interface), Some(plan.address))?)
        }
        (_, _, None) => {
            let on_interface = addresses::choose(all, Some(&plan.interface), Some(plan.address));
            (AddressChoice::Automatic, on_interface.or_else(|_| automatic())?)
        }
    };
    if given.is_some() || choice != AddressChoice::Fixed {
        plan.second_address = addresses::choose_second(all, flag, &address, plan.service_cidr.parse()?)?;
    }
    if address.ip != plan.address {
        let (is_first, former) = (plan.is_first(), plan.peer_address());
        if let Some(server) = plan.server.as_mut().filter(|_| is_first) {
            server.founding_address.get_or_insert(former);
        }
    }
    (plan.address, plan.address_choice) = (address.ip, choice);
    plan.interface.clone_from(&address.interface);
    Ok(address)
}

/// What the command's token and servers mean for the node.
#[derive(Default)]
struct Contact {
    /// The servers do not accept the node's certificate, and the token can replace it.
    needs_certificate: bool,
    /// The cluster has to be looked for at the servers that the command names.
    is_elsewhere: bool,
}

/// Checks that the command's token and servers are those of this host's cluster.
async fn contact_cluster(
    request: &Request<'_>,
    installed: &Installed,
    plan: &Plan,
    servers: &[String],
) -> anyhow::Result<Contact> {
    let (named, known) = (request.named_servers(), known_servers(installed));
    let Some(AddressedToken { token, .. }) = request.token else {
        if !named.is_empty() {
            let cluster = describe_as_node(installed, named).await;
            cluster
                .with_context(|| format!("{} does not serve this node, so nothing was changed", named.join(", ")))?;
        }
        return Ok(Contact { is_elsewhere: !named.is_empty(), ..Contact::default() });
    };
    let cluster = describe_as_node(installed, servers).await;
    let is_member = |server: &String| cluster.iter().flat_map(|it| &it.members).any(|it| it.grpc_address == *server);
    // The token's CA may be newer than the one with which the host joined.
    let is_own = plan.ca_sha256 == hex(&token.ca_sha256)
        || named.iter().any(is_member)
        || join::is_accepted(&known, token, plan).await;
    anyhow::ensure!(is_own, OTHER_CLUSTER);
    // A server makes its agent's token itself.
    if cluster.is_err() && !request.is_server.unwrap_or(plan.server.is_some()) && plan.server.is_none() {
        join::ask(servers, token, join::request(&plan.name, plan.address, false)).await?;
    }
    let is_elsewhere = !request.servers.is_empty() || !named.iter().any(|server| known.contains(server));
    Ok(Contact { needs_certificate: cluster.is_err(), is_elsewhere })
}

async fn describe_as_node(installed: &Installed, servers: &[String]) -> anyhow::Result<ClusterDescription> {
    OwnIdentity::node(installed, servers)?.context("its agent has no certificate")?.describe().await
}

/// Returns whether this host has to join as a server, and plans that. It has to if it has no server, or one that the
/// cluster does not know, as after a restore.
async fn prepare_server(request: &Request<'_>, plan: &mut Plan, servers: &[String]) -> anyhow::Result<bool> {
    let has_server = plan.server.is_some() && has_joined(&SERVER);
    let Some(AddressedToken { token, .. }) = request.token else {
        anyhow::ensure!(has_server, "a new server needs a token; {SERVER_TOKEN_ADVICE}");
        return Ok(false);
    };
    // The cluster agrees only if it has no member with this name.
    let cluster = match join::ask(servers, token, join::request(&plan.name, plan.address, true)).await {
        Ok(response) => response.cluster.unwrap_or_default(),
        Err(_) if has_server => return Ok(false),
        Err(error) => return Err(error),
    };
    join::test_member_ports(&cluster).await?;
    let mut members = cluster.members;
    members.sort_by_key(|member| !member.reachable);
    plan.other_servers = members.into_iter().map(|member| member.grpc_address).filter(|it| !it.is_empty()).collect();
    let server = plan.server.get_or_insert_with(|| ServerPlan::new(preflight::choose_dns_port(plan.address)));
    (server.founding_address, server.node_port_range) = (None, None);
    Ok(true)
}

/// Checks that a host that needs no change still works.
async fn confirm_membership(installed: &Installed) -> anyhow::Result<()> {
    for settings in installed.both().into_iter().filter(|settings| settings.has_data()) {
        let unit = settings.daemon.unit;
        let is_running = Unit::read(unit)?.has("ActiveState=active");
        anyhow::ensure!(is_running, "this host is set up, but {unit} is not running; see `systemctl status {unit}`");
    }
    let cluster = describe_as_node(installed, &known_servers(installed)).await.map_err(|error| {
        anyhow::anyhow!(
            "this host is set up, but no server serves it: {error:#}\nIf its certificate has expired or was revoked, \
             run `fairlead join` with a new token; {NEW_TOKEN_ADVICE}.\nIf the servers have moved, run `fairlead join \
             --server HOST:7400`."
        )
    })?;
    anyhow::ensure!(!cluster.node_addresses.is_empty(), "the cluster has no node named {}", cluster.name);
    let role = if installed.server.has_data() { "a server" } else { "a node" };
    println!("{} is already part of the cluster, as {role}; this host was not changed.", cluster.name);
    Ok(())
}
