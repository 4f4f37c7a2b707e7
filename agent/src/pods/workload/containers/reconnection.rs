//! Decides when to try an engine's socket again.
//!
//! An engine that starts creates its socket, or a file with its process ID beside it. Watching that directory notices
//! it at once, and costs nothing on a host that has no engine.

use crate::pods::workload::directory_watch::DirectoryWatch;
use nix::sys::inotify::AddWatchFlags;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::sleep;

const MIN_DELAY: Duration = Duration::from_millis(50);
/// The longest delay while the socket exists. An engine may start to listen on it without any other sign.
const MAX_DELAY: Duration = Duration::from_millis(500);
/// The longest delay for an engine that has not run since the agent started, or that answers with errors.
const MAX_IDLE_DELAY: Duration = Duration::from_secs(30);

pub(super) struct Reconnection {
    socket: PathBuf,
    /// `None` if the host's limit on inotify instances is reached.
    watch: Option<DirectoryWatch>,
    delay: Duration,
}

impl Reconnection {
    pub fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned(), watch: DirectoryWatch::open().ok(), delay: MIN_DELAY }
    }

    /// Starts to collect changes. Call it before each attempt, so that none is missed.
    pub fn prepare(&self) {
        let Some(watch) = &self.watch else { return };
        watch.discard_events();
        let flags = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_ATTRIB;
        // The socket's own directory may not exist yet, or may be closed to the agent.
        let _ = self.socket.ancestors().skip(1).find(|directory| watch.add(directory, flags).is_ok());
    }

    /// Makes the next attempt follow at once.
    pub fn reset(&mut self) {
        self.delay = MIN_DELAY;
    }

    /// Waits until the next attempt is due. `is_expected_back` is set for an engine that has run and is away now.
    pub async fn wait(&mut self, is_expected_back: bool) {
        let is_announced = self.watch.is_some() && !self.socket.exists();
        let limit = if is_expected_back && !is_announced { MAX_DELAY } else { MAX_IDLE_DELAY };
        let delay = self.delay.min(limit);
        self.delay = delay * 2;
        sleep(MIN_DELAY).await;
        let Some(watch) = &self.watch else { return sleep(delay).await };
        let has_changed = tokio::time::timeout(delay - MIN_DELAY, watch.events()).await.is_ok();
        // The engine may need a moment more to listen, or to set the socket's mode.
        if has_changed && self.socket.exists() {
            self.reset();
        }
    }
}
