//! Sends a burst of half-open TCP handshakes to one address, and counts how they end.
//!
//! The agent writes the SYNs itself. A TCP socket would retransmit only after a second, and would complete the
//! handshake if the agent were slow to close it. Each probe keeps its source port, as a client does, and a late reply
//! to any attempt counts.

use super::channel::{Channel, is_rejection};
use super::kind::ProbeKind;
use super::segment::{Flow, Reply};
use super::verdict::{Failure, Tally};
use super::wire::BURST_MASK;
use nix::errno::Errno;
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// What each attempt adds to the sequence number. The first has its own, so a reply shows whether that SYN got through.
///
/// Linux repeats a SYN-ACK only once in 500 ms. A SYN with a slightly higher number makes it reset its half-open
/// connection, so that the attempt after that starts afresh.
const ATTEMPTS: [u32; 7] = [0, 2, 2, 4, 4, 6, 6];
/// The wait after each attempt. It is short, so that all attempts fit into a burst.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(60);
/// Added to the wait after the last attempt, so that a burst that gets no reply takes 600 ms.
const LAST_WAIT: Duration = Duration::from_millis(175);
/// A probe that was answered later than this shows that the path is slow. The others then get as much more time.
const SLOW_REPLY: Duration = Duration::from_millis(150);
/// The limit of that extra time, with which a burst takes a second.
const MAX_EXTRA_WAIT: Duration = Duration::from_millis(400);
/// A last wait for replies that arrived while this thread was not running.
const FINAL_WAIT: Duration = Duration::from_millis(5);
/// A burst in which a timer was this late proves no failure: the whole host may have stalled. Shorter delays do not add
/// up, because a busy agent finds the replies in its socket, and each attempt still gets its full time.
pub(super) const MAX_LATENESS: Duration = Duration::from_millis(400);

/// Sends `count` probes, each from a port of its own. `sequence` is the number for which `channel` was opened.
///
/// # Errors
/// Fails if the probes could not be sent, or not on time. That says nothing about the path.
pub(super) async fn probe(
    channel: impl Channel,
    source: IpAddr,
    destination: SocketAddr,
    sequence: u32,
    count: usize,
) -> io::Result<Tally> {
    // A bound socket keeps its port from the host's real connections until the burst is over.
    let mut reservations = Vec::new();
    let mut flows = Vec::new();
    for _ in 0..count {
        let socket = Socket::new(Domain::for_address(destination), Type::STREAM, None)?;
        socket.bind(&SocketAddr::new(source, 0).into())?;
        let bound = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
        flows.push(Flow { source: bound, destination });
        reservations.push(socket);
    }
    Burst::new(channel, flows, sequence).run().await
}

/// Probes that are sent together.
struct Burst<C> {
    channel: C,
    /// The sequence number of the first attempt.
    sequence: u32,
    pending: Vec<PendingProbe>,
    /// The probes that have ended.
    tally: Tally,
    started: Instant,
    /// How long after the start the latest probe ended.
    slowest: Duration,
    /// The most by which a wait has overrun.
    lateness: Duration,
}

/// A probe that has no final reply.
struct PendingProbe {
    flow: Flow,
    /// How it fails if that remains so.
    failure: Failure,
}

impl<C: Channel> Burst<C> {
    fn new(channel: C, flows: Vec<Flow>, sequence: u32) -> Self {
        Self {
            channel,
            sequence,
            pending: flows.into_iter().map(|flow| PendingProbe { flow, failure: Failure::Timeout }).collect(),
            tally: Tally::default(),
            started: Instant::now(),
            slowest: Duration::ZERO,
            lateness: Duration::ZERO,
        }
    }

    /// Runs the burst. Once no probe is pending, the remaining steps take no time.
    async fn run(mut self) -> io::Result<Tally> {
        for increment in ATTEMPTS {
            self.send_attempt(self.sequence + increment)?;
            self.wait(ATTEMPT_INTERVAL).await;
        }
        self.wait(LAST_WAIT).await;
        if self.slowest > SLOW_REPLY {
            self.wait(self.slowest.min(MAX_EXTRA_WAIT)).await;
        }
        self.wait(FINAL_WAIT).await;

        // Replies are evidence however late the agent was, but silence is not.
        if !self.pending.is_empty() && self.lateness > MAX_LATENESS {
            return Err(io::Error::other("the agent did not run on time"));
        }
        let mut tally = self.tally;
        for probe in &self.pending {
            tally = tally + Tally::failed(1, probe.failure);
        }
        Ok(tally)
    }

    /// Sends one SYN for each pending probe.
    fn send_attempt(&mut self, sequence: u32) -> io::Result<()> {
        for probe in &mut self.pending {
            match self.channel.send(probe.flow, &probe.flow.syn(sequence)) {
                Ok(()) => {}
                Err(error) if is_rejection(&error) => probe.failure = Failure::Rejected,
                // A queue or a filter of the interface has dropped it, as it would a client's.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Takes replies for `duration` from now, so that a stall does not shorten the time of later attempts.
    async fn wait(&mut self, duration: Duration) {
        let deadline = Instant::now() + duration;
        while !self.pending.is_empty() && Instant::now() < deadline {
            match timeout_at(deadline, self.channel.receive()).await {
                Ok(Ok(reply)) => self.take(reply),
                Ok(Err(_icmp_error)) => {
                    // The error may be about another connection to this address, so it ends no probe.
                    for probe in &mut self.pending {
                        probe.failure = Failure::Rejected;
                    }
                }
                Err(_elapsed) => break,
            }
        }
        let overrun = Instant::now().saturating_duration_since(deadline);
        self.lateness = self.lateness.max(overrun);
    }

    /// Ends the probe that `reply` answers, if the reply is final.
    fn take(&mut self, reply: Reply) {
        if reply.sequence & BURST_MASK != self.sequence {
            return;
        }
        // A probe may get a reply to each of its attempts, and only the first finds it pending.
        let Some(index) = self.pending.iter().position(|probe| probe.is_answered_by(reply)) else {
            return;
        };
        let answers_first_attempt = reply.sequence == self.sequence;
        // A reset is the expected answer to a dry probe.
        let is_refusal = reply.is_reset && ProbeKind::of(self.sequence) != ProbeKind::Dry;
        if is_refusal && !answers_first_attempt {
            // It may be the reset of a half-open connection whose SYN-ACKs were lost.
            self.pending[index].failure = Failure::Refused;
            return;
        }

        let probe = self.pending.swap_remove(index);
        self.slowest = self.started.elapsed();
        if is_refusal {
            self.tally = self.tally + Tally::failed(1, Failure::Refused);
            return;
        }
        if reply.is_marked {
            self.tally.resets.marked += 1;
        } else if reply.is_reset {
            self.tally.resets.plain += 1;
        } else {
            self.channel.abandon(probe.flow, reply.sequence);
        }
        self.tally.accepted += 1;
        if !answers_first_attempt {
            self.tally.retried += 1;
        }
    }
}

impl PendingProbe {
    fn is_answered_by(&self, reply: Reply) -> bool {
        self.flow.source.port() == reply.local_port && self.flow.destination.port() == reply.remote_port
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    const SEQUENCE: u32 = 0x1230;

    /// Answers the nth SYN as the nth letter of `script` says: accept, reset or nothing.
    struct Scripted {
        script: RefCell<std::str::Chars<'static>>,
        round_trip: Duration,
        replies: RefCell<Vec<(Instant, Reply)>>,
    }

    impl Channel for Scripted {
        fn send(&self, flow: Flow, segment: &[u8]) -> io::Result<()> {
            if let Some(action @ ('a' | 'r')) = self.script.borrow_mut().next() {
                let sequence = u32::from_be_bytes(segment[4..8].try_into().unwrap());
                let (local_port, is_reset) = (flow.source.port(), action == 'r');
                let reply =
                    Reply { local_port, remote_port: 80, sequence, is_reset, is_marked: false, max_segment_size: None };
                self.replies.borrow_mut().push((Instant::now() + self.round_trip, reply));
            }
            Ok(())
        }

        async fn receive(&mut self) -> io::Result<Reply> {
            let Some((at, _)) = self.replies.get_mut().first() else { return std::future::pending().await };
            tokio::time::sleep_until(*at).await;
            Ok(self.replies.get_mut().remove(0).1)
        }

        fn abandon(&self, _: Flow, _: u32) {}
    }

    async fn run(script: &'static str, round_trip_ms: u64, count: u16) -> io::Result<Tally> {
        let round_trip = Duration::from_millis(round_trip_ms);
        let channel = Scripted { script: script.chars().into(), round_trip, replies: RefCell::default() };
        let flow = |port| Flow { source: ([192, 0, 2, 1], port).into(), destination: ([192, 0, 2, 2], 80).into() };
        Burst::new(channel, (1..=count).map(flow).collect(), SEQUENCE).run().await
    }

    #[tokio::test(start_paused = true)]
    async fn probe_survives_loss_and_delay() {
        for (script, round_trip) in [("......a", 1), (".ra", 1), (".r.ra", 1), ("..a", 400)] {
            let retried = Tally { retried: 1, ..Tally::accepted(1) };
            assert_eq!(run(script, round_trip, 1).await.unwrap(), retried, "{script} {round_trip}");
        }
        assert_eq!(run("ara", 550, 1).await.unwrap(), Tally::accepted(1), "a slow reply is no loss");
        assert_eq!(run("a......a", 400, 2).await.unwrap().accepted, 2, "a slow reply extends the wait");
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_is_final_and_silence_takes_600_ms() {
        let started = Instant::now();
        assert_eq!(run("ra", 1, 1).await.unwrap(), Tally::failed(1, Failure::Refused));
        assert_eq!(run("", 1, 3).await.unwrap(), Tally::failed(3, Failure::Timeout));
        assert!((600..620).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn silence_counts_although_the_agent_is_a_little_late_every_time() {
        let be_busy = async {
            for _ in 0..10 {
                tokio::time::advance(Duration::from_millis(300)).await;
                tokio::task::yield_now().await;
            }
        };
        let (result, ()) = tokio::join!(run("", 1, 1), be_busy);
        assert_eq!(result.unwrap(), Tally::failed(1, Failure::Timeout));
    }

    #[tokio::test(start_paused = true)]
    async fn silence_during_a_stall_is_no_failure() {
        let (result, ()) = tokio::join!(run("", 1, 1), tokio::time::advance(Duration::from_secs(2)));
        assert!(result.is_err());
    }
}
