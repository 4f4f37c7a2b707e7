//! A test that several queries can wait for, and that outlives them.

use super::endpoints::BUDGET_PERIOD;
use super::verdict::Finding;
use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, Shared};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A result answers other queries for this long, so that queries probe a path at most once a second.
const REUSE_TIME: Duration = Duration::from_secs(1);

/// A test that is running or has ended.
#[derive(Clone)]
pub(super) struct Test {
    end: Shared<LocalBoxFuture<'static, Ended>>,
    /// Set once there is a sign of failure.
    is_suspect: Rc<Cell<bool>>,
}

#[derive(Clone)]
struct Ended {
    finding: Finding,
    at: Instant,
}

/// What the first stage of a test has found.
pub(super) enum Screening<F> {
    Passed,
    /// There is a sign of failure, which this future confirms or refutes.
    Suspect(F),
}

impl Test {
    /// Starts a test. It ends, and frees its sockets, even if no query waits for it.
    pub fn start(run: impl Future<Output = Finding> + 'static) -> Self {
        Self::spawn(run, Rc::default())
    }

    /// Starts a test of two stages. The first is given up at `deadline`. The second always runs to its end, because a
    /// busy node would otherwise never confirm a fault.
    pub fn start_screened<F: Future<Output = Finding>>(
        screen: impl Future<Output = Screening<F>> + 'static,
        deadline: Instant,
    ) -> Self {
        let is_suspect = Rc::new(Cell::new(false));
        let flag = is_suspect.clone();
        let run = async move {
            let confirmation = match timeout_at(deadline, screen).await {
                Ok(Screening::Suspect(confirmation)) => confirmation,
                Ok(Screening::Passed) => return Finding::Passed,
                Err(_elapsed) => return late(),
            };
            flag.set(true);
            confirmation.await
        };
        Self::spawn(run, is_suspect)
    }

    fn spawn(run: impl Future<Output = Finding> + 'static, is_suspect: Rc<Cell<bool>>) -> Self {
        let timed = async move {
            let finding = run.await;
            Ended { finding, at: Instant::now() }
        };
        let end = timed.boxed_local().shared();
        tokio::task::spawn_local(end.clone());
        Self { end, is_suspect }
    }

    /// Returns whether the test is running, or has recently found evidence.
    pub fn is_reusable(&self) -> bool {
        let Some(ended) = self.end.peek() else {
            return true;
        };
        let has_evidence = !matches!(ended.finding, Finding::NotTested(_));
        has_evidence && ended.at.elapsed() < REUSE_TIME
    }

    /// Returns whether the test has found no fault, and it is too early to send its endpoint more SYNs.
    pub fn is_within_budget_period(&self) -> bool {
        let Some(ended) = self.end.peek() else { return false };
        !matches!(ended.finding, Finding::Failed(_)) && ended.at.elapsed() < BUDGET_PERIOD
    }

    /// Returns whether the test has met a sign of failure, and is still running.
    pub fn is_confirming(&self) -> bool {
        self.is_suspect.get() && self.end.peek().is_none()
    }

    /// Waits for the finding.
    pub async fn finding(&self) -> Finding {
        self.end.clone().await.finding
    }

    /// Waits for the finding, but not beyond `deadline`.
    pub async fn finding_by(&self, deadline: Instant) -> Finding {
        timeout_at(deadline, self.finding()).await.unwrap_or_else(|_elapsed| late())
    }
}

fn late() -> Finding {
    Finding::NotTested("the test did not finish in time".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::task::LocalSet;
    use tokio::time::sleep;

    const LIMIT: Duration = Duration::from_secs(3);

    fn outcome() -> Finding {
        Finding::NotTested("the end of the second stage".to_owned())
    }

    /// Returns a test that meets a sign of failure after `screening`, and the deadline of its query.
    fn suspect_after(screening: Duration) -> (Test, Instant) {
        let confirm = async {
            sleep(LIMIT).await;
            outcome()
        };
        let screen = async move {
            sleep(screening).await;
            Screening::Suspect(confirm)
        };
        let deadline = Instant::now() + LIMIT;
        (Test::start_screened(screen, deadline), deadline)
    }

    #[tokio::test(start_paused = true)]
    async fn sign_of_failure_is_examined_beyond_the_deadline() {
        let scenario = async {
            let (test, deadline) = suspect_after(LIMIT / 2);
            assert_eq!(test.finding_by(deadline).await, late());
            assert!(test.is_confirming());
            assert!(test.is_reusable(), "the next query joins it");
            assert_eq!(test.finding().await, outcome());
            assert!(!test.is_confirming());
        };
        LocalSet::new().run_until(scenario).await;
    }

    #[tokio::test(start_paused = true)]
    async fn test_without_a_sign_of_failure_ends_at_the_deadline() {
        let scenario = async {
            let (test, deadline) = suspect_after(LIMIT * 2);
            assert_eq!(test.finding_by(deadline).await, late());
            assert!(!test.is_confirming());
            assert_eq!(test.finding().await, late());
            assert_eq!(Instant::now(), deadline);
        };
        LocalSet::new().run_until(scenario).await;
    }
}
