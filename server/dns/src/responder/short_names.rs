//! Answers a query for a bare name, such as `web.`, with the Service of that name.
//!
//! A client whose resolver ignores the search domains asks only for that. Other clients may ask for it before they search,
//! and must not get another address than their search would have found.

use super::Responder;
use crate::answer::{Answer, Query};
use crate::message::{Question, ReplyOptions};
use crate::name;
use fairlead_proto::lock::MutexExt as _;
use futures::future::join_all;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record};
use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::timeout;

/// How long the upstreams have to claim the name. musl repeats its query after 2.5 s.
const UPSTREAM_WAIT: Duration = Duration::from_millis(1_500);
const MAX_RIVALS: usize = 1_024;

/// Says which Services a bare name may stand for.
#[derive(Clone, Debug)]
pub struct ShortNames {
    namespace: String,
    other_search_domains: Vec<Name>,
}

/// Returns the current settings, or `None` if bare names are not to be answered. It may block briefly.
pub type ShortNamesFn = Arc<dyn Fn() -> Option<ShortNames> + Send + Sync>;

impl ShortNames {
    /// A bare name stands for a Service in `namespace`, unless it also exists in one of `other_search_domains`.
    pub fn new(namespace: String, other_search_domains: impl IntoIterator<Item = String>) -> Self {
        let domains = other_search_domains.into_iter().filter_map(|domain| Name::from_ascii(domain).ok());
        Self { namespace, other_search_domains: domains.collect() }
    }
}

/// The names that an upstream has claimed. They do not pass to a Service just because it has stopped answering.
#[derive(Default)]
pub(super) struct Rivals(Mutex<HashSet<Name>>);

impl Rivals {
    /// Returns whether `name` exists, given the upstream's `answer` if there is one.
    fn exists(&self, name: &Name, answer: Option<bool>) -> bool {
        let mut known = self.0.locked();
        match answer {
            Some(true) if known.len() < MAX_RIVALS => drop(known.insert(name.clone())),
            Some(false) => drop(known.remove(name)),
            _ => {}
        }
        answer.unwrap_or_else(|| known.contains(name))
    }
}

impl Responder {
    /// Returns the reply if the bare name stands for a Service.
    pub(super) async fn answer_short_name(&self, question: &Question, options: ReplyOptions) -> Option<Vec<u8>> {
        let settings = self.short_names.get()?()?;
        let bare = &question.query.name;
        let zone = self.source.zone().read().zone().clone();
        let target = bare.clone().append_domain(&zone.subdomain(&[&settings.namespace, "svc"])).ok()?;
        let found = self.find_in_zone(question, &target).await?;

        let searched =
            settings.other_search_domains.iter().filter_map(|domain| bare.clone().append_domain(domain).ok());
        let rivals: Vec<Name> = searched.filter(|name| *name != target).chain([bare.clone()]).collect();
        let exists = async |name: &Name| {
            if name::is_in_zone(&zone.apex, name) {
                return self.find_in_zone(question, name).await.is_some();
            }
            // A top-level domain such as `app` exists too, but has no address.
            let addresses = timeout(UPSTREAM_WAIT, self.forwarder.addresses(name)).await;
            self.short_name_rivals.exists(name, addresses.ok().flatten().map(|addresses| !addresses.is_empty()))
        };
        if join_all(rivals.iter().map(exists)).await.contains(&true) {
            return None;
        }

        let ttl = found.answers.first().map_or(0, |record| record.ttl);
        let mut answers = vec![Record::from_rdata(bare.clone(), ttl, RData::CNAME(CNAME(target)))];
        answers.extend(found.answers);
        // An ExternalName Service leads on to an outside name.
        if let Some(RData::CNAME(CNAME(last))) = answers.last().map(|record| record.data.clone())
            && !name::is_in_zone(&zone.apex, &last)
        {
            return Some(self.relay(question, last, answers, options).await);
        }
        self.metrics.count_reply(found.code);
        Some(question.reply(&Answer { answers, ..found }, options))
    }

    /// Returns the zone's answer for `name`, if that exists.
    async fn find_in_zone(&self, question: &Question, name: &Name) -> Option<Answer> {
        let answer = self.resolve_in_zone(Query { name: name.clone(), ..question.query.clone() }).await?;
        (answer.code == ResponseCode::NoError).then_some(answer)
    }
}
