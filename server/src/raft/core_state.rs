//! Reads Raft's in-memory state from its core loop.

use crate::raft::Raft;
use crate::storage::raft_types::TypeConfig;
use openraft::RaftState;
use tokio::sync::oneshot;

/// Returns the result of `read`, or `None` if Raft has stopped.
///
/// Unlike openraft's `with_raft_state`, this logs no error when it is cancelled, as it often is while a disk is slow.
pub(super) async fn read<T: Send + 'static>(
    raft: &Raft,
    read: impl FnOnce(&RaftState<TypeConfig>) -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    raft.external_request(move |state| drop(sender.send(read(state)))).await.ok()?;
    receiver.await.ok()
}
