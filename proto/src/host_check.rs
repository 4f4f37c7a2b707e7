//! Checks with half-open TCP connections whether another host is alive. Servers and agents both do this for the leader.
//!
//! Invariant: silence is conclusive only if every round of probes left this host on time. A process that was stalled, or
//! a host without a route, has observed nothing.

use crate::v1::HostCheckAnswer;
use crate::{half_open, simulation};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of addresses that one check sends echo requests to.
pub const MAX_ADDRESSES: usize = 2;
/// Maximum number of endpoints that one check connects to.
pub const MAX_ENDPOINTS: usize = 8;
/// The longest window of a check.
pub const MAX_WINDOW: Duration = Duration::from_secs(3);
/// The shortest window of a check.
const MIN_WINDOW: Duration = Duration::from_millis(100);
/// Rounds of probes in a window. TCP would repeat a lost SYN only after a second.
const ROUNDS: u32 = 5;
/// The rounds, counted from 1, that send SYNs if any sign of life will do. An echo reply usually ends the check before
/// the first, and a host that has merely paused does not wake to so many SYNs that its firewall blocks their sender.
const SPARING_ROUNDS: [u32; 2] = [2, 4];
/// A round, or the end of the window, that is later than this shows that the process was stalled.
const MAX_LATENESS: Duration = Duration::from_millis(100);

/// Spreads the rounds of probes evenly over a check's window, and notices if they are late.
#[derive(Debug)]
pub struct Schedule {
    started: Instant,
    interval: Duration,
    round: u32,
    is_on_time: bool,
}

impl Schedule {
    /// Starts a window now. Its length is limited to between 100 ms and [`MAX_WINDOW`].
    #[must_use]
    pub fn start(window: Duration) -> Self {
        let interval = window.clamp(MIN_WINDOW, MAX_WINDOW) / ROUNDS;
        Self { started: Instant::now(), interval, round: 0, is_on_time: true }
    }

    /// Waits until the next round is due and returns `true`, or until the window ends and returns `false`. Cancel safe.
    pub async fn next_round(&mut self) -> bool {
        let due = self.started + self.interval * self.round.min(ROUNDS);
        tokio::time::sleep_until(due).await;
        self.is_on_time &= due.elapsed() <= MAX_LATENESS;
        self.round += 1;
        self.round <= ROUNDS
    }

    /// Returns whether [`Self::next_round`] has always returned on time.
    #[must_use]
    pub fn is_on_time(&self) -> bool {
        self.is_on_time
    }
}

type Attempt = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

/// Connects to the first [`MAX_ENDPOINTS`] of `endpoints` in several rounds, until one accepts or refuses a connection
/// or `window` ends. With `until_accepted`, a refusal does not end the check.
///
/// A refusal counts as a response of the host. Other errors do not, because a router or this host may report them. The
/// check holds at most 40 sockets, and closes them when it ends or is cancelled.
pub async fn connect_to_endpoints(endpoints: &[SocketAddr], window: Duration, until_accepted: bool) -> HostCheckAnswer {
    let mut answer = HostCheckAnswer::default();
    if endpoints.is_empty() || simulation::is_enabled() {
        return answer;
    }
    let (mut schedule, mut attempts, mut sent_every_round) = (Schedule::start(window), Vec::new(), true);
    while !(answer.endpoint_accepted || answer.host_responded && !until_accepted) {
        tokio::select! {
            biased;
            result = next_result(&mut attempts) => {
                record(&mut answer, &result);
            }
            is_due = schedule.next_round() => {
                if !is_due {
                    answer.conclusive = sent_every_round && schedule.is_on_time();
                    break;
                }
                if until_accepted || SPARING_ROUNDS.contains(&schedule.round) {
                    sent_every_round &= start_round(endpoints, &mut attempts, &mut answer).await;
                }
            }
        }
    }
    answer
}

/// Starts one attempt per endpoint. Returns whether any SYN was sent.
async fn start_round(endpoints: &[SocketAddr], attempts: &mut Vec<Attempt>, answer: &mut HostCheckAnswer) -> bool {
    let mut sent = false;
    for endpoint in endpoints.iter().take(MAX_ENDPOINTS) {
        let mut attempt: Attempt = Box::pin(connect(*endpoint));
        // The first poll makes the system calls, so it returns the errors that arise before anything is sent.
        match poll_fn(|context| Poll::Ready(attempt.as_mut().poll(context))).await {
            Poll::Ready(result) => sent |= record(answer, &result),
            Poll::Pending => {
                sent = true;
                attempts.push(attempt);
            }
        }
    }
    sent
}

async fn connect(endpoint: SocketAddr) -> io::Result<()> {
    // Linux would connect to this host instead.
    if endpoint.ip().is_unspecified() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    half_open::probe(endpoint).await
}

/// Waits for any attempt to end, and removes it. Cancel safe.
async fn next_result(attempts: &mut Vec<Attempt>) -> io::Result<()> {
    poll_fn(|context| {
        for index in 0..attempts.len() {
            if let Poll::Ready(result) = attempts[index].as_mut().poll(context) {
                drop(attempts.swap_remove(index));
                return Poll::Ready(result);
            }
        }
        Poll::Pending
    })
    .await
}

/// Adds an attempt's result to the answer. Returns whether it was a response of the host.
fn record(answer: &mut HostCheckAnswer, result: &io::Result<()>) -> bool {
    let responded = result.as_ref().err().is_none_or(|error| error.kind() == io::ErrorKind::ConnectionRefused);
    answer.host_responded |= responded;
    answer.endpoint_accepted |= result.is_ok();
    responded
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpSocket;

    /// Returns a socket that refuses connections until it listens, and its address.
    fn bound_socket() -> (TcpSocket, SocketAddr) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    #[tokio::test]
    async fn refusal_is_a_response_but_does_not_end_the_wait_for_an_endpoint() {
        let ((_closed, refusing), (socket, accepting)) = (bound_socket(), bound_socket());
        let answer = connect_to_endpoints(&[refusing], MAX_WINDOW, false).await;
        assert!(answer.host_responded && !answer.endpoint_accepted, "{answer:?}");
        let answer = connect_to_endpoints(&[refusing], MIN_WINDOW * 5, true).await;
        assert!(answer.host_responded && !answer.endpoint_accepted, "{answer:?}");
        let _listener = socket.listen(16).unwrap();
        let answer = connect_to_endpoints(&[refusing, accepting], MAX_WINDOW, true).await;
        assert!(answer.host_responded && answer.endpoint_accepted, "{answer:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn check_that_sends_nothing_is_not_conclusive() {
        for endpoints in [&[][..], &[([0, 0, 0, 0], 80).into()]] {
            assert_eq!(connect_to_endpoints(endpoints, MIN_WINDOW, false).await, HostCheckAnswer::default());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn window_is_bounded() {
        let (started, mut schedule, mut rounds) = (Instant::now(), Schedule::start(Duration::MAX), 0);
        while schedule.next_round().await {
            rounds += 1;
        }
        assert!(schedule.is_on_time() && rounds == ROUNDS);
        assert!((MAX_WINDOW..MAX_WINDOW + MAX_LATENESS).contains(&started.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn stall_in_any_round_is_noticed() {
        for stalled_round in 0..=ROUNDS {
            let mut schedule = Schedule::start(Duration::from_millis(400));
            for round in 0..=ROUNDS {
                if round == stalled_round {
                    tokio::time::advance(MAX_LATENESS * 2).await;
                }
                assert_eq!(schedule.next_round().await, round < ROUNDS);
            }
            assert!(!schedule.is_on_time(), "{stalled_round}");
        }
    }
}
