//! Sends notifications to systemd (see sd_notify(3)): `READY` once listeners and storage are open, `WATCHDOG` while the
//! main loop is alive, a human-readable `STATUS`, and `STOPPING`. Nothing is sent without systemd.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Interval between refreshes of `STATUS`.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

/// Notifies systemd until `cancel` is cancelled, then sends `STOPPING`.
///
/// Sends `READY` when `opened` is notified. After that, sends `WATCHDOG` while `is_alive` returns `true`, and `STATUS`
/// whenever the result of `status_line` changes.
pub async fn run_notifier<F: Future<Output = bool>>(
    opened: Arc<Notify>,
    is_alive: impl Fn() -> F,
    status_line: impl Fn() -> String,
    cancel: CancellationToken,
) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let watchdog = watchdog_interval();
    let tick = watchdog.unwrap_or(STATUS_INTERVAL).min(STATUS_INTERVAL);
    let mut last_ping = Instant::now();
    let (mut ready, mut last_status) = (false, "starting".to_owned());
    send(format!("STATUS={last_status}")).await;
    loop {
        let mut message = Vec::new();
        tokio::select! {
            () = cancel.cancelled() => return send("STOPPING=1\nSTATUS=stopping".to_owned()).await,
            () = opened.notified() => {
                (ready, last_ping) = (true, Instant::now());
                message.push("READY=1".to_owned());
            }
            () = tokio::time::sleep(tick) => {}
        }
        if let Some(interval) = watchdog.filter(|interval| ready && last_ping.elapsed() >= *interval) {
            if tokio::time::timeout(interval, is_alive()).await.unwrap_or(false) {
                last_ping = Instant::now();
                message.push("WATCHDOG=1".to_owned());
            } else {
                tracing::error!("main loop unresponsive; skipping systemd watchdog ping");
            }
        }
        let status = if ready { status_line() } else { last_status.clone() };
        if status != last_status {
            message.push(format!("STATUS={}", status.replace('\n', " ")));
            last_status = status;
        }
        if !message.is_empty() {
            send(message.join("\n")).await;
        }
    }
}

/// Sends `READY`, for a command that has no watchdog.
pub async fn notify_ready() {
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        send("READY=1".to_owned()).await;
    }
}

/// Asks systemd to let the unit's start or stop take `more` time from now.
pub async fn extend_timeout(more: Duration) {
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        send(format!("EXTEND_TIMEOUT_USEC={}", more.as_micros())).await;
    }
}

/// Returns a third of systemd's watchdog timeout, or `None` if the watchdog is not enabled for this process.
fn watchdog_interval() -> Option<Duration> {
    let timeout_micros: u64 = std::env::var("WATCHDOG_USEC").ok()?.parse().ok()?;
    let is_this_process = std::env::var("WATCHDOG_PID").ok().is_none_or(|pid| pid == std::process::id().to_string());
    (is_this_process && timeout_micros > 0).then(|| Duration::from_micros((timeout_micros / 3).max(1)))
}

/// Sends a notification from a blocking thread, so that a stalled systemd blocks only the caller and not the runtime.
async fn send(state: String) {
    let sent = tokio::task::spawn_blocking(move || try_send(&state)).await;
    if let Err(error) = sent.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
        tracing::warn!(%error, "failed to notify systemd");
    }
}

fn try_send(state: &str) -> std::io::Result<()> {
    let path = std::env::var_os("NOTIFY_SOCKET").unwrap_or_default();
    // A leading @ denotes an abstract socket.
    let address = match path.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(&path),
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address?)?;
    Ok(())
}
