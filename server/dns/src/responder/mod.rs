//! Decides how each query is answered, independently of the transport: from the zone, by an upstream, or with an error.
//!
//! Invariants:
//! - A query for the cluster zone is never forwarded, and an upstream's records for that zone are never passed on.
//! - Nothing is forwarded for a client that is not trusted.
//! - A zone that has not arrived is never treated as an empty one.

mod outside;
mod reports;
mod short_names;
mod site_names;

pub(crate) use outside::Forward;
pub use short_names::{ShortNames, ShortNamesFn};

use crate::barrier::{Barrier, Freshness};
use crate::clients::TrustedClients;
use crate::config::{Config, Options, Role, StalePolicy};
use crate::data::ZoneData;
use crate::forward::Forwarder;
use crate::lookup::{self, Found, Resolution};
use crate::message::{self, ExtendedError, Origin, Question, Received, ReplyOptions};
use crate::metrics::ReplyMetrics;
use crate::name::{self, ClusterName};
use crate::node_local::NODE_LOCAL_ADDRESS;
use crate::source::ZoneSource;
use crate::{inspect, reverse};
use fairlead_proto::mutant::{self, Mutant};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use outside::{Action, BRIEF_OVERRULE_TIME, Ready};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// The next step for a query.
pub(crate) enum Step {
    /// Send this reply.
    Reply(Vec<u8>),
    /// Pass this to [`Responder::forward`].
    Forward(Box<Forward>),
}

/// Queries that wait for the read barrier.
pub(crate) type Waiting = Vec<(Box<Question>, Origin)>;

pub(crate) struct Responder {
    pub source: Arc<dyn ZoneSource>,
    pub barrier: Barrier,
    pub forwarder: Arc<Forwarder>,
    /// Set by every message.
    pub is_active: AtomicBool,
    pub short_names: OnceLock<ShortNamesFn>,
    short_name_rivals: short_names::Rivals,
    neighbor_searches: short_names::NeighborSearches,
    clients: Arc<TrustedClients>,
    role: Role,
    stale: StalePolicy,
    max_stale: Duration,
    metrics: ReplyMetrics,
    last_search: reports::LastSearch,
    site_names: site_names::SiteNames,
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
            short_names: OnceLock::new(),
            short_name_rivals: short_names::Rivals::default(),
            neighbor_searches: short_names::NeighborSearches::default(),
            clients,
            role: options.role,
            stale: config.stale,
            max_stale: config.max_stale,
            metrics: ReplyMetrics::new(),
            last_search: reports::LastSearch::default(),
            site_names: site_names::SiteNames::default(),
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
                    if depends_on_zone(&data, &question.query.name)
                        || !self.clients.contains(&data, origin.client.ip()) =>
                {
                    waiting.push((question, origin));
                }
                Received::Question(question) => {
                    let step = if name::is_in_zone(&data.zone().apex, &question.query.name) {
                        self.answer_one(&data, (question, origin), Freshness::Fresh, self.options(true))
                    } else {
                        self.outside(question, self.options(true))
                    };
                    next(step, origin);
                }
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
            next(self.answer_one(&data, (question, origin), freshness, options), origin);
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
        (question, origin): (Box<Question>, Origin),
        freshness: Freshness,
        options: ReplyOptions,
    ) -> Step {
        let (name, apex) = (&question.query.name, &data.zone().apex);
        if !data.is_initialized() {
            return self.answer_without_zone(apex, question, options);
        }
        let resolution = lookup::resolve(data, &question.query);
        let is_outside = matches!(resolution.found, Found::Outside);
        if is_outside && resolution.aliases.is_empty() {
            return self.outside(question, options);
        }
        if self.role != Role::Server && self.neighbor_searches.is_continued_by(&question) {
            // Docker asks its next name server after any other denial.
            let options = ReplyOptions { is_authoritative: true, ..options };
            return Step::Reply(self.error(&question, ResponseCode::NXDomain, options));
        }
        let overlap = Overlap::of(data, name, &resolution);
        let extended_error = match freshness {
            Freshness::Fresh => None,
            Freshness::Stale(age) if !self.may_answer_stale(age, &resolution, overlap) => {
                return self.answer_too_stale(apex, question, overlap, options);
            }
            Freshness::Stale(_) if mutant::is_on(Mutant::DnsUnmarked) => None,
            Freshness::Stale(_) => Some(ExtendedError::stale(resolution.code())),
        };
        let options = ReplyOptions { extended_error, ..options };
        if let Some(target) = resolution.aliases.last()
            && is_outside
            && question.request.metadata.recursion_desired
            && self.may_forward(target, options)
        {
            let ttl = if extended_error.is_some() { 0 } else { data.zone().ttl_seconds };
            let action = Action::Relay(target.clone(), alias_records(name, &resolution, ttl));
            return forward(question, options, action);
        }
        let own = if self.would_rename_host(data, &question, &resolution) {
            (ResponseCode::NXDomain, question.error_reply(ResponseCode::NXDomain, options))
        } else {
            (resolution.code(), question.zone_reply(data, &resolution, options))
        };
        self.send_or_yield(own, (question, origin), overlap, options)
    }

    /// Returns whether a host asks for the name of its own address, and would get one that is made up for an endpoint.
    /// Programs such as Ansible take that answer for the host's name.
    fn would_rename_host(&self, data: &ZoneData, question: &Question, resolution: &Resolution<'_>) -> bool {
        let Found::Ptr(hosts) = &resolution.found else { return false };
        let Some(address) = reverse::parse_address(&question.query.name) else { return false };
        let is_made_up = hosts.iter().all(|host| host.endpoint.is_some_and(|endpoint| endpoint.hostname.is_empty()));
        let is_other_node = || question.client == address && data.is_node_address(address);
        let is_this_host = || self.clients.is_own_address(question.client) && self.clients.is_own_address(address);
        is_made_up && (is_other_node() || is_this_host())
    }

    fn answer_without_zone(&self, apex: &Name, question: Box<Question>, options: ReplyOptions) -> Step {
        let name = &question.query.name;
        // Whether a reverse name is the cluster's is not known yet, but the host has other addresses to look up.
        match !name::is_in_zone(apex, name) && (self.may_forward(name, options) || !is_reverse(name)) {
            true => self.outside(question, options),
            false => self.fail_unless_hosts_name(apex, question, ExtendedError::NotReady, options),
        }
    }

    fn answer_too_stale(&self, apex: &Name, question: Box<Question>, overlap: Overlap, options: ReplyOptions) -> Step {
        let error = ExtendedError::NoReachableAuthority;
        let failure = ReplyOptions { extended_error: Some(error), ..options };
        match overlap {
            Overlap::Address if self.may_forward(&question.query.name, options) => self.outside(question, options),
            Overlap::Missing | Overlap::Branch => self.fail_unless_hosts_name(apex, question, error, options),
            _ => Step::Reply(self.error(&question, ResponseCode::ServFail, failure)),
        }
    }

    /// Sends the zone's `own` reply, unless it may stand in the way of one of the host's names.
    fn send_or_yield(
        &self,
        own: Ready,
        (question, origin): (Box<Question>, Origin),
        overlap: Overlap,
        options: ReplyOptions,
    ) -> Step {
        if overlap == Overlap::Address && self.may_forward(&question.query.name, options) {
            return forward(question, options, Action::PreferUpstream(own));
        }
        if overlap == Overlap::Branch && self.may_be_search(&question, options) {
            // musl ends its search at an empty answer, and asks the servers at the same time as its agent. A server does
            // not know the search domains of another host, so it denies the name to every client that might be musl.
            if self.role == Role::Server && question.request.edns.is_none() && !origin.client.ip().is_loopback() {
                return Step::Reply(self.error(&question, ResponseCode::NXDomain, options));
            }
            return forward(
                question,
                options,
                Action::YieldToHost { otherwise: own, time_limit: Some(BRIEF_OVERRULE_TIME) },
            );
        }
        self.metrics.count_reply(own.0);
        Step::Reply(own.1)
    }

    /// Returns whether a zone of this age may give this answer.
    fn may_answer_stale(&self, age: Duration, resolution: &Resolution<'_>, overlap: Overlap) -> bool {
        match (self.role, overlap) {
            // The name may have been created since. Clients ask the next server after SERVFAIL, but not after NXDOMAIN.
            (Role::Server, _) => self.may_serve_stale(age) && !matches!(resolution.found, Found::NoSuchName),
            // However long the outage lasts, or the host's own short names would stop resolving.
            (_, Overlap::Missing | Overlap::Branch) => self.stale == StalePolicy::ServeStale,
            _ => self.may_serve_stale(age),
        }
    }

    /// Returns whether a query may be a step in a C library's search for an address.
    fn may_be_search(&self, question: &Question, options: ReplyOptions) -> bool {
        matches!(question.query.kind, RecordType::A | RecordType::AAAA)
            && question.request.metadata.recursion_desired
            && options.recursion_available
    }

    fn may_forward(&self, name: &Name, options: ReplyOptions) -> bool {
        options.is_trusted && self.forwarder.serves(name)
    }

    fn fail_unless_hosts_name(
        &self,
        apex: &Name,
        question: Box<Question>,
        error: ExtendedError,
        options: ReplyOptions,
    ) -> Step {
        let failure = ReplyOptions { extended_error: Some(error), ..options };
        if !self.may_be_search(&question, options) || !name::is_in_zone(apex, &question.query.name) {
            return Step::Reply(self.error(&question, ResponseCode::ServFail, failure));
        }
        let otherwise = (ResponseCode::ServFail, question.error_reply(ResponseCode::ServFail, failure));
        let action =
            Action::YieldToHost { otherwise, time_limit: (self.role == Role::Server).then_some(BRIEF_OVERRULE_TIME) };
        forward(question, ReplyOptions { extended_error: Some(ExtendedError::StaleNxdomain), ..options }, action)
    }

    fn outside(&self, question: Box<Question>, options: ReplyOptions) -> Step {
        if let Some(request) = inspect::wire::parse_request(&question.query.name).filter(|_| options.is_trusted) {
            return forward(question, options, Action::Inspect(request));
        }
        let is_bare_name = question.query.name.iter().len() == 1;
        let is_for_address = matches!(question.query.kind, RecordType::A | RecordType::AAAA);
        if is_bare_name && is_for_address && options.is_trusted && self.short_names.get().is_some() {
            return forward(question, options, Action::ShortName);
        }
        if self.may_forward(&question.query.name, options) {
            let action = Action::Relay(question.query.name.clone(), Vec::new());
            return forward(question, options, action);
        }
        let extended_error = (!options.is_trusted && self.forwarder.is_enabled()).then_some(ExtendedError::Prohibited);
        Step::Reply(self.error(&question, ResponseCode::Refused, ReplyOptions { extended_error, ..options }))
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

/// How a name that the zone answers for can stand in the way of one of the host's own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overlap {
    None,
    /// It does not exist, so it may be a step in the search for a short name.
    Missing,
    /// The same for a name that exists but never has an address, such as that of a namespace.
    Branch,
    /// It is the reverse name of an endpoint, which may be a host's address.
    Address,
}

impl Overlap {
    fn of(data: &ZoneData, name: &Name, resolution: &Resolution<'_>) -> Self {
        let is_branch = |relative: String| name::parse(&relative).never_has_address();
        let is_endpoint = |address| data.service_range(address).is_none();
        match (&resolution.found, &resolution.reverse_zone) {
            _ if !resolution.aliases.is_empty() => Self::None,
            (_, Some(_)) if reverse::parse_address(name).is_some_and(is_endpoint) => Self::Address,
            (Found::NoSuchName, None) => Self::Missing,
            (Found::NoData, None) if name::relative_name(&data.zone().apex, name).is_some_and(is_branch) => {
                Self::Branch
            }
            _ => Self::None,
        }
    }
}

fn forward(question: Box<Question>, options: ReplyOptions, action: Action) -> Step {
    Step::Forward(Box::new(Forward { question, options, action }))
}

fn is_reverse(name: &Name) -> bool {
    reverse::parse_network(name).is_some()
}

/// Returns whether the answer for `name` depends on the zone's content. The last step of a short name's search through
/// the cluster's domains, such as `db.ZONE`, does not.
fn depends_on_zone(data: &ZoneData, name: &Name) -> bool {
    let apex = &data.zone().apex;
    if !name::is_in_zone(apex, name) {
        return is_reverse(name);
    }
    let is_invalid = |relative: String| name::parse(&relative) == ClusterName::Invalid;
    let is_direct_child = name.iter().len() == apex.iter().len() + 1;
    !(is_direct_child && data.is_initialized() && name::relative_name(apex, name).is_some_and(is_invalid))
}

fn alias_records(name: &Name, resolution: &Resolution<'_>, ttl: u32) -> Vec<Record> {
    let owners = std::iter::once(name).chain(&resolution.aliases);
    let record =
        |(owner, target): (&Name, &Name)| Record::from_rdata(owner.clone(), ttl, RData::CNAME(CNAME(target.clone())));
    owners.zip(&resolution.aliases).map(record).collect()
}
