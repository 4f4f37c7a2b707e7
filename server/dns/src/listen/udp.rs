//! Serves one UDP socket. One task receives, waits for the read barrier and replies; only a query that needs an upstream
//! gets a task of its own.
//!
//! Invariant: at most [`MAX_WAITING`] queries wait for the barrier, and [`MAX_FORWARDING`] for an upstream. Further ones
//! get SERVFAIL, so that their clients try another server.

use super::datagrams::{self, Datagram, MAX_BATCH};
use crate::barrier::{Outcome, Ticket};
use crate::message::Origin;
use crate::responder::{Responder, Step, Waiting};
use futures::FutureExt as _;
use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const MAX_WAITING: usize = 16_384;
const MAX_FORWARDING: usize = 16_384;

/// Serves until the socket fails, or until `cancel` is cancelled and every query that has arrived is answered.
pub(super) async fn serve(socket: UdpSocket, responder: Arc<Responder>, cancel: CancellationToken) -> io::Result<()> {
    let mut outcomes = responder.barrier.subscribe();
    let mut queue =
        Queue { responder, batches: VecDeque::new(), waiting: 0, steps: Vec::new(), forwarding: JoinSet::new() };
    let (mut receiver, mut replies, mut is_draining) = (datagrams::Receiver::new(), Vec::new(), false);
    let mut cancelled = std::pin::pin!(cancel.cancelled());
    while !is_draining || !queue.batches.is_empty() || !queue.forwarding.is_empty() {
        tokio::select! {
            received = receiver.next(&socket) => queue.admit(received?),
            Ok(()) = outcomes.changed(), if !queue.batches.is_empty() => {}
            Some(reply) = queue.forwarding.join_next() => replies.extend(reply),
            () = &mut cancelled, if !is_draining => {
                is_draining = true;
                stop_receiving(&socket).await?;
                let queued = std::iter::from_fn(|| receiver.try_next(&socket).ok());
                queued.take(MAX_WAITING / MAX_BATCH).for_each(|received| queue.admit(received));
            }
        }
        let outcome = *outcomes.borrow_and_update();
        if queue.is_partly_released(&outcome) {
            // Let the next round's request leave first, so that it travels while these queries are answered.
            tokio::task::yield_now().await;
        }
        queue.advance(&outcome, &mut replies);
        datagrams::send(&socket, &replies).await;
        replies.clear();
        if std::mem::take(&mut receiver.is_busy) {
            // Under load the socket is always readable, and the barrier's tasks may share this thread.
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

/// Makes the kernel deliver new queries to another socket, or reject them at once. A connected socket receives only from
/// its peer, but keeps its queue and can still send to anyone.
async fn stop_receiving(socket: &UdpSocket) -> io::Result<()> {
    let address = socket.local_addr()?;
    let peer = match address.ip() {
        ip if !ip.is_unspecified() => address,
        ip if ip.is_ipv4() => SocketAddr::from((Ipv4Addr::LOCALHOST, address.port())),
        _ => SocketAddr::from((Ipv6Addr::LOCALHOST, address.port())),
    };
    // This fails if the address has gone, and then no query arrives either.
    let _ = socket.connect(peer).await;
    Ok(())
}

/// The queries of one socket that have not been answered yet.
struct Queue {
    responder: Arc<Responder>,
    /// The queries that wait for the barrier, with their arrival times, oldest first.
    batches: VecDeque<(Ticket, Instant, Waiting)>,
    waiting: usize,
    steps: Vec<(Step, Origin)>,
    forwarding: JoinSet<Datagram>,
}

impl Queue {
    fn admit(&mut self, received: Vec<Datagram>) {
        let now = Instant::now();
        let waiting = self.responder.admit(received, |step, origin| self.steps.push((step, origin)));
        if self.waiting + waiting.len() > MAX_WAITING {
            let rejected =
                waiting.iter().map(|(question, origin)| (Step::Reply(self.responder.overloaded(question)), *origin));
            self.steps.extend(rejected);
        } else if !waiting.is_empty() {
            self.waiting += waiting.len();
            self.batches.push_back((self.responder.barrier.enter(), now, waiting));
        }
    }

    /// Returns whether `outcome` releases some queries while others wait for the next round.
    fn is_partly_released(&self, outcome: &Outcome) -> bool {
        let is_released = |(ticket, ..): &(Ticket, Instant, Waiting)| outcome.freshness(*ticket).is_some();
        self.batches.front().is_some_and(is_released) && !self.batches.back().is_some_and(is_released)
    }

    /// Answers the queries that `outcome` releases, and adds all finished replies to `replies`.
    fn advance(&mut self, outcome: &Outcome, replies: &mut Vec<Datagram>) {
        while let Some(freshness) = self.batches.front().and_then(|(ticket, ..)| outcome.freshness(*ticket))
            && let Some((_, received, waiting)) = self.batches.pop_front()
        {
            self.waiting -= waiting.len();
            self.responder.answer(waiting, freshness, received, |step, origin| self.steps.push((step, origin)));
        }
        for (step, origin) in self.steps.drain(..) {
            match step {
                Step::Reply(reply) => replies.push((reply, origin)),
                Step::Forward(forward) if self.forwarding.len() >= MAX_FORWARDING => {
                    replies.push((self.responder.overloaded(forward.question()), origin));
                }
                Step::Forward(forward) => {
                    let responder = self.responder.clone();
                    let mut reply = Box::pin(async move { (responder.forward(forward).await, origin) });
                    // A cached answer is ready at once.
                    match (&mut reply).now_or_never() {
                        Some(reply) => replies.push(reply),
                        None => drop(self.forwarding.spawn(reply)),
                    }
                }
            }
        }
        replies.extend(std::iter::from_fn(|| self.forwarding.try_join_next()).flatten());
    }
}
