//! A progress line for long operations. It appears only on a terminal, so logs and scripts never see it.

use crate::console;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// How long an operation runs before its progress is shown.
const DELAY: Duration = Duration::from_secs(1);
/// The time between updates of the line.
const INTERVAL: Duration = Duration::from_millis(200);

/// The number of operations that are in progress. They nest, and only the innermost one is shown.
static DEPTH: AtomicUsize = AtomicUsize::new(0);

/// Shows a text and the elapsed time until it is dropped.
pub struct Progress(Option<(watch::Sender<String>, JoinHandle<()>)>);

impl Progress {
    /// Starts an operation that `text` describes.
    pub fn start(text: &str) -> Self {
        if !console::can_show_status() {
            return Self(None);
        }
        let (sender, text) = watch::channel(text.to_owned());
        let (depth, started) = (DEPTH.fetch_add(1, Ordering::Relaxed) + 1, Instant::now());
        let updates = tokio::spawn(async move {
            sleep(DELAY).await;
            loop {
                if DEPTH.load(Ordering::Relaxed) == depth {
                    console::set_status(&format!("[{}s] {}", started.elapsed().as_secs(), text.borrow().as_str()));
                }
                sleep(INTERVAL).await;
            }
        });
        Self(Some((sender, updates)))
    }

    /// Runs `operation` with a fixed text.
    pub async fn during<T>(text: &str, operation: impl Future<Output = T>) -> T {
        let _progress = Self::start(text);
        operation.await
    }

    /// Returns true if progress is displayed.
    pub fn is_visible(&self) -> bool {
        self.0.is_some()
    }

    /// Replaces the text.
    pub fn set(&self, text: String) {
        if let Some((sender, _)) = &self.0 {
            sender.send_replace(text);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((_, updates)) = &self.0 {
            updates.abort();
            DEPTH.fetch_sub(1, Ordering::Relaxed);
            console::set_status("");
        }
    }
}
