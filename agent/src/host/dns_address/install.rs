//! Adds and removes the node-local address and its rules, in the calling thread's network namespace.

use crate::host::dns_address::rules::{self, FRONTEND, LISTENER};
use crate::host::netlink_error;
use crate::kernel::KernelError;
use crate::kernel::catalog::DNS_CHAINS;
use crate::kernel::keeper::{self, ChainKeeper, Inventory, TableFamily, TableKeeper};
use crate::kernel::linux::{ConntrackSocket, RouteSocket, run};
use crate::plan::host::DNS_TABLE;
use fairlead_server_dns::NODE_LOCAL_ADDRESS;

/// Label of the address. An address with another label is the administrator's, and is not removed.
const LABEL: &str = "lo:fairlead";
/// How long to wait for replies to queries that were not translated.
const REPLY_DELAY: std::time::Duration = std::time::Duration::from_millis(100);
/// Maximum number of conntrack scans for one change.
const MAX_SCANS: usize = 4;

/// Where the rules of the node-local DNS address are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// In an nftables table of their own.
    Nftables,
    /// In the nat table of the host's default iptables.
    Iptables,
}

/// The keeper of the rules in one [`Backend`].
pub enum Installer {
    Nftables(TableKeeper),
    Iptables(ChainKeeper),
}

impl Installer {
    pub fn new(inventory: &Inventory, backend: Backend) -> Self {
        match backend {
            Backend::Nftables => Self::Nftables(TableKeeper::new(inventory, TableFamily::Ip, DNS_TABLE)),
            Backend::Iptables => Self::Iptables(ChainKeeper::new(inventory, &DNS_CHAINS, "iptables")),
        }
    }

    /// Adds the address and the rules. Returns whether those may have changed, which calls for [`delete_stale_flows`].
    pub fn install(&mut self) -> Result<bool, KernelError> {
        // First, because a query is then refused at once while the rules are missing, and does not leave the host.
        RouteSocket::open()
            .and_then(|mut socket| socket.add_loopback_address(NODE_LOCAL_ADDRESS, LABEL))
            .map_err(|source| netlink_error("adding the node-local DNS address", source))?;
        match self {
            Self::Nftables(keeper) => {
                // The keeper detects drift only by counting rules and set elements, but the caller may have seen a
                // query go astray for another reason. `forget` makes `sync` replace the table in any case.
                keeper.forget();
                keeper.sync(Some(&rules::table()))?;
                Ok(true)
            }
            Self::Iptables(keeper) => keeper.sync(&[rules::chain()]),
        }
    }
}

/// A client that keeps its socket, as nginx does, would keep its untranslated conntrack entry too.
pub fn delete_stale_flows() {
    if let Err(error) = delete_untranslated_flows() {
        tracing::warn!(%error, "cannot delete stale conntrack entries of the node-local DNS address");
    }
}

/// Repeats until none is left, because a reply that was in flight creates its flow again.
fn delete_untranslated_flows() -> std::io::Result<()> {
    let mut conntrack = ConntrackSocket::open()?;
    for _ in 0..MAX_SCANS {
        if conntrack.delete_bypassing(FRONTEND, LISTENER)? == 0 {
            break;
        }
        std::thread::sleep(REPLY_DELAY);
    }
    Ok(())
}

/// Removes the rules of every backend.
pub fn remove_rules() -> Result<(), KernelError> {
    keeper::remove_tables(DNS_TABLE)?;
    keeper::remove_chains(&DNS_CHAINS)
}

/// Removes the rules of a previous mode, and those in the variant of iptables that the host no longer uses.
pub fn remove_rules_except(kept: Backend) -> Result<(), KernelError> {
    if kept == Backend::Nftables {
        return keeper::remove_chains(&DNS_CHAINS);
    }
    keeper::remove_tables(DNS_TABLE)?;
    let version = run(None, "iptables", &["--version"], "")?;
    let default_program = if version.contains("nf_tables") { "iptables-nft" } else { "iptables-legacy" };
    keeper::remove_chains_except(&DNS_CHAINS, |table| table.program() == default_program)
}

/// Removes the address, unless it is the administrator's.
pub fn remove_address() -> Result<(), KernelError> {
    RouteSocket::open()
        .and_then(|mut socket| socket.delete_loopback_address(NODE_LOCAL_ADDRESS, LABEL))
        .map_err(|source| netlink_error("removing the node-local DNS address", source))
}
