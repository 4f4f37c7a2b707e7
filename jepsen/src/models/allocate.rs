//! A model of creating and deleting Services with retries. Addresses are allocated when an entry is applied, the
//! deduplication table is bounded, and members lag, restart, change leadership and install snapshots.
//!
//! It mirrors the state machine's request deduplication (outcome lookup and recording, session eviction and the
//! eviction floor), its address pool, `apply` with its rollback, and snapshot save and load. It also mirrors how the
//! CLI assigns request IDs and interprets rejections.
//!
//! Consensus is assumed: the log only grows, and the leader has all of it. A request that was sent once arrives at most
//! once, at any time; a retried one may arrive any number of times. The leader responds to a request when it applies
//! it, or never. Each client has one write in flight. Ghost state, which members never read, records which operation a
//! request belongs to (`op_index`) and how often each operation took effect.

mod machine;

pub use machine::{Entry, Machine, Mistake, Op, Outcome, Request};
use stateright::{Model, Property};
use std::collections::BTreeMap;

/// Number of members.
const MEMBER_COUNT: usize = 2;

/// A member's replicated state and its position in the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Member {
    machine: Machine,
    /// Number of entries at the end of the log that it has not applied.
    lag: usize,
}

/// A client's session and progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Client {
    /// The number of its current or next session.
    epoch: u8,
    /// The revision that it had seen when its session started.
    since: Option<u8>,
    sequence: u8,
    /// How often the current request was sent: 0, 1, or 2 after a retry.
    attempts: u8,
    outcomes: Vec<Outcome>,
}

/// The complete state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ModelState {
    /// The first member is the leader.
    members: Vec<Member>,
    /// Entries that some member has not applied.
    log: Vec<Entry>,
    clients: Vec<Client>,
    /// Requests in flight. `true` if a request may arrive any number of times, `false` if only once.
    network: BTreeMap<Request, bool>,
}

/// A transition. Members and clients are identified by index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A client sends its next request, or retries the current one.
    Send(u8),
    /// A client stops waiting for a response and moves on.
    GiveUp(u8),
    /// A request arrives and is committed.
    Arrive(Request),
    /// A member applies its next entry. Any response is lost.
    Apply(usize),
    /// The leader applies its next entry, and the client receives the response.
    Respond,
    /// The other member becomes the leader.
    Elect,
    /// A member restarts from its stored state.
    Restart(usize),
    /// A lagging member installs a snapshot from the other.
    Install(usize),
    /// A member evicts its oldest session based on its own clock.
    Evict(usize),
}

/// The model's bounds, and the deliberate mistake if any.
#[derive(Clone, Debug)]
pub struct AllocationModel {
    /// The operations of each client, in order.
    pub client_ops: Vec<Vec<Op>>,
    /// Size of the address pool.
    pub addresses: u8,
    /// Maximum number of sessions in the deduplication table.
    pub sessions: usize,
    /// Maximum number of outcomes per session.
    pub writes: usize,
    /// Maximum number of entries by which a member may lag.
    pub backlog: usize,
    /// The deliberate mistake, or `None` for the correct protocol.
    pub mistake: Option<Mistake>,
}

impl Client {
    /// Handles a response as the CLI does. A rejection after a retry counts as unknown, and an unknown outcome starts a
    /// new session at the then current revision.
    fn record_outcome(&mut self, outcome: Outcome, mistake: Option<Mistake>) {
        let in_doubt = self.attempts > 1 && mistake != Some(Mistake::RejectionTrusted);
        self.attempts = 0;
        if outcome == Outcome::Unknown {
            self.epoch += 1;
            self.since = None;
            if mistake == Some(Mistake::UnknownAsRejected) {
                return;
            }
        }
        self.outcomes.push(if outcome == Outcome::Rejected && in_doubt { Outcome::Unknown } else { outcome });
    }
}

impl ModelState {
    /// Drops the entries that every member has applied.
    fn purge(&mut self) {
        let needed = self.members.iter().map(|member| member.lag).max().unwrap_or(0);
        let applied = self.log.len().saturating_sub(needed);
        self.log.drain(..applied);
    }

    fn next_entry(&self, index: usize) -> Option<(&Machine, &Entry)> {
        let member = self.members.get(index)?;
        let next = self.log.len().checked_sub(member.lag)?;
        Some((&member.machine, self.log.get(next)?))
    }
}

impl AllocationModel {
    fn send(&self, state: &mut ModelState, index: u8) -> Option<()> {
        let current_revision = state.members.first()?.machine.revision;
        let client = state.clients.get_mut(usize::from(index))?;
        let op_index = client.outcomes.len();
        let op = *self.client_ops.get(usize::from(index))?.get(op_index)?;
        if client.since.is_none() {
            client.since = Some(if self.has_mistake(Mistake::SinceNotSent) { 0 } else { current_revision });
            client.sequence = 0;
        }
        if client.attempts == 0 || self.has_mistake(Mistake::RetryAsNew) {
            client.sequence += 1;
        }
        let request = Request {
            session: (index, client.epoch),
            sequence: client.sequence,
            since: client.since?,
            op,
            op_index: u8::try_from(op_index).ok()?,
        };
        client.attempts += 1;
        let is_retry = client.attempts > 1;
        state.network.insert(request, is_retry && !self.has_mistake(Mistake::RetryAsNew));
        Some(())
    }

    fn arrive(&self, state: &mut ModelState, request: Request) -> Option<()> {
        if !*state.network.get(&request)? {
            state.network.remove(&request);
        }
        let machine = &mut state.members.first_mut()?.machine;
        let mut entry = Entry { request, address: None };
        match request.op {
            Op::Create(_) if self.has_mistake(Mistake::AllocatedAtRequest) => {
                entry.address = machine.next_free_address(request.session.0, self.addresses);
            }
            Op::Delete(name) if self.has_mistake(Mistake::FreedAtRequest) => {
                if let Some((address, _)) = machine.services.get(&name) {
                    machine.allocated.remove(address);
                }
            }
            _ => {}
        }
        state.log.push(entry);
        for member in &mut state.members {
            member.lag += 1;
        }
        Some(())
    }

    fn apply(&self, state: &mut ModelState, index: usize, respond: bool) -> Option<()> {
        let entry = state.next_entry(index)?.1.clone();
        let member = state.members.get_mut(index)?;
        let is_cached = self.cached_outcome(&member.machine, &entry.request).is_some();
        let outcome = self.execute(&mut member.machine, &entry);
        member.lag -= 1;
        let request = entry.request;
        if respond {
            let client = state.clients.get_mut(usize::from(request.session.0))?;
            let is_waiting = client.attempts > 0 && client.epoch == request.session.1;
            let suppress_response = is_cached && self.has_mistake(Mistake::CachedOutcomeNotSent);
            if suppress_response || !is_waiting || client.outcomes.len() != usize::from(request.op_index) {
                return None;
            }
            client.record_outcome(outcome, self.mistake);
        }
        state.purge();
        Some(())
    }

    fn install(&self, state: &mut ModelState, to: usize) -> Option<()> {
        let from = state.members.iter().min_by_key(|member| member.lag)?.clone();
        let member = state.members.get_mut(to).filter(|member| member.lag > from.lag)?;
        *member = Member { machine: self.reloaded(&from.machine), lag: from.lag };
        state.purge();
        Some(())
    }

    fn restart(&self, state: &mut ModelState, index: usize) -> Option<()> {
        let member = state.members.get_mut(index)?;
        member.machine = self.reloaded(&member.machine);
        Some(())
    }

    /// Returns whether a session that starts now is accepted, rather than mistaken for an evicted one.
    fn serves_new_sessions(&self, machine: &Machine) -> bool {
        let request =
            Request { session: (u8::MAX, 0), sequence: 1, since: machine.revision, op: Op::Delete(0), op_index: 0 };
        self.cached_outcome(machine, &request).is_none()
    }

    /// Returns whether every acknowledged operation took effect on the up-to-date members, and no rejected or unchanged
    /// one took effect on any member.
    fn outcomes_are_truthful(state: &ModelState) -> bool {
        let mut outcomes = state.clients.iter().zip(0_u8..).flat_map(|(client, index)| {
            client.outcomes.iter().zip(0_u8..).map(move |(outcome, op_index)| (outcome, (index, op_index)))
        });
        outcomes.all(|(outcome, op_id)| {
            state.members.iter().all(|member| {
                let effects = member.machine.effects.get(&op_id).copied().unwrap_or(0);
                match outcome {
                    Outcome::Done => effects == 1 || member.lag > 0,
                    Outcome::Unchanged | Outcome::Rejected => effects == 0,
                    Outcome::Unknown => true,
                }
            })
        })
    }
}

impl Model for AllocationModel {
    type State = ModelState;
    type Action = Step;

    fn init_states(&self) -> Vec<ModelState> {
        let member = Member { machine: Machine::new(), lag: 0 };
        let client = Client { epoch: 0, since: None, sequence: 0, attempts: 0, outcomes: Vec::new() };
        let clients = vec![client; self.client_ops.len()];
        vec![ModelState { members: vec![member; MEMBER_COUNT], log: Vec::new(), clients, network: BTreeMap::new() }]
    }

    fn actions(&self, state: &ModelState, steps: &mut Vec<Step>) {
        for (client, index) in state.clients.iter().zip(0..) {
            if client.attempts < 2 {
                steps.push(Step::Send(index));
            } else {
                steps.push(Step::GiveUp(index));
            }
        }
        if state.log.len() < self.backlog {
            steps.extend(state.network.keys().map(|request| Step::Arrive(*request)));
        }
        steps.push(Step::Elect);
        for (index, member) in state.members.iter().enumerate() {
            steps.push(Step::Restart(index));
            if member.lag > 0 {
                steps.extend([Step::Apply(index), Step::Install(index)]);
                steps.extend((index == 0).then_some(Step::Respond));
            }
            if self.has_mistake(Mistake::EvictedByClock) {
                steps.push(Step::Evict(index));
            }
        }
    }

    fn next_state(&self, last: &ModelState, step: Step) -> Option<ModelState> {
        let mut state = last.clone();
        match step {
            Step::Send(client) => self.send(&mut state, client)?,
            Step::GiveUp(client) => {
                let client = state.clients.get_mut(usize::from(client))?;
                client.attempts = 0;
                client.outcomes.push(Outcome::Unknown);
            }
            Step::Arrive(request) => self.arrive(&mut state, request)?,
            Step::Apply(member) => self.apply(&mut state, member, false)?,
            Step::Respond => self.apply(&mut state, 0, true)?,
            Step::Elect => state.members.reverse(),
            Step::Restart(member) => self.restart(&mut state, member)?,
            Step::Install(member) => self.install(&mut state, member)?,
            Step::Evict(member) => state.members.get_mut(member)?.machine.evict_oldest_session(),
        }
        Some(state)
    }

    fn within_boundary(&self, state: &ModelState) -> bool {
        let mut clients = state.clients.iter().zip(&self.client_ops);
        clients.all(|(client, client_ops)| usize::from(client.epoch) <= client_ops.len() + 1)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties: Vec<Property<Self>> = vec![
            Property::always(UNIQUE_ADDRESSES, |_, state: &ModelState| {
                machines(state).all(|machine| machine.addresses_in_use().len() == machine.services.len())
            }),
            Property::always(NO_LEAKED_ADDRESSES, |_, state: &ModelState| {
                machines(state).all(|machine| machine.addresses_in_use() == machine.allocated)
            }),
            Property::always(AT_MOST_ONCE, |_, state: &ModelState| {
                machines(state).all(|machine| machine.effects.values().all(|count| *count <= 1))
            }),
            Property::always(TRUTHFUL_OUTCOMES, |_, state: &ModelState| Self::outcomes_are_truthful(state)),
            Property::always(MEMBERS_AGREE, |_, state: &ModelState| {
                state.members.windows(2).all(|pair| match pair {
                    [left, right] => left.lag != right.lag || left.machine == right.machine,
                    _ => true,
                })
            }),
            Property::always(NEW_SESSIONS_SERVED, |model, state: &ModelState| {
                machines(state).all(|machine| model.serves_new_sessions(machine))
            }),
            Property::sometimes("a retry gets the original outcome", |model, state: &ModelState| {
                pending_cached_outcomes(model, state).any(|outcome| outcome == Outcome::Done)
            }),
            Property::sometimes("all operations of a client succeed", |model, state: &ModelState| {
                let done = |client: &Client| {
                    client.outcomes.iter().all(|outcome| matches!(outcome, Outcome::Done | Outcome::Unchanged))
                };
                all_finished(model, state) && state.clients.iter().any(done)
            }),
        ];
        let client_ops = || self.client_ops.iter().flatten();
        if self.sessions < self.client_ops.len()
            || self.client_ops.iter().any(|client_ops| self.writes < client_ops.len())
        {
            properties.push(Property::sometimes(
                "a retry of an evicted request gets Unknown",
                |model, state: &ModelState| {
                    pending_cached_outcomes(model, state).any(|outcome| outcome == Outcome::Unknown)
                },
            ));
        }
        if client_ops().filter(|op| matches!(op, Op::Create(_))).count() > usize::from(self.addresses) {
            properties.push(Property::sometimes("no address is free", |model, state: &ModelState| {
                machines(state).any(|machine| machine.next_free_address(0, model.addresses).is_none())
            }));
        }
        properties
    }
}

fn machines(state: &ModelState) -> impl Iterator<Item = &Machine> {
    state.members.iter().map(|member| &member.machine)
}

/// Returns the outcomes that members would take from the deduplication table for their next entries.
fn pending_cached_outcomes(model: &AllocationModel, state: &ModelState) -> impl Iterator<Item = Outcome> {
    let next = (0..MEMBER_COUNT).filter_map(|member| state.next_entry(member));
    next.filter_map(|(machine, entry)| model.cached_outcome(machine, &entry.request))
}

/// No two Services share an address.
pub const UNIQUE_ADDRESSES: &str = "an address belongs to at most one Service";
/// No address leaks, and no address in use is marked free.
pub const NO_LEAKED_ADDRESSES: &str = "the allocated addresses are exactly those that Services hold";
/// No request takes effect twice, on any member.
pub const AT_MOST_ONCE: &str = "an operation takes effect at most once";
/// Responses match what happened.
pub const TRUTHFUL_OUTCOMES: &str = "acknowledged operations took effect, and rejected ones never do";
/// Members at the same log position have the same state.
pub const MEMBERS_AGREE: &str = "members that applied the same entries have the same state";
/// New clients are never locked out.
pub const NEW_SESSIONS_SERVED: &str = "a new session is not mistaken for an evicted one";

/// Returns whether every client has an outcome for all of its operations.
pub fn all_finished(model: &AllocationModel, state: &ModelState) -> bool {
    state.clients.iter().zip(&model.client_ops).all(|(client, client_ops)| client.outcomes.len() == client_ops.len())
}

/// Returns whether a step is part of normal operation, rather than a restart, election, snapshot, eviction or abandoned
/// request.
pub fn is_fault_free(step: &Step) -> bool {
    matches!(step, Step::Send(_) | Step::Arrive(_) | Step::Apply(_) | Step::Respond)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::{assert_sound, counterexample, explore};

    fn model(client_ops: [&[Op]; 2], sessions: usize, writes: usize, backlog: usize) -> AllocationModel {
        let client_ops = client_ops.map(<[Op]>::to_vec).to_vec();
        AllocationModel { client_ops, addresses: 2, sessions, writes, backlog, mistake: None }
    }

    /// Each client's write evicts the other's session.
    fn session_eviction() -> AllocationModel {
        model([&[Op::Create(0), Op::Delete(0)], &[Op::Create(1)]], 1, 1, 1)
    }

    /// One client deletes the Service that the other creates.
    fn create_delete_race(sessions: usize) -> AllocationModel {
        model([&[Op::Create(0)], &[Op::Delete(0)]], sessions, 1, 2)
    }

    /// Both clients create the same Service.
    fn duplicate_create() -> AllocationModel {
        model([&[Op::Create(0)], &[Op::Create(0), Op::Delete(0)]], 1, 1, 1)
    }

    /// More Services than addresses.
    fn pool_exhaustion() -> AllocationModel {
        model([&[Op::Create(0), Op::Create(1)], &[Op::Create(2)]], 2, 1, 1)
    }

    /// A write that changes nothing unless it arrives late.
    fn no_op_write() -> AllocationModel {
        model([&[Op::Create(0), Op::Put(0, 1)], &[Op::Put(0, 0)]], 1, 2, 1)
    }

    /// One address for two Services.
    fn single_address() -> AllocationModel {
        AllocationModel { addresses: 1, backlog: 2, ..session_eviction() }
    }

    #[test]
    fn correct_model_is_safe_and_can_always_finish() {
        for (name, model) in [
            ("session eviction", session_eviction()),
            ("create/delete race", create_delete_race(1)),
            ("create/delete race, two sessions", create_delete_race(2)),
            ("duplicate create", duplicate_create()),
            ("pool exhaustion", pool_exhaustion()),
            ("no-op write", no_op_write()),
            ("single address", single_address()),
        ] {
            assert_sound(&format!("allocate, {name}"), model, all_finished, is_fault_free);
        }
    }

    #[test]
    fn every_mistake_has_counterexample() {
        let mistakes: [(Mistake, AllocationModel, &str); 15] = [
            (Mistake::TableNotInSnapshot, create_delete_race(2), AT_MOST_ONCE),
            (Mistake::FloorNotInSnapshot, create_delete_race(1), AT_MOST_ONCE),
            (Mistake::AllocatorNotInSnapshot, pool_exhaustion(), UNIQUE_ADDRESSES),
            (Mistake::FloorNotChecked, create_delete_race(1), AT_MOST_ONCE),
            (Mistake::EvictedSequenceNotChecked, session_eviction(), AT_MOST_ONCE),
            (Mistake::NewSessionCountsAsEvicted, no_op_write(), NEW_SESSIONS_SERVED),
            (Mistake::FloorNotIncluded, no_op_write(), TRUTHFUL_OUTCOMES),
            (Mistake::SinceNotSent, create_delete_race(1), AT_MOST_ONCE),
            (Mistake::EvictedByClock, create_delete_race(2), MEMBERS_AGREE),
            (Mistake::RetryAsNew, create_delete_race(2), AT_MOST_ONCE),
            (Mistake::UnknownAsRejected, create_delete_race(1), AT_MOST_ONCE),
            (Mistake::RejectionTrusted, duplicate_create(), TRUTHFUL_OUTCOMES),
            (Mistake::FreedAtRequest, single_address(), UNIQUE_ADDRESSES),
            (Mistake::AllocatedAtRequest, single_address(), UNIQUE_ADDRESSES),
            (Mistake::RejectedKeepsAddress, duplicate_create(), NO_LEAKED_ADDRESSES),
        ];
        for (mistake, correct, property) in mistakes {
            let started = std::time::Instant::now();
            let steps = counterexample(AllocationModel { mistake: Some(mistake), ..correct }, property);
            let steps = steps.unwrap_or_else(|| panic!("{mistake:?} does not break \"{property}\""));
            eprintln!("allocate, {mistake:?} ({:.1?}): {property}: {steps:?}", started.elapsed());
        }
    }

    #[test]
    fn unanswered_retry_blocks_client_forever() {
        let broken = AllocationModel { mistake: Some(Mistake::CachedOutcomeNotSent), ..create_delete_race(2) };
        let (_, dead_end) = explore(&broken, all_finished, is_fault_free);
        assert!(dead_end.is_some());
    }
}
