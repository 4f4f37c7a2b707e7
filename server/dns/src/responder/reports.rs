//! Answers the requests of [`crate::inspect`].

use super::Responder;
use crate::inspect::{Report, Request, WORK_TIME};
use futures::StreamExt as _;
use hickory_proto::rr::Name;
use rand::seq::SliceRandom as _;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;
use tokio::time::Instant;

/// The only name with an address that is not a Service's or a pod's, relative to the zone.
const NAME_SERVER: &str = "ns.dns";
/// Maximum number of names that one request looks up, and that all nodes together look up for a sample.
const MAX_NAMES: usize = 2_000;
/// A sample has at least this many names, however large the cluster is.
const MIN_SAMPLE: usize = 8;
const CONCURRENT_LOOKUPS: usize = 32;
/// Maximum number of hidden names in a report, and of addresses for each.
const MAX_HIDDEN: usize = 32;
const MAX_ADDRESSES: usize = 4;
/// A request for hidden names gets the result of an equal one that ended this recently, unless the Services differ.
const REUSE_TIME: Duration = Duration::from_millis(1_500);

/// The last request for hidden names with a hash of the Services' names, when it ended, and its result.
pub(super) type LastSearch = tokio::sync::Mutex<Option<((Request, u64), Instant, Report)>>;

impl Responder {
    pub(super) async fn inspect(&self, request: Request) -> Report {
        let (namespace, is_sample) = match &request {
            Request::Hidden(namespace) => (namespace, false),
            Request::HiddenSample(namespace) => (namespace, true),
            Request::List | Request::Test => {
                let upstreams = self.forwarder.describe((request == Request::Test).then_some(WORK_TIME)).await;
                return Report { upstreams, ..Report::default() };
            }
        };
        // One search at a time, because each may send thousands of queries.
        let deadline = Instant::now() + WORK_TIME;
        let Ok(mut last) = tokio::time::timeout_at(deadline, self.last_search.lock()).await else {
            return Report { left_out: self.source.zone().read().service_names().count(), ..Report::default() };
        };
        let mut hasher = DefaultHasher::new();
        self.source.zone().read().service_names().for_each(|name| name.hash(&mut hasher));
        let key = (request.clone(), hasher.finish());
        if let Some((.., report)) = last.as_ref().filter(|(known, at, _)| *known == key && at.elapsed() < REUSE_TIME) {
            return report.clone();
        }
        let report = self.find_hidden_names(namespace, is_sample, deadline).await;
        last.insert((key, Instant::now(), report)).2.clone()
    }

    async fn find_hidden_names(&self, namespace: &str, is_sample: bool, deadline: Instant) -> Report {
        let (apex, mut names, nodes) = {
            let data = self.source.zone().read();
            let short = data.service_names().filter_map(|name| name.strip_suffix(namespace)?.strip_suffix('.'));
            let names: Vec<String> =
                short.chain(data.service_names()).chain([NAME_SERVER]).map(str::to_owned).collect();
            (data.zone().apex.clone(), names, data.node_count())
        };
        let mut report = Report { left_out: names.len(), ..Report::default() };
        names.shuffle(&mut rand::rng());
        names.sort_by_key(|name| name.contains('.'));
        names.truncate(if is_sample { MIN_SAMPLE.max(MAX_NAMES / nodes.max(1)) } else { MAX_NAMES });
        let (apex, forwarder) = (&apex, &self.forwarder.for_host_names().await);
        let search = |text: String| async move {
            let Ok(name) = Name::from_ascii(&text) else { return (text, Vec::new()) };
            (text, forwarder.search(&name, Some(apex)).await.unwrap_or_default())
        };
        let mut results = futures::stream::iter(names).map(search).buffer_unordered(CONCURRENT_LOOKUPS);
        while report.hidden.len() < MAX_HIDDEN
            && let Ok(Some((name, mut addresses))) = tokio::time::timeout_at(deadline, results.next()).await
        {
            report.left_out -= 1;
            addresses.truncate(MAX_ADDRESSES);
            report.hidden.extend((!addresses.is_empty()).then_some((name, addresses)));
        }
        report.hidden.sort_unstable();
        report.sample_service = self.choose_sample(namespace, &report);
        report
    }

    /// Returns the short name of a Service in `namespace` that has a ClusterIP, and is not among the hidden names.
    fn choose_sample(&self, namespace: &str, report: &Report) -> Option<String> {
        let data = self.source.zone().read();
        let has_cluster_ip = |name: &&str| data.service(name).is_some_and(|(_, found)| !found.cluster_ips().is_empty());
        let is_hidden = |short: &str| report.hidden.iter().any(|(name, _)| name == short);
        let names = data.service_names().filter(has_cluster_ip);
        let short_names = names.filter_map(|name| name.strip_suffix(namespace)?.strip_suffix('.'));
        short_names.filter(|short| !is_hidden(short)).min().map(str::to_owned)
    }
}
