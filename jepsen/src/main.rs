//! The `fairlead-jepsen` command: runs scenarios and reports the results.
//!
//! Exit codes: 0 if all checks passed, 1 if a guarantee was violated, 2 if the result is inconclusive.

use anyhow::{Context as _, ensure};
use clap::{Parser, Subcommand};
use fairlead_jepsen::random::Random;
use fairlead_jepsen::report::{Outcome, Report};
use fairlead_jepsen::run::run;
use fairlead_jepsen::scenario::Plan;
use fairlead_jepsen::scenario::{ALL, Scenario, named};
use fairlead_jepsen::{cluster, disk, hosts, mutants};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Jepsen-style consistency tests: run Fairlead, inject faults and check the recorded history. Needs root.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Subcommand)]
enum What {
    /// List the scenarios
    List,
    /// Check that the harness detects each mutant (a deliberate bug), and that the same seeds pass without it
    Mutants {
        /// Mutants to test [default: all]
        mutants: Vec<String>,
        /// Path of a fairlead binary built with the `mutants` feature
        #[arg(long)]
        fairlead: PathBuf,
        /// Test only this many mutants, selected by the seed
        #[arg(long)]
        count: Option<usize>,
        /// Length of the fault phase in seconds; extended if a planned fault class has not occurred often enough
        #[arg(long, default_value_t = 25)]
        seconds: u64,
        /// Seed of each mutant's first run; each further run uses the next number [default: the current time]
        #[arg(long)]
        seed: Option<u64>,
        /// Maximum number of runs to detect each mutant
        #[arg(long, default_value_t = 3)]
        runs: u64,
        /// Output directory
        #[arg(long, default_value = "store")]
        store: PathBuf,
    },
    /// Serve a server's FUSE disk (started by the harness)
    #[command(hide = true, name = disk::SUBCOMMAND)]
    Disk {
        /// Mount point
        at: PathBuf,
        /// Directory that stores the files
        backing: PathBuf,
        /// Path of the control socket
        socket: PathBuf,
    },
    /// Run scenarios in sequence
    Run(Runs),
}

#[derive(clap::Args)]
struct Runs {
    /// Scenarios to run [default: every scenario except "all", "crash" (needs debug assertions) and, without --earlier,
    /// "upgrade"]
    scenarios: Vec<String>,
    /// Path of the fairlead binary under test
    #[arg(long)]
    fairlead: PathBuf,
    /// Path of an older fairlead binary to upgrade from
    #[arg(long)]
    earlier: Option<PathBuf>,
    /// Path of a kubectl binary to run as an additional client
    #[arg(long)]
    kubectl: Option<PathBuf>,
    /// Length of the fault phase in seconds; extended if a planned fault class has not occurred often enough
    #[arg(long, default_value_t = 40)]
    seconds: u64,
    /// Seed of the first scenario; each further scenario uses the next number [default: the current time]
    #[arg(long)]
    seed: Option<u64>,
    /// Output directory
    #[arg(long, default_value = "store")]
    store: PathBuf,
    /// Replay the faults in an earlier run's schedule.json; requires exactly one scenario
    #[arg(long)]
    schedule: Option<PathBuf>,
}

fn main() -> anyhow::Result<ExitCode> {
    match Args::parse().what {
        What::List => {
            for scenario in ALL {
                println!("{:10} {} ({} servers)", scenario.name, scenario.about, scenario.servers);
            }
            Ok(ExitCode::SUCCESS)
        }
        What::Disk { at, backing, socket } => {
            disk::serve(&at, &backing, &socket)?;
            Ok(ExitCode::SUCCESS)
        }
        What::Mutants { mutants, fairlead, count, seconds, seed, runs, store } => {
            let chosen = chosen_mutants(&mutants)?;
            let (chosen, seed) = some_of(chosen, count, seed.unwrap_or_else(now));
            let (program, store) = prepare(&fairlead, &store)?;
            hunt(&chosen, &Hunt { program, store, seconds, seed, runs })
        }
        What::Run(runs) => run_all(runs),
    }
}

/// Runs the selected scenarios and prints their reports.
fn run_all(runs: Runs) -> anyhow::Result<ExitCode> {
    let chosen: Vec<Scenario> = if runs.scenarios.is_empty() {
        let left_out = ["all", "crash", if runs.earlier.is_none() { "upgrade" } else { "" }];
        ALL.iter().filter(|scenario| !left_out.contains(&scenario.name)).copied().collect()
    } else {
        let named = runs.scenarios.iter().map(|name| {
            named(name).copied().with_context(|| format!("unknown scenario {name}; see `fairlead-jepsen list`"))
        });
        named.collect::<anyhow::Result<_>>()?
    };
    let upgrade = chosen.iter().any(|scenario| scenario.name == "upgrade");
    ensure!(runs.earlier.is_some() || !upgrade, "the upgrade scenario needs an older binary; pass --earlier PATH");
    let seconds = runs.seconds;
    let first = runs.seed.unwrap_or_else(now);
    let schedule = runs.schedule.map(|path| anyhow::Ok(serde_json::from_slice(&std::fs::read(path)?)?)).transpose()?;
    ensure!(schedule.is_none() || chosen.len() == 1, "--schedule requires exactly one scenario");
    let whole = |path: PathBuf| path.canonicalize().with_context(|| path.display().to_string());
    let (earlier, kubectl) = (runs.earlier.map(whole).transpose()?, runs.kubectl.map(whole).transpose()?);
    let (fairlead, store) = prepare(&runs.fairlead, &runs.store)?;
    let mut outcomes = Vec::new();
    for (place, scenario) in chosen.into_iter().enumerate() {
        let seed = first.wrapping_add(place as u64);
        eprintln!("{}: {} (seed {seed}, {seconds} s)", scenario.name, scenario.about);
        let plan = Plan {
            scenario,
            seconds,
            seed,
            program: fairlead.clone(),
            earlier: earlier.clone(),
            kubectl: kubectl.clone(),
            store: store.clone(),
            schedule: schedule.clone(),
            environment: Vec::new(),
        };
        match run(plan) {
            Ok(report) => {
                print!("{}", report.text());
                outcomes.push(report.outcome());
            }
            Err(error) => {
                println!("{} (seed {seed}): inconclusive: {error:#}", scenario.name);
                outcomes.push(Outcome::Unknown);
            }
        }
    }
    Ok(exit_code(&outcomes))
}

/// Creates the output directory and installs the signal handler. Returns the absolute paths of the binary and the
/// directory.
fn prepare(fairlead: &Path, store: &Path) -> anyhow::Result<(PathBuf, PathBuf)> {
    let fairlead = fairlead.canonicalize().with_context(|| fairlead.display().to_string())?;
    std::fs::create_dir_all(store).with_context(|| store.display().to_string())?;
    let store = store.canonicalize()?;
    clean_up_when_told_to_stop(store.clone())?;
    Ok((fairlead, store))
}

fn chosen_mutants(names: &[String]) -> anyhow::Result<Vec<(&'static str, &'static str)>> {
    if names.is_empty() {
        return Ok(mutants::ALL.to_vec());
    }
    let known = |name: &String| mutants::ALL.iter().find(|(mutant, _)| mutant == name).copied();
    names.iter().map(|name| known(name).with_context(|| format!("unknown mutant {name}"))).collect()
}

/// Selects at most `count` items at random, and returns them with the seed.
fn some_of<T>(mut of: Vec<T>, count: Option<usize>, seed: u64) -> (Vec<T>, u64) {
    let mut random = Random::new(seed);
    while of.len() > count.unwrap_or(usize::MAX) {
        let place = random.index(of.len());
        of.swap_remove(place);
    }
    (of, seed)
}

/// Settings for the `mutants` subcommand.
struct Hunt {
    program: PathBuf,
    store: PathBuf,
    seconds: u64,
    seed: u64,
    runs: u64,
}

impl Hunt {
    fn run(&self, scenario: &str, seed: u64, mutant: &str) -> anyhow::Result<Report> {
        let scenario = *named(scenario).context("unknown scenario")?;
        let (program, store) = (self.program.clone(), self.store.join(mutant));
        let environment = vec![("FAIRLEAD_MUTANT".to_owned(), mutant.to_owned())];
        run(Plan {
            scenario,
            seconds: self.seconds,
            seed,
            program,
            earlier: None,
            kubectl: None,
            store,
            schedule: None,
            environment,
        })
    }
}

/// Tries to detect each mutant. Then, as a control, reruns the seeds that detected them with no mutant enabled.
fn hunt(chosen: &[(&str, &str)], hunt: &Hunt) -> anyhow::Result<ExitCode> {
    let (mut missed, mut seeds) = (0, Vec::new());
    println!("{:20} {:10} {:>4} {:>8}  found by", "mutant", "scenario", "run", "seconds");
    for (mutant, scenario) in chosen {
        let begun = std::time::Instant::now();
        let mut found = None;
        for attempt in 0..hunt.runs {
            let seed = hunt.seed.wrapping_add(attempt);
            // A run that ended in an error does not count as a detection.
            let by = match hunt.run(scenario, seed, mutant) {
                Ok(report) => report.broken(),
                Err(error) => {
                    println!("{mutant:20} {scenario:10} inconclusive: {error:#}");
                    Vec::new()
                }
            };
            if !by.is_empty() {
                seeds.push((*scenario, seed));
                found = Some((attempt + 1, by.join(", ")));
                break;
            }
        }
        let seconds = begun.elapsed().as_secs();
        match found {
            Some((attempt, by)) => println!("{mutant:20} {scenario:10} {attempt:4} {seconds:8}  {by}"),
            None => {
                missed += 1;
                println!("{mutant:20} {scenario:10}    - {seconds:8}  not found");
            }
        }
    }
    seeds.sort_unstable();
    seeds.dedup();
    let mut wrong = 0;
    for (scenario, seed) in &seeds {
        let report = hunt.run(scenario, *seed, "none")?;
        if report.outcome() != Outcome::Valid {
            wrong += 1;
            print!("{}", report.text());
        }
    }
    println!(
        "{} of {} mutants found; {} of {} control runs without a mutant valid",
        chosen.len() - missed,
        chosen.len(),
        seeds.len() - wrong,
        seeds.len()
    );
    Ok(if missed + wrong == 0 { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Spawns a thread that, on SIGINT or SIGTERM, deletes the run's namespaces and mounts and exits the process.
fn clean_up_when_told_to_stop(store: PathBuf) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::spawn(move || {
        let told = runtime.block_on(async {
            let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
            tokio::select! {
                told = tokio::signal::ctrl_c() => told,
                _ = terminate.recv() => Ok(()),
            }
        });
        if told.is_ok() {
            hosts::sweep();
            cluster::sweep(&store);
            std::process::exit(130);
        }
    });
    Ok(())
}

fn exit_code(outcomes: &[Outcome]) -> ExitCode {
    let count = |wanted: Outcome| outcomes.iter().filter(|outcome| **outcome == wanted).count();
    let (valid, broken, unknown) = (count(Outcome::Valid), count(Outcome::Broken), count(Outcome::Unknown));
    println!("{valid} valid, {broken} broken, {unknown} unknown");
    match (broken, unknown) {
        (0, 0) => ExitCode::SUCCESS,
        (0, _) => ExitCode::from(2),
        _ => ExitCode::from(1),
    }
}

/// Returns the default seed: the current Unix time in seconds.
fn now() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(1, |since| since.as_secs())
}
