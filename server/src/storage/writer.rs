//! The storage writer thread. It merges queued jobs, in order, into one `WriteBatch` (group commit).
//!
//! Invariant: jobs reach the WAL in submission order, so a crash leaves a prefix of them. Deferred writes
//! ([`Writer::write_deferred`]) may be overtaken by log appends, but by nothing else. An I/O error is permanent: that
//! job and all later ones fail, and nothing is retried.

use crate::storage::open::Database;
use crate::storage::raft_types::TypeConfig;
use fairlead_proto::failpoint::{self, Point};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::simulation;
use openraft::storage::IOFlushed;
use rocksdb::{BoundColumnFamily, WriteBatch, WriteOptions};
use std::collections::HashMap;
use std::collections::btree_map::{BTreeMap, Entry};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};

/// Limit on the KiB queued or being written. Callers wait when it is reached; an oversized job takes all of it.
const ROOM: u32 = 16 * 1024;
/// How long deferred writes accumulate before they are written. Only the last value of each key is written, and a crash
/// means applying this much of the log again.
const LATER: Duration = Duration::from_millis(250);
/// Size at which deferred writes are written without further delay.
const LATER_BYTES: usize = 2 * 1024 * 1024;

/// One write: a column family, a key, and a value (`None` deletes).
pub type Write = (&'static str, Vec<u8>, Option<Vec<u8>>);

/// A range deletion: a column family, an inclusive start key and an exclusive end key.
pub type DeleteRange = (&'static str, Vec<u8>, Vec<u8>);

/// How a job's completion is reported.
pub enum Done {
    /// For a log append: openraft's callback, the written index to update, and the last index of the append.
    Flushed(IOFlushed<TypeConfig>, Arc<AtomicU64>, u64),
    /// For any other write: a channel that receives the result.
    Reply(oneshot::Sender<io::Result<()>>),
}

/// A set of writes that is committed atomically.
pub struct Job {
    /// Keys to put or delete.
    pub writes: Vec<Write>,
    /// Range to delete before the writes.
    pub range: Option<DeleteRange>,
    /// Whether the job must be synced to disk before it completes.
    pub sync: bool,
    /// How to report completion.
    pub done: Done,
}

impl Job {
    fn is_log(&self) -> bool {
        matches!(self.done, Done::Flushed(..))
    }
}

/// Returns the total size of the keys and values in `writes`.
#[must_use]
pub fn bytes(writes: &[Write]) -> usize {
    writes.iter().map(|(_, key, value)| key.len() + value.as_ref().map_or(0, Vec::len)).sum()
}

/// Handle to the writer thread. Cheap to clone.
#[derive(Clone)]
pub struct Writer(Arc<Thread>);

/// The writer thread and its queue.
struct Thread {
    queue: Arc<Queue>,
    handle: Option<JoinHandle<()>>,
    /// Set in simulations, which have no writer thread: the submitter writes inline. Pending deferred writes are lost
    /// on drop, as in a crash.
    simulated: Option<Arc<Database>>,
}

impl Drop for Thread {
    /// Waits until all submitted jobs are written and the thread has released the database. Exiting earlier would
    /// destroy RocksDB's globals while its threads are running, and abort the process.
    fn drop(&mut self) {
        self.queue.lock().closed = true;
        self.queue.wake.notify_one();
        if let Some(handle) = self.handle.take()
            && handle.thread().id() != std::thread::current().id()
            && handle.join().is_err()
        {
            tracing::error!("the storage writer panicked");
        }
    }
}

/// The queue shared by submitters and the writer thread.
struct Queue {
    waiting: Mutex<Waiting>,
    wake: Condvar,
    /// Free capacity in KiB. Closed when the thread exits.
    room: Arc<Semaphore>,
    /// The error that permanently stopped writes, if any.
    failure: watch::Sender<Option<String>>,
}

#[derive(Default)]
struct Waiting {
    jobs: Vec<Job>,
    later: Later,
    room: Vec<OwnedSemaphorePermit>,
    closed: bool,
    /// Whether the thread is sleeping without a timeout, so that even a deferred write must wake it.
    asleep: bool,
}

/// Deferred writes, coalesced to the last value of each key.
#[derive(Default)]
struct Later {
    writes: HashMap<(&'static str, Vec<u8>), Option<Vec<u8>>>,
    bytes: usize,
    since: Option<Instant>,
    room: Vec<OwnedSemaphorePermit>,
}

impl Later {
    fn add(&mut self, writes: Vec<Write>, room: OwnedSemaphorePermit) {
        self.bytes += bytes(&writes);
        self.writes.extend(writes.into_iter().map(|(family, key, value)| ((family, key), value)));
        self.since.get_or_insert_with(Instant::now);
        self.room.push(room);
    }

    /// Returns the time until these writes are due, or `None` if there are none.
    fn left(&self) -> Option<Duration> {
        let left = LATER.saturating_sub(self.since?.elapsed());
        Some(if self.bytes < LATER_BYTES { left } else { Duration::ZERO })
    }
}

/// The jobs and deferred writes of one group commit.
#[derive(Default)]
struct Taken {
    jobs: Vec<Job>,
    later: Later,
    _room: Vec<OwnedSemaphorePermit>,
}

impl Waiting {
    /// Takes the queued jobs, plus the deferred writes if they are due.
    fn take(&mut self) -> Option<Taken> {
        let left = self.later.left();
        // Any job other than a log append may depend on earlier deferred writes, so it flushes them.
        let is_due = left == Some(Duration::ZERO)
            || left.is_some() && (self.closed || self.jobs.iter().any(|job| !job.is_log()));
        if !is_due && self.jobs.is_empty() {
            return None;
        }
        let later = if is_due { std::mem::take(&mut self.later) } else { Later::default() };
        Some(Taken { jobs: std::mem::take(&mut self.jobs), later, _room: std::mem::take(&mut self.room) })
    }
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until there is something to write. Returns `None` once the queue is closed and empty.
    fn take(&self) -> Option<Taken> {
        let mut waiting = self.lock();
        loop {
            if let Some(taken) = waiting.take() {
                return Some(taken);
            }
            if waiting.closed {
                return None;
            }
            let left = waiting.later.left();
            waiting.asleep = left.is_none();
            let woken = self.wake.wait_timeout(waiting, left.unwrap_or(Duration::MAX));
            waiting = woken.unwrap_or_else(PoisonError::into_inner).0;
            waiting.asleep = false;
        }
    }
}

/// Fails all waiting callers when the writer thread exits, even by panicking.
struct Ending(Arc<Queue>);

impl Drop for Ending {
    fn drop(&mut self) {
        self.0.room.close();
        let mut waiting = self.0.lock();
        waiting.jobs.clear();
        waiting.later = Later::default();
    }
}

impl Writer {
    /// Starts the writer thread. Dropping the last handle stops it and waits until it has released the database.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(database: Arc<Database>) -> io::Result<Self> {
        let room = Arc::new(Semaphore::new(ROOM as usize));
        let failure = watch::Sender::new(None);
        let queue = Arc::new(Queue { waiting: Mutex::default(), wake: Condvar::new(), room, failure });
        if simulation::is_on() {
            return Ok(Self(Arc::new(Thread { queue, handle: None, simulated: Some(database) })));
        }
        let ending = Ending(queue.clone());
        let handle = std::thread::Builder::new().name("storage-writer".into()).spawn(move || {
            run(&database, &ending.0);
            // Release the database before the exit guard wakes callers, which may reopen it.
            drop(database);
        })?;
        Ok(Self(Arc::new(Thread { queue, handle: Some(handle), simulated: None })))
    }

    /// Waits for queue capacity for `writes`.
    async fn room(&self, writes: &[Write]) -> io::Result<OwnedSemaphorePermit> {
        let size = u32::try_from(bytes(writes) / 1024 + 1).unwrap_or(ROOM).min(ROOM);
        self.0.queue.room.clone().acquire_many_owned(size).await.map_err(|_| gone())
    }

    /// Queues a job without waiting for it to complete.
    ///
    /// # Errors
    /// Fails if the writer thread has stopped.
    pub async fn submit(&self, job: Job) -> io::Result<()> {
        let room = self.room(&job.writes).await?;
        {
            let mut waiting = self.0.queue.lock();
            waiting.jobs.push(job);
            waiting.room.push(room);
        }
        self.0.queue.wake.notify_one();
        if let Some(database) = &self.0.simulated {
            let taken = self.0.queue.lock().take();
            taken.into_iter().for_each(|taken| carry_out(database, &self.0.queue, taken));
        }
        Ok(())
    }

    /// Queues writes and waits until they are written and, with `sync`, durable.
    ///
    /// # Errors
    /// Fails if this or an earlier write failed, or the writer thread has stopped.
    pub async fn write(&self, writes: Vec<Write>, range: Option<DeleteRange>, sync: bool) -> io::Result<()> {
        let (reply, written) = oneshot::channel();
        let done = Done::Reply(reply);
        self.submit(Job { writes, range, sync, done }).await?;
        written.await.map_err(|_| gone())?
    }

    /// Queues writes without waiting for them. Use this only for data that replaying the Raft log can rebuild.
    ///
    /// # Errors
    /// Fails if an earlier write failed or the writer thread has stopped.
    pub async fn write_later(&self, writes: Vec<Write>) -> io::Result<()> {
        let room = self.room(&writes).await?;
        if let Some(failure) = &*self.0.queue.failure.borrow() {
            return Err(failed(failure));
        }
        let mut waiting = self.0.queue.lock();
        waiting.later.add(writes, room);
        if waiting.asleep || waiting.later.bytes >= LATER_BYTES {
            self.0.queue.wake.notify_one();
        }
        Ok(())
    }

    /// Subscribes to the error that permanently stops writes. A failed deferred write has no caller to report to, so it
    /// may be visible only here.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.0.queue.failure.subscribe()
    }
}

fn gone() -> io::Error {
    io::Error::other("the storage writer has stopped")
}

fn failed(why: &str) -> io::Error {
    io::Error::other(format!("storage failed: {why}"))
}

fn run(database: &Arc<Database>, queue: &Queue) {
    let late = mutant::is_on(Mutant::AckBeforeWrite).then(|| late_writer(database.clone()));
    while let Some(taken) = queue.take() {
        if let Some(late) = &late {
            acknowledge_early(late, taken);
            continue;
        }
        carry_out(database, queue, taken);
    }
}

/// Commits a group, unless an earlier write failed, and completes its jobs.
fn carry_out(database: &Database, queue: &Queue, taken: Taken) {
    let failure = queue.failure.borrow().clone();
    let result = match &failure {
        Some(failure) => Err(failure.clone()),
        None => commit(database, &taken),
    };
    if let Err(error) = &result
        && failure.is_none()
    {
        tracing::error!(error, "storage failed; stopping this member");
        queue.failure.send_replace(Some(error.clone()));
    }
    answer(taken.jobs, &result);
}

/// For [`Mutant::AckBeforeWrite`]: the delay between acknowledging a write and performing it.
const LATE: Duration = Duration::from_millis(100);

type Late = std::sync::mpsc::Sender<(Instant, Taken)>;

/// For [`Mutant::AckBeforeWrite`]: spawns a thread that commits groups in order after a delay.
fn late_writer(database: Arc<Database>) -> Late {
    let (late, queue) = std::sync::mpsc::channel::<(Instant, Taken)>();
    std::thread::spawn(move || {
        for (at, taken) in queue {
            std::thread::sleep(LATE.saturating_sub(at.elapsed()));
            let _ = commit(&database, &taken);
        }
    });
    late
}

/// For [`Mutant::AckBeforeWrite`]: acknowledges jobs before they are written.
fn acknowledge_early(late: &Late, taken: Taken) {
    let kept = taken.jobs.iter().map(|job| Job {
        writes: job.writes.clone(),
        range: job.range.clone(),
        sync: job.sync,
        done: Done::Reply(oneshot::channel().0),
    });
    let _ = late.send((Instant::now(), Taken { jobs: kept.collect(), later: taken.later, ..Taken::default() }));
    answer(taken.jobs, &Ok(()));
}

fn answer(group: Vec<Job>, result: &Result<(), String>) {
    for job in group {
        let result = result.clone().map_err(|error| failed(&error));
        match job.done {
            Done::Flushed(callback, written, last) => {
                if result.is_ok() {
                    written.store(last, Ordering::Release);
                }
                callback.io_completed(result);
            }
            // The receiver is gone if the caller was cancelled, which is harmless.
            Done::Reply(reply) => drop(reply.send(result)),
        }
    }
}

/// A [`WriteBatch`] under construction, with a cache of column family handles.
struct Batch<'a> {
    database: &'a Database,
    families: BTreeMap<&'static str, Arc<BoundColumnFamily<'a>>>,
    batch: WriteBatch,
}

impl<'a> Batch<'a> {
    fn new(database: &'a Database, bytes: usize) -> Self {
        Self { database, families: BTreeMap::new(), batch: WriteBatch::with_capacity_bytes(bytes) }
    }

    fn put(&mut self, family: &'static str, key: &[u8], value: Option<&[u8]>) -> Result<(), String> {
        let family = match self.families.entry(family) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(self.database.family(family)?),
        };
        match value {
            Some(value) => self.batch.put_cf(family, key, value),
            None => self.batch.delete_cf(family, key),
        }
        Ok(())
    }

    fn add(&mut self, jobs: &[Job]) -> Result<(), String> {
        for job in jobs {
            if let Some((family, from, to)) = &job.range {
                self.batch.delete_range_cf(&self.database.family(family)?, from, to);
            }
            for (family, key, value) in &job.writes {
                self.put(family, key, value.as_deref())?;
            }
        }
        Ok(())
    }
}

/// Writes a group atomically: first the leading log appends, then the deferred writes, which may derive from them, and
/// then the remaining jobs.
fn commit(database: &Database, taken: &Taken) -> Result<(), String> {
    #[cfg(test)]
    {
        use std::sync::atomic::Ordering::SeqCst;
        let left = database.commits_left.fetch_update(SeqCst, SeqCst, |left| left.checked_sub(1));
        left.map_err(|_| "No space left on device (tests)".to_owned())?;
    }
    let size = taken.later.bytes + taken.jobs.iter().map(|job| bytes(&job.writes)).sum::<usize>();
    let mut batch = Batch::new(database, size + size / 8);
    let first = taken.jobs.iter().position(|job| !job.is_log()).unwrap_or(taken.jobs.len());
    let (entries, rest) = taken.jobs.split_at(first);
    batch.add(entries)?;
    // Memtable inserts are faster in key order.
    let mut later: Vec<_> = taken.later.writes.iter().collect();
    later.sort_unstable_by_key(|(key, _)| *key);
    for ((family, key), value) in later {
        batch.put(family, key, value.as_deref())?;
    }
    batch.add(rest)?;
    let sync = taken.jobs.iter().any(|job| job.sync);
    let mut options = WriteOptions::default();
    options.set_sync(sync && !mutant::is_on(Mutant::NoSync));
    failpoint::pass(Point::BeforeWrite);
    let begun = Instant::now();
    let written = database.db.write_opt(batch.batch, &options).map_err(|error| error.to_string());
    failpoint::pass(Point::Written);
    if sync {
        metrics::histogram!("fairlead_storage_commit_seconds").record(begun.elapsed().as_secs_f64());
    }
    written
}
