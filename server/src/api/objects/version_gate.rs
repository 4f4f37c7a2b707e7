//! Holds writes until a new cluster is initialized, and keeps those that need a newer machine version out of the log.
//!
//! The state machine rejects the latter too, but a member with an older binary does not know that it should. It might
//! store a Service with a newer annotation that the other members reject, and their states would diverge.

use crate::api::objects::ObjectsService;
use crate::api::status;
use crate::machine::version::required_version;
use crate::machine::{Snapshot, State, apply};
use crate::raft::ReadError;
use crate::runtime::time::stamp;
use fairlead_proto::internal::v1::{Outcome, command};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tonic::Status;

/// How long a write waits for the leader to initialize the cluster or raise the version, as it does just after a
/// cluster was created or upgraded.
const RAISE_TIMEOUT: Duration = Duration::from_secs(2);

impl ObjectsService {
    /// Returns the state machine's rejection if the cluster does not support `command` yet.
    pub(super) async fn check_machine_version(&self, command: &command::Kind) -> Result<Option<Outcome>, Status> {
        // The version never decreases, so the local state is enough to accept a command.
        if is_supported(&self.consensus.local_snapshot().state, command) {
            return Ok(None);
        }
        self.read().await?;
        if wait_for_support(self.consensus.subscribe(), command, RAISE_TIMEOUT + self.consensus.election_allowance())
            .await
        {
            return Ok(None);
        }
        let mut copy = self.read().await?.state.clone();
        if let Some(reason) = self.consensus.initialization_error() {
            return Err(status::read_failed(&ReadError::Refused(reason)));
        }
        let is_too_new = copy.machine_version() < required_version(command);
        Ok(is_too_new.then(|| apply(&mut copy, stamp(command.clone(), None)).full_outcome()))
    }
}

fn is_supported(state: &State, command: &command::Kind) -> bool {
    !state.settings().cluster_id.is_empty() && state.machine_version() >= required_version(command)
}

/// Returns whether a state that supports `command` is published in time.
async fn wait_for_support(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    command: &command::Kind,
    within: Duration,
) -> bool {
    let raised = async { snapshots.wait_for(|snapshot| is_supported(&snapshot.state, command)).await.is_ok() };
    tokio::time::timeout(within, raised).await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, event, put_with, service};
    use fairlead_proto::internal::v1::SetMachineVersion;
    use futures::poll;
    use std::pin::pin;
    use std::task::Poll;

    fn state_at(version: u32) -> Arc<Snapshot> {
        let mut world = World::new();
        world.run(command::Kind::SetMachineVersion(SetMachineVersion { version }));
        Arc::new(world.snapshot)
    }

    #[tokio::test(start_paused = true)]
    async fn write_waits_for_its_version_until_the_timeout() {
        let command = put_with(event("a").into(), None);
        let (publish, snapshots) = watch::channel(state_at(1));
        let started = tokio::time::Instant::now();
        assert!(!wait_for_support(snapshots.clone(), &command, RAISE_TIMEOUT).await);
        assert!(started.elapsed() >= RAISE_TIMEOUT);
        let mut waiting = pin!(wait_for_support(snapshots, &command, RAISE_TIMEOUT));
        assert_eq!(poll!(&mut waiting), Poll::Pending);
        publish.send_replace(state_at(required_version(&command) - 1));
        assert_eq!(poll!(&mut waiting), Poll::Pending);
        publish.send_replace(state_at(required_version(&command)));
        assert_eq!(poll!(&mut waiting), Poll::Ready(true));
    }

    #[tokio::test(start_paused = true)]
    async fn write_waits_until_the_cluster_is_initialized() {
        let command = put_with(service("web").into(), None);
        let (publish, snapshots) = watch::channel(Arc::default());
        let mut waiting = pin!(wait_for_support(snapshots, &command, RAISE_TIMEOUT));
        assert_eq!(poll!(&mut waiting), Poll::Pending);
        publish.send_replace(state_at(1));
        assert_eq!(poll!(&mut waiting), Poll::Ready(true));
    }
}
