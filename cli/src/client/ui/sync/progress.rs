//! Polls what cannot be watched and must always be current: the quorum, the members and the progress of the nodes.

use super::Link;
use crate::client::diagnosis::check::node_facts::PROGRAMMED_TIMEOUT;
use crate::client::failure::Failure;
use crate::client::model::Model;
use crate::client::model::restarts::Restarts;
use crate::client::ui::route::Page;
use crate::client::ui::shared::now_ms;
use fairlead_proto::v1::Kind;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a linearizable read may take before its server is given up.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between two confirmations while nothing changes.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two statuses while nothing changes.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two polls while nodes are programming changes that a page shows.
const BUSY_INTERVAL: Duration = Duration::from_millis(150);
/// How long after a change to an object [`BUSY_INTERVAL`] applies.
const BUSY_PERIOD: Duration = Duration::from_secs(1);

/// Returns the revision that every node should have programmed at `time`: that of [`PROGRAMMED_TIMEOUT`] earlier.
pub(super) fn due_revision(model: &Model, time: i64) -> u64 {
    model.freshness.revision_at(time - i64::try_from(PROGRAMMED_TIMEOUT.as_millis()).unwrap_or_default())
}

impl Link<'_> {
    /// Makes a linearizable read. `WaitProgrammed` is one that needs no role, and it also names the nodes that lag.
    pub(super) async fn confirm(&self) -> Result<(), Failure> {
        let sent_at = now_ms();
        let response = timeout(CONFIRM_TIMEOUT, self.server.wait_programmed(0, Duration::ZERO)).await;
        let response =
            response.map_err(|_| Failure::connection("The server did not confirm a read in time.".to_owned()))??;
        self.shared.update(|model| {
            model.freshness.confirm(response.revision, now_ms());
            if model.status.is_none() {
                model.due_revision = due_revision(model, sent_at);
            }
            model.laggards = response;
        });
        Ok(())
    }

    /// Confirms repeatedly that the server is current, until it is not.
    pub(super) async fn keep_confirming(&self) -> Result<Infallible, Failure> {
        loop {
            self.pause(CONFIRM_INTERVAL).await;
            self.confirm().await?;
        }
    }

    /// Fetches the status repeatedly, until that fails.
    pub(super) async fn poll_status(&self) -> Result<Infallible, Failure> {
        loop {
            self.pause(STATUS_INTERVAL).await;
            let due = due_revision(&self.shared.model(), now_ms());
            let status = self.server.status().await?;
            self.shared.update(|model| model.set_status(status, due, now_ms()));
        }
    }

    /// Fetches the workloads that do not run, and the restarts, repeatedly. Other tasks notice a server that fails.
    pub(super) async fn poll_inactive_workloads(&self) -> Infallible {
        loop {
            sleep(STATUS_INTERVAL).await;
            if let Ok(inactive) = self.server.inactive_workloads("").await {
                self.shared.update(|model| model.objects.set_inactive(inactive.workloads));
            }
            if self.shared.open_pages().contains(&Page::Overview) && self.shared.model().status.is_some() {
                let leases = self.server.list_all(Kind::Lease, "").await.unwrap_or_default();
                self.shared.update(|model| model.restarts = Restarts::from_leases(&leases, now_ms() / 1_000));
            }
        }
    }

    /// Waits for `interval`, or less if a page is open and objects change.
    async fn pause(&self, interval: Duration) {
        if self.shared.open_pages().is_empty() {
            return sleep(interval).await;
        }
        let mut changes = self.shared.subscribe_to_objects();
        let is_busy = changes.borrow().elapsed() < BUSY_PERIOD;
        if is_busy || timeout(interval, changes.changed()).await.is_ok() {
            sleep(BUSY_INTERVAL).await;
        }
    }
}
