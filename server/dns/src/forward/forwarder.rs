//! The [`Forwarder`]: answers from the cache, shares queries in flight, and follows CNAME chains across zones.
//!
//! A *lookup* resolves a question as far as the upstreams of one zone are responsible. A client's query needs several
//! if its CNAME chain leaves the zone, and all queries for the same question share one.

use super::cache::{self, Cache};
use super::config::{ForwardConfig, Upstream};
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
use futures::future::{BoxFuture, FusedFuture as _, Shared};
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

/// A lookup in flight. It has no task of its own: the queries that wait for it drive it.
type SharedLookup = Shared<BoxFuture<'static, Outcome>>;

/// A query's wait for a lookup. If the query gives up, a task finishes the lookup for the cache.
struct Waiting {
    lookup: SharedLookup,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if self.lookup.is_terminated() {
            return;
        }
        // Without a runtime, nobody is left to use the answer.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(self.lookup.clone());
        }
    }
}

/// Resolves names outside the cluster through upstream name servers.
pub struct Forwarder {
    config: ForwardConfig,
    /// Tells the addresses of this listener.
    is_own: Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>,
    /// The limits before the host's options are applied. [`Routes::limits`] has them afterwards.
    limits: Limits,
    /// Whether `routes` has any upstream. It can be read without the lock.
    enabled: AtomicBool,
    /// Whether the host's policy has been read. Nothing is sent before, because it may demand TLS.
    has_policy: AtomicBool,
    /// Replaced as a whole, so a lookup keeps the routes with which it started.
    routes: RwLock<Arc<Routes>>,
    lookups: Mutex<Lookups>,
    /// A permit for each query that may wait for a lookup.
    waiting_queries: Semaphore,
    cache_hits: Counter,
    cache_misses: Counter,
    /// Locked for the whole of a reading, so that only one runs at a time.
    host: tokio::sync::Mutex<HostReadings>,
}

/// Finished and unfinished lookups. They share a lock so that a question moves from one to the other atomically.
struct Lookups {
    cache: Cache,
    in_flight: KeyMap<SharedLookup>,
    /// [`Routes::recoveries`] when the cached failures were last dropped.
    recoveries: u64,
}

/// The readings of the host's configuration.
struct HostReadings {
    /// Reads how the host uses its name servers. Without it, the defaults apply.
    reader: Option<PolicyReader>,
    /// When the last complete reading began.
    last_began_at: Option<Instant>,
}

impl Forwarder {
    /// Creates a forwarder and reads the host's resolvers, if `config` uses them. It sends nothing yet.
    ///
    /// `is_own` tells the addresses of this listener. Host resolvers at such addresses are
    /// skipped. Explicit upstreams are not.
    #[must_use]
    pub fn new(config: ForwardConfig, is_own: Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>) -> Arc<Self> {
        let forwards = config.host_resolvers.is_some() || !config.upstreams.is_empty();
        let reader = if forwards { Some(PolicyReader::default()) } else { None };
        Self::with_limits(config, is_own, Limits::default(), reader)
    }

    /// Creates a forwarder for a few look-ups of this process, which resolves names as the host did before the set-up.
    pub(crate) async fn like_host() -> Arc<Self> {
        let config = ForwardConfig { upstreams: Vec::new(), host_resolvers: Some(crate::host_resolvers::read) };
        // It has no listener.
        let is_own = Arc::new(|_| false);
        // Its upstreams never count as in use, so they get no health checks and no loop probes.
        let limits = Limits { idle_after: Duration::ZERO, ..Limits::default() };
        let forwarder = Self::with_limits(config, is_own, limits, Some(PolicyReader::with_link_zones()));
        forwarder.refresh(Duration::ZERO).await;
        forwarder
    }

    /// Like [`Self::new`], with other limits and another source of the host's policy.
    pub(super) fn with_limits(
        config: ForwardConfig,
        is_own: Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>,
        limits: Limits,
        reader: Option<PolicyReader>,
    ) -> Arc<Self> {
        let lookups = Lookups {
            cache: Cache::new(limits.cache_entries, limits.cache_bytes),
            in_flight: KeyMap::default(),
            recoveries: 0,
        };
        let forwarder = Self {
            config,
            is_own,
            limits,
            enabled: AtomicBool::new(false),
            has_policy: AtomicBool::new(reader.is_none()),
            routes: RwLock::default(),
            lookups: Mutex::new(lookups),
            waiting_queries: Semaphore::new(limits.waiting_queries),
            cache_hits: metrics::counter!("fairlead_dns_cache_hits_total"),
            cache_misses: metrics::counter!("fairlead_dns_cache_misses_total"),
            host: tokio::sync::Mutex::new(HostReadings { reader, last_began_at: None }),
        };
        // The policy can only be read asynchronously, but `is_enabled` and `serves` must work from the start.
        let host_resolvers = match forwarder.config.host_resolvers {
            Some(read) => read(),
            None => Vec::new(),
        };
        forwarder.update_routes(host_resolvers, Policy::default());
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
            // A reading of any age will do. The future is boxed, because only the first queries need it.
            Box::pin(self.refresh(Duration::MAX)).await;
        }
        if self.recognize_probe(&question.name) {
            return Err(ForwardError::Loop);
        }
        let mut resolved = match self.follow_chain(question).await {
            Ok(resolved) => resolved,
            Err(error) => {
                metrics::counter!("fairlead_dns_forward_failures_total", "reason" => error.label()).increment(1);
                return Err(error);
            }
        };
        // Lookups use lower case, and the client gets its own spelling back.
        for record in &mut resolved.answer.answers {
            if record.name.eq_ignore_root(&question.name) {
                record.name = question.name.clone();
            }
        }
        Ok(resolved)
    }

    /// Returns true, and marks its upstream as looping, if `name` is that of one of this forwarder's loop probes.
    fn recognize_probe(&self, name: &Name) -> bool {
        // This spares ordinary queries the locks.
        if !is_probe_name(name) {
            return false;
        }
        self.routes().servers.iter().any(|server| server.recognize_probe(name))
    }

    /// Looks up the question, and then each name at which its CNAME chain enters another zone.
    async fn follow_chain(self: &Arc<Self>, question: &Question) -> Result<Resolved, ForwardError> {
        let Segment { mut resolved, mut next } = self.lookup(Key::new(question, &question.name)).await?;
        let mut zone_changes = 0;
        while let Some(name) = next {
            // A chain that leads to a name without an upstream ends there.
            if !self.serves(&name) {
                break;
            }
            zone_changes += 1;
            if zone_changes > MAX_ZONE_CHANGES {
                return Ok(Resolved::from_code(ResponseCode::ServFail));
            }
            let rest = self.lookup(Key::new(question, &name)).await?;
            // A failure anywhere in the chain is a failure of the whole question.
            if rest.resolved.answer.code == ResponseCode::ServFail {
                return Ok(rest.resolved);
            }
            resolved.append(rest.resolved);
            next = rest.next;
        }
        Ok(resolved)
    }

    /// Resolves `question` within its zone.
    async fn lookup(self: &Arc<Self>, question: Key) -> Outcome {
        // The permit is held during the wait, and the lock is not.
        let _permit;
        let lookup = {
            let mut lookups = self.lookups.locked();
            if let Some(outcome) = self.cached(&mut lookups, &question) {
                self.cache_hits.increment(1);
                return outcome;
            }
            self.cache_misses.increment(1);
            _permit = self.waiting_queries.try_acquire().map_err(|_| ForwardError::Overload)?;
            self.join_or_start(&mut lookups, question)?
        };
        let mut waiting = Waiting { lookup };
        (&mut waiting.lookup).await
    }

    /// Returns the cached outcome, unless it is a failure and an upstream has come back since the last such check.
    fn cached(&self, lookups: &mut Lookups, question: &Key) -> Option<Outcome> {
        let outcome = lookups.cache.get(question, Instant::now())?;
        if !cache::is_failure(&outcome) {
            return Some(outcome);
        }
        let recoveries = self.routes().recoveries();
        if recoveries == lookups.recoveries {
            return Some(outcome);
        }
        lookups.recoveries = recoveries;
        lookups.cache.clear_failures();
        None
    }

    /// Returns the lookup of `question` that is in flight, or a new one. That runs when it is first polled.
    fn join_or_start(self: &Arc<Self>, lookups: &mut Lookups, question: Key) -> Result<SharedLookup, ForwardError> {
        if let Some(lookup) = lookups.in_flight.get(&question) {
            return Ok(lookup.clone());
        }
        let routes = self.routes();
        if routes.zone_of(&question.name).is_none() || !self.has_policy.load(Ordering::Acquire) {
            return Err(ForwardError::NoUpstream);
        }
        let in_flight = lookups.in_flight.len();
        if in_flight >= self.limits.questions {
            return Err(ForwardError::Overload);
        }
        // Queries to dead upstreams last until the deadline, and must leave room for other zones.
        let is_nearly_full = in_flight >= self.limits.questions * 3 / 4;
        if is_nearly_full && !routes.is_healthy(&question.name) {
            return Err(ForwardError::Overload);
        }
        let asking = Arc::clone(self).ask_and_store(routes, question.clone());
        let lookup = asking.boxed().shared();
        lookups.in_flight.insert(question, lookup.clone());
        Ok(lookup)
    }

    /// Asks the upstreams, and moves the question from the lookups in flight to the cache.
    async fn ask_and_store(self: Arc<Self>, routes: Arc<Routes>, question: Key) -> Outcome {
        let reply = failover::ask(&routes, &question).await;
        let mut lookups = self.lookups.locked();
        lookups.in_flight.remove(&question);
        // The answer of an upstream that has been replaced must not enter the cache of its successor. And another
        // process's loop probe has a random name, which nobody asks for again.
        let are_routes_current = Arc::ptr_eq(&routes, &self.routes());
        if are_routes_current && !is_probe_name(&question.name) {
            lookups.cache.insert(&question, &reply.outcome, reply.origin, Instant::now());
        }
        reply.outcome
    }

    /// Tests the upstreams that are in use, follows changes of the host's resolvers and updates the gauges. It never
    /// returns.
    pub async fn run(self: Arc<Self>) {
        loop {
            let is_in_use = self.routes().servers.iter().any(|server| server.is_in_use());
            let max_age = if is_in_use { self.limits.check_interval } else { self.limits.refresh_interval };
            self.refresh(max_age).await;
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
        let mut host = self.host.lock().await;
        if let Some(last_began_at) = host.last_began_at {
            // A reading that began while this call waited for the lock has the age zero.
            let age = called_at.saturating_duration_since(last_began_at);
            if age <= max_age {
                return;
            }
            let pause = MIN_READ_INTERVAL.saturating_sub(last_began_at.elapsed());
            tokio::time::sleep(pause).await;
        }
        let began_at = Instant::now();
        let _call = fairlead_proto::hangs::track("reading the host's resolver settings");

        // The addresses come first, so that no new name server is used without its settings.
        let mut host_resolvers = Vec::new();
        if let Some(read) = self.config.host_resolvers {
            // This fails if the runtime is shutting down, or after a panic, which the panic hook reports.
            let Ok(addresses) = tokio::task::spawn_blocking(read).await else { return };
            host_resolvers = addresses;
        }
        let mut policy = Policy::default();
        if let Some(reader) = &mut host.reader {
            // There is none if the runtime is shutting down.
            let Some(current) = reader.read().await else { return };
            policy = current;
        }

        self.update_routes(host_resolvers, policy);
        host.last_began_at = Some(began_at);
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
        let is_server = |upstream: &Upstream| {
            let has_same_zone = match &upstream.zone {
                Some(zone) => zone.eq_ignore_root(&server.zone),
                None => server.zone.is_root(),
            };
            has_same_zone && upstream.address == server.address
        };
        self.config.upstreams.iter().any(is_server)
    }

    /// Replaces the routes, if the host's settings have changed them.
    fn update_routes(&self, mut host_resolvers: Vec<SocketAddr>, mut policy: Policy) {
        // The policy's routes lead to name servers of the host, so they are used only if those are.
        if self.config.host_resolvers.is_none() {
            policy.routes.clear();
        }
        // Forwarding to this listener would be a loop.
        policy.routes.retain(|route| !(self.is_own)(route.address));
        host_resolvers.retain(|address| !(self.is_own)(*address));

        let current = self.routes();
        let routes = current.updated(&self.config.upstreams, &host_resolvers, policy, self.limits);
        if routes.has_same_servers(&current) {
            // The cached answers stay valid.
            if routes.policy != current.policy {
                self.set_routes(routes);
            }
            return;
        }

        let mut upstreams = Vec::new();
        for server in &routes.servers {
            upstreams.push(format!("{}={}", server.zone, server.address));
        }
        tracing::info!(upstreams = %upstreams.join(","), "using DNS upstreams");
        self.enabled.store(!routes.servers.is_empty(), Ordering::Relaxed);
        self.set_routes(routes);
        // Other resolvers, such as those of a VPN, can have other answers.
        self.lookups.locked().cache.clear();
    }

    fn update_gauges(&self) {
        let routes = self.routes();
        for status in Status::ALL {
            let count = routes.servers.iter().filter(|server| server.status() == status).count();
            metrics::gauge!("fairlead_dns_forward_upstreams", "state" => status.label()).set(count as f64);
        }
        let lookups = self.lookups.locked();
        metrics::gauge!("fairlead_dns_cache_entries").set(lookups.cache.entry_count() as f64);
        metrics::gauge!("fairlead_dns_cache_bytes").set(lookups.cache.bytes() as f64);
    }

    /// Returns the current routes.
    pub(super) fn routes(&self) -> Arc<Routes> {
        ignore_poison(self.routes.read()).clone()
    }

    fn set_routes(&self, routes: Routes) {
        *ignore_poison(self.routes.write()) = Arc::new(routes);
    }
}
