//! Lets `notify test` have the server send the message, with the server's user, sandbox and environment.
//!
//! The socket is in the data directory, which only the server's user and root can enter. Connecting is the whole request,
//! and the response is the result as JSON.

use super::message::{Event, Message};
use super::settings::Settings;
use super::{DELIVERY_TIMEOUT, DeliveryError, deliver};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

const SOCKET_NAME: &str = "notify.sock";
const MAX_RESPONSE_BYTES: u64 = 64 * 1024;
/// The pause after each request, which limits their rate.
const PAUSE: Duration = Duration::from_millis(200);

/// Returns a path to the socket that fits into a socket address, however long the directory's path is.
fn short_path(directory: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET_NAME}", directory.as_raw_fd())
}

/// Opens the socket, in place of the one that an earlier run left.
pub(super) fn listen(data_dir: &Path) -> io::Result<UnixListener> {
    use std::os::unix::fs::PermissionsExt as _;
    let (directory, path) = (File::open(data_dir)?, data_dir.join(SOCKET_NAME));
    crate::system::files::remove_if_present(&path)?;
    let listener = UnixListener::bind(short_path(&directory))?;
    // Without TLS, nothing restricts the directory.
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves one request at a time, for ever.
pub(super) async fn serve(listener: UnixListener, file: &Path, server: &str) {
    loop {
        if let Ok((mut stream, _)) = listener.accept().await {
            let response = serde_json::to_vec(&send_test(file, server).await).unwrap_or_default();
            let _ = stream.write_all(&response).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn send_test(file: &Path, server: &str) -> Result<(), DeliveryError> {
    let settings = Settings::read(file)?.ok_or_else(|| format!("{} names no receiver", file.display()))?;
    deliver(&settings, &Message::new(Event::Test, server, Vec::new())).await
}

/// Connects to the server that uses `data_dir`.
///
/// # Errors
/// Fails if the server does not listen, or the caller may not enter the directory.
pub async fn connect(data_dir: &Path) -> io::Result<UnixStream> {
    let directory = File::open(data_dir)?;
    UnixStream::connect(short_path(&directory)).await
}

/// Waits until the server has sent the test message.
///
/// # Errors
/// Fails if the message was not delivered, or the server does not respond.
pub async fn read_result(stream: UnixStream) -> Result<(), DeliveryError> {
    let mut response = Vec::new();
    let mut stream = stream.take(MAX_RESPONSE_BYTES);
    // The server may have to finish another test first.
    let _ = tokio::time::timeout(DELIVERY_TIMEOUT * 3, stream.read_to_end(&mut response)).await;
    serde_json::from_slice(&response).map_err(|_| "the server did not report a result".to_owned())?
}
