//! Ties each address that an engine has reported to the bridge port of its container. Pure.
//!
//! An engine that restarts hands out addresses afresh, and starts containers before its API answers. The kernel tells
//! sooner that a container has gone, because its port disappears with it.
//!
//! Invariant: a claim whose port has gone counts again only after the engine has confirmed it for a new port.

use super::link::{Claim, Inventories};
use crate::kernel::linux::guest_ports::GuestPort;
use fairlead_proto::model::workload::Source;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

/// The claims of each socket's containers, with what is known about their ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attachments(BTreeMap<PathBuf, Vec<(Claim, State)>>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum State {
    /// The claim is new, and its port has not been looked for yet.
    New,
    /// No port leads to the address, as in the host's network or with macvlan. Only the engine can tell.
    Unobserved,
    Attached(GuestPort),
    Detached,
    /// Another port has the address now. The scan for this request tells whether it is the same container's.
    Questioned {
        port: GuestPort,
        request: u64,
    },
    /// The claim is from before the host's last boot.
    Rebooted,
}

/// The containers that are gone, whatever their engine said last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::pods::workload) struct Departures {
    /// The origins of the workloads among them.
    pub workloads: BTreeSet<(Source, String)>,
    pub addresses: BTreeSet<(Source, IpAddr)>,
    /// For each run of the other containers, the index of the port of each address.
    pub bridge_ports: BTreeMap<String, BTreeMap<IpAddr, u32>>,
}

impl Attachments {
    pub fn is_empty(&self) -> bool {
        self.0.values().all(Vec::is_empty)
    }

    /// Prepares what an earlier run of the agent has saved.
    pub fn resume(&mut self, has_rebooted: bool) {
        for (_, state) in self.0.values_mut().flatten() {
            if has_rebooted {
                *state = State::Rebooted;
            } else if matches!(state, State::Questioned { .. }) {
                // The numbers of requests start again.
                *state = State::Detached;
            }
        }
    }

    /// Takes the claims of the engines that could be read.
    pub fn record_claims(&mut self, inventories: &Inventories) {
        for (path, inventory) in inventories.iter().filter(|(_, inventory)| inventory.error.is_none()) {
            let mut previous = BTreeMap::from_iter(self.0.remove(path).unwrap_or_default());
            let mut claims = Vec::new();
            for claim in &inventory.claims {
                let state = match previous.remove(claim) {
                    None | Some(State::Rebooted) => State::New,
                    Some(State::Questioned { port, request })
                        if inventory.request >= request && !inventory.unconfirmed.contains(&claim.run) =>
                    {
                        State::Attached(port)
                    }
                    Some(state) => state,
                };
                claims.push((claim.clone(), state));
            }
            self.0.insert(path.clone(), claims);
        }
    }

    /// Takes the ports that exist now.
    pub fn record_ports(&mut self, existing: &BTreeSet<GuestPort>) {
        for (_, state) in self.0.values_mut().flatten() {
            if let State::Attached(port) | State::Questioned { port, .. } = state
                && !existing.contains(port)
            {
                *state = State::Detached;
            }
        }
    }

    /// Returns whether [`Self::record_addresses`] has anything to do.
    pub fn needs_addresses(&self) -> bool {
        self.0.values().flatten().any(|(_, state)| matches!(state, State::New | State::Detached))
    }

    /// Takes the port of each address. Returns whether the engines must be scanned, for the request `next_request`.
    pub fn record_addresses(&mut self, ports: &BTreeMap<IpAddr, GuestPort>, next_request: u64) -> bool {
        let mut needs_scan = false;
        for (claim, state) in self.0.values_mut().flatten() {
            let port = claim.address.and_then(|address| ports.get(&address)).cloned();
            match (&state, port) {
                (State::New, Some(port)) => *state = State::Attached(port),
                (State::New, None) => *state = State::Unobserved,
                (State::Detached, Some(port)) => {
                    *state = State::Questioned { port, request: next_request };
                    needs_scan = true;
                }
                _ => {}
            }
        }
        needs_scan
    }

    /// `sources` has the engine behind each socket.
    pub fn departures(&self, sources: &BTreeMap<PathBuf, Source>) -> Departures {
        let mut departures = Departures::default();
        for (path, &source) in sources {
            let claims = self.0.get(path).map(Vec::as_slice).unwrap_or_default();
            let is_gone = |state: &State| matches!(state, State::Detached | State::Questioned { .. } | State::Rebooted);
            for (claim, state) in claims {
                if let (Some(address), State::Attached(port)) = (claim.address, state) {
                    departures.bridge_ports.entry(claim.run.clone()).or_default().insert(address, port.index);
                }
            }
            for (claim, _) in claims.iter().filter(|(_, state)| is_gone(state)) {
                departures.workloads.extend(claim.workload.clone().map(|origin| (source, origin)));
                departures.addresses.extend(claim.address.map(|address| (source, address)));
            }
        }
        departures
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::workload::containers::link::Inventory;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 244, 0, 2));

    fn scan(attachments: &mut Attachments, origin: &str, request: u64, error: Option<&str>) {
        let claims = vec![Claim { workload: Some(origin.into()), run: origin.into(), address: Some(ADDRESS) }];
        let inventory = Inventory { request, claims, error: error.map(str::to_owned), ..Inventory::default() };
        attachments.record_claims(&[("api".into(), inventory)].into());
    }

    /// Lets the port with this index have the address, and returns whether a scan is needed.
    fn observe(attachments: &mut Attachments, index: Option<u32>) -> bool {
        let port = index.map(|index| GuestPort { index, name: "veth0".into() });
        attachments.record_ports(&port.iter().cloned().collect());
        attachments.record_addresses(&port.map(|port| (ADDRESS, port)).into_iter().collect(), 5)
    }

    fn departed(attachments: &Attachments) -> Vec<String> {
        let departures = attachments.departures(&[("api".into(), Source::Docker)].into());
        assert_eq!(departures.addresses.len(), departures.workloads.len());
        departures.workloads.into_iter().map(|(_, origin)| origin).collect()
    }

    fn with_admin_at(index: Option<u32>) -> Attachments {
        let mut attachments = Attachments::default();
        scan(&mut attachments, "admin", 0, None);
        observe(&mut attachments, index);
        attachments
    }

    #[test]
    fn container_is_gone_when_another_port_has_its_address() {
        let mut attachments = with_admin_at(Some(7));
        scan(&mut attachments, "admin", 0, Some("the engine is away"));
        assert!(!observe(&mut attachments, Some(7)) && departed(&attachments).is_empty());
        assert!(observe(&mut attachments, Some(8)));
        scan(&mut attachments, "admin", 5, Some("the engine is away"));
        assert_eq!(departed(&attachments), ["admin"]);
        scan(&mut attachments, "web", 5, None);
        observe(&mut attachments, Some(8));
        assert_eq!(departed(&attachments), [""; 0]);
    }

    #[test]
    fn only_a_later_scan_confirms_a_new_port() {
        let mut attachments = with_admin_at(Some(7));
        observe(&mut attachments, Some(8));
        scan(&mut attachments, "admin", 4, None);
        assert_eq!(departed(&attachments), ["admin"]);
        scan(&mut attachments, "admin", 5, None);
        assert_eq!(departed(&attachments), [""; 0]);
    }

    #[test]
    fn reboot_ends_every_claim_until_the_engine_answers() {
        for index in [None, Some(7)] {
            let mut attachments = with_admin_at(index);
            attachments.resume(false);
            observe(&mut attachments, index);
            assert_eq!(departed(&attachments), [""; 0]);
            attachments.resume(true);
            observe(&mut attachments, index);
            assert_eq!(departed(&attachments), ["admin"]);
            scan(&mut attachments, "admin", 0, None);
            assert_eq!(departed(&attachments), [""; 0]);
        }
    }
}
