//! Finds a server with a quorum by asking all at once, so that a host that is off costs no timeout.

use crate::client::connect::{ServerPool, cluster_client};
use crate::client::failure::Failure;
use crate::client::retry::Attempt;
use fairlead_proto::v1::{StatusRequest, StatusResponse, WaitProgrammedRequest, WaitProgrammedResponse};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the servers have to confirm a read before they are also asked whom they reach.
const HEAD_START: Duration = Duration::from_millis(100);
/// How long a server has for its status. It waits a second for each of the members and the leader.
const STATUS_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How much longer the other servers have, once one has said that it reaches no majority.
const SECOND_OPINION_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a majority has to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of the search.
pub enum Quorum {
    /// A server has confirmed a read, and gets the next requests.
    Found(WaitProgrammedResponse),
    /// No server has. The one at `address` has given this status.
    Missing { address: String, status: Box<StatusResponse> },
}

impl ServerPool {
    /// Searches for a server with a quorum.
    ///
    /// # Errors
    /// Fails if the credentials are rejected or no server responds.
    pub async fn find_quorum(&self) -> Result<Quorum, Failure> {
        let diagnosis = async {
            sleep(HEAD_START).await;
            let Some((index, status)) = self.best_status().await else {
                // An ordinary request waits longer, and its error says why no server responds.
                return self.wait_programmed(0, Duration::ZERO).await.map(Quorum::Found);
            };
            let (index, status) = if Self::reaches_majority(&status) {
                sleep(ELECTION_TIMEOUT).await;
                self.best_status().await.unwrap_or((index, status))
            } else {
                (index, status)
            };
            let address = self.known.get(index).map(|server| server.address.clone()).unwrap_or_default();
            Ok(Quorum::Missing { address, status: Box::new(status) })
        };
        let mut confirmations: FuturesUnordered<_> = (0..self.known.count()).map(|index| self.confirm(index)).collect();
        tokio::select! {
            Some(response) = confirmations.next() => Ok(Quorum::Found(response)),
            result = diagnosis => result,
        }
    }

    /// Returns once the server at `index` has confirmed a linearizable read. `WaitProgrammed` is one that needs no role.
    async fn confirm(&self, index: usize) -> WaitProgrammedResponse {
        let call = async |channel| cluster_client(channel).wait_programmed(WaitProgrammedRequest::default()).await;
        loop {
            match self.try_server(index, Instant::now() + self.request_timeout, call).await {
                Attempt::Success(response) => {
                    self.current_index.store(index, Ordering::Relaxed);
                    return response;
                }
                // Servers write every denied request to their audit log.
                Attempt::Rejected(_) => std::future::pending().await,
                _ => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Returns the index and the status of a server that reaches a majority, or else of any that responds.
    async fn best_status(&self) -> Option<(usize, StatusResponse)> {
        let mut deadline = Instant::now() + STATUS_TIMEOUT;
        let ask = async |index, deadline| {
            let call = async |channel| cluster_client(channel).status(StatusRequest {}).await;
            (index, self.try_server(index, deadline, call).await)
        };
        let mut attempts: FuturesUnordered<_> = (0..self.known.count()).map(|index| ask(index, deadline)).collect();
        let mut best = None;
        while let Ok(Some((index, attempt))) = tokio::time::timeout_at(deadline, attempts.next()).await {
            let Attempt::Success(status) = attempt else { continue };
            if Self::reaches_majority(&status) {
                return Some((index, status));
            }
            deadline = deadline.min(Instant::now() + SECOND_OPINION_TIMEOUT);
            best.get_or_insert((index, status));
        }
        best
    }
}
