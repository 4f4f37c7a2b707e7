//! Saves the view without letting the disk delay the kernel's rules for longer than [`DISK_WAIT`].
//!
//! While a write is overdue, later updates queue up behind it. If there are too many, one snapshot replaces them.

use crate::cluster::view::shared::SharedView;
use crate::cluster::view::store::{ViewStore, encode_snapshot};
use crate::runtime::disk_worker::DISK_WAIT;
use fairlead_proto::hangs;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::v1::{NodeDelta, Welcome};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// Maximum number of updates that wait for the disk.
const MAX_QUEUED_UPDATES: usize = 256;
const SAVING: &str = "saving the view in the state directory";

/// Writes a [`SharedView`] to its [`ViewStore`].
pub(crate) struct ViewSaver(Arc<Mutex<State>>);

struct State {
    /// `None` while a write is in progress.
    writer: Option<Writer>,
    cluster: Welcome,
    /// The updates to save. An empty one stands for a snapshot.
    queue: VecDeque<Vec<NodeDelta>>,
}

struct Writer {
    store: ViewStore,
    shared: Arc<SharedView>,
    /// The revision of the saved view.
    revision: u64,
    /// Whether the last snapshot was saved, so that only changes of this state are logged.
    last_save_ok: bool,
}

impl ViewSaver {
    /// Creates a saver for a `store` that holds the current content of `shared`.
    pub(crate) fn new(store: ViewStore, shared: Arc<SharedView>) -> Self {
        let revision = shared.with_view(|view| view.revision);
        let writer = Writer { store, shared, revision, last_save_ok: true };
        Self(Arc::new(Mutex::new(State { writer: Some(writer), cluster: Welcome::default(), queue: VecDeque::new() })))
    }

    /// Saves the `parts` of an update that has been applied to the view. Without parts, saves a snapshot, which includes
    /// `cluster`. Failures are only logged, so that a full disk does not prevent programming the kernel. Cancel safe.
    pub(crate) async fn save(&self, cluster: &Welcome, parts: Vec<NodeDelta>) {
        let Some(mut writer) = self.0.locked().push(cluster, parts) else { return };
        let state = self.0.clone();
        let write = move || {
            loop {
                let mut state = state.locked();
                let Some(parts) = state.queue.pop_front() else {
                    state.writer = Some(writer);
                    return;
                };
                let cluster = state.cluster.clone();
                drop(state);
                if !writer.append(&parts) {
                    writer.write_snapshot(&cluster);
                }
            }
        };
        let _ = tokio::time::timeout(DISK_WAIT, spawn_blocking(write)).await;
    }
}

impl State {
    /// Queues an update, and returns the writer unless it is in use.
    fn push(&mut self, cluster: &Welcome, parts: Vec<NodeDelta>) -> Option<Writer> {
        self.cluster.clone_from(cluster);
        if self.queue.len() < MAX_QUEUED_UPDATES && parts.first().is_some_and(|part| part.from.is_some()) {
            self.queue.push_back(parts);
        } else {
            self.queue = [Vec::new()].into();
        }
        self.writer.take()
    }
}

impl Writer {
    /// Appends an update to the log. Returns `false` if a snapshot is needed instead, or as well.
    fn append(&mut self, parts: &[NodeDelta]) -> bool {
        let (Some(first), Some(last)) = (parts.first(), parts.last()) else { return false };
        if first.from != Some(self.revision) {
            // A snapshot that was written late can already include the update.
            return last.to <= self.revision;
        }
        let _call = hangs::track(SAVING);
        self.revision = last.to;
        matches!(self.store.append(parts), Ok(true))
    }

    fn write_snapshot(&mut self, cluster: &Welcome) {
        let (revision, bytes) = self.shared.with_view(|view| (view.revision, encode_snapshot(cluster, view)));
        self.revision = revision;
        let _call = hangs::track(SAVING);
        let written = self.store.write_snapshot(&bytes);
        match &written {
            Err(error) if self.last_save_ok => {
                tracing::error!(%error, "failed to save the view; after a restart, the rules will stay unchanged until a server is \
                     reachable");
            }
            Ok(()) if !self.last_save_ok => tracing::info!("saved the view after earlier failures"),
            _ => {}
        }
        self.last_save_ok = written.is_ok();
    }
}
