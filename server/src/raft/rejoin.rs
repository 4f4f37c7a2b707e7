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
use crate::storage::{EndOfReturn, Storage, codec};
use fairlead_proto::internal::v1::{RecallRequest, RecallResponse};
use futures::StreamExt as _;
use openraft::storage::RaftLogStorage as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Timeout for a `Recall` request, which returns a peer's vote and whether it knows this member.
const RECALL_WITHIN: Duration = Duration::from_secs(1);
/// Delay between rounds of peer queries.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// Number of query rounds between warnings in the log.
const SAY_AGAIN: u32 = 25;

/// Detects whether a member with empty storage has lost its data. If so, durably marks it as rejoining and saves its
/// peers' highest vote. Waits until enough peers respond.
///
/// # Errors
/// Fails if a storage write fails, or if the voters no longer match `--initial-cluster`.
pub(super) async fn prepare(
    storage: &mut Storage,
    peers: &Arc<Peers>,
    config: &ConsensusConfig,
) -> Result<(), StartError> {
    if !storage.pristine {
        return Ok(());
    }
    if !storage.returning && is_new(peers, config.initial_cluster.len()).await {
        return Ok(());
    }
    let founders: BTreeSet<u64> = peers.members().keys().copied().collect();
    if ask(peers).await.iter().any(|(_, answer)| is_other(answer, &founders)) {
        return Err(StartError::Founding(format!(
            "this member lost its data and cannot rejoin safely, because the voters no longer match \
                 --initial-cluster; remove it (`fairlead member remove {}`) and start it with --join",
            config.name
        )));
    }
    let failed = |error: std::io::Error| StartError::Raft(error.to_string());
    storage.set_returning().await.map_err(failed)?;
    // Wait out any election in which this member voted before it lost its data.
    tokio::time::sleep(Duration::from_millis(config.election_ms.1 * 2)).await;
    let vote = highest_vote(peers, config.initial_cluster.len()).await;
    if let Some(vote) = vote {
        storage.log.save_vote(&vote).await.map_err(failed)?;
    }
    Ok(())
}

/// Returns whether a peer reports a voter set that differs from the initial members.
fn is_other(answer: &RecallResponse, founders: &BTreeSet<u64>) -> bool {
    !answer.voters.is_empty() && answer.voters.iter().copied().collect::<BTreeSet<u64>>() != *founders
}

/// Returns whether this member, whose storage is empty, is starting for the first time.
///
/// Waits until a peer recognizes it or a majority, counting itself, does not. Fewer responses are not enough, because
/// an unreachable peer may hold entries that this member acknowledged.
async fn is_new(peers: &Arc<Peers>, members: usize) -> bool {
    let quorum = members / 2 + 1;
    for round in 0_u32.. {
        let answers = ask(peers).await;
        if answers.iter().any(|(_, answer)| answer.known) {
            return false;
        }
        if answers.len() + 1 >= quorum {
            break;
        }
        if round % SAY_AGAIN == SAY_AGAIN - 1 {
            tracing::warn!(
                "the data directory is empty; waiting for {} of the other members to confirm whether this \
                     member is new or lost its data ({} responded); check that they are running with the same \
                     --initial-cluster",
                quorum - 1,
                answers.len()
            );
        }
        tokio::time::sleep(ASK_AGAIN).await;
    }
    true
}

/// Returns the highest vote among enough peers to intersect every quorum that includes this member.
async fn highest_vote(peers: &Arc<Peers>, members: usize) -> Option<Vote> {
    let quorum = members / 2 + 1;
    let enough = members - quorum + 1;
    let mut votes = BTreeMap::new();
    for round in 0_u32.. {
        for (id, answer) in ask(peers).await {
            if !answer.returning {
                votes.insert(id, answer.vote.as_ref().map(codec::to_vote));
            }
        }
        if votes.len() >= enough {
            break;
        }
        if round % SAY_AGAIN == 0 {
            tracing::warn!(
                "this member is known to the cluster but its data directory is empty; waiting for {enough} of \
                     the other members before recovering its data ({} responded)",
                votes.len()
            );
        }
        tokio::time::sleep(ASK_AGAIN).await;
    }
    let votes = votes.into_values().flatten();
    votes.reduce(|one, other| if other > one { other } else { one })
}

/// Sends a `Recall` request to every other member and returns the successful responses.
pub(super) async fn ask(peers: &Arc<Peers>) -> Vec<(u64, RecallResponse)> {
    let one = |id: u64| {
        let peers = peers.clone();
        async move {
            let header = Some(peers.header(id));
            let mut peer = peers.client(id)?;
            let answer = peer.recall(RecallRequest { header });
            let answer = tokio::time::timeout(RECALL_WITHIN, answer).await.ok()?;
            let answer = answer.inspect_err(|status| peers.heed(status));
            Some((id, answer.ok()?.into_inner()))
        }
    };
    let answers = futures::stream::iter(peers.others()).map(one).buffer_unordered(8);
    answers.filter_map(std::future::ready).collect().await
}

impl Consensus {
    /// Waits until this member holds everything that was committed when it returned, then lets it vote again.
    pub(super) async fn come_back(self, ended: EndOfReturn) {
        tracing::warn!("this member lost its data; it will not vote until it has caught up with its peers");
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
        if let Err(error) = ended.note().await {
            tracing::error!(%error, "failed to clear the rejoin marker");
            return;
        }
        self.inner.returning.store(false, Ordering::Release);
        self.may_elect();
        tracing::info!("this member has caught up and can vote again");
    }
}
