//! Adds and removes the node-local address and its rules, in the calling thread's network namespace.

use crate::host::dns_address::rules::{self, BUILT_IN, FRONTEND, LISTENER};
use crate::host::netlink_error;
use crate::kernel::KernelError;
use crate::kernel::linux::{ConntrackSocket, Nftables, RouteSocket, is_legacy_in_use, run};
use crate::plan::Family;
use crate::plan::host::{DNS_CHAIN, DNS_TABLE};
use fairlead_server_dns::NODE_LOCAL_ADDRESS;

/// Label of the address. An address with another label is the administrator's, and is not removed.
const LABEL: &str = "lo:fairlead";
/// How long to wait for replies to queries that were not translated.
const REPLY_DELAY: std::time::Duration = std::time::Duration::from_millis(100);
/// Maximum number of iptables transactions, or of conntrack scans, for one change.
const MAX_ATTEMPTS: usize = 4;
const IPTABLES_NFT: &str = "iptables-nft";
const IPTABLES_LEGACY: &str = "iptables-legacy";

/// Where the rules of the node-local DNS address are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// In an nftables table of their own.
    Nftables,
    /// In the nat table of the host's default iptables.
    Iptables,
}

/// Adds the address and the rules.
pub fn add(backend: Backend) -> Result<(), KernelError> {
    // First, because a query is then refused at once while the rules are missing, and does not leave the host.
    RouteSocket::open()
        .and_then(|mut socket| socket.add_loopback_address(NODE_LOCAL_ADDRESS, LABEL))
        .map_err(|source| netlink_error("adding the node-local DNS address", source))?;
    let has_changed = match backend {
        Backend::Nftables => write_table().map(|()| true)?,
        Backend::Iptables => sync_chain("iptables", rules::iptables_install)?,
    };
    // A client that keeps its socket, as nginx does, would keep its untranslated conntrack entry too.
    if has_changed && let Err(error) = delete_untranslated_flows() {
        tracing::warn!(%error, "cannot delete stale conntrack entries of the node-local DNS address");
    }
    Ok(())
}

/// Repeats until none is left, because a reply that was in flight creates its flow again.
fn delete_untranslated_flows() -> std::io::Result<()> {
    let mut conntrack = ConntrackSocket::open()?;
    for _ in 0..MAX_ATTEMPTS {
        if conntrack.delete_bypassing(FRONTEND, LISTENER)? == 0 {
            break;
        }
        std::thread::sleep(REPLY_DELAY);
    }
    Ok(())
}

/// Removes the rules that are not in `kept`, such as those of a previous mode.
pub fn remove_rules(kept: Option<Backend>) -> Result<(), KernelError> {
    let nftables = Nftables::new(None);
    let has_table = |name: &str| nftables.families_with(name).map(|families| families.contains(&Family::V4));
    if kept != Some(Backend::Nftables) && has_table(DNS_TABLE)? {
        nft(&rules::nftables_remove())?;
    }
    let kept_program = if kept == Some(Backend::Iptables) { Some(default_iptables()?) } else { None };
    for (program, is_used) in [(IPTABLES_NFT, has_table("nat")?), (IPTABLES_LEGACY, is_legacy_in_use(None))] {
        if is_used && kept_program != Some(program) && list(program, DNS_CHAIN).is_ok() {
            sync_chain(program, rules::iptables_remove)?;
        }
    }
    Ok(())
}

/// Removes the address and the rules of every backend.
pub fn remove_all() -> Result<(), KernelError> {
    remove_rules(None)?;
    RouteSocket::open()
        .and_then(|mut socket| socket.delete_loopback_address(NODE_LOCAL_ADDRESS, LABEL))
        .map_err(|source| netlink_error("removing the node-local DNS address", source))
}

fn write_table() -> Result<(), KernelError> {
    let script = rules::nftables_install();
    // A chain's hook and priority can only be changed by creating it again.
    nft(&script).or_else(|_| nft(&format!("{}{script}", rules::nftables_remove())))
}

fn nft(script: &str) -> Result<(), KernelError> {
    run(None, "nft", &["--file", "-"], script).map(drop)
}

fn default_iptables() -> Result<&'static str, KernelError> {
    let version = run(None, "iptables", &["--version"], "")?;
    Ok(if version.contains("nf_tables") { IPTABLES_NFT } else { IPTABLES_LEGACY })
}

fn list(program: &str, chain: &str) -> Result<String, KernelError> {
    run(None, program, &["-w", "5", "-t", "nat", "-S", chain], "")
}

/// Applies `plan` until it is empty, and returns whether anything had to change.
///
/// Another process may do the same between the listing and the transaction. That duplicates a jump or fails the
/// transaction, and the next attempt corrects either.
fn sync_chain(program: &str, plan: fn(&str) -> String) -> Result<bool, KernelError> {
    let mut result = Ok(true);
    for attempt in 0..MAX_ATTEMPTS {
        let mut listed = BUILT_IN.into_iter().map(|chain| list(program, chain)).collect::<Result<String, _>>()?;
        // This fails if the chain does not exist.
        listed.extend(list(program, DNS_CHAIN));
        let input = plan(&listed);
        if input.is_empty() {
            return Ok(attempt > 0);
        }
        result = run(None, &format!("{program}-restore"), &["--noflush", "-w", "5"], &input).map(|_| true);
    }
    result
}
