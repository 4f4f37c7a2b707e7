//! Keeps the chain that `accept` plans in each of the host's filter tables, in the calling thread's network namespace.

use crate::host::Options;
use crate::host::firewall::accept;
use crate::kernel::KernelError;
use crate::kernel::catalog::ACCEPT_CHAINS;
use crate::kernel::keeper::{self, ChainKeeper, IptablesTable};
use crate::plan::Family;
use crate::plan::host::ACCEPT_CHAIN;
use fairlead_proto::model::pod_network::BRIDGE;
use std::collections::BTreeMap;

pub(super) struct AcceptChains {
    options: Options,
    /// By the name of the program that manages the table.
    keepers: BTreeMap<String, ChainKeeper>,
    /// Until this run has programmed the data plane, that of an earlier version may mark connections in its own way. A
    /// chain that exists then keeps its rules.
    pub is_data_plane_current: bool,
}

impl AcceptChains {
    pub fn new(options: Options) -> Self {
        Self { options, keepers: BTreeMap::new(), is_data_plane_current: false }
    }

    /// Returns the first error. One failure does not keep the other tables from being updated. Blocks.
    pub fn sync(&mut self) -> Result<(), KernelError> {
        let tables = keeper::iptables_tables(ACCEPT_CHAINS.table)?;
        // A table that is gone has no firewall left to open.
        self.keepers.retain(|program, _| tables.iter().any(|table| table.program() == *program));
        let mut result = Ok(());
        for table in tables {
            result = result.and(self.sync_table(table));
        }
        result
    }

    fn sync_table(&mut self, table: IptablesTable) -> Result<(), KernelError> {
        let opened = self.chains_to_open();
        let program = table.program();
        let new = || ChainKeeper::new(&self.options.inventory, &ACCEPT_CHAINS, &program);
        let keeper = self.keepers.entry(program.clone()).or_insert_with(new);
        // A table that iptables cannot list is not managed by iptables, and is left unchanged.
        let Ok(listing) = keeper.list() else { return Ok(()) };

        let has_ipv6_pods = table.family == Family::V6 && nix::net::if_::if_nametoindex(BRIDGE).is_ok();
        let more_rules = if has_ipv6_pods { accept::ipv6_bridge_rules(&listing) } else { Vec::new() };
        let mut chain = accept::chain(&listing, opened, &self.options.chain_prefix, more_rules);
        let installed_rules = listing.rules(ACCEPT_CHAIN);
        if let Some(chain) = &mut chain
            && !self.is_data_plane_current
            && !installed_rules.is_empty()
        {
            chain.rules = installed_rules.into_iter().map(str::to_owned).collect();
        }
        let has_changed = keeper.sync_from(listing, chain.as_slice())?;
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
