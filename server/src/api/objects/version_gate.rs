//! Keeps writes that need a newer machine version out of the log.
//!
//! The state machine rejects them too, but a member with an older binary does not know that it should. It might store a
//! Service with a newer annotation that the other members reject, and their states would diverge.

use crate::api::objects::ObjectsService;
use crate::machine::version::required_version;
use crate::machine::{State, apply};
use crate::runtime::time::stamp;
use fairlead_proto::internal::v1::{Outcome, command};
use std::time::Duration;
use tonic::Status;

/// How long a write waits for the leader to raise the version, as it does just after a cluster was created or upgraded.
const RAISE_TIMEOUT: Duration = Duration::from_secs(2);

impl ObjectsService {
    /// Returns the state machine's rejection if the cluster does not support `command` yet.
    pub(super) async fn check_machine_version(&self, command: &command::Kind) -> Result<Option<Outcome>, Status> {
        let is_supported = |state: &State| state.machine_version() >= required_version(command);
        // The version never decreases, so the local state is enough to accept a command.
        if is_supported(&self.consensus.local_snapshot().state) {
            return Ok(None);
        }
        self.read().await?;
        let mut snapshots = self.consensus.subscribe();
        let raised = async { snapshots.wait_for(|snapshot| is_supported(&snapshot.state)).await.is_ok() };
        if tokio::time::timeout(RAISE_TIMEOUT, raised).await.unwrap_or(false) {
            return Ok(None);
        }
        let mut copy = self.read().await?.state.clone();
        Ok((!is_supported(&copy)).then(|| apply(&mut copy, stamp(command.clone(), None)).full_outcome()))
    }
}
