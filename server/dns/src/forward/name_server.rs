//! One upstream at run time: sends it queries, health checks and loop probes, and keeps its [`Health`].

use super::exchange::Exchange;
use super::health::{Health, Status};
use super::limits::Limits;
use super::order::Liveness;
use super::question::{Question, Resolved};
use crate::host_resolvers::Transport;
use fairlead_proto::lock::MutexExt as _;
use futures::FutureExt as _;
use futures::future::select_ok;
use hickory_proto::rr::{Name, RecordType};
use metrics::Counter;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The second label of a loop probe. It is not a special-use name such as `invalid`, which resolvers do not forward.
const PROBE_LABEL: &str = "fairlead-loop-check";

/// Returns true if `name` is the loop probe of this or another Fairlead process.
pub(super) fn is_probe_name(name: &Name) -> bool {
    name.iter().nth(1).is_some_and(|label| label.eq_ignore_ascii_case(PROBE_LABEL.as_bytes()))
}

/// Why an upstream gave no answer. If several fail, the greatest value is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Failure {
    Unreachable,
    Looping,
    /// It responded with an error or with unusable records.
    Rejected,
}

pub(super) struct NameServer {
    /// The zone that it resolves, which is the root for a default upstream.
    pub zone: Name,
    pub address: SocketAddr,
    pub transport: Transport,
    limits: Limits,
    exchange: Exchange,
    health: Mutex<Health>,
    /// The last client's question that it answered, and how long that took. Tests repeat it, because a name server
    /// without a route to the internet may be silent about all others.
    last_answered: Mutex<Option<(Question, Duration)>>,
    loop_found: Notify,
    answered: Counter,
}

impl NameServer {
    pub fn new(zone: Name, address: SocketAddr, transport: Transport, limits: Limits) -> Arc<Self> {
        let (exchange, (health, last_answered, loop_found)) =
            (Exchange::new(address, transport.clone(), limits), Default::default());
        let answered = request_counter("answered");
        Arc::new(Self { zone, address, transport, limits, exchange, health, last_answered, loop_found, answered })
    }

    pub fn status(&self) -> Status {
        self.health.locked().status()
    }

    pub fn liveness(&self, sent: Instant) -> Liveness {
        self.health.locked().liveness(sent)
    }

    pub fn recoveries(&self) -> u64 {
        self.health.locked().recoveries()
    }

    pub fn is_in_use(&self) -> bool {
        self.health.locked().is_in_use(Instant::now(), &self.limits)
    }

    pub fn was_needed(&self) -> bool {
        self.health.locked().was_needed()
    }

    pub fn has_answered(&self) -> bool {
        self.last_answered.locked().is_some()
    }

    /// Records that a client's query needs this upstream, which starts its background tests.
    pub fn record_need(self: &Arc<Self>) {
        self.health.locked().record_need(Instant::now());
        self.start_due_tests();
    }

    /// Asks a client's question. The caller sets the timeout.
    ///
    /// Dropping the future after the failover delay counts as a failure of the upstream, unless it has responded.
    pub async fn ask(self: &Arc<Self>, question: &Question) -> Result<Resolved, Failure> {
        let loop_found = self.loop_found.notified();
        // The probes of other processes pass through a loop, so that they find it too.
        let avoids_loops = !is_probe_name(&question.name);
        if avoids_loops && self.status() == Status::Looping {
            return Err(Failure::Looping);
        }
        self.record_need();
        // A query that loops comes back and waits for itself, so only the probe can end it early.
        tokio::select! {
            biased;
            () = loop_found, if avoids_loops => Err(Failure::Looping),
            result = self.exchange(question) => result,
        }
    }

    async fn exchange(self: &Arc<Self>, question: &Question) -> Result<Resolved, Failure> {
        let mut request = Request { server: self, sent: Instant::now(), is_answered: None };
        let mut asking = std::pin::pin!(self.exchange.ask(question, true));
        let result = match tokio::time::timeout(self.limits.suspicion_delay, &mut asking).await {
            Ok(result) => result,
            Err(_) => {
                self.health.locked().record_delay(request.sent);
                self.start_due_tests();
                asking.await
            }
        };
        let response = result.map_err(|error| {
            tracing::debug!(upstream = %self.address, error, "cannot query DNS upstream");
            self.health.locked().record_silence(request.sent);
            Failure::Unreachable
        })?;
        self.record_response();
        let resolved = self.exchange.complete(question, response).await;
        request.is_answered = Some(resolved.is_some());
        if resolved.is_some() && !is_probe_name(&question.name) {
            *self.last_answered.locked() = Some((question.clone(), request.sent.elapsed()));
        }
        resolved.ok_or(Failure::Rejected)
    }

    fn record_response(&self) {
        if self.health.locked().record_response(Instant::now()) {
            tracing::info!(upstream = %self.address, zone = %self.zone, "DNS upstream responds again");
        }
    }

    /// Returns true, and marks the upstream as looping, if `name` is that of its latest probe.
    pub fn recognize_probe(&self, name: &Name) -> bool {
        let mut health = self.health.locked();
        if !health.is_probe(name) {
            return false;
        }
        let is_new = health.record_loop();
        drop(health);
        if is_new {
            tracing::error!(
                upstream = %self.address,
                zone = %self.zone,
                "DNS forwarding loop detected: the upstream sends queries back to this process and is skipped; \
                 set --dns-upstream to a resolver that does not forward to Fairlead, or make the upstream forward \
                 only the cluster domain"
            );
            self.loop_found.notify_waiters();
        }
        true
    }

    /// Starts a health check and a loop probe in the background, each if it is due.
    pub fn start_due_tests(self: &Arc<Self>) {
        let now = Instant::now();
        if self.health.locked().start_check(now, &self.limits) {
            tokio::spawn(Arc::clone(self).check());
        }
        let probe_name = self.health.locked().start_probe(now, &self.limits, || self.new_probe_name());
        if let Some(name) = probe_name {
            tokio::spawn(Arc::clone(self).probe(name));
        }
    }

    fn new_probe_name(&self) -> Option<Name> {
        let random = format!("{:016x}", rand::random::<u64>());
        self.zone.prepend_label(PROBE_LABEL).ok()?.prepend_label(random.as_str()).ok()
    }

    async fn check(self: Arc<Self>) {
        let responded = self.responds_to_any(&self.test_questions()).await;
        if responded {
            self.record_response();
        }
        if self.health.locked().finish_check(responded) {
            tracing::warn!(upstream = %self.address, zone = %self.zone, "DNS upstream does not respond");
        }
    }

    async fn probe(self: Arc<Self>, name: Name) {
        let responded = self.responds_to_any(&[Question::plain(name, RecordType::TXT)]).await;
        // An upstream that asks several servers at once can respond before its copy of the probe arrives here.
        tokio::time::sleep(self.limits.check_interval).await;
        if self.health.locked().finish_probe(responded) {
            tracing::info!(upstream = %self.address, zone = %self.zone, "DNS forwarding loop has ended");
        }
    }

    fn test_questions(&self) -> Vec<Question> {
        let last = self.last_answered.locked().clone().map(|(question, _)| question);
        last.into_iter().chain([Question::plain(self.zone.clone(), RecordType::NS)]).collect()
    }

    async fn responds_to_any(&self, questions: &[Question]) -> bool {
        let responses = questions.iter().map(|question| self.exchange.ask(question, true).boxed());
        matches!(tokio::time::timeout(self.limits.timeout, select_ok(responses)).await, Ok(Ok(_)))
    }

    /// Tests whether it resolves a new name in one of `domains`, or beside the last name that it answered. No cache has
    /// such a name, so an upstream that has lost its own uplink fails. The error says why.
    pub async fn test(&self, domains: Vec<Name>, time_limit: Duration) -> Result<(), String> {
        let last = self.last_answered.locked().as_ref().map(|(question, _)| question.name.base_name());
        let label = format!("fairlead-{:016x}", rand::random::<u64>());
        let domains = last.filter(|parent| !parent.is_root()).into_iter().chain(domains);
        let names = domains.filter_map(|domain| domain.prepend_label(label.as_str()).ok());
        let questions: Vec<Question> = names.map(|name| Question::plain(name, RecordType::A)).collect();
        if questions.is_empty() {
            return Err("there is no name to test it with".to_owned());
        }
        let answer = async |question: &Question| {
            let response = self.exchange.ask(question, true).await?;
            self.record_response();
            self.exchange.complete(question, response).await.ok_or_else(|| "it answers with errors".to_owned())
        };
        let answers = select_ok(questions.iter().map(|question| answer(question).boxed()));
        if let Ok(result) = tokio::time::timeout(time_limit, answers).await {
            return result.map(drop);
        }
        let is_slow = self.last_answered.locked().as_ref().is_some_and(|(_, took)| *took > time_limit);
        let is_only_slow = is_slow && self.status() == Status::Up;
        is_only_slow.then_some(()).ok_or_else(|| format!("no answer within {:.1} s", time_limit.as_secs_f64()))
    }
}

fn request_counter(result: &'static str) -> Counter {
    metrics::counter!("fairlead_dns_forward_requests_total", "result" => result)
}

/// Accounts for a client's query to an upstream when it ends, also if it is abandoned.
struct Request<'a> {
    server: &'a NameServer,
    sent: Instant,
    /// Whether the response was usable, if there was one.
    is_answered: Option<bool>,
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        match self.is_answered {
            Some(true) => self.server.answered.increment(1),
            Some(false) => request_counter("rejected").increment(1),
            None => request_counter("unanswered").increment(1),
        }
        // This has no effect if the upstream has responded to this query or to a later one.
        if self.sent.elapsed() >= self.server.limits.failover_delay {
            self.server.health.locked().record_silence(self.sent);
        }
    }
}
