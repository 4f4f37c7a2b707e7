//! Recognizes revisions from a history that a restore, recovery or repair has abandoned.

use super::ObjectsService;
use crate::api::status;
use tonic::Status;

impl ObjectsService {
    /// Fails with `Expired` if the history is forked and has not issued `revision`, so that the client lists again
    /// instead of waiting for it. Lower revisions of other histories are compacted, and need no check.
    pub(super) async fn reject_other_history(&self, revision: u64) -> Result<(), Status> {
        if revision == 0 {
            return Ok(());
        }
        let local = self.consensus.local_snapshot();
        if !local.state.is_forked() || local.state.revision() >= revision {
            return Ok(());
        }
        // Any revision that a member has handed out is covered by a linearizable read.
        let confirmed = self.read().await?;
        if confirmed.state.revision() >= revision {
            return Ok(());
        }
        Err(status::other_history(revision, confirmed.history.compacted()))
    }
}
