//! Saves the zone in the file `dns-zone`: the complete zone, followed by the updates since.
//!
//! Saving an update costs O(update), and a thread does the writing, so that a slow disk delays no answer. An unreadable
//! file is logged and ignored, because the servers can resend the zone.
//!
//! Invariant: an update is appended only if everything before it was written.

use super::receiver::{Applied, Receiver};
use crate::view::records::{push_record, read_optional, take_record};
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

const MAGIC: &[u8] = b"fairlead dns zone 1\n";
const FILE: &str = "dns-zone";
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
    let (zone, mut receiver, mut is_complete) = (SharedZone::new(empty), Receiver::default(), false);
    let mut rest = bytes.strip_prefix(MAGIC).unwrap_or_default();
    while let Some(message) = take_record(&mut rest).and_then(|record| ZoneMessage::decode(record).ok())
        && let Ok(applied) = receiver.apply(&zone, &message)
    {
        is_complete |= applied == Applied::Complete;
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
    /// A writer that fell behind. No other may start until it has finished.
    previous: Option<JoinHandle<()>>,
    last_rewrite: Option<Instant>,
    /// Each writer's thread holds a reference.
    threads: Arc<()>,
}

struct Writer {
    queue: SyncSender<Vec<u8>>,
    thread: JoinHandle<()>,
    /// The number of bytes that may still be appended.
    budget: usize,
}

impl ZoneStore {
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, writer: None, previous: None, last_rewrite: None, threads: Arc::default() }
    }

    /// Saves a message that has been applied to `zone`. If that has to wait, a later call catches up.
    pub fn save(&mut self, zone: &SharedZone, message: &ZoneMessage, applied: Applied) {
        let changes_content = message.settings.is_some()
            || message
                .update
                .as_ref()
                .is_some_and(|update| *update != ZoneUpdate { revision: update.revision, ..ZoneUpdate::default() });
        match (applied, &mut self.writer) {
            (Applied::Part, _) => return,
            (Applied::Update, Some(writer)) if !writer.thread.is_finished() => {
                if !changes_content || writer.append(message) {
                    return;
                }
                self.last_rewrite = None;
            }
            (Applied::Update, _) => {}
            (Applied::Complete, _) => self.last_rewrite = None,
        }
        self.previous = self.writer.take().map(|writer| writer.thread).or(self.previous.take());
        let is_due = self.last_rewrite.is_none_or(|last| last.elapsed() > RETRY_INTERVAL);
        if is_due && Arc::strong_count(&self.threads) <= MAX_QUEUED_REWRITES {
            self.rewrite(&zone.read());
        }
    }

    fn rewrite(&mut self, data: &ZoneData) {
        let mut bytes = MAGIC.to_vec();
        let mut settings = Some(data.settings().clone());
        for part in data.to_updates() {
            push_record(
                &mut bytes,
                &ZoneMessage { update: Some(part), settings: settings.take(), barrier: 0 }.encode_to_vec(),
            );
        }
        let (queue, updates) = mpsc::sync_channel(MAX_QUEUED_WRITES);
        let (directory, previous, budget) =
            (self.directory.clone(), self.previous.take(), bytes.len().max(COMPACTION_BYTES));
        let running = self.threads.clone();
        let write = move || {
            let _running = running;
            // The thread only writes, so a panic in it has nothing to report.
            let _ = previous.map(JoinHandle::join);
            if let Err(error) = write_file(&directory, bytes, &updates) {
                tracing::error!(%error, "failed to save the DNS zone; after a restart without servers, answers will be older");
            }
        };
        self.last_rewrite = Some(Instant::now());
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
        let Some(budget) = self.budget.checked_sub(record.len()) else { return false };
        self.budget = budget;
        self.queue.try_send(record).is_ok()
    }
}

impl Drop for ZoneStore {
    fn drop(&mut self) {
        let _ = self.writer.take().map(|writer| writer.thread).or(self.previous.take()).map(JoinHandle::join);
    }
}

/// Replaces the file with `complete`, and then appends `updates` until their queue closes.
fn write_file(directory: &Path, complete: Vec<u8>, updates: &mpsc::Receiver<Vec<u8>>) -> io::Result<()> {
    let call = hangs::track(SAVING);
    let new = AtomicFile::with_content(directory.join(TEMPORARY_FILE), 0o666, &complete)?;
    drop(complete);
    let mut file = new.commit(&directory.join(FILE))?;
    drop(call);
    updates.iter().try_for_each(|record| {
        let _call = hangs::track(SAVING);
        file.write_all(&record)
    })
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
