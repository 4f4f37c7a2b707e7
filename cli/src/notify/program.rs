//! Gives a message to a program, on its standard input. No shell is involved, and the arguments are never changed.

use super::DeliveryError;
use super::message::Message;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{ChildStderr, ChildStdin, Command};

/// The beginnings of the variables that are only for the server. Some hold secrets.
const SERVER_VARIABLES: [&str; 4] = ["FAIRLEAD_", "OTEL_", "NOTIFY_SOCKET", "WATCHDOG_"];
/// How much of the program's standard error is kept, in bytes.
const MAX_OUTPUT_BYTES: u64 = 4_096;
/// How long the pipes are served after the program's exit. A process that it left behind can keep them open.
const LINGER: Duration = Duration::from_millis(100);
/// A shorter argument is not taken for a secret.
const MIN_SECRET_BYTES: usize = 8;

/// # Errors
/// Fails unless the program exits with 0 within `timeout`.
pub async fn run(words: &[String], message: &Message, input: &str, timeout: Duration) -> Result<(), DeliveryError> {
    let Some((program, arguments)) = words.split_first() else { return Err("no program is set".to_owned().into()) };
    let mut command = build_command(program, arguments, message);
    let mut child = command.spawn().map_err(|error| format!("failed to start the program: {error}"))?;
    let group = child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw);

    let mut output = Vec::new();
    let (stdin, stderr) = (child.stdin.take(), child.stderr.take());
    let mut pipes = Box::pin(futures::future::maybe_done(async {
        tokio::join!(write_input(stdin, input), read_output(stderr, &mut output));
    }));
    let exit = tokio::time::timeout(timeout, async {
        tokio::select! {
            status = child.wait() => status,
            () = &mut pipes => child.wait().await,
        }
    });
    let reason = match exit.await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => format!("the program failed with {status}"),
        Ok(Err(error)) => format!("failed to wait for the program: {error}"),
        Err(_) => {
            // Its children go too. Postfix's postdrop, for one, would retry for ever.
            let _ = group.map(|group| killpg(group, Signal::SIGKILL));
            format!("the program did not finish within {} s", timeout.as_secs())
        }
    };
    let _ = tokio::time::timeout(LINGER, pipes).await;
    Err(DeliveryError { reason, output: hide_arguments(&String::from_utf8_lossy(&output), arguments) })
}

fn build_command(program: &str, arguments: &[String], message: &Message) -> Command {
    let mut command = std::process::Command::new(program);
    for (name, _) in std::env::vars_os() {
        if SERVER_VARIABLES.iter().any(|start| name.to_string_lossy().starts_with(start)) {
            command.env_remove(name);
        }
    }
    command.args(arguments).current_dir("/").process_group(0);
    command.env("FAIRLEAD_EVENT", message.event.name()).env("FAIRLEAD_TITLE", message.title());
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut command = Command::from(command);
    command.kill_on_drop(true);
    command
}

async fn write_input(stdin: Option<ChildStdin>, input: &str) {
    if let Some(mut stdin) = stdin {
        // A program need not read its input.
        let _ = stdin.write_all(input.as_bytes()).await;
    }
}

async fn read_output(stderr: Option<ChildStderr>, output: &mut Vec<u8>) {
    if let Some(mut stderr) = stderr {
        let _ = (&mut stderr).take(MAX_OUTPUT_BYTES).read_to_end(output).await;
        let _ = tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await;
    }
}

fn hide_arguments(output: &str, arguments: &[String]) -> String {
    let secrets = arguments.iter().filter(|argument| argument.len() >= MIN_SECRET_BYTES);
    secrets.fold(output.trim().to_owned(), |output, secret| output.replace(secret, "[argument]"))
}
