//! Keeps the `answer_rules` in the calling thread's network namespace: in nftables, or else in iptables.

use super::answer_rules;
use crate::announce::interfaces::Interfaces;
use crate::kernel::KernelError;
use crate::kernel::catalog::{PROBES_CHAINS, PROBES_TABLE};
use crate::kernel::keeper::{self, ChainKeeper, Inventory, Schedule, Status, TableKeeper};
use crate::kernel::linux::run;
use crate::plan::Family;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const SCHEDULE: Schedule = Schedule { check_interval: Duration::from_secs(2), retry_delay: Duration::from_secs(30) };

/// What the rules are planned from.
#[derive(Clone, PartialEq, Eq)]
struct Inputs {
    families: Vec<Family>,
    bridges: Vec<String>,
}

/// The rules of one family.
enum Keeper {
    Table(TableKeeper),
    Chain(ChainKeeper),
}

/// Follows the host's interfaces for ever. `families` are those of the node's addresses at startup.
pub(super) async fn maintain(families: Vec<Family>, mut interfaces: watch::Receiver<Interfaces>, inventory: Inventory) {
    let (inputs, receiver) = watch::channel(None);
    let follow_interfaces = async {
        loop {
            let latest = Some(read_inputs(&families, &interfaces.borrow_and_update()));
            if *inputs.borrow() != latest {
                inputs.send_replace(latest);
            }
            if interfaces.changed().await.is_err() {
                return;
            }
        }
    };

    let mut keepers = BTreeMap::new();
    let mut has_warned = false;
    let sync = move |inputs: Inputs| {
        let mut status = Status::Installed;
        for &family in &inputs.families {
            let Err(error) = sync_family(&mut keepers, &inventory, family, &inputs.bridges) else { continue };
            status = Status::Failed;
            if !has_warned {
                has_warned = true;
                tracing::warn!(%error, ?family, "cannot answer path probes, so other nodes will rarely probe this one");
            }
        }
        status
    };
    // The caller cancels this by dropping it.
    tokio::join!(follow_interfaces, keeper::maintain(None, SCHEDULE, receiver, CancellationToken::new(), sync));
}

fn read_inputs(at_startup: &[Family], interfaces: &Interfaces) -> Inputs {
    let addresses = interfaces.addresses();
    let is_used =
        |family: &Family| at_startup.contains(family) || addresses.iter().any(|ip| Family::from_ip(*ip) == *family);
    Inputs { families: Family::ALL.into_iter().filter(is_used).collect(), bridges: interfaces.bridges() }
}

fn sync_family(
    keepers: &mut BTreeMap<Family, Keeper>,
    inventory: &Inventory,
    family: Family,
    bridges: &[String],
) -> Result<(), KernelError> {
    let keeper = match keepers.remove(&family) {
        Some(keeper) => keeper,
        None => choose_keeper(inventory, family)?,
    };
    match keepers.entry(family).or_insert(keeper) {
        Keeper::Table(keeper) => keeper.sync(Some(&answer_rules::nftables_table(family))),
        Keeper::Chain(keeper) => keeper.sync(&[answer_rules::iptables_chain(family, bridges)]).map(drop),
    }
}

/// Asks `nft` whether it could write the table.
fn choose_keeper(inventory: &Inventory, family: Family) -> Result<Keeper, KernelError> {
    let table = TableKeeper::new(inventory, family.into(), PROBES_TABLE);
    let script = answer_rules::nftables_table(family).script(table.id());
    match run(None, "nft", &["--check", "--file", "-"], &script) {
        Ok(_) => Ok(Keeper::Table(table)),
        // `nft` hung or could not be started, which says nothing about the kernel.
        Err(error @ KernelError::Run { .. }) => Err(error),
        Err(error) => {
            tracing::debug!(%error, ?family, "nftables cannot answer path probes, so iptables does");
            Ok(Keeper::Chain(ChainKeeper::new(inventory, &PROBES_CHAINS, keeper::default_iptables(family))))
        }
    }
}
