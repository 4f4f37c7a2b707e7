//! Starts watches, and ends them when the caller loses read access.

pub mod events;
pub mod stream;

use crate::api::authz::{self, Verb};
use crate::api::history;
use crate::api::list::Selection;
use crate::api::objects::{ObjectsService, place};
use crate::api::status::{self, unlisted};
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
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Completes with the authorization error once `identity` may no longer read `watched`.
pub(crate) async fn lost(consensus: Consensus, who: Identity, watched: Key) -> Status {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        if let Err(refused) = authz::may_with(&consensus.local().state, &who, (Verb::Read, &watched)) {
            return refused;
        }
    }
}

impl ObjectsService {
    /// Creates a watcher for `identity`, and a future that completes when the caller loses read access.
    pub(super) async fn watch_for<T>(
        &self,
        who: &Identity,
        request: WatchRequest,
        to: T,
    ) -> Result<(Watcher<Selection, T>, BoxFuture<'static, Status>), Status> {
        self.may(
            who,
            (Verb::Read, &Key::new(request.kind(), place(request.kind(), &request.namespace), &request.name)),
        )?;
        let selectors = (request.label_selector.as_str(), request.field_selector.as_str());
        let mut selection = Selection::parse(request.kind(), &request.namespace, selectors).map_err(unlisted)?;
        selection.name.clone_from(&request.name);
        let from = (request.from_revision > 0).then_some(request.from_revision);
        match from {
            // The initial state is linearizable, so a watcher sees its own earlier writes.
            None if mutant::is_on(Mutant::StaleWatchStart) => {}
            None => drop(self.read().await?),
            Some(revision) if self.consensus.local().state.revision() < revision => {
                self.reached(revision).await?;
            }
            Some(revision) => {
                if let Err(compacted) = self.consensus.local().history.after(revision) {
                    return Err(status::compacted(revision, compacted.oldest));
                }
            }
        }
        selection.since = history::since(&self.consensus.local(), who, &request.namespace);
        let watched = Key::new(request.kind(), place(request.kind(), &request.namespace), &selection.name);
        let lost = lost(self.consensus.clone(), who.clone(), watched);
        Ok((Watcher { lens: selection, from, to }, Box::pin(lost)))
    }
}
