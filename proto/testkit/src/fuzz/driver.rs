//! The fuzzing loop: mutates the inputs of a committed corpus and checks a target's properties on each, for a limited
//! time.
//!
//! A target's check panics if a property is violated, and otherwise returns a short description of the outcome. An
//! input with a new outcome is kept and mutated further, which substitutes for compiler-instrumented coverage. A
//! failing input is minimized and saved to a file. The same seed produces the same inputs.
//!
//! Environment variables:
//! - `FUZZ_SECONDS`: how long to fuzz each target.
//! - `FUZZ_SEED`: the random seed.
//! - `FUZZ_ONLY`: run only the input in this file.
//! - `FUZZ_LAST`: write each input to this file before running it, to capture inputs that kill the process.
//! - `FUZZ_GROW`: if set, add small inputs with new outcomes to the corpus.

use super::mutate::{self, Random};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Once};
use std::time::{Duration, Instant};

/// Default for `FUZZ_SECONDS`: run only the corpus.
const DEFAULT_SECONDS: u64 = 0;
/// Maximum input length in bytes.
pub const MAX_INPUT_BYTES: usize = 16 * 1024;
/// Maximum number of inputs kept in memory.
const MAX_POOL_SIZE: usize = 4096;
/// Maximum length in bytes of an input that is added to the corpus.
const MAX_CORPUS_INPUT_BYTES: usize = 1024;
/// Time limit for minimizing a failing input.
const MINIMIZE_TIMEOUT: Duration = Duration::from_secs(10);
/// The process is aborted if one input runs for this long.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// A structure-aware mutation. Takes the input to mutate and a second input to copy parts from.
pub type Mutation = fn(&mut Random, &[u8], &[u8]) -> Option<Vec<u8>>;

/// A fuzz target.
pub struct Target<'a> {
    /// The target's name, which is also the name of its corpus directory.
    pub name: &'a str,
    /// Tokens of the input language, which mutations insert.
    pub dictionary: &'a [&'a str],
    /// A structure-aware mutation, used instead of a byte mutation half of the time.
    pub structured: Option<Mutation>,
    /// Maximum CPU time for one input.
    pub cpu_limit: Duration,
    /// Checks one input. Panics if a property is violated, and otherwise describes the outcome.
    pub check: &'a dyn Fn(&[u8]) -> String,
}

/// Runs a target on its corpus, and then on mutated inputs until the time limit.
///
/// # Panics
/// Panics if a property is violated. The message includes the input's file and, for a mutated input, the seed.
pub fn fuzz(target: &Target<'_>) {
    install_panic_hook();
    let mut run = Run::new(target);
    if let Some(only_path) = std::env::var_os("FUZZ_ONLY") {
        let input = std::fs::read(only_path).unwrap();
        println!("{}: {}", target.name, (target.check)(&input));
        return;
    }
    for (path, input) in corpus(target.name) {
        if let Err(failure) = run.run_input(&input) {
            panic!("{}: {} violates a property: {failure}", target.name, path.display());
        }
        run.pool.push(input);
    }
    assert!(!run.pool.is_empty(), "{} has no corpus", target.name);
    let committed = run.pool.len();
    let start = Instant::now();
    while start.elapsed() < run.duration {
        let input = run.next_input();
        match run.run_input(&input) {
            Err(failure) => run.minimize_and_fail(input, &failure),
            Ok(true) => run.keep(input),
            Ok(false) => {}
        }
    }
    let (seconds, kept) = (start.elapsed().as_secs_f64(), run.pool.len() - committed);
    println!(
        "fuzz {}: {} runs in {seconds:.0} s ({:.0}/s), {committed} corpus inputs, {kept} new inputs, {} \
             distinct outcomes, longest run {} ms, seed {}",
        target.name,
        run.count,
        run.count as f64 / seconds,
        run.outcomes.len(),
        run.longest_run.as_millis(),
        run.seed
    );
}

/// Returns a target's committed inputs, sorted by file name.
fn corpus(name: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let files = std::fs::read_dir(corpus_dir(name)).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = files.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect();
    files.sort();
    files
}

fn corpus_dir(name: &str) -> PathBuf {
    // The corpora of all crates are in the server's test directory.
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../server/tests/fuzz/corpus").join(name)
}

struct Run<'a> {
    target: &'a Target<'a>,
    seed: u64,
    duration: Duration,
    random: Random,
    pool: Vec<Vec<u8>>,
    outcomes: BTreeSet<String>,
    count: u64,
    longest_run: Duration,
    /// The current input and its start time, shared with the watchdog thread.
    current_input: Arc<Mutex<(Instant, Vec<u8>)>>,
    last_input_path: Option<PathBuf>,
    grow_corpus: bool,
}

impl<'a> Run<'a> {
    fn new(target: &'a Target<'a>) -> Self {
        let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect(name));
        let clock = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        let seed = number("FUZZ_SEED").unwrap_or(clock.as_nanos() as u64 % 1_000_000_007);
        let current_input = Arc::new(Mutex::new((Instant::now(), Vec::new())));
        spawn_watchdog(target.name.to_owned(), Arc::downgrade(&current_input));
        Self {
            target,
            seed,
            duration: Duration::from_secs(number("FUZZ_SECONDS").unwrap_or(DEFAULT_SECONDS)),
            random: Random::new(seed),
            pool: Vec::new(),
            outcomes: BTreeSet::new(),
            count: 0,
            longest_run: Duration::ZERO,
            current_input,
            last_input_path: std::env::var_os("FUZZ_LAST").map(PathBuf::from),
            grow_corpus: std::env::var_os("FUZZ_GROW").is_some(),
        }
    }

    /// Checks one input and returns whether its outcome is new.
    fn run_input(&mut self, input: &[u8]) -> Result<bool, String> {
        if let Some(path) = &self.last_input_path {
            std::fs::write(path, input).unwrap();
        }
        *self.current_input.lock().unwrap() = (Instant::now(), input.to_vec());
        self.count += 1;
        let before = thread_cpu_time();
        let outcome = run_check(self.target, input)?;
        let cpu_time = thread_cpu_time().saturating_sub(before);
        self.longest_run = self.longest_run.max(cpu_time);
        if cpu_time > self.target.cpu_limit {
            return Err(format!("the input took {} ms of CPU time", cpu_time.as_millis()));
        }
        Ok(self.outcomes.insert(normalize_outcome(&outcome)))
    }

    /// Generates a new input by mutating and combining inputs from the pool.
    fn next_input(&mut self) -> Vec<u8> {
        let random = &mut self.random;
        // Favour the newest inputs, which are the least explored.
        let newest = self.pool.len() - self.pool.len() / 4;
        let index =
            if random.chance(2) { random.below(self.pool.len()) } else { newest + random.below(self.pool.len() / 4) };
        let mut input = self.pool[index.min(self.pool.len() - 1)].clone();
        for _ in 0..=random.below(4) {
            let other = &self.pool[random.below(self.pool.len())];
            let structured = self.target.structured.filter(|_| random.chance(2));
            input = match structured.and_then(|mutation| mutation(random, &input, other)) {
                Some(mutated) => mutated,
                None => mutate::bytes(random, &input, other, self.target.dictionary),
            };
            input.truncate(MAX_INPUT_BYTES);
        }
        input
    }

    fn keep(&mut self, input: Vec<u8>) {
        if self.grow_corpus && input.len() <= MAX_CORPUS_INPUT_BYTES {
            std::fs::write(corpus_dir(self.target.name).join(file_name(&input)), &input).unwrap();
        }
        if self.pool.len() < MAX_POOL_SIZE {
            self.pool.push(input);
        }
    }

    /// Minimizes a failing input, saves it and panics.
    fn minimize_and_fail(&self, mut input: Vec<u8>, failure: &str) -> ! {
        let start = Instant::now();
        let mut failure = failure.to_owned();
        let mut chunk_len = input.len() / 2;
        while chunk_len > 0 && start.elapsed() < MINIMIZE_TIMEOUT {
            let mut offset = 0;
            while offset < input.len() && start.elapsed() < MINIMIZE_TIMEOUT {
                let mut candidate = input.clone();
                candidate.drain(offset..(offset + chunk_len).min(input.len()));
                match run_check(self.target, &candidate) {
                    Err(candidate_failure) => (input, failure) = (candidate, candidate_failure),
                    Ok(_) => offset += chunk_len,
                }
            }
            chunk_len /= 2;
        }
        let path = save_input(self.target.name, &input);
        panic!(
            "{}: property violated (seed {}, run {}): {failure}\ninput of {} bytes, in {}:\n{}",
            self.target.name,
            self.seed,
            self.count,
            input.len(),
            path.display(),
            String::from_utf8_lossy(&input)
        );
    }
}

fn save_input(name: &str, input: &[u8]) -> PathBuf {
    let dir = std::env::temp_dir().join("fairlead-fuzz");
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join(format!("{name}-{}", file_name(input)));
    std::fs::write(&path, input).unwrap();
    path
}

/// Returns a file name derived from the input's FNV-1a hash.
fn file_name(input: &[u8]) -> String {
    let hash = input
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3));
    format!("{hash:016x}")
}

/// Strips the input-specific parts from an outcome: quoted text and everything except letters and spaces.
fn normalize_outcome(outcome: &str) -> String {
    let unquoted = outcome.split('"').step_by(2).flat_map(str::chars);
    unquoted.filter(|char| char.is_ascii_alphabetic() || *char == ' ').take(80).collect()
}

/// Returns the CPU time used by this thread.
fn thread_cpu_time() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_THREAD).unwrap();
    let micros = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Duration::from_micros(micros.try_into().unwrap_or(0))
}

thread_local!(static QUIET: Cell<bool> = const { Cell::new(false) });

/// Installs a panic hook that silences panics inside checks, so that a failure is reported only once, after
/// minimization.
fn install_panic_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            QUIET.with(|quiet| {
                if quiet.get() {
                    let location = info.location().map(ToString::to_string).unwrap_or_default();
                    PANIC_LOCATION.with(|slot| slot.replace(location));
                } else {
                    previous_hook(info);
                }
            });
        }));
    });
}

thread_local!(static PANIC_LOCATION: std::cell::RefCell<String> = const { std::cell::RefCell::new(String::new()) });

/// Runs the target's check and returns its outcome, or the panic message and location.
fn run_check(target: &Target<'_>, input: &[u8]) -> Result<String, String> {
    QUIET.with(|quiet| quiet.set(true));
    let outcome = catch_unwind(AssertUnwindSafe(|| (target.check)(input)));
    QUIET.with(|quiet| quiet.set(false));
    outcome.map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default();
        format!("{text} ({})", PANIC_LOCATION.with(|location| location.take()))
    })
}

/// Spawns a thread that saves the input and aborts the process if a check hangs.
fn spawn_watchdog(name: String, current_input: std::sync::Weak<Mutex<(Instant, Vec<u8>)>>) {
    std::thread::spawn(move || {
        while let Some(current_input) = current_input.upgrade() {
            let (since, input) = current_input.lock().unwrap().clone();
            drop(current_input);
            if since.elapsed() > HANG_TIMEOUT {
                eprintln!("{name}: an input of {} bytes hangs: {}", input.len(), save_input(&name, &input).display());
                std::process::abort();
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    });
}
