//! The state that the HTTP server and the loops that follow the cluster share: the model and the open pages.

use super::route::Page;
use crate::client::model::Model;
use fairlead_proto::lock::MutexExt as _;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a page counts as open after it was last rendered.
const PAGE_LIFETIME: Duration = Duration::from_secs(5);
/// Maximum number of pages that count as open. Beyond it, the one that was rendered longest ago is dropped.
const MAX_OPEN_PAGES: usize = 64;

/// The model, with notifications of its changes.
pub struct Shared {
    model: Mutex<Model>,
    /// When each open page was last rendered.
    pages: Mutex<BTreeMap<Page, Instant>>,
    changes: watch::Sender<()>,
    /// When a watch last delivered an object.
    object_changes: watch::Sender<Instant>,
}

impl Shared {
    /// Wraps a model.
    pub fn new(model: Model) -> Self {
        Self {
            model: Mutex::new(model),
            pages: Mutex::default(),
            changes: watch::Sender::new(()),
            object_changes: watch::Sender::new(Instant::now()),
        }
    }

    /// Locks the model. Use [`Self::update`] for a change that pages must show.
    pub fn model(&self) -> MutexGuard<'_, Model> {
        self.model.locked()
    }

    /// Changes the model and notifies the subscribers.
    pub fn update(&self, change: impl FnOnce(&mut Model)) {
        change(&mut self.model());
        self.changes.send_replace(());
    }

    /// Like [`Self::update`], for a change that the nodes will program next.
    pub fn update_objects(&self, change: impl FnOnce(&mut Model)) {
        self.update(change);
        self.object_changes.send_replace(Instant::now());
    }

    /// Subscribes to changes of the model and to newly opened pages.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Subscribes to the time of the latest [`Self::update_objects`].
    pub fn subscribe_to_objects(&self) -> watch::Receiver<Instant> {
        self.object_changes.subscribe()
    }

    /// Records that a page is open, so that the data that only it needs is fetched.
    pub fn mark_open(&self, page: &Page) {
        let mut pages = self.lock_pages();
        if pages.insert(page.clone(), Instant::now()).is_none() {
            self.changes.send_replace(());
        }
        if pages.len() > MAX_OPEN_PAGES
            && let Some(oldest) = pages.iter().min_by_key(|(_, rendered)| **rendered).map(|(page, _)| page.clone())
        {
            pages.remove(&oldest);
        }
    }

    /// Returns the open pages.
    pub fn open_pages(&self) -> Vec<Page> {
        self.lock_pages().keys().cloned().collect()
    }

    fn lock_pages(&self) -> MutexGuard<'_, BTreeMap<Page, Instant>> {
        let mut pages = self.pages.locked();
        pages.retain(|_, rendered| rendered.elapsed() < PAGE_LIFETIME);
        pages
    }
}

/// Returns the wall clock in milliseconds since the epoch. Unlike the monotonic clock, it advances while a laptop
/// sleeps.
pub fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}
