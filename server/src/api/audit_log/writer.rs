//! Writes and rotates the audit log's file. In a running server a thread does that, so a hung disk blocks no request.

use crate::runtime::alarms::Alarms;
use crate::runtime::blocking::InFlight;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::simulation;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::watch;

/// File size in bytes at which the log is rotated.
pub(super) const MAX_FILE_BYTES: u64 = 64 << 20;
/// Number of rotated files to retain.
pub(super) const MAX_ROTATED_FILES: u32 = 4;
/// Maximum number of lines that wait for the thread. Further lines are dropped and counted.
const MAX_QUEUED_LINES: usize = 8_192;
/// Maximum number of lines in one write.
const MAX_BATCH_LINES: usize = 256;
/// How long a response waits for its line. While a write takes longer than this, no response waits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// A write that takes this long raises the alarm.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Appends lines to the audit log.
pub(super) struct LogWriter {
    pub(super) log: Arc<Log>,
    /// Set once the thread runs. It ends when this is dropped.
    queue: OnceLock<SyncSender<String>>,
    /// Number of lines that were offered to the queue.
    queued: AtomicU64,
}

/// The state that the thread shares with the callers. Only `file` is locked during a call to the disk.
pub(super) struct Log {
    path: PathBuf,
    pub(super) file: Mutex<LogFile>,
    calls: InFlight,
    /// Number of queued lines that were written or lost.
    finished: watch::Sender<u64>,
    /// Why the last write failed, if it did.
    error: Mutex<Option<String>>,
    /// This member's name and alarms.
    pub(super) alarms: OnceLock<(String, Arc<Alarms>)>,
}

pub(super) struct LogFile {
    file: File,
    inode: u64,
    pub(super) bytes: u64,
}

impl LogWriter {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let log = Log {
            path: path.to_owned(),
            file: Mutex::new(LogFile::open(path)?),
            calls: InFlight::default(),
            finished: watch::Sender::new(0),
            error: Mutex::default(),
            alarms: OnceLock::new(),
        };
        Ok(Self { log: Arc::new(log), queue: OnceLock::new(), queued: AtomicU64::new(0) })
    }

    /// Starts the thread. Until then, and in a simulation, each caller writes its own line.
    pub(super) fn start_thread(&self) {
        if simulation::is_enabled() {
            return;
        }
        let ((sender, queue), log) = (mpsc::sync_channel::<String>(MAX_QUEUED_LINES), self.log.clone());
        let thread = std::thread::Builder::new().name("audit-writer".into()).spawn(move || {
            while let Ok(first) = queue.recv() {
                let lines: Vec<String> = std::iter::once(first).chain(queue.try_iter()).take(MAX_BATCH_LINES).collect();
                log.write(&lines.concat(), lines.len() as u64);
                log.finished.send_modify(|finished| *finished += lines.len() as u64);
            }
        });
        match thread {
            Ok(_) => drop(self.queue.set(sender)),
            Err(error) => {
                tracing::error!(%error, "failed to start the audit log's thread; requests write it themselves")
            }
        }
    }

    pub(super) fn append(&self, line: String) {
        let Some(queue) = self.queue.get() else { return self.log.write(&line, 1) };
        self.queued.fetch_add(1, Ordering::SeqCst);
        if queue.try_send(line).is_err() {
            metrics::counter!("fairlead_api_audit_errors_total").increment(1);
            self.log.finished.send_modify(|finished| *finished += 1);
        }
    }

    /// Waits until the lines appended so far are written, for at most [`FLUSH_TIMEOUT`].
    pub(super) async fn flush(&self) {
        let queued = self.queued.load(Ordering::SeqCst);
        if *self.log.finished.borrow() >= queued || self.log.calls.longest() >= FLUSH_TIMEOUT {
            return;
        }
        let mut finished = self.log.finished.subscribe();
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, finished.wait_for(|finished| *finished >= queued)).await;
    }
}

impl Log {
    fn write(&self, text: &str, lines: u64) {
        let append = || self.file.locked().append(&self.path, text);
        let error = self.calls.track(append).err().map(|error| error.to_string());
        if let Some(error) = &error {
            metrics::counter!("fairlead_api_audit_errors_total").increment(lines);
            tracing::error!(%error, path = %self.path.display(), "failed to write the audit log");
        }
        *self.error.locked() = error;
        self.update_alarm();
    }

    /// Raises the `audit` alarm while writes fail or hang, and clears it otherwise.
    pub(super) fn update_alarm(&self) {
        let Some((member, alarms)) = self.alarms.get() else { return };
        let error = self.error.locked();
        let stall = (self.calls.longest() >= STALL_TIMEOUT).then_some("the disk does not respond");
        let message = stall.or(error.as_deref()).map(|error| {
            let path = self.path.display();
            format!(
                "{member} cannot write its audit log {path}: {error}; changes are still accepted but are not audited"
            )
        });
        alarms.set("audit", message);
    }
}

impl LogFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
        let metadata = file.metadata()?;
        Ok(Self { file, inode: metadata.ino(), bytes: metadata.len() })
    }

    fn append(&mut self, path: &Path, text: &str) -> io::Result<()> {
        if std::fs::metadata(path).map_or(0, |metadata| metadata.ino()) != self.inode {
            *self = Self::open(path)?;
        }
        if self.bytes + text.len() as u64 > MAX_FILE_BYTES {
            rotate(path)?;
            *self = Self::open(path)?;
        }
        self.file.write_all(text.as_bytes())?;
        self.bytes += text.len() as u64;
        Ok(())
    }
}

fn rotate(path: &Path) -> io::Result<()> {
    let rotated_path = |number: u32| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{number}"));
        PathBuf::from(name)
    };
    for number in (1..MAX_ROTATED_FILES).rev() {
        if rotated_path(number).exists() {
            std::fs::rename(rotated_path(number), rotated_path(number + 1))?;
        }
    }
    std::fs::rename(path, rotated_path(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_file_delays_no_caller_and_keeps_a_bounded_queue() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let writer = LogWriter::open(&path).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let written = || std::fs::read_to_string(&path).unwrap().lines().count();
        writer.start_thread();
        let hang = writer.log.file.lock().unwrap();
        (0..2 * MAX_QUEUED_LINES).for_each(|_| writer.append("line\n".into()));
        runtime.block_on(writer.flush());
        assert_eq!(written(), 0);
        drop(hang);
        let mut finished = writer.log.finished.subscribe();
        runtime.block_on(finished.wait_for(|finished| *finished == 2 * MAX_QUEUED_LINES as u64)).map(drop).unwrap();
        assert!((MAX_QUEUED_LINES..=MAX_QUEUED_LINES + MAX_BATCH_LINES).contains(&written()), "{}", written());
    }
}
