//! The agent's own connections to an endpoint, which confirm a failure or a recovery.
//!
//! A probe makes several staggered attempts, so that a lost packet does not fail it. It sends no data.

use crate::outlier::detector::{Outcome, Reason};
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Number of attempts in a probe, and the delay from one to the next.
pub(super) const ATTEMPTS: u32 = 4;
const STAGGER: Duration = Duration::from_millis(75);
/// The last attempt of a confirmation gets twice the round-trip time, within these limits.
const RESPONSE_TIME: (Duration, Duration) = (Duration::from_millis(225), Duration::from_secs(2));
/// A last wait for responses that arrived while this thread was not running.
const FINAL_WAIT: Duration = Duration::from_millis(5);

/// Probes a suspect, whose last known round-trip time is `rtt`.
///
/// A failure counts only if one of `siblings` accepts a connection. Otherwise the fault may be this node's, and an
/// ejection would not help its clients.
pub(super) async fn confirm(suspect: SocketAddr, siblings: Vec<SocketAddr>, rtt: Duration) -> Outcome {
    confirm_with(connect, suspect, &siblings, rtt).await
}

/// Probes a failing endpoint. It waits long enough to readmit a distant one.
pub(super) async fn check_recovery(endpoint: SocketAddr) -> Outcome {
    let mut attempts = staggered(connect, &[endpoint]);
    timeout(RESPONSE_TIME.1, attempts.next()).await.ok().flatten().unwrap_or(Outcome::Failed(Reason::Timeout))
}

async fn confirm_with<F: Future<Output = Outcome>>(
    connect: impl Fn(SocketAddr) -> F + Copy,
    suspect: SocketAddr,
    siblings: &[SocketAddr],
    rtt: Duration,
) -> Outcome {
    let mut attempts = staggered(connect, &[suspect]);
    let mut response = timeout(STAGGER * (ATTEMPTS - 1), attempts.next()).await.ok().flatten();
    // Measured from now, because a busy machine may have delayed the attempts.
    let sent_at = Instant::now();
    let mut control = pin!(timeout(RESPONSE_TIME.1, first_acceptance(connect, siblings)));
    let sibling_rtt = loop {
        if let Some(outcome @ (Outcome::Accepted(_) | Outcome::Inconclusive)) = response {
            return outcome;
        }
        tokio::select! {
            biased;
            outcome = attempts.next(), if response.is_none() => response = outcome.or(Some(Outcome::Inconclusive)),
            accepted = &mut control => match accepted {
                Ok(Some(rtt)) => break rtt,
                _ => return Outcome::Inconclusive,
            },
        }
    };
    if response.is_none() {
        let deadline = sent_at + (rtt.max(sibling_rtt) * 2).clamp(RESPONSE_TIME.0, RESPONSE_TIME.1);
        response = timeout_at(deadline, attempts.next()).await.ok().flatten();
    }
    if response.is_none() {
        response = timeout(FINAL_WAIT, attempts.next()).await.ok().flatten();
    }
    response.unwrap_or(Outcome::Failed(Reason::Timeout))
}

/// Returns the duration of the first handshake that one of `endpoints` completes.
async fn first_acceptance<F: Future<Output = Outcome>>(
    connect: impl Fn(SocketAddr) -> F + Copy,
    endpoints: &[SocketAddr],
) -> Option<Duration> {
    let mut attempts = staggered(connect, endpoints);
    loop {
        if let Outcome::Accepted(rtt) = attempts.next().await? {
            return Some(rtt);
        }
    }
}

/// Returns [`ATTEMPTS`] connection attempts that take turns among `endpoints`.
fn staggered<F: Future<Output = Outcome>, C: Fn(SocketAddr) -> F + Copy>(
    connect: C,
    endpoints: &[SocketAddr],
) -> FuturesUnordered<impl Future<Output = Outcome> + use<F, C>> {
    let attempt = move |(index, endpoint): (u32, SocketAddr)| async move {
        if index > 0 {
            sleep(STAGGER * index).await;
        }
        connect(endpoint).await
    };
    (0..ATTEMPTS).zip(endpoints.iter().copied().cycle()).map(attempt).collect()
}

async fn connect(endpoint: SocketAddr) -> Outcome {
    let started = Instant::now();
    match TcpStream::connect(endpoint).await.map_err(|error| error.kind()) {
        // A connection to a free local port can get that port as its source, and then reaches itself.
        Ok(stream) if stream.local_addr().is_ok_and(|local| local == endpoint) => Outcome::Failed(Reason::Refused),
        // Only an endpoint that has completed the handshake can reset the connection.
        Ok(_) | Err(ErrorKind::ConnectionReset) => Outcome::Accepted(started.elapsed()),
        Err(ErrorKind::ConnectionRefused) => Outcome::Failed(Reason::Refused),
        Err(ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable) => Outcome::Failed(Reason::Unreachable),
        Err(_) => Outcome::Inconclusive,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    const SILENT: u16 = 1;
    const REFUSING: u16 = 2;
    const NEAR: u16 = 3;
    const FAR: u16 = 200;

    /// Confirms over a simulated network in which an endpoint's port is its behaviour or its round-trip time. The first
    /// `lost` attempts get no response. Returns the outcome and the duration in milliseconds.
    async fn simulate(suspect: u16, siblings: &[u16], lost: u32) -> (Outcome, u128) {
        let (started, attempts) = (Instant::now(), &Cell::new(0));
        let connect = move |endpoint: SocketAddr| async move {
            if attempts.replace(attempts.get() + 1) < lost || endpoint.port() == SILENT {
                std::future::pending::<()>().await;
            }
            let rtt = Duration::from_millis(endpoint.port().into());
            sleep(rtt).await;
            if endpoint.port() == REFUSING { Outcome::Failed(Reason::Refused) } else { Outcome::Accepted(rtt) }
        };
        let address = |port: &u16| SocketAddr::from(([10, 0, 0, 1], *port));
        let siblings: Vec<_> = siblings.iter().map(address).collect();
        (confirm_with(connect, address(&suspect), &siblings, Duration::ZERO).await, started.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn confirms_failure_within_half_a_second() {
        assert_eq!(simulate(REFUSING, &[NEAR], 0).await, (Outcome::Failed(Reason::Refused), 5));
        assert_eq!(simulate(SILENT, &[SILENT, REFUSING, NEAR], 0).await, (Outcome::Failed(Reason::Timeout), 455));
    }

    #[tokio::test(start_paused = true)]
    async fn tolerates_loss_and_distance() {
        for (suspect, sibling, lost) in [(NEAR, NEAR, 3), (FAR, NEAR, 3), (FAR, FAR, 3), (900, 700, 0)] {
            let (outcome, _) = simulate(suspect, &[sibling], lost).await;
            assert_eq!(outcome, Outcome::Accepted(Duration::from_millis(suspect.into())), "{suspect} {sibling}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn is_inconclusive_unless_a_sibling_accepts() {
        for (suspect, siblings) in [(SILENT, &[SILENT][..]), (REFUSING, &[REFUSING]), (REFUSING, &[])] {
            assert_eq!(simulate(suspect, siblings, 0).await.0, Outcome::Inconclusive, "{suspect} {siblings:?}");
        }
    }
}
