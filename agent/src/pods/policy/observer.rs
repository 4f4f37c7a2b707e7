//! Collects what the local pods and the guard depend on: workloads, unit files, users and bridge ports.
//!
//! It must run in the rules' network namespace, on a thread that it may block.

use super::Context;
use super::bound_ports;
use super::compiler::model::{Bridges, parse_all};
use super::describe::Host;
use super::enforcer::Enforcer;
use super::guard::{Attachment, Claims, Guard};
use super::local_pods::{LocalPods, Users};
use super::saved::{Saved, Settings, attachments};
use crate::host::boot::Boot;
use crate::kernel::linux::{RouteSocket, guest_ports};
use crate::pods::workload::discovered::Discovered;
use crate::pods::workload::unit_files::UnitFileWatch;
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use crate::runtime::last_error::LastError;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Nothing reports a new user, or a new address in a container. Everything is read again at this interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The same while a container is held back.
const HOLDING_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Observer {
    context: Context,
    settings: Settings,
    pub pods: LocalPods,
    /// `None` while nothing is enforced, or the node has no pod network.
    guard: Option<Guard>,
    unit_files: UnitFileWatch,
    user_lookup: DiskWorker,
    user_ids: BTreeMap<String, u32>,
    host: Host,
    bridges: Bridges,
    refresh_at: Instant,
    /// Whether `pods` has had every workload at some time.
    pub is_complete: bool,
    last_error: LastError,
}

impl Observer {
    pub fn new(context: Context, settings: Settings, saved: Option<Saved>) -> Self {
        let is_complete = saved.is_some();
        let saved = saved.unwrap_or_default();
        Self {
            unit_files: UnitFileWatch::open(&settings.node, context.reads_units),
            context,
            settings,
            bridges: saved.bridges(),
            pods: LocalPods::resume(saved.pods),
            guard: saved.is_guarding.then(|| Guard::resume(attachments(&saved.released).collect())),
            user_lookup: DiskWorker::new("looking up the users of workloads".to_owned(), DISK_WAIT),
            user_ids: BTreeMap::new(),
            host: Host::default(),
            refresh_at: Instant::now(),
            is_complete,
            last_error: LastError::default(),
        }
    }

    /// Waits until something may have changed. Cancel safe.
    pub async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.context.discovered.changed() => {}
            Ok(()) = self.context.network.changed() => {}
            () = self.unit_files.changed() => {}
        }
        self.refresh_at = Instant::now();
    }

    /// Gives `enforcer` the local pods and the released ports, if they may have changed. Returns whether it did.
    pub fn refresh(&mut self, enforcer: &mut Enforcer) -> bool {
        let now = Instant::now();
        let host = self.read_host(enforcer);
        let ranges = if enforcer.is_enforcing() { enforcer.pod_ranges() } else { Vec::new() };
        let is_guard_switched = self.guard.is_some() == ranges.is_empty();
        if now < self.refresh_at && !is_guard_switched && host.as_ref().is_none_or(|host| *host == self.host) {
            return false;
        }
        let discovered = self.context.discovered.borrow_and_update().clone();
        // Until both are known, the saved pods stay as they are.
        if let (Some(discovered), Some(host)) = (&discovered, host) {
            self.pods.update(discovered, self.unit_files.current(), &host, bound_ports::read, now);
            let users = self.look_up_users();
            self.pods.set_users(&users);
            self.host = host;
            self.is_complete |= discovered.has_scanned;
            self.bridges = self.find_bridges(enforcer);
        }
        enforcer.set_bridges(self.bridges.clone());
        self.refresh_guard(&ranges, discovered.as_deref(), now);

        enforcer.set_local_pods(self.pods.iter().map(|local| local.pod.clone()));
        let of_pods = self.pods.iter().flat_map(|local| attachments(&local.bridge_ports));
        enforcer.set_released(of_pods.chain(self.released()));
        let is_holding = self.guard.as_ref().is_some_and(Guard::is_holding);
        self.refresh_at = now + if is_holding { HOLDING_INTERVAL } else { REFRESH_INTERVAL };
        true
    }

    fn find_bridges(&self, enforcer: &Enforcer) -> Bridges {
        let is_gateway = |address: &&IpAddr| self.host.guest_networks.iter().any(|network| network.contains(*address));
        let gateways = self.host.addresses.iter().filter(is_gateway).copied().collect();

        // A network in which the cluster knows an address is routed.
        let model = enforcer.model();
        let of_pods = self.pods.iter().flat_map(|local| parse_all::<IpAddr>(&local.pod.addresses));
        let mut known: Vec<IpNet> = of_pods.chain(model.own_node_addresses.clone()).map(IpNet::from).collect();
        if let Some(node) = model.nodes.get(&self.settings.node) {
            known.extend(parse_all::<IpNet>(&node.pod_cidrs));
        }
        let is_routed = |network: &IpNet| known.iter().any(|other| network.contains(other) || other.contains(network));
        let network = self.context.network.borrow();
        let on_bridges = network.addresses.iter().filter(|address| network.is_container_bridge(address.interface));
        let is_private = |network: &IpNet| self.host.private_networks.iter().any(|private| private.contains(network));
        let masqueraded = on_bridges.map(|address| address.net.trunc()).filter(|it| is_private(it) && !is_routed(it));
        Bridges { gateways, masqueraded: masqueraded.collect() }
    }

    /// Returns the addresses from which the host may connect although its Node does not list them.
    pub fn temporary_addresses(&self) -> Vec<String> {
        let network = self.context.network.borrow();
        let temporary =
            network.addresses.iter().filter(|it| !it.is_stable && !network.is_container_bridge(it.interface));
        temporary.map(|address| address.net.addr().to_string()).collect()
    }

    pub fn to_saved(&self) -> Saved {
        let bridges = &self.bridges;
        let boot = Boot::current();
        Saved {
            settings: self.settings.clone(),
            boot_id: boot.id,
            container_start: boot.container_start,
            pods: self.pods.iter().cloned().collect(),
            released: self.released().map(|(port, address)| (address.to_string(), port)).collect(),
            is_guarding: self.guard.is_some(),
            gateways: bridges.gateways.iter().map(ToString::to_string).collect(),
            masqueraded: bridges.masqueraded.iter().map(ToString::to_string).collect(),
        }
    }

    fn released(&self) -> impl Iterator<Item = Attachment> {
        self.guard.iter().flat_map(|guard| &guard.released).copied()
    }

    /// Returns `None` until the data plane has examined the host.
    fn read_host(&self, enforcer: &Enforcer) -> Option<Host> {
        let has_run = self.context.progress.borrow().applied > 0;
        let facts = self.context.shared.facts().or_else(|| has_run.then(|| self.context.facts.clone()))?;
        let addresses: Vec<IpAddr> = self.context.network.borrow().addresses.iter().map(|it| it.net.addr()).collect();
        let private_networks = facts.host.topology().guests.clone();
        let mut guest_networks = [&private_networks[..], &facts.host.container_networks].concat();
        if let Some(node) = enforcer.model().nodes.get(&self.settings.node) {
            guest_networks.extend(parse_all::<IpNet>(&node.pod_cidrs));
        }
        let servers = facts.servers.iter().filter(|it| it.ip().is_loopback() || addresses.contains(&it.ip()));
        let server_ports = servers.map(|server| server.port().into()).collect();
        let published = facts.host.published;
        Some(Host { node: facts.node_name, addresses, guest_networks, private_networks, published, server_ports })
    }

    fn look_up_users(&mut self) -> Users {
        let names = self.pods.user_names();
        let find = |name: String| super::users::find_id(&name).map(|id| (name, id));
        // A directory service can hang.
        if let Some(ids) = self.user_lookup.run(move || names.into_iter().filter_map(find).collect()) {
            self.user_ids = ids;
        }
        let privileged = self.settings.own_users().chain([0]).collect();
        Users { ids: self.user_ids.clone(), privileged }
    }

    fn refresh_guard(&mut self, ranges: &[IpNet], discovered: Option<&Discovered>, now: Instant) {
        if ranges.is_empty() {
            self.guard = None;
            return;
        }
        let ports = RouteSocket::open().and_then(|mut socket| guest_ports::by_address(&mut socket));
        if let Some(error) = self.last_error.update(&ports) {
            tracing::warn!(error, "cannot read the addresses of the pod network's containers");
        }
        let Ok(ports) = ports else { return };
        let in_ranges = ports.into_iter().filter(|(address, _)| ranges.iter().any(|range| range.contains(address)));
        let existing: BTreeSet<Attachment> = in_ranges.map(|(address, port)| (port.index, address)).collect();

        let mut claims = Claims { is_incomplete: discovered.is_none_or(|it| it.is_engine_behind), ..Claims::default() };
        for local in self.pods.iter() {
            claims.pods.extend(attachments(&local.bridge_ports));
            if local.bridge_ports.is_empty() {
                // A file declares whatever has the address.
                let declared: Vec<IpAddr> = parse_all(&local.pod.addresses).collect();
                claims.pods.extend(existing.iter().filter(|(_, address)| declared.contains(address)));
            }
        }
        if let Some(discovered) = discovered {
            for container in &discovered.containers {
                let ports = discovered.bridge_ports.get(&container.run).into_iter().flatten();
                let claimed = if container.is_labelled { &mut claims.labelled } else { &mut claims.unlabelled };
                claimed.extend(ports.map(|(address, port)| (*port, *address)));
            }
        }
        // Turning the guard on interrupts nothing that already runs.
        self.guard.get_or_insert_with(|| Guard::resume(existing.clone())).update(&existing, &claims, now);
    }
}
