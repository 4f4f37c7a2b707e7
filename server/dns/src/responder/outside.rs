//! Answers the queries that need the upstreams.

use super::Responder;
use crate::answer::{Answer, Query};
use crate::barrier::Freshness;
use crate::forward::{self, ForwardError, Resolved};
use crate::inspect::{self, Request};
use crate::message::{self, ExtendedError, Question, ReplyOptions};
use crate::{name, reverse};
use futures::future::join_all;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use std::time::Duration;
use tokio::time::timeout;

/// How long a reply that is ready waits for the upstreams to overrule it. The C library waits 5 s by default.
const OVERRULE_TIME: Duration = Duration::from_secs(4);
/// That time if the client loses nothing without the verdict. It is below the shortest timeout that a host can set.
pub(super) const BRIEF_OVERRULE_TIME: Duration = Duration::from_millis(700);
/// podman 4.3 gives its containers the host's name servers beside its own. musl asks all at once and takes the first
/// answer, so a denial from the cache would beat podman's address for the container.
const PODMAN_HEAD_START: Duration = Duration::from_millis(250);

/// A query that waits for the upstreams.
pub(crate) struct Forward {
    pub(super) question: Box<Question>,
    pub(super) options: ReplyOptions,
    pub(super) action: Action,
}

/// An encoded reply with its response code.
pub(super) type Ready = (ResponseCode, Vec<u8>);

pub(super) enum Action {
    /// Resolve an outside name, to which the cluster's CNAME records lead if there are any.
    Relay(Name, Vec<Record>),
    /// Send the upstreams' answer if it has records, and otherwise the zone's.
    PreferUpstream(Ready),
    /// The name may be one of the host's own short names plus a search domain of the cluster. If so, send NXDOMAIN, which
    /// alone makes every C library try its next domain.
    YieldToHost {
        otherwise: Ready,
        time_limit: Option<Duration>,
    },
    /// The name has one label. Send the Service of that name if it stands for one, and otherwise relay the query.
    ShortName,
    Inspect(Request),
}

impl Forward {
    pub fn question(&self) -> &Question {
        &self.question
    }
}

impl Responder {
    /// Carries out `forward` and returns the reply.
    pub async fn forward(&self, forward: Box<Forward>) -> Vec<u8> {
        let Forward { question, options, action } = *forward;
        if is_podman_name(&question.query.name) {
            tokio::time::sleep(PODMAN_HEAD_START).await;
        }
        let (code, reply) = match action {
            Action::Relay(name, aliases) => return self.relay(&question, name, aliases, options).await,
            Action::PreferUpstream(own) => Box::pin(self.prefer_upstream(&question, options)).await.unwrap_or(own),
            Action::YieldToHost { otherwise, time_limit } => {
                let found =
                    timeout(time_limit.unwrap_or(OVERRULE_TIME), Box::pin(self.is_hosts_name(&question.query.name)));
                // In doubt, an empty answer yields too: the client's own search then finds out.
                match found.await.ok().flatten().unwrap_or(otherwise.0 == ResponseCode::NoError) {
                    true => (ResponseCode::NXDomain, question.error_reply(ResponseCode::NXDomain, options)),
                    false => otherwise,
                }
            }
            Action::ShortName => return Box::pin(self.answer_bare_name(&question, options)).await,
            Action::Inspect(request) => {
                let answers = inspect::wire::encode(&question.query.name, &Box::pin(self.inspect(request)).await);
                let answer = Answer { answers, ..Answer::from_code(ResponseCode::NoError) };
                (answer.code, question.reply(&answer, options))
            }
        };
        self.metrics.count_reply(code);
        reply
    }

    async fn ask_upstreams(&self, question: &Question, name: Name) -> Result<Resolved, ForwardError> {
        let (kind, checking_disabled) = (question.query.kind, question.request.metadata.checking_disabled);
        self.forwarder
            .resolve(&forward::Question { name, kind, dnssec_ok: question.dnssec_ok(), checking_disabled })
            .await
    }

    pub(super) async fn relay(
        &self,
        question: &Question,
        name: Name,
        aliases: Vec<Record>,
        options: ReplyOptions,
    ) -> Vec<u8> {
        let resolved = match self.ask_upstreams(question, name).await {
            Ok(resolved) => resolved,
            Err(ForwardError::Overload) => return self.overloaded(question),
            Err(_) => {
                let options = ReplyOptions { extended_error: Some(ExtendedError::NoReachableAuthority), ..options };
                return self.error(question, ResponseCode::ServFail, options);
            }
        };
        let (mut answer, mut authentic_data) = (resolved.answer, resolved.authentic_data && aliases.is_empty());
        let reentry = {
            let data = self.source.zone().read();
            // NXDOMAIN would deny every name below it too (RFC 8020).
            if answer.code == ResponseCode::NXDomain
                && answer.answers.is_empty()
                && reverse::parse_network(&question.query.name).is_some_and(|network| data.has_names_in(network))
            {
                answer.authority.retain(|record| record.record_type() == RecordType::SOA);
                (answer.code, authentic_data) = (ResponseCode::NoError, false);
            }
            cut_at_cluster_name(&mut answer, &data.zone().apex).filter(|_| question.query.kind != RecordType::CNAME)
        };
        if let Some(name) = reentry {
            let Some(rest) = Box::pin(self.resolve_in_zone(Query { name, ..question.query.clone() })).await else {
                return self.error(question, ResponseCode::ServFail, options);
            };
            answer = Answer { answers: [answer.answers, rest.answers].concat(), ..rest };
            authentic_data = false;
        }
        // The flag describes the first name of the answer (RFC 1035, section 4.1.1).
        let is_authoritative = !aliases.is_empty() && answer.code != ResponseCode::ServFail;
        answer.answers.splice(0..0, aliases);
        self.metrics.count_reply(answer.code);
        question.reply(&answer, ReplyOptions { authentic_data, is_authoritative, ..options })
    }

    async fn prefer_upstream(&self, question: &Question, options: ReplyOptions) -> Option<Ready> {
        let resolved = timeout(OVERRULE_TIME, self.ask_upstreams(question, question.query.name.clone())).await;
        let response = resolved.ok().and_then(Result::ok);
        let mut verdict = response.filter(|resolved| resolved.answer.code != ResponseCode::ServFail);
        if question.query.kind == RecordType::PTR {
            verdict = self.site_names.update(&question.query.name, verdict);
        }
        let resolved = verdict.filter(|resolved| !resolved.answer.answers.is_empty())?;
        let options = ReplyOptions { authentic_data: resolved.authentic_data, extended_error: None, ..options };
        (resolved.answer.code == ResponseCode::NoError)
            .then(|| (resolved.answer.code, question.reply(&resolved.answer, options)))
    }

    /// Returns `None` if the upstreams cannot be reached.
    async fn is_hosts_name(&self, name: &Name) -> Option<bool> {
        let apex = self.source.zone().read().zone().apex.clone();
        let short_names = name::short_names(&apex, name);
        let found = join_all(short_names.iter().map(|short| self.forwarder.search(short, Some(&apex)))).await;
        let is_found = found.iter().flatten().any(|addresses| !addresses.is_empty());
        (is_found || found.iter().all(Option::is_some)).then_some(is_found)
    }

    /// Resolves the cluster name that an outside CNAME points to. Returns `None` if the zone cannot tell.
    pub(super) async fn resolve_in_zone(&self, query: Query) -> Option<Answer> {
        let freshness = self.barrier.wait(self.barrier.enter()).await;
        let data = self.source.zone().read();
        let mut answer = data.is_initialized().then(|| message::answer(&data, &query))?;
        if let Freshness::Stale(age) = freshness {
            answer.forbid_caching();
            return Some(answer).filter(|answer| self.may_serve_stale(age) && answer.code == ResponseCode::NoError);
        }
        Some(answer)
    }
}

/// Returns whether a name is in `dns.podman`, the search domain of podman's networks.
fn is_podman_name(name: &Name) -> bool {
    let mut labels = name.iter().rev();
    ["podman", "dns"]
        .iter()
        .all(|wanted| labels.next().is_some_and(|label| label.eq_ignore_ascii_case(wanted.as_bytes())))
}

/// Removes an upstream's records for cluster names. If its CNAME chain leads into the zone, returns the name there.
fn cut_at_cluster_name(answer: &mut Answer, apex: &Name) -> Option<Name> {
    for section in answer.sections_mut() {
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
