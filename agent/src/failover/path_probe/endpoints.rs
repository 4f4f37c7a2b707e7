//! Asks endpoints directly whether they answer this node, and reuses the answers.
//!
//! Invariant: an endpoint on another host that answers is asked at most once in [`BUDGET_PERIOD`].

use super::channel::Stack;
use super::kind::ProbeKind;
use super::wire::Wire;
use super::{full_size, handshake};
use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, Shared};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a successful test that has reached an endpoint stands. `ufw limit` blocks a host at its sixth connection in
/// this time.
pub(super) const BUDGET_PERIOD: Duration = Duration::from_secs(30);
/// How long any other result stands.
const SHORT_PERIOD: Duration = Duration::from_secs(1);
/// A small SYN follows a full-size one that has been unanswered for this long.
const SMALL_SYN_DELAY: Duration = Duration::from_millis(100);

/// The size of a SYN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Size {
    Small,
    /// As large as the route allows, so that one SYN also tests the MTU.
    Full,
}

/// A question that is running or has ended. Any number of callers can wait for it.
type Question = Shared<LocalBoxFuture<'static, Answer>>;

#[derive(Clone, Copy)]
struct Answer {
    accepted: Option<Size>,
    valid_until: Instant,
}

/// The recent questions. It must be used inside a `LocalSet`.
pub(super) struct Endpoints {
    wire: Rc<Wire>,
    /// This host's addresses.
    own: Vec<IpAddr>,
    questions: RefCell<BTreeMap<SocketAddr, Question>>,
}

impl Endpoints {
    pub fn new(wire: Rc<Wire>, own: Vec<IpAddr>) -> Self {
        Self { wire, own, questions: RefCell::default() }
    }

    /// Returns the size of the SYN that `endpoint` has accepted, or `None` if it accepts none. `size` is tried first,
    /// unless there is a recent answer.
    pub async fn accepted_size(&self, endpoint: SocketAddr, size: Size) -> Option<Size> {
        self.question(endpoint, size).await.accepted
    }

    fn question(&self, endpoint: SocketAddr, size: Size) -> Question {
        let now = Instant::now();
        let mut questions = self.questions.borrow_mut();
        questions.retain(|_, question| question.peek().is_none_or(|answer| now < answer.valid_until));
        if let Some(known) = questions.get(&endpoint) {
            return known.clone();
        }
        let wire = self.wire.clone();
        let is_remote = !self.own.contains(&endpoint.ip());
        let answer = async move {
            let accepted = ask(&wire, endpoint, size).await;
            let period = if accepted.is_some() && is_remote { BUDGET_PERIOD } else { SHORT_PERIOD };
            Answer { accepted, valid_until: Instant::now() + period }
        };
        let question = answer.boxed_local().shared();
        // It ends, and frees its sockets, even if every caller gives up.
        tokio::task::spawn_local(question.clone());
        questions.insert(endpoint, question.clone());
        question
    }
}

async fn ask(wire: &Wire, endpoint: SocketAddr, size: Size) -> Option<Size> {
    if size == Size::Small {
        return accepts_small(wire, endpoint).await.then_some(Size::Small);
    }
    let mut full = pin!(full_size::is_accepted(wire, endpoint).fuse());
    if let Ok(true) = timeout(SMALL_SYN_DELAY, &mut full).await {
        return Some(Size::Full);
    }
    // A link with a wrong MTU, or a firewall that drops SYNs with data, must not make the endpoint look dead.
    // The full-size SYN may only be slow, though, and its answer then saves the further SYNs of a test of the MTU.
    tokio::select! {
        biased;
        true = full => Some(Size::Full),
        is_accepted = accepts_small(wire, endpoint) => is_accepted.then_some(Size::Small),
    }
}

/// A probe that cannot be sent counts as unanswered. The callers then test further, and report why that fails.
async fn accepts_small(wire: &Wire, endpoint: SocketAddr) -> bool {
    let sequence = wire.next_sequence(ProbeKind::Real);
    let Ok(Some(stack)) = Stack::open(endpoint.ip(), sequence) else {
        return false;
    };
    let source = stack.source;
    handshake::probe(stack, source, endpoint, sequence, 1).await.is_ok_and(|tally| tally.accepted > 0)
}
