//! Serves a Unix socket in the state directory, to root and the agent's user.

use fairlead_proto::tasks::output_or_log;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs `handle` for each connection, and for up to `limit` at once, until cancelled. Fails if it cannot listen.
pub(crate) async fn serve<F>(
    path: &Path,
    limit: usize,
    handle: impl Fn(UnixStream) -> F,
    cancel: &CancellationToken,
) -> io::Result<()>
where
    F: Future<Output: Send> + Send + 'static,
{
    let listener = listen(path)?;
    let mut requests = JoinSet::new();
    let mut is_failing = false;
    loop {
        tokio::select! {
            () = cancel.cancelled() => break,
            accepted = listener.accept(), if requests.len() < limit => match accepted {
                Ok((stream, _)) => {
                    is_failing = false;
                    requests.spawn(handle(stream));
                }
                // Probably out of file descriptors.
                Err(error) => {
                    if !is_failing {
                        tracing::warn!(%error, path = %path.display(), "failed to accept a local request; will retry");
                    }
                    is_failing = true;
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(joined) = requests.join_next() => drop(output_or_log("local request", joined)),
        }
    }
    // The next agent replaces a socket that is left behind.
    let _ = std::fs::remove_file(path);
    Ok(())
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    // The lock on the state directory guarantees that no other agent is using an existing socket.
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}
