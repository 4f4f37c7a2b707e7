//! Publishes what the probes have found: reports to other nodes, this node's condition, and a metric.

use super::condition::Condition;
use super::failing::Failing;
use crate::cluster::server_link::ServerLink;
use crate::host::conditions::{Reporter, SERVICE_PATH};
use crate::runtime::disk_worker::DISK_WAIT;
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;
use tokio::sync::watch;
use tokio::time::timeout;

/// This file in the state directory exists while the condition is OK. A restarted agent begins with that condition, and
/// so causes no write.
const PASSED_FILE: &str = "paths-passed";

pub(super) struct Publisher {
    link: ServerLink,
    reporter: Reporter,
    /// The condition that the reporter has.
    published: Option<HostCondition>,
    /// Whether [`PASSED_FILE`] should exist. Another task follows this, so that a slow disk delays no probe.
    is_ok: watch::Sender<bool>,
}

impl Publisher {
    /// Must be called inside a `LocalSet`.
    pub async fn start(state_dir: &Path, link: ServerLink, reporter: Reporter) -> Self {
        let passed_file = state_dir.join(PASSED_FILE);
        // If the disk fails or hangs, the condition is merely absent until a probe passes.
        let exists = timeout(DISK_WAIT, tokio::fs::try_exists(&passed_file)).await;
        let is_ok = watch::Sender::new(matches!(exists, Ok(Ok(true))));
        tokio::task::spawn_local(maintain_file(passed_file, is_ok.subscribe()));
        Self { link, reporter, published: None, is_ok }
    }

    /// Returns whether the last condition was OK. Before the first is published, that is the previous run's.
    pub fn is_ok(&self) -> bool {
        *self.is_ok.borrow()
    }

    /// Sends the reports that are due, and updates the condition.
    pub fn publish(&mut self, failing: &mut Failing, condition: &mut Condition) {
        let now = Instant::now();
        for report in failing.take_reports(now) {
            self.link.send(Kind::Path(report));
        }
        let failing_paths = u32::try_from(failing.certain().count()).unwrap_or(u32::MAX);
        metrics::gauge!("fairlead_agent_failing_paths").set(failing_paths);

        let current = condition.evaluate(failing, now);
        let is_ok = current.as_ref().is_some_and(|current| current.state() == HostConditionState::Ok);
        if is_ok != self.is_ok() {
            self.is_ok.send_replace(is_ok);
        }
        if current == self.published {
            return;
        }
        match &current {
            Some(current) => self.reporter.set_conditions(vec![current.clone()]),
            None => self.reporter.remove_condition(SERVICE_PATH),
        }
        self.published = current;
    }
}

/// Creates and removes a file as `exists` changes.
async fn maintain_file(path: PathBuf, mut exists: watch::Receiver<bool>) {
    while exists.changed().await.is_ok() {
        let should_exist = *exists.borrow_and_update();
        let result: io::Result<()> =
            if should_exist { tokio::fs::write(&path, "").await } else { tokio::fs::remove_file(&path).await };
        // A failure costs only a write to the cluster at the next start.
        if let Err(error) = result {
            tracing::debug!(%error, path = %path.display(), "failed to record whether path probes pass");
        }
    }
}
