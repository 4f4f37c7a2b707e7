//! Installs, repairs and removes the iptables chains of one feature.

use super::chain::{self, Chain, Listing, restore_input};
use super::inventory::{Entry, Installed, Inventory};
use super::iptables::{IptablesTable, tables_to_clean};
use crate::kernel::KernelError;
use crate::kernel::catalog::{self, ChainGroup};
use crate::kernel::linux::run;
use std::sync::Arc;

/// Maximum number of transactions for one sync, so that the agent does not fight another program in a loop.
const MAX_ATTEMPTS: usize = 4;
/// How long iptables-legacy waits for its lock, which every other user of it takes too.
const LOCK_WAIT_SECONDS: &str = "5";
/// The same for `dataplane diff`, whose whole answer is due within five seconds.
const DIFF_LOCK_WAIT_SECONDS: &str = "1";

/// Keeps one group of chains with one iptables program. Every call must come from a thread in the same network
/// namespace.
pub(crate) struct ChainKeeper {
    place: Place,
    installed: Option<Arc<InstalledChains>>,
    entry: Entry,
}

/// A group of chains in one family and backend.
#[derive(Clone)]
struct Place {
    group: &'static ChainGroup,
    program: String,
}

struct InstalledChains {
    place: Place,
    declared: Vec<Chain>,
    /// The same chains as iptables printed them after they were written. It spells some rules differently.
    printed: Vec<Chain>,
}

impl Installed for InstalledChains {
    fn differences(&self) -> Result<Vec<String>, KernelError> {
        Ok(self.describe_drift(&self.place.list(DIFF_LOCK_WAIT_SECONDS)?))
    }
}

impl ChainKeeper {
    /// Creates a keeper without touching the kernel. `group` must be in [`catalog::CHAIN_GROUPS`]. `program` is a name
    /// such as `ip6tables` or `iptables-legacy`.
    pub fn new(inventory: &Inventory, group: &'static ChainGroup, program: &str) -> Self {
        debug_assert!(catalog::CHAIN_GROUPS.contains(&group), "`agent cleanup` would leave {group:?} behind");
        inventory.want_group(group);
        Self { place: Place { group, program: program.to_owned() }, installed: None, entry: inventory.new_entry() }
    }

    /// Installs or repairs the `wanted` chains, and removes the group's others. Returns whether anything had to change.
    ///
    /// # Errors
    /// The chains cannot be listed or written.
    pub fn sync(&mut self, wanted: &[Chain]) -> Result<bool, KernelError> {
        let listing = self.list()?;
        self.sync_from(listing, wanted)
    }

    /// Lists the group's chains and the built-in ones, for a feature whose rules depend on the host's.
    ///
    /// # Errors
    /// iptables fails, for example because the table has rules that only `nft` can read.
    pub fn list(&mut self) -> Result<Listing, KernelError> {
        self.place.list(LOCK_WAIT_SECONDS).inspect_err(|_| self.entry.clear())
    }

    /// Like [`Self::sync`], with the result of [`Self::list`].
    ///
    /// Another process, such as the DNS standby, may make the same change between a listing and the transaction. That
    /// duplicates a jump or fails the transaction, so this lists again afterwards and corrects either.
    pub fn sync_from(&mut self, mut listing: Listing, wanted: &[Chain]) -> Result<bool, KernelError> {
        let mut expected = match self.installed.take() {
            Some(installed) if installed.declared == wanted && installed.is_intact(&listing) => {
                self.record(installed);
                return Ok(false);
            }
            Some(installed) => {
                if let Some(first) = installed.describe_drift(&listing).first() {
                    tracing::warn!("repairing drift: {first}");
                }
                wanted.to_vec()
            }
            None => wanted.to_vec(),
        };
        self.entry.clear();
        let mut attempts = 0;
        while !restore_input(self.place.group, &listing, &expected).is_empty() {
            let restored = self.place.restore(&restore_input(self.place.group, &listing, wanted));
            attempts += 1;
            if attempts == MAX_ATTEMPTS {
                return restored.map(|()| true);
            }
            let previous = std::mem::replace(&mut listing, self.place.list(LOCK_WAIT_SECONDS)?);
            match restored {
                Ok(()) => expected = as_printed(wanted, &listing),
                // Nobody interfered, so another attempt would fail in the same way.
                Err(error) if listing == previous => return Err(error),
                Err(_) => {}
            }
        }
        if !wanted.is_empty() {
            let declared = wanted.to_vec();
            self.record(Arc::new(InstalledChains { place: self.place.clone(), declared, printed: expected }));
        }
        Ok(attempts > 0)
    }

    fn record(&mut self, installed: Arc<InstalledChains>) {
        self.entry.set(installed.clone());
        self.installed = Some(installed);
    }
}

impl InstalledChains {
    fn describe_drift(&self, listing: &Listing) -> Vec<String> {
        let Place { group, program } = &self.place;
        let differences = chain::differences(group, listing, &self.printed);
        differences.iter().map(|difference| format!("{program} -t {}: {difference}", group.table)).collect()
    }

    fn is_intact(&self, listing: &Listing) -> bool {
        restore_input(self.place.group, listing, &self.printed).is_empty()
    }
}

/// Returns the chains that were just `written`, with their rules spelled as in `listing`.
fn as_printed(written: &[Chain], listing: &Listing) -> Vec<Chain> {
    let mut chains = written.to_vec();
    for chain in &mut chains {
        let printed = listing.rules(&chain.name);
        // With another number of rules, the chain has been changed again and must not pass as intact.
        if printed.len() == chain.rules.len() {
            chain.rules = printed.into_iter().map(str::to_owned).collect();
        }
    }
    chains
}

impl Place {
    fn list(&self, lock_wait_seconds: &str) -> Result<Listing, KernelError> {
        let list = |chain: Option<&str>| {
            let mut arguments = vec!["-w", lock_wait_seconds, "-t", self.group.table, "-S"];
            arguments.extend(chain);
            run(None, &self.program, &arguments, "")
        };
        // One run is cheapest for a small table, but `filter` and `nat` may hold every Service.
        if self.group.table == "mangle" {
            return list(None).map(Listing);
        }
        let mut listing = Listing::default();
        for chain in self.group.built_in {
            listing.0 += &list(Some(chain))?;
        }
        for chain in self.group.names {
            let is_jumped_to = self.group.built_in.iter().any(|from| !listing.jumps(from, chain).is_empty());
            match list(Some(chain)) {
                Ok(text) => listing.0 += &text,
                // The jump proves that the chain exists, so the cause is another one, such as the lock.
                Err(error) if is_jumped_to => return Err(error),
                // Listing a chain that does not exist is an error.
                Err(_) => {}
            }
        }
        Ok(listing)
    }

    fn restore(&self, input: &str) -> Result<(), KernelError> {
        let arguments = ["--noflush", "-w", LOCK_WAIT_SECONDS];
        run(None, &format!("{}-restore", self.program), &arguments, input).map(drop)
    }
}

/// Removes a group's chains from every family and backend.
///
/// # Errors
/// The first removal that fails.
pub(crate) fn remove_chains(group: &'static ChainGroup) -> Result<(), KernelError> {
    remove_chains_except(group, |_| false)
}

/// Like [`remove_chains`], but skips the tables for which `is_kept` returns true.
pub(crate) fn remove_chains_except(
    group: &'static ChainGroup,
    is_kept: impl Fn(IptablesTable) -> bool,
) -> Result<(), KernelError> {
    for table in tables_to_clean(group.table)? {
        if is_kept(table) || !group.families.contains(&table.family) {
            continue;
        }
        let mut keeper = ChainKeeper::new(&Inventory::default(), group, &table.program());
        match keeper.list() {
            Ok(listing) => {
                keeper.sync_from(listing, &[])?;
            }
            // Another program has added a rule that iptables cannot read since the chain was written.
            Err(error) if group.names.iter().any(|chain| table.has_rules_in(group.table, chain)) => {
                let chains = group.names.join(" and ");
                return Err(KernelError::Refused(format!("cannot remove {chains}; delete it with nft: {error}")));
            }
            // iptables is missing, or the table was never one that it manages.
            Err(_) => {}
        }
    }
    Ok(())
}
