//! Finds the host that answers for a LoadBalancer address, with an ARP probe or a neighbor solicitation.
//!
//! These are broadcasts, which switches limit, so answers are remembered and questions have a budget.

use super::target::Segment;
use super::wire::{Received, Topic, Wire};
use crate::packet::{self, Mac};
use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, Shared};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long to wait after each attempt. The last wait allows for a slow network.
const WAITS: [Duration; 4] =
    [Duration::from_millis(75), Duration::from_millis(75), Duration::from_millis(75), Duration::from_millis(300)];
/// How long a second host has to answer after the first.
const SECOND_ANSWER_WAIT: Duration = Duration::from_millis(30);
/// A look-up that took this much longer than planned does not prove silence.
const MAX_LATENESS: Duration = Duration::from_millis(300);
/// The budget: one look-up per interval, and this many at once.
const INTERVAL: Duration = Duration::from_millis(500);
const BURST: u32 = 16;
/// The longest time for which an answer is used. With the budget, it bounds the number that is kept.
pub(super) const MAX_AGE: Duration = Duration::from_secs(120);
/// The same for anything but the answer of one host, while there is no budget to ask again.
const MAX_FAILURE_AGE: Duration = Duration::from_secs(3);

/// Who answers for an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    One(Mac),
    Nobody,
    Several(Mac, Mac),
    /// The question could not be asked, for this reason.
    Unknown(String),
}

type Lookup = Shared<LocalBoxFuture<'static, Answer>>;

pub(super) struct Neighbors {
    wire: Rc<Wire>,
    /// By address and owner, with the time at which each began.
    lookups: RefCell<BTreeMap<(IpAddr, String), (Instant, Lookup)>>,
    /// When the budget is whole again.
    refilled_at: Cell<Instant>,
}

impl Neighbors {
    pub fn new(wire: Rc<Wire>) -> Self {
        Self { wire, lookups: RefCell::default(), refilled_at: Cell::new(Instant::now()) }
    }

    /// Returns who answers for the address of `segment`, which `owner` should. It asks again if the last look-up began
    /// more than `max_age` ago. Without budget, it falls back on what is known.
    pub async fn resolve(&self, segment: &Segment, owner: &str, max_age: Duration) -> Answer {
        let question = ask(self.wire.clone(), segment.clone());
        self.resolve_with(segment, owner, max_age, question).await
    }

    /// Like [`Self::resolve`]. `question` is run only if a new look-up begins.
    async fn resolve_with(
        &self,
        segment: &Segment,
        owner: &str,
        max_age: Duration,
        question: impl Future<Output = io::Result<Answer>> + 'static,
    ) -> Answer {
        let (key, now) = ((segment.address, owner.to_owned()), Instant::now());
        let last = self.lookups.borrow().get(&key).cloned();
        let lookup = match last {
            Some((began, lookup)) if now < began + max_age || lookup.peek().is_none() => lookup,
            _ if self.spend(now) => self.begin(key, question, now),
            Some((began, lookup)) if now < began + lifetime(&lookup) => lookup,
            _ => {
                let exhausted = || Answer::Unknown("the limit on ARP and NDP requests is reached".to_owned());
                return segment.holder.map_or_else(exhausted, Answer::One);
            }
        };
        lookup.await
    }

    fn spend(&self, now: Instant) -> bool {
        let refilled_at = self.refilled_at.get().max(now) + INTERVAL;
        let is_allowed = refilled_at <= now + INTERVAL * BURST;
        if is_allowed {
            self.refilled_at.set(refilled_at);
        }
        is_allowed
    }

    fn begin(
        &self,
        key: (IpAddr, String),
        question: impl Future<Output = io::Result<Answer>> + 'static,
        now: Instant,
    ) -> Lookup {
        // A task of its own finishes even if the caller gives up.
        let task = tokio::task::spawn_local(question);
        let unknown = |error: io::Error| Answer::Unknown(format!("failed to ask who has the address: {error}"));
        let lookup = async move { task.await.unwrap_or_else(|error| Err(error.into())).unwrap_or_else(unknown) };
        let (mut lookups, lookup) = (self.lookups.borrow_mut(), lookup.boxed_local().shared());
        // `peek` sees the answer only once the shared future has been polled to its end, and every caller may give up.
        tokio::task::spawn_local(lookup.clone());
        lookups.retain(|_, (began, _)| now < *began + MAX_AGE);
        lookups.insert(key, (now, lookup.clone()));
        lookup
    }
}

fn lifetime(lookup: &Lookup) -> Duration {
    if matches!(lookup.peek(), Some(Answer::One(_))) { MAX_AGE } else { MAX_FAILURE_AGE }
}

async fn ask(wire: Rc<Wire>, segment: Segment) -> io::Result<Answer> {
    let topic = Topic::Neighbors { address: segment.address, interface: segment.interface };
    let mut subscription = wire.subscribe(topic, segment.interface)?;
    let started = Instant::now();
    for wait in WAITS {
        subscription.send(&packet::neighbor::probe(segment.own, segment.link_local, segment.address))?;
        let Ok(Received::Neighbor(first)) = tokio::time::timeout(wait, subscription.receive()).await else { continue };
        let deadline = Instant::now() + SECOND_ANSWER_WAIT;
        while !segment.may_have_several
            && let Ok(Received::Neighbor(other)) = timeout_at(deadline, subscription.receive()).await
        {
            if other != first {
                return Ok(Answer::Several(first.min(other), first.max(other)));
            }
        }
        return Ok(Answer::One(first));
    }
    if started.elapsed() > WAITS.iter().sum::<Duration>() + MAX_LATENESS {
        return Err(io::Error::other("the agent did not run on time"));
    }
    Ok(Answer::Nobody)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::task::LocalSet;
    use tokio::time::{sleep, timeout};

    const SECOND: Duration = Duration::from_secs(1);

    /// Resolves one address, with answers that may be a second old. A new look-up gets `answer` after 100 ms.
    async fn resolve(neighbors: &Neighbors, answer: Answer) -> Answer {
        let segment = Segment {
            address: [192, 0, 2, 200].into(),
            interface: 1,
            own: [2; 6],
            source: [192, 0, 2, 1].into(),
            link_local: None,
            holder: None,
            may_have_several: false,
        };
        let question = async {
            sleep(SECOND / 10).await;
            Ok(answer)
        };
        neighbors.resolve_with(&segment, "n2", SECOND, question).await
    }

    #[tokio::test(start_paused = true)]
    async fn answer_ages_although_its_caller_gave_up() {
        let test = async {
            let neighbors = Neighbors::new(Wire::new());
            assert!(timeout(SECOND / 100, resolve(&neighbors, Answer::Nobody)).await.is_err());
            sleep(SECOND * 60).await;
            assert_eq!(resolve(&neighbors, Answer::One([4; 6])).await, Answer::One([4; 6]));
        };
        LocalSet::new().run_until(test).await;
    }

    #[tokio::test(start_paused = true)]
    async fn running_or_recent_lookup_is_shared() {
        let test = async {
            let neighbors = Neighbors::new(Wire::new());
            assert!(timeout(SECOND / 100, resolve(&neighbors, Answer::One([4; 6]))).await.is_err());
            assert_eq!(resolve(&neighbors, Answer::Nobody).await, Answer::One([4; 6]), "running");
            assert_eq!(resolve(&neighbors, Answer::Nobody).await, Answer::One([4; 6]), "recent");
        };
        LocalSet::new().run_until(test).await;
    }
}
