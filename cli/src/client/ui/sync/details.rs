//! Runs the queries that only open pages need: ejections, test connections, drift, the checks of each server,
//! history, exposure and DNS.
//!
//! A query that fails leaves no result, so that the page does not show an old one.

use super::Link;
use crate::client::diagnosis::check::{cluster, cluster_facts, node_facts};
use crate::client::diagnosis::exposure::{self, is_exposed};
use crate::client::diagnosis::findings::Finding;
use crate::client::diagnosis::why::check_name_resolution;
use crate::client::model::services::has_rules;
use crate::client::model::{Details, Inspection, Model, Resolution, ServerChecks};
use crate::client::revisions::{describe_revisions, split_baseline};
use crate::client::ui::route::Page;
use crate::client::ui::shared::now_ms;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{
    DataplaneRequest, ExposureQuery, Kind, NodeDataplane, ResolveQuery, RevisionsRequest, Service,
};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The time between two queries for ejections, which agents answer from memory.
const EJECTIONS_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two of the other queries, unless their input changes.
const QUERY_INTERVAL: Duration = Duration::from_secs(10);
/// Agents read their whole rule set for an inspection, so the pause after one is this multiple of its duration.
const INSPECTION_PAUSE_FACTOR: u32 = 20;
/// The longest such pause.
const MAX_INSPECTION_PAUSE: Duration = Duration::from_secs(60);
/// The minimum time between two look-ups of a Service's name, or two tests of its paths, on every node.
const MIN_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two tests of whether a query is due.
const MIN_IDLE_TIME: Duration = Duration::from_millis(20);
/// Number of revisions in the history of a Service.
const HISTORY_LENGTH: u32 = 20;

impl Link<'_> {
    /// Keeps [`Details`] current for the open pages. Most of them need a cluster-wide role.
    pub(super) async fn poll_details(&self, has_cluster_role: bool) -> Infallible {
        let any_page = |_: &Page| true;
        let shows_checks = |page: &Page| matches!(page, Page::Overview | Page::Node(_));
        let ejections = self.poll(any_page, |_| Some(()), Self::query_agents, |details| details.agents = None);
        let inspections = self.poll(any_page, inspection_input, Self::inspect, |details| details.inspection = None);
        let checks =
            self.poll(shows_checks, member_states, Self::check_servers, |details| details.server_checks = None);
        let lookups = self.poll_services(lookup_input, Self::resolve_name, MIN_LOOKUP_INTERVAL);
        let exposures = self.poll_services(lookup_input, Self::judge_exposure, MIN_LOOKUP_INTERVAL);
        let samples = self.poll(any_page, sample_input, Self::test_sample, |details| details.sample = None);
        let tests = self.poll_services(test_input, Self::test_service, MIN_LOOKUP_INTERVAL);
        tokio::select! {
            never = samples, if has_cluster_role => never,
            never = tests, if has_cluster_role => never,
            never = self.poll_services(history_input, Self::fetch_history, Duration::ZERO) => never,
            never = lookups, if has_cluster_role => never,
            never = exposures, if has_cluster_role => never,
            never = ejections, if has_cluster_role => never,
            never = inspections, if has_cluster_role => never,
            never = checks, if has_cluster_role => never,
        }
    }

    /// Runs `query` while a page needs it and `input` is known: again after the pause that it returns, or after a fifth
    /// of that if `input` has changed.
    async fn poll<I: PartialEq>(
        &self,
        is_needed: impl Fn(&Page) -> bool,
        input: impl Fn(&Model) -> Option<I>,
        query: impl AsyncFn(&Self) -> Duration,
        clear: impl Fn(&mut Details),
    ) -> Infallible {
        let mut last_run: Option<(I, Instant, Duration)> = None;
        loop {
            let is_due = |current: &I| {
                last_run.as_ref().is_none_or(|(seen, time, pause)| {
                    time.elapsed() >= if seen == current { *pause } else { *pause / 5 }
                })
            };
            let due_input = input(&self.shared.model()).filter(is_due);
            if !self.shared.open_pages().iter().any(&is_needed) {
                last_run = None;
                clear(&mut self.shared.model().details);
            } else if let Some(current) = due_input {
                let pause = query(self).await;
                last_run = Some((current, Instant::now(), pause));
            }
            self.idle().await;
        }
    }

    /// Runs `query` for the Service of each open page: periodically, and at most every `min_interval` while `input`
    /// changes. It waits while `input` is `None`.
    async fn poll_services<I: PartialEq>(
        &self,
        input: impl Fn(&Model, &str, &str) -> Option<I>,
        query: impl AsyncFn(&Self, &str, &str),
        min_interval: Duration,
    ) -> Infallible {
        let mut last_runs: BTreeMap<Page, (I, Instant)> = BTreeMap::new();
        loop {
            let pages = self.shared.open_pages();
            last_runs.retain(|page, _| pages.contains(page));
            self.shared.model().details.histories.retain(|page, _| pages.contains(page));
            self.shared.model().details.resolutions.retain(|page, _| pages.contains(page));
            self.shared.model().details.exposures.retain(|page, _| pages.contains(page));
            self.shared.model().details.service_tests.retain(|page, _| pages.contains(page));
            for page in &pages {
                let Page::Service(namespace, name) = page else { continue };
                let Some(current) = input(&self.shared.model(), namespace, name) else { continue };
                let is_due = |(seen, time): &(I, Instant)| {
                    time.elapsed() >= if *seen == current { QUERY_INTERVAL } else { min_interval }
                };
                if last_runs.get(page).is_none_or(is_due) {
                    query(self, namespace, name).await;
                    last_runs.insert(page.clone(), (current, Instant::now()));
                }
            }
            self.idle().await;
        }
    }

    /// Waits until the model changes or a page is opened. Confirmations change the model twice a second.
    pub(super) async fn idle(&self) {
        let mut changes = self.shared.subscribe();
        sleep(MIN_IDLE_TIME).await;
        let _ = timeout(EJECTIONS_INTERVAL, changes.changed()).await;
    }

    async fn query_agents(&self) -> Duration {
        // A node that joins during the query must not count as disconnected.
        let known: Vec<String> =
            self.shared.model().status.iter().flat_map(|status| &status.nodes).map(|node| node.name.clone()).collect();
        let request = DataplaneRequest { only_ejections: true, ..DataplaneRequest::default() };
        let response = self.server.dataplane(request).await;
        self.shared.update(|model| match response {
            Ok(response) => model.set_agents(known, response.nodes),
            Err(_) => model.details.agents = None,
        });
        EJECTIONS_INTERVAL
    }

    async fn inspect(&self) -> Duration {
        let (time, started) = (now_ms(), Instant::now());
        let result = node_facts::inspect(&self.server, false).await;
        let inspection = result.ok().map(|(nodes, expected)| Inspection { time, nodes: by_node(nodes), expected });
        let pause = inspection_pause(&self.shared.model().details, inspection.as_ref(), started.elapsed());
        self.shared.update(|model| model.details.inspection = inspection);
        pause
    }

    async fn test_sample(&self) -> Duration {
        let tests = node_facts::test_paths(&self.server, None).await;
        self.shared.update(|model| model.set_sample(tests));
        if self.shared.model().details.is_sample_kept { MIN_LOOKUP_INTERVAL } else { QUERY_INTERVAL }
    }

    async fn test_service(&self, namespace: &str, name: &str) {
        let page = Page::service(namespace, name);
        let has_rules = self.shared.model().objects.service(namespace, name).is_some_and(has_rules);
        if has_rules {
            let tests = node_facts::test_paths(&self.server, Some(format!("{namespace}/{name}"))).await;
            self.shared.update(|model| drop(model.details.service_tests.insert(page, Arc::new(tests))));
        } else {
            self.shared.model().details.service_tests.remove(&page);
        }
    }

    async fn check_servers(&self) -> Duration {
        let (time, status) = (now_ms(), self.shared.model().status.clone().unwrap_or_default());
        let private: Vec<Service> =
            self.shared.model().services().filter(|it| exposure::has_only_private_addresses(it)).cloned().collect();
        let nodes = status.nodes.clone();
        let (facts, exposure) = tokio::join!(
            cluster_facts::collect(self.global, &self.server, status),
            node_facts::check_exposure(&self.server, &private, &nodes)
        );
        let checks = facts.ok().map(|facts| ServerChecks {
            time,
            sections: cluster::evaluate_queries(&facts).into_iter().chain(exposure).collect(),
            warnings: facts.warnings,
        });
        self.shared.update(|model| model.details.server_checks = checks);
        QUERY_INTERVAL
    }

    async fn fetch_history(&self, namespace: &str, name: &str) {
        let key = Some(Key::new(Kind::Service, namespace, name).to_wire());
        let response = self.server.revisions(RevisionsRequest { key, limit: HISTORY_LENGTH + 1 }).await;
        let history = response.map_err(|failure| failure.text()).map(|response| {
            let (baseline, revisions) = split_baseline(&response, HISTORY_LENGTH);
            describe_revisions(baseline, revisions).into_iter().rev().collect()
        });
        self.shared.update(|model| drop(model.details.histories.insert(Page::service(namespace, name), history)));
    }

    async fn judge_exposure(&self, namespace: &str, name: &str) {
        let page = Page::service(namespace, name);
        let facts = self.shared.model().service_facts(namespace, name);
        let Some(facts) = facts.filter(|facts| facts.service.as_ref().is_some_and(is_exposed)) else {
            self.shared.model().details.exposures.remove(&page);
            return;
        };
        let request = exposure::request(ExposureQuery { services: vec![facts.path()], ..ExposureQuery::default() });
        let judged = node_facts::judge_exposure(&self.server, request, &facts.nodes).await;
        self.shared.update(|model| drop(model.details.exposures.insert(page, judged)));
    }

    async fn resolve_name(&self, namespace: &str, name: &str) {
        let page = Page::service(namespace, name);
        let agents = self.shared.model().responding_agents();
        let facts = self.shared.model().service_facts(namespace, name);
        let Some(mut facts) = facts else {
            self.shared.model().details.resolutions.remove(&page);
            return;
        };
        let query = ResolveQuery { namespace: namespace.to_owned(), name: name.to_owned(), ..ResolveQuery::default() };
        let findings =
            match self.server.dataplane(DataplaneRequest { resolve: Some(query), ..Default::default() }).await {
                Ok(response) => {
                    facts.responses = response.nodes.into_iter().filter_map(|it| Some((it.node, it.answer?))).collect();
                    let model = self.shared.model();
                    facts.later_endpoints =
                        model.objects.namespaces.get(namespace).and_then(|it| it.endpoints.get(name).cloned());
                    check_name_resolution(&facts)
                }
                Err(failure) => vec![Finding::unexamined(format!("DNS was not examined: {}", failure.text()), "")],
            };
        self.shared.update(|model| drop(model.details.resolutions.insert(page, Resolution { agents, findings })));
    }
}

fn by_node(nodes: Vec<NodeDataplane>) -> BTreeMap<String, NodeDataplane> {
    nodes.into_iter().map(|node| (node.node.clone(), node)).collect()
}

/// Returns the pause after an inspection that took `duration`. `details` still holds the previous inspection.
fn inspection_pause(details: &Details, inspection: Option<&Inspection>, duration: Duration) -> Duration {
    // The timeout of an agent that hangs says nothing about the work of the others.
    let has_hung_agent = details.agents.iter().flat_map(BTreeMap::values).flatten().any(|agent| agent.answer.is_none());
    // The query for ejections can miss a short hang, so only a second timeout in a row counts as work.
    let is_first_timeout = has_timeout(inspection) && !has_timeout(details.inspection.as_ref());
    if has_hung_agent || is_first_timeout {
        return QUERY_INTERVAL;
    }
    (duration * INSPECTION_PAUSE_FACTOR).clamp(QUERY_INTERVAL, MAX_INSPECTION_PAUSE)
}

fn has_timeout(inspection: Option<&Inspection>) -> bool {
    inspection.is_some_and(|inspection| inspection.nodes.values().any(|node| node.answer.is_none()))
}

/// Returns the nodes that can be inspected, once those are known.
fn inspection_input(model: &Model) -> Option<Vec<String>> {
    model.details.agents.as_ref().map(|_| model.responding_agents())
}

/// Returns the nodes that can send test connections and the revisions that they have programmed, once those are known.
fn sample_input(model: &Model) -> Option<(Vec<String>, Vec<u64>)> {
    Some((inspection_input(model)?, model.status.as_ref()?.nodes.iter().map(|node| node.acknowledged).collect()))
}

/// Like [`sample_input`] for one Service, so without the revisions after its latest change.
fn test_input(model: &Model, namespace: &str, name: &str) -> Option<(Vec<String>, Vec<u64>)> {
    let revision = model.objects.service(namespace, name).map_or(0, |entry| entry.summary.revision);
    let (agents, programmed) = sample_input(model)?;
    Some((agents, programmed.into_iter().map(|acknowledged| acknowledged.min(revision)).collect()))
}

/// Returns each member's ID and whether it is reachable.
fn member_states(model: &Model) -> Option<Vec<(u64, bool)>> {
    Some(model.status.as_ref()?.members.iter().map(|member| (member.id, member.error.is_empty())).collect())
}

/// Returns the revision of a Service, or 0 if it does not exist. A deleted Service still has a history.
fn history_input(model: &Model, namespace: &str, name: &str) -> Option<u64> {
    let metadata = model.objects.service(namespace, name).and_then(|entry| entry.service.metadata.as_ref());
    Some(metadata.map_or(0, |metadata| metadata.revision))
}

/// Returns the revision of a Service's DNS records and the nodes that can be asked, once those are known.
fn lookup_input(model: &Model, namespace: &str, name: &str) -> Option<(u64, Vec<String>)> {
    let is_headless = model.objects.service(namespace, name).is_some_and(|entry| entry.spec().is_headless());
    let endpoints = model.objects.namespaces.get(namespace).and_then(|contents| contents.endpoints.get(name));
    let endpoints_revision =
        endpoints.filter(|_| is_headless).and_then(|record| Some(record.metadata.as_ref()?.revision));
    Some((history_input(model, namespace, name).max(endpoints_revision)?, inspection_input(model)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

    fn agent(answered: bool) -> NodeDataplane {
        NodeDataplane { node: "n1".into(), answer: answered.then(Default::default) }
    }

    fn inspection(answered: bool) -> Inspection {
        Inspection { time: 0, nodes: by_node(vec![agent(answered)]), expected: None }
    }

    #[test]
    fn slow_inspection_is_followed_by_a_long_pause() {
        let pause = inspection_pause(&Details::default(), Some(&inspection(true)), Duration::from_secs(2));
        assert_eq!(pause, Duration::from_secs(40));
    }

    #[test]
    fn first_timeout_is_retried_soon() {
        for previous in [None, Some(inspection(true))] {
            let details = Details { inspection: previous, ..Details::default() };
            assert_eq!(inspection_pause(&details, Some(&inspection(false)), AGENT_TIMEOUT), QUERY_INTERVAL);
        }
    }

    #[test]
    fn timeouts_of_different_agents_count_as_work() {
        let other = NodeDataplane { node: "n2".into(), answer: None };
        let previous = Inspection { time: 0, nodes: by_node(vec![agent(true), other]), expected: None };
        let details = Details { inspection: Some(previous), ..Details::default() };
        assert_eq!(inspection_pause(&details, Some(&inspection(false)), AGENT_TIMEOUT), MAX_INSPECTION_PAUSE);
    }

    #[test]
    fn repeated_timeout_counts_as_work_unless_the_agent_hangs() {
        for (reports_ejections, expected) in [(true, MAX_INSPECTION_PAUSE), (false, QUERY_INTERVAL)] {
            let agents = BTreeMap::from([("n1".to_owned(), Some(agent(reports_ejections)))]);
            let details = Details { agents: Some(agents), inspection: Some(inspection(false)), ..Details::default() };
            assert_eq!(inspection_pause(&details, Some(&inspection(false)), AGENT_TIMEOUT), expected);
        }
    }
}
