//! Finds the host that answers for a LoadBalancer address, with an ARP probe or a neighbor solicitation.
//!
//! These are broadcasts, which switches limit, so answers are remembered and questions have a budget.

use super::target::EthernetSegment;
use super::wire::{Neighbor, Received, Subscription, Topic, Wire};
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

/// How long to wait after each attempt but the last. A host on the segment usually answers far sooner.
const ATTEMPT_WAIT: Duration = Duration::from_millis(75);
/// The wait after the last attempt, which allows for a slow network.
const LAST_ATTEMPT_WAIT: Duration = Duration::from_millis(300);
/// One entry per attempt.
const WAITS: [Duration; 4] = [ATTEMPT_WAIT, ATTEMPT_WAIT, ATTEMPT_WAIT, LAST_ATTEMPT_WAIT];
/// How long a second host has to answer after the first. It is short, because both have heard the same question.
const SECOND_ANSWER_WAIT: Duration = Duration::from_millis(30);
/// A look-up that took this much longer than planned does not prove silence: the whole host may have stalled.
const MAX_LATENESS: Duration = Duration::from_millis(300);
/// The budget allows one look-up in this time, on average.
const BUDGET_INTERVAL: Duration = Duration::from_millis(500);
/// A budget that is whole allows this many look-ups at once.
const BUDGET_BURST: u32 = 16;
/// The longest time for which an answer is used. With the budget, it bounds the number that is kept.
pub(super) const MAX_AGE: Duration = Duration::from_secs(120);
/// The same for anything but the answer of one host, while there is no budget to ask again. It is short, because such
/// an answer fails a path.
const MAX_FAILURE_AGE: Duration = Duration::from_secs(3);

/// Who answers for an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    One(Neighbor),
    Nobody,
    /// Two hosts, the lower address first.
    Several(Mac, Mac),
    /// The question could not be asked, for this reason.
    Unknown(String),
}

/// The look-ups and their budget. It must be used inside a `LocalSet`.
pub(super) struct Neighbors {
    wire: Rc<Wire>,
    /// The last look-up of each address.
    lookups: RefCell<BTreeMap<LookupKey, Lookup>>,
    /// When the budget is whole again.
    refilled_at: Cell<Instant>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LookupKey {
    address: IpAddr,
    /// The node that should answer. An answer from before the address moved is of no use.
    owner: String,
}

/// A look-up that is running or has ended. Any number of callers can wait for it.
#[derive(Clone)]
struct Lookup {
    began: Instant,
    answer: Shared<LocalBoxFuture<'static, Answer>>,
}

impl Lookup {
    fn is_running(&self) -> bool {
        self.answer.peek().is_none()
    }

    fn is_younger_than(&self, age: Duration, now: Instant) -> bool {
        now < self.began + age
    }

    /// Returns for how long the answer serves if there is no budget to ask again.
    fn lifetime(&self) -> Duration {
        match self.answer.peek() {
            Some(Answer::One(_)) => MAX_AGE,
            _ => MAX_FAILURE_AGE,
        }
    }
}

impl Neighbors {
    pub fn new(wire: Rc<Wire>) -> Self {
        Self { wire, lookups: RefCell::default(), refilled_at: Cell::new(Instant::now()) }
    }

    /// Returns who answers for the address of `segment`, which `owner` should. It asks again if the last look-up began
    /// more than `max_age` ago. Without budget, it falls back on what is known. Cancel safe.
    pub async fn resolve(&self, segment: &EthernetSegment, owner: &str, max_age: Duration) -> Answer {
        let question = ask(self.wire.clone(), segment.clone());
        self.resolve_with(segment, owner, max_age, question).await
    }

    /// Like [`Self::resolve`]. `question` is run only if a new look-up begins.
    async fn resolve_with(
        &self,
        segment: &EthernetSegment,
        owner: &str,
        max_age: Duration,
        question: impl Future<Output = io::Result<Answer>> + 'static,
    ) -> Answer {
        let now = Instant::now();
        let key = LookupKey { address: segment.address, owner: owner.to_owned() };
        let last = self.lookups.borrow().get(&key).cloned();

        // A running look-up is joined whatever its age, because its answer is yet to arrive.
        if let Some(last) = &last
            && (last.is_younger_than(max_age, now) || last.is_running())
        {
            return last.answer.clone().await;
        }
        if self.spend(now) {
            return self.begin(key, question, now).answer.await;
        }

        // There is no budget. An older answer has to do, or else what the announcer has heard.
        if let Some(last) = last
            && last.is_younger_than(last.lifetime(), now)
        {
            return last.answer.await;
        }
        match segment.holder {
            Some(mac) => Answer::One(Neighbor { mac, has_failing_clients: false }),
            None => Answer::Unknown("the limit on ARP and NDP requests is reached".to_owned()),
        }
    }

    /// Takes one look-up from the budget. Returns `false` if none is left.
    fn spend(&self, now: Instant) -> bool {
        // Each look-up postpones the refill by one interval. Idle time earns nothing once the budget is whole.
        let refilled_at = self.refilled_at.get().max(now) + BUDGET_INTERVAL;
        if refilled_at > now + BUDGET_INTERVAL * BUDGET_BURST {
            return false;
        }
        self.refilled_at.set(refilled_at);
        true
    }

    fn begin(
        &self,
        key: LookupKey,
        question: impl Future<Output = io::Result<Answer>> + 'static,
        now: Instant,
    ) -> Lookup {
        // In a task of its own, a panic of the question becomes an error instead of poisoning the shared future.
        let task = tokio::task::spawn_local(question);
        let answer = async move {
            let asked = task.await.unwrap_or_else(|error| Err(error.into()));
            asked.unwrap_or_else(|error| Answer::Unknown(format!("failed to ask who has the address: {error}")))
        };
        let lookup = Lookup { began: now, answer: answer.boxed_local().shared() };
        // `peek` sees the answer only once the shared future has been polled to its end, and every caller may give up.
        tokio::task::spawn_local(lookup.answer.clone());

        let mut lookups = self.lookups.borrow_mut();
        lookups.retain(|_, lookup| lookup.is_younger_than(MAX_AGE, now));
        lookups.insert(key, lookup.clone());
        lookup
    }
}

/// Asks the segment who has its address.
async fn ask(wire: Rc<Wire>, segment: EthernetSegment) -> io::Result<Answer> {
    let topic = Topic::Neighbors { address: segment.address, interface: segment.interface };
    let mut subscription = wire.subscribe(topic, segment.interface)?;
    let probe = packet::neighbor::probe(segment.own, segment.link_local, segment.address);
    let started = Instant::now();
    for wait in WAITS {
        subscription.send(&probe)?;
        let Some(first) = next_answer(&mut subscription, Instant::now() + wait).await else {
            continue;
        };
        // A second answer may come from another interface of the owner, and would prove nothing.
        if segment.may_have_several {
            return Ok(Answer::One(first));
        }
        let deadline = Instant::now() + SECOND_ANSWER_WAIT;
        while let Some(other) = next_answer(&mut subscription, deadline).await {
            if other.mac != first.mac {
                // The order is fixed, so that the condition's message does not depend on who was faster.
                return Ok(Answer::Several(first.mac.min(other.mac), first.mac.max(other.mac)));
            }
        }
        return Ok(Answer::One(first));
    }

    let planned: Duration = WAITS.iter().sum();
    if started.elapsed() > planned + MAX_LATENESS {
        return Err(io::Error::other("the agent did not run on time"));
    }
    Ok(Answer::Nobody)
}

/// Returns the next host that answers, or `None` at the deadline.
async fn next_answer(subscription: &mut Subscription, deadline: Instant) -> Option<Neighbor> {
    match timeout_at(deadline, subscription.receive()).await {
        Ok(Received::Neighbor(neighbor)) => Some(neighbor),
        Ok(Received::Reply(_)) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::task::LocalSet;
    use tokio::time::{sleep, timeout};

    const SECOND: Duration = Duration::from_secs(1);
    const HOLDER: Neighbor = Neighbor { mac: [4; 6], has_failing_clients: false };

    /// Resolves one address, with answers that may be a second old. A new look-up gets `answer` after 100 ms.
    async fn resolve(neighbors: &Neighbors, answer: Answer) -> Answer {
        let segment = EthernetSegment {
            address: [192, 0, 2, 200].into(),
            interface: 1,
            successors: Vec::new(),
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
            assert_eq!(resolve(&neighbors, Answer::One(HOLDER)).await, Answer::One(HOLDER));
        };
        LocalSet::new().run_until(test).await;
    }

    #[tokio::test(start_paused = true)]
    async fn running_or_recent_lookup_is_shared() {
        let test = async {
            let neighbors = Neighbors::new(Wire::new());
            assert!(timeout(SECOND / 100, resolve(&neighbors, Answer::One(HOLDER))).await.is_err());
            assert_eq!(resolve(&neighbors, Answer::Nobody).await, Answer::One(HOLDER), "running");
            assert_eq!(resolve(&neighbors, Answer::Nobody).await, Answer::One(HOLDER), "recent");
        };
        LocalSet::new().run_until(test).await;
    }
}
