//! Keeps the tables of `filter_rules` in the calling thread's network namespace.

use crate::announce::errors::ErrorLog;
use crate::announce::filter_rules::{Inputs, Table, TableFamily};
use crate::announce::handoff_chain::{self, HandoffChains};
use crate::announce::handoff_rules::Handoffs;
use crate::host::POOLS_TABLE;
use crate::kernel::KernelError;
use crate::kernel::linux::wire::{NetlinkSocket, Request, put_string};
use crate::kernel::linux::{run, sysctl};
use crate::plan::Family;
use netlink_sys::protocols::NETLINK_NETFILTER;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Interval between checks that the tables are intact. Reloading a firewall often flushes the whole ruleset.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// NFT_MSG_GETTABLE and NFT_MSG_GETRULE of the nftables subsystem.
const GET_TABLE: u16 = (10 << 8) | 1;
const GET_RULE: u16 = (10 << 8) | 7;

/// What is known about one table in the kernel.
#[derive(Default)]
enum Installed {
    #[default]
    Unknown,
    Absent,
    /// The host lacks `nft` or the kernel lacks what the table needs.
    Unsupported,
    /// The table, and the number of rules that the kernel listed after it was written.
    Present(Table, usize),
}

/// What is known about the kernel's rules.
#[derive(Default)]
struct Rules {
    /// In the order of [`TableFamily::ALL`].
    tables: [Installed; 4],
    chains: HandoffChains,
}

impl Rules {
    /// Blocks. One failure does not keep the other rules from being written.
    fn sync(&mut self, inputs: &Inputs) -> Result<(), KernelError> {
        let results = TableFamily::ALL.into_iter().zip(&mut self.tables);
        let result = results.map(|(family, state)| sync(family, inputs, state)).fold(Ok(()), Result::and);
        let for_iptables =
            |family| Handoffs::new(&inputs.handoffs, family).filter(|_| self.lacks(TableFamily::Single(family)));
        let handoffs = Family::ALL.map(for_iptables);
        result.and(self.chains.sync(handoffs))
    }

    fn lacks(&self, family: TableFamily) -> bool {
        let mut tables = TableFamily::ALL.into_iter().zip(&self.tables);
        tables.any(|(other, state)| other == family && matches!(state, Installed::Unsupported))
    }

    fn exist(&self) -> bool {
        self.chains.is_in_use() || self.tables.iter().any(|state| matches!(state, Installed::Present(..)))
    }
}

/// Follows `inputs`, which are `None` until there is a view. The tables stay in the kernel afterwards.
/// Sets `needs_fallback` to true if the `arp` table is required but the host does not support it.
/// Sets `installed` to the inputs after every attempt to install them, even one that failed.
pub async fn maintain(
    mut inputs: watch::Receiver<Option<Arc<Inputs>>>,
    needs_fallback: watch::Sender<Option<bool>>,
    installed: watch::Sender<Option<Arc<Inputs>>>,
) {
    let mut errors = ErrorLog::new("filter", "cannot install the nftables rules for LoadBalancer addresses");
    let mut rules = Rules::default();
    loop {
        let (wanted, mut pause) = (inputs.borrow_and_update().clone(), None);
        if let Some(wanted) = wanted {
            let wants_arp = wanted.has_local_routes && wanted.addresses.keys().any(IpAddr::is_ipv4);
            let current = Some(wanted.clone());
            let work = move || {
                let result = rules.sync(&wanted);
                (rules, result)
            };
            let Ok((updated, result)) = tokio::task::spawn_blocking(work).await else { return };
            rules = updated;
            installed.send_replace(current);
            let lacks_arp = Some(wants_arp && rules.lacks(TableFamily::Arp));
            needs_fallback.send_if_modified(|old| std::mem::replace(old, lacks_arp) != lacks_arp);
            pause = if errors.record(result) { rules.exist().then_some(CHECK_INTERVAL) } else { Some(RETRY_DELAY) };
        }
        tokio::select! {
            changed = inputs.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
        }
    }
}

/// Deletes the tables and the iptables chains. Blocks.
pub fn remove_all() -> Result<(), KernelError> {
    TableFamily::ALL.into_iter().try_for_each(remove)?;
    handoff_chain::remove_all()
}

fn sync(family: TableFamily, inputs: &Inputs, state: &mut Installed) -> Result<(), KernelError> {
    // The agent restores this setting when it enables forwarding, so it shows what the administrator chose.
    let wanted = inputs.table(family, sysctl::is_on("ipv6/conf/default/forwarding"));
    // An error leaves the state unknown.
    *state = match (wanted, std::mem::take(state)) {
        (_, Installed::Unsupported) => Installed::Unsupported,
        (None, Installed::Absent) => Installed::Absent,
        (None, _) => remove(family).map(|()| Installed::Absent)?,
        (Some(_), Installed::Unknown | Installed::Absent) if !is_supported(family)? => Installed::Unsupported,
        (Some(table), old) => {
            let intact = match old {
                Installed::Present(old, rules) if count_rules(family)? == rules => Some(old),
                _ => None,
            };
            let script = table.script(intact.as_ref());
            if !script.is_empty() {
                nft(&script).or_else(|_| nft(&table.script(None)))?;
            }
            // A table that was flushed right after it was written must not count as intact.
            Installed::Present(table, count_rules(family)?.max(1))
        }
    };
    Ok(())
}

fn is_supported(family: TableFamily) -> Result<bool, KernelError> {
    match run(None, "nft", &["--check", "--file", "-"], &family.support_check()) {
        Ok(_) => return Ok(true),
        Err(error @ KernelError::Run { .. }) => return Err(error),
        Err(error) if family == TableFamily::Arp => {
            tracing::info!(%error, "nftables is unavailable, so LoadBalancer addresses need strict ARP settings");
        }
        Err(error) if family != TableFamily::Inet => {
            tracing::info!(%error, "nftables cannot copy packets, so iptables hands off draining connections");
        }
        Err(error) => {
            tracing::warn!(%error, "nftables is unavailable, so other ports of LoadBalancer addresses are not refused");
        }
    }
    Ok(false)
}

fn remove(family: TableFamily) -> Result<(), KernelError> {
    // Asking over netlink first spares hosts without pools the need for `nft`.
    let request = Request { kind: GET_TABLE, flags: 0, body: table_selector(family) };
    match NetlinkSocket::open(NETLINK_NETFILTER).and_then(|mut socket| socket.request(&request)) {
        Ok(_) => nft(&family.removal()),
        Err(_) => Ok(()),
    }
}

fn count_rules(family: TableFamily) -> Result<usize, KernelError> {
    match NetlinkSocket::open(NETLINK_NETFILTER).and_then(|mut socket| socket.dump(GET_RULE, &table_selector(family))) {
        Ok(rules) => Ok(rules.len()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(source) => Err(KernelError::Netlink { what: format!("listing the rules of table {POOLS_TABLE}"), source }),
    }
}

fn table_selector(family: TableFamily) -> Vec<u8> {
    // The values of NFPROTO_*.
    let protocol = match family {
        TableFamily::Inet => 1,
        TableFamily::Single(Family::V4) => 2,
        TableFamily::Arp => 3,
        TableFamily::Single(Family::V6) => 10,
    };
    let mut body = vec![protocol, 0, 0, 0];
    put_string(&mut body, 1, POOLS_TABLE);
    body
}

fn nft(script: &str) -> Result<(), KernelError> {
    run(None, "nft", &["--file", "-"], script).map(drop)
}
