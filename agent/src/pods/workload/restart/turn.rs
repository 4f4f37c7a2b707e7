//! A workload's turn to restart, which the servers grant for all its Services at once.

use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::restarts_client::RestartsClient;
use fairlead_proto::v1::{TakeTurnRequest, TurnObstacle, TurnUpdate, UpdateTurnRequest};
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// A holder that has not renewed its turn for this long counts as dead. The node that waits measures it, so no clocks
/// have to agree.
const ABANDONED_AFTER: Duration = Duration::from_secs(15);
const CALL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long the end of a turn is repeated. It must arrive before another node takes the turn as abandoned.
const END_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why the servers have not decided.
pub(super) enum TurnError {
    /// No server with a quorum has answered, which may pass.
    Unreachable,
    Rejected(String),
}

impl From<Status> for TurnError {
    fn from(status: Status) -> Self {
        // Servers up to 0.5.0 deny the RPCs that they do not know, unless they run without TLS.
        let is_unknown = status.code() == Code::Unimplemented || status.message().contains("fairlead.v1.Restarts/");
        match status.code() {
            Code::Unimplemented | Code::PermissionDenied if is_unknown => {
                Self::Rejected("the servers are older than this node, and grant no turns".to_owned())
            }
            Code::PermissionDenied | Code::InvalidArgument | Code::FailedPrecondition => {
                Self::Rejected(format!("the servers grant no turn: {}", status.message()))
            }
            _ => Self::Unreachable,
        }
    }
}

/// The revision at which each Service's turn was last seen, and since when.
#[derive(Default)]
pub(super) struct Sightings(BTreeMap<String, (u64, Instant)>);

impl Sightings {
    fn note(&mut self, obstacle: &TurnObstacle) {
        if self.0.get(&obstacle.service).is_none_or(|(revision, _)| *revision != obstacle.revision) {
            self.0.insert(obstacle.service.clone(), (obstacle.revision, Instant::now()));
        }
    }

    fn abandoned(&self) -> Vec<u64> {
        let unchanged = self.0.values().filter(|(_, since)| since.elapsed() >= ABANDONED_AFTER);
        unchanged.map(|(revision, _)| *revision).collect()
    }
}

/// The turns of one workload. It has none at first.
pub(super) struct Turn {
    node: String,
    workload: String,
    channel: watch::Receiver<Option<Channel>>,
    /// The Services whose turn it has.
    services: Mutex<BTreeSet<String>>,
}

impl Turn {
    pub fn new(node: String, workload: String, channel: watch::Receiver<Option<Channel>>) -> Self {
        Self { node, workload, channel, services: Mutex::default() }
    }

    fn client(&self) -> Result<RestartsClient<Channel>, TurnError> {
        self.channel.borrow().clone().map(RestartsClient::new).ok_or(TurnError::Unreachable)
    }

    /// Asks once for the turns of the Services of `pods`. Returns what is in the way, if anything is.
    pub async fn try_take(
        &self,
        pods: &BTreeSet<NamespacedName>,
        ignore_failures: bool,
        sightings: &mut Sightings,
    ) -> Result<Option<TurnObstacle>, TurnError> {
        let request = TakeTurnRequest {
            node: self.node.clone(),
            workload: self.workload.clone(),
            pods: pods.iter().map(ToString::to_string).collect(),
            ignore_failures,
            abandoned: sightings.abandoned(),
        };
        let mut client = self.client()?;
        let response = timeout(CALL_TIMEOUT, client.take_turn(request)).await.map_err(|_| TurnError::Unreachable)??;
        let response = response.into_inner();
        self.services.locked().extend(response.services);
        Ok(response.obstacle.inspect(|obstacle| sightings.note(obstacle)))
    }

    /// Renews the turns that the workload has, for as long as it is polled.
    pub async fn keep(&self) -> std::convert::Infallible {
        loop {
            sleep(RENEW_INTERVAL).await;
            let services: Vec<String> = self.services.locked().iter().cloned().collect();
            if !services.is_empty() {
                // A failure is made up for by the next renewal.
                let _ = self.update(UpdateTurnRequest { services, ..UpdateTurnRequest::default() }).await;
            }
        }
    }

    /// Returns why the servers do not count a pod as ready, which is usually its probe's last result.
    pub async fn unready_reason(&self, pod: &NamespacedName) -> Option<String> {
        let request = UpdateTurnRequest { pods: vec![pod.to_string()], ..UpdateTurnRequest::default() };
        self.update(request).await.ok()?.into_values().find(|reason| !reason.is_empty())
    }

    /// Ends the turns. If no server confirms that, they end once other nodes find them abandoned.
    pub async fn end(&self, update: TurnUpdate, failure: &str) {
        let services: Vec<String> = self.services.locked().iter().cloned().collect();
        if services.is_empty() {
            return;
        }
        let (update, failure) = (update.into(), failure.to_owned());
        let request = UpdateTurnRequest { services, update, failure, ..UpdateTurnRequest::default() };
        let until_confirmed = async {
            while matches!(self.update(request.clone()).await, Err(TurnError::Unreachable)) {
                sleep(RETRY_DELAY).await;
            }
        };
        if timeout(END_TIMEOUT, until_confirmed).await.is_err() {
            tracing::warn!(workload = self.workload, "no server confirmed the end of the restart turn");
        }
        self.services.locked().clear();
    }

    /// Sends `request` for this workload, and returns the reasons of its pods that are not ready.
    async fn update(&self, request: UpdateTurnRequest) -> Result<BTreeMap<String, String>, TurnError> {
        let request = UpdateTurnRequest { node: self.node.clone(), workload: self.workload.clone(), ..request };
        let mut client = self.client()?;
        let response =
            timeout(CALL_TIMEOUT, client.update_turn(request)).await.map_err(|_| TurnError::Unreachable)??;
        Ok(response.into_inner().unready_pods)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn turn_is_abandoned_only_while_its_revision_stays_the_same() {
        let held_at = |revision| TurnObstacle { service: "default/shop".into(), revision, ..TurnObstacle::default() };
        let mut sightings = Sightings::default();
        for revision in [7, 7, 8, 8] {
            sightings.note(&held_at(revision));
            assert_eq!(sightings.abandoned(), [0_u64; 0]);
            sleep(ABANDONED_AFTER / 2).await;
        }
        assert_eq!(sightings.abandoned(), [8]);
    }
}
