//! The [`Forwarder`]: answers from the cache, shares queries in flight, and follows CNAME chains across zones.

use super::cache::{self, Cache};
use super::config::ForwardConfig;
use super::failover;
use super::health::Status;
use super::limits::Limits;
use super::name_server::{NameServer, is_probe_name};
use super::question::{ForwardError, Key, KeyMap, Outcome, Question, Resolved, Segment};
use super::routes::Routes;
use crate::host_resolvers::{Policy, PolicyReader};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::lock::ignore_poison;
use futures::FutureExt as _;
use futures::future::{BoxFuture, FusedFuture as _, OptionFuture, Shared};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use metrics::Counter;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Limits how often requests can make the forwarder read the host's configuration.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of times that a CNAME chain may pass from one zone's upstreams to another's.
const MAX_ZONE_CHANGES: usize = 4;

type SharedOutcome = Shared<BoxFuture<'static, Outcome>>;

/// The queries that wait for a lookup drive it. If one gives up, a task finishes the lookup for the cache.
struct Finish(SharedOutcome);

impl Drop for Finish {
    fn drop(&mut self) {
        if !self.0.is_terminated()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(self.0.clone());
        }
    }
}

/// Resolves names outside the cluster through upstream name servers.
pub struct Forwarder {
    config: ForwardConfig,
    is_own: Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>,
    limits: Limits,
    enabled: AtomicBool,
    /// Whether the host's policy has been read. Nothing is sent before, because it may demand TLS.
    has_policy: AtomicBool,
    routes: RwLock<Arc<Routes>>,
    lookups: Mutex<Lookups>,
    waiting_queries: Semaphore,
    cache_hits: Counter,
    cache_misses: Counter,
    /// Reads how the host uses its name servers, and when it last began to. Without it, the defaults apply.
    host: tokio::sync::Mutex<(Option<PolicyReader>, Option<Instant>)>,
}

/// Finished and unfinished lookups. They share a lock so that a question moves from one to the other atomically.
struct Lookups {
    cache: Cache,
    in_flight: KeyMap<SharedOutcome>,
    /// [`Routes::recoveries`] when the cached failures were last dropped.
    recoveries: u64,
}

impl Forwarder {
    /// Creates a forwarder and reads the host's resolvers, if `config` uses them. It sends nothing yet.
    ///
    /// `is_own` tells the addresses of this listener. Host resolvers at such addresses are
    /// skipped. Explicit upstreams are not.
    #[must_use]
    pub fn new(config: ForwardConfig, is_own: Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>) -> Arc<Self> {
        let forwards = config.host_resolvers.is_some() || !config.upstreams.is_empty();
        Self::with_limits(config, is_own, Limits::default(), forwards.then(PolicyReader::default))
    }

    /// Creates a forwarder for a few look-ups of this process, which resolves names as the host did before the set-up.
    pub(crate) async fn like_host() -> Arc<Self> {
        let config = ForwardConfig { upstreams: Vec::new(), host_resolvers: Some(crate::host_resolvers::read) };
        let limits = Limits { idle_after: Duration::ZERO, ..Limits::default() };
        let forwarder = Self::with_limits(config, Arc::new(|_| false), limits, Some(PolicyReader::with_link_zones()));
        forwarder.refresh(Duration::ZERO).await;
        forwarder
    }

    pub(super) fn with_limits(
        config: ForwardConfig,
        is_own: Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>,
        limits: Limits,
        reader: Option<PolicyReader>,
    ) -> Arc<Self> {
        let cache = Cache::new(limits.cache_entries, limits.cache_bytes);
        let forwarder = Self {
            config,
            is_own,
            limits,
            enabled: AtomicBool::new(false),
            has_policy: AtomicBool::new(reader.is_none()),
            routes: RwLock::default(),
            lookups: Mutex::new(Lookups { cache, in_flight: KeyMap::default(), recoveries: 0 }),
            waiting_queries: Semaphore::new(limits.waiting_queries),
            cache_hits: metrics::counter!("fairlead_dns_cache_hits_total"),
            cache_misses: metrics::counter!("fairlead_dns_cache_misses_total"),
            host: tokio::sync::Mutex::new((reader, None)),
        };
        forwarder
            .update_routes(forwarder.config.host_resolvers.map(|read| read()).unwrap_or_default(), Policy::default());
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
        if !self.has_policy.load(Ordering::Acquire) {
            Box::pin(self.refresh(Duration::MAX)).await;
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
        let Segment { mut resolved, mut next } = self.lookup(Key::new(question, &question.name)).await?;
        let mut zone_changes = 0;
        // A chain that leads to a name without an upstream ends there.
        while let Some(name) = next.take().filter(|name| self.serves(name)) {
            zone_changes += 1;
            if zone_changes > MAX_ZONE_CHANGES {
                return Ok(Resolved::from_code(ResponseCode::ServFail));
            }
            let rest = self.lookup(Key::new(question, &name)).await?;
            if rest.resolved.answer.code == ResponseCode::ServFail {
                return Ok(rest.resolved);
            }
            resolved.authentic_data &= rest.resolved.authentic_data;
            resolved.answer.code = rest.resolved.answer.code;
            resolved.answer.answers.extend(rest.resolved.answer.answers);
            resolved.answer.authority.extend(rest.resolved.answer.authority);
            resolved.answer.additionals.extend(rest.resolved.answer.additionals);
            next = rest.next;
        }
        Ok(resolved)
    }

    /// Resolves `question` within its zone.
    async fn lookup(self: &Arc<Self>, question: Key) -> Outcome {
        let (_permit, outcome) = {
            let mut lookups = self.lookups.locked();
            let cached = lookups.cache.get(&question, Instant::now());
            if let Some(outcome) =
                cached.filter(|outcome| !cache::is_failure(outcome) || !self.has_recovered(&mut lookups))
            {
                self.cache_hits.increment(1);
                return outcome;
            }
            self.cache_misses.increment(1);
            let permit = self.waiting_queries.try_acquire().map_err(|_| ForwardError::Overload)?;
            (permit, self.join_or_start(&mut lookups, question)?)
        };
        (&mut Finish(outcome).0).await
    }

    /// Returns true, and drops the cached failures, if an upstream has come back since the last call.
    fn has_recovered(&self, lookups: &mut Lookups) -> bool {
        let recoveries = self.routes().recoveries();
        let has_recovered = std::mem::replace(&mut lookups.recoveries, recoveries) != recoveries;
        if has_recovered {
            lookups.cache.clear_failures();
        }
        has_recovered
    }

    fn join_or_start(self: &Arc<Self>, lookups: &mut Lookups, question: Key) -> Result<SharedOutcome, ForwardError> {
        if let Some(outcome) = lookups.in_flight.get(&question) {
            return Ok(outcome.clone());
        }
        let routes = self.routes();
        if routes.zone_of(&question.name).is_none() || !self.has_policy.load(Ordering::Acquire) {
            return Err(ForwardError::NoUpstream);
        }
        // Queries to dead upstreams last until the deadline, and must leave room for other zones.
        let (count, limit) = (lookups.in_flight.len(), self.limits.questions);
        if count >= limit || (count >= limit * 3 / 4 && !routes.is_healthy(&question.name)) {
            return Err(ForwardError::Overload);
        }
        let outcome = Arc::clone(self).ask_and_store(routes, question.clone()).boxed().shared();
        lookups.in_flight.insert(question, outcome.clone());
        Ok(outcome)
    }

    async fn ask_and_store(self: Arc<Self>, routes: Arc<Routes>, question: Key) -> Outcome {
        let (outcome, is_substitute) = failover::ask(&routes, &question).await;
        let mut lookups = self.lookups.locked();
        lookups.in_flight.remove(&question);
        if Arc::ptr_eq(&routes, &self.routes()) && !is_probe_name(&question.name) {
            lookups.cache.insert(&question, &outcome, is_substitute, Instant::now());
        }
        outcome
    }

    /// Tests the upstreams that are in use, follows changes of the host's resolvers and updates the gauges. It never
    /// returns.
    pub async fn run(self: Arc<Self>) {
        loop {
            let is_in_use = self.routes().servers.iter().any(|server| server.is_in_use());
            self.refresh(if is_in_use { self.limits.check_interval } else { self.limits.refresh_interval }).await;
            for server in &self.routes().servers {
                server.start_due_tests();
            }
            self.update_gauges();
            tokio::time::sleep(self.limits.check_interval).await;
        }
    }

    /// Reads the host's configuration, unless a reading began at most `max_age` before this call. Callers that wait
    /// together share a reading.
    pub(super) async fn refresh(&self, max_age: Duration) {
        let called_at = Instant::now();
        let (reader, read_at) = &mut *self.host.lock().await;
        if let Some(read_at) = *read_at {
            if called_at.saturating_duration_since(read_at) <= max_age {
                return;
            }
            tokio::time::sleep(MIN_READ_INTERVAL.saturating_sub(read_at.elapsed())).await;
        }
        let began_at = Instant::now();
        let _call = fairlead_proto::hangs::track("reading the host's resolver settings");
        // The addresses come first, so that no new name server is used without its settings.
        let read = OptionFuture::from(self.config.host_resolvers.map(tokio::task::spawn_blocking));
        let Ok(host_resolvers) = read.await.unwrap_or(Ok(Vec::new())) else { return };
        let policy = match reader {
            Some(reader) => reader.read().await,
            None => Some(Policy::default()),
        };
        let Some(policy) = policy else { return };
        self.update_routes(host_resolvers, policy);
        *read_at = Some(began_at);
        self.has_policy.store(true, Ordering::Release);
    }

    /// Returns a forwarder that finds all of the host's own names, also those that systemd-resolved never sends here.
    pub(crate) async fn for_host_names(self: &Arc<Self>) -> Arc<Self> {
        if self.routes().policy.uses_resolved() { Self::like_host().await } else { Arc::clone(self) }
    }

    /// Returns the cluster domain that the host has been set up with.
    pub(crate) fn cluster_domain(&self) -> Option<Name> {
        self.routes().policy.cluster_domain.clone()
    }

    /// Returns whether `server` is in `--dns-upstream`.
    pub(super) fn is_explicit(&self, server: &NameServer) -> bool {
        let has_zone =
            |zone: &Option<Name>| zone.as_ref().map_or(server.zone.is_root(), |zone| zone.eq_ignore_root(&server.zone));
        self.config.upstreams.iter().any(|upstream| upstream.address == server.address && has_zone(&upstream.zone))
    }

    fn update_routes(&self, mut host_resolvers: Vec<SocketAddr>, mut policy: Policy) {
        policy.routes.retain(|route| self.config.host_resolvers.is_some() && !(self.is_own)(route.address));
        host_resolvers.retain(|address| !(self.is_own)(*address));
        let current = self.routes();
        let routes = current.updated(&self.config.upstreams, &host_resolvers, policy, self.limits);
        if routes.has_same_servers(&current) {
            if routes.policy != current.policy {
                *ignore_poison(self.routes.write()) = Arc::new(routes);
            }
            return;
        }
        let upstreams: Vec<String> =
            routes.servers.iter().map(|server| format!("{}={}", server.zone, server.address)).collect();
        tracing::info!(upstreams = %upstreams.join(","), "using DNS upstreams");
        self.enabled.store(!routes.servers.is_empty(), Ordering::Relaxed);
        *ignore_poison(self.routes.write()) = Arc::new(routes);
        // Other resolvers, such as those of a VPN, can have other answers.
        self.lookups.locked().cache.clear();
    }

    fn update_gauges(&self) {
        let routes = self.routes();
        for (status, label) in [(Status::Up, "up"), (Status::Down, "down"), (Status::Looping, "looping")] {
            let count = routes.servers.iter().filter(|server| server.status() == status).count();
            metrics::gauge!("fairlead_dns_forward_upstreams", "state" => label).set(count as f64);
        }
        let lookups = self.lookups.locked();
        metrics::gauge!("fairlead_dns_cache_entries").set(lookups.cache.entry_count() as f64);
        metrics::gauge!("fairlead_dns_cache_bytes").set(lookups.cache.bytes() as f64);
    }

    pub(super) fn routes(&self) -> Arc<Routes> {
        ignore_poison(self.routes.read()).clone()
    }
}
