//! The result of applying one log entry.

use crate::change::Change;
use crate::packed::Packed;
use fairlead_proto::internal::v1::Outcome;
use fairlead_proto::model::ObjectRef;
use prost::Message as _;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Keys of the non-object records that an entry wrote or removed.
///
/// Look each key up in the state; a missing record was removed. The meta record ([`crate::Snapshot::meta`]) is not
/// listed because every entry changes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TouchedRecords {
    /// Nodes whose lease changed. See [`crate::State::lease`].
    pub leases: BTreeSet<String>,
    /// Clients whose session header changed. See [`crate::State::session`].
    pub sessions: BTreeSet<String>,
    /// Cached outcomes that changed, by client and sequence number. See [`crate::State::session_write`].
    pub session_writes: BTreeSet<(String, u64)>,
    /// Keys of the access records that changed. See [`crate::State::access`].
    pub access: BTreeSet<String>,
}

/// The result of applying one log entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Applied {
    /// The response for the proposer, without the object. See [`Self::full_outcome`].
    pub outcome: Outcome,
    /// The object that the command addressed. It is separate from `outcome` so that members that send no response do
    /// not have to copy it.
    pub object: Option<ObjectRef>,
    /// The object changes, in revision order.
    pub changes: Vec<Arc<Change>>,
    /// The non-object records that changed.
    pub touched: TouchedRecords,
}

impl Applied {
    /// Completes the changes that are partial.
    pub(crate) fn into_complete(self) -> Self {
        Self { changes: self.changes.into_iter().map(Change::into_complete).collect(), ..self }
    }

    /// Returns the response for the proposer, including the encoded object.
    #[must_use]
    pub fn full_outcome(&self) -> Outcome {
        let Some(object) = &self.object else { return self.outcome.clone() };
        let is_written = |change: &&Arc<Change>| change.new.as_ref().is_some_and(|new| Arc::ptr_eq(new, object));
        let written = self.changes.iter().find(is_written).and_then(|change| change.encoded.new.as_ref());
        let object = written.map_or_else(|| object.encode_to_vec().into(), Packed::to_shared_bytes);
        Outcome { object, ..self.outcome.clone() }
    }
}
