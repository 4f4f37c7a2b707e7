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
const LOOK: Duration = Duration::from_secs(5);

/// Notifies systemd until `cancel` is cancelled, then sends `STOPPING`.
///
/// Sends `READY` when `opened` is notified. After that, sends `WATCHDOG` while `is_alive` returns `true`, and `STATUS`
/// whenever the result of `status_line` changes.
pub async fn tell<F: Future<Output = bool>>(
    opened: Arc<Notify>,
    (turns, line): (impl Fn() -> F, impl Fn() -> String),
    cancel: CancellationToken,
) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let watchdog = watchdog();
    let wait = watchdog.unwrap_or(LOOK).min(LOOK);
    let mut fed = Instant::now();
    let (mut ready, mut said) = (false, "starting".to_owned());
    send(format!("STATUS={said}")).await;
    loop {
        let mut message = Vec::new();
        tokio::select! {
            () = cancel.cancelled() => return send("STOPPING=1\nSTATUS=stopping".to_owned()).await,
            () = opened.notified() => {
                (ready, fed) = (true, Instant::now());
                message.push("READY=1".to_owned());
            }
            () = tokio::time::sleep(wait) => {}
        }
        if let Some(every) = watchdog.filter(|every| ready && fed.elapsed() >= *every) {
            if tokio::time::timeout(every, turns()).await.unwrap_or(false) {
                fed = Instant::now();
                message.push("WATCHDOG=1".to_owned());
            } else {
                tracing::error!("main loop unresponsive; skipping systemd watchdog ping");
            }
        }
        let now = if ready { line() } else { said.clone() };
        if now != said {
            message.push(format!("STATUS={}", now.replace('\n', " ")));
            said = now;
        }
        if !message.is_empty() {
            send(message.join("\n")).await;
        }
    }
}

/// Returns a third of systemd's watchdog timeout, or `None` if the watchdog is not enabled for this process.
fn watchdog() -> Option<Duration> {
    let within: u64 = std::env::var("WATCHDOG_USEC").ok()?.parse().ok()?;
    let own = std::env::var("WATCHDOG_PID").ok().is_none_or(|pid| pid == std::process::id().to_string());
    (own && within > 0).then(|| Duration::from_micros((within / 3).max(1)))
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
