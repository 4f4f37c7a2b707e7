//! Counts the failures of an operation that is repeated often, and logs few of them.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// Minimum time between two log messages about one operation.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The failures of one operation.
pub struct ErrorLog {
    message: &'static str,
    counter: metrics::Counter,
    logged_at: Option<Instant>,
}

impl ErrorLog {
    /// Creates a log. `operation` is the metric's label, and `message` is logged with an error.
    pub fn new(operation: &'static str, message: &'static str) -> Self {
        let counter = metrics::counter!("fairlead_agent_address_errors_total", "operation" => operation);
        // This makes the counter appear before the first failure.
        counter.increment(0);
        Self { message, counter, logged_at: None }
    }

    /// Records a result, and returns whether it is a success.
    pub fn record(&mut self, result: Result<(), impl Display>) -> bool {
        let Err(error) = result else { return true };
        self.record_failure(error);
        false
    }

    /// Counts a failure, and logs it unless another was logged recently.
    pub fn record_failure(&mut self, error: impl Display) {
        self.counter.increment(1);
        let was_just_logged = self.logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL);
        if !was_just_logged {
            self.logged_at = Some(Instant::now());
            tracing::warn!(%error, "{}", self.message);
        }
    }
}
