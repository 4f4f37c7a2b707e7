//! Runs programs and closures in a network namespace. Programs are started directly, without a shell.

use crate::kernel::KernelError;
use crate::kernel::linux::child;
use nix::sched::{CloneFlags, setns};
use std::path::Path;

/// Runs `work` on a new thread inside the given network namespace, or on the current thread if `namespace` is `None`.
///
/// # Errors
/// Returns [`KernelError::Namespace`] if the namespace cannot be entered or the new thread panics.
pub fn in_namespace<T: Send>(namespace: Option<&Path>, work: impl FnOnce() -> T + Send) -> Result<T, KernelError> {
    let Some(path) = namespace else {
        return Ok(work());
    };
    let enter_and_run = || -> std::io::Result<T> {
        let file = std::fs::File::open(path)?;
        setns(&file, CloneFlags::CLONE_NEWNET)?;
        Ok(work())
    };
    let joined = std::thread::scope(|scope| scope.spawn(enter_and_run).join());
    let result = joined.unwrap_or_else(|_| Err(std::io::Error::other("the namespace thread panicked")));
    result.map_err(|source| KernelError::Namespace { path: path.display().to_string(), source })
}

/// Runs a program to completion with `input` on stdin, and returns its stdout. A program that hangs is killed.
pub(crate) fn run(
    namespace: Option<&Path>,
    program: &str,
    arguments: &[&str],
    input: &str,
) -> Result<String, KernelError> {
    in_namespace(namespace, || run_in_current_namespace(program, arguments, input))?
}

fn run_in_current_namespace(program: &str, arguments: &[&str], input: &str) -> Result<String, KernelError> {
    let to_kernel_error = |source: std::io::Error| match source.kind() {
        std::io::ErrorKind::NotFound => {
            KernelError::Missing { program: program.to_owned(), package: package_of(program) }
        }
        _ => KernelError::Run { program: program.to_owned(), source },
    };
    let output = child::run(program, arguments, input, child::STALL_LIMIT).map_err(to_kernel_error)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let mut message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if message.is_empty() {
        message = output.status.to_string(); // For example, it was killed by a signal.
    }
    Err(KernelError::Failed { program: program.to_owned(), message: append_input_line(message, input) })
}

/// Returns the Debian package that provides `program`.
fn package_of(program: &str) -> &'static str {
    match program {
        "nft" => "nftables",
        _ => "iptables",
    }
}

/// Appends the input line that a message such as "line 4 failed" refers to.
fn append_input_line(message: String, input: &str) -> String {
    let number = message
        .split("line ")
        .nth(1)
        .and_then(|rest| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse::<usize>().ok());
    match number.and_then(|number| input.lines().nth(number.checked_sub(1)?)) {
        Some(line) => format!("{message} (line: {line})"),
        None => message,
    }
}
