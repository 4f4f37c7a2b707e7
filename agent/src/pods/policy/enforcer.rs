//! Feeds the compilers from the view and the local pods, and keeps their two tables in the kernel.
//!
//! Everything here blocks, and acts in the calling thread's network namespace.

use super::compiler::model::{Bridges, Model, PodId, parse_all};
use super::compiler::ruleset::{Key, Role};
use super::compiler::{Change, Compiler};
use super::denials::{self, Attempt, DenialSet, History, direction_name};
use super::fixed_chains::{self, Layout};
use super::guard::Attachment;
use super::lost_stamps::{self, Dropped, Evidence, LostStamps};
use super::render;
use super::saved::Settings;
use crate::kernel::KernelError;
use crate::kernel::catalog::POLICY_TABLE;
use crate::kernel::keeper::{Inventory, Status, Table, TableFamily, TableKeeper, table_exists};
use crate::kernel::linux::wire::parse_address;
use crate::kernel::linux::{ConntrackSocket, may_rewrite_headers, sysctl};
use crate::plan::Family;
use fairlead_proto::model::policy::{Direction, Policy};
use fairlead_proto::v1::policy_entry::Kind as Entry;
use fairlead_proto::v1::{PolicyMode, PolicyPod};
use fairlead_proto::view::{NamespacedName, PolicyView};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

/// The last bridge port or pod is remembered for this many addresses.
const MAX_REMEMBERED_ADDRESSES: usize = 65_536;

pub(super) struct Enforcer {
    settings: Settings,
    view: PolicyView,
    /// This node's workloads as it sees them itself, which is sooner than the view has them.
    local: BTreeMap<PodId, PolicyPod>,
    /// The cluster's mode. The compilers get another while the rules are lifted.
    mode: PolicyMode,
    is_lifted: bool,
    host: PolicyTable,
    /// Its compiler gets only the local pods with addresses, because no others are on this host's bridges.
    bridge: PolicyTable,
    /// The bridge port behind which each address was last released.
    bridge_ports: BTreeMap<IpAddr, u32>,
    /// The last pod of each address on another node.
    remote_owners: BTreeMap<IpAddr, PodId>,
    /// The addresses that another container has taken since the last sync.
    reused: BTreeSet<IpAddr>,
    /// Whether the guarded addresses may have changed.
    is_guard_stale: bool,
    /// Whether a node has begun to report its pods since the last sync.
    has_new_peer: bool,
    pub history: History,
}

struct PolicyTable {
    compiler: Compiler,
    keeper: TableKeeper,
    /// That of the installed table.
    layout: Option<Layout>,
    /// The packets of each counter at the last reading.
    counted: BTreeMap<Attempt, u64>,
    lost_stamps: LostStamps,
}

impl Enforcer {
    /// Creates an enforcer without touching the kernel.
    pub fn new(settings: Settings, inventory: &Inventory) -> Self {
        let table = |family| PolicyTable {
            compiler: Compiler::new(&settings.node, settings.agent_user),
            keeper: TableKeeper::new(inventory, family, POLICY_TABLE),
            layout: None,
            counted: BTreeMap::new(),
            lost_stamps: LostStamps::default(),
        };
        Self {
            host: table(TableFamily::Inet),
            bridge: table(TableFamily::Bridge),
            settings,
            view: PolicyView::default(),
            local: BTreeMap::new(),
            mode: PolicyMode::Off,
            is_lifted: false,
            bridge_ports: BTreeMap::new(),
            remote_owners: BTreeMap::new(),
            reused: BTreeSet::new(),
            is_guard_stale: true,
            has_new_peer: false,
            history: History::default(),
        }
    }

    pub fn model(&self) -> &Model {
        self.host.compiler.model()
    }

    /// Takes a new version of the view, in O(changes).
    pub fn set_view(&mut self, view: &PolicyView) {
        let previous = std::mem::replace(&mut self.view, view.clone());
        let mut nodes = None;
        let mut pods = BTreeSet::new();
        for [old, new] in view.changes_since(&previous) {
            let exists = new.is_some();
            match new.or(old) {
                Some(Entry::Mode(mode)) => self.mode = PolicyMode::try_from(mode).unwrap_or_default(),
                Some(Entry::Namespace(it)) => self.apply(Change::Namespace(it.name.clone(), exists.then_some(it))),
                Some(Entry::Policy(source)) => {
                    let policy = exists.then(|| Arc::new(Policy::parse(&source)));
                    self.apply(Change::Policy(NamespacedName::new(source.namespace, source.name), policy));
                }
                Some(Entry::Node(node)) => {
                    let nodes = nodes.get_or_insert_with(|| self.model().nodes.clone());
                    let was_active = nodes.remove(&node.name).is_some_and(|old| old.active);
                    self.has_new_peer |= node.active && !was_active;
                    nodes.extend(exists.then(|| (node.name.clone(), node)));
                }
                Some(Entry::Workload(pod)) if pod.node == self.settings.node => {}
                Some(Entry::Workload(pod) | Entry::Pod(pod)) => drop(pods.insert(PodId::from(pod.id()))),
                None => {}
            }
        }
        if let Some(nodes) = nodes {
            self.apply(Change::Nodes(nodes));
        }
        self.apply_mode();
        pods.into_iter().for_each(|id| self.refresh_pod(id));
    }

    /// Lifted rules drop nothing. They still stamp, or other nodes would shut this one's allowed clients out.
    pub fn set_lifted(&mut self, is_lifted: bool) {
        self.is_lifted = is_lifted;
        self.apply_mode();
    }

    /// Gives the compilers the cluster's mode, or audit mode while the rules are lifted.
    fn apply_mode(&mut self) {
        let mode = if self.is_lifted { PolicyMode::Audit } else { self.mode };
        if mode != self.model().mode {
            self.apply(Change::Mode(mode));
        }
    }

    pub fn is_lifted(&self) -> bool {
        self.is_lifted
    }

    pub fn set_local_pods(&mut self, pods: impl Iterator<Item = PolicyPod>) {
        let previous = std::mem::replace(&mut self.local, pods.map(|pod| (pod.id().into(), pod)).collect());
        let ids = previous.keys().chain(self.local.keys());
        let changed: BTreeSet<PodId> = ids.filter(|id| previous.get(*id) != self.local.get(*id)).cloned().collect();
        changed.into_iter().for_each(|id| self.refresh_pod(id));
    }

    fn apply(&mut self, change: Change) {
        self.host.compiler.apply(change.clone());
        self.bridge.compiler.apply(change);
        self.is_guard_stale = true;
    }

    fn refresh_pod(&mut self, id: PodId) {
        let [reported, object] = self.view.workload_and_object(&id);
        let workload = self.local.get(&id).cloned().or(reported.filter(|pod| pod.node != self.settings.node));
        let pod = PolicyPod::combine(workload, object).map(Box::new);
        if let Some(remote) = pod.as_ref().filter(|pod| pod.node != self.settings.node) {
            self.note_remote_owner(&id, remote);
        }

        let has_address = |pod: &PolicyPod| {
            let is_forwarded = pod.ports.iter().any(|port| !port.forwarded_to.is_empty());
            is_forwarded || !pod.addresses.is_empty() || !pod.bridge_addresses.is_empty()
        };
        let bridged = pod.clone().filter(|pod| self.model().is_local(pod) && has_address(pod));
        self.is_guard_stale |= bridged.is_some() || self.bridge.compiler.model().pods.contains_key(&id);
        self.bridge.compiler.apply(Change::Pod(id.clone(), bridged));
        self.host.compiler.apply(Change::Pod(id, pod));
    }

    fn note_remote_owner(&mut self, id: &PodId, pod: &PolicyPod) {
        if self.remote_owners.len() > MAX_REMEMBERED_ADDRESSES {
            self.remote_owners.clear();
        }
        let model = self.host.compiler.model();
        for address in model.own_addresses(pod) {
            let is_reused = self.remote_owners.insert(address, id.clone()).is_some_and(|former| former != *id);
            if is_reused && !model.is_audited(&pod.namespace) && !model.isolating(pod, Direction::Ingress).is_empty() {
                self.reused.insert(address);
            }
        }
    }

    pub fn set_released(&mut self, released: impl Iterator<Item = Attachment>) {
        if self.bridge_ports.len() > MAX_REMEMBERED_ADDRESSES {
            self.bridge_ports.clear();
        }
        let mut keys = BTreeSet::new();
        for (port, address) in released {
            keys.insert(Key::Attachment(port, address));
            let former_port = self.bridge_ports.insert(address, port);
            if former_port != Some(port) {
                self.is_guard_stale = true;
                self.reused.extend(former_port.map(|_| address));
            }
        }
        self.bridge.compiler.ruleset.set_members(Role::Released, |_| true, &keys);
    }

    pub fn set_bridges(&mut self, bridges: Bridges) {
        if bridges != self.model().bridges {
            self.apply(Change::Bridges(bridges));
        }
    }

    /// Returns this node's ranges in the pod network.
    pub fn pod_ranges(&self) -> Vec<IpNet> {
        let node = self.model().nodes.get(&self.settings.node).filter(|node| node.in_pod_network);
        node.map(|node| parse_all(&node.pod_cidrs).collect()).unwrap_or_default()
    }

    /// Returns whether any policy drops packets, unless the rules are lifted.
    pub fn is_enforcing(&self) -> bool {
        let Model { policies, namespaces, .. } = self.model();
        let is_enforced = |name: &NamespacedName| namespaces.get(&name.namespace).is_none_or(|it| !it.audited);
        self.mode == PolicyMode::Enforce && policies.keys().any(is_enforced)
    }

    /// Guards the pod network, where any new address may be an isolated pod's, and the other containers' addresses that
    /// have rules of their own.
    fn update_guarded(&mut self) {
        let mut networks = if self.is_enforcing() && !self.is_lifted { self.pod_ranges() } else { Vec::new() };
        let compiler = &mut self.bridge.compiler;
        let on_other_bridges = compiler.model().pods.values().filter(|pod| !pod.bridge_addresses.is_empty());
        for pod in on_other_bridges.filter(|pod| compiler.is_concerned(pod)) {
            networks.extend(parse_all::<IpAddr>(&pod.bridge_addresses).map(IpNet::from));
        }
        let keys = IpNet::aggregate(&networks).into_iter().map(Key::Network).collect();
        compiler.ruleset.set_members(Role::Guarded, |_| true, &keys);

        for (direction, role) in [(Direction::Ingress, Role::Receiver), (Direction::Egress, Role::Sender)] {
            let model = compiler.model();
            let enforced = model.pods.values().filter(|pod| !model.is_audited(&pod.namespace));
            let isolated = enforced.filter(|pod| !model.isolating(pod, direction).is_empty());
            let addresses = isolated.flat_map(|pod| model.own_addresses(pod));
            let ports = addresses.filter_map(|address| self.bridge_ports.get(&address).copied());
            let keys = ports.map(Key::BridgePort).collect();
            compiler.ruleset.set_members(role, |_| true, &keys);
        }
    }

    /// Replies are not judged, so an address's new owner could otherwise answer the former one's UDP flows, or get their answers.
    fn end_inherited_flows(&mut self) {
        let mut reused = std::mem::take(&mut self.reused);
        reused.retain(|address| {
            let mut guarded = self.bridge.compiler.ruleset.keys(Role::Guarded);
            self.remote_owners.contains_key(address)
                || guarded.any(|key| matches!(key, Key::Network(network) if network.contains(address)))
        });
        if !reused.is_empty()
            && let Err(error) = ConntrackSocket::open().and_then(|mut socket| socket.delete_udp_flows_of(&reused))
        {
            tracing::warn!(%error, "cannot delete the UDP flows of a container that has gone");
        }
    }

    /// Writes what has changed. Without any policy, it removes the tables.
    pub fn sync(&mut self) -> Result<(), KernelError> {
        if std::mem::take(&mut self.is_guard_stale) {
            self.update_guarded();
        }
        let Model { policies, clients, .. } = self.model();
        let has_egress = policies.values().any(|policy| policy.has_type(Direction::Egress));
        let has_addresses = clients.keys().any(|key| matches!(key, Key::Address(_)));
        let has_users = clients.keys().any(|key| matches!(key, Key::User(_)));
        // A chain stays when its last client goes, or each restart of that client would rewrite the table.
        let installed = self.host.layout.clone().unwrap_or_default();
        let layout = (!policies.is_empty()).then(|| Layout {
            is_ipvs: self.settings.is_ipvs,
            may_rewrite_headers: may_rewrite_headers(),
            probing_users: self.settings.own_users().collect(),
            restricts_addresses: has_egress && (has_addresses || installed.restricts_addresses),
            restricts_users: has_egress && (has_users || installed.restricts_users),
            pod_ranges: self.pod_ranges(),
            bridged_families: Vec::new(),
        });
        let has_containers = !self.bridge.compiler.model().pods.is_empty();
        let bridge_layout = layout.clone().filter(|layout| has_containers || !layout.pod_ranges.is_empty());
        let bridge_layout = bridge_layout.map(|layout| Layout { bridged_families: bridged_families(), ..layout });
        if layout != self.host.layout || bridge_layout != self.bridge.layout {
            // The counters are about to be lost.
            self.read_denials();
        }
        // A container is released only once its rules are in place.
        self.host.sync(layout, fixed_chains::host_table)?;
        if std::mem::take(&mut self.has_new_peer) && self.model().mode == PolicyMode::Audit {
            // That node's pods and probes were unknown so far, so the latest denials are not the policies'.
            drop(self.host.read_denials(Instant::now()));
        }
        self.end_inherited_flows();
        self.bridge.sync(bridge_layout, fixed_chains::bridge_table)
    }

    /// Makes the next [`Self::sync`] repair the tables if another program has changed them.
    pub fn check_drift(&mut self) {
        for table in [&mut self.host, &mut self.bridge] {
            if table.keeper.has_drifted() {
                table.layout = None;
            }
        }
    }

    /// Returns whether the kernel has the host's table, even an outdated one.
    pub fn has_rules(&self) -> bool {
        table_exists(self.host.keeper.id()).unwrap_or(false)
    }

    /// Adds the packets that were denied since the last call to the history and to the metrics.
    pub fn read_denials(&mut self) {
        let now = Instant::now();
        let readings = [&mut self.host, &mut self.bridge].map(|table| table.read_denials(now));
        for reading in readings {
            for (attempt, packets, at) in reading.new {
                self.history.record(self.host.compiler.model(), &attempt, packets, at);
                denial_counter(attempt.set).increment(packets);
            }
            if reading.is_full {
                self.history.overflowed_at = Some(now);
            }
        }
        self.history.trim(now);
    }

    /// Returns the nodes whose connections were dropped in the last minute for lack of a stamp.
    pub fn read_lost_stamps(&mut self) -> Vec<String> {
        let PolicyTable { compiler, keeper, lost_stamps, .. } = &mut self.host;
        let now = Instant::now();
        let last_update = |remaining| now.checked_sub(denials::TIMEOUT.saturating_sub(remaining)).unwrap_or(now);
        let mut evidence = Evidence::default();
        for family in Family::ALL {
            // Without a table nothing is dropped. One that cannot be read is repaired.
            let _ = keeper.visit_counters(&lost_stamps::drops_set(family), |element| {
                evidence.drops.extend(Dropped::parse(element.key, last_update(element.remaining_lifetime)));
            });
            let _ = keeper.visit_counters(&lost_stamps::arrivals_set(family), |element| {
                let at = last_update(element.remaining_lifetime);
                evidence.arrivals.extend(parse_address(element.key).map(|address| (address, at)));
            });
        }
        lost_stamps.senders(&evidence, compiler.model(), &compiler.ruleset)
    }
}

pub(super) fn denial_counter(set: DenialSet) -> metrics::Counter {
    let mode = if set.is_audited { PolicyMode::Audit } else { PolicyMode::Enforce };
    metrics::counter!("fairlead_policy_denials_total", "direction" => direction_name(set.direction), "mode" => mode.name())
}

fn bridged_families() -> Vec<Family> {
    let settings = [(Family::V4, "bridge/bridge-nf-call-iptables"), (Family::V6, "bridge/bridge-nf-call-ip6tables")];
    settings.into_iter().filter(|(_, path)| !sysctl::is_on(path)).map(|(family, _)| family).collect()
}

#[derive(Default)]
struct Reading {
    /// The number of new packets of each counter, and the time of the last.
    new: Vec<(Attempt, u64, Instant)>,
    is_full: bool,
}

impl PolicyTable {
    fn sync(&mut self, layout: Option<Layout>, fixed: fn(&Layout) -> Table) -> Result<(), KernelError> {
        let changes = self.compiler.compile();
        self.lost_stamps.note_changes(&changes, Instant::now());
        let installed = self.layout.take();
        let Some(layout) = layout else {
            return if self.keeper.status() == Status::Absent { Ok(()) } else { self.keeper.sync(None) };
        };
        let is_updated = installed.as_ref() == Some(&layout)
            && render::transactions(changes).into_iter().all(|change| self.keeper.update(change));
        if !is_updated {
            self.keeper.forget();
            self.keeper.sync(Some(&render::table(fixed(&layout), &self.compiler.ruleset)))?;
            self.counted.clear();
        }
        self.layout = Some(layout);
        Ok(())
    }

    fn read_denials(&mut self, now: Instant) -> Reading {
        self.lost_stamps.trim(now);
        let mut reading = Reading::default();
        if self.layout.is_none() {
            return reading;
        }
        let previous = std::mem::take(&mut self.counted);
        for set in DenialSet::all() {
            let mut keys = 0;
            // A table that cannot be read is repaired, and then starts with empty sets.
            let _ = self.keeper.visit_counters(&set.name(), |element| {
                let Some(attempt) = set.parse_key(element.key) else { return };
                keys += 1;
                let earlier = self.counted.insert(attempt, element.packets).or(previous.get(&attempt).copied());
                // A lower count is that of a counter that has expired and started again.
                let packets = element.packets.checked_sub(earlier.unwrap_or(0)).unwrap_or(element.packets);
                let age = denials::TIMEOUT.saturating_sub(element.remaining_lifetime);
                if packets > 0 {
                    reading.new.push((attempt, packets, now.checked_sub(age).unwrap_or(now)));
                }
            });
            reading.is_full |= keys >= denials::MAX_KEYS;
        }
        reading
    }
}

/// Returns typical tables, with which a host can be tested.
pub(crate) fn sample_tables() -> Vec<(TableFamily, Table)> {
    let layout = Layout {
        may_rewrite_headers: may_rewrite_headers(),
        probing_users: vec![0],
        restricts_addresses: true,
        restricts_users: true,
        ..Layout::default()
    };
    let table = render::table(fixed_chains::host_table(&layout), &super::compiler::ruleset::Ruleset::default());
    vec![(TableFamily::Inet, table)]
}
