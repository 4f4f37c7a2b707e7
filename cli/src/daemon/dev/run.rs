//! What `fairlead dev run` does once its cluster is ready: it runs the user's command, or requests the echo Service.

use super::{CLIENT_CONFIG, KUBECONFIG};
use anyhow::Context as _;
use clap::Args;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// As in shells, a command that a signal has ended exits with this plus the signal's number.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Arguments of `fairlead dev run`.
#[derive(Args)]
pub(super) struct RunArgs {
    /// The command and its arguments [default: send a request to the echo Service]
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

/// Runs the command, and returns its exit code.
pub(super) async fn run(args: &RunArgs, data_dir: &Path) -> anyhow::Result<ExitCode> {
    let Some((program, arguments)) = args.command.split_first() else {
        let requested = tokio::time::timeout(REQUEST_TIMEOUT, request_echo()).await;
        requested.context("the echo Service did not answer in time")?.context("cannot reach the echo Service")?;
        println!("The cluster ends with this command. `fairlead dev run bash` opens a shell in a new one.");
        return Ok(ExitCode::SUCCESS);
    };
    let mut command = Command::new(program);
    command
        .args(arguments)
        // The user's own configuration names a cluster that is out of reach here.
        .env("FAIRLEAD_CONFIG", data_dir.join(CLIENT_CONFIG))
        .env("KUBECONFIG", data_dir.join(KUBECONFIG))
        .env_remove("FAIRLEAD_SERVER")
        .env("FAIRLEAD_MEMBER_CACHE", "off")
        // So is any proxy.
        .env("no_proxy", "*")
        .env("NO_PROXY", "*");
    let status = supervise(command).await.with_context(|| format!("cannot run {}", program.display()))?;
    let code = status.code().or(status.signal().map(|signal| SIGNAL_EXIT_BASE + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Runs the command to its end, and leaves it to the command how to react to signals.
async fn supervise(mut command: Command) -> io::Result<ExitStatus> {
    // A terminal sends these to the command too, so they only must not end the cluster.
    let _ignored = [signal(SignalKind::interrupt())?, signal(SignalKind::quit())?];
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    end_with_this_thread(&mut command);
    let mut child = command.spawn()?;
    loop {
        let received = tokio::select! {
            status = child.wait() => return status,
            _ = terminate.recv() => Signal::SIGTERM,
            _ = hangup.recv() => Signal::SIGHUP,
        };
        if let Some(pid) = child.id() {
            kill(Pid::from_raw(pid.cast_signed()), received)?;
        }
    }
}

/// Makes the kernel end the command if this process is killed.
#[allow(unsafe_code, reason = "no safe wrapper exists")]
fn end_with_this_thread(command: &mut Command) {
    // SAFETY: the closure makes one system call, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)) };
}

/// Requests the echo Service as any program would, through the C library's resolver, and prints the answer.
async fn request_echo() -> anyhow::Result<()> {
    let mut stream = TcpStream::connect("echo:80").await?;
    println!("GET http://echo/ (ClusterIP {})", stream.peer_addr()?.ip());
    stream.write_all(b"GET / HTTP/1.1\r\nHost: echo\r\nConnection: close\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (_headers, body) = response.split_once("\r\n\r\n").context("its response is incomplete")?;
    println!("{}", body.trim_end());
    Ok(())
}
