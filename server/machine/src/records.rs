//! Converts the state to and from records, the form used in storage and in Raft snapshots.
//!
//! Invariant: `from_records(records(s))` equals `s` and has the same digest. Pools and indexes are rebuilt, not stored.

use crate::State;
use crate::history::HistoryError;
use crate::state::FORMAT_VERSION;
use crate::state::{PodLoader, SessionHeader, cluster_addresses, node_ports};
use fairlead_proto::internal::v1::{Outcome, Session, SessionWrite, StateRecord, state_record};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::mutant::{self, Mutant};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Why records do not form a valid state.
///
/// Each error means that the data is corrupt or was written by a newer binary. The server must then fail to start; it
/// must never fall back to an empty state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The meta record is missing.
    #[error("the state has no meta record")]
    NoMeta,
    /// There is more than one meta record.
    #[error("the state has more than one meta record")]
    TwoMetas,
    /// The records have a newer format than this binary supports.
    #[error(
        "the state has format version {0}, but this binary supports only up to {FORMAT_VERSION}; start the \
         version that wrote it"
    )]
    Format(u32),
    /// The cluster's settings are invalid.
    #[error("the state has invalid cluster settings: {0}")]
    Settings(String),
    /// A record has an unknown kind.
    #[error("a state record has an unknown kind")]
    UnknownRecord,
    /// An object occurs more than once.
    #[error("the state contains {0} more than once")]
    Twice(Key),
    /// An object's revision is higher than the state's.
    #[error("{0} has a higher revision than the state")]
    Future(Key),
    /// A Service holds a ClusterIP or NodePort that another Service holds or that is out of range.
    #[error("{0} has a ClusterIP or NodePort that is already allocated or out of range")]
    Taken(Key),
    /// The stored history is invalid.
    #[error(transparent)]
    History(#[from] HistoryError),
    /// The history does not end at the state's revision.
    #[error("the history ends at revision {newest}, but the state is at revision {revision}")]
    Window {
        /// The revision of the newest event.
        newest: u64,
        /// The revision of the state.
        revision: u64,
    },
}

impl State {
    /// Returns all records of the state, starting with the meta record. For the events, see `History::records`.
    pub fn records(&self) -> impl Iterator<Item = StateRecord> + '_ {
        let meta = std::iter::once(state_record::Kind::Meta(self.meta()));
        let objects = self.objects().map(|object| state_record::Kind::Object(Arc::unwrap_or_clone(object)));
        meta.chain(objects).map(|kind| StateRecord { kind: Some(kind) }).chain(self.other_records())
    }

    /// Returns the lease, session and access records.
    pub(super) fn other_records(&self) -> impl Iterator<Item = StateRecord> + '_ {
        let leases = self.leases().map(state_record::Kind::Lease);
        let sessions = self
            .sessions()
            .map(|(client, header)| state_record::Kind::Session(self.session_with_writes(client, *header)));
        let access = self.access("").map(|(_, record)| state_record::Kind::Access((**record).clone()));
        leases.chain(sessions).chain(access).map(|kind| StateRecord { kind: Some(kind) })
    }

    pub(super) fn load_object(&mut self, object: ObjectRef, pods: &mut PodLoader) -> Result<(), DecodeError> {
        let key = object.key();
        if object.kind.is_none() {
            return Err(DecodeError::UnknownRecord);
        }
        if object.metadata().revision > self.revision() {
            return Err(DecodeError::Future(key));
        }
        if object.as_pod().is_some() {
            let is_new = pods.add(self, &key, object);
            return if is_new { Ok(()) } else { Err(DecodeError::Twice(key)) };
        }
        if self.has(&key) {
            return Err(DecodeError::Twice(key));
        }
        if let Some(service) = object.as_service() {
            // Storing a Service counts the pods that it selects.
            pods.index(self);
            let addresses_free =
                cluster_addresses(service).into_iter().all(|address| self.addresses().check(address).is_ok());
            let ports_free = node_ports(service).into_iter().all(|port| self.node_ports().is_free(port.into()));
            if !addresses_free || !ports_free {
                return Err(DecodeError::Taken(key));
            }
        }
        let ports = object.as_service().map(node_ports).unwrap_or_default();
        self.replace(&key, None, Some(object));
        if mutant::is_on(Mutant::PortsNotLoaded) {
            self.release_ports_for_mutant(ports);
        }
        Ok(())
    }

    fn session_with_writes(&self, client: &str, header: SessionHeader) -> Session {
        let write =
            |(sequence, outcome): (u64, &Arc<Outcome>)| SessionWrite { sequence, outcome: Some((**outcome).clone()) };
        let writes = self.cached_outcomes(client).map(write).collect();
        Session { client: client.to_owned(), last_used: header.last_used, writes, forgotten: header.evicted_through }
    }
}

/// Partial session records, merged by client.
#[derive(Default)]
pub(super) struct SessionMerger(BTreeMap<String, Session>);

impl SessionMerger {
    pub(super) fn merge(&mut self, session: Session) {
        let merged = self.0.entry(session.client.clone()).or_default();
        merged.last_used = merged.last_used.max(session.last_used);
        merged.forgotten = merged.forgotten.max(session.forgotten);
        merged.writes.extend(session.writes);
    }

    pub(super) fn load(self, state: &mut State) {
        for (client, session) in self.0 {
            state.put_session(
                &client,
                SessionHeader { last_used: session.last_used, evicted_through: session.forgotten },
            );
            for write in session.writes {
                state.put_session_write((client.clone(), write.sequence), Arc::new(write.outcome.unwrap_or_default()));
            }
        }
    }
}
