//! The [`Forwarder`]: answers from the cache, shares queries in flight, and follows CNAME chains across zones.

use super::cache::Cache;
use super::config::ForwardConfig;
use super::failover;
use super::health::Status;
use super::limits::Limits;
use super::name_server::is_probe_name;
use super::question::{ForwardError, Outcome, Question, Resolved, Segment};
use super::routes::Routes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Instant;
use tokio::sync::Semaphore;

/// Maximum number of times that a CNAME chain may pass from one zone's upstreams to another's.
const MAX_ZONE_CHANGES: usize = 4;

type SharedOutcome = Shared<BoxFuture<'static, Outcome>>;

/// Resolves names outside the cluster through upstream name servers.
pub struct Forwarder {
    config: ForwardConfig,
    is_own: Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>,
    limits: Limits,
    enabled: AtomicBool,
    routes: RwLock<Arc<Routes>>,
    lookups: Mutex<Lookups>,
    waiting_queries: Semaphore,
    sockets: Semaphore,
}

/// Finished and unfinished lookups. They share a lock so that a question moves from one to the other atomically.
struct Lookups {
    cache: Cache,
    in_flight: HashMap<Question, SharedOutcome>,
}

impl Forwarder {
    /// Creates a forwarder and reads the host's resolvers, if `config` uses them. It sends nothing yet.
    ///
    /// `is_own` tells the addresses of this listener. Host resolvers at such addresses are
    /// skipped. Explicit upstreams are not.
    #[must_use]
    pub fn new(config: ForwardConfig, is_own: Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>) -> Arc<Self> {
        Self::with_limits(config, is_own, Limits::default())
    }

    pub(super) fn with_limits(
        config: ForwardConfig,
        is_own: Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>,
        limits: Limits,
    ) -> Arc<Self> {
        let cache = Cache::new(limits.cache_entries, limits.cache_bytes);
        let forwarder = Self {
            config,
            is_own,
            limits,
            enabled: AtomicBool::new(false),
            routes: RwLock::default(),
            lookups: Mutex::new(Lookups { cache, in_flight: HashMap::new() }),
            waiting_queries: Semaphore::new(limits.waiting_queries),
            sockets: Semaphore::new(limits.sockets),
        };
        forwarder.update_routes(forwarder.config.host_resolvers.map(|read| read()).unwrap_or_default());
        Arc::new(forwarder)
    }

    /// Returns true if there is an upstream for any name.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Relaxed)
    }

    /// Returns true if there is an upstream for `name`, whatever its health.
    #[must_use]
    pub fn serves(&self, name: &Name) -> bool {
        self.routes().zone_of(name).is_some()
    }

    /// Answers `question` from the cache or through the upstreams. Zone transfers are refused.
    ///
    /// Loop detection relies on this being called for every query that a trusted client sends for an outside name.
    /// It is cancel safe: other callers that wait for the same question still get their answer.
    ///
    /// # Errors
    ///
    /// Returns a [`ForwardError`] if no upstream could be asked or none responded.
    pub async fn resolve(self: &Arc<Self>, question: &Question) -> Result<Resolved, ForwardError> {
        if matches!(question.kind, RecordType::AXFR | RecordType::IXFR) {
            return Ok(Resolved::from_code(ResponseCode::Refused));
        }
        let name = &question.name;
        if is_probe_name(name) && self.routes().servers.iter().any(|server| server.recognize_probe(name)) {
            return Err(ForwardError::Loop);
        }
        let mut resolved = self.follow_chain(question).await.inspect_err(|error| {
            metrics::counter!("fairlead_dns_forward_failures_total", "reason" => error.label()).increment(1);
        })?;
        for record in resolved.answer.answers.iter_mut().filter(|record| record.name.eq_ignore_root(name)) {
            record.name = name.clone();
        }
        Ok(resolved)
    }

    async fn follow_chain(self: &Arc<Self>, question: &Question) -> Result<Resolved, ForwardError> {
        let deadline = tokio::time::Instant::now() + self.limits.deadline;
        let Segment { mut resolved, mut next } = self.lookup(question.about(&question.name)).await?;
        let mut zone_changes = 0;
        // A chain that leads to a name without an upstream ends there.
        while let Some(name) = next.take().filter(|name| self.serves(name)) {
            zone_changes += 1;
            if zone_changes > MAX_ZONE_CHANGES {
                return Ok(Resolved::from_code(ResponseCode::ServFail));
            }
            let lookup = tokio::time::timeout_at(deadline, self.lookup(question.about(&name)));
            let rest = lookup.await.map_err(|_| ForwardError::Unreachable)??;
            if rest.resolved.answer.code == ResponseCode::ServFail {
                return Ok(rest.resolved);
            }
            resolved.authentic_data &= rest.resolved.authentic_data;
            resolved.answer.code = rest.resolved.answer.code;
            resolved.answer.answers.extend(rest.resolved.answer.answers);
            resolved.answer.authority.extend(rest.resolved.answer.authority);
            next = rest.next;
        }
        Ok(resolved)
    }

    /// Resolves `question` within its zone.
    async fn lookup(self: &Arc<Self>, question: Question) -> Outcome {
        let (_permit, outcome) = {
            let mut lookups = self.lookups();
            if let Some(outcome) = lookups.cache.get(&question, Instant::now()) {
                metrics::counter!("fairlead_dns_cache_hits_total").increment(1);
                return outcome;
            }
            metrics::counter!("fairlead_dns_cache_misses_total").increment(1);
            let permit = self.waiting_queries.try_acquire().map_err(|_| ForwardError::Overload)?;
            (permit, self.join_or_start(&mut lookups, question)?)
        };
        outcome.await
    }

    fn join_or_start(
        self: &Arc<Self>,
        lookups: &mut Lookups,
        question: Question,
    ) -> Result<SharedOutcome, ForwardError> {
        if let Some(outcome) = lookups.in_flight.get(&question) {
            return Ok(outcome.clone());
        }
        let routes = self.routes();
        if routes.zone_of(&question.name).is_none() {
            return Err(ForwardError::NoUpstream);
        }
        // Queries to dead upstreams last until the deadline, and must leave room for other zones.
        let limit = if routes.is_healthy(&question.name) { self.limits.questions } else { self.limits.questions / 2 };
        if lookups.in_flight.len() >= limit {
            return Err(ForwardError::Overload);
        }
        let task = tokio::spawn(Arc::clone(self).ask_and_store(routes, question.clone()));
        let outcome = task.map(|joined| joined.unwrap_or(Err(ForwardError::Unreachable))).boxed().shared();
        lookups.in_flight.insert(question, outcome.clone());
        Ok(outcome)
    }

    async fn ask_and_store(self: Arc<Self>, routes: Arc<Routes>, question: Question) -> Outcome {
        let outcome = failover::ask(&routes, &question, &self.sockets, &self.limits).await;
        let mut lookups = self.lookups();
        lookups.in_flight.remove(&question);
        if Arc::ptr_eq(&routes, &self.routes()) && !is_probe_name(&question.name) {
            lookups.cache.insert(&question, &outcome, Instant::now());
        }
        outcome
    }

    /// Tests the upstreams that are in use, follows changes of the host's resolvers and updates the gauges. It never
    /// returns.
    pub async fn run(self: Arc<Self>) {
        let mut refreshed = Instant::now();
        loop {
            for server in &self.routes().servers {
                server.start_due_tests();
            }
            self.update_gauges();
            tokio::time::sleep(self.limits.check_interval).await;
            if let Some(read) = self.config.host_resolvers
                && refreshed.elapsed() >= self.limits.refresh_interval
            {
                refreshed = Instant::now();
                if let Ok(host_resolvers) = tokio::task::spawn_blocking(read).await {
                    self.update_routes(host_resolvers);
                }
            }
        }
    }

    fn update_routes(&self, mut host_resolvers: Vec<SocketAddr>) {
        host_resolvers.retain(|address| !(self.is_own)(*address));
        let current = self.routes();
        let routes = current.updated(&self.config.upstreams, &host_resolvers, self.limits);
        if routes.is_same(&current) {
            return;
        }
        let upstreams: Vec<String> =
            routes.servers.iter().map(|server| format!("{}={}", server.zone, server.address)).collect();
        tracing::info!(upstreams = %upstreams.join(","), "using DNS upstreams");
        self.enabled.store(!routes.servers.is_empty(), Ordering::Relaxed);
        *self.routes.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(routes);
        // Other resolvers, such as those of a VPN, can have other answers.
        self.lookups().cache.clear();
    }

    fn update_gauges(&self) {
        let routes = self.routes();
        for (status, label) in [(Status::Up, "up"), (Status::Down, "down"), (Status::Looping, "looping")] {
            let count = routes.servers.iter().filter(|server| server.status() == status).count();
            metrics::gauge!("fairlead_dns_forward_upstreams", "state" => label).set(count as f64);
        }
        let lookups = self.lookups();
        metrics::gauge!("fairlead_dns_cache_entries").set(lookups.cache.entry_count() as f64);
        metrics::gauge!("fairlead_dns_cache_bytes").set(lookups.cache.bytes() as f64);
    }

    pub(super) fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn lookups(&self) -> MutexGuard<'_, Lookups> {
        self.lookups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
