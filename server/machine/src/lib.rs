//! The replicated state machine: the cluster [`State`] and [`apply`], the pure function that changes it.
//!
//! Invariants, which the tests check against randomly generated command sequences:
//! - [`apply`] is total and deterministic. It uses no clock, randomness, IO or unordered map, and it can reject an
//!   entry but cannot fail. Two servers that applied the same entries have the same digest.
//! - Revisions have no gaps. An entry that changes k objects takes k consecutive revisions, with each cause before its
//!   effects.
//! - The pools match the Services. Every ClusterIP and NodePort in use has exactly one owner, and no others are
//!   allocated.
//! - The Endpoints of a Service with a selector equal [`derive::derive`] of its pods and nodes. The Endpoints of every
//!   Service end with the endpoints from its EndpointSlices (see [`slices`]).
//! - `from_records(records(s)) == s`, with the same digest.

pub mod access;
pub mod allocate;
mod chunked_queue;
mod conflicts;
mod dedupe;
mod delete;
pub mod derive;
mod families;
pub mod history;
pub mod hosts;
pub mod members;
mod nodes;
mod outcome;
mod packed;
mod put;
pub mod ranges;
mod readdress;
mod records;
pub mod reservations;
mod service;
pub mod slices;
mod state;
mod transaction;
pub mod version;

mod compat;
#[cfg(any(test, feature = "fixtures"))]
#[allow(missing_docs, clippy::expect_used, clippy::new_without_default, clippy::panic, clippy::unwrap_used)]
pub mod fixtures;
#[cfg(test)]
mod tests;

pub use conflicts::{ADDRESS_CONFLICT, CIDR_CONFLICT, IPV6_CONFLICT};
pub use delete::check_delete_preconditions;
pub use outcome::modified;
pub use packed::{Packed, StoredObject, is_stored_decoded};
use records::SnapshotLoader;
pub use records::{DecodeError, FORMAT_VERSION};
pub use service::is_headless;
pub use state::{Settings, State};
pub use version::MACHINE_VERSION;

use crate::history::History;
use fairlead_proto::internal::v1::{
    Entry, InitCluster, Outcome, Rejection, StateMeta, StateRecord, StoredEvent, command, state_record,
};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Kind, Namespace, NamespaceStatus, ObjectMeta, WriteEffect};
use fairlead_proto::wire::begin_field;
use prost::Message as _;
use std::collections::BTreeSet;
use std::sync::Arc;
use transaction::Transaction;

#[doc(hidden)]
pub use crate::compat::*;

/// Namespaces that every cluster has and that cannot be deleted.
pub const BUILTIN_NAMESPACES: [&str; 2] = ["default", "kube-system"];

/// One change that a log entry made to one object. Each change has its own revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The cluster revision after this change.
    pub revision: u64,
    /// The entry's timestamp, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The key of the changed object.
    pub key: Key,
    /// The object before the change, or `None` if it was created.
    pub old: Option<ObjectRef>,
    /// The object after the change, or `None` if it was deleted.
    pub new: Option<ObjectRef>,
    /// The identity that requested the change. Empty if the servers made it themselves.
    pub by: Arc<str>,
    /// The encoded forms of `old` and `new`.
    pub encoded: Encoded,
}

/// Protobuf field tags of the [`StateRecord`] variants.
const META_RECORD_TAG: u32 = 1;
const OBJECT_RECORD_TAG: u32 = 2;
const EVENT_RECORD_TAG: u32 = 3;
/// Protobuf field tags of `old`, `new` and `by` in [`StoredEvent`].
const OLD_TAG: u32 = 3;
const NEW_TAG: u32 = 4;
const BY_TAG: u32 = 5;

impl Change {
    /// Converts the change to a complete [`StoredEvent`], as used in snapshots.
    #[must_use]
    pub fn to_stored(&self) -> StoredEvent {
        StoredEvent {
            revision: self.revision,
            at_ms: self.at_ms,
            old: self.old.as_deref().cloned(),
            new: self.new.as_deref().cloned(),
            by: self.by.to_string(),
            new_follows: false,
        }
    }

    /// Encodes the change as a [`StoredEvent`] for the member's local storage.
    ///
    /// Every member writes every change, so an update omits the new object to save work. It can be recovered from the
    /// object's next event or from the current state.
    #[must_use]
    pub fn encode_stored(&self) -> Vec<u8> {
        let Encoded { old, new } = &self.encoded;
        let header = StoredEvent { revision: self.revision, at_ms: self.at_ms, ..StoredEvent::default() };
        if old.is_some() && new.is_some() {
            return encode_event(&StoredEvent { new_follows: true, ..header }, &self.by, old, &None);
        }
        encode_event(&header, &self.by, old, new)
    }
}

/// Encodes a [`StoredEvent`] from its scalar fields, its author and the already encoded old and new objects.
pub(crate) fn encode_event(header: &StoredEvent, by: &str, old: &Option<Packed>, new: &Option<Packed>) -> Vec<u8> {
    let length = |packed: &Option<Packed>| packed.as_ref().map_or(0, |packed| packed.bytes().len());
    let mut bytes = Vec::with_capacity(length(old) + length(new) + by.len() + 40);
    // Encoding into a `Vec` cannot fail.
    let _ = header.encode(&mut bytes);
    for (tag, object) in [(OLD_TAG, old), (NEW_TAG, new)] {
        if let Some(object) = object {
            append_field(tag, object.bytes(), &mut bytes);
        }
    }
    if !by.is_empty() {
        append_field(BY_TAG, by.as_bytes(), &mut bytes);
    }
    bytes
}

fn append_field(tag: u32, message: &[u8], buffer: &mut Vec<u8>) {
    begin_field(tag, message.len(), buffer);
    buffer.extend_from_slice(message);
}

/// The encoded old and new object of a [`Change`].
///
/// Each is encoded once and shared by the digest, storage, the history and watchers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Encoded {
    /// The object before the change, or `None` if it was created.
    pub old: Option<Packed>,
    /// The object after the change, or `None` if it was deleted.
    pub new: Option<Packed>,
}

/// Keys of the non-object records that an entry wrote or removed.
///
/// Look each key up in the state; a missing record was removed. The meta record ([`Snapshot::meta`]) is not listed
/// because every entry changes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TouchedRecords {
    /// Nodes whose lease changed. See [`State::lease`].
    pub leases: BTreeSet<String>,
    /// Clients whose session header changed. See [`State::session`].
    pub sessions: BTreeSet<String>,
    /// Cached outcomes that changed, by client and sequence number. See [`State::session_write`].
    pub session_writes: BTreeSet<(String, u64)>,
    /// Keys of the access records that changed. See [`State::access`].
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

/// A [`State`] together with its [`History`].
///
/// Published snapshots are immutable and shared as `Arc<Snapshot>`. Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// The cluster state.
    pub state: State,
    /// The recent changes, up to `state.revision()`.
    pub history: History,
}

impl Snapshot {
    /// Applies an entry to the state and appends its changes to the history.
    pub fn apply(&mut self, entry: Entry) -> Applied {
        let applied = apply(&mut self.state, entry);
        for change in &applied.changes {
            self.history.push(change);
        }
        applied
    }

    /// Returns the meta record, including the history's compaction revision.
    #[must_use]
    pub fn meta(&self) -> StateMeta {
        StateMeta { compacted: self.history.compacted(), ..self.state.meta() }
    }

    /// Returns all records in the order of a Raft snapshot: the meta record, the rest of the state, then the events.
    pub fn records(&self) -> impl Iterator<Item = StateRecord> + '_ {
        let meta = StateRecord { kind: Some(state_record::Kind::Meta(self.meta())) };
        let state = self.state.records().skip(1);
        let events = self.history.records().map(|event| StateRecord { kind: Some(state_record::Kind::Event(event)) });
        std::iter::once(meta).chain(state).chain(events)
    }

    /// Like [`Self::records`], but returns each record encoded. Objects that are stored encoded are not decoded.
    pub fn encoded_records(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let record = |tag, message: &[u8]| {
            let mut bytes = Vec::with_capacity(message.len() + 8);
            append_field(tag, message, &mut bytes);
            bytes
        };
        let meta = record(META_RECORD_TAG, &self.meta().encode_to_vec());
        let objects = self.state.encoded_objects().map(move |object| record(OBJECT_RECORD_TAG, object.bytes()));
        let others = self.state.other_records().map(|record| record.encode_to_vec());
        let events = self.history.encoded().map(move |event| record(EVENT_RECORD_TAG, &event));
        std::iter::once(meta).chain(objects).chain(others).chain(events)
    }

    /// Restores a snapshot from its records.
    ///
    /// Events must be in revision order; other records may be in any order. Memory use is lowest if the meta record
    /// comes first and the events last.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the records do not form a complete, consistent snapshot.
    pub fn from_records(records: impl IntoIterator<Item = StateRecord>) -> Result<Self, DecodeError> {
        let mut records = records.into_iter().map(|record| record.kind.ok_or(DecodeError::UnknownRecord));
        let mut before_meta = Vec::new();
        let mut loader = loop {
            match records.next().ok_or(DecodeError::NoMeta)?? {
                state_record::Kind::Meta(meta) => break SnapshotLoader::new(&meta)?,
                other => before_meta.push(other),
            }
        };
        for record in before_meta.into_iter().map(Ok).chain(records) {
            loader.add(record?)?;
        }
        loader.finish()
    }
}

/// Applies one log entry to `state`.
///
/// This never fails. A command that cannot be executed yields an outcome with a rejection, and changes only the entry
/// count and the clock.
pub fn apply(state: &mut State, entry: Entry) -> Applied {
    let Entry { at_ms, request_id, by, command, .. } = entry;
    state.count_entry(at_ms);
    if let Some((outcome, object)) = dedupe::check_request_id(state, request_id.as_ref()) {
        return Applied { outcome, object, ..Applied::default() };
    }
    let command = command.and_then(|command| command.kind);
    // Keep a copy for rollback. Cloning is cheap, but makes later writes copy the tree nodes that they change. A Put
    // needs no copy because it is rejected before it writes anything.
    let before = (!matches!(command, Some(command::Kind::Put(_)))).then(|| state.clone());
    let used_host_ips = state.rules().host_ips;
    let mut txn = Transaction::new(state);
    let mut applied = match execute(&mut txn, command) {
        Ok(result) => {
            if txn.state.rules().host_ips != used_host_ips {
                txn.mark_pods_at_host_ips();
            }
            txn.reconcile();
            let applied = txn.finish(&by.into());
            Applied { outcome: result.to_outcome(state.revision()), object: result.object, ..applied }
        }
        Err(rejection) => {
            debug_assert!(before.is_some() || txn.is_empty(), "a put wrote before it was rejected");
            if let Some(before) = before {
                *state = before;
            }
            Applied { outcome: outcome::rejected(state.revision(), rejection), ..Applied::default() }
        }
    };
    dedupe::cache_outcome(state, request_id.as_ref(), &applied.outcome, &mut applied.touched);
    applied
}

/// The result of a successful command, from which the [`Outcome`] is built.
#[derive(Clone, Debug, Default)]
struct CommandResult {
    effect: WriteEffect,
    key: Option<Key>,
    object: Option<ObjectRef>,
}

impl CommandResult {
    fn effect(effect: WriteEffect) -> Self {
        Self { effect, ..Self::default() }
    }

    fn object(effect: WriteEffect, object: ObjectRef) -> Self {
        Self { effect, key: Some(object.key()), object: Some(object) }
    }

    /// Returns the effect `Configured` if `changed` is true, and `Unchanged` otherwise.
    fn configured(changed: bool) -> Self {
        Self::effect(if changed { WriteEffect::Configured } else { WriteEffect::Unchanged })
    }

    fn to_outcome(&self, revision: u64) -> Outcome {
        let key = self.key.as_ref().map(Key::to_wire);
        Outcome { revision, effect: self.effect as i32, key, ..Outcome::default() }
    }
}

fn execute(txn: &mut Transaction<'_>, command: Option<command::Kind>) -> Result<CommandResult, Rejection> {
    let (active_version, required_version) =
        (txn.state.machine_version(), command.as_ref().map_or(1, version::required_version));
    if required_version > active_version {
        let message = format!(
            "this request requires machine version {required_version}, but the cluster is at version {active_version}; \
                 upgrade fairlead on every member, and the version is raised automatically"
        );
        return Err(outcome::unsupported(&message));
    }
    let Some(command) = command else {
        return Err(outcome::unsupported("the command is empty or requires a newer version of fairlead"));
    };
    match command {
        command::Kind::Put(put) => put::put(txn, put),
        command::Kind::Delete(delete) => delete::delete(txn, &delete),
        command::Kind::ReportPods(report) => nodes::report_pods(txn, &report),
        command::Kind::ReportHost(report) => hosts::report_host(txn, &report),
        command::Kind::NodeUp(node_up) => nodes::node_up(txn, &node_up),
        command::Kind::ExpireNode(expire) => Ok(nodes::expire_node(txn, &expire)),
        command::Kind::SetMember(set) => members::set(txn, &set),
        command::Kind::RemoveMember(remove) => members::remove(txn, &remove),
        command::Kind::SetDrained(set) => members::set_drained(txn, &set),
        command::Kind::SetMemberOverlaps(set) => members::set_overlaps(txn, &set),
        command::Kind::SetMachineVersion(set) => {
            Ok(CommandResult::configured(txn.state.raise_machine_version(set.version)))
        }
        command::Kind::InitCluster(init) => init_cluster(txn, &init),
        command::Kind::PutAccess(put) => access::put(txn, &put),
        command::Kind::DeleteAccess(delete) => access::delete(txn, &delete),
        command::Kind::UseToken(use_token) => access::use_token(txn, &use_token),
    }
}

/// Initializes the cluster. Only the first successful call has an effect: the cluster ID and ranges never change.
fn init_cluster(txn: &mut Transaction<'_>, init: &InitCluster) -> Result<CommandResult, Rejection> {
    if !txn.state.settings().cluster_id.is_empty() {
        return Ok(CommandResult::effect(WriteEffect::Unchanged));
    }
    txn.state.init(init).map_err(|causes| outcome::invalid_command(&causes))?;
    for (index, name) in BUILTIN_NAMESPACES.iter().enumerate() {
        if txn.state.has(&Key::new(Kind::Namespace, "", *name)) {
            continue;
        }
        let metadata = ObjectMeta {
            name: (*name).to_owned(),
            uid: init.uids.get(index).cloned().unwrap_or_default(),
            creation_timestamp: txn.now(),
            ..ObjectMeta::default()
        };
        let status = NamespaceStatus { phase: "Active".to_owned() };
        txn.write(Namespace { metadata: Some(metadata), status: Some(status), extra_json: String::new() }.into());
    }
    Ok(CommandResult::effect(WriteEffect::Created))
}
