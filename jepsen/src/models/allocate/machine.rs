//! The replicated state of the allocation model (addresses, Services and the deduplication table), and how an entry
//! changes it. Pure.

use super::Allocate;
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
    ForgottenNotChecked,
    /// Every session that started at or before the floor counts as evicted, even one that started at the newest
    /// revision.
    FreshCountsAsForgotten,
    /// A session that started exactly at the floor does not count as evicted.
    FloorNotIncluded,
    /// A client does not send the revision at which its session started.
    SinceNotSent,
    /// A member evicts sessions based on its own clock.
    EvictedByClock,
    /// The leader does not respond to a request that it finds in the deduplication table.
    RecallNotAnswered,
    /// A client retries with a new sequence number.
    RetryAsNew,
    /// A client treats an unknown outcome as a rejection and sends a new request.
    UnknownAsRefused,
    /// A client trusts a rejection although an earlier attempt may still arrive.
    RefusalTrusted,
    /// The leader frees the address when it receives a delete, before applying it.
    FreedAtRequest,
    /// The leader chooses the address when it receives a create, before applying it.
    AllocatedAtRequest,
    /// A rejected create leaks its address.
    RejectedKeepsAddress,
}

/// Identifies a session by the client's index and epoch.
pub type Session = (u8, u8);

/// A write request with its request ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Request {
    pub(super) session: Session,
    pub(super) sequence: u8,
    pub(super) since: u8,
    pub(super) op: Op,
    /// Ghost state: the index of the client's operation that this request is for.
    pub(super) work: u8,
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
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
pub struct Kept {
    pub(super) writes: BTreeMap<u8, (u8, Answer)>,
    pub(super) forgotten: u8,
}

/// The replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Machine {
    pub(super) revision: u8,
    /// Address and value, by Service name.
    pub(super) services: BTreeMap<u8, (u8, u8)>,
    pub(super) taken: BTreeSet<u8>,
    /// The deduplication table, with the most recently used session last.
    pub(super) sessions: Vec<(Session, Kept)>,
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
            taken: BTreeSet::new(),
            sessions: Vec::new(),
            floor: 0,
            effects: BTreeMap::new(),
        }
    }

    pub(super) fn kept(&self, session: Session) -> Option<&Kept> {
        self.sessions.iter().find(|(name, _)| *name == session).map(|(_, kept)| kept)
    }

    /// Returns the first free address, searching from a request-dependent offset, as the server's address pool does.
    pub(super) fn free(&self, (seed, size): (u8, u8)) -> Option<u8> {
        (0..size).map(|step| (seed + step) % size).find(|address| !self.taken.contains(address))
    }

    pub(super) fn put(&mut self, name: u8, value: u8) -> bool {
        let Some((_, present)) = self.services.get_mut(&name) else { return false };
        self.revision += u8::from(*present != value);
        *present = value;
        true
    }

    pub(super) fn held(&self) -> BTreeSet<u8> {
        self.services.values().map(|(address, _)| *address).collect()
    }

    pub(super) fn delete(&mut self, name: u8) -> bool {
        let freed = self.services.remove(&name);
        if let Some((address, _)) = freed {
            self.taken.remove(&address);
            self.revision += 1;
        }
        freed.is_some()
    }

    /// Evicts the least recently used session and raises the floor.
    pub(super) fn forget_oldest(&mut self) {
        if !self.sessions.is_empty() {
            let (_, kept) = self.sessions.remove(0);
            self.floor = kept.writes.into_values().fold(self.floor, |floor, (revision, _)| floor.max(revision));
        }
    }
}

impl Allocate {
    pub(super) fn is(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    /// Returns the response to a request that must not be executed, because it was or may have been executed before.
    pub(super) fn recall(&self, machine: &Machine, request: &Request) -> Option<Answer> {
        match machine.kept(request.session) {
            Some(kept) => match kept.writes.get(&request.sequence) {
                Some((_, answer)) => Some(*answer),
                None if self.is(Mistake::ForgottenNotChecked) => None,
                None => (request.sequence <= kept.forgotten).then_some(Answer::Unknown),
            },
            None if self.is(Mistake::FloorNotChecked) => None,
            None => self.maybe_forgotten(machine, request).then_some(Answer::Unknown),
        }
    }

    /// Returns whether a request without a session may belong to an evicted one.
    ///
    /// A session that started at the newest revision cannot have changed anything: if its request was executed, it was
    /// a no-op, and it is again. Without this exception, evicted no-op writes would raise the floor to the newest
    /// revision and lock out all clients.
    pub(super) fn maybe_forgotten(&self, machine: &Machine, request: &Request) -> bool {
        if request.since == 0 {
            return request.sequence > 1 && machine.floor > 0;
        }
        match self.mistake {
            Some(Mistake::FreshCountsAsForgotten) => request.since <= machine.floor,
            Some(Mistake::FloorNotIncluded) => request.since < machine.floor,
            _ => request.since <= machine.floor && request.since < machine.revision,
        }
    }

    /// Records an outcome, and evicts the oldest outcomes and sessions beyond the limits.
    pub(super) fn remember(&self, machine: &mut Machine, (request, answer): (&Request, Answer)) {
        let found = machine.sessions.iter().position(|(name, _)| *name == request.session);
        let (name, mut kept) =
            found.map_or_else(|| (request.session, Kept::default()), |place| machine.sessions.remove(place));
        kept.writes.insert(request.sequence, (machine.revision, answer));
        while kept.writes.len() > self.writes {
            if let Some((oldest, _)) = kept.writes.pop_first() {
                kept.forgotten = kept.forgotten.max(oldest);
            }
        }
        machine.sessions.push((name, kept));
        while machine.sessions.len() > self.sessions {
            machine.forget_oldest();
        }
    }

    /// Applies an entry. A rejected request leaves no trace.
    pub(super) fn execute(&self, machine: &mut Machine, entry: &Entry) -> Answer {
        let request = &entry.request;
        if let Some(answer) = self.recall(machine, request) {
            return answer;
        }
        let before = machine.revision;
        let done = match request.op {
            Op::Create(name) => self.create(machine, (name, entry)),
            Op::Put(name, value) => machine.put(name, value),
            Op::Delete(name) => machine.delete(name),
        };
        if !done {
            return Answer::Rejected;
        }
        let answer = if machine.revision > before { Answer::Done } else { Answer::Unchanged };
        if answer == Answer::Done {
            *machine.effects.entry((request.session.0, request.work)).or_default() += 1;
        }
        self.remember(machine, (request, answer));
        answer
    }

    pub(super) fn create(&self, machine: &mut Machine, (name, entry): (u8, &Entry)) -> bool {
        let Some(address) = entry.address.or_else(|| machine.free((entry.request.session.0, self.addresses))) else {
            return false;
        };
        let is_there = machine.services.contains_key(&name);
        if !is_there || self.is(Mistake::RejectedKeepsAddress) {
            machine.taken.insert(address);
        }
        if !is_there {
            machine.services.insert(name, (address, 0));
            machine.revision += 1;
        }
        !is_there
    }

    /// Returns the state after saving and loading a snapshot. The address pool is rebuilt from the Services.
    pub(super) fn reloaded(&self, machine: &Machine) -> Machine {
        let mut loaded = machine.clone();
        loaded.taken = machine.held();
        match self.mistake {
            Some(Mistake::TableNotInSnapshot) => loaded.sessions.clear(),
            Some(Mistake::FloorNotInSnapshot) => loaded.floor = 0,
            Some(Mistake::AllocatorNotInSnapshot) => loaded.taken.clear(),
            _ => {}
        }
        loaded
    }
}
