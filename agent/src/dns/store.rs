//! Saves the zone in the file `dns-zone`: the complete zone, followed by the updates since.
//!
//! Saving an update costs O(update), and a thread does the writing, so that a slow disk delays no answer. An unreadable
//! file is logged and ignored, because the servers can resend the zone.
//!
//! Invariant: an update is appended only if everything before it was written.

use super::receiver::{Applied, Receiver};
use crate::cluster::view::records::{push_record, read_optional, take_record};
use fairlead_proto::fs::AtomicFile;
use fairlead_proto::hangs;
use fairlead_proto::v1::{ZoneMessage, ZoneUpdate};
use fairlead_server_dns::{SharedZone, ZoneData};
use prost::Message as _;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The start of the file, with the version of its format.
const MAGIC: &[u8] = b"fairlead dns zone 1\n";
const FILE: &str = "dns-zone";
/// What a write is called if it is reported as hanging.
const SAVING: &str = "saving the DNS zone";
const TEMPORARY_FILE: &str = "dns-zone.tmp";
/// The file is rewritten once its updates exceed both this size and that of the complete zone.
const COMPACTION_BYTES: usize = 1 << 20;
/// Maximum number of writes that wait for the disk.
const MAX_QUEUED_WRITES: usize = 256;
/// Maximum number of complete zones that wait for the disk.
const MAX_QUEUED_REWRITES: usize = 8;
/// Minimum time between two attempts to write the complete zone, while writes fail.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the saved zone, or `empty` if there is none. Updates after a torn or damaged record are ignored.
pub(super) fn load(directory: &Path, empty: ZoneData) -> ZoneData {
    let path = directory.join(FILE);
    let bytes = match read_optional(&path) {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return empty,
        Err(error) => {
            tracing::error!(path = %path.display(), %error, "failed to read the saved DNS zone");
            return empty;
        }
    };
    let zone = SharedZone::new(empty);
    let mut receiver = Receiver::default();
    let mut is_complete = false;
    // A file of another format counts as having no records.
    let mut rest = bytes.strip_prefix(MAGIC).unwrap_or_default();
    // A crash can tear the last update. The zone before it is valid, so only the lack of a complete zone is an error.
    while let Some(record) = take_record(&mut rest)
        && let Ok(message) = ZoneMessage::decode(record)
        && let Ok(applied) = receiver.apply(&zone, &message)
    {
        if applied == Applied::Complete {
            is_complete = true;
        }
    }
    if !is_complete {
        tracing::error!(path = %path.display(), "the saved DNS zone is damaged; cluster names fail until a server sends it");
    }
    zone.into_inner()
}

/// Writes the zone and its updates. Dropping it waits for the queued writes.
pub(super) struct ZoneStore {
    directory: PathBuf,
    /// The writer of the current file, or `None` if the next write must be the complete zone.
    writer: Option<Writer>,
    /// The thread of a retired writer. The next writer waits for it, because both use the same files.
    previous: Option<JoinHandle<()>>,
    next_rewrite: NextRewrite,
    threads: ThreadCount,
}

/// When the complete zone may be written again.
#[derive(Clone, Copy)]
enum NextRewrite {
    /// The reason for the rewrite is not a failure.
    Immediately,
    /// If the last rewrite fails, it is not retried until this time.
    After(Instant),
}

/// Counts the writers' threads. Each holds a token until it ends, also by a panic.
#[derive(Default)]
struct ThreadCount(Arc<()>);

impl ThreadCount {
    fn token(&self) -> Arc<()> {
        self.0.clone()
    }

    fn running(&self) -> usize {
        // One reference is this counter's own.
        Arc::strong_count(&self.0) - 1
    }
}

/// A thread that writes one complete zone, and then appends the updates in its queue. It ends when the queue is closed
/// or a write fails.
struct Writer {
    queue: SyncSender<Vec<u8>>,
    thread: JoinHandle<()>,
    /// The number of bytes that may still be appended.
    budget: usize,
}

impl ZoneStore {
    pub fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            writer: None,
            previous: None,
            next_rewrite: NextRewrite::Immediately,
            threads: ThreadCount::default(),
        }
    }

    /// Saves a message that has been applied to `zone`: by appending it if possible, and otherwise by rewriting the
    /// file. If that has to wait, a later call catches up.
    pub fn save(&mut self, zone: &SharedZone, message: &ZoneMessage, applied: Applied) {
        match applied {
            // `zone` does not change until the last part has arrived.
            Applied::Part => {}
            Applied::Update => self.save_update(zone, message),
            Applied::Complete => {
                self.next_rewrite = NextRewrite::Immediately;
                self.rewrite_when_allowed(zone);
            }
        }
    }

    fn save_update(&mut self, zone: &SharedZone, message: &ZoneMessage) {
        let working_writer = self.writer.as_mut().filter(|writer| !writer.thread.is_finished());
        let Some(writer) = working_writer else {
            // A write has failed or was put off, so the file lacks something that precedes this update.
            self.rewrite_when_allowed(zone);
            return;
        };
        // Each read that a server confirms brings a message, often with nothing but a revision. That is not worth a
        // write, because a restarted agent fetches the complete zone and does not resume from the saved revision.
        if !changes_content(message) {
            return;
        }
        let is_queued = writer.append(message);
        if !is_queued {
            self.next_rewrite = NextRewrite::Immediately;
            self.rewrite_when_allowed(zone);
        }
    }

    /// Stops appending, and starts writing the complete zone unless it is too early or the disk is too far behind.
    fn rewrite_when_allowed(&mut self, zone: &SharedZone) {
        self.retire_writer();
        let is_due = match self.next_rewrite {
            NextRewrite::Immediately => true,
            NextRewrite::After(time) => Instant::now() > time,
        };
        // Each waiting thread holds a copy of the zone, so a hanging disk must not collect them without limit.
        if is_due && self.threads.running() < MAX_QUEUED_REWRITES {
            self.rewrite(&zone.read());
        }
    }

    /// Closes the writer's queue. Its thread ends once it has written what is queued.
    fn retire_writer(&mut self) {
        if let Some(writer) = self.writer.take() {
            self.previous = Some(writer.thread);
        }
    }

    /// Starts a new writer, which replaces the file with `data`.
    fn rewrite(&mut self, data: &ZoneData) {
        let complete = encode_complete(data);
        let budget = complete.len().max(COMPACTION_BYTES);
        let (queue, updates) = mpsc::sync_channel(MAX_QUEUED_WRITES);
        let directory = self.directory.clone();
        let previous = self.previous.take();
        let token = self.threads.token();
        let write = move || {
            let _token = token;
            wait_for_thread(previous);
            if let Err(error) = write_file(&directory, complete, &updates) {
                tracing::error!(%error, "failed to save the DNS zone; after a restart without servers, answers will be older");
            }
        };
        self.next_rewrite = NextRewrite::After(Instant::now() + RETRY_INTERVAL);
        match std::thread::Builder::new().name("dns-zone".into()).spawn(write) {
            Ok(thread) => self.writer = Some(Writer { queue, thread, budget }),
            Err(error) => tracing::error!(%error, "failed to start saving the DNS zone"),
        }
    }
}

impl Writer {
    /// Queues an update. Returns false if the file is due for compaction, or the queue is full.
    fn append(&mut self, message: &ZoneMessage) -> bool {
        let mut record = Vec::new();
        push_record(&mut record, &message.encode_to_vec());
        if record.len() > self.budget {
            return false;
        }
        self.budget -= record.len();
        self.queue.try_send(record).is_ok()
    }
}

impl Drop for ZoneStore {
    fn drop(&mut self) {
        self.retire_writer();
        // Each thread waits for the one before it, so this waits for all of them.
        wait_for_thread(self.previous.take());
    }
}

fn wait_for_thread(thread: Option<JoinHandle<()>>) {
    if let Some(thread) = thread {
        // The thread only writes, so a panic in it has nothing to report.
        let _ = thread.join();
    }
}

/// Returns whether a message holds more than a revision and a barrier.
fn changes_content(message: &ZoneMessage) -> bool {
    if message.settings.is_some() {
        return true;
    }
    let Some(update) = &message.update else {
        return false;
    };
    let only_revision = ZoneUpdate { revision: update.revision, ..ZoneUpdate::default() };
    *update != only_revision
}

/// Returns the start of a new file: the zone in the messages in which a server would send it.
fn encode_complete(data: &ZoneData) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    // Only the first part carries the settings.
    let mut settings = Some(data.settings().clone());
    for part in data.to_updates() {
        let message = ZoneMessage { update: Some(part), settings: settings.take(), barrier: 0 };
        push_record(&mut bytes, &message.encode_to_vec());
    }
    bytes
}

/// Replaces the file with `complete`, and then appends `updates` until their queue closes.
fn write_file(directory: &Path, complete: Vec<u8>, updates: &mpsc::Receiver<Vec<u8>>) -> io::Result<()> {
    let call = hangs::track(SAVING);
    let new = AtomicFile::with_content(directory.join(TEMPORARY_FILE), 0o666, &complete)?;
    // This function runs for as long as updates are appended, and need not hold a copy of the zone meanwhile.
    drop(complete);
    let mut file = new.commit(&directory.join(FILE))?;
    drop(call);
    for record in updates {
        let _call = hangs::track(SAVING);
        file.write_all(&record)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::receiver::empty_zone;
    use fairlead_proto::v1::{ZoneService, ZoneSettings};

    fn message(revision: u64, reset: bool, services: std::ops::Range<u32>) -> ZoneMessage {
        let service = |index| ZoneService {
            name: format!("s{index}.default"),
            external_name: Some("x".repeat(200)),
            ..Default::default()
        };
        let settings =
            ZoneSettings { cluster_id: "c1".into(), domain: "example.test".into(), ..ZoneSettings::default() };
        let update = ZoneUpdate { revision, reset, services: services.map(service).collect(), ..ZoneUpdate::default() };
        ZoneMessage { update: Some(update), settings: reset.then_some(settings), barrier: 0 }
    }

    /// Applies and saves the messages, and returns the resulting zone.
    fn save_all(directory: &Path, messages: impl IntoIterator<Item = ZoneMessage>) -> ZoneData {
        let (zone, mut receiver) = (SharedZone::new(empty_zone("").unwrap()), Receiver::default());
        let mut store = ZoneStore::new(directory.to_owned());
        for message in messages {
            store.save(&zone, &message, receiver.apply(&zone, &message).unwrap());
        }
        zone.into_inner()
    }

    fn reload(directory: &Path) -> ZoneData {
        load(directory, empty_zone("").unwrap())
    }

    #[test]
    fn saved_zone_survives_updates_and_compaction() {
        let directory = tempfile::tempdir().unwrap();
        assert!(!reload(directory.path()).is_initialized());
        let updates = (2..200).map(|revision| message(revision, false, 0..100));
        let expected = save_all(directory.path(), [message(1, true, 0..2500)].into_iter().chain(updates));
        assert_eq!(reload(directory.path()), expected);
        let size = std::fs::metadata(directory.path().join(FILE)).unwrap().len();
        assert!(size < 2 * COMPACTION_BYTES as u64, "{size}");
    }

    #[test]
    fn damaged_file_yields_an_earlier_zone_or_none() {
        let directory = tempfile::tempdir().unwrap();
        let first = save_all(directory.path(), [message(1, true, 0..2)]);
        let path = directory.path().join(FILE);
        let complete_bytes = std::fs::read(&path).unwrap().len();
        save_all(directory.path(), [message(1, true, 0..2), message(2, false, 2..3)]);
        let bytes = std::fs::read(&path).unwrap();
        for position in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[position] ^= 0x40;
            for damaged in [&bytes[..position], &flipped] {
                std::fs::write(&path, damaged).unwrap();
                let expected = if position < complete_bytes { &empty_zone("").unwrap() } else { &first };
                assert_eq!(reload(directory.path()), *expected, "byte {position}");
            }
        }
    }

    #[test]
    fn unwritable_directory_does_not_stop_updates() {
        let directory = tempfile::tempdir().unwrap();
        let zone = save_all(&directory.path().join("missing"), [message(1, true, 0..2), message(2, false, 2..3)]);
        assert_eq!(zone.revision(), 2);
    }
}
