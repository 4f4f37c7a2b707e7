//! One upstream at run time: sends it queries, health checks and loop probes, and keeps its [`Health`].

use super::exchange::Exchange;
use super::health::{Health, Status};
use super::limits::Limits;
use super::order::Liveness;
use super::question::{Question, Resolved};
use super::wire::Format;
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
    let Some(second_label) = name.iter().nth(1) else { return false };
    second_label.eq_ignore_ascii_case(PROBE_LABEL.as_bytes())
}

/// Why an upstream gave no answer. If several fail, the greatest value is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Failure {
    Unreachable,
    Looping,
    /// It responded with an error or with unusable records.
    Rejected,
}

/// An upstream for one zone. An address that serves several zones has one of these for each.
pub(super) struct NameServer {
    /// The zone that it resolves, which is the root for a default upstream.
    pub zone: Name,
    pub address: SocketAddr,
    pub transport: Transport,
    limits: Limits,
    exchange: Exchange,
    health: Mutex<Health>,
    /// The last client's question that it answered. Tests repeat it, because a name server without a route to the
    /// internet may be silent about all others.
    last_answered: Mutex<Option<AnsweredQuestion>>,
    /// Ends the queries in flight when a loop is found.
    loop_found: Notify,
    /// The counter of answered requests, kept so that the usual case need not look it up.
    answered: Counter,
}

struct AnsweredQuestion {
    question: Question,
    took: Duration,
}

impl NameServer {
    pub fn new(zone: Name, address: SocketAddr, transport: Transport, limits: Limits) -> Arc<Self> {
        let exchange = Exchange::new(address, transport.clone(), limits);
        Arc::new(Self {
            zone,
            address,
            transport,
            limits,
            exchange,
            health: Mutex::default(),
            last_answered: Mutex::default(),
            loop_found: Notify::new(),
            answered: request_counter("answered"),
        })
    }

    pub fn status(&self) -> Status {
        self.health.locked().status()
    }

    /// Returns what is known about it, for a query that was `sent` and is unanswered.
    pub fn liveness(&self, sent: Instant) -> Liveness {
        self.health.locked().liveness(sent)
    }

    /// Returns how often it has gone from down to up.
    pub fn recoveries(&self) -> u64 {
        self.health.locked().recoveries()
    }

    /// Returns whether a client's query has needed it recently.
    pub fn is_in_use(&self) -> bool {
        self.health.locked().is_in_use(Instant::now(), &self.limits)
    }

    /// Returns whether a client's query has ever needed it.
    pub fn was_needed(&self) -> bool {
        self.health.locked().was_needed()
    }

    /// Returns whether it has ever answered a client's query.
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
        // This comes before the look at the status, so that a loop that is found in between is not missed.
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
            result = self.ask_and_record(question) => result,
        }
    }

    /// Asks a client's question, and records what that shows about the upstream.
    async fn ask_and_record(self: &Arc<Self>, question: &Question) -> Result<Resolved, Failure> {
        let mut request = Request { server: self, sent: Instant::now(), result: RequestResult::Unanswered };
        let mut asking = std::pin::pin!(self.exchange.ask(question, Format::Edns));
        let result = match tokio::time::timeout(self.limits.suspicion_delay, &mut asking).await {
            Ok(result) => result,
            Err(_) => {
                // The query goes on, while a health check shows whether the upstream is down or only the name is slow.
                self.health.locked().record_delay(request.sent);
                self.start_due_tests();
                asking.await
            }
        };
        let response = match result {
            Ok(response) => response,
            Err(error) => {
                tracing::debug!(upstream = %self.address, error, "cannot query DNS upstream");
                self.health.locked().record_silence(request.sent);
                return Err(Failure::Unreachable);
            }
        };
        // Even an error shows that it is up.
        self.record_response();

        let Some(resolved) = self.exchange.complete(question, response).await else {
            request.result = RequestResult::Rejected;
            return Err(Failure::Rejected);
        };
        request.result = RequestResult::Answered;
        if !is_probe_name(&question.name) {
            let answered = AnsweredQuestion { question: question.clone(), took: request.sent.elapsed() };
            *self.last_answered.locked() = Some(answered);
        }
        Ok(resolved)
    }

    fn record_response(&self) {
        let ends_outage = self.health.locked().record_response(Instant::now());
        if ends_outage {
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
        let is_check_due = self.health.locked().start_check(now, &self.limits);
        if is_check_due {
            tokio::spawn(Arc::clone(self).check());
        }
        let probe_name = self.health.locked().start_probe(now, &self.limits, || self.new_probe_name());
        if let Some(name) = probe_name {
            tokio::spawn(Arc::clone(self).probe(name));
        }
    }

    /// Returns `RANDOM.fairlead-loop-check.ZONE`, or `None` if that is too long for a name.
    fn new_probe_name(&self) -> Option<Name> {
        let random = format!("{:016x}", rand::random::<u64>());
        let parent = self.zone.prepend_label(PROBE_LABEL).ok()?;
        parent.prepend_label(random.as_str()).ok()
    }

    /// Runs a health check.
    async fn check(self: Arc<Self>) {
        let responded = self.responds_to_any(&self.check_questions()).await;
        if responded {
            self.record_response();
        }
        let confirms_outage = self.health.locked().finish_check(responded);
        if confirms_outage {
            tracing::warn!(upstream = %self.address, zone = %self.zone, "DNS upstream does not respond");
        }
    }

    /// Runs a loop probe. If it comes back, that is noticed in [`Self::recognize_probe`].
    async fn probe(self: Arc<Self>, name: Name) {
        let question = Question::plain(name, RecordType::TXT);
        let responded = self.responds_to_any(&[question]).await;
        // An upstream that asks several servers at once can respond before its copy of the probe arrives here.
        tokio::time::sleep(self.limits.check_interval).await;
        let has_loop_ended = self.health.locked().finish_probe(responded);
        if has_loop_ended {
            tracing::info!(upstream = %self.address, zone = %self.zone, "DNS forwarding loop has ended");
        }
    }

    /// Returns the questions of a health check: the last one that it answered, and one about its zone.
    fn check_questions(&self) -> Vec<Question> {
        let mut questions = Vec::new();
        if let Some(last) = self.last_answered.locked().as_ref() {
            questions.push(last.question.clone());
        }
        questions.push(Question::plain(self.zone.clone(), RecordType::NS));
        questions
    }

    /// Asks all `questions` at once, and returns whether any response arrives within the timeout.
    async fn responds_to_any(&self, questions: &[Question]) -> bool {
        let asking = questions.iter().map(|question| self.exchange.ask(question, Format::Edns).boxed());
        let first_response = tokio::time::timeout(self.limits.timeout, select_ok(asking)).await;
        matches!(first_response, Ok(Ok(_)))
    }

    /// Tests whether it resolves a new name in one of `domains`, or beside the last name that it answered. No cache has
    /// such a name, so an upstream that has lost its own uplink fails. The error says why.
    pub async fn test(&self, domains: Vec<Name>, time_limit: Duration) -> Result<(), String> {
        let questions = self.uncached_questions(domains);
        if questions.is_empty() {
            return Err("there is no name to test it with".to_owned());
        }
        let asking = questions.iter().map(|question| self.test_with(question).boxed());
        match tokio::time::timeout(time_limit, select_ok(asking)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(reason)) => Err(reason),
            // An upstream that is up, and that clients also had to wait longer for, is only slow.
            Err(_) if self.last_took_longer_than(time_limit) && self.status() == Status::Up => Ok(()),
            Err(_) => Err(format!("no answer within {:.1} s", time_limit.as_secs_f64())),
        }
    }

    /// Returns questions about a random name beside the last one that it answered, and in each of `domains`.
    fn uncached_questions(&self, mut domains: Vec<Name>) -> Vec<Question> {
        if let Some(last) = self.last_answered.locked().as_ref() {
            let parent = last.question.name.base_name();
            if !parent.is_root() {
                domains.insert(0, parent);
            }
        }
        let label = format!("fairlead-{:016x}", rand::random::<u64>());
        let mut questions = Vec::new();
        for domain in domains {
            // A domain may be too long for another label.
            if let Ok(name) = domain.prepend_label(label.as_str()) {
                questions.push(Question::plain(name, RecordType::A));
            }
        }
        questions
    }

    /// Succeeds if it answers `question`, which includes denying the name.
    async fn test_with(&self, question: &Question) -> Result<(), String> {
        let response = self.exchange.ask(question, Format::Edns).await?;
        self.record_response();
        match self.exchange.complete(question, response).await {
            Some(_) => Ok(()),
            None => Err("it answers with errors".to_owned()),
        }
    }

    fn last_took_longer_than(&self, limit: Duration) -> bool {
        let last = self.last_answered.locked();
        last.as_ref().is_some_and(|last| last.took > limit)
    }
}

fn request_counter(result: &'static str) -> Counter {
    metrics::counter!("fairlead_dns_forward_requests_total", "result" => result)
}

/// Accounts for a client's query to an upstream when it ends, also if it is abandoned.
struct Request<'a> {
    server: &'a NameServer,
    sent: Instant,
    result: RequestResult,
}

/// How far a [`Request`] has got.
#[derive(Clone, Copy)]
enum RequestResult {
    /// There is no final response.
    Unanswered,
    /// The response is not usable.
    Rejected,
    Answered,
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        match self.result {
            RequestResult::Answered => self.server.answered.increment(1),
            RequestResult::Rejected => request_counter("rejected").increment(1),
            RequestResult::Unanswered => request_counter("unanswered").increment(1),
        }
        // A query that is abandoned sooner, because another upstream was faster, says nothing about this one.
        if self.sent.elapsed() >= self.server.limits.failover_delay {
            // This has no effect if the upstream has responded to this query or to a later one.
            self.server.health.locked().record_silence(self.sent);
        }
    }
}
