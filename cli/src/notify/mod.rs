//! Tells a webhook or a program when a problem begins and when it ends. It runs inside `fairlead server`.
//!
//! The servers that have a receiver choose one sender, and copy its record of what was sent. Both travel in the members'
//! status on the peer port, so they need no quorum. [`notifier`] makes the decisions, and [`runner`] does the IO.
//!
//! Invariant: the URL and the program's arguments are secrets. They appear in no status, log line or error.

mod election;
pub mod format;
mod ledger;
pub mod message;
mod notifier;
mod program;
pub mod runner;
pub mod settings;
#[cfg(test)]
mod simulation;
pub mod test_socket;
mod timers;
mod webhook;

use message::Message;
use serde::{Deserialize, Serialize};
use settings::{Receiver, Settings};
use std::time::Duration;

/// The key of the problem that the servers have no quorum.
const QUORUM_KEY: &str = "quorum";
/// How long a receiver may take to accept a message.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// Something that is wrong with the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Stays the same for as long as the problem lasts.
    pub key: String,
    /// True for a failure, and false for a warning.
    pub is_failure: bool,
    pub text: String,
    /// The command to run next.
    pub next: Option<String>,
    /// When it began, in seconds since the Unix epoch.
    pub began: i64,
}

/// The result of one look at the cluster.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    pub problems: Vec<Problem>,
    /// If false, a problem that is not listed may still exist.
    pub is_complete: bool,
    /// The hosts that do not respond. Their other problems are out of sight, and not over.
    pub silent_hosts: Vec<String>,
}

impl Observation {
    /// Returns whether the problem with `key` would be listed if it existed. A key names its host between slashes.
    fn would_show(&self, key: &str) -> bool {
        let is_on_silent_host = key.split('/').skip(1).any(|part| self.silent_hosts.iter().any(|host| host == part));
        key == QUORUM_KEY || (self.is_complete && !is_on_silent_host)
    }
}

/// Why a message was not delivered.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeliveryError {
    /// Has only our own words and the system's, so everybody who may read the cluster's status may see it.
    pub reason: String,
    /// What the program wrote to its standard error. Only `notify test` shows it.
    pub output: String,
}

impl From<String> for DeliveryError {
    fn from(reason: String) -> Self {
        Self { reason, output: String::new() }
    }
}

/// Makes one attempt to deliver `message`.
///
/// # Errors
/// Fails unless the receiver accepts the message within [`DELIVERY_TIMEOUT`].
pub async fn deliver(settings: &Settings, message: &Message) -> Result<(), DeliveryError> {
    let payload = settings.effective_format().render(message);
    match &settings.receiver {
        Receiver::Webhook(url) => Ok(webhook::post(url, payload, DELIVERY_TIMEOUT).await?),
        Receiver::Program(words) => program::run(words, message, &payload.body, DELIVERY_TIMEOUT).await,
    }
}
