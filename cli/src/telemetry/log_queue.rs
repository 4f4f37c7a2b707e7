//! Writes a daemon's log from a thread of its own, so that a pipe that nobody reads blocks nothing else.
//!
//! Invariant: events keep their order. When the queue is full, new ones are dropped, and their number is logged later.

use crate::console;
use fairlead_proto::hangs;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::lock::ignore_poison;
use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::time::Duration;

/// Maximum size of the events that wait to be written.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// Time limit for writing the remaining events when the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static STDERR: OnceLock<Arc<LogQueue>> = OnceLock::new();

/// Starts the thread behind [`QueuedStderr`].
pub(super) fn start() -> io::Result<()> {
    if STDERR.get().is_none() {
        let _ = STDERR.set(LogQueue::start(io::stderr())?);
    }
    Ok(())
}

/// Writes `last_lines` to standard error after the queued events, and waits briefly until all are written.
pub fn finish_log(last_lines: Option<&str>) {
    let Some(queue) = STDERR.get() else {
        return last_lines.into_iter().for_each(|lines| console::write_lines(io::stderr(), lines));
    };
    if let Some(lines) = last_lines {
        queue.push(console::escape(&format!("{lines}\n")).as_bytes());
    }
    queue.flush(FLUSH_TIMEOUT);
}

/// Standard error, without blocking. Each write is a whole event.
pub(super) struct QueuedStderr;

impl Write for QueuedStderr {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        STDERR.get().ok_or(io::ErrorKind::NotConnected)?.push(event);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Default)]
struct LogQueue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    bytes: Vec<u8>,
    dropped: u64,
    is_writing: bool,
}

impl LogQueue {
    fn start(output: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::<Self>::default();
        let reader = queue.clone();
        std::thread::Builder::new().name("log".into()).spawn(move || reader.copy_to(output))?;
        Ok(queue)
    }

    fn push(&self, event: &[u8]) {
        let mut state = self.state.locked();
        if state.bytes.len() < MAX_QUEUED_BYTES {
            state.bytes.extend_from_slice(event);
            self.changed.notify_all();
        } else {
            state.dropped += 1;
        }
    }

    /// Returns whether everything was written within `timeout`.
    fn flush(&self, timeout: Duration) -> bool {
        let is_pending = |state: &mut State| state.is_writing || !state.bytes.is_empty();
        self.changed
            .wait_timeout_while(self.state.locked(), timeout, is_pending)
            .is_ok_and(|(_, wait)| !wait.timed_out())
    }

    fn copy_to(&self, mut output: impl Write) {
        loop {
            let state = self.changed.wait_while(self.state.locked(), |state| state.bytes.is_empty());
            let mut state = ignore_poison(state);
            let State { bytes, dropped, .. } =
                std::mem::replace(&mut *state, State { is_writing: true, ..State::default() });
            drop(state);
            if dropped > 0 {
                tracing::warn!(dropped, "dropped log events, because standard error was not read");
            }
            // Whole lines, so that they do not mix with those of another process on the same pipe.
            for line in bytes.split_inclusive(|byte| *byte == b'\n') {
                let _call = hangs::track("writing the log to standard error");
                let _ = output.write_all(line);
            }
            self.state.locked().is_writing = false;
            self.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead as _, BufReader};

    #[test]
    fn unread_pipe_blocks_no_caller_and_the_log_resumes_in_order() {
        let (reader, writer) = io::pipe().unwrap();
        let queue = LogQueue::start(writer).unwrap();
        let count = 3 * MAX_QUEUED_BYTES / 1_000;
        (0..count).for_each(|number| queue.push(format!("{number:0999}\n").as_bytes()));
        assert!(!queue.flush(Duration::from_millis(100)));
        assert!(queue.state.locked().bytes.len() < MAX_QUEUED_BYTES + 1_000);

        let read = std::thread::spawn(move || {
            let lines = BufReader::new(reader).lines().map(Result::unwrap).take_while(|line| line != "end");
            lines.map(|line| line.parse().unwrap()).collect::<Vec<usize>>()
        });
        assert!(queue.flush(Duration::from_secs(20)));
        queue.push(b"end\n");
        let numbers = read.join().unwrap();
        assert!(numbers.is_sorted() && numbers[0] == 0 && numbers.len() < count);
    }
}
