//! What only Fairlead's own crates need. It is not offered to other programs, and can change in any release.

use crate::State;
use crate::derive::selects;
use crate::history::{ChangedObjects, History};
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, Pod};

pub use crate::access_commands::users::{is_news, user_certificates};
pub use crate::history::entries::{HistoryEntry, entries_after};
pub use crate::outside_machines::{STANDS_BY, is_outside_machine};

/// The machine version from which users' certificates are recorded, and a user can be deleted.
pub const USERS_VERSION: u32 = crate::version::USERS_VERSION;
/// The machine version from which a Node gets [`DRAINED_BY_ITSELF`].
pub const OWN_DRAIN_VERSION: u32 = crate::version::OWN_DRAIN_VERSION;
/// The annotation of a Node that has begun its drain itself, and may therefore end it. A user who removes it takes the
/// drain over.
pub const DRAINED_BY_ITSELF: &str = "node.fairlead.io/drained-by-itself";
/// The annotation of a drained Node that says when the drain began, in RFC 3339 format.
pub const DRAINED_SINCE: &str = "node.fairlead.io/drained-since";

/// Returns the objects that changed after `revision`, or `None` if `history` does not cover it. Changes that
/// `is_relevant` rejects are left out without being decoded. `history` must end at `state`.
///
/// The previous value of an object is the one before its first relevant change.
#[must_use]
pub fn relevant_changes_since<'a>(
    state: &'a State,
    history: &'a History,
    revision: u64,
    is_relevant: fn(&HistoryEntry<'_>) -> bool,
) -> Option<ChangedObjects<'a>> {
    if revision > state.revision() {
        return None;
    }
    let entries = entries_after(history, revision).ok()?;
    Some(ChangedObjects::from_entries(state, entries.filter(is_relevant)))
}

/// Returns the Services that select `pod`.
#[must_use]
pub fn services_of(state: &State, pod: &Pod) -> Vec<Key> {
    let namespace = pod.metadata.as_ref().map_or("", |metadata| metadata.namespace.as_str());
    let candidates = state.services_selecting(pod).into_iter().map(|name| Key::new(Kind::Service, namespace, name));
    let selects_pod = |key: &Key| {
        let object = state.get(key);
        object.as_ref().and_then(|object| object.as_service()).is_some_and(|service| selects(service, pod))
    };
    candidates.filter(selects_pod).collect()
}
