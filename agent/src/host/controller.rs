//! Host management within the reconcile loop.
//!
//! [`HostController`] turns host changes into new facts for rule planning, and applies the host settings once the rules
//! are installed. Both happen before the loop acknowledges a revision.

mod firewall;

use super::node_address::{self, Hints};
use crate::host::bridges::{self, HostState};
use crate::host::conditions::{self, Reporter};
use crate::host::firewall::inbound::{Inbound, Surface};
use crate::host::firewall::probes::Context;
use crate::host::forwarding::Forwarding;
use crate::host::overlap::{self, Overlap};
use crate::host::record::Record;
use crate::host::settings::SettingsContext;
use crate::host::topology::{self, Peers};
use crate::host::usage::Usage;
use crate::host::{Options, PublishedBySource, facts, source_routes};
use crate::kernel::linux::{ANY_PORT, RouteSocket, in_namespace, source_address};
use crate::kernel::network::Network;
use crate::plan::published::PublishedPort;
use crate::plan::{Family, HostFacts, NodeFacts};
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use fairlead_proto::model::pod_network;
use fairlead_proto::v1::HostCondition;
use fairlead_proto::v1::PodTransport;
use fairlead_proto::view::{NamespacedName, NodeView, ViewChanges};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// For how long after the agent's start the host may still be bringing its interfaces up.
const BOOT_TIME: Duration = Duration::from_secs(120);

/// The channels that [`HostController`] reads.
pub struct Inputs {
    /// The host's network.
    pub network: watch::Receiver<Network>,
    /// Addresses of the servers that are configured by name.
    pub servers: watch::Receiver<Vec<IpAddr>>,
    /// Published ports that the container engines list.
    pub published: watch::Receiver<PublishedBySource>,
    /// Published ports that were found in the host's NAT rules.
    pub discovered: watch::Receiver<Vec<PublishedPort>>,
    /// What is behind the host.
    pub(super) topology: topology::Tracker,
}

/// The channels that [`HostController`] publishes to.
pub struct Outputs {
    /// The node's primary address.
    pub node_ip: watch::Sender<IpAddr>,
    /// Publishes the node's host conditions.
    pub reporter: Reporter,
    /// Input of the firewall check: the Services' requirements and, once rules are installed, the node's context.
    pub firewall: watch::Sender<(Usage, Option<Context>)>,
    /// Input of the task that keeps the rules for bridges.
    pub(super) bridges: watch::Sender<bridges::Inputs>,
    /// Input of the task that marks connections for the host's source rules.
    pub(super) uplinks: watch::Sender<source_routes::Applied>,
}

/// The rules that new facts invalidate.
#[derive(Debug, PartialEq, Eq)]
pub enum Invalidated {
    /// No rules: the facts are unchanged.
    Nothing,
    /// The rules of these Services.
    Services(BTreeSet<NamespacedName>),
    /// All rules, including the fixed ones.
    Everything,
}

/// Monitors and configures the host for the reconcile loop. Its methods block briefly.
pub struct HostController {
    options: Options,
    inputs: Inputs,
    outputs: Outputs,
    started: Instant,
    /// The settings that the agent has changed, and the published ports.
    record: Record,
    /// The record as it was last handed to `disk`.
    saved: Record,
    disk: DiskWorker,
    /// The snapshot that the facts were derived from. The settings are applied for the same one.
    network: Arc<Network>,
    /// The host's networks and addresses that overlap the Service ranges.
    overlaps: Vec<Overlap>,
    /// The other nodes' addresses.
    peers: Peers,
    /// The ranges of the whole pod network; empty unless this node is part of it.
    pod_network: Vec<IpNet>,
    /// `None` unless this node is part of the pod network.
    pod_transport: Option<PodTransport>,
    /// The internal source ranges that the agent's flags give.
    configured_cidrs: Option<Vec<IpNet>>,
    /// The Service ranges that the facts were derived for.
    service_cidrs: Vec<IpNet>,
    /// The servers that the facts were derived for.
    servers: Vec<SocketAddr>,
    /// The families that had rules when the settings were last applied.
    families: Vec<Family>,
    /// Whether [`Self::update_facts`] has work to do.
    facts_are_stale: bool,
    /// Whether [`Self::apply`] has work to do.
    settings_are_stale: bool,
    inbound: Option<Inbound>,
    /// What `inbound` was last told to protect.
    surface: Option<Surface>,
}

impl HostController {
    /// Creates the controller.
    #[must_use]
    pub fn new(options: Options, inputs: Inputs, outputs: Outputs, record: Record) -> Self {
        Self {
            options,
            inputs,
            outputs,
            started: Instant::now(),
            saved: record.clone(),
            record,
            disk: DiskWorker::new("saving host.json in the state directory".into(), DISK_WAIT),
            network: Arc::default(),
            overlaps: Vec::new(),
            peers: Peers::default(),
            pod_network: Vec::new(),
            pod_transport: None,
            configured_cidrs: None,
            service_cidrs: Vec::new(),
            servers: Vec::new(),
            families: Vec::new(),
            facts_are_stale: true,
            settings_are_stale: true,
            inbound: None,
            surface: None,
        }
    }

    pub(super) fn reporter(&self) -> Reporter {
        self.outputs.reporter.clone()
    }

    pub(crate) fn subscribe_network(&self) -> watch::Receiver<Network> {
        self.inputs.network.clone()
    }

    /// Waits until an input changes. Cancel safe.
    pub async fn changed(&mut self) {
        let Inputs { network, servers, published, discovered, topology } = &mut self.inputs;
        // A closed channel never changes again, and is ignored.
        tokio::select! {
            Ok(()) = network.changed() => {}
            Ok(()) = servers.changed() => {}
            Ok(()) = published.changed() => {}
            Ok(()) = discovered.changed() => {}
            () = topology.changed() => {}
        }
        self.facts_are_stale = true;
    }

    /// Brings `facts` up to date with the host and the view.
    pub fn update_facts(&mut self, view: &NodeView, touched: &ViewChanges, facts: &mut NodeFacts) -> Invalidated {
        if touched.all || touched.nodes {
            self.read_nodes(view, facts);
        }
        // A container's ports are published before its pod is written, so they must not be seen later than its endpoint.
        // They are therefore checked here, without waiting for `changed`. A closed channel has no news.
        let has_new_ports = self.inputs.published.has_changed().unwrap_or(false);
        let has_new_cluster = self.service_cidrs != facts.service_cidrs || self.servers != facts.servers;
        let is_stale = self.facts_are_stale || touched.all || has_new_ports || has_new_cluster;
        if !is_stale {
            return Invalidated::Nothing;
        }
        self.facts_are_stale = false;
        self.settings_are_stale = true;
        self.service_cidrs = facts.service_cidrs.clone();
        self.servers = facts.servers.clone();
        let before = facts.clone();
        self.derive_facts(facts);
        self.invalidated_by(&before, facts)
    }

    /// Takes the other nodes' addresses and the pod network from the view. A change makes the facts stale.
    fn read_nodes(&mut self, view: &NodeView, facts: &NodeFacts) {
        let others = view.nodes.values().filter(|node| node.name != facts.node_name);
        let peers = Peers::new(others);

        // A node is part of the pod network once it has a range of its own.
        let own = view.nodes.get(&facts.node_name).and_then(pod_network::of_item).filter(|own| !own.cidrs.is_empty());
        let settings = own.and_then(|own| own.settings).unwrap_or_default();
        let pod_network = pod_network::parse_cidrs(&settings.cidrs);
        let pod_transport = (!pod_network.is_empty()).then(|| settings.transport());

        if peers != self.peers || pod_network != self.pod_network || pod_transport != self.pod_transport {
            self.facts_are_stale = true;
        }
        self.peers = peers;
        self.pod_network = pod_network;
        self.pod_transport = pod_transport;
    }

    /// Returns the rules that a change of the facts invalidates. Published ports change with every container, but matter
    /// only to the Services with an endpoint on this host. Any other fact can appear in any rule.
    fn invalidated_by(&self, before: &NodeFacts, after: &NodeFacts) -> Invalidated {
        let mut with_old_published = after.host.clone();
        with_old_published.set_published(before.host.published.clone());
        if after.node_ips != before.node_ips
            || after.local_cidrs != before.local_cidrs
            || with_old_published != before.host
        {
            return Invalidated::Everything;
        }
        if after.host.published == before.host.published {
            return Invalidated::Nothing;
        }
        let (usage, _) = &*self.outputs.firewall.borrow();
        Invalidated::Services(usage.local.keys().cloned().collect())
    }

    /// Takes a new snapshot of the inputs, and writes everything that follows from it to `facts`.
    fn derive_facts(&mut self, facts: &mut NodeFacts) {
        self.read_inputs();
        let network = self.network.clone();
        let by_name = self.inputs.servers.borrow_and_update().clone();
        let servers: Vec<IpAddr> = facts.servers.iter().map(SocketAddr::ip).chain(by_name).collect();

        self.follow_node_ip(&servers);
        facts.node_ips = network.node_addresses(&self.advertised());

        // Service rules must not capture the addresses of real hosts.
        self.overlaps = overlap::find(&network, &facts.service_cidrs, &servers);
        facts::protect(&mut facts.host, &self.overlaps, &facts.service_cidrs, &self.peers.all);
        if self.options.is_ipvs {
            facts.host.other_hosts =
                facts::infrastructure(&network).chain(servers).chain(self.peers.all.clone()).collect();
        }
        facts.host.multihomed = facts::multihomed(&network);

        let reported = self.record.published.values().flatten().copied().collect();
        let ports = facts::merge_ports(reported, &self.record.discovered);
        facts::publish(&mut facts.host, ports.iter(), &network);
        // The host routes between the pod network's containers, so their replies need no masquerading.
        facts.host.container_networks.retain(|net| !self.pod_network.iter().any(|range| range.contains(net)));

        // `local_cidrs` holds only the configured ranges at the first call, and includes the pod network afterwards.
        let configured = self.configured_cidrs.get_or_insert_with(|| facts.local_cidrs.clone());
        facts.local_cidrs = configured.iter().chain(&self.pod_network).copied().collect();

        let advertised = self.advertised();
        self.inputs.topology.update(&network, &advertised, &self.peers, &mut self.record.topology, facts);
        self.derive_transit_guards(&mut facts.host);
    }

    /// Plans the guards that restrict forwarding to Service traffic where the agent is the one that enables it.
    fn derive_transit_guards(&mut self, host: &mut HostFacts) {
        let network = &self.network;
        // Read here and not by the watching thread, which could see the agent's own writes half done.
        let Ok(forwarding) = in_namespace(self.options.namespace.as_deref(), || Forwarding::read(network)) else {
            // The guards stay as they are. `apply` logs that the namespace cannot be entered.
            return;
        };
        // Forwarding that the host has enabled meanwhile is not the agent's to guard.
        forwarding.release(&mut self.record.forwarding, network);
        host.transit_guards.clear();
        if self.options.manage_network {
            for family in Family::ALL {
                host.transit_guards.extend(forwarding.guard(family, &self.record.forwarding, network));
            }
        }
    }

    /// Copies the latest network to `self.network`, and the latest published ports to the record.
    fn read_inputs(&mut self) {
        let mut network = self.inputs.network.borrow_and_update().clone();
        let by_source = self.inputs.published.borrow_and_update().clone();
        let published: BTreeMap<_, _> =
            by_source.into_iter().map(|(source, ports)| (source.name().to_owned(), ports)).collect();
        let has_new_ports = published != self.record.published;
        self.record.published = published;
        self.record.discovered = self.inputs.discovered.borrow_and_update().clone();
        // The first container of a network creates the bridge, and the watching thread may not have seen it yet. If this
        // read fails, that thread's next snapshot brings the bridge.
        let mut containers = self.record.published.values().flatten().map(|port| port.container.ip());
        if has_new_ports
            && containers.any(|ip| facts::bridge_network(&network, ip).is_none())
            && let Ok(Ok(fresh)) = in_namespace(self.options.namespace.as_deref(), || RouteSocket::open()?.read())
        {
            // Netlink does not supply the resolvers.
            network = Network { resolvers: network.resolvers, ..fresh };
        }
        self.network = Arc::new(network);
    }

    /// Lets the automatically chosen node addresses follow the host's.
    fn follow_node_ip(&mut self, servers: &[IpAddr]) {
        let old = *self.outputs.node_ip.borrow();
        let mut new = old;
        if self.options.follows_node_ip && !old.is_loopback() {
            let sources: Vec<IpAddr> =
                servers.iter().filter_map(|server| source_address((*server, ANY_PORT)).ok()).collect();
            let interface = self.options.node_interface.as_deref();
            let hints = Hints { interface, sources: &sources, is_booting: self.started.elapsed() < BOOT_TIME };
            new = node_address::primary(old, &self.network, &hints);
        }
        let old_second = *self.options.other_node_ip.borrow();
        let mut new_second = old_second;
        if self.options.follows_other_node_ip {
            new_second = node_address::second(old_second, new, &self.network);
        }
        if (new, new_second) != (old, old_second) {
            tracing::info!(%old, %new, second = new_second.map(display), "the node's address changed");
            self.options.other_node_ip.send_replace(new_second);
            // This one tells the other tasks of both.
            self.outputs.node_ip.send_replace(new);
        }
    }

    /// Returns the node's address in the other IP family. The channel of the primary one announces its changes too.
    pub(crate) fn subscribe_other_node_ip(&self) -> watch::Receiver<Option<IpAddr>> {
        self.options.other_node_ip.subscribe()
    }

    /// Returns the addresses that the node registers with, primary first.
    fn advertised(&self) -> Vec<IpAddr> {
        let mut addresses = vec![*self.outputs.node_ip.borrow()];
        addresses.extend(*self.options.other_node_ip.borrow());
        addresses
    }

    /// Records the requirements of the Services in `names`, or of all Services in the view if `names` is `None`.
    pub fn note_services(&mut self, view: &NodeView, names: Option<&BTreeSet<NamespacedName>>, facts: &NodeFacts) {
        match names {
            None => self.note_all_services(view, facts),
            // Sending would wake the firewall check for nothing.
            Some(names) if names.is_empty() => {}
            Some(names) => self.note_changed_services(view, names, facts),
        }
    }

    fn note_all_services(&mut self, view: &NodeView, facts: &NodeFacts) {
        self.outputs.bridges.send_modify(|inputs| {
            inputs.clear_services();
            for (name, service) in &view.services {
                inputs.record(name, Some(service));
            }
        });
        self.outputs.firewall.send_modify(|(usage, _)| {
            *usage = Usage::default();
            for (name, service) in &view.services {
                usage.record(name, Some(service), facts);
            }
        });
        self.settings_are_stale = true;
    }

    /// A name that is not in the view stands for a deleted Service.
    fn note_changed_services(&mut self, view: &NodeView, names: &BTreeSet<NamespacedName>, facts: &NodeFacts) {
        self.outputs.bridges.send_if_modified(|inputs| {
            let mut has_changed = false;
            for name in names {
                has_changed |= inputs.record(name, view.services.get(name));
            }
            has_changed
        });
        self.outputs.firewall.send_modify(|(usage, _)| {
            for name in names {
                let affects_settings = usage.record(name, view.services.get(name), facts);
                self.settings_are_stale |= affects_settings;
            }
        });
    }

    /// Applies the host settings and reports the conditions. The kernel must hold the rules for `facts` in these families.
    pub fn apply(&mut self, facts: &NodeFacts, families: Vec<Family>) {
        if !self.settings_are_stale && self.families == families {
            return;
        }
        self.settings_are_stale = false;
        self.families = families;
        self.protect_current_frontends(facts);

        let advertised = self.advertised();
        let mut host_conditions = self.apply_settings(facts);
        host_conditions.push(self.check_node_addresses(&advertised));
        save_if_changed(&self.record, &mut self.saved, &mut self.disk, &self.options.state_dir);

        let external = self.network.external_addresses().map(|address| address.net.addr());
        let not_advertised: BTreeSet<IpAddr> = external.filter(|ip| !advertised.contains(ip)).collect();
        self.outputs.reporter.set_all(host_conditions, &self.overlaps, &Vec::from_iter(not_advertised));

        self.notify_firewall(facts);
        self.notify_bridges(facts);
    }

    /// Changes the host's sysctls, routes and routing rules, and returns the conditions of those and of the Service ranges.
    fn apply_settings(&mut self, facts: &NodeFacts) -> Vec<HostCondition> {
        let (usage, _) = &*self.outputs.firewall.borrow();
        let settings = SettingsContext {
            network: &self.network,
            facts,
            usage,
            families: &self.families,
            may_change: self.options.manage_network,
            has_own_routes: self.options.is_ipvs,
        };
        let namespace = self.options.namespace.as_deref();
        let save = |record: &Record| save_if_changed(record, &mut self.saved, &mut self.disk, &self.options.state_dir);
        let applied = in_namespace(namespace, || settings.apply(&mut self.record, save));
        let mut host_conditions = applied.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot apply host settings");
            Vec::new()
        });

        // A failure to enter the namespace has just been logged. The task for source routes reports any other.
        if let Ok(uplinks) = in_namespace(namespace, || settings.apply_source_routes(&mut self.record)) {
            let uplinks = Some(uplinks.map_err(|error| error.to_string()));
            self.outputs.uplinks.send_if_modified(|current| {
                let has_changed = *current != uplinks;
                *current = uplinks;
                has_changed
            });
        }
        match in_namespace(namespace, || settings.check_reverse_path()) {
            Ok(Some(condition)) => host_conditions.push(condition),
            _ => self.outputs.reporter.remove_condition(conditions::REVERSE_PATH_ALLOWS_CLIENTS),
        }
        let endpoints = usage.own_addresses.values().flat_map(|addresses| addresses.keys());
        self.inputs.topology.note_endpoints(endpoints, &self.network, &mut self.record.topology);
        host_conditions.push(conditions::service_range(&self.overlaps, &usage.conflicts));
        host_conditions
    }

    /// Returns the condition that fails if an advertised address has left the host. One that was never on an interface
    /// is taken to be behind NAT, so the record remembers which ones were.
    fn check_node_addresses(&mut self, advertised: &[IpAddr]) -> HostCondition {
        let is_assigned = |ip: &IpAddr| self.network.address(*ip).is_some();
        let was_ever_assigned = |ip: &IpAddr| is_assigned(ip) || self.record.assigned.contains(ip);
        self.record.assigned = advertised.iter().copied().filter(was_ever_assigned).collect();
        let lost = self.record.assigned.iter().copied().find(|ip| !is_assigned(ip));
        conditions::node_address(lost)
    }

    /// Tells the task for bridges what the installed rules were planned for.
    fn notify_bridges(&self, facts: &NodeFacts) {
        let (usage, _) = &*self.outputs.firewall.borrow();
        let host = HostState {
            network: self.network.clone(),
            peers: self.peers.all.clone(),
            families: self.families.clone(),
            guards: facts.host.transit_guards.clone(),
            forwarded: usage.forwarded.iter().take(conditions::MAX_SERVICES).cloned().collect(),
        };
        self.outputs.bridges.send_modify(|inputs| inputs.host = Some(host));
    }
}

/// Writes `record` to the state directory, unless it equals what was last `saved`. Waits only briefly for the disk.
fn save_if_changed(record: &Record, saved: &mut Record, disk: &mut DiskWorker, state_dir: &Path) {
    if record == saved {
        return;
    }
    let to_save = record.clone();
    let directory = state_dir.to_owned();
    disk.run(move || {
        if let Err(error) = to_save.save(&directory) {
            tracing::warn!(%error, "cannot record the changed host settings");
        }
    });
    saved.clone_from(record);
}
