//! Manages the host configuration that the data plane depends on: addresses, routes, forwarding and the firewall.
//!
//! `watch` monitors the network, and [`HostController`] derives the facts for rule planning from it and applies
//! `settings`. `firewall` keeps Service traffic accepted and finds the rules that still block it. [`DnsAddress`] keeps
//! the node-local DNS address, `bridges` the rules that Linux bridges need, and `source_routes` those for policy
//! routing. All of them publish `conditions`. `topology` finds out which clients must be masqueraded.
//!
//! Invariant: traffic that is not for a Service behaves as it would without the agent, and [`clean`] undoes every
//! change. The exception is IPVS mode with a pod network, which turns on `ip_forward` and leaves it on.
//!
//! May use `runtime`, `packet` and `kernel`.

pub(crate) mod boot;
mod bridges;
pub mod conditions;
mod conntrack_table;
mod controller;
mod dns_address;
pub mod facts;
pub mod firewall;
pub mod forwarding;
mod half_closed;
pub(crate) mod hangs;
mod local_networks;
pub(crate) mod node_address;
pub mod overlap;
mod record;
mod reverse_path;
pub mod routes;
pub mod ruleset;
mod server_names;
mod settings;
mod source_routes;
mod strict_arp;
mod topology;
pub mod usage;
mod watch;

pub use controller::{HostController, Invalidated};
pub use dns_address::{Backend as DnsBackend, DnsAddress};
pub use local_networks::local_networks;
pub(crate) use local_networks::{guest_networks, is_engine_bridge_name};
pub(crate) use strict_arp::StrictArp;
#[cfg(test)]
pub(crate) use {
    bridges::full_table as bridges_table, dns_address::table as dns_table, source_routes::full_table as uplinks_table,
};

use crate::error::{AgentError, run_blocking};
use crate::kernel::keeper::{self, Inventory};
use crate::kernel::linux::{RouteSocket, in_namespace, preflight, sysctl};
use crate::kernel::network::Network;
use crate::kernel::{KernelError, catalog};
use crate::plan::published::PublishedPort;
use conditions::Reporter;
use controller::{Inputs, Outputs};
use fairlead_proto::model::workload::Source;
use fairlead_proto::tasks::Tasks;
use fairlead_proto::v1::{HostNetwork, HostReport};
use firewall::Firewall;
use ipnet::IpNet;
use record::Record;
use server_names::ServerNames;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use tokio::sync::watch as channel;
use tokio_util::sync::CancellationToken;

/// Published ports by container engine.
pub type PublishedBySource = BTreeMap<Source, Vec<PublishedPort>>;

/// The agent's settings that concern the host.
#[derive(Clone, Debug)]
pub struct Options {
    /// The network namespace to manage; `None` for the process's own.
    pub(crate) namespace: Option<PathBuf>,
    pub(crate) state_dir: PathBuf,
    /// The start of the names of Fairlead's iptables chains.
    pub(crate) chain_prefix: String,
    /// Whether the agent may add its accept chain to the host's firewall.
    pub(crate) manage_firewall: bool,
    /// Whether strangers' connections to Services pass a copy of the host's firewall first.
    pub(crate) applies_firewall: bool,
    /// Whether the agent may change sysctls, routes and bridges. Otherwise it only reports on them.
    pub(crate) manage_network: bool,
    pub(crate) is_ipvs: bool,
    /// Whether IPVS mode runs with a pod network. That has to be routed in any case, so forwarding is enabled.
    pub(crate) routes_pods: bool,
    /// Whether the node's address was chosen automatically, and may be replaced if it disappears.
    pub(crate) follows_node_ip: bool,
    /// The interface from which it is chosen, if the administrator has named one.
    pub(crate) node_interface: Option<String>,
    /// The node's address in the other IP family.
    pub(crate) other_node_ip: channel::Sender<Option<IpAddr>>,
    /// Whether that one is chosen automatically.
    pub(crate) follows_other_node_ip: bool,
    /// Where the tables and chains are entered.
    pub(crate) inventory: Inventory,
}

/// The handles through which the agent's other tasks interact with host management.
pub struct Host {
    /// The controller that the reconcile loop drives; `None` in dry-run mode.
    pub controller: Option<HostController>,
    /// The node's primary address.
    pub node_ip: channel::Receiver<IpAddr>,
    /// The report for the servers.
    pub report: channel::Receiver<HostReport>,
    /// Channel on which to send the ports that container engines publish.
    pub published: channel::Sender<PublishedBySource>,
}

impl Host {
    /// Creates handles that neither inspect nor change the host.
    #[must_use]
    pub fn unmanaged(node_ip: IpAddr) -> Self {
        // The senders are dropped, so the receivers keep their first values.
        let (_, node_ip) = channel::channel(node_ip);
        let report = Reporter::default().subscribe();
        Self { controller: None, node_ip, report, published: channel::Sender::default() }
    }

    /// Returns a handle that adds conditions to [`Self::report`]. In dry-run mode they are only logged.
    #[must_use]
    pub fn reporter(&self) -> Reporter {
        self.controller.as_ref().map(HostController::reporter).unwrap_or_default()
    }

    /// Starts monitoring the host, and opens its firewall for Service traffic.
    ///
    /// # Errors
    /// The host's network cannot be read.
    pub async fn start(
        options: Options,
        servers: &[String],
        node_ip: IpAddr,
        tasks: &mut Tasks,
        cancel: &CancellationToken,
    ) -> Result<Self, AgentError> {
        let network = start_network(&options).await?;
        let names = ServerNames::resolve(servers).await;

        // The engines and the firewall check report their ports only later. Until then the ports of the previous run
        // stand in, so that a restart leaves the rules unchanged and cuts no connection.
        let record = Record::load(&options.state_dir);
        let published = channel::Sender::new(saved_published_ports(&record));
        let discovered = channel::Sender::new(record.discovered.clone());
        let (topology, prober) = topology::Tracker::new(options.namespace.clone(), &record.topology);
        tasks.spawn_infallible("return paths", prober.run(cancel.clone()));
        let inputs = Inputs {
            network,
            servers: names.subscribe(),
            published: published.subscribe(),
            discovered: discovered.subscribe(),
            topology,
        };

        // Three tasks maintain rules of their own. The controller feeds each through a channel, and all of them add
        // their conditions to one report.
        let reporter = Reporter::default();

        let (to_bridges, bridge_inputs) = channel::channel(bridges::Inputs::default());
        let maintain_bridges = bridges::maintain(options.clone(), bridge_inputs, reporter.clone(), cancel.clone());
        tasks.spawn_infallible("bridges", maintain_bridges);

        let (to_source_routes, uplinks) = channel::channel(None);
        let maintain_source_routes =
            source_routes::maintain(options.clone(), uplinks, reporter.clone(), cancel.clone());
        tasks.spawn_infallible("source routes", maintain_source_routes);

        // The firewall task also feeds the controller, with the ports that it discovers in the host's NAT rules.
        let to_firewall = channel::Sender::default();
        let firewall = Firewall::open(options.clone(), reporter.clone(), discovered).await;
        let inbound = firewall.inbound.clone();
        tasks.spawn_infallible("firewall", firewall.run(to_firewall.subscribe(), cancel.clone()));

        tasks.spawn_infallible("server names", names.run(cancel.clone()));

        let report_conntrack = conntrack_table::report(options.namespace.clone(), reporter.clone(), cancel.clone());
        tasks.spawn_infallible("conntrack table", report_conntrack);

        let (to_node_ip, node_ip) = channel::channel(node_ip);
        let report = reporter.subscribe();
        let outputs = Outputs {
            node_ip: to_node_ip,
            reporter,
            firewall: to_firewall,
            bridges: to_bridges,
            uplinks: to_source_routes,
        };
        let controller = HostController::new(options, inputs, outputs, record).with_inbound(inbound);
        Ok(Self { controller: Some(controller), node_ip, report, published })
    }
}

/// Enables forwarding if the pod network needs it, and starts following the host's interfaces, addresses and routes.
async fn start_network(options: &Options) -> Result<channel::Receiver<Network>, AgentError> {
    let namespace = options.namespace.clone();
    let enables_forwarding = options.routes_pods && options.manage_network;
    run_blocking(move || {
        let followed = in_namespace(namespace.as_deref(), || {
            if enables_forwarding && let Err(error) = sysctl::write("ipv4/ip_forward", 1) {
                tracing::warn!(%error, "cannot enable forwarding for the pod network");
            }
            watch::follow_network()
        })?;
        Ok(followed.map_err(|source| netlink_error("reading addresses and routes", source))?)
    })
    .await
}

/// Returns the ports that each container engine published when `record` was saved.
fn saved_published_ports(record: &Record) -> PublishedBySource {
    let mut published = PublishedBySource::new();
    for source in Source::ALL {
        if let Some(ports) = record.published.get(source.name()) {
            published.insert(source, ports.clone());
        }
    }
    published
}

/// Returns the networks and addresses of this host that overlap the Service ranges. Blocks, and needs no privileges.
///
/// # Errors
/// The host's addresses and routes cannot be read.
pub fn find_overlaps(ranges: &[IpNet], servers: &[IpAddr]) -> io::Result<Vec<HostNetwork>> {
    let network = watch::read_network(&mut RouteSocket::open()?)?;
    Ok(overlap::find(&network, ranges, servers).iter().map(HostNetwork::from).collect())
}

/// Reads the filter rules of the host's firewall. Blocks.
///
/// # Errors
/// Returns why `nft` or `iptables-save` failed.
pub fn read_firewall() -> Result<ruleset::Ruleset, String> {
    let includes_nat = false;
    let skipped_chain_prefix = "KUBE";
    let rules = firewall::programs::read_rules(includes_nat, skipped_chain_prefix)?;
    Ok(rules.all)
}

/// What the agent knows about the host's boot when it starts.
pub(crate) struct BootStatus {
    /// Stays the same until the next boot, also across an upgrade.
    pub name: String,
    /// Whether the saved view is from before this boot, so that it says nothing true about the node's own pods.
    pub is_view_older: bool,
}

/// Records the current boot. `saved_revision` is that of the saved view. Blocks, and must be the agent's first use of
/// the record.
pub(crate) fn record_boot(state_dir: &Path, saved_revision: u64) -> BootStatus {
    let mut record = Record::load(state_dir);
    let is_view_older = record.note_saved_view(saved_revision);
    if let Err(error) = record.save(state_dir) {
        tracing::warn!(%error, "cannot record the host's boot");
    }
    BootStatus { name: record.boot_name().to_owned(), is_view_older }
}

/// Records the IPVS sysctls that are about to be changed, so that [`clean`] can restore them. Blocks.
pub fn record_ipvs_sysctls(namespace: Option<&Path>, state_dir: &Path) {
    let mut record = Record::load(state_dir);
    // Sysctls that cannot be read have no value to restore.
    let findings = preflight(namespace).unwrap_or_default();
    for finding in findings.iter().filter(|finding| !finding.is_good()) {
        // `net.ipv4.vs.conntrack` becomes `ipv4/vs/conntrack`.
        let path = finding.name.trim_start_matches("net.").replace('.', "/");
        if let Some(value) = finding.found.as_ref().and_then(|value| value.parse().ok()) {
            // A value that an earlier run recorded is the host's original one.
            record.ipvs_sysctls.entry(path).or_insert(value);
        }
    }
    if let Err(error) = record.save(state_dir) {
        tracing::warn!(%error, "cannot record the changed host settings");
    }
}

/// Makes IPVS keep idle connections for as long as the other modes do, and records that for `agent cleanup`. Blocks.
pub(crate) fn raise_ipvs_timeout(namespace: Option<&Path>, state_dir: &Path) {
    use crate::kernel::linux::{in_namespace, ipvs_timeout};
    let raise = || {
        let mut record = Record::load(state_dir);
        record.ipvs_timeout |= in_namespace(namespace, ipvs_timeout::raise).map_err(io::Error::other)??;
        record.save(state_dir)
    };
    if let Err(error) = raise() {
        tracing::warn!(%error, "cannot raise or record the timeout of IPVS for idle TCP connections");
    }
}

/// Undoes the host settings, and removes the node-local DNS address, the accept chain, and the rules for bridges and
/// uplinks. Blocks. Call it before the transit guard is removed.
///
/// # Errors
/// The first change that fails.
pub fn clean(state_dir: &Path) -> Result<(), KernelError> {
    undo_settings(state_dir)?;
    dns_address::remove_rules()?;
    keeper::remove_tables(catalog::BRIDGES_TABLE)?;
    keeper::remove_chains(&catalog::BRIDGE_CHAINS)?;
    keeper::remove_tables(catalog::UPLINKS_TABLE)?;
    firewall::remove_accept_chains()
}

/// The part of [`clean`] that is not in the packet filter: sysctls, addresses, routes and routing rules.
pub(crate) fn undo_settings(state_dir: &Path) -> Result<(), KernelError> {
    let restore = || {
        settings::undo(Record::load(state_dir))?;
        Record::remove(state_dir)?;
        // With no interface wanted, this restores all that were changed.
        StrictArp::load(state_dir).apply(&BTreeSet::new())
    };
    restore().map_err(|source| netlink_error("restoring host settings", source))?;
    dns_address::remove_address()?;
    bridges::remove_routes()
}

fn netlink_error(what: &str, source: io::Error) -> KernelError {
    KernelError::Netlink { what: what.to_owned(), source }
}
