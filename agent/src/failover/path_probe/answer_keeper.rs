//! Answers dry probes with iptables, in the families in which the shared table cannot.

use crate::kernel::catalog::PROBES_CHAINS;
use crate::kernel::keeper::{self, ChainKeeper, Inventory, Schedule, Status};
use crate::load_balancer::announce::interfaces::Interfaces;
use crate::plan::Family;
use crate::services::shared_table::{SharedTable, probe_answers};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const SCHEDULE: Schedule = Schedule { check_interval: Duration::from_secs(2), retry_delay: Duration::from_secs(30) };

/// Runs for ever, in the calling thread's network namespace.
pub(super) async fn maintain(shared_table: SharedTable, interfaces: watch::Receiver<Interfaces>, inventory: Inventory) {
    let mut keepers = BTreeMap::new();
    let mut cleaned = BTreeSet::new();
    let mut has_warned = false;
    let sync = move |()| {
        let bridges = interfaces.borrow().bridges();
        let mut status = Status::Installed;
        for family in Family::ALL {
            let Some(is_answered) = shared_table.answers_probes(family) else { continue };
            if is_answered {
                if cleaned.insert(family) {
                    // An earlier run may have needed the chain. It does no harm, so an error can wait for the next start.
                    let _ = keeper::remove_chains_except(&PROBES_CHAINS, |table| table.family != family);
                }
                continue;
            }
            let new_keeper = || ChainKeeper::new(&inventory, &PROBES_CHAINS, keeper::default_iptables(family));
            let keeper = keepers.entry(family).or_insert_with(new_keeper);
            let synced = keeper.list().and_then(|listing| {
                let chain = probe_answers::iptables_chain(family, &bridges, &listing);
                keeper.sync_from(listing, &[chain])
            });
            let Err(error) = synced else { continue };
            status = Status::Failed;
            if !has_warned {
                has_warned = true;
                tracing::warn!(%error, ?family, "cannot answer path probes, so other nodes will rarely probe this one");
            }
        }
        status
    };
    // The periodic checks notice every change, and the caller cancels this by dropping it.
    let (_sender, no_input) = watch::channel(Some(()));
    keeper::maintain(None, SCHEDULE, no_input, CancellationToken::new(), sync).await;
}
