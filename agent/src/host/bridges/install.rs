//! Writes, checks and removes the rules for bridges, in the calling thread's network namespace.

use crate::host::bridges::detour::{self, Detour};
use crate::host::bridges::select::Bridge;
use crate::host::netlink_error;
use crate::kernel::KernelError;
use crate::kernel::catalog::{BRIDGE_CHAINS, BRIDGES_TABLE};
use crate::kernel::keeper::{self, ChainKeeper, Inventory, Table, TableFamily, TableKeeper};
use crate::kernel::linux::{RouteSocket, routing_rules};
use crate::packet_path::marks::DETOUR_MARK_BYTE;
use crate::plan::Family;
use crate::plan::ipvs::DEVICE;
use std::collections::BTreeMap;
use std::io;

/// The rules that are wanted, and their keepers.
pub struct Installer {
    inventory: Inventory,
    /// The rules of nftables and iptables mode.
    table: Option<Table>,
    table_keeper: TableKeeper,
    /// The rules of IPVS mode, for the families that need any.
    detours: BTreeMap<Family, Detour>,
    chain_keepers: BTreeMap<Family, ChainKeeper>,
    /// Whether detours that are not wanted, such as those of an earlier run, are known to be gone.
    is_tidy: bool,
}

impl Installer {
    pub fn new(inventory: &Inventory) -> Self {
        Self {
            inventory: inventory.clone(),
            table: None,
            table_keeper: TableKeeper::new(inventory, TableFamily::Inet, BRIDGES_TABLE),
            detours: BTreeMap::new(),
            chain_keepers: BTreeMap::new(),
            is_tidy: false,
        }
    }

    /// Sets the nftables table that [`Self::sync`] installs.
    pub fn want_table(&mut self, table: Option<Table>) {
        self.table = table;
    }

    /// Sets the bridges for which [`Self::sync`] installs the rules of IPVS mode.
    /// `has_br_netfilter` says whether that module is loaded, which some rules need and none may cause.
    pub fn want_detours(&mut self, bridges: &[Bridge], has_br_netfilter: bool) {
        let mut detours = BTreeMap::new();
        for family in Family::ALL {
            if let Some(detour) = detour::plan(family, bridges, has_br_netfilter) {
                detours.insert(family, detour);
            }
        }
        if detours != self.detours {
            self.is_tidy = false;
        }
        self.chain_keepers.retain(|family, _| detours.contains_key(family));
        self.detours = detours;
    }

    /// Installs what is missing, and removes what is not wanted.
    pub fn sync(&mut self) -> Result<(), KernelError> {
        self.table_keeper.sync(self.table.as_ref())?;
        // The usual case: there are no detours to check, so iptables need not run.
        if self.is_tidy && self.detours.is_empty() {
            return Ok(());
        }
        for (&family, detour) in &self.detours {
            let new = || ChainKeeper::new(&self.inventory, &BRIDGE_CHAINS, keeper::default_iptables(family));
            self.chain_keepers.entry(family).or_insert_with(new).sync(&detour.chains())?;
        }
        sync_routes(&self.detours)?;
        if !self.is_tidy {
            keeper::remove_chains_except(&BRIDGE_CHAINS, |table| self.detours.contains_key(&table.family))?;
            self.is_tidy = true;
        }
        Ok(())
    }
}

/// Removes the routes and routing rules of the detours.
pub fn remove_routes() -> Result<(), KernelError> {
    sync_routes(&BTreeMap::new())
}

/// Gives each family whose detour marks replies a routing rule and a route to the IPVS device, and removes those of the
/// others.
fn sync_routes(detours: &BTreeMap<Family, Detour>) -> Result<(), KernelError> {
    let sync = || -> io::Result<()> {
        let mut socket = RouteSocket::open()?;
        let mut rules = Vec::new();
        for family in Family::ALL {
            if detours.get(&family).is_some_and(Detour::needs_route) {
                socket.add_default_route(family, detour::ROUTING_TABLE, DEVICE)?;
                rules.push(detour::routing_rule(family));
            } else {
                socket.delete_default_route(family, detour::ROUTING_TABLE)?;
            }
        }
        routing_rules::sync(&routing_rules::list()?, DETOUR_MARK_BYTE, &rules)
    };
    sync().map_err(|source| netlink_error("routing replies on a bridge", source))
}
