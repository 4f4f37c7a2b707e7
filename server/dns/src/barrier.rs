//! The read barrier that all queries of a server share. It runs one linearizable read at a time, in numbered rounds.
//!
//! Invariant: a query is fresh only if a round that started after the query arrived has succeeded.
//!
//! Once a round fails, queries stop waiting and are stale until a later round succeeds in time. Losing the quorum
//! therefore delays only the queries of that moment.

use crate::config::Consistency;
use crate::source::ZoneSource;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::mutant::{self, Mutant};
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// How long queries wait for a round, at least.
pub(crate) const READ_WAIT: Duration = Duration::from_millis(500);
/// The limit of that wait, which grows to three times the duration of recent rounds if the servers are far apart.
const MAX_READ_WAIT: Duration = Duration::from_millis(1_500);
/// How much longer a round may take and still count as a confirmation of the zone's age.
const SLOW_READ_WAIT: Duration = Duration::from_secs(3);
/// Delay between a failed round and the next.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// The round that a query waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket(u64);

/// Whether the zone is known to be current for a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    Fresh,
    /// The zone was last known to be current this long ago.
    Stale(Duration),
}

/// The result of the latest round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outcome {
    round: u64,
    failed: bool,
    /// The start of the last successful round. A restarted process cannot know the age of its stored zone, so it counts
    /// from start-up.
    confirmed_at: Instant,
}

impl Outcome {
    /// Returns the freshness for the holder of `ticket`, or `None` if it has to wait.
    pub fn freshness(&self, ticket: Ticket) -> Option<Freshness> {
        match self.failed {
            true if mutant::is_on(Mutant::DnsFromMemory) => Some(Freshness::Fresh),
            true => Some(Freshness::Stale(self.confirmed_at.elapsed())),
            false => (self.round >= ticket.0).then_some(Freshness::Fresh),
        }
    }
}

/// The round that has not started yet.
struct NextRound {
    number: u64,
    /// Whether a query waits for it.
    is_wanted: bool,
}

pub(crate) struct Barrier {
    consistency: Consistency,
    next: Mutex<NextRound>,
    wake: Notify,
    outcome: watch::Sender<Outcome>,
}

impl Barrier {
    pub fn new(consistency: Consistency) -> Self {
        let outcome = watch::Sender::new(Outcome { round: 0, failed: false, confirmed_at: Instant::now() });
        Self { consistency, next: Mutex::new(NextRound { number: 1, is_wanted: false }), wake: Notify::new(), outcome }
    }

    /// Requests a round for queries that have already arrived. It starts at once, unless a round is in flight.
    pub fn enter(&self) -> Ticket {
        if self.consistency == Consistency::Local || mutant::is_on(Mutant::DnsFromMemory) {
            // Even a local answer is stale until the stored zone has been confirmed once.
            return Ticket(1);
        }
        let mut next = self.next.locked();
        let (ticket, was_wanted) = (Ticket(next.number), std::mem::replace(&mut next.is_wanted, true));
        drop(next);
        if !was_wanted {
            self.wake.notify_one();
        }
        ticket
    }

    pub fn subscribe(&self) -> watch::Receiver<Outcome> {
        self.outcome.subscribe()
    }

    /// Waits until the holder of `ticket` can be answered.
    pub async fn wait(&self, ticket: Ticket) -> Freshness {
        let mut outcomes = self.subscribe();
        let outcome = outcomes.wait_for(|outcome| outcome.freshness(ticket).is_some()).await;
        outcome.ok().and_then(|outcome| outcome.freshness(ticket)).unwrap_or(Freshness::Stale(Duration::MAX))
    }

    /// Runs rounds forever: on demand, after a failure, and at least every `check_interval`, so that an idle server
    /// knows the age of its zone.
    pub async fn run(&self, source: &dyn ZoneSource, check_interval: Duration) {
        let age = metrics::gauge!("fairlead_dns_snapshot_age_seconds");
        let mut wait = READ_WAIT;
        loop {
            let succeeded = self.round(source, &mut wait).await;
            age.set(self.outcome.borrow().confirmed_at.elapsed().as_secs_f64());
            if !succeeded {
                sleep(RETRY_DELAY).await;
                let _ = timeout(check_interval, source.ready()).await;
                continue;
            }
            let _ = timeout(check_interval, self.until_wanted()).await;
        }
    }

    async fn until_wanted(&self) {
        while !self.next.locked().is_wanted {
            self.wake.notified().await;
        }
    }

    /// Runs one round and returns whether it succeeded within `wait`, which it adjusts for the next round.
    async fn round(&self, source: &dyn ZoneSource, wait: &mut Duration) -> bool {
        let round = {
            let mut next = self.next.locked();
            (next.number, next.is_wanted) = (next.number + 1, false);
            next.number - 1
        };
        let start = Instant::now();
        let mut read = source.confirm();
        // The wait shrinks slowly, because one quick round says little about the next.
        let decayed = *wait * 15 / 16;
        let next_wait = || (3 * start.elapsed()).max(decayed).clamp(READ_WAIT, MAX_READ_WAIT);
        let result = timeout(*wait, &mut read).await;
        if let Ok(Ok(())) = result {
            *wait = next_wait();
            self.outcome.send_replace(Outcome { round, failed: false, confirmed_at: start });
            return true;
        }
        self.outcome.send_modify(|outcome| (outcome.round, outcome.failed) = (round, true));
        if result.is_err()
            && let Ok(Ok(())) = timeout(SLOW_READ_WAIT, read).await
        {
            *wait = next_wait();
            self.outcome.send_modify(|outcome| outcome.confirmed_at = start);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::FakeSource;
    use std::sync::Arc;

    fn start(consistency: Consistency, source: &Arc<FakeSource>) -> Arc<Barrier> {
        let (barrier, source) = (Arc::new(Barrier::new(consistency)), source.clone());
        let running = barrier.clone();
        tokio::spawn(async move { running.run(&*source, Duration::from_secs(5)).await });
        barrier
    }

    async fn timed_query(barrier: &Barrier) -> (Freshness, Duration) {
        let start = Instant::now();
        (barrier.wait(barrier.enter()).await, start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn query_does_not_join_a_round_that_has_started() {
        let source = FakeSource::new(crate::fixtures::state());
        source.set_delay(Duration::from_millis(100));
        let barrier = start(Consistency::Linearizable, &source);
        sleep(Duration::from_millis(40)).await;
        assert_eq!(timed_query(&barrier).await, (Freshness::Fresh, Duration::from_millis(160)));
        assert_eq!(source.reads(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn only_first_query_waits_for_a_lost_quorum() {
        let source = FakeSource::new(crate::fixtures::state());
        let barrier = start(Consistency::Linearizable, &source);
        assert_eq!(timed_query(&barrier).await.0, Freshness::Fresh);
        source.set_delay(Duration::from_secs(3600));
        assert_eq!(timed_query(&barrier).await, (Freshness::Stale(READ_WAIT), READ_WAIT));
        for _ in 0..20 {
            assert!(matches!(timed_query(&barrier).await, (Freshness::Stale(_), Duration::ZERO)));
            sleep(Duration::from_millis(700)).await;
        }
        source.set_delay(Duration::ZERO);
        sleep(Duration::from_secs(4)).await;
        assert_eq!(timed_query(&barrier).await, (Freshness::Fresh, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn answers_are_fresh_between_distant_servers() {
        let source = FakeSource::new(crate::fixtures::state());
        source.set_delay(Duration::from_millis(600));
        let barrier = start(Consistency::Linearizable, &source);
        sleep(Duration::from_secs(2)).await;
        for delay in [400, 700, 600].map(Duration::from_millis) {
            source.set_delay(delay);
            assert_eq!(timed_query(&barrier).await, (Freshness::Fresh, delay));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reads_limit_the_age_of_stale_answers() {
        let source = FakeSource::new(crate::fixtures::state());
        source.set_delay(Duration::from_secs(2));
        let barrier = start(Consistency::Linearizable, &source);
        sleep(Duration::from_secs(60)).await;
        let (freshness, waited) = timed_query(&barrier).await;
        assert!(matches!(freshness, Freshness::Stale(age) if age < Duration::from_secs(5)) && waited.is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn query_waits_for_nothing_but_reads() {
        let source = FakeSource::new(crate::fixtures::state());
        let barrier = start(Consistency::Linearizable, &source);
        for _ in 0..500 {
            assert_eq!(timed_query(&barrier).await, (Freshness::Fresh, Duration::ZERO));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn queries_that_arrive_during_a_round_share_the_next() {
        let source = FakeSource::new(crate::fixtures::state());
        source.set_delay(Duration::from_millis(100));
        let barrier = start(Consistency::Linearizable, &source);
        let mut tickets = Vec::new();
        for _ in 0..50 {
            sleep(Duration::from_millis(1)).await;
            tickets.push(barrier.enter());
        }
        for ticket in tickets {
            assert_eq!(barrier.wait(ticket).await, Freshness::Fresh);
        }
        assert_eq!(source.reads(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn local_queries_cause_no_reads_but_notice_an_outage() {
        let source = FakeSource::new(crate::fixtures::state());
        let barrier = start(Consistency::Local, &source);
        for _ in 0..10 {
            assert_eq!(timed_query(&barrier).await.0, Freshness::Fresh);
        }
        assert_eq!(source.reads(), 1);
        source.set_delay(Duration::from_secs(3600));
        sleep(Duration::from_secs(6)).await;
        assert!(matches!(timed_query(&barrier).await.0, Freshness::Stale(_)));
    }
}
