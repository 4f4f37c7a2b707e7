//! The long-running commands: `server`, `agent` and `dev`.

pub mod agent;
pub mod dev;
mod dns_flags;
mod hold;
mod notifications;
pub mod server;
mod server_address;

use fairlead_agent::shutdown::StopHandle;
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Returns a token that is cancelled by the signals of [`on_stop_signal`].
fn cancel_on_signal() -> anyhow::Result<CancellationToken> {
    let cancel = CancellationToken::new();
    let token = cancel.clone();
    on_stop_signal(move || token.cancel())?;
    Ok(cancel)
}

/// Stops an agent on the signals of [`on_stop_signal`], and on SIGUSR1, which announces a shutdown of its host.
fn stop_agent_on_signal(stop: &StopHandle) -> anyhow::Result<()> {
    let (on_terminate, on_shutdown) = (stop.clone(), stop.clone());
    let mut host_shutdown = signal(SignalKind::user_defined1())?;
    tokio::spawn(async move {
        host_shutdown.recv().await;
        on_shutdown.shut_down_host();
    });
    on_stop_signal(move || on_terminate.terminate())
}

/// Calls `stop` on SIGINT or SIGTERM. A second signal kills the process immediately.
///
/// SIGHUP has the same effect if standard error is a terminal. A daemon ignores it, since there is nothing to reload:
/// changes to certificates and the audit log are picked up automatically.
fn on_stop_signal(stop: impl Fn() + Send + 'static) -> anyhow::Result<()> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut hangup = signal(SignalKind::hangup())?;
    let in_terminal = std::io::stderr().is_terminal();
    tokio::spawn(async move {
        let mut first_signal: Option<Instant> = None;
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = hangup.recv(), if in_terminal => {}
            }
            if first_signal.get_or_insert_with(Instant::now).elapsed() > DUPLICATE_SIGNAL_WINDOW {
                // Use SIGKILL: a normal exit would destroy RocksDB's globals while its threads still use them.
                let _ = nix::sys::signal::kill(nix::unistd::Pid::this(), nix::sys::signal::Signal::SIGKILL);
            }
            stop();
        }
    });
    Ok(())
}

/// Signals within this time of the first count as the same signal, because `timeout` and terminals signal both a
/// process and its group.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_secs(1);
