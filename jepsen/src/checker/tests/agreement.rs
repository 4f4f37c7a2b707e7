//! Compares the WGL checker with searches that use none of its pruning rules: stateright's on tiny histories, and a
//! memoized brute-force search on small ones.

use std::collections::BTreeSet;
use std::sync::Mutex;

use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};

use super::{HistoryConfig, Random, for_each_seed, generate, scaled, wgl};
use crate::history::{Answer, Call, Operation, Verdict};

/// stateright's sequential specification of a register.
#[derive(Clone)]
struct Register(Option<u64>);

#[derive(Clone, Debug, PartialEq)]
enum Ret {
    Done,
    Conflict,
    Value(Option<u64>),
}

impl SequentialSpec for Register {
    type Op = Call;
    type Ret = Ret;

    fn invoke(&mut self, op: &Call) -> Ret {
        match op {
            Call::Write(_, to) => self.0 = Some(*to),
            Call::Cas { from, .. } if self.0 != Some(*from) => return Ret::Conflict,
            Call::Cas { to, .. } => self.0 = Some(*to),
            _ => return Ret::Value(self.0),
        }
        Ret::Done
    }
}

fn stateright_passes(history: &[Operation]) -> bool {
    let mut tester = LinearizabilityTester::new(Register(None));
    let mut events = Vec::new();
    for (index, op) in history.iter().enumerate() {
        let ret = match &op.answer {
            Answer::Done { .. } => Some(Ret::Done),
            Answer::Value { value, .. } => Some(Ret::Value(value.map(|(value, _)| value))),
            Answer::Refused(reason) if reason == "conflict" => Some(Ret::Conflict),
            Answer::Unknown(_) if op.is_write() => None,
            _ => continue,
        };
        events.push((op.called, false, index, None));
        if ret.is_some() {
            events.push((op.returned, true, index, ret));
        }
    }
    events.sort_by_key(|(time, is_return, index, _)| (*time, *is_return, *index));
    for (_, _, index, ret) in events {
        match ret {
            // Use one thread ID per operation: real time alone gives the same ordering.
            None => drop(tester.on_invoke(index, history[index].call.clone()).unwrap()),
            Some(ret) => drop(tester.on_return(index, ret).unwrap()),
        }
    }
    tester.is_consistent()
}

/// Generates at most 8 operations with random times and responses. Most such histories are invalid in ways that the
/// generator of valid histories never produces.
fn random_history(random: &mut Random) -> Vec<Operation> {
    let count = 2 + random.index(7);
    let mut values = vec![99];
    let mut history: Vec<Operation> = Vec::new();
    let width = 2 + random.index(12);
    for index in 0..count {
        let called = random.index(24) as u64;
        let returned = called + random.index(width) as u64;
        let value = values[random.index(values.len())];
        let to = index as u64 + 1;
        let key = || "r".to_owned();
        let call = match random.index(3) {
            0 => Call::Read(key()),
            1 => Call::Write(key(), to),
            _ => Call::Cas { key: key(), from: random.index(count + 2) as u64, revision: 0, to },
        };
        if !matches!(call, Call::Read(_)) {
            values.push(to);
        }
        let answer = match (random.index(6), &call) {
            (0, Call::Write(..) | Call::Cas { .. }) => Answer::Unknown(String::new()),
            (1 | 2, Call::Cas { .. }) => Answer::Refused("conflict".to_owned()),
            (3, Call::Cas { .. }) => Answer::Refused("no leader".to_owned()),
            (0, Call::Read(_)) => Answer::Value { value: None, revision: 0 },
            (_, Call::Read(_)) => Answer::Value { value: Some((value, 0)), revision: 0 },
            _ => Answer::Done { revision: 0 },
        };
        let returned = if matches!(answer, Answer::Unknown(_)) { u64::MAX } else { returned };
        history.push(Operation { process: index as u32, node: 1, called, returned, call, answer });
    }
    // So far reads only return values of earlier operations. Let half of them choose among all values.
    for op in &mut history {
        if let Answer::Value { value: Some((value, _)), .. } = &mut op.answer
            && random.per_mille(500)
        {
            *value = values[random.index(values.len())];
        }
    }
    history
}

fn tiny_history(seed: u64) -> Vec<Operation> {
    let mut random = Random::new(seed);
    if seed.is_multiple_of(2) {
        return random_history(&mut random);
    }
    let config = HistoryConfig {
        operations: 8,
        processes: 2 + random.index(4) as u32,
        keys: 1,
        weights: [1, 0, 0],
        unknown: 150,
        ..HistoryConfig::default()
    };
    let mut history = generate(seed, &config);
    for _ in 0..random.index(3) {
        let (target, source) = (random.index(8), random.index(8));
        let answer = history[source].answer.clone();
        match (&mut history[target].answer, answer, random.index(2)) {
            (Answer::Value { value, .. }, Answer::Value { value: other, .. }, _) => *value = other,
            (Answer::Done { .. }, _, 0) => history[target].answer = Answer::Refused("no leader".to_owned()),
            (Answer::Refused(reason), _, 1) if reason == "conflict" => {
                history[target].answer = Answer::Done { revision: 0 }
            }
            _ => {}
        }
    }
    history
}

fn agree_with_stateright(count: u64) {
    let verdicts = Mutex::new([0_u64; 2]);
    for_each_seed(count, |seed| {
        let history = tiny_history(seed);
        if !history.iter().any(Operation::is_done) {
            return;
        }
        let verdict = wgl::check_registers(&history);
        assert!(!matches!(verdict, Verdict::Unknown(_)));
        let passes = verdict == Verdict::Valid;
        assert_eq!(passes, stateright_passes(&history), "seed {seed}: {verdict:?} of {history:#?}");
        verdicts.lock().unwrap()[usize::from(passes)] += 1;
    });
    let [broken, valid] = verdicts.into_inner().unwrap();
    eprintln!("stateright agrees on {valid} valid and {broken} broken histories");
    assert!(broken > count / 10 && valid > count / 10);
}

#[test]
fn wgl_agrees_with_stateright() {
    agree_with_stateright(scaled(4_000, 1_000_000));
}

/// Searches without pruning: tries every operation that may come next, memoizing visited states.
fn brute_force_passes(history: &[Operation]) -> bool {
    let is_relevant = |op: &&Operation| match &op.answer {
        Answer::Refused(reason) => reason == "conflict",
        Answer::Unknown(_) => op.is_write(),
        _ => true,
    };
    let ops: Vec<&Operation> = history.iter().filter(is_relevant).collect();
    let mut seen = BTreeSet::new();
    let mut stack = vec![(0_u32, None)];
    while let Some((placed, state)) = stack.pop() {
        if !seen.insert((placed, state)) {
            continue;
        }
        let remaining = || ops.iter().enumerate().filter(|(index, _)| placed & (1 << index) == 0);
        if remaining().all(|(_, op)| !op.is_write() && !op.is_done() || matches!(op.answer, Answer::Unknown(_))) {
            return true;
        }
        let limit = remaining().map(|(_, op)| op.returned).min().unwrap();
        for (index, op) in remaining().filter(|(_, op)| op.called <= limit) {
            let mut register = Register(state);
            let ret = register.invoke(&op.call);
            let fits = match &op.answer {
                Answer::Done { .. } => ret == Ret::Done,
                Answer::Value { value, .. } => ret == Ret::Value(value.map(|(value, _)| value)),
                Answer::Refused(_) => ret == Ret::Conflict,
                _ => true,
            };
            if fits {
                stack.push((placed | 1 << index, register.0));
            }
        }
    }
    false
}

/// Generates up to 16 highly concurrent operations with many conflicts, then alters a few responses and times.
fn contended_history(seed: u64) -> Vec<Operation> {
    let mut random = Random::new(seed);
    let config = HistoryConfig {
        operations: 6 + random.index(11),
        processes: 2 + random.index(7) as u32,
        keys: 1,
        weights: [1, 0, 0],
        unknown: [50, 200, 400][random.index(3)],
        refused: 0,
        ..HistoryConfig::default()
    };
    let mut history = generate(seed, &config);
    let values: Vec<u64> = (1..=config.operations as u64).collect();
    for _ in 0..random.index(8) {
        let index = random.index(history.len());
        let value = values[random.index(values.len())];
        let op = &mut history[index];
        match (random.index(6), &mut op.call, &mut op.answer) {
            (0 | 1, _, _) => op.called = op.called.saturating_sub(random.index(5000) as u64),
            (2, _, Answer::Unknown(_)) => {}
            (2 | 3, _, _) => op.returned = op.returned.saturating_add(random.index(5000) as u64),
            (4, Call::Cas { from, .. }, _) => *from = value,
            (4, Call::Read(_), Answer::Value { value: Some(shown), .. }) => shown.0 = value,
            (5, Call::Cas { .. }, answer @ Answer::Done { .. }) => *answer = Answer::Refused("conflict".to_owned()),
            (5, Call::Write(key, to), answer) => {
                op.call = Call::Cas { key: key.clone(), from: value, revision: 0, to: *to };
                *answer = Answer::Refused("conflict".to_owned());
            }
            _ => {}
        }
    }
    history
}

fn agree_with_brute_force(count: u64) {
    let verdicts = Mutex::new([0_u64; 2]);
    for_each_seed(count, |seed| {
        let history = contended_history(seed);
        if !history.iter().any(Operation::is_done) {
            return;
        }
        let verdict = wgl::check_registers(&history);
        let passes = verdict == Verdict::Valid;
        assert_eq!(passes, brute_force_passes(&history), "seed {seed}: {verdict:?} of {history:#?}");
        verdicts.lock().unwrap()[usize::from(passes)] += 1;
    });
    let [broken, valid] = verdicts.into_inner().unwrap();
    eprintln!("brute force agrees on {valid} valid and {broken} broken histories");
    assert!(broken > count / 10 && valid > count / 10);
}

#[test]
fn wgl_agrees_with_brute_force() {
    agree_with_brute_force(scaled(4_000, 1_000_000));
}
