//! Runs a child process, and kills it if it hangs.
//!
//! A large rule set takes minutes to load, so a fixed deadline cannot tell a slow program from one that hangs. A program
//! counts as hung when it has stopped using the CPU.
//!
//! Invariant: a program that was given up on receives no more input, so it cannot apply a batch after a newer one.

use crate::kernel::linux::{newer_nft, starved};
use fairlead_proto::hangs;
use fairlead_proto::lock::MutexExt as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{self, Write as _};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// How long a program may use no CPU time.
pub(super) const STALL_LIMIT: Duration = Duration::from_secs(30);
/// How long a program may run in any case.
const RUN_LIMIT: Duration = Duration::from_secs(600);
/// How often the CPU time is read within the stall limit.
const CHECKS_PER_LIMIT: u32 = 30;
/// Maximum number of killed runs of one program that have not ended. Each holds a thread.
const MAX_ABANDONED: usize = 4;

/// The runs that were given up on, by program. A process that waits for a disk ends only when the disk responds.
static ABANDONED: Mutex<Vec<(String, Weak<Mutex<Stage>>)>> = Mutex::new(Vec::new());

#[derive(Clone, Copy)]
enum Stage {
    Starting,
    Running(Pid),
    /// The process has ended, or was given up on.
    Over,
}

/// Runs `program` in the calling thread's network namespace, with `input` on stdin.
///
/// # Errors
/// Fails if it cannot be started, uses no CPU time for `stall_limit`, or runs for too long.
pub(super) fn run(program: &str, arguments: &[&str], input: &str, stall_limit: Duration) -> io::Result<Output> {
    if count_abandoned(program) >= MAX_ABANDONED {
        return Err(io::Error::new(io::ErrorKind::TimedOut, "earlier runs still hang, although they were killed"));
    }
    let mut command = system_command(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).env("LC_ALL", "C");
    let (stage, (sender, output)) = (Arc::new(Mutex::new(Stage::Starting)), mpsc::channel());
    let (thread_stage, input) = (stage.clone(), input.to_owned());
    // Even starting a program blocks while its file does not respond.
    std::thread::Builder::new()
        .name("child".into())
        .spawn(move || drop(sender.send(run_to_end(command, &input, &thread_stage))))?;
    let tracked = starved::Tracked::start();
    let track = || (Instant::now(), hangs::track(format!("running {program}")));
    let (started, mut last_progress, mut last_ticks) = (Instant::now(), track(), None);
    while last_progress.0.elapsed() < stall_limit && started.elapsed() < RUN_LIMIT {
        match output.recv_timeout(stall_limit / CHECKS_PER_LIMIT) {
            Ok(output) => return output,
            Err(RecvTimeoutError::Disconnected) => return Err(io::Error::other("its thread panicked")),
            Err(RecvTimeoutError::Timeout) => {}
        }
        let Stage::Running(pid) = *stage.locked() else { continue };
        // If the CPU time cannot be read, only the overall limit applies.
        let ticks = cpu_ticks(pid);
        tracked.set_uses_cpu(last_ticks.is_some() && ticks != last_ticks);
        if ticks.is_none() || ticks != last_ticks {
            (last_progress, last_ticks) = (track(), ticks);
        }
    }
    if let Stage::Running(pid) = std::mem::replace(&mut *stage.locked(), Stage::Over) {
        let _ = kill(pid, Signal::SIGKILL);
    }
    ABANDONED.locked().push((program.to_owned(), Arc::downgrade(&stage)));
    let message = format!("it did not finish within {} s and was killed", started.elapsed().as_secs());
    Err(io::Error::new(io::ErrorKind::TimedOut, message))
}

fn run_to_end(mut command: Command, input: &str, stage: &Mutex<Stage>) -> io::Result<Output> {
    let mut child = command.spawn()?;
    let mut current = stage.locked();
    match *current {
        Stage::Starting => *current = Stage::Running(Pid::from_raw(child.id().cast_signed())),
        _ => drop(child.kill()),
    }
    drop(current);
    let stdin = child.stdin.take();
    // Write from a second thread, to avoid a deadlock with a program that prints before it has read all its input.
    std::thread::scope(|scope| {
        scope.spawn(move || stdin.map(|mut pipe| pipe.write_all(input.as_bytes())));
        let output = child.wait_with_output();
        *stage.locked() = Stage::Over;
        output
    })
}

fn count_abandoned(program: &str) -> usize {
    let mut abandoned = ABANDONED.locked();
    abandoned.retain(|(_, stage)| stage.strong_count() > 0);
    abandoned.iter().filter(|(name, _)| name == program).count()
}

/// Returns the CPU time of a process and of the children that it has waited for: fields 14 to 17 in proc_pid_stat(5).
fn cpu_ticks(pid: Pid) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the program's name in parentheses, which may contain spaces.
    stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4).map(|field| field.parse::<u64>().ok()).sum()
}

/// Returns a command that also finds `program` among the administrator's programs. After a plain `su` or under cron,
/// they are not on `PATH`.
#[must_use]
pub fn system_command(program: &str) -> Command {
    let mut command = newer_nft::command_for(program).unwrap_or_else(|| Command::new(program));
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    // Setting the variable makes starting a program slower.
    if !std::env::split_paths(&path).any(|directory| directory.as_os_str() == "/usr/sbin") {
        path.push(":/usr/local/sbin:/usr/sbin:/sbin");
        command.env("PATH", path);
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kills_a_program_that_hangs() {
        let error = run("sleep", &["600"], "", Duration::from_millis(300)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let deadline = Instant::now() + Duration::from_secs(20);
        while count_abandoned("sleep") > 0 {
            assert!(Instant::now() < deadline, "the process is still running");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn waits_for_a_program_that_is_busy() {
        let script = "while ((SECONDS < 3)); do :; done; cat";
        assert_eq!(run("bash", &["-c", script], "input", Duration::from_millis(1_500)).unwrap().stdout, b"input");
    }
}
