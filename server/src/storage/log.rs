//! The Raft log. Entries are appended and synced through the [`Writer`]. The newest are also cached in memory for
//! replication and apply.
//!
//! Invariant: the log has no gaps. The cache holds a contiguous tail of it, and exceeds [`CACHE_BYTES`] only for
//! entries that are not written yet. Older entries are read from disk and verified.

use crate::storage::load::LoadedLog;
use crate::storage::log_size::LogSize;
use crate::storage::open::Database;
use crate::storage::raft_types::{Entry, LogId, TypeConfig, Vote};
use crate::storage::writer::{Completion, Job, Writer};
use crate::storage::{codec, keys, load};
use fairlead_proto::failpoint::{self, Point};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::simulation::spawn_blocking;
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use prost::Message as _;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// Limit on the encoded size of cached entries; their actual memory use is several times larger. A follower that lags
/// further behind is served from disk.
pub const CACHE_BYTES: usize = 2 * 1024 * 1024;
/// Soft limit on the bytes of a limited read outside [`with_batch_bytes`].
const MAX_READ_BYTES: usize = 2 * 1024 * 1024;

tokio::task_local! {
    static BATCH_BYTES: usize;
}

/// Limits the reads for replication that `poll` starts to about `bytes`. openraft passes only a range of entries to the
/// log, but the right size depends on the follower's link.
pub(crate) fn with_batch_bytes<T>(bytes: usize, poll: impl FnOnce() -> T) -> T {
    BATCH_BYTES.sync_scope(bytes, poll)
}

/// The Raft log store.
#[derive(Clone)]
pub struct LogStore {
    writer: Writer,
    database: Arc<Database>,
    recent: Arc<Mutex<LogCache>>,
    /// Last index written to disk. Updated by the writer thread.
    written_index: Arc<AtomicU64>,
    /// Total size of the entries.
    pub(crate) size: Arc<LogSize>,
}

/// In-memory cache of the log's tail, its bounds and the vote.
#[derive(Default)]
pub struct LogCache {
    entries: BTreeMap<u64, (Entry, usize)>,
    bytes: usize,
    /// Index of the log's first entry, whether or not it is cached.
    first: u64,
    pub(super) last: Option<LogId>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    /// Number of truncations so far. A disk read that overlaps one is retried.
    truncations: u64,
}

impl LogCache {
    /// Returns whether no entries are cached.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Appends the next entry, whose encoded size is `bytes`.
    pub fn push(&mut self, entry: Entry, bytes: usize) {
        if self.last.is_none() {
            self.first = entry.log_id.index;
        }
        self.last = Some(entry.log_id);
        self.bytes += bytes;
        self.entries.insert(entry.log_id.index, (entry, bytes));
    }

    /// Evicts the oldest entries until the cache fits in [`CACHE_BYTES`], but none after `written_index`.
    pub fn shrink(&mut self, written_index: u64) {
        while self.bytes > CACHE_BYTES
            && let Some(oldest) = self.entries.first_entry()
            && *oldest.key() <= written_index
        {
            self.bytes -= oldest.remove().1;
        }
    }

    fn evict_through(&mut self, index: u64) {
        let retained = self.entries.split_off(&index.saturating_add(1));
        let removed = std::mem::replace(&mut self.entries, retained);
        self.bytes -= removed.values().map(|(_, bytes)| bytes).sum::<usize>();
    }

    fn truncate_from(&mut self, index: u64) {
        let removed = self.entries.split_off(&index);
        self.bytes -= removed.values().map(|(_, bytes)| bytes).sum::<usize>();
        self.truncations += 1;
    }

    /// Returns the cached entries in `from..to` and their size, stopping once `max_bytes` is reached.
    fn get_range(&self, from: u64, to: u64, max_bytes: usize) -> (Vec<Entry>, usize) {
        let mut bytes = 0;
        let mut entries = Vec::new();
        if from >= to {
            return (entries, bytes);
        }
        for (entry, size) in self.entries.range(from..to).map(|(_, cached)| cached) {
            if bytes >= max_bytes {
                break;
            }
            bytes += size;
            entries.push(entry.clone());
        }
        (entries, bytes)
    }
}

impl LogStore {
    /// Creates a log store from the loaded log.
    #[must_use]
    pub fn new(database: Arc<Database>, writer: Writer, loaded: LoadedLog) -> Self {
        let written_index = loaded.recent.last.map_or(0, |id| id.index);
        let cache = LogCache {
            first: loaded.purged.map_or(loaded.recent.first, |id| id.index + 1),
            last: loaded.recent.last.or(loaded.purged),
            purged: loaded.purged,
            vote: loaded.vote,
            ..loaded.recent
        };
        Self {
            writer,
            database,
            recent: Arc::new(Mutex::new(cache)),
            written_index: Arc::new(AtomicU64::new(written_index)),
            size: Arc::new(loaded.size),
        }
    }

    /// Reads contiguous entries from `from..to`. Stops once `max_bytes` is reached, but returns at least one entry if
    /// the range has any.
    async fn read(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let (mut entries, mut bytes) = (Vec::<Entry>::new(), 0);
        let mut disk_read: Option<DiskRead> = None;
        loop {
            let (truncations, disk_range) = {
                let cache = self.recent.locked();
                if let Some(DiskRead { truncations, disk_range, result }) = disk_read.take() {
                    let start = entries.first().map_or(disk_range.start, |first| first.log_id.index);
                    if cache.truncations != truncations || cache.first > start {
                        // The log was truncated or purged during the read, so the result may be inconsistent. Start
                        // over.
                        (entries, bytes) = (Vec::new(), 0);
                    } else {
                        let (loaded, size) = result.map_err(io::Error::other)?;
                        if loaded.is_empty() {
                            return Err(io::Error::other(format!("log entry {} is missing", disk_range.start)));
                        }
                        entries.extend(loaded);
                        bytes += size;
                    }
                }
                let next = entries.last().map_or(from.max(cache.first), |last| last.log_id.index + 1);
                let end = cache.last.map_or(0, |id| id.index + 1).min(to);
                if next >= end || (bytes >= max_bytes && !entries.is_empty()) {
                    return Ok(entries);
                }
                // Check again after each disk read, because the cache may have evicted entries meanwhile.
                let first_cached = cache.entries.keys().next().copied().unwrap_or(end);
                if next >= first_cached {
                    entries.extend(cache.get_range(next, to, max_bytes - bytes).0);
                    return Ok(entries);
                }
                (cache.truncations, next..first_cached.min(end))
            };
            let (database, range, remaining_bytes) = (self.database.clone(), disk_range.clone(), max_bytes - bytes);
            let read = move || database.disk.calls.track(|| load::read_entries(&database, range, remaining_bytes));
            let result = spawn_blocking(read).await.map_err(io::Error::other)?;
            disk_read = Some(DiskRead { truncations, disk_range, result });
        }
    }
}

/// The result of a disk read, with the truncation count from before it started.
struct DiskRead {
    truncations: u64,
    disk_range: Range<u64>,
    result: Result<(Vec<Entry>, usize), String>,
}

fn half_open_bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (from, to) = half_open_bounds(&range);
        self.read(from, to, usize::MAX).await
    }

    /// Reads a bounded batch for replication. It is empty if the log no longer has the entry `start`, which happens only
    /// to a stream that openraft has closed.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let max_bytes = BATCH_BYTES.try_with(|bytes| *bytes).unwrap_or(MAX_READ_BYTES);
        let entries = self.read(start, end, max_bytes).await?;
        let has_start = entries.first().is_some_and(|first| first.log_id.index == start);
        Ok(if has_start { entries } else { Vec::new() })
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.recent.locked().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let cache = self.recent.locked();
        Ok(LogState { last_purged_log_id: cache.purged, last_log_id: cache.last })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let bytes = codec::encode_vote(vote).encode_to_vec();
        let write = (keys::META, keys::VOTE.to_vec(), Some(bytes));
        self.writer.write(vec![write], None, true).await?;
        failpoint::pass(Point::VoteWritten);
        self.recent.locked().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut writes = Vec::new();
        let last = {
            let mut cache = self.recent.locked();
            for entry in entries {
                let index = entry.log_id.index;
                let record = codec::encode_log_record(index, &entry);
                cache.push(entry, record.len());
                self.size.add(index, record.len());
                writes.push((keys::LOG, keys::log(index).to_vec(), Some(record)));
            }
            cache.shrink(self.written_index.load(Ordering::Acquire));
            cache.last.map_or(0, |id| id.index)
        };
        let done = Completion::Flushed(callback, self.written_index.clone(), last);
        let job = Job { writes, range: None, sync: true, done };
        self.writer.submit(job).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        {
            let mut cache = self.recent.locked();
            if cache.last.is_none_or(|last| last.index < from) {
                return Ok(());
            }
            cache.truncate_from(from);
            self.size.truncate(from);
            cache.last = last_log_id.or(cache.purged);
        }
        let range = (keys::LOG, keys::log(from).to_vec(), keys::log(u64::MAX).to_vec());
        self.writer.write(Vec::new(), Some(range), true).await?;
        // All earlier appends are written by now, so the writer cannot raise this index concurrently.
        self.written_index.store(from.saturating_sub(1), Ordering::Release);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        {
            let mut cache = self.recent.locked();
            cache.purged = cache.purged.max(Some(log_id));
            cache.first = cache.first.max(log_id.index + 1);
            if cache.last.is_none_or(|last| last.index <= log_id.index) {
                cache.last = Some(log_id);
            }
            cache.evict_through(log_id.index);
            self.size.purge(log_id.index);
        }
        let bytes = codec::encode_log_id(&log_id).encode_to_vec();
        let purged = (keys::META, keys::PURGED.to_vec(), Some(bytes));
        let from = keys::log(0).to_vec();
        let range = (keys::LOG, from, keys::log(log_id.index + 1).to_vec());
        // Write the purge marker and delete the entries in one atomic batch.
        self.writer.write(vec![purged], Some(range), false).await?;
        failpoint::pass(Point::Purged);
        Ok(())
    }
}
