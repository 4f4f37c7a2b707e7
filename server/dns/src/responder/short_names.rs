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
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long the upstreams have to claim the name. musl repeats its query after 2.5 s.
const UPSTREAM_WAIT: Duration = Duration::from_millis(1_500);
const MAX_RIVALS: usize = 1_024;
/// How long after the denial of a bare name a client may still be trying its search domains.
const SEARCH_TIME: Duration = Duration::from_secs(1);

/// Says which Services a bare name may stand for. By default, it stands for none.
#[derive(Clone, Debug, Default)]
pub struct ShortNames {
    namespace: Option<String>,
    /// For each name, the clients that mean a container by it.
    neighbors: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The namespace in those clients' first search domain.
    searched_namespace: String,
    other_search_domains: Vec<Name>,
}

/// Returns the current settings, or `None` if bare names are not to be answered. It may block briefly.
pub type ShortNamesFn = Arc<dyn Fn() -> Option<ShortNames> + Send + Sync>;

impl ShortNames {
    /// A bare name stands for a Service in `namespace`, unless it also exists in one of `other_search_domains`.
    pub fn new(namespace: String, other_search_domains: impl IntoIterator<Item = String>) -> Self {
        let domains = other_search_domains.into_iter().filter_map(|domain| Name::from_ascii(domain).ok());
        Self { namespace: Some(namespace), other_search_domains: domains.collect(), ..Self::default() }
    }

    /// Adds the names of containers, each with the clients on that container's networks. The engine passes such a name on
    /// only while the container is stopped, and it must not lead those clients to the Service in `searched_namespace` then.
    #[must_use]
    pub fn with_neighbors(self, searched_namespace: String, neighbors: BTreeMap<String, BTreeSet<IpAddr>>) -> Self {
        Self { neighbors, searched_namespace, ..self }
    }
}

/// The clients that are looking for a stopped container, with the time at which its bare name was denied.
///
/// Their next query adds a search domain. Only the query before it tells it from one for a Service's full name.
#[derive(Default)]
pub(super) struct NeighborSearches(Mutex<HashMap<(IpAddr, [String; 2]), Instant>>);

impl NeighborSearches {
    fn record(&self, question: &Question, namespace: String) {
        self.0.locked().insert((question.client, [label(question, 0), namespace]), Instant::now());
    }

    pub fn is_continued_by(&self, question: &Question) -> bool {
        let mut searches = self.0.locked();
        searches.retain(|_, denied_at| denied_at.elapsed() < SEARCH_TIME);
        !searches.is_empty() && searches.contains_key(&(question.client, [label(question, 0), label(question, 1)]))
    }
}

fn label(question: &Question, index: usize) -> String {
    String::from_utf8_lossy(question.query.name.iter().nth(index).unwrap_or_default()).to_ascii_lowercase()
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
    /// Returns the reply to a query for a bare name.
    pub(super) async fn answer_bare_name(&self, question: &Question, options: ReplyOptions) -> Vec<u8> {
        let settings = self.short_names.get().and_then(|read| read()).unwrap_or_default();
        let clients = settings.neighbors.get(&label(question, 0));
        let is_neighbor = clients.is_some_and(|clients| clients.contains(&question.client));
        if !is_neighbor && let Some(reply) = self.answer_with_service(&settings, question, options).await {
            return reply;
        }
        let reply = if self.may_forward(&question.query.name, options) {
            self.relay(question, question.query.name.clone(), Vec::new(), options).await
        } else {
            self.error(question, ResponseCode::Refused, options)
        };
        if is_neighbor {
            self.neighbor_searches.record(question, settings.searched_namespace);
        }
        reply
    }

    /// Returns the reply if the bare name stands for a Service.
    async fn answer_with_service(
        &self,
        settings: &ShortNames,
        question: &Question,
        options: ReplyOptions,
    ) -> Option<Vec<u8>> {
        let namespace = settings.namespace.as_ref()?;
        let bare = &question.query.name;
        let zone = self.source.zone().read().zone().clone();
        let target = bare.clone().append_domain(&zone.subdomain(&[namespace, "svc"])).ok()?;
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
