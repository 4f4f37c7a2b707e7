//! Tests of the checkers: valid histories pass, every kind of mutation is detected, independent searches agree, and
//! failures known from other systems are classified correctly.

mod agreement;
mod fixtures;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;

use super::generate::{HistoryConfig, Mutation, generate, mutate};
use super::*;
use crate::history::{Answer, Operation, Verdict};
use crate::random::Random;

fn failing_checkers(history: &[Operation]) -> Vec<&'static str> {
    let is_broken = |verdict: &Verdict| matches!(verdict, Verdict::Broken(_));
    check(history).into_iter().filter(|(_, verdict)| is_broken(verdict)).map(|(checker, _)| checker).collect()
}

fn anomaly_kinds(verdict: &Verdict) -> Vec<&'static str> {
    match verdict {
        Verdict::Broken(anomalies) => anomalies.iter().map(|anomaly| anomaly.kind).collect(),
        _ => Vec::new(),
    }
}

fn config_for_seed(seed: u64) -> HistoryConfig {
    let mut random = Random::new(seed ^ 0x5eed);
    let weights = [[1, 1, 1], [1, 0, 0], [0, 1, 0], [0, 0, 1]][random.index(4)];
    HistoryConfig {
        processes: 1 + random.index(8) as u32,
        keys: 1 + random.index(3),
        weights,
        unknown: [0, 50, 300][random.index(3)],
        refused: [0, 50, 300][random.index(3)],
        ..HistoryConfig::default()
    }
}

/// Calls `test` with every number below `count`, on two threads.
fn for_each_seed(count: u64, test: impl Fn(u64) + Sync) {
    std::thread::scope(|scope| {
        for half in 0..2 {
            let test = &test;
            scope.spawn(move || (half..count).step_by(2).for_each(test));
        }
    });
}

/// Returns `large` if `FAIRLEAD_LARGE_CHECKS` is set, otherwise `small`. The large checks take a minute in a release
/// build.
fn scaled(small: u64, large: u64) -> u64 {
    if std::env::var_os("FAIRLEAD_LARGE_CHECKS").is_some() { large } else { small }
}

#[test]
fn valid_histories_pass() {
    for_each_seed(10_000, |seed| {
        let history = generate(seed, &config_for_seed(seed));
        assert_eq!(history.len(), 30);
        for (checker, verdict) in check(&history) {
            assert_eq!(verdict, Verdict::Valid, "{checker} with seed {seed}: {history:#?}");
        }
    });
}

#[test]
fn detects_every_mutation() {
    let mut table = Vec::new();
    for mutation in Mutation::ALL {
        let weights = match mutation {
            Mutation::StaleRead | Mutation::ReadWentBack | Mutation::CasOnOldRevision => [1, 0, 0],
            Mutation::SwappedOrder | Mutation::TornSnapshot => [0, 1, 0],
            Mutation::LostAdd | Mutation::Resurrected => [0, 0, 1],
            _ => [1, 1, 1],
        };
        let totals = Mutex::new((BTreeMap::<&str, u64>::new(), 0, 0));
        for_each_seed(2, |half| {
            let mut seed = half;
            let mut mutants = 0;
            while mutants < 5_000 {
                let refused = if mutation == Mutation::ReadOfRefused { 200 } else { 50 };
                let config = HistoryConfig { weights, refused, ..HistoryConfig::default() };
                seed += 2;
                let Some(mutant) = mutate(&generate(seed, &config), mutation, seed) else { continue };
                mutants += 1;
                let checkers = failing_checkers(&mutant);
                assert!(!checkers.is_empty(), "{mutation:?} with seed {seed} was not detected: {mutant:#?}");
                let mut totals = totals.lock().unwrap();
                checkers.iter().for_each(|checker| *totals.0.entry(checker).or_default() += 1);
            }
            let mut totals = totals.lock().unwrap();
            totals.1 += mutants;
            totals.2 += seed / 2;
        });
        let totals = totals.into_inner().unwrap();
        assert!(totals.1 * 2 > totals.2, "{mutation:?} was applicable to only {} of {} histories", totals.1, totals.2);
        table.push((mutation, totals));
    }
    let checkers = ["witness", "wgl", "append", "set", "snapshots"];
    eprintln!(
        "{:<18}{:>8}{:>8}{}",
        "mutation",
        "tried",
        "mutants",
        checkers.map(|name| format!("{name:>10}")).join("")
    );
    for (mutation, (detections, mutants, tried)) in table {
        let counts = checkers.map(|name| format!("{:>10}", detections.get(name).copied().unwrap_or_default()));
        eprintln!("{:<18}{tried:>8}{mutants:>8}{}", format!("{mutation:?}"), counts.join(""));
    }
}

/// Makes a read near the end stale by giving it the different result of a much earlier read of the same key.
fn with_a_stale_read(mut history: Vec<Operation>) -> Vec<Operation> {
    let later = (0..history.len()).rev().find_map(|later| {
        let earlier = (0..later).rev().skip(100).take(100_000).find(|earlier| {
            let (earlier, later) = (&history[*earlier], &history[later]);
            let is_read = matches!((&earlier.answer, &later.answer), (Answer::Value { .. }, Answer::Value { .. }));
            is_read && earlier.call == later.call && earlier.answer != later.answer
        })?;
        Some((earlier, later))
    });
    let (earlier, later) = later.unwrap();
    history[later].answer = history[earlier].answer.clone();
    history
}

fn check_large_histories(operations: usize) {
    let configs = [
        (
            "registers",
            HistoryConfig {
                operations,
                processes: 16,
                keys: 2000,
                weights: [1, 0, 0],
                unknown: 5,
                ..HistoryConfig::default()
            },
        ),
        (
            "one register",
            HistoryConfig {
                operations,
                processes: 16,
                keys: 1,
                weights: [1, 0, 0],
                unknown: 20,
                ..HistoryConfig::default()
            },
        ),
        (
            "lists",
            HistoryConfig {
                operations,
                processes: 16,
                keys: 20,
                weights: [0, 1, 0],
                span: 1000,
                ..HistoryConfig::default()
            },
        ),
        ("set", HistoryConfig { operations, processes: 16, weights: [0, 0, 1], ..HistoryConfig::default() }),
    ];
    for (name, config) in configs {
        let span = if name.contains("register") { operations } else { config.span };
        let history = generate(1, &HistoryConfig { span, ..config });
        assert_eq!(history.len(), operations);
        let start = Instant::now();
        for (checker, verdict) in check(&history) {
            assert_eq!(verdict, Verdict::Valid, "{name}: {checker}");
        }
        let seconds = start.elapsed().as_secs_f64();
        eprintln!("{operations} operations, {name}: {seconds:.1} s with all checkers");
        if name.contains("register") {
            let start = Instant::now();
            assert_eq!(wgl::check_registers(&history), Verdict::Valid);
            eprintln!("    wgl alone {:.1} s", start.elapsed().as_secs_f64());
            let start = Instant::now();
            let verdict = wgl::check_registers(&with_a_stale_read(history));
            assert_eq!(anomaly_kinds(&verdict), ["not-linearizable"], "{verdict:?}");
            eprintln!("    wgl with a stale read {:.1} s", start.elapsed().as_secs_f64());
        }
    }
}

#[test]
fn checks_large_histories() {
    check_large_histories(scaled(50_000, 1_000_000) as usize);
}

#[test]
fn search_stays_within_budget_on_invalid_histories() {
    // High concurrency on one register, so that a conflict has many possible causes.
    let mutations = [Mutation::StaleRead, Mutation::ReadWentBack, Mutation::CasOnOldRevision, Mutation::Phantom];
    let stats = Mutex::new((0, 0, 0.0));
    for_each_seed(scaled(200, 5_000), |seed| {
        let config = HistoryConfig {
            operations: 500,
            processes: 16,
            keys: 1,
            weights: [1, 0, 0],
            unknown: 100,
            ..HistoryConfig::default()
        };
        let history = generate(seed, &config);
        let Some(mutant) = mutate(&history, mutations[seed as usize % 4], seed) else { return };
        let start = Instant::now();
        let verdict = wgl::check_registers_with_budget(&mutant, 1_000_000);
        assert!(!matches!(verdict, Verdict::Unknown(_)), "seed {seed}: {verdict:?}");
        let seconds = start.elapsed().as_secs_f64();
        let mut stats = stats.lock().unwrap();
        stats.0 += 1;
        stats.1 += u64::from(verdict != Verdict::Valid);
        stats.2 = seconds.max(stats.2);
    });
    let (total, broken, seconds) = stats.into_inner().unwrap();
    eprintln!("wgl rejected {broken} of {total} invalid histories of 500 operations; the slowest took {seconds:.3} s");
    assert!(broken > total / 2);
}
