//! Repeats the reset of an ended connection while its client does not respond.
//!
//! The segment that starts a [`reset`](super::reset) can be lost. Before version 6.0, Linux also answers only about 1,000
//! of them per second. A client that only reads would then wait for ever, so it is tried again until it answers.

use super::connection::OpenConnection;
use super::reset::Resetter;
use fairlead_proto::lock::MutexExt as _;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Time between two attempts in the background. Linux answers one such segment per connection in 500 ms.
const INTERVAL: Duration = Duration::from_millis(600);
const MAX_ATTEMPTS: u32 = 10;
/// Further connections are not followed up.
const MAX_PENDING: usize = 262_144;
/// Time between two attempts while the caller waits.
const WAITING_INTERVAL: Duration = Duration::from_millis(100);
/// The caller waits this long for clients that do not answer.
const MAX_WAIT: Duration = Duration::from_millis(1_500);

/// Follows connections up on a thread that runs only while there are any. Clones share them. Every call must come
/// from a thread in the same network namespace.
#[derive(Clone, Debug, Default)]
pub(crate) struct FollowUps(Arc<Mutex<Queue>>);

#[derive(Debug, Default)]
struct Queue {
    pending: Vec<Pending>,
    has_thread: bool,
}

#[derive(Debug)]
struct Pending {
    connection: OpenConnection,
    /// Otherwise it goes on for as long as it has its conntrack entry.
    is_reset: bool,
    attempts: u32,
}

impl FollowUps {
    /// Adds a connection that was reset.
    pub(super) fn add(&self, connection: OpenConnection) {
        self.enqueue(Pending { connection, is_reset: true, attempts: 0 });
    }

    /// Adds a connection that is to be reset if its conntrack entry disappears in the next seconds.
    pub(super) fn add_endangered(&self, connection: OpenConnection) {
        self.enqueue(Pending { connection, is_reset: false, attempts: 0 });
    }

    fn enqueue(&self, pending: Pending) {
        let mut queue = self.0.locked();
        queue.push(pending);
        if queue.has_thread {
            return;
        }
        let follow_ups = self.clone();
        match std::thread::Builder::new().name("resets".into()).spawn(move || follow_ups.run()) {
            Ok(_) => queue.has_thread = true,
            Err(error) => tracing::warn!(%error, "failed to start the thread that repeats connection resets"),
        }
    }

    fn run(&self) {
        loop {
            std::thread::sleep(INTERVAL);
            let due = std::mem::take(&mut self.0.locked().pending);
            let remaining = attempt(due).unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to repeat connection resets");
                Vec::new()
            });
            let mut queue = self.0.locked();
            for pending in remaining {
                queue.push(pending);
            }
            if queue.pending.is_empty() {
                // This also frees the memory of a large queue.
                *queue = Queue::default();
                return;
            }
        }
    }
}

impl Queue {
    fn push(&mut self, pending: Pending) {
        if self.pending.len() < MAX_PENDING {
            self.pending.push(pending);
        }
    }
}

/// Follows each connection up once, and returns those that need another attempt.
fn attempt(mut due: Vec<Pending>) -> io::Result<Vec<Pending>> {
    let mut resetter = Resetter::open()?;
    due.retain_mut(|pending| {
        pending.attempts += 1;
        let is_unfinished = if pending.is_reset {
            repeat(&mut resetter, &pending.connection)
        } else {
            pending.is_reset = resetter.reset_if_forgotten(&pending.connection).unwrap_or_else(|error| {
                tracing::debug!(%error, client = %pending.connection.client, "failed to reset a connection");
                false
            });
            true
        };
        is_unfinished && pending.attempts < MAX_ATTEMPTS
    });
    Ok(due)
}

/// Returns whether the client needs another attempt. A failure, as with a full conntrack table, may be gone by then.
fn repeat(resetter: &mut Resetter, connection: &OpenConnection) -> bool {
    resetter.repeat(connection).unwrap_or_else(|error| {
        tracing::debug!(%error, client = %connection.client, "failed to repeat a connection's reset");
        true
    })
}

/// Resets `connections`, and blocks until their clients have answered or have had time to. It is for a caller that is about
/// to remove what a reset needs. Uses the calling thread's network namespace.
///
/// # Errors
/// The first reset that fails, or `deadline` passes before all are made.
pub(crate) fn reset_and_wait(mut connections: Vec<OpenConnection>, deadline: Instant) -> io::Result<()> {
    let mut resetter = Resetter::open()?;
    let mut result = Ok(());
    for connection in &connections {
        if Instant::now() >= deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        result = result.and(resetter.reset(connection));
    }
    let deadline = deadline.min(Instant::now() + MAX_WAIT);
    while !connections.is_empty() && Instant::now() < deadline {
        // The servers need this time too.
        std::thread::sleep(WAITING_INTERVAL);
        connections.retain(|connection| Instant::now() < deadline && repeat(&mut resetter, connection));
    }
    result
}
