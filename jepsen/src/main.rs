//! The `fairlead-jepsen` command: runs scenarios and reports the results.
//!
//! Exit codes: 0 if all checks passed, 1 if a guarantee was violated, 2 if the result is inconclusive.

use anyhow::{Context as _, ensure};
use clap::{Parser, Subcommand};
use fairlead_jepsen::random::Random;
use fairlead_jepsen::report::{Outcome, Report};
use fairlead_jepsen::run::run;
use fairlead_jepsen::scenario::Plan;
use fairlead_jepsen::scenario::{self, Scenario, find_scenario};
use fairlead_jepsen::{cluster, disk, hosts, mutants};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Jepsen-style consistency tests: run Fairlead, inject faults and check the recorded history. Needs root.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    what: Command,
}

#[derive(Subcommand)]
enum Command {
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
    Run(RunArgs),
}

#[derive(clap::Args)]
struct RunArgs {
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
        Command::List => {
            for scenario in scenario::all() {
                println!("{:10} {} ({} servers)", scenario.name, scenario.about, scenario.servers);
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Disk { at, backing, socket } => {
            disk::serve(&at, &backing, &socket)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Mutants { mutants, fairlead, count, seconds, seed, runs, store } => {
            let chosen = select_mutants(&mutants)?;
            let (chosen, seed) = sample(chosen, count, seed.unwrap_or_else(seed_from_clock));
            let (program, store) = prepare(&fairlead, &store)?;
            test_mutants(&chosen, &MutantConfig { program, store, seconds, seed, runs })
        }
        Command::Run(args) => run_scenarios(args),
    }
}

/// Runs the selected scenarios and prints their reports.
fn run_scenarios(args: RunArgs) -> anyhow::Result<ExitCode> {
    let chosen: Vec<Scenario> = if args.scenarios.is_empty() {
        let excluded = ["all", "crash", if args.earlier.is_none() { "upgrade" } else { "" }];
        scenario::all().filter(|scenario| !excluded.contains(&scenario.name)).copied().collect()
    } else {
        let named = args.scenarios.iter().map(|name| {
            find_scenario(name).copied().with_context(|| format!("unknown scenario {name}; see `fairlead-jepsen list`"))
        });
        named.collect::<anyhow::Result<_>>()?
    };
    let upgrade = chosen.iter().any(|scenario| scenario.name == "upgrade");
    ensure!(args.earlier.is_some() || !upgrade, "the upgrade scenario needs an older binary; pass --earlier PATH");
    let seconds = args.seconds;
    let first_seed = args.seed.unwrap_or_else(seed_from_clock);
    let schedule = args.schedule.map(|path| anyhow::Ok(serde_json::from_slice(&std::fs::read(path)?)?)).transpose()?;
    ensure!(schedule.is_none() || chosen.len() == 1, "--schedule requires exactly one scenario");
    let canonicalize = |path: PathBuf| path.canonicalize().with_context(|| path.display().to_string());
    let (earlier, kubectl) = (args.earlier.map(canonicalize).transpose()?, args.kubectl.map(canonicalize).transpose()?);
    let (fairlead, store) = prepare(&args.fairlead, &args.store)?;
    let mut outcomes = Vec::new();
    for (index, scenario) in chosen.into_iter().enumerate() {
        let seed = first_seed.wrapping_add(index as u64);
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
    install_signal_cleanup(store.clone())?;
    Ok((fairlead, store))
}

fn select_mutants(names: &[String]) -> anyhow::Result<Vec<(&'static str, &'static str)>> {
    if names.is_empty() {
        return Ok(mutants::all().collect());
    }
    let find_mutant = |name: &String| mutants::all().find(|(mutant, _)| mutant == name);
    names.iter().map(|name| find_mutant(name).with_context(|| format!("unknown mutant {name}"))).collect()
}

/// Selects at most `count` items at random, and returns them with the seed.
fn sample<T>(mut items: Vec<T>, count: Option<usize>, seed: u64) -> (Vec<T>, u64) {
    let mut random = Random::new(seed);
    while items.len() > count.unwrap_or(usize::MAX) {
        let index = random.index(items.len());
        items.swap_remove(index);
    }
    (items, seed)
}

/// Settings for the `mutants` subcommand.
struct MutantConfig {
    program: PathBuf,
    store: PathBuf,
    seconds: u64,
    seed: u64,
    runs: u64,
}

impl MutantConfig {
    fn run(&self, scenario: &str, seed: u64, mutant: &str) -> anyhow::Result<Report> {
        let scenario = *find_scenario(scenario).context("unknown scenario")?;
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
fn test_mutants(chosen: &[(&str, &str)], config: &MutantConfig) -> anyhow::Result<ExitCode> {
    let (mut missed, mut seeds) = (0, Vec::new());
    println!("{:20} {:10} {:>4} {:>8}  found by", "mutant", "scenario", "run", "seconds");
    for (mutant, scenario) in chosen {
        let started = std::time::Instant::now();
        let mut found = None;
        for attempt in 0..config.runs {
            let seed = config.seed.wrapping_add(attempt);
            // A run that ended in an error does not count as a detection.
            let violations = match config.run(scenario, seed, mutant) {
                Ok(report) => report.violations(),
                Err(error) => {
                    println!("{mutant:20} {scenario:10} inconclusive: {error:#}");
                    Vec::new()
                }
            };
            if !violations.is_empty() {
                seeds.push((*scenario, seed));
                found = Some((attempt + 1, violations.join(", ")));
                break;
            }
        }
        let seconds = started.elapsed().as_secs();
        match found {
            Some((attempt, violations)) => println!("{mutant:20} {scenario:10} {attempt:4} {seconds:8}  {violations}"),
            None => {
                missed += 1;
                println!("{mutant:20} {scenario:10}    - {seconds:8}  not found");
            }
        }
    }
    seeds.sort_unstable();
    seeds.dedup();
    let mut failed_controls = 0;
    for (scenario, seed) in &seeds {
        let report = config.run(scenario, *seed, "none")?;
        if report.outcome() != Outcome::Valid {
            failed_controls += 1;
            print!("{}", report.text());
        }
    }
    println!(
        "{} of {} mutants found; {} of {} control runs without a mutant valid",
        chosen.len() - missed,
        chosen.len(),
        seeds.len() - failed_controls,
        seeds.len()
    );
    Ok(if missed + failed_controls == 0 { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Spawns a thread that, on SIGINT or SIGTERM, deletes the run's namespaces and mounts and exits the process.
fn install_signal_cleanup(store: PathBuf) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::spawn(move || {
        let signal_result = runtime.block_on(async {
            let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
            tokio::select! {
                signal_result = tokio::signal::ctrl_c() => signal_result,
                _ = terminate.recv() => Ok(()),
            }
        });
        if signal_result.is_ok() {
            hosts::delete_all_namespaces();
            cluster::unmount_all(&store);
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
fn seed_from_clock() -> u64 {
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since_epoch.map_or(1, |since_epoch| since_epoch.as_secs())
}
