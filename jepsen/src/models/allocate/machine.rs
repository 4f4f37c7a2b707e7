//! The replicated state of the allocation model (addresses, Services and the deduplication table), and how an entry
//! changes it. Pure.

use super::AllocationModel;
use std::collections::{BTreeMap, BTreeSet};

/// A client's operation on a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Op {
    /// Creates the Service and allocates an address. Rejected if it exists or no address is free.
    Create(u8),
    /// Sets the Service's value, which starts at 0. A no-op if the value is the same; rejected if the Service does not
    /// exist.
    Put(u8, u8),
    /// Deletes the Service and frees its address. Rejected if it does not exist.
    Delete(u8),
}

/// Deliberate bugs that the model checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mistake {
    /// A snapshot omits the deduplication table.
    TableNotInSnapshot,
    /// A snapshot omits the eviction floor.
    FloorNotInSnapshot,
    /// After loading a snapshot, the addresses in use are marked free.
    AllocatorNotInSnapshot,
    /// A request from an evicted session is treated as new.
    FloorNotChecked,
    /// A request whose outcome was evicted from its session is treated as new.
    EvictedSequenceNotChecked,
    /// Every session that started at or before the floor counts as evicted, even one that started at the newest
    /// revision.
    NewSessionCountsAsEvicted,
    /// A session that started exactly at the floor does not count as evicted.
    FloorNotIncluded,
    /// A client does not send the revision at which its session started.
    SinceNotSent,
    /// A member evicts sessions based on its own clock.
    EvictedByClock,
    /// The leader does not respond to a request that it finds in the deduplication table.
    CachedOutcomeNotSent,
    /// A client retries with a new sequence number.
    RetryAsNew,
    /// A client treats an unknown outcome as a rejection and sends a new request.
    UnknownAsRejected,
    /// A client trusts a rejection although an earlier attempt may still arrive.
    RejectionTrusted,
    /// The leader frees the address when it receives a delete, before applying it.
    FreedAtRequest,
    /// The leader chooses the address when it receives a create, before applying it.
    AllocatedAtRequest,
    /// A rejected create leaks its address.
    RejectedKeepsAddress,
}

/// Identifies a session by the client's index and epoch.
pub type SessionId = (u8, u8);

/// A write request with its request ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Request {
    pub(super) session: SessionId,
    pub(super) sequence: u8,
    pub(super) since: u8,
    pub(super) op: Op,
    /// Ghost state: the index of the client's operation that this request is for.
    pub(super) op_index: u8,
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The request took effect.
    Done,
    /// The request was accepted but changed nothing.
    Unchanged,
    /// The request was rejected.
    Rejected,
    /// The request may or may not have taken effect.
    Unknown,
}

/// A session's entry in the deduplication table: revision and outcome by sequence number, and the highest evicted
/// sequence number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SessionOutcomes {
    pub(super) writes: BTreeMap<u8, (u8, Outcome)>,
    pub(super) evicted_sequence: u8,
}

/// The replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Machine {
    pub(super) revision: u8,
    /// Address and value, by Service name.
    pub(super) services: BTreeMap<u8, (u8, u8)>,
    pub(super) allocated: BTreeSet<u8>,
    /// The deduplication table, with the most recently used session last.
    pub(super) sessions: Vec<(SessionId, SessionOutcomes)>,
    /// The eviction floor: the highest revision among the outcomes of evicted sessions.
    pub(super) floor: u8,
    /// Ghost state: how often each operation took effect, by client and operation index.
    pub(super) effects: BTreeMap<(u8, u8), u8>,
}

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    pub(super) request: Request,
    /// The address, if the leader chose it before applying the entry.
    pub(super) address: Option<u8>,
}

impl Machine {
    pub(super) fn new() -> Self {
        Self {
            revision: 1,
            services: BTreeMap::new(),
            allocated: BTreeSet::new(),
            sessions: Vec::new(),
            floor: 0,
            effects: BTreeMap::new(),
        }
    }

    pub(super) fn session_outcomes(&self, session: SessionId) -> Option<&SessionOutcomes> {
        self.sessions.iter().find(|(name, _)| *name == session).map(|(_, outcomes)| outcomes)
    }

    /// Returns the first free address, searching from a request-dependent offset, as the server's address pool does.
    pub(super) fn next_free_address(&self, seed: u8, size: u8) -> Option<u8> {
        (0..size).map(|step| (seed + step) % size).find(|address| !self.allocated.contains(address))
    }

    pub(super) fn put(&mut self, name: u8, value: u8) -> bool {
        let Some((_, current)) = self.services.get_mut(&name) else { return false };
        self.revision += u8::from(*current != value);
        *current = value;
        true
    }

    pub(super) fn addresses_in_use(&self) -> BTreeSet<u8> {
        self.services.values().map(|(address, _)| *address).collect()
    }

    pub(super) fn delete(&mut self, name: u8) -> bool {
        let freed = self.services.remove(&name);
        if let Some((address, _)) = freed {
            self.allocated.remove(&address);
            self.revision += 1;
        }
        freed.is_some()
    }

    /// Evicts the least recently used session and raises the floor.
    pub(super) fn evict_oldest_session(&mut self) {
        if !self.sessions.is_empty() {
            let (_, outcomes) = self.sessions.remove(0);
            self.floor = outcomes.writes.into_values().fold(self.floor, |floor, (revision, _)| floor.max(revision));
        }
    }
}

impl AllocationModel {
    pub(super) fn has_mistake(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    /// Returns the response to a request that must not be executed, because it was or may have been executed before.
    pub(super) fn cached_outcome(&self, machine: &Machine, request: &Request) -> Option<Outcome> {
        match machine.session_outcomes(request.session) {
            Some(outcomes) => match outcomes.writes.get(&request.sequence) {
                Some((_, outcome)) => Some(*outcome),
                None if self.has_mistake(Mistake::EvictedSequenceNotChecked) => None,
                None => (request.sequence <= outcomes.evicted_sequence).then_some(Outcome::Unknown),
            },
            None if self.has_mistake(Mistake::FloorNotChecked) => None,
            None => self.may_be_evicted(machine, request).then_some(Outcome::Unknown),
        }
    }

    /// Returns whether a request without a session may belong to an evicted one.
    ///
    /// A session that started at the newest revision cannot have changed anything: if its request was executed, it was
    /// a no-op, and it is again. Without this exception, evicted no-op writes would raise the floor to the newest
    /// revision and lock out all clients.
    pub(super) fn may_be_evicted(&self, machine: &Machine, request: &Request) -> bool {
        if request.since == 0 {
            return request.sequence > 1 && machine.floor > 0;
        }
        match self.mistake {
            Some(Mistake::NewSessionCountsAsEvicted) => request.since <= machine.floor,
            Some(Mistake::FloorNotIncluded) => request.since < machine.floor,
            _ => request.since <= machine.floor && request.since < machine.revision,
        }
    }

    /// Records an outcome, and evicts the oldest outcomes and sessions beyond the limits.
    pub(super) fn record_outcome(&self, machine: &mut Machine, request: &Request, outcome: Outcome) {
        let found = machine.sessions.iter().position(|(name, _)| *name == request.session);
        let (name, mut outcomes) =
            found.map_or_else(|| (request.session, SessionOutcomes::default()), |index| machine.sessions.remove(index));
        outcomes.writes.insert(request.sequence, (machine.revision, outcome));
        while outcomes.writes.len() > self.writes {
            if let Some((oldest, _)) = outcomes.writes.pop_first() {
                outcomes.evicted_sequence = outcomes.evicted_sequence.max(oldest);
            }
        }
        machine.sessions.push((name, outcomes));
        while machine.sessions.len() > self.sessions {
            machine.evict_oldest_session();
        }
    }

    /// Applies an entry. A rejected request leaves no trace.
    pub(super) fn execute(&self, machine: &mut Machine, entry: &Entry) -> Outcome {
        let request = &entry.request;
        if let Some(outcome) = self.cached_outcome(machine, request) {
            return outcome;
        }
        let before = machine.revision;
        let accepted = match request.op {
            Op::Create(name) => self.create(machine, name, entry),
            Op::Put(name, value) => machine.put(name, value),
            Op::Delete(name) => machine.delete(name),
        };
        if !accepted {
            return Outcome::Rejected;
        }
        let outcome = if machine.revision > before { Outcome::Done } else { Outcome::Unchanged };
        if outcome == Outcome::Done {
            *machine.effects.entry((request.session.0, request.op_index)).or_default() += 1;
        }
        self.record_outcome(machine, request, outcome);
        outcome
    }

    pub(super) fn create(&self, machine: &mut Machine, name: u8, entry: &Entry) -> bool {
        let Some(address) =
            entry.address.or_else(|| machine.next_free_address(entry.request.session.0, self.addresses))
        else {
            return false;
        };
        let exists = machine.services.contains_key(&name);
        if !exists || self.has_mistake(Mistake::RejectedKeepsAddress) {
            machine.allocated.insert(address);
        }
        if !exists {
            machine.services.insert(name, (address, 0));
            machine.revision += 1;
        }
        !exists
    }

    /// Returns the state after saving and loading a snapshot. The address pool is rebuilt from the Services.
    pub(super) fn reloaded(&self, machine: &Machine) -> Machine {
        let mut loaded = machine.clone();
        loaded.allocated = machine.addresses_in_use();
        match self.mistake {
            Some(Mistake::TableNotInSnapshot) => loaded.sessions.clear(),
            Some(Mistake::FloorNotInSnapshot) => loaded.floor = 0,
            Some(Mistake::AllocatorNotInSnapshot) => loaded.allocated.clear(),
            _ => {}
        }
        loaded
    }
}
