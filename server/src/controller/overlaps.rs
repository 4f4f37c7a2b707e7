//! Stores the networks of this server's own host that overlap a Service range, so that no ClusterIP is allocated in them.

use crate::machine::ranges::Cidrs;
use crate::machine::version::HOST_NETWORKS_VERSION;
use crate::machine::{Snapshot, State};
use crate::raft::Consensus;
use crate::runtime::time::stamp;
use fairlead_proto::internal::v1::{SetMemberOverlaps, command};
use fairlead_proto::model::host::normalize_overlaps;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::v1::HostNetwork;
use ipnet::IpNet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Returns the host's networks that overlap the Service ranges, given those ranges and the servers' addresses. May block.
pub type FindOverlaps = fn(&[IpNet], &[IpAddr]) -> io::Result<Vec<HostNetwork>>;

/// Interval at which the host is examined.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Pause before a failed proposal is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Longest time for which a starting server delays writes of Services.
const MAX_STARTUP_DELAY: Duration = Duration::from_secs(3);

/// Delays writes of Services on a starting server until its overlaps are stored. The default delays nothing.
#[derive(Clone, Default)]
pub struct StartupGate(Option<CancellationToken>);

impl StartupGate {
    /// Returns a gate that [`run`] opens.
    #[must_use]
    pub fn closed() -> Self {
        Self(Some(CancellationToken::new()))
    }

    /// Waits until the gate is open, for at most three seconds.
    pub async fn pass(&self) {
        if let Some(opened) = self.0.as_ref().filter(|opened| !opened.is_cancelled()) {
            // Boxed, so that it does not enlarge the future of every write.
            let _ = Box::pin(timeout(MAX_STARTUP_DELAY, opened.cancelled())).await;
        }
    }

    fn open(&self) {
        self.0.iter().for_each(CancellationToken::cancel);
    }
}

/// Keeps this member's overlaps current until cancelled.
pub async fn run(consensus: Consensus, find: FindOverlaps, gate: StartupGate, cancel: CancellationToken) {
    cancel.run_until_cancelled(monitor(&consensus, find, &gate)).await;
}

async fn monitor(consensus: &Consensus, find: FindOverlaps, gate: &StartupGate) {
    // The range is the cluster's, which may differ from this server's --service-cidr.
    let snapshot = wait_for(consensus, |state| !state.settings().cluster_id.is_empty()).await;
    let service_cidr = snapshot.state.settings().service_cidr.clone();
    drop(snapshot);
    let ranges: Vec<IpNet> = service_cidr.parse::<Cidrs>().iter().flat_map(Cidrs::iter).collect();
    let mut last_logged = Ok(Vec::new());
    loop {
        let found = find_host_overlaps(consensus, find, ranges.clone()).await;
        if found != last_logged {
            log_overlaps(&found, &service_cidr);
            last_logged.clone_from(&found);
        }
        if let Ok(overlaps) = found {
            let mut storing = pin!(store_overlaps(consensus, overlaps));
            if timeout(MAX_STARTUP_DELAY, &mut storing).await.is_err() {
                gate.open();
                storing.await;
            }
        }
        gate.open();
        sleep(CHECK_INTERVAL).await;
    }
}

async fn find_host_overlaps(
    consensus: &Consensus,
    find: FindOverlaps,
    ranges: Vec<IpNet>,
) -> Result<Vec<HostNetwork>, String> {
    let addresses = consensus.members().into_iter().flat_map(|member| [member.peer_address, member.grpc_address]);
    let servers: Vec<IpAddr> = addresses.filter_map(|text| Some(text.parse::<SocketAddr>().ok()?.ip())).collect();
    let found = spawn_blocking(move || find(&ranges, &servers)).await.map_err(|error| error.to_string())?;
    found.map(|overlaps| normalize_overlaps(&overlaps)).map_err(|error| error.to_string())
}

fn log_overlaps(found: &Result<Vec<HostNetwork>, String>, service_cidr: &str) {
    match found {
        Ok(overlaps) => {
            for HostNetwork { cidr, description, .. } in overlaps {
                tracing::warn!(
                    network = cidr,
                    description,
                    service_cidr,
                    "a network of this host overlaps the Service range"
                );
            }
        }
        Err(error) => tracing::warn!(error, "cannot compare this host's networks with the Service range"),
    }
}

/// Proposes `overlaps` until the replicated state contains them. This may wait for a leader and for a higher machine
/// version.
async fn store_overlaps(consensus: &Consensus, overlaps: Vec<HostNetwork>) {
    let id = consensus.status().id;
    let is_stored = |state: &State| state.member(id).map_or(overlaps.is_empty(), |member| member.overlaps == overlaps);
    while !is_stored(&consensus.local_snapshot().state) {
        wait_for(consensus, |state| state.machine_version() >= HOST_NETWORKS_VERSION && state.member(id).is_some())
            .await;
        let command = command::Kind::SetMemberOverlaps(SetMemberOverlaps { id, overlaps: overlaps.clone() });
        match consensus.propose(stamp(command, None)).await.map(|outcome| outcome.rejection) {
            Ok(None) => return,
            Ok(Some(rejection)) => tracing::debug!(rejection = rejection.message, "this host's overlaps were rejected"),
            Err(error) => tracing::debug!(%error, "this host's overlaps were not committed; retrying"),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Returns the first local snapshot that satisfies `predicate`. Use it instead of [`Consensus::local_snapshot`], which
/// can still return the one before.
///
/// Never returns if Raft stops first: another task reports that and stops the server.
async fn wait_for(consensus: &Consensus, predicate: impl Fn(&State) -> bool) -> Arc<Snapshot> {
    let found = consensus.subscribe().wait_for(|snapshot| predicate(&snapshot.state)).await.map(|found| found.clone());
    match found {
        Ok(snapshot) => snapshot,
        Err(_) => std::future::pending().await,
    }
}
