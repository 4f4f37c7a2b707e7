//! Decides how each query is answered, independently of the transport: from the zone, by an upstream, or with an error.
//!
//! Invariants:
//! - A query for the cluster zone is never forwarded, and an upstream's records for that zone are never passed on.
//! - Nothing is forwarded for a client that is not trusted.
//! - A zone that has not arrived is never treated as an empty one.

use crate::answer::{Answer, Query};
use crate::barrier::{Barrier, Freshness};
use crate::clients::TrustedClients;
use crate::config::{Config, NODE_LOCAL_ADDRESS, Options, Role, StalePolicy};
use crate::data::ZoneData;
use crate::forward::{self, ForwardError, Forwarder};
use crate::lookup::{self, Found, Resolution};
use crate::message::{self, ExtendedError, Origin, Question, Received, ReplyOptions};
use crate::metrics::ReplyMetrics;
use crate::source::ZoneSource;
use crate::{name, reverse};
use fairlead_proto::mutant::{self, Mutant};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The next step for a query.
pub(crate) enum Step {
    /// Send this reply.
    Reply(Vec<u8>),
    /// Pass this to [`Responder::forward`].
    Forward(Box<Forward>),
}

/// A query whose name, or the end of whose CNAME chain, is outside the cluster.
pub(crate) struct Forward {
    question: Box<Question>,
    /// The name to resolve.
    name: Name,
    /// The cluster's CNAME records that lead to it.
    aliases: Vec<Record>,
    options: ReplyOptions,
}

/// Queries that wait for the read barrier.
pub(crate) type Waiting = Vec<(Box<Question>, Origin)>;

pub(crate) struct Responder {
    pub source: Arc<dyn ZoneSource>,
    pub barrier: Barrier,
    pub forwarder: Arc<Forwarder>,
    /// Set by every message.
    pub is_active: AtomicBool,
    clients: Arc<TrustedClients>,
    role: Role,
    stale: StalePolicy,
    max_stale: Duration,
    metrics: ReplyMetrics,
}

impl Responder {
    /// Creates the responder for the sockets that are bound to `address`.
    pub fn new(config: &Config, options: Options, address: SocketAddr, source: Arc<dyn ZoneSource>) -> Self {
        let clients = Arc::new(TrustedClients::new(options.allow_recursion, options.local_networks));
        let own_clients = clients.clone();
        let is_own = move |upstream: SocketAddr| {
            let is_bound = address.ip().is_unspecified() && own_clients.is_own_address(upstream.ip());
            let is_this_listener = upstream.port() == address.port() && (upstream.ip() == address.ip() || is_bound);
            is_this_listener || upstream.ip() == NODE_LOCAL_ADDRESS
        };
        Self {
            source,
            barrier: Barrier::new(options.consistency),
            forwarder: Forwarder::new(options.forward, Arc::new(is_own)),
            is_active: AtomicBool::new(true),
            clients,
            role: options.role,
            stale: config.stale,
            max_stale: config.max_stale,
            metrics: ReplyMetrics::new(),
        }
    }

    /// Decodes messages. Passes `next` the step for each one that does not depend on the zone being current, and returns
    /// the others.
    pub fn admit(&self, messages: Vec<(Vec<u8>, Origin)>, mut next: impl FnMut(Step, Origin)) -> Waiting {
        let data = self.source.zone().read();
        let mut waiting = Vec::with_capacity(messages.len());
        for (bytes, origin) in messages {
            // The standby listens on every address only to rank below the agent.
            if self.role == Role::Standby && origin.server != Some(NODE_LOCAL_ADDRESS.into()) {
                continue;
            }
            self.is_active.store(true, Ordering::Relaxed);
            match message::decode(bytes, origin) {
                Received::Ignore => {}
                Received::Reply(reply) => next(Step::Reply(reply), origin),
                // A client that is not trusted waits too, because its node or pod may just have been added.
                Received::Question(question)
                    if may_be_cluster_name(&data, &question.query.name)
                        || !self.clients.contains(&data, origin.client.ip()) =>
                {
                    waiting.push((question, origin));
                }
                Received::Question(question) => next(self.outside(question, self.options(true)), origin),
            }
        }
        waiting
    }

    /// Answers queries that have passed the barrier. They arrived at `received`.
    pub fn answer(
        &self,
        waiting: Waiting,
        freshness: Freshness,
        received: Instant,
        mut next: impl FnMut(Step, Origin),
    ) {
        let data = self.source.zone().read();
        for (question, origin) in waiting {
            let options = self.options(self.clients.contains(&data, origin.client.ip()));
            next(self.answer_one(&data, question, freshness, options), origin);
        }
        match freshness {
            Freshness::Fresh => {}
            Freshness::Stale(age) if self.may_serve_stale(age) => self.metrics.stale.increment(1),
            Freshness::Stale(_) => self.metrics.unavailable.increment(1),
        }
        self.metrics.seconds.record(received.elapsed());
    }

    fn answer_one(
        &self,
        data: &ZoneData,
        question: Box<Question>,
        freshness: Freshness,
        options: ReplyOptions,
    ) -> Step {
        let fail = |error| {
            Step::Reply(self.error(
                &question,
                ResponseCode::ServFail,
                ReplyOptions { extended_error: Some(error), ..options },
            ))
        };
        if !data.is_initialized() && may_be_cluster_name(data, &question.query.name) {
            return fail(ExtendedError::NotReady);
        }
        let resolution = lookup::resolve(data, &question.query);
        let is_outside = matches!(resolution.found, Found::Outside);
        if is_outside && resolution.aliases.is_empty() {
            return self.outside(question, options);
        }
        let extended_error = match freshness {
            Freshness::Fresh => None,
            Freshness::Stale(age) if !self.may_serve_stale(age) => return fail(ExtendedError::NoReachableAuthority),
            Freshness::Stale(_) if mutant::is_on(Mutant::DnsUnmarked) => None,
            // The name may have been created since. Clients ask the next server after SERVFAIL, but not after NXDOMAIN.
            Freshness::Stale(_) if self.role == Role::Server && matches!(resolution.found, Found::NoSuchName) => {
                return fail(ExtendedError::NoReachableAuthority);
            }
            Freshness::Stale(_) => Some(ExtendedError::stale(resolution.code())),
        };
        let options = ReplyOptions { extended_error, ..options };
        if let Some(target) = resolution.aliases.last()
            && is_outside
            && question.request.metadata.recursion_desired
            && options.is_trusted
            && self.forwarder.serves(target)
        {
            let ttl = if extended_error.is_some() { 0 } else { data.zone().ttl_seconds };
            let aliases = alias_records(&question.query.name, &resolution, ttl);
            return Step::Forward(Box::new(Forward { name: target.clone(), question, aliases, options }));
        }
        self.metrics.count_reply(resolution.code());
        Step::Reply(question.zone_reply(data, &resolution, options))
    }

    fn outside(&self, question: Box<Question>, options: ReplyOptions) -> Step {
        if options.is_trusted && self.forwarder.serves(&question.query.name) {
            let name = question.query.name.clone();
            return Step::Forward(Box::new(Forward { question, name, aliases: Vec::new(), options }));
        }
        let extended_error = (!options.is_trusted && self.forwarder.is_enabled()).then_some(ExtendedError::Prohibited);
        Step::Reply(self.error(&question, ResponseCode::Refused, ReplyOptions { extended_error, ..options }))
    }

    /// Resolves a name through the upstreams and returns the reply.
    pub async fn forward(&self, forward: Box<Forward>) -> Vec<u8> {
        let Forward { question, name, aliases, options } = *forward;
        let upstream_question = forward::Question {
            name,
            kind: question.query.kind,
            dnssec_ok: question.dnssec_ok(),
            checking_disabled: question.request.metadata.checking_disabled,
        };
        let resolved = match self.forwarder.resolve(&upstream_question).await {
            Ok(resolved) => resolved,
            Err(ForwardError::Overload) => return self.overloaded(&question),
            Err(_) => {
                let options = ReplyOptions { extended_error: Some(ExtendedError::NoReachableAuthority), ..options };
                return self.error(&question, ResponseCode::ServFail, options);
            }
        };
        let options = ReplyOptions { authentic_data: resolved.authentic_data && aliases.is_empty(), ..options };
        let mut answer = resolved.answer;
        let apex = self.source.zone().read().zone().apex.clone();
        let reentry = cut_at_cluster_name(&mut answer, &apex).filter(|_| question.query.kind != RecordType::CNAME);
        let options = ReplyOptions { authentic_data: options.authentic_data && reentry.is_none(), ..options };
        if let Some(name) = reentry {
            let Some(rest) = self.resolve_in_zone(Query { name, ..question.query.clone() }).await else {
                return self.error(&question, ResponseCode::ServFail, options);
            };
            answer = Answer { answers: [answer.answers, rest.answers].concat(), ..rest };
        }
        answer.answers.splice(0..0, aliases);
        self.metrics.count_reply(answer.code);
        question.reply(&answer, options)
    }

    /// Resolves the cluster name that an outside CNAME points to. Returns `None` if the zone cannot tell.
    async fn resolve_in_zone(&self, query: Query) -> Option<Answer> {
        let freshness = self.barrier.wait(self.barrier.enter(1)).await;
        let data = self.source.zone().read();
        let mut answer = data.is_initialized().then(|| message::answer(&data, &query))?;
        if let Freshness::Stale(age) = freshness {
            answer.forbid_caching();
            return Some(answer).filter(|answer| self.may_serve_stale(age) && answer.code == ResponseCode::NoError);
        }
        Some(answer)
    }

    /// Returns SERVFAIL for a query that exceeds a limit, so that the client tries another server.
    pub fn overloaded(&self, question: &Question) -> Vec<u8> {
        self.metrics.overload.increment(1);
        self.error(question, ResponseCode::ServFail, ReplyOptions::default())
    }

    fn error(&self, question: &Question, code: ResponseCode, options: ReplyOptions) -> Vec<u8> {
        self.metrics.count_reply(code);
        question.error_reply(code, options)
    }

    fn options(&self, is_trusted: bool) -> ReplyOptions {
        ReplyOptions {
            is_trusted,
            recursion_available: is_trusted && self.forwarder.is_enabled(),
            ..ReplyOptions::default()
        }
    }

    fn may_serve_stale(&self, age: Duration) -> bool {
        self.stale == StalePolicy::ServeStale && age <= self.max_stale
    }
}

impl Forward {
    pub fn question(&self) -> &Question {
        &self.question
    }
}

/// Returns whether only the zone's content can tell if `name` is the cluster's.
fn may_be_cluster_name(data: &ZoneData, name: &Name) -> bool {
    name::is_in_zone(&data.zone().apex, name) || reverse::parse_address(name).is_some()
}

fn alias_records(name: &Name, resolution: &Resolution<'_>, ttl: u32) -> Vec<Record> {
    let owners = std::iter::once(name).chain(&resolution.aliases);
    let record =
        |(owner, target): (&Name, &Name)| Record::from_rdata(owner.clone(), ttl, RData::CNAME(CNAME(target.clone())));
    owners.zip(&resolution.aliases).map(record).collect()
}

/// Removes an upstream's records for cluster names. If its CNAME chain leads into the zone, returns the name there.
fn cut_at_cluster_name(answer: &mut Answer, apex: &Name) -> Option<Name> {
    for section in [&mut answer.answers, &mut answer.authority, &mut answer.additionals] {
        section.retain(|record| !name::is_in_zone(apex, &record.name));
    }
    let cluster_target = |(index, record): (usize, &Record)| match &record.data {
        RData::CNAME(CNAME(target)) if name::is_in_zone(apex, target) => Some((index, target.clone())),
        _ => None,
    };
    let (index, target) = answer.answers.iter().enumerate().find_map(cluster_target)?;
    answer.answers.truncate(index + 1);
    Some(target)
}
