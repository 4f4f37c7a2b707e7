//! Starts watches, and ends them when the caller loses read access or this server stops receiving changes.

mod address_events;
pub mod events;
pub(in crate::api) mod skip;
pub mod stream;

use crate::api::authz::{self, Verb};
use crate::api::history;
use crate::api::list::Selection;
use crate::api::objects::{ObjectsService, effective_namespace};
use crate::api::status::{self, list_failed};
use crate::api::watch::stream::Watcher;
use crate::pki::Identity;
use crate::raft::Consensus;
use fairlead_proto::model::Key;
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::v1::WatchRequest;
use futures::future::BoxFuture;
use std::time::Duration;
use tonic::Status;

/// How often a watcher's authorization is rechecked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Completes with the error that ends a watch: `identity` may no longer read `watched`, or this server is cut off.
pub(crate) async fn wait_for_interruption(consensus: Consensus, identity: Identity, watched: Key) -> Status {
    tokio::select! {
        biased;
        error = wait_for_access_loss(&consensus, &identity, &watched) => error,
        () = consensus.cut_off().notified() => {
            Status::unavailable("this server has lost its quorum; resume the watch on another server")
        }
    }
}

async fn wait_for_access_loss(consensus: &Consensus, identity: &Identity, watched: &Key) -> Status {
    loop {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        if let Err(error) = authz::authorize_object(&consensus.local_snapshot().state, identity, Verb::Read, watched) {
            return error;
        }
    }
}

impl ObjectsService {
    /// Creates a watcher for `identity`, and a future that completes when the watch must end.
    pub(super) async fn watch_for<T>(
        &self,
        identity: &Identity,
        request: WatchRequest,
        sink: T,
    ) -> Result<(Watcher<Selection, T>, BoxFuture<'static, Status>), Status> {
        self.authorize_audited(
            identity,
            "Watch",
            Verb::Read,
            &Key::new(request.kind(), effective_namespace(request.kind(), &request.namespace), &request.name),
        )?;
        let selectors = (request.label_selector.as_str(), request.field_selector.as_str());
        let mut selection = Selection::parse(request.kind(), &request.namespace, selectors).map_err(list_failed)?;
        selection.name.clone_from(&request.name);
        let from = (request.from_revision > 0).then_some(request.from_revision);
        match from {
            // The initial state is linearizable, so a watcher sees its own earlier writes.
            None if mutant::is_on(Mutant::StaleWatchStart) => {}
            None => drop(self.read().await?),
            Some(revision) if self.consensus.local_snapshot().state.revision() < revision => {
                self.wait_for_revision(revision).await?;
            }
            Some(revision) => {
                if let Err(compacted) = self.consensus.local_snapshot().history.after(revision) {
                    return Err(status::compacted(revision, compacted.oldest));
                }
            }
        }
        selection.since = history::hidden_through(&self.consensus.local_snapshot(), identity, &request.namespace);
        let watched =
            Key::new(request.kind(), effective_namespace(request.kind(), &request.namespace), &selection.name);
        let interrupted = wait_for_interruption(self.consensus.clone(), identity.clone(), watched);
        Ok((Watcher { lens: selection, from, to: sink }, Box::pin(interrupted)))
    }
}
