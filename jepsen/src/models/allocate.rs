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

pub use machine::{Answer, Entry, Machine, Mistake, Op, Request};
use stateright::{Model, Property};
use std::collections::BTreeMap;

/// Number of members.
const MEMBERS: usize = 2;

/// A member's replicated state and its position in the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Member {
    machine: Machine,
    /// Number of entries at the end of the log that it has not applied.
    behind: usize,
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
    sent: u8,
    answers: Vec<Answer>,
}

/// The complete state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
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
    Answer,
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
pub struct Allocate {
    /// The operations of each client, in order.
    pub wishes: Vec<Vec<Op>>,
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
    fn take(&mut self, answer: Answer, mistake: Option<Mistake>) {
        let in_doubt = self.sent > 1 && mistake != Some(Mistake::RefusalTrusted);
        self.sent = 0;
        if answer == Answer::Unknown {
            self.epoch += 1;
            self.since = None;
            if mistake == Some(Mistake::UnknownAsRefused) {
                return;
            }
        }
        self.answers.push(if answer == Answer::Rejected && in_doubt { Answer::Unknown } else { answer });
    }
}

impl World {
    /// Drops the entries that every member has applied.
    fn purge(&mut self) {
        let needed = self.members.iter().map(|member| member.behind).max().unwrap_or(0);
        let applied = self.log.len().saturating_sub(needed);
        self.log.drain(..applied);
    }

    fn next_of(&self, number: usize) -> Option<(&Machine, &Entry)> {
        let member = self.members.get(number)?;
        let next = self.log.len().checked_sub(member.behind)?;
        Some((&member.machine, self.log.get(next)?))
    }
}

impl Allocate {
    fn send(&self, world: &mut World, number: u8) -> Option<()> {
        let seen = world.members.first()?.machine.revision;
        let client = world.clients.get_mut(usize::from(number))?;
        let work = client.answers.len();
        let op = *self.wishes.get(usize::from(number))?.get(work)?;
        if client.since.is_none() {
            client.since = Some(if self.is(Mistake::SinceNotSent) { 0 } else { seen });
            client.sequence = 0;
        }
        if client.sent == 0 || self.is(Mistake::RetryAsNew) {
            client.sequence += 1;
        }
        let request = Request {
            session: (number, client.epoch),
            sequence: client.sequence,
            since: client.since?,
            op,
            work: u8::try_from(work).ok()?,
        };
        client.sent += 1;
        let again = client.sent > 1;
        world.network.insert(request, again && !self.is(Mistake::RetryAsNew));
        Some(())
    }

    fn arrive(&self, world: &mut World, request: Request) -> Option<()> {
        if !*world.network.get(&request)? {
            world.network.remove(&request);
        }
        let machine = &mut world.members.first_mut()?.machine;
        let mut entry = Entry { request, address: None };
        match request.op {
            Op::Create(_) if self.is(Mistake::AllocatedAtRequest) => {
                entry.address = machine.free((request.session.0, self.addresses));
            }
            Op::Delete(name) if self.is(Mistake::FreedAtRequest) => {
                if let Some((address, _)) = machine.services.get(&name) {
                    machine.taken.remove(address);
                }
            }
            _ => {}
        }
        world.log.push(entry);
        for member in &mut world.members {
            member.behind += 1;
        }
        Some(())
    }

    fn apply(&self, world: &mut World, (number, answers): (usize, bool)) -> Option<()> {
        let entry = world.next_of(number)?.1.clone();
        let member = world.members.get_mut(number)?;
        let recalled = self.recall(&member.machine, &entry.request).is_some();
        let answer = self.execute(&mut member.machine, &entry);
        member.behind -= 1;
        let request = entry.request;
        if answers {
            let client = world.clients.get_mut(usize::from(request.session.0))?;
            let waits = client.sent > 0 && client.epoch == request.session.1;
            let mute = recalled && self.is(Mistake::RecallNotAnswered);
            if mute || !waits || client.answers.len() != usize::from(request.work) {
                return None;
            }
            client.take(answer, self.mistake);
        }
        world.purge();
        Some(())
    }

    fn install(&self, world: &mut World, to: usize) -> Option<()> {
        let from = world.members.iter().min_by_key(|member| member.behind)?.clone();
        let member = world.members.get_mut(to).filter(|member| member.behind > from.behind)?;
        *member = Member { machine: self.reloaded(&from.machine), behind: from.behind };
        world.purge();
        Some(())
    }

    fn restart(&self, world: &mut World, number: usize) -> Option<()> {
        let member = world.members.get_mut(number)?;
        member.machine = self.reloaded(&member.machine);
        Some(())
    }

    /// Returns whether a session that starts now is accepted, rather than mistaken for an evicted one.
    fn serves_new_sessions(&self, machine: &Machine) -> bool {
        let request =
            Request { session: (u8::MAX, 0), sequence: 1, since: machine.revision, op: Op::Delete(0), work: 0 };
        self.recall(machine, &request).is_none()
    }

    /// Returns whether every acknowledged operation took effect on the up-to-date members, and no rejected or unchanged
    /// one took effect on any member.
    fn answers_hold(world: &World) -> bool {
        let mut answers = world.clients.iter().zip(0_u8..).flat_map(|(client, number)| {
            client.answers.iter().zip(0_u8..).map(move |(answer, work)| (answer, (number, work)))
        });
        answers.all(|(answer, wish)| {
            world.members.iter().all(|member| {
                let effects = member.machine.effects.get(&wish).copied().unwrap_or(0);
                match answer {
                    Answer::Done => effects == 1 || member.behind > 0,
                    Answer::Unchanged | Answer::Rejected => effects == 0,
                    Answer::Unknown => true,
                }
            })
        })
    }
}

impl Model for Allocate {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let member = Member { machine: Machine::new(), behind: 0 };
        let client = Client { epoch: 0, since: None, sequence: 0, sent: 0, answers: Vec::new() };
        let clients = vec![client; self.wishes.len()];
        vec![World { members: vec![member; MEMBERS], log: Vec::new(), clients, network: BTreeMap::new() }]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        for (client, number) in world.clients.iter().zip(0..) {
            if client.sent < 2 {
                steps.push(Step::Send(number));
            } else {
                steps.push(Step::GiveUp(number));
            }
        }
        if world.log.len() < self.backlog {
            steps.extend(world.network.keys().map(|request| Step::Arrive(*request)));
        }
        steps.push(Step::Elect);
        for (number, member) in world.members.iter().enumerate() {
            steps.push(Step::Restart(number));
            if member.behind > 0 {
                steps.extend([Step::Apply(number), Step::Install(number)]);
                steps.extend((number == 0).then_some(Step::Answer));
            }
            if self.is(Mistake::EvictedByClock) {
                steps.push(Step::Evict(number));
            }
        }
    }

    fn next_state(&self, last: &World, step: Step) -> Option<World> {
        let mut world = last.clone();
        match step {
            Step::Send(client) => self.send(&mut world, client)?,
            Step::GiveUp(client) => {
                let client = world.clients.get_mut(usize::from(client))?;
                client.sent = 0;
                client.answers.push(Answer::Unknown);
            }
            Step::Arrive(request) => self.arrive(&mut world, request)?,
            Step::Apply(member) => self.apply(&mut world, (member, false))?,
            Step::Answer => self.apply(&mut world, (0, true))?,
            Step::Elect => world.members.reverse(),
            Step::Restart(member) => self.restart(&mut world, member)?,
            Step::Install(member) => self.install(&mut world, member)?,
            Step::Evict(member) => world.members.get_mut(member)?.machine.forget_oldest(),
        }
        Some(world)
    }

    fn within_boundary(&self, world: &World) -> bool {
        let mut clients = world.clients.iter().zip(&self.wishes);
        clients.all(|(client, wishes)| usize::from(client.epoch) <= wishes.len() + 1)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties: Vec<Property<Self>> = vec![
            Property::always(SHARED, |_, world: &World| {
                machines(world).all(|machine| machine.held().len() == machine.services.len())
            }),
            Property::always(LEAKED, |_, world: &World| machines(world).all(|machine| machine.held() == machine.taken)),
            Property::always(ONCE, |_, world: &World| {
                machines(world).all(|machine| machine.effects.values().all(|count| *count <= 1))
            }),
            Property::always(TOLD, |_, world: &World| Self::answers_hold(world)),
            Property::always(AGREED, |_, world: &World| {
                world.members.windows(2).all(|pair| match pair {
                    [one, other] => one.behind != other.behind || one.machine == other.machine,
                    _ => true,
                })
            }),
            Property::always(SERVED, |model, world: &World| {
                machines(world).all(|machine| model.serves_new_sessions(machine))
            }),
            Property::sometimes("a retry gets the original outcome", |model, world: &World| {
                next_answers(model, world).any(|answer| answer == Answer::Done)
            }),
            Property::sometimes("all operations of a client succeed", |model, world: &World| {
                let done = |client: &Client| {
                    client.answers.iter().all(|answer| matches!(answer, Answer::Done | Answer::Unchanged))
                };
                all_finished(model, world) && world.clients.iter().any(done)
            }),
        ];
        let wishes = || self.wishes.iter().flatten();
        if self.sessions < self.wishes.len() || self.wishes.iter().any(|wishes| self.writes < wishes.len()) {
            properties
                .push(Property::sometimes("a retry of an evicted request gets Unknown", |model, world: &World| {
                    next_answers(model, world).any(|answer| answer == Answer::Unknown)
                }));
        }
        if wishes().filter(|op| matches!(op, Op::Create(_))).count() > usize::from(self.addresses) {
            properties.push(Property::sometimes("no address is free", |model, world: &World| {
                machines(world).any(|machine| machine.free((0, model.addresses)).is_none())
            }));
        }
        properties
    }
}

fn machines(world: &World) -> impl Iterator<Item = &Machine> {
    world.members.iter().map(|member| &member.machine)
}

/// Returns the outcomes that members would take from the deduplication table for their next entries.
fn next_answers(model: &Allocate, world: &World) -> impl Iterator<Item = Answer> {
    let next = (0..MEMBERS).filter_map(|member| world.next_of(member));
    next.filter_map(|(machine, entry)| model.recall(machine, &entry.request))
}

/// No two Services share an address.
pub const SHARED: &str = "an address belongs to at most one Service";
/// No address leaks, and no address in use is marked free.
pub const LEAKED: &str = "the allocated addresses are exactly those that Services hold";
/// No request takes effect twice, on any member.
pub const ONCE: &str = "an operation takes effect at most once";
/// Responses match what happened.
pub const TOLD: &str = "acknowledged operations took effect, and rejected ones never do";
/// Members at the same log position have the same state.
pub const AGREED: &str = "members that applied the same entries have the same state";
/// New clients are never locked out.
pub const SERVED: &str = "a new session is not mistaken for an evicted one";

/// Returns whether every client has an outcome for all of its operations.
pub fn all_finished(model: &Allocate, world: &World) -> bool {
    world.clients.iter().zip(&model.wishes).all(|(client, wishes)| client.answers.len() == wishes.len())
}

/// Returns whether a step is part of normal operation, rather than a restart, election, snapshot, eviction or abandoned
/// request.
pub fn is_quiet(step: &Step) -> bool {
    matches!(step, Step::Send(_) | Step::Arrive(_) | Step::Apply(_) | Step::Answer)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::{assert_sound, counterexample, explore};

    fn model(wishes: [&[Op]; 2], (sessions, writes, backlog): (usize, usize, usize)) -> Allocate {
        let wishes = wishes.map(<[Op]>::to_vec).to_vec();
        Allocate { wishes, addresses: 2, sessions, writes, backlog, mistake: None }
    }

    /// Each client's write evicts the other's session.
    fn rivals() -> Allocate {
        model([&[Op::Create(0), Op::Delete(0)], &[Op::Create(1)]], (1, 1, 1))
    }

    /// One client deletes the Service that the other creates.
    fn thief(sessions: usize) -> Allocate {
        model([&[Op::Create(0)], &[Op::Delete(0)]], (sessions, 1, 2))
    }

    /// Both clients create the same Service.
    fn twins() -> Allocate {
        model([&[Op::Create(0)], &[Op::Create(0), Op::Delete(0)]], (1, 1, 1))
    }

    /// More Services than addresses.
    fn crowd() -> Allocate {
        model([&[Op::Create(0), Op::Create(1)], &[Op::Create(2)]], (2, 1, 1))
    }

    /// A write that changes nothing unless it arrives late.
    fn idle() -> Allocate {
        model([&[Op::Create(0), Op::Put(0, 1)], &[Op::Put(0, 0)]], (1, 2, 1))
    }

    /// One address for two Services.
    fn scarce() -> Allocate {
        Allocate { addresses: 1, backlog: 2, ..rivals() }
    }

    #[test]
    fn correct_model_is_safe_and_can_always_finish() {
        for (name, model) in [
            ("session eviction", rivals()),
            ("create/delete race", thief(1)),
            ("create/delete race, two sessions", thief(2)),
            ("duplicate create", twins()),
            ("pool exhaustion", crowd()),
            ("no-op write", idle()),
            ("single address", scarce()),
        ] {
            assert_sound(&format!("allocate, {name}"), model, (all_finished, is_quiet));
        }
    }

    #[test]
    fn every_mistake_has_counterexample() {
        let mistakes: [(Mistake, Allocate, &str); 15] = [
            (Mistake::TableNotInSnapshot, thief(2), ONCE),
            (Mistake::FloorNotInSnapshot, thief(1), ONCE),
            (Mistake::AllocatorNotInSnapshot, crowd(), SHARED),
            (Mistake::FloorNotChecked, thief(1), ONCE),
            (Mistake::ForgottenNotChecked, rivals(), ONCE),
            (Mistake::FreshCountsAsForgotten, idle(), SERVED),
            (Mistake::FloorNotIncluded, idle(), TOLD),
            (Mistake::SinceNotSent, thief(1), ONCE),
            (Mistake::EvictedByClock, thief(2), AGREED),
            (Mistake::RetryAsNew, thief(2), ONCE),
            (Mistake::UnknownAsRefused, thief(1), ONCE),
            (Mistake::RefusalTrusted, twins(), TOLD),
            (Mistake::FreedAtRequest, scarce(), SHARED),
            (Mistake::AllocatedAtRequest, scarce(), SHARED),
            (Mistake::RejectedKeepsAddress, twins(), LEAKED),
        ];
        for (mistake, sound, property) in mistakes {
            let begun = std::time::Instant::now();
            let steps = counterexample(Allocate { mistake: Some(mistake), ..sound }, property);
            let steps = steps.unwrap_or_else(|| panic!("{mistake:?} does not break \"{property}\""));
            eprintln!("allocate, {mistake:?} ({:.1?}): {property}: {steps:?}", begun.elapsed());
        }
    }

    #[test]
    fn unanswered_retry_blocks_client_forever() {
        let broken = Allocate { mistake: Some(Mistake::RecallNotAnswered), ..thief(2) };
        let (_, dead_end) = explore(&broken, all_finished, is_quiet);
        assert!(dead_end.is_some());
    }
}
