//! Passes single messages through the responder, without sockets or upstreams. Only for tests.

use crate::barrier::Freshness;
use crate::config::{Config, Options, Role};
use crate::data::ZoneData;
use crate::message::Origin;
use crate::responder::{Responder, Step};
use crate::source::{ReadFailed, SharedZone, ZoneSource};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// What happens to a query at the read barrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Barrier {
    /// The zone is confirmed.
    Confirmed,
    /// The quorum was lost a moment ago.
    Stale,
    /// The quorum was lost too long ago for stale answers.
    TooStale,
    /// Too many queries are waiting.
    Overloaded,
}

/// A responder with default settings and a fixed zone.
pub struct Exchange(Responder);

struct FixedZone(SharedZone);

impl ZoneSource for FixedZone {
    fn zone(&self) -> &SharedZone {
        &self.0
    }

    fn confirm(&self) -> BoxFuture<'_, Result<(), ReadFailed>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

impl Exchange {
    /// Creates the responder of a server or an agent.
    #[must_use]
    pub fn new(role: Role, data: ZoneData) -> Self {
        let (config, options) = (Config::default(), Options { role, ..Options::default() });
        Self(Responder::new(&config, options, config.listen, Arc::new(FixedZone(SharedZone::new(data)))))
    }

    /// Returns the reply to a message from a client that is not trusted, or `None` if the message is ignored.
    #[must_use]
    pub fn reply(&self, message: Vec<u8>, origin: Origin, barrier: Barrier) -> Option<Vec<u8>> {
        let mut step = None;
        let waiting = self.0.admit(vec![(message, origin)], |next, _| step = Some(next));
        let freshness = match (barrier, waiting.first()) {
            (Barrier::Overloaded, Some((question, _))) => return Some(self.0.overloaded(question)),
            (Barrier::Confirmed | Barrier::Overloaded, _) => Freshness::Fresh,
            (Barrier::Stale, _) => Freshness::Stale(Duration::from_secs(1)),
            (Barrier::TooStale, _) => Freshness::Stale(Duration::MAX),
        };
        self.0.answer(waiting, freshness, Instant::now(), |next, _| step = Some(next));
        step.map(|step| match step {
            Step::Reply(reply) => reply,
            Step::Forward(_) => unreachable!("nothing is forwarded for a client that is not trusted"),
        })
    }
}
