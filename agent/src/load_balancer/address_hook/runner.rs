//! The process that runs the hook when the agent asks for it.

use super::{CONNECTIONS, PROGRAM_TIMEOUT, Reply, Request, SOCKET, receive, send};
use crate::pods::workload::spec::one_line;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{AccessFlags, Pid, access};
use std::io::{self, Write as _};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::process::{ChildStderr, Command};
use tokio::time::{sleep, timeout};

const INTERVALS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(24 * 60 * 60);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// How much of the end of the program's error output is kept.
const TAIL_BYTES: usize = 4096;

/// A program that attaches a floating address to this host.
#[derive(Debug)]
pub struct AddressHook {
    program: PathBuf,
    interval: Duration,
}

impl AddressHook {
    /// Where the program normally is.
    pub const DEFAULT_PROGRAM: &str = "/etc/fairlead/address-hook";

    /// Creates a hook that is repeated at `interval` while the host has an address.
    ///
    /// # Errors
    /// The program is not executable, or the interval is out of range.
    pub fn new(program: &Path, interval: Duration) -> io::Result<Self> {
        if !INTERVALS.contains(&interval) {
            return Err(io::Error::other("--interval must be from 1s to 24h"));
        }
        if !program.is_file() || access(program, AccessFlags::X_OK).is_err() {
            return Err(io::Error::other(format!("{} is not an executable file", program.display())));
        }
        Ok(Self { program: std::path::absolute(program)?, interval })
    }

    /// Serves the agent that has `state_dir`, across its restarts. Never returns; dropping it kills the running programs.
    pub async fn run(&self, state_dir: &Path) {
        let socket = state_dir.join(SOCKET);
        futures::future::join_all((0..CONNECTIONS).map(|index| self.keep_connected(&socket, index == 0))).await;
    }

    async fn keep_connected(&self, socket: &Path, logs_errors: bool) {
        let mut is_failing = false;
        loop {
            let Err(error) = self.serve_request(socket).await else {
                is_failing = false;
                continue;
            };
            if logs_errors && !is_failing {
                tracing::warn!(%error, socket = %socket.display(), "no connection to the agent; will retry");
            }
            is_failing = true;
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn serve_request(&self, socket: &Path) -> io::Result<()> {
        let mut stream = UnixStream::connect(socket).await?;
        let request: Request = receive(&mut stream).await?;
        // The program has more privileges than the agent.
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '.');
        if request.pool.starts_with('-') || !request.pool.chars().all(is_plain) {
            return Err(io::Error::other("the agent sent an invalid pool name"));
        }
        let outcome = tokio::select! {
            outcome = timeout(PROGRAM_TIMEOUT, self.execute(&request)) => outcome,
            _ = stream.read_u8() => {
                tracing::info!(address = %request.address, "killed the hook, because the agent has withdrawn its request");
                return Ok(());
            }
        };
        let reply = match outcome {
            Ok(Ok(())) => Reply::Attached { repeat_after: self.interval },
            Ok(Err(error)) => Reply::Failed(one_line(&error.to_string())),
            Err(_) => Reply::Failed(format!("it did not end within {PROGRAM_TIMEOUT:?}")),
        };
        if let Reply::Failed(error) = &reply {
            tracing::error!(address = %request.address, error, "the hook failed");
        }
        send(&mut stream, &reply).await
    }

    async fn execute(&self, request: &Request) -> io::Result<()> {
        let mut command = Command::new(&self.program);
        command.arg(request.address.to_string()).arg(&request.pool);
        let mut child = command.stdin(Stdio::null()).stderr(Stdio::piped()).process_group(0).spawn()?;
        let group = child.id().map(|id| ProcessGroup(Pid::from_raw(id.cast_signed())));
        let errors = child.stderr.take();
        let wait = async {
            let status = child.wait().await;
            // What it has left running would keep the pipe open.
            drop(group);
            status
        };
        let (status, last_line) = tokio::join!(wait, forward_errors(errors));
        match status? {
            status if status.success() => Ok(()),
            status => Err(io::Error::other(format!("{last_line} ({status})"))),
        }
    }
}

/// Kills the program and its children when it is dropped.
struct ProcessGroup(Pid);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // They have normally ended already.
        let _ = killpg(self.0, Signal::SIGKILL);
    }
}

/// Copies the program's error output to this process's, and returns its last line.
async fn forward_errors(pipe: Option<ChildStderr>) -> String {
    let Some(mut pipe) = pipe else { return String::new() };
    let mut tail = Vec::new();
    let mut chunk = vec![0; TAIL_BYTES];
    while let Ok(length @ 1..) = pipe.read(&mut chunk).await {
        // There is nowhere else to report a failure of the log.
        let _ = io::stderr().write_all(&chunk[..length]);
        tail.extend(&chunk[..length]);
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
    }
    let text = String::from_utf8_lossy(&tail);
    text.trim_end().lines().next_back().unwrap_or_default().replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;
    use tokio::net::UnixListener;

    /// Returns the agent's end of a connection on which a run of `script` was requested.
    async fn request(directory: &Path, script: &str) -> UnixStream {
        let (program, socket) = (directory.join("hook"), directory.join(SOCKET));
        std::fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
        assert!(AddressHook::new(&program, *INTERVALS.start()).is_err());
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        let hook = AddressHook::new(&program, *INTERVALS.start()).unwrap();
        let listener = UnixListener::bind(&socket).unwrap();
        tokio::spawn(async move { hook.serve_request(&socket).await });
        let (mut stream, _) = listener.accept().await.unwrap();
        send(&mut stream, &Request { address: [192, 0, 2, 1].into(), pool: "cloud".into() }).await.unwrap();
        stream
    }

    #[tokio::test]
    async fn failure_has_the_last_line_of_a_long_output() {
        let directory = tempfile::tempdir().unwrap();
        let mut stream = request(directory.path(), "sleep 100 & seq 2000 >&2; echo no $1 in $2 >&2; exit 3").await;
        let Reply::Failed(error) = receive(&mut stream).await.unwrap() else { panic!("it succeeded") };
        assert_eq!(error, "no 192.0.2.1 in cloud (exit status: 3)");
    }

    #[tokio::test]
    async fn withdrawn_request_kills_the_children_too() {
        let directory = tempfile::tempdir().unwrap();
        let stream = request(directory.path(), "flock $0.lock sh -c \"touch $0.started; sleep 100\"").await;
        while !directory.path().join("hook.started").exists() {
            sleep(Duration::from_millis(10)).await;
        }
        drop(stream);
        let locked = Command::new("flock").arg("-w20").arg(directory.path().join("hook.lock")).arg("true").status();
        assert!(locked.await.unwrap().success());
    }
}
