//! Keeps the list of this host's workloads that policies apply to. Pure.
//!
//! Unlike its pod, a workload stays in the list while it is stopped, so that it is isolated when it starts again.

use super::bound_ports::{BoundPort, Listeners};
use super::describe::{Host, declared_sockets, describe, extend_to_all_addresses};
use super::saved::{DYNAMIC_USERS, LocalPod};
use crate::pods::workload::desired::{AbsenceReason, WorkloadState};
use crate::pods::workload::discovered::Discovered;
use crate::pods::workload::sockets::ENGINES;
use crate::pods::workload::unit_files::UnitFiles;
use fairlead_proto::model::workload::Source;
use fairlead_proto::v1::{PolicyPod, PolicyPort};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How long the host ports of a container or unit stay closed after it has disappeared.
const RETENTION: Duration = Duration::from_secs(10 * 60);

#[derive(Default)]
pub(super) struct LocalPods {
    /// By their IDs.
    pods: BTreeMap<String, LocalPod>,
    gone_since: BTreeMap<String, Instant>,
}

/// The IDs of the host's users.
pub(super) struct Users {
    /// Has the names that could be looked up.
    pub ids: BTreeMap<String, u32>,
    /// Root and Fairlead's own users. Restricting them could cut the host off.
    pub privileged: BTreeSet<u32>,
}

impl LocalPods {
    pub fn resume(pods: Vec<LocalPod>) -> Self {
        Self { pods: pods.into_iter().map(|local| (local.pod.id(), local)).collect(), gone_since: BTreeMap::new() }
    }

    pub fn iter(&self) -> impl Iterator<Item = &LocalPod> {
        self.pods.values()
    }

    /// Takes what the sources declare now. [`Self::set_users`] must follow.
    pub fn update(
        &mut self,
        discovered: &Discovered,
        unit_files: &UnitFiles,
        host: &Host,
        read_bound_ports: fn() -> Listeners,
        now: Instant,
    ) {
        let previous = std::mem::take(self);
        let mut running = BTreeSet::new();
        let unpublished = discovered.unpublished_pods(&host.node).into_iter().map(Cow::Owned);
        for desired in unit_files.complete(&discovered.desired).into_iter().chain(unpublished) {
            let is_stopped = desired.state == WorkloadState::Stopped;
            if is_stopped && ENGINES.contains(&desired.source) {
                continue;
            }
            let mut local = describe(&desired, discovered, host);
            let id = local.pod.id();
            let before = previous.pods.get(&id).filter(|before| before.pod.user == local.pod.user);
            local.pod.user_id = before.and_then(|before| before.pod.user_id);
            running.extend((!is_stopped).then(|| id.clone()));
            self.pods.insert(id, local);
        }
        self.extend_ports(discovered, host, read_bound_ports);

        let origins: BTreeSet<_> = self.pods.values().map(|it| (it.source.clone(), it.origin.clone())).collect();
        for (id, mut local) in previous.pods {
            let Some(source) = Source::ALL.into_iter().find(|source| source.name() == local.source) else { continue };
            let absence = discovered.desired.absence_reason(source, &local.origin);
            let is_renamed = source != Source::File && origins.contains(&(local.source.clone(), local.origin.clone()));
            if self.pods.contains_key(&id) || is_renamed {
                continue;
            }
            let attached = discovered.bridge_ports.get(&local.pod.run);
            local
                .retain_attached(|address, port| address.parse().ok().and_then(|ip| attached?.get(&ip)) == Some(&port));
            // A container that is still on its bridge runs, even if its engine has not answered for long.
            if absence == AbsenceReason::Unknown || !local.bridge_ports.is_empty() {
                running.insert(id.clone());
                self.pods.insert(id, local);
                continue;
            }
            let since = previous.gone_since.get(&id).copied().unwrap_or(now);
            let may_return = absence == AbsenceReason::Dead || ENGINES.contains(&source);
            if may_return && now < since + RETENTION {
                local.pod.addresses.clear();
                self.gone_since.insert(id.clone(), since);
                self.pods.insert(id, local);
            }
        }
        self.hand_over_ports(&running, discovered);
    }

    /// A workload's address says where Services reach it, and not where its program listens. Only an engine knows that.
    fn extend_ports(&mut self, discovered: &Discovered, host: &Host, read_bound_ports: fn() -> Listeners) {
        let mut declared: Vec<BoundPort> = self.iter().flat_map(|local| declared_sockets(&local.pod)).collect();
        let bindings = discovered.containers.iter().flat_map(|container| &container.published);
        for binding in bindings.filter(|binding| !binding.ip().is_unspecified()) {
            declared.push((binding.protocol.to_ascii_uppercase(), SocketAddr::new(binding.ip(), binding.outside)));
        }
        let bound = std::cell::LazyCell::new(read_bound_ports);
        for LocalPod { pod, .. } in self.pods.values_mut() {
            let is_published = discovered.containers.iter().any(|it| it.run == pod.run && !it.published.is_empty());
            if !is_published && declared_sockets(pod).next().is_some() {
                extend_to_all_addresses(pod, host, &declared, &bound);
            }
        }
    }

    /// Takes from the stopped workloads the ports that something else uses now, and drops those that keep nothing.
    fn hand_over_ports(&mut self, running: &BTreeSet<String>, discovered: &Discovered) {
        let identity = |port: &PolicyPort| (port.protocol.clone(), port.host_port);
        let running_pods = self.pods.iter().filter(|(id, _)| running.contains(*id));
        let mut in_use: BTreeSet<_> = running_pods.flat_map(|(_, local)| &local.pod.ports).map(identity).collect();
        let unlabelled = discovered.containers.iter().filter(|container| !container.is_labelled);
        let bindings = unlabelled.flat_map(|container| &container.published);
        in_use.extend(bindings.map(|binding| (binding.protocol.to_ascii_uppercase(), binding.outside.into())));

        for (_, local) in self.pods.iter_mut().filter(|(id, _)| !running.contains(*id)) {
            local.pod.ports.retain(|port| port.host_port == 0 || !in_use.contains(&identity(port)));
        }
        let keeps_something = |pod: &PolicyPod| pod.user_id.is_some() || pod.ports.iter().any(|it| it.host_port != 0);
        self.pods.retain(|id, local| !self.gone_since.contains_key(id) || keeps_something(&local.pod));
    }

    pub fn user_names(&self) -> BTreeSet<String> {
        self.iter().map(|local| local.pod.user.clone()).filter(|name| !name.is_empty()).collect()
    }

    /// Gives each pod without an address the ID of its user, and notes which pods cannot be told apart.
    pub fn set_users(&mut self, users: &Users) {
        let has_no_address = |pod: &&mut PolicyPod| pod.addresses.is_empty() && pod.bridge_addresses.is_empty();
        for pod in self.pods.values_mut().map(|local| &mut local.pod).filter(has_no_address) {
            // A directory service that is down must not lift the rules.
            let earlier = pod.user_id.filter(|id| !DYNAMIC_USERS.contains(id));
            let id = users.ids.get(&pod.user).copied().or(earlier);
            pod.user_id = id.filter(|id| !users.privileged.contains(id));
            let cause = match id {
                _ if pod.user_id.is_some() => {
                    pod.client_gap.clear();
                    continue;
                }
                Some(_) => format!("it runs as {}", pod.user),
                None if pod.user.is_empty() => "it declares no user".to_owned(),
                None => format!("its node does not know the user {:?}", pod.user),
            };
            pod.client_gap = format!("{cause}, so it counts as its node and its egress is not restricted");
        }
        for id in self.gone_since.keys() {
            self.pods.entry(id.clone()).and_modify(|local| local.pod.client_gap.clear());
        }
        self.note_sharing();
    }

    fn note_sharing(&mut self) {
        // Replicas have the same labels, and so the same rights in any case.
        let mut identities: BTreeMap<Shared, BTreeSet<_>> = BTreeMap::new();
        for LocalPod { pod, .. } in self.pods.values() {
            for shared in Shared::of(pod) {
                identities.entry(shared).or_default().insert((&pod.namespace, &pod.labels));
            }
        }
        identities.retain(|_, identities| identities.len() > 1);
        let contested: BTreeSet<Shared> = identities.into_keys().collect();
        let gap =
            |what: String| format!("it shares {what} with another pod of its node, and each has the rights of both");
        for LocalPod { pod, .. } in self.pods.values_mut() {
            for shared in Shared::of(pod).into_iter().filter(|shared| contested.contains(shared)) {
                match shared {
                    Shared::User(_) => pod.client_gap = gap(format!("the user {}", pod.user)),
                    Shared::Port(_, _, number) => pod.ingress_gap = gap(format!("the port {number}")),
                    Shared::Address(address) => {
                        pod.client_gap = gap(format!("the address {address}"));
                        pod.ingress_gap.clone_from(&pod.client_gap);
                    }
                }
            }
        }
    }
}

/// Something by which a pod is recognized, and which another may have too.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Shared {
    User(u32),
    Address(String),
    /// The host address, the protocol and the number.
    Port(String, String, u32),
}

impl Shared {
    fn of(pod: &PolicyPod) -> Vec<Self> {
        let mut all = Vec::from_iter(pod.user_id.map(Self::User));
        all.extend(pod.addresses.iter().chain(&pod.bridge_addresses).cloned().map(Self::Address));
        let on_host = pod.ports.iter().filter(|port| port.host_port != 0);
        all.extend(on_host.map(|port| Self::Port(port.host_address.clone(), port.protocol.clone(), port.host_port)));
        all
    }
}
