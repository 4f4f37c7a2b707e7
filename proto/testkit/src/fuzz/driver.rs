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
const SECONDS: u64 = 0;
/// Maximum input length in bytes.
pub const LONGEST: usize = 16 * 1024;
/// Maximum number of inputs kept in memory.
const MOST_KEPT: usize = 4096;
/// Maximum length in bytes of an input that is added to the corpus.
const LONGEST_GROWN: usize = 1024;
/// Time limit for minimizing a failing input.
const CUTTING: Duration = Duration::from_secs(10);
/// The process is aborted if one input runs for this long.
const HANGS: Duration = Duration::from_secs(60);

/// A structure-aware mutation. Takes the input to mutate and a second input to copy parts from.
pub type Mutation = fn(&mut Random, &[u8], &[u8]) -> Option<Vec<u8>>;

/// A fuzz target.
pub struct Target<'a> {
    /// The target's name, which is also the name of its corpus directory.
    pub name: &'a str,
    /// Tokens of the input language, which mutations insert.
    pub words: &'a [&'a str],
    /// A structure-aware mutation, used instead of a byte mutation half of the time.
    pub structured: Option<Mutation>,
    /// Maximum CPU time for one input.
    pub within: Duration,
    /// Checks one input. Panics if a property is violated, and otherwise describes the outcome.
    pub law: &'a dyn Fn(&[u8]) -> String,
}

/// Runs a target on its corpus, and then on mutated inputs until the time limit.
///
/// # Panics
/// Panics if a property is violated. The message includes the input's file and, for a mutated input, the seed.
pub fn fuzz(target: &Target<'_>) {
    quiet_panics();
    let mut run = Run::new(target);
    if let Some(only) = std::env::var_os("FUZZ_ONLY") {
        let input = std::fs::read(only).unwrap();
        println!("{}: {}", target.name, (target.law)(&input));
        return;
    }
    for (path, input) in corpus(target.name) {
        if let Err(why) = run.ask(&input) {
            panic!("{}: {} violates a property: {why}", target.name, path.display());
        }
        run.pool.push(input);
    }
    assert!(!run.pool.is_empty(), "{} has no corpus", target.name);
    let committed = run.pool.len();
    let begun = Instant::now();
    while begun.elapsed() < run.time {
        let input = run.mutated();
        match run.ask(&input) {
            Err(why) => run.broken(input, &why),
            Ok(true) => run.keep(input),
            Ok(false) => {}
        }
    }
    let (seconds, kept) = (begun.elapsed().as_secs_f64(), run.pool.len() - committed);
    println!(
        "fuzz {}: {} runs in {seconds:.0} s ({:.0}/s), {committed} corpus inputs, {kept} new inputs, {} \
             distinct outcomes, longest run {} ms, seed {}",
        target.name,
        run.count,
        run.count as f64 / seconds,
        run.words.len(),
        run.longest.as_millis(),
        run.seed
    );
}

/// Returns a target's committed inputs, sorted by file name.
fn corpus(name: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let files = std::fs::read_dir(folder(name)).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = files.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect();
    files.sort();
    files
}

fn folder(name: &str) -> PathBuf {
    // The corpora of all crates are in the server's test directory.
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../server/tests/fuzz/corpus").join(name)
}

struct Run<'a> {
    target: &'a Target<'a>,
    seed: u64,
    time: Duration,
    random: Random,
    pool: Vec<Vec<u8>>,
    words: BTreeSet<String>,
    count: u64,
    longest: Duration,
    /// The current input and its start time, shared with the watchdog thread.
    under_way: Arc<Mutex<(Instant, Vec<u8>)>>,
    last: Option<PathBuf>,
    grows: bool,
}

impl<'a> Run<'a> {
    fn new(target: &'a Target<'a>) -> Self {
        let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect(name));
        let clock = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        let seed = number("FUZZ_SEED").unwrap_or(clock.as_nanos() as u64 % 1_000_000_007);
        let under_way = Arc::new(Mutex::new((Instant::now(), Vec::new())));
        watch(target.name.to_owned(), Arc::downgrade(&under_way));
        Self {
            target,
            seed,
            time: Duration::from_secs(number("FUZZ_SECONDS").unwrap_or(SECONDS)),
            random: Random::new(seed),
            pool: Vec::new(),
            words: BTreeSet::new(),
            count: 0,
            longest: Duration::ZERO,
            under_way,
            last: std::env::var_os("FUZZ_LAST").map(PathBuf::from),
            grows: std::env::var_os("FUZZ_GROW").is_some(),
        }
    }

    /// Checks one input and returns whether its outcome is new.
    fn ask(&mut self, input: &[u8]) -> Result<bool, String> {
        if let Some(last) = &self.last {
            std::fs::write(last, input).unwrap();
        }
        *self.under_way.lock().unwrap() = (Instant::now(), input.to_vec());
        self.count += 1;
        let before = spent();
        let said = attempt(self.target, input)?;
        let took = spent().saturating_sub(before);
        self.longest = self.longest.max(took);
        if took > self.target.within {
            return Err(format!("the input took {} ms of CPU time", took.as_millis()));
        }
        Ok(self.words.insert(word(&said)))
    }

    /// Generates a new input by mutating and combining inputs from the pool.
    fn mutated(&mut self) -> Vec<u8> {
        let random = &mut self.random;
        // Favour the newest inputs, which are the least explored.
        let newest = self.pool.len() - self.pool.len() / 4;
        let at =
            if random.chance(2) { random.below(self.pool.len()) } else { newest + random.below(self.pool.len() / 4) };
        let mut input = self.pool[at.min(self.pool.len() - 1)].clone();
        for _ in 0..=random.below(4) {
            let other = &self.pool[random.below(self.pool.len())];
            let structured = self.target.structured.filter(|_| random.chance(2));
            input = match structured.and_then(|mutation| mutation(random, &input, other)) {
                Some(mutated) => mutated,
                None => mutate::bytes(random, (&input, other), self.target.words),
            };
            input.truncate(LONGEST);
        }
        input
    }

    fn keep(&mut self, input: Vec<u8>) {
        if self.grows && input.len() <= LONGEST_GROWN {
            std::fs::write(folder(self.target.name).join(name_of(&input)), &input).unwrap();
        }
        if self.pool.len() < MOST_KEPT {
            self.pool.push(input);
        }
    }

    /// Minimizes a failing input, saves it and panics.
    fn broken(&self, mut input: Vec<u8>, why: &str) -> ! {
        let begun = Instant::now();
        let mut why = why.to_owned();
        let mut part = input.len() / 2;
        while part > 0 && begun.elapsed() < CUTTING {
            let mut at = 0;
            while at < input.len() && begun.elapsed() < CUTTING {
                let mut less = input.clone();
                less.drain(at..(at + part).min(input.len()));
                match attempt(self.target, &less) {
                    Err(new) => (input, why) = (less, new),
                    Ok(_) => at += part,
                }
            }
            part /= 2;
        }
        let path = saved(self.target.name, &input);
        panic!(
            "{}: property violated (seed {}, run {}): {why}\ninput of {} bytes, in {}:\n{}",
            self.target.name,
            self.seed,
            self.count,
            input.len(),
            path.display(),
            String::from_utf8_lossy(&input)
        );
    }
}

fn saved(name: &str, input: &[u8]) -> PathBuf {
    let folder = std::env::temp_dir().join("fairlead-fuzz");
    std::fs::create_dir_all(&folder).unwrap();
    let path = folder.join(format!("{name}-{}", name_of(input)));
    std::fs::write(&path, input).unwrap();
    path
}

/// Returns a file name derived from the input's FNV-1a hash.
fn name_of(input: &[u8]) -> String {
    let hash = input
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3));
    format!("{hash:016x}")
}

/// Strips the input-specific parts from an outcome: quoted text and everything except letters and spaces.
fn word(said: &str) -> String {
    let bare = said.split('"').step_by(2).flat_map(str::chars);
    bare.filter(|char| char.is_ascii_alphabetic() || *char == ' ').take(80).collect()
}

/// Returns the CPU time used by this thread.
fn spent() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_THREAD).unwrap();
    let micros = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Duration::from_micros(micros.try_into().unwrap_or(0))
}

thread_local!(static QUIET: Cell<bool> = const { Cell::new(false) });

/// Installs a panic hook that silences panics inside checks, so that a failure is reported only once, after
/// minimization.
fn quiet_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let told = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            QUIET.with(|quiet| {
                if quiet.get() {
                    let place = info.location().map(ToString::to_string).unwrap_or_default();
                    PANIC_LOCATION.with(|last| last.replace(place));
                } else {
                    told(info);
                }
            });
        }));
    });
}

thread_local!(static PANIC_LOCATION: std::cell::RefCell<String> = const { std::cell::RefCell::new(String::new()) });

/// Runs the target's check and returns its outcome, or the panic message and location.
fn attempt(target: &Target<'_>, input: &[u8]) -> Result<String, String> {
    QUIET.with(|quiet| quiet.set(true));
    let said = catch_unwind(AssertUnwindSafe(|| (target.law)(input)));
    QUIET.with(|quiet| quiet.set(false));
    said.map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default();
        format!("{text} ({})", PANIC_LOCATION.with(|place| place.take()))
    })
}

/// Spawns a thread that saves the input and aborts the process if a check hangs.
fn watch(name: String, under_way: std::sync::Weak<Mutex<(Instant, Vec<u8>)>>) {
    std::thread::spawn(move || {
        while let Some(under_way) = under_way.upgrade() {
            let (since, input) = under_way.lock().unwrap().clone();
            drop(under_way);
            if since.elapsed() > HANGS {
                eprintln!("{name}: an input of {} bytes hangs: {}", input.len(), saved(&name, &input).display());
                std::process::abort();
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    });
}
