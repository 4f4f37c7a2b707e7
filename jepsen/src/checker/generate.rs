//! Generates valid histories for testing the checkers. Random clients operate on an in-memory store, and each operation
//! takes effect atomically between its invocation and its response, so the history is linearizable.
//!
//! Invariant: the same seed and [`HistoryConfig`] give the same history. The generator does not model a real cluster or
//! workload.

mod mutate;

use std::collections::BTreeMap;

pub use self::mutate::{Mutation, mutate};
use super::wgl::CONFLICT;
use crate::history::{Answer, Call, Key, Operation, Value};
use crate::random::Random;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::checker::generate::*;

/// Parameters of a generated history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryConfig {
    /// Total number of operations.
    pub operations: usize,
    /// Number of concurrent clients.
    pub processes: u32,
    /// Number of registers, and of lists, in use at a time.
    pub keys: usize,
    /// Number of operations after which fresh keys are used, so that lists stay short.
    pub span: usize,
    /// Relative frequencies of register, list and set operations.
    pub weights: [usize; 3],
    /// Operations per thousand whose outcome is unknown.
    pub unknown: usize,
    /// Operations per thousand that are rejected regardless of the state, as if there were no leader.
    pub refused: usize,
}

impl Default for HistoryConfig {
    fn default() -> Self {
        Self { operations: 30, processes: 4, keys: 2, span: 1000, weights: [1, 1, 1], unknown: 50, refused: 50 }
    }
}

/// Generates a valid history, which every checker must accept.
#[must_use]
pub fn generate(seed: u64, config: &HistoryConfig) -> Vec<Operation> {
    let mut generator = Generator {
        random: Random::new(seed),
        config: config.clone(),
        next_process: config.processes,
        ..Generator::default()
    };
    generator.clients = (0..config.processes).map(|process| Client { process, ..Client::default() }).collect();
    while generator.step() {}
    generator.history
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PlannedOutcome {
    Completed,
    Rejected,
    /// The client gets no response. The operation takes effect while the client waits, later, or never.
    TimedOut,
}

struct InFlight {
    index: usize,
    outcome: PlannedOutcome,
    answer: Option<Answer>,
}

#[derive(Default)]
struct Client {
    process: u32,
    in_flight: Option<InFlight>,
    /// The last register read (key, value, revision), which the next CAS is based on.
    last_read: Option<(Key, Value, u64)>,
}

#[derive(Default)]
struct Generator {
    random: Random,
    config: HistoryConfig,
    clock: u64,
    revision: u64,
    last_value: Value,
    registers: BTreeMap<Key, (Value, u64)>,
    lists: BTreeMap<Key, Vec<Value>>,
    members: Vec<Value>,
    clients: Vec<Client>,
    next_process: u32,
    /// Timed-out calls that may still take effect.
    delayed: Vec<Call>,
    history: Vec<Operation>,
}

impl Generator {
    /// Advances one random client by one step. Returns `false` when the history is complete.
    fn step(&mut self) -> bool {
        self.clock += 1 + self.random.index(1000) as u64;
        if self.random.per_mille(250) && !self.delayed.is_empty() {
            let index = self.random.index(self.delayed.len());
            let call = self.delayed.swap_remove(index);
            self.apply(&call);
        }
        let may_invoke = self.history.len() < self.config.operations;
        let index = self.random.index(self.clients.len());
        let Some(client) = self.clients.get_mut(index) else { return false };
        let mut client = std::mem::take(client);
        match client.in_flight.take() {
            None if may_invoke => client.in_flight = self.invoke(&client),
            None => {}
            Some(in_flight) => self.advance(&mut client, in_flight),
        }
        if let Some(slot) = self.clients.get_mut(index) {
            *slot = client;
        }
        may_invoke || self.clients.iter().any(|client| client.in_flight.is_some())
    }

    fn invoke(&mut self, client: &Client) -> Option<InFlight> {
        let call = self.choose_call(client)?;
        let outcome = if self.random.per_mille(self.config.unknown) {
            PlannedOutcome::TimedOut
        } else if self.random.per_mille(self.config.refused) {
            PlannedOutcome::Rejected
        } else {
            PlannedOutcome::Completed
        };
        self.history.push(Operation {
            process: client.process,
            node: 1 + self.random.index(3) as u8,
            called: self.clock,
            returned: u64::MAX,
            call,
            answer: Answer::Unknown("timeout".to_owned()),
        });
        Some(InFlight { index: self.history.len() - 1, outcome, answer: None })
    }

    fn choose_call(&mut self, client: &Client) -> Option<Call> {
        let key = self.history.len() / self.config.span.max(1) * self.config.keys + self.random.index(self.config.keys);
        let [registers, lists, set] = self.config.weights;
        let kind = self.random.index(registers + lists + set);
        let choice = self.random.index(10);
        Some(if kind < registers {
            let key = format!("r{key}");
            match (&client.last_read, choice) {
                (_, 0..=3) => Call::Read(key),
                (Some((key, from, revision)), 4..=7) => {
                    let (key, from, revision) = (key.clone(), *from, *revision);
                    Call::Cas { key, from, revision, to: self.new_value() }
                }
                _ => Call::Write(key, self.new_value()),
            }
        } else if kind < registers + lists {
            match choice {
                0..=4 => Call::Append(format!("l{key}"), self.new_value()),
                _ => {
                    let first = key / self.config.keys.max(1) * self.config.keys;
                    let keys =
                        (first..first + self.config.keys).filter(|other| *other != key && self.random.per_mille(500));
                    Call::ReadLists(std::iter::once(key).chain(keys).map(|key| format!("l{key}")).collect())
                }
            }
        } else {
            match (choice, self.random.choose(&self.members)) {
                (0..=3, _) => Call::ReadSet,
                (4..=6, Some(member)) => Call::Remove(member),
                (_, Some(member)) if self.members.len() > 50 => Call::Remove(member),
                _ => Call::Add(self.new_value()),
            }
        })
    }

    fn new_value(&mut self) -> Value {
        self.last_value += 1;
        self.last_value
    }

    /// Advances an in-flight operation: first applies it, then on a later step records its response.
    fn advance(&mut self, client: &mut Client, mut in_flight: InFlight) {
        let Some(call) = self.history.get(in_flight.index).map(|op| op.call.clone()) else { return };
        let answer = match (in_flight.outcome, in_flight.answer.take()) {
            (PlannedOutcome::Completed, None) => {
                in_flight.answer = Some(self.apply(&call));
                client.in_flight = Some(in_flight);
                return;
            }
            (PlannedOutcome::Completed, Some(answer)) => answer,
            (PlannedOutcome::Rejected, _) => Answer::Refused("no leader".to_owned()),
            (PlannedOutcome::TimedOut, _) => {
                match self.random.index(3) {
                    0 => drop(self.apply(&call)),
                    1 => self.delayed.push(call),
                    _ => {}
                }
                *client = Client { process: self.next_process, ..Client::default() };
                self.next_process += 1;
                return;
            }
        };
        if let (Call::Read(key), Answer::Value { value: Some((value, revision)), .. }) = (&call, &answer) {
            client.last_read = Some((key.clone(), *value, *revision));
        }
        if let Some(op) = self.history.get_mut(in_flight.index) {
            (op.returned, op.answer) = (self.clock, answer);
        }
    }

    /// Applies a call atomically. This is the operation's linearization point.
    fn apply(&mut self, call: &Call) -> Answer {
        match call {
            Call::Read(key) => {
                return Answer::Value { value: self.registers.get(key).copied(), revision: self.revision };
            }
            Call::ReadLists(keys) => {
                let lists = keys.iter().filter_map(|key| self.lists.get_key_value(key));
                let lists = lists.map(|(key, list)| (key.clone(), list.clone())).collect();
                return Answer::Lists { lists, revision: self.revision };
            }
            Call::ReadSet => {
                let mut members = self.members.clone();
                members.sort_unstable();
                return Answer::Set { members, revision: self.revision };
            }
            Call::Cas { key, revision, .. }
                if self.registers.get(key).map(|(_, current)| *current) != Some(*revision) =>
            {
                return Answer::Refused(CONFLICT.to_owned());
            }
            Call::Remove(member) if !self.members.contains(member) => {
                return Answer::Refused("not found".to_owned());
            }
            _ => {}
        }
        self.revision += 1;
        let revision = self.revision;
        match call {
            Call::Write(key, to) | Call::Cas { key, to, .. } => {
                self.registers.insert(key.clone(), (*to, revision));
            }
            Call::Append(key, value) => self.lists.entry(key.clone()).or_default().push(*value),
            Call::Add(member) => self.members.push(*member),
            Call::Remove(member) => self.members.retain(|other| other != member),
            Call::Read(_) | Call::ReadLists(_) | Call::ReadSet => {}
        }
        Answer::Done { revision }
    }
}
