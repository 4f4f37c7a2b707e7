//! This node as a successor: the paths of the addresses that it would take over, and their results for the announcer.

use super::catalog::Catalog;
use super::prober::Prober;
use super::target::{PlannedPath, Scope, Target};
use crate::load_balancer::announce::watched::AddressTest;
use fairlead_proto::view::ViewChanges;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;
use tokio::sync::mpsc;

/// The paths of the watched addresses, which are probed too often to be planned each time.
#[derive(Default)]
pub(super) struct WatchedPaths {
    /// An address is missing until its paths are needed. Its list is empty if none can be probed.
    by_address: BTreeMap<IpAddr, Vec<PlannedPath>>,
}

impl WatchedPaths {
    /// Returns the paths at `address` through `holder`, of all Services that share it.
    pub fn get(&mut self, prober: &Prober, holder: &str, address: IpAddr) -> &[PlannedPath] {
        self.by_address.entry(address).or_insert_with(|| plan_paths(prober, holder, address))
    }

    /// Forgets the plans that `changes` may have outdated.
    pub fn note_changes(&mut self, changes: &ViewChanges, catalog: &Catalog) {
        if changes.all {
            self.clear();
        }
        for name in &changes.services {
            for address in catalog.addresses_of(name) {
                self.forget(*address);
            }
        }
    }

    pub fn forget(&mut self, address: IpAddr) {
        self.by_address.remove(&address);
    }

    pub fn clear(&mut self) {
        self.by_address.clear();
    }
}

fn plan_paths(prober: &Prober, holder: &str, address: IpAddr) -> Vec<PlannedPath> {
    let scope = Scope::Takeover(holder.to_owned());
    let mut paths = Vec::new();
    for name in prober.catalog.borrow().services_at(address) {
        let planned = prober.targets(name, &scope).into_iter().filter_map(Target::into_planned);
        // The holder may have the Service's address of the other family too.
        paths.extend(planned.filter(|path| path.key.address.ip() == address));
    }
    paths
}

/// Tells the announcer of every failure, and of the first success after one.
pub(super) struct AnnouncerLink {
    tests: mpsc::Sender<AddressTest>,
    /// The addresses that the announcer knows to pass.
    passed: BTreeSet<IpAddr>,
}

impl AnnouncerLink {
    pub fn new(tests: mpsc::Sender<AddressTest>) -> Self {
        Self { tests, passed: BTreeSet::new() }
    }

    pub fn report_success(&mut self, holder: &str, address: IpAddr, tested_at: Instant) {
        if self.passed.contains(&address) {
            return;
        }
        let test = AddressTest { address, holder: holder.to_owned(), has_passed: true, tested_at };
        // If the announcer is behind, the next test repeats it.
        if self.tests.try_send(test).is_ok() {
            self.passed.insert(address);
        }
    }

    /// Asks the announcer to take the address over. The decision is the announcer's.
    pub fn report_failure(&mut self, holder: &str, address: IpAddr, tested_at: Instant) {
        self.passed.remove(&address);
        let test = AddressTest { address, holder: holder.to_owned(), has_passed: false, tested_at };
        // If the announcer is behind, the next test repeats it.
        let _ = self.tests.try_send(test);
    }

    /// Makes the next success of each address be reported, because it may be one through another holder.
    pub fn forget_successes(&mut self) {
        self.passed.clear();
    }
}
