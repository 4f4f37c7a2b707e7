//! One upstream at run time: sends it queries, health checks and loop probes, and keeps its [`Health`].

use super::exchange;
use super::health::{Health, Status};
use super::limits::Limits;
use super::question::{Question, Resolved};
use hickory_proto::rr::{Name, RecordType};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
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
    limits: Limits,
    health: Mutex<Health>,
    loop_found: Notify,
}

impl NameServer {
    pub fn new(zone: Name, address: SocketAddr, limits: Limits) -> Arc<Self> {
        Arc::new(Self { zone, address, limits, health: Mutex::default(), loop_found: Notify::new() })
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn status(&self) -> Status {
        self.health().status()
    }

    /// Records that a client's query needs this upstream, which starts its background tests.
    pub fn record_need(self: &Arc<Self>) {
        self.health().record_need(Instant::now());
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

    async fn exchange(&self, question: &Question) -> Result<Resolved, Failure> {
        let mut request = Request { server: self, sent: Instant::now(), result: "unanswered" };
        let interval = self.limits.retransmit_interval;
        let response = match exchange::over_udp(self.address, question, true, interval).await {
            Ok(response) => response,
            Err(error) => {
                tracing::debug!(upstream = %self.address, %error, "cannot query DNS upstream");
                self.health().record_silence(request.sent);
                return Err(Failure::Unreachable);
            }
        };
        self.record_response();
        let resolved = exchange::complete(self.address, question, response, interval).await;
        request.finish(if resolved.is_some() { "answered" } else { "rejected" });
        resolved.ok_or(Failure::Rejected)
    }

    fn record_response(&self) {
        if self.health().record_response(Instant::now()) {
            tracing::info!(upstream = %self.address, zone = %self.zone, "DNS upstream responds again");
        }
    }

    /// Returns true, and marks the upstream as looping, if `name` is that of its latest probe.
    pub fn recognize_probe(&self, name: &Name) -> bool {
        let mut health = self.health();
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
        if self.health().start_check(now, &self.limits) {
            tokio::spawn(Arc::clone(self).check());
        }
        let probe_name = self.health().start_probe(now, &self.limits, || self.new_probe_name());
        if let Some(name) = probe_name {
            tokio::spawn(Arc::clone(self).probe(name));
        }
    }

    fn new_probe_name(&self) -> Option<Name> {
        let random = format!("{:016x}", rand::random::<u64>());
        self.zone.prepend_label(PROBE_LABEL).ok()?.prepend_label(random.as_str()).ok()
    }

    async fn check(self: Arc<Self>) {
        let responded = self.responds_to(self.zone.clone(), RecordType::NS).await;
        if responded {
            self.record_response();
        }
        if self.health().finish_check(responded) {
            tracing::warn!(upstream = %self.address, zone = %self.zone, "DNS upstream does not respond");
        }
    }

    async fn probe(self: Arc<Self>, name: Name) {
        let responded = self.responds_to(name, RecordType::TXT).await;
        // An upstream that asks several servers at once can respond before its copy of the probe arrives here.
        tokio::time::sleep(self.limits.check_interval).await;
        if self.health().finish_probe(responded) {
            tracing::info!(upstream = %self.address, zone = %self.zone, "DNS forwarding loop has ended");
        }
    }

    async fn responds_to(&self, name: Name, kind: RecordType) -> bool {
        let question = Question::plain(name, kind);
        let response = exchange::over_udp(self.address, &question, true, self.limits.retransmit_interval);
        matches!(tokio::time::timeout(self.limits.deadline, response).await, Ok(Ok(_)))
    }
}

/// Accounts for a client's query to an upstream when it ends, also if it is abandoned.
struct Request<'a> {
    server: &'a NameServer,
    sent: Instant,
    result: &'static str,
}

impl Request<'_> {
    fn finish(&mut self, result: &'static str) {
        self.result = result;
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        metrics::counter!("fairlead_dns_forward_requests_total", "result" => self.result).increment(1);
        // This has no effect if the upstream has responded to this query or to a later one.
        if self.sent.elapsed() >= self.server.limits.failover_delay {
            self.server.health().record_silence(self.sent);
        }
    }
}
