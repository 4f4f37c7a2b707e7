//! What a short name such as `web` means in a container.
//!
//! Docker sets `ndots:0` on user-defined networks. musl then ignores the search domains and asks only for the bare name,
//! which the agent's DNS server therefore answers too if there is a pod network. A container of that name comes first.
//! `clashes` finds the names that may so lead to the wrong place.

mod clashes;

use crate::cluster::view::shared::SharedView;
use crate::cluster::view::subscription::Interest;
use crate::host::conditions::{Reporter, SERVICE_NAMES_VISIBLE};
use crate::pods::network::EngineNetwork;
use crate::pods::workload::containers::link::EngineLink;
use crate::pods::workload::containers::networks::NameSettings;
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use clashes::{HostSearch, Neighbors};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::pod_network::BRIDGE;
use fairlead_server_dns::{ShortNames, ShortNamesFn};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The file in the state directory that holds the [`Neighbors`].
const NEIGHBORS_FILE: &str = "container-names.json";
const MAX_FILE_BYTES: u64 = 1 << 20;
/// How long the DNS server uses what it has read.
const MAX_AGE: Duration = Duration::from_millis(100);
/// The pause between two searches for clashes.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// Nothing announces a change of the host's search domains.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the text of a file; empty if it cannot be read.
fn read_text(path: impl AsRef<Path>) -> String {
    File::open(path).and_then(|file| fairlead_proto::text::read(file, MAX_FILE_BYTES)).unwrap_or_default()
}

fn read_neighbors(state_dir: &Path) -> Neighbors {
    serde_json::from_str(&read_text(state_dir.join(NEIGHBORS_FILE))).unwrap_or_default()
}

/// Returns the DNS server's source of settings. It reads files, so that it serves the standby too.
pub(super) fn dns_settings(state_dir: PathBuf) -> ShortNamesFn {
    let disk = DiskWorker::new("reading the settings for short names".into(), DISK_WAIT);
    let cache: Mutex<Option<(Instant, Option<ShortNames>)>> = Mutex::default();
    Arc::new(move || {
        let mut cache = cache.locked();
        if cache.as_ref().is_none_or(|(read_at, _)| read_at.elapsed() > MAX_AGE) {
            let previous = cache.take().and_then(|(_, settings)| settings);
            let directory = state_dir.clone();
            // Docker's bridge always has this name.
            let has_bridge = nix::net::if_::if_nametoindex(BRIDGE).is_ok();
            let settings = disk.run(move || read_settings(&directory, has_bridge)).or(previous);
            *cache = Some((Instant::now(), settings));
        }
        cache.as_ref().and_then(|(_, settings)| settings.clone())
    })
}

fn read_settings(state_dir: &Path, has_pod_network: bool) -> ShortNames {
    let network = EngineNetwork::read(state_dir).unwrap_or_default();
    let namespace = HostSearch::parse(&read_text(RESOLV_CONF)).namespace;
    // podman leaves `ndots` alone.
    let settings = if has_pod_network && !network.is_podman {
        ShortNames::new(namespace.clone(), network.search_domains)
    } else {
        ShortNames::default()
    };
    settings.with_neighbors(namespace, read_neighbors(state_dir))
}

/// Keeps the warning about names that clash, and the file of the names that the DNS server protects. Never returns.
pub(crate) async fn watch(engines: EngineLink, shared: Arc<SharedView>, reporter: Reporter, state_dir: PathBuf) {
    let disk = DiskWorker::new("accessing the files for short names".into(), DISK_WAIT);
    // The file of the last run holds until the engines have answered.
    let _ = engines.has_scanned.subscribe().wait_for(|is_done| *is_done).await;
    let mut inventories = engines.inventories.subscribe();
    let mut view = shared.follow(Interest::Revision);
    let mut known: Option<Vec<NameSettings>> = None;
    inventories.mark_changed();
    loop {
        let has_containers = known.as_ref().is_some_and(|containers| !containers.is_empty());
        tokio::select! {
            Ok(()) = inventories.changed() => {
                let all = inventories.borrow_and_update();
                let current = Some(all.values().flat_map(|inventory| inventory.names.clone()).collect());
                if current == known {
                    continue;
                }
                known = current;
            }
            () = view.changed(), if has_containers => {}
            () = crate::runtime::timer::sleep_to_beat(RECHECK_INTERVAL), if has_containers => {}
        }
        if let Some(text) = disk.run_async(|| read_text(RESOLV_CONF)).await {
            let (containers, host) = (known.as_deref().unwrap_or_default(), HostSearch::parse(&text));
            let (condition, neighbors) = shared.with_view(|view| clashes::find(containers, &host, view));
            let directory = state_dir.clone();
            if let Some(Err(error)) = disk.run_async(move || save_neighbors(&directory, &neighbors)).await {
                tracing::debug!(%error, "cannot save the names that containers share with Services");
            }
            reporter.set_or_remove(SERVICE_NAMES_VISIBLE, condition);
        }
        tokio::time::sleep(CHECK_PAUSE).await;
    }
}

fn save_neighbors(state_dir: &Path, neighbors: &Neighbors) -> std::io::Result<()> {
    if read_neighbors(state_dir) == *neighbors {
        return Ok(());
    }
    fairlead_proto::fs::write_private(&state_dir.join(NEIGHBORS_FILE), &serde_json::to_string(neighbors)?)
}
