//! Rejoining after data loss: an initial member starts with an empty data directory although the cluster knows it.
//!
//! An empty directory alone does not distinguish that case from a first start. The member is new only if a majority,
//! counting itself, does not know it. It polls its peers until that is settled, however long it takes.
//!
//! A rejoining member has lost its votes and acknowledgements, and either may have completed a quorum. Before it starts
//! Raft, it therefore queries enough peers to intersect every such quorum and adopts their highest vote, so that no
//! older leader can count on it. It then replicates like any follower, but neither votes nor campaigns until it holds
//! everything that was committed when it returned. Until then the cluster runs without its vote.

use crate::raft::peers::Peers;
use crate::raft::start::StartError;
use crate::raft::{Consensus, ConsensusConfig};
use crate::storage::raft_types::Vote;
use crate::storage::{RejoinMarker, Storage, codec};
use fairlead_proto::internal::v1::{RecallRequest, RecallResponse};
use futures::StreamExt as _;
use openraft::storage::RaftLogStorage as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Timeout for a `Recall` request, which returns a peer's vote and whether it knows this member.
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between rounds of peer queries.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Number of query rounds between warnings in the log.
const ROUNDS_PER_WARNING: u32 = 25;

/// Detects whether a member with empty storage has lost its data. If so, durably marks it as rejoining and saves its
/// peers' highest vote. Waits until enough peers respond.
///
/// # Errors
/// Fails if a storage write fails, or if the voters no longer match `--initial-cluster`.
pub(in crate::raft) async fn prepare(
    storage: &mut Storage,
    peers: &Arc<Peers>,
    config: &ConsensusConfig,
) -> Result<(), StartError> {
    if !storage.pristine {
        return Ok(());
    }
    if !storage.returning && is_new_member(peers, config.initial_cluster.len()).await {
        return Ok(());
    }
    let initial_members: BTreeSet<u64> = peers.members().keys().copied().collect();
    if query_peers(peers).await.iter().any(|(_, response)| has_different_voters(response, &initial_members)) {
        return Err(StartError::Founding(format!(
            "this member lost its data and cannot rejoin safely, because the voters no longer match \
                 --initial-cluster; move everything out of its data directory, then {}",
            replacement_advice(&config.name)
        )));
    }
    let to_start_error = |error: std::io::Error| StartError::Raft(error.to_string());
    storage.mark_rejoining().await.map_err(to_start_error)?;
    // Wait out any election in which this member voted before it lost its data.
    tokio::time::sleep(Duration::from_millis(config.election_ms.1 * 2)).await;
    let vote = highest_vote(peers, config.initial_cluster.len()).await;
    if let Some(vote) = vote {
        storage.log.save_vote(&vote).await.map_err(to_start_error)?;
    }
    Ok(())
}

/// Says how a member with an empty data directory returns to a cluster, whatever that has been through.
pub(in crate::raft) fn replacement_advice(name: &str) -> String {
    format!("run `fairlead member remove {name}` and start this server with --join and a new join token")
}

/// Returns whether a peer reports a voter set that differs from the initial members.
fn has_different_voters(response: &RecallResponse, initial_members: &BTreeSet<u64>) -> bool {
    !response.voters.is_empty() && response.voters.iter().copied().collect::<BTreeSet<u64>>() != *initial_members
}

/// Returns whether this member, whose storage is empty, is starting for the first time.
///
/// Waits until a peer recognizes it or a majority, counting itself, does not. Fewer responses are not enough, because
/// an unreachable peer may hold entries that this member acknowledged.
async fn is_new_member(peers: &Arc<Peers>, member_count: usize) -> bool {
    let quorum = member_count / 2 + 1;
    for round in 0_u32.. {
        let responses = query_peers(peers).await;
        if responses.iter().any(|(_, response)| response.known) {
            return false;
        }
        if responses.len() + 1 >= quorum {
            break;
        }
        if round % ROUNDS_PER_WARNING == ROUNDS_PER_WARNING - 1 {
            tracing::warn!(
                "the data directory is empty; waiting for {} of the other members to confirm whether this \
                     member is new or lost its data ({} responded); check that they are running with the same \
                     --initial-cluster; if the cluster was restored or recovered without this member, remove the \
                     member, move everything out of its data directory, and start it with --join",
                quorum - 1,
                responses.len()
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    true
}

/// Returns the highest vote among enough peers to intersect every quorum that includes this member.
async fn highest_vote(peers: &Arc<Peers>, member_count: usize) -> Option<Vote> {
    let quorum = member_count / 2 + 1;
    let required = member_count - quorum + 1;
    let mut votes = BTreeMap::new();
    for round in 0_u32.. {
        for (id, response) in query_peers(peers).await {
            if !response.returning {
                votes.insert(id, response.vote.as_ref().map(codec::decode_vote));
            }
        }
        if votes.len() >= required {
            break;
        }
        if round % ROUNDS_PER_WARNING == 0 {
            tracing::warn!(
                "this member is known to the cluster but its data directory is empty; waiting for {required} of \
                     the other members before recovering its data ({} responded)",
                votes.len()
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    let votes = votes.into_values().flatten();
    votes.reduce(|highest, vote| if vote > highest { vote } else { highest })
}

/// Sends a `Recall` request to every other member and returns the successful responses.
pub(in crate::raft) async fn query_peers(peers: &Arc<Peers>) -> Vec<(u64, RecallResponse)> {
    let query = |id: u64| {
        let peers = peers.clone();
        async move {
            let header = Some(peers.header(id));
            let mut peer = peers.client(id)?;
            let response = peer.recall(RecallRequest { header });
            let response = tokio::time::timeout(RECALL_TIMEOUT, response).await.ok()?;
            let response = response.inspect_err(|status| peers.detect_removal(status));
            Some((id, response.ok()?.into_inner()))
        }
    };
    let responses = futures::stream::iter(peers.other_ids()).map(query).buffer_unordered(8);
    responses.filter_map(std::future::ready).collect().await
}

impl Consensus {
    /// Waits until this member holds everything that was committed when it returned, then lets it vote again.
    pub(in crate::raft) async fn finish_rejoin(self, marker: RejoinMarker) {
        tracing::warn!(
            "this member lost some or all of its data; it will not vote until it has caught up with its peers"
        );
        let cancel = self.inner.cancel.clone();
        loop {
            let read = tokio::select! {
                () = cancel.cancelled() => return,
                read = self.read() => read,
            };
            match read {
                Ok(_) => break,
                Err(error) => {
                    tracing::warn!(%error, "still waiting to catch up with peers")
                }
            }
        }
        // A write failure is a storage failure, which stops the member. Until then it remains unable to vote.
        if let Err(error) = marker.clear().await {
            tracing::error!(%error, "failed to clear the rejoin marker");
            return;
        }
        self.inner.rejoining.store(false, Ordering::Release);
        self.update_election_eligibility();
        tracing::info!("this member has caught up and can vote again");
    }
}
