//! Runs a server's [`Notifier`]: reads the settings, talks to the other servers, looks at the cluster and delivers.
//!
//! It blocks on files, so it needs a thread of its own. If it hangs, its status ages and another server takes over.

use super::ledger::Ledger;
use super::message::Message;
use super::notifier::{Notifier, Responses};
use super::settings::Settings;
use super::{Observation, deliver, test_socket};
use fairlead_proto::v1::NotifierStatus;
use fairlead_server::internal::{fetch_member_status, publish_notifier};
use fairlead_server::raft::Consensus;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// The time between two rounds. Without a receiver, a round only looks for the file.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// How long a look at the cluster may take.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(30);
/// A notifier whose status is older than this hangs.
pub const MAX_STATUS_AGE_MS: u64 = 90_000;
/// The copy of the ledger in the data directory.
const LEDGER_FILE: &str = "notifications.json";

/// Runs the notifier for ever. `file` has the settings, and `observe` looks at the cluster.
pub async fn run(
    consensus: Consensus,
    file: PathBuf,
    data_dir: PathBuf,
    observe: impl AsyncFn() -> Result<Observation, String>,
) {
    let mut runner: Option<Runner> = None;
    let mut test_server = None;
    let mut last_error = String::new();
    loop {
        let settings = Settings::read(&file);
        if test_server.is_none() && !matches!(settings, Ok(None)) {
            test_server = Some(serve_tests(&consensus, &file, &data_dir));
        }
        match settings {
            Ok(Some(settings)) => {
                last_error.clear();
                let runner = runner.get_or_insert_with(|| Runner::new(&consensus, &data_dir, settings.clone()));
                runner.configure(settings);
                runner.run_round(&observe).await;
            }
            unusable => {
                runner = None;
                let error = unusable.err().unwrap_or_default();
                if !error.is_empty() && error != last_error {
                    tracing::warn!(error, "this server sends no notifications");
                }
                last_error.clone_from(&error);
                publish_notifier(&consensus, NotifierStatus { error, ..NotifierStatus::default() });
            }
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

fn serve_tests(consensus: &Consensus, file: &Path, data_dir: &Path) -> AbortOnDropHandle<()> {
    let (listener, file, name) = (test_socket::listen(data_dir), file.to_owned(), consensus.status().name);
    AbortOnDropHandle::new(tokio::spawn(async move {
        match listener {
            Ok(listener) => test_socket::serve(listener, &file, &name).await,
            Err(error) => tracing::warn!(%error, "failed to open the socket for `fairlead notify test`"),
        }
    }))
}

/// The state of a server that has a receiver.
struct Runner {
    consensus: Consensus,
    settings: Settings,
    notifier: Notifier,
    started: Instant,
    next_exchange: Instant,
    ledger_path: PathBuf,
    saved_ledger: Ledger,
    /// Why the latest attempt failed.
    error: String,
    /// When to look at the cluster again, if the latest look failed. That is also done as a standby, to clear the error.
    look_again_at: Option<Instant>,
}

impl Runner {
    fn new(consensus: &Consensus, data_dir: &Path, settings: Settings) -> Self {
        let ledger_path = data_dir.join(LEDGER_FILE);
        // Without the file, the other servers' copies serve. At worst, a message is repeated.
        let saved = std::fs::read(&ledger_path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let saved_ledger: Ledger = saved.unwrap_or_default();
        tracing::info!(receiver = settings.receiver.kind(), "notifications are on");
        Self {
            consensus: consensus.clone(),
            notifier: Notifier::new(consensus.status().id, saved_ledger.clone(), settings.effective_delay()),
            settings,
            started: Instant::now(),
            next_exchange: Instant::now(),
            ledger_path,
            saved_ledger,
            error: String::new(),
            look_again_at: None,
        }
    }

    fn configure(&mut self, settings: Settings) {
        if settings != self.settings {
            tracing::info!(receiver = settings.receiver.kind(), "the settings of notifications have changed");
            self.notifier.delay = settings.effective_delay();
            self.notifier.forget_failures();
            self.settings = settings;
            self.next_exchange = Instant::now();
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    async fn run_round(&mut self, observe: &impl AsyncFn() -> Result<Observation, String>) {
        let is_due = Instant::now() >= self.next_exchange || self.notifier.should_observe(self.now());
        if !is_due && !self.notifier.is_busy() {
            return;
        }
        self.exchange().await;
        let should_look = match self.look_again_at {
            Some(time) => Instant::now() >= time,
            None => self.notifier.should_observe(self.now()),
        };
        if should_look {
            let result = tokio::time::timeout(OBSERVE_TIMEOUT, observe()).await;
            self.react_to(result.unwrap_or_else(|_| Err("it took too long".to_owned()))).await;
        }
        if self.notifier.count_pending() == 0 && self.look_again_at.is_none() {
            // Another server has delivered the message, or it is no longer due.
            self.notifier.forget_failures();
        }
        self.publish();
        self.save_ledger();
    }

    async fn react_to(&mut self, observation: Result<Observation, String>) {
        self.look_again_at = observation.is_err().then(|| Instant::now() + self.notifier.poll_interval());
        match observation {
            Ok(observation) if self.notifier.is_sender() => {
                self.notifier.observe(self.now(), jiff::Timestamp::now().as_second(), observation);
                self.send_due_messages().await;
            }
            Ok(_) => {}
            Err(error) => self.record_failure(format!("failed to look for problems: {error}")),
        }
    }

    async fn exchange(&mut self) {
        let own_id = self.consensus.status().id;
        let others: Vec<u64> = self.consensus.members().iter().map(|it| it.id).filter(|id| *id != own_id).collect();
        let requests = others.iter().map(|id| fetch_member_status(&self.consensus, *id));
        let mut responses = Responses::default();
        for (id, status) in others.iter().zip(futures::future::join_all(requests).await) {
            let Some(status) = status else {
                responses.silent.push(*id);
                continue;
            };
            let notifier = status.notifier.filter(|notifier| notifier.age_ms < MAX_STATUS_AGE_MS);
            responses.states.extend(notifier.and_then(|notifier| serde_json::from_slice(&notifier.shared_state).ok()));
        }
        responses.is_alone = others.len() > 1 && responses.silent.len() == others.len();
        self.notifier.exchange(self.now(), self.consensus.has_active_leader(), &responses);
        self.next_exchange = Instant::now() + self.notifier.poll_interval();
        self.publish();
    }

    async fn send_due_messages(&mut self) {
        while self.notifier.next_message(self.now()).is_some() {
            // This server may have been paused for so long that another one has sent the message.
            self.exchange().await;
            let Some((event, entries)) = self.notifier.next_message(self.now()) else { return };
            let message = Message::new(event, &self.consensus.status().name, entries);
            if let Err(error) = deliver(&self.settings, &message).await {
                return self.record_failure(error.reason);
            }
            tracing::info!(event = event.name(), title = message.title(), "sent a notification");
            self.notifier.record_delivery(event, &message.entries);
            self.publish();
            self.save_ledger();
        }
    }

    fn record_failure(&mut self, error: String) {
        if self.notifier.failures() == 0 || error != self.error {
            tracing::warn!(error, "failed to send a notification; retrying");
        }
        self.error = error;
        self.notifier.record_failure(self.now());
    }

    fn publish(&self) {
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let failures = self.notifier.failures();
        let status = NotifierStatus {
            receiver: self.settings.receiver.kind().to_owned(),
            error: if failures > 0 { self.error.clone() } else { String::new() },
            failures,
            sender: self.notifier.is_sender(),
            announced: count(self.notifier.ledger().count_announced()),
            pending: count(self.notifier.count_pending()),
            age_ms: 0,
            shared_state: serde_json::to_vec(&self.notifier.shared_state()).unwrap_or_default(),
        };
        publish_notifier(&self.consensus, status);
    }

    /// A failure stops nothing, because a full disk is among the problems to report.
    fn save_ledger(&mut self) {
        if *self.notifier.ledger() == self.saved_ledger {
            return;
        }
        self.saved_ledger.clone_from(self.notifier.ledger());
        let text = serde_json::to_string(&self.saved_ledger).unwrap_or_default();
        if let Err(error) = fairlead_proto::fs::write_private(&self.ledger_path, &text) {
            tracing::warn!(%error, "failed to save which notifications were sent; a restart may repeat some");
        }
    }
}
