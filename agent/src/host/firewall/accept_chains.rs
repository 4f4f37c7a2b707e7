//! Keeps the rules that `accept` and `isolation` plan in the host's tables, in the calling thread's network namespace.

use crate::host::Options;
use crate::host::firewall::containers::{self, Bridges};
use crate::host::firewall::{accept, isolation};
use crate::host::{is_engine_bridge_name, netlink_error};
use crate::kernel::KernelError;
use crate::kernel::catalog::{ACCEPT_CHAINS, CONFINED_CHAINS, DOCKER_RAW_CHAINS, PODS_TABLE};
use crate::kernel::keeper::{self, Chain, ChainKeeper, IptablesTable, Listing, TableFamily, TableId};
use crate::kernel::linux::{RouteSocket, run};
use crate::plan::Family;
use crate::plan::host::ACCEPT_CHAIN;
use fairlead_proto::model::pod_network::BRIDGE;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct AcceptChains {
    options: Options,
    /// By the name of the program that manages the table.
    keepers: BTreeMap<String, ChainKeeper>,
    /// The same for the `raw` tables.
    raw_keepers: BTreeMap<String, ChainKeeper>,
    /// The same for the chain of confined containers; `None` until that of an earlier run has been dealt with.
    confined_keepers: Option<BTreeMap<Family, ChainKeeper>>,
    /// The container engines' bridges at the last sync.
    pub bridges: BTreeSet<String>,
    /// Until this run has programmed the data plane, that of an earlier version may mark connections in its own way. A
    /// chain that exists then keeps its rules.
    pub is_data_plane_current: bool,
}

impl AcceptChains {
    pub fn new(options: Options) -> Self {
        Self {
            options,
            keepers: BTreeMap::new(),
            raw_keepers: BTreeMap::new(),
            confined_keepers: None,
            bridges: BTreeSet::new(),
            is_data_plane_current: false,
        }
    }

    /// Returns the first error. One failure does not keep the other tables from being updated. Blocks.
    pub fn sync(&mut self) -> Result<(), KernelError> {
        let tables = keeper::iptables_tables(ACCEPT_CHAINS.table)?;
        // A table that is gone has no firewall left to open.
        self.keepers.retain(|program, _| tables.iter().any(|table| table.program() == *program));
        // A kernel that cannot be asked has no nftables, and so no pod network.
        let has_pods = keeper::table_exists(TableId { family: TableFamily::Inet, name: PODS_TABLE }).unwrap_or(false);
        self.bridges = engine_bridges()?;
        let mut result = Ok(());
        for table in tables {
            result = result.and(self.sync_table(table, has_pods));
        }
        result.and(self.sync_raw_tables(has_pods)).and(isolation::sync(self.options.manage_firewall))
    }

    /// Installs the chain of confined containers in these families, and removes it from the other.
    pub fn sync_confined(&mut self, wanted: &BTreeMap<Family, Chain>) -> Result<(), KernelError> {
        if !self.confined_keepers.as_ref().is_some_and(|keepers| keepers.keys().eq(wanted.keys())) {
            keeper::remove_chains_except(&CONFINED_CHAINS, |table| wanted.contains_key(&table.family))?;
        }
        let keepers = self.confined_keepers.get_or_insert_default();
        keepers.retain(|family, _| wanted.contains_key(family));
        for (&family, chain) in wanted {
            let new = || ChainKeeper::new(&self.options.inventory, &CONFINED_CHAINS, keeper::default_iptables(family));
            keepers.entry(family).or_insert_with(new).sync(std::slice::from_ref(chain))?;
        }
        Ok(())
    }

    fn sync_raw_tables(&mut self, has_pods: bool) -> Result<(), KernelError> {
        let has_bridge = nix::net::if_::if_nametoindex(BRIDGE).is_ok();
        if !has_bridge && self.raw_keepers.is_empty() {
            return Ok(());
        }
        let subnets = if has_pods && self.options.manage_firewall { subnets()? } else { Vec::new() };
        let subnets: Vec<IpNet> = subnets.into_iter().filter(|(name, _)| name == BRIDGE).map(|(_, net)| net).collect();
        for table in keeper::iptables_tables(DOCKER_RAW_CHAINS.table)? {
            let program = table.program();
            let new = || ChainKeeper::new(&self.options.inventory, &DOCKER_RAW_CHAINS, &program);
            let keeper = self.raw_keepers.entry(program.clone()).or_insert_with(new);
            let Ok(listing) = keeper.list() else { continue };
            let of_family = subnets.iter().copied().filter(|subnet| Family::from_ip(subnet.addr()) == table.family);
            let chain = accept::docker_raw_chain(&listing, &Vec::from_iter(of_family));
            keeper.sync_from(listing, chain.as_slice())?;
        }
        Ok(())
    }

    fn sync_table(&mut self, table: IptablesTable, has_pods: bool) -> Result<(), KernelError> {
        let opened = self.chains_to_open();
        let program = table.program();
        let new = || ChainKeeper::new(&self.options.inventory, &ACCEPT_CHAINS, &program);
        let keeper = self.keepers.entry(program.clone()).or_insert_with(new);
        // A table that iptables cannot list is not managed by iptables, and is left unchanged.
        let Ok(listing) = keeper.list() else { return Ok(()) };

        let has_ipv6_pods = table.family == Family::V6 && nix::net::if_::if_nametoindex(BRIDGE).is_ok();
        let last_rules = if has_ipv6_pods { accept::ipv6_bridge_rules(&listing) } else { Vec::new() };
        let mut bridges = Bridges::new(self.bridges.clone(), &docker_rules(&program, &listing));
        if !bridges.all.is_empty() {
            let ufw = if table.family == Family::V4 { "ufw-user-input" } else { "ufw6-user-input" };
            let of_ufw = Listing(if listing.0.contains("-j ufw") { list_chain(&program, ufw) } else { String::new() });
            bridges.read_input_rules(&[listing.rules("INPUT"), of_ufw.rules(ufw)].concat(), &subnets()?);
        }
        self.bridges.clone_from(&bridges.all);
        let exemptions = containers::exemptions(&bridges, table.family);
        let more_rules = Vec::from_iter(has_pods.then(accept::untracked_tunnel_rule));
        let mut chain = accept::chain(&listing, opened, &self.options.chain_prefix, exemptions, more_rules);
        let installed_rules = listing.rules(ACCEPT_CHAIN);
        if let Some(chain) = &mut chain
            && !self.is_data_plane_current
            && !installed_rules.is_empty()
        {
            chain.rules = installed_rules.into_iter().map(str::to_owned).collect();
        }
        let later = chain.as_ref().map(|first| containers::later_chains(&listing, &bridges, first, last_rules));
        let chains: Vec<Chain> = chain.into_iter().chain(later.unwrap_or_default()).collect();
        let has_changed = keeper.sync_from(listing, &chains)?;
        if has_changed {
            tracing::info!(program, chain = ACCEPT_CHAIN, "updated the host's firewall");
        }
        Ok(())
    }

    /// Returns the built-in chains in which Service traffic is to be accepted.
    fn chains_to_open(&self) -> &'static [&'static str] {
        if !self.options.manage_firewall {
            &[]
        } else if self.options.is_ipvs {
            // IPVS mode accepts in INPUT with its own chain, after it has enforced source ranges.
            &["FORWARD"]
        } else {
            &accept::BUILT_IN
        }
    }
}

/// Returns the bridges that have a name which a container engine would choose.
fn engine_bridges() -> Result<BTreeSet<String>, KernelError> {
    let links = RouteSocket::open().and_then(|mut socket| socket.links());
    let links = links.map_err(|source| netlink_error("reading the containers' bridges", source))?;
    let bridges = links.into_values().filter(|link| link.kind == "bridge" && is_engine_bridge_name(&link.name));
    Ok(bridges.map(|link| link.name).collect())
}

/// Lists those of Docker's chains that name its bridges and are in use.
fn docker_rules(program: &str, listing: &Listing) -> String {
    let mut rules = String::new();
    // Each chain is reached from FORWARD or from an earlier one.
    for chain in containers::DOCKER_CHAINS {
        if listing.0.contains(chain) || rules.contains(chain) {
            rules += &list_chain(program, chain);
        }
    }
    rules
}

/// A chain that its program has just removed has no rules.
fn list_chain(program: &str, chain: &str) -> String {
    run(None, program, &["-w", "5", "-S", chain], "").unwrap_or_default()
}

/// Returns the host's subnets, each with the name of its interface.
fn subnets() -> Result<Vec<(String, IpNet)>, KernelError> {
    let read = || {
        let mut socket = RouteSocket::open()?;
        let (links, addresses) = (socket.links()?, socket.addresses()?);
        let usable = addresses.iter().filter(|address| address.is_usable_by_other_hosts());
        Ok(usable
            .filter_map(|address| Some((links.get(&address.interface)?.name.clone(), address.net.trunc())))
            .collect())
    };
    read().map_err(|source| netlink_error("reading the bridges' subnets", source))
}
