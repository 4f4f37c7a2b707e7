//! Rates the Services with the checks of `why`.

use super::Model;
use super::objects::ServiceEntry;
use super::page::Page;
use crate::client::diagnosis::check::{Section, addresses};
use crate::client::diagnosis::findings::{Finding, Level};
use crate::client::diagnosis::health::{Health, first_problem};
use crate::client::diagnosis::paths::{is_testable, service_path};
use crate::client::diagnosis::why::clients::{check_clients, check_lockout};
use crate::client::diagnosis::why::nodes::outage;
use crate::client::diagnosis::why::{ServiceFacts, check_backends, check_dataplanes, check_traffic, diagnose_service};
use crate::client::diagnosis::workloads;
use crate::client::traffic::total;
use fairlead_proto::v1::{Service, TrafficFigures};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A Service in a list.
pub struct ServiceRow<'a> {
    /// The Service's namespace.
    pub namespace: &'a str,
    /// The Service's name.
    pub name: &'a str,
    /// The Service and its summary.
    pub entry: &'a ServiceEntry,
    /// The health of the backends, the nodes and the traffic together.
    pub health: Health,
    /// The problem is not one that all Services have because of a node.
    pub has_own_problem: bool,
    /// Its connections in the last minute, if it had any.
    pub figures: Option<TrafficFigures>,
    /// The findings on the nodes.
    node_findings: Rc<[Finding]>,
    /// The first failure of its test connections, unless something else is worse.
    pub traffic_failure: Option<Finding>,
}

/// The diagnosis on the page of a Service.
pub struct ServiceReport {
    /// What the findings are based on.
    pub facts: ServiceFacts,
    /// The findings, in the order of `why`.
    pub findings: Vec<Finding>,
    /// The summary of the findings.
    pub health: Health,
}

impl Model {
    /// Returns the facts that all Services share: the state of the nodes.
    pub fn node_facts(&self) -> ServiceFacts {
        let mut facts = ServiceFacts { due_revision: Some(self.due_revision), ..ServiceFacts::default() };
        let Some(status) = &self.status else {
            facts.set_laggards(self.laggards.clone());
            return facts;
        };
        (facts.nodes, facts.domain) = (status.nodes.clone(), status.cluster_domain.clone());
        facts.outages = self.objects.nodes.values().filter_map(outage).collect();
        let inspected = self.details.inspection.iter().flat_map(|inspection| inspection.nodes.values());
        facts.drift =
            inspected.filter_map(|it| Some((it.node.clone(), it.answer.as_ref()?.diff.as_ref()?.count))).collect();
        let agents = self.details.agents.iter().flat_map(BTreeMap::values).flatten();
        facts.responses = agents.filter_map(|agent| Some((agent.node.clone(), agent.answer.clone()?))).collect();
        facts
    }

    /// Returns all facts about a Service, or `None` if it does not exist.
    pub fn service_facts(&self, namespace: &str, name: &str) -> Option<ServiceFacts> {
        let contents = self.objects.namespaces.get(namespace).filter(|it| it.services.contains_key(name))?;
        let mut facts = contents.backend_facts(namespace, name, &self.objects.inactive, self.node_facts());
        facts.paths = self.details.service_tests.get(&Page::service(namespace, name)).cloned();
        if facts.pods.is_empty() {
            // The diagnosis then names the pods that almost match.
            (facts.pods, facts.omitted_pods) = (contents.pods.iter().map(|(_, pod)| pod.clone()).collect(), 0);
        }
        Some(facts)
    }

    /// Diagnoses a Service. Returns `None` if it does not exist.
    pub fn service_report(&self, namespace: &str, name: &str, now: i64) -> Option<ServiceReport> {
        let mut facts = self.service_facts(namespace, name)?;
        facts.clients = self.traffic.get(&Page::service(namespace, name)).and_then(|it| it.report(now)).cloned();
        let mut findings = check_backends(&facts);
        let mut health = Health::of_backends(&findings);
        let has_rules = has_rules(self.objects.service(namespace, name)?);
        if has_rules {
            let node_findings = check_dataplanes(&facts, facts.revision());
            health = health.min(Health::of_dataplanes(&node_findings, &facts, facts.revision()));
            findings.extend(node_findings);
            let traffic = check_traffic(&facts);
            let tested = facts.paths.as_ref().zip(facts.service.as_ref());
            let rating = tested.map(|(tests, service)| Health::of_traffic(&traffic, tests, service, &facts.nodes));
            health = health.min(rating.unwrap_or(Health::Unchecked));
            findings.extend(traffic);
            if rating.is_none() && self.status.is_some() {
                findings.push(Finding::note("traffic has not been tested yet"));
            }
            // These are about the last minute, so they do not change the Service's present health.
            findings.extend(check_clients(&facts));
            let exposure = self.details.exposures.get(&Page::service(namespace, name)).zip(facts.service.as_ref());
            findings.extend(exposure.into_iter().flat_map(|(exposure, service)| exposure.explain(service)));
            // No test connection shows this, because they pass every policy.
            if facts.clients.as_deref().is_some_and(|report| check_lockout(&total(report)).is_some()) {
                health = health.min(Health::Degraded);
            }
        }
        let resolution = self.details.resolutions.get(&Page::service(namespace, name));
        let resolution = resolution.filter(|it| it.agents == self.responding_agents()).map(|it| &it.findings);
        match resolution {
            Some(resolution) => findings.extend(resolution.iter().cloned()),
            None if self.status.is_none() => {}
            None if self.details.agents.is_none() => {
                findings.push(Finding::note("ejections and DNS have not been examined yet"));
            }
            None => findings.push(Finding::note("DNS has not been examined yet")),
        }
        let has_result = |level| resolution.into_iter().flatten().any(|finding| finding.level == level);
        // A DNS failure breaks an ExternalName completely. Other Services stay reachable by address.
        health = health.min(match has_rules {
            true if has_result(Level::Wrong) => Health::Degraded,
            false if has_result(Level::Wrong) => Health::Failing,
            false if !has_result(Level::Ok) => Health::Unchecked,
            _ => Health::Healthy,
        });
        Some(ServiceReport { facts, findings, health })
    }

    /// Returns the findings of `why` on a Service that does not exist, which suggest similar names.
    pub fn missing_service_findings(&self, namespace: &str, name: &str) -> Vec<Finding> {
        let namespaces = self.objects.namespaces.iter();
        let paths = namespaces.flat_map(|(prefix, it)| it.services.keys().map(move |name| format!("{prefix}/{name}")));
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        diagnose_service(&ServiceFacts { namespace, name, other_services: paths.collect(), ..Default::default() })
            .findings
    }

    /// Returns the findings of `check` on the addresses of LoadBalancer Services, if there are any.
    pub fn load_balancer_section(&self) -> Option<Section> {
        addresses::evaluate(self.services())
    }

    /// Returns the findings of `check` on the units and containers that do not run, including their log commands.
    pub fn workload_section(&self) -> Option<Section> {
        let findings = workloads::evaluate(self.objects.inactive.iter().map(AsRef::as_ref));
        (!findings.is_empty()).then(|| Section::new("workloads", findings))
    }

    /// Returns all Services: the worst first, and among equals those with a problem of their own.
    pub fn service_rows(&self) -> Vec<ServiceRow<'_>> {
        let mut checks = NodeChecks::new(self.node_facts(), self.due_revision);
        let is_passed_sample = self.details.sample.iter().any(|tests| tests.is_passed_sample(&checks.facts.nodes));
        let mut rows = Vec::new();
        for (namespace, contents) in &self.objects.namespaces {
            for (name, entry) in &contents.services {
                let is_named = checks.names(namespace, name);
                let (node_health, node_findings) = match has_rules(entry) {
                    true => checks.evaluate(is_named.then_some((namespace, name)), entry.summary.revision),
                    false => (Health::Unchecked, Rc::default()),
                };
                let (mut traffic_health, mut failure) = self.rate_in_sample(&entry.service, is_passed_sample);
                let figures = self.totals.get(namespace).and_then(|totals| totals.get(name)).copied();
                if let Some(lockout) = figures.as_ref().and_then(check_lockout) {
                    traffic_health = traffic_health.min(Health::Degraded);
                    failure.get_or_insert(lockout);
                }
                let health = entry.summary.health.min(node_health).min(traffic_health);
                let traffic_failure =
                    failure.filter(|_| traffic_health < entry.summary.health && traffic_health == health);
                let has_own_problem = entry.summary.health != Health::Healthy
                    || (is_named && node_health < Health::Unchecked)
                    || (traffic_failure.is_some() && (traffic_health < node_health || is_named));
                rows.push(ServiceRow {
                    namespace,
                    name,
                    entry,
                    health,
                    has_own_problem,
                    figures,
                    node_findings,
                    traffic_failure,
                });
            }
        }
        rows.sort_by_key(|row| (row.health.min(Health::Unchecked), !row.has_own_problem));
        rows
    }

    /// Rates the traffic of a Service by the sample, and returns its first failure. A Service that the sample left out
    /// rests on the others, if `is_passed_sample`.
    fn rate_in_sample(&self, service: &Service, is_passed_sample: bool) -> (Health, Option<Finding>) {
        let (Some(tests), Some(status)) = (&self.details.sample, &self.status) else {
            return (Health::Unchecked, None);
        };
        let failures = tests.service_failures(service, &status.nodes);
        let rests_on_others = is_passed_sample && is_testable(service) && !tests.includes(&service_path(service));
        match Health::of_traffic(&failures, tests, service, &status.nodes) {
            Health::Unchecked if rests_on_others => (Health::Healthy, None),
            health => (health, failures.into_iter().next()),
        }
    }

    /// Returns the findings of `check` on the test connections, once the nodes have responded.
    pub fn traffic_findings(&self) -> Option<Vec<Finding>> {
        let services: Vec<&Service> = self.services().collect();
        Some(self.details.sample.as_ref()?.evaluate_cluster(&services, &self.status.as_ref()?.nodes))
    }

    /// Returns the Services of all namespaces.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.objects.namespaces.values().flat_map(|contents| contents.services.values()).map(|entry| &entry.service)
    }

    /// Returns the finding that explains a row's health, or `None` if the Service is healthy.
    pub fn service_problem(&self, row: &ServiceRow<'_>) -> Option<Finding> {
        if row.traffic_failure.is_some() {
            return row.traffic_failure.clone();
        }
        if row.health == Health::Healthy || row.health < row.entry.summary.health {
            return first_problem(&row.node_findings).cloned();
        }
        let contents = self.objects.namespaces.get(row.namespace)?;
        let facts = contents.backend_facts(row.namespace, row.name, &self.objects.inactive, ServiceFacts::default());
        first_problem(&check_backends(&facts)).cloned()
    }
}

/// Returns false for an ExternalName, which the nodes do not program.
pub fn has_rules(entry: &ServiceEntry) -> bool {
    !entry.spec().is_external_name()
}

/// Runs [`check_dataplanes`] for many Services. Results are cached by the number of nodes that are behind, except for
/// a Service with an ejection or a host condition of its own.
struct NodeChecks {
    facts: ServiceFacts,
    due_revision: u64,
    /// The revisions that the nodes have acknowledged, in ascending order.
    acknowledged: Vec<u64>,
    /// The Services that an ejection or a host condition names, by namespace.
    named: BTreeMap<String, BTreeSet<String>>,
    /// The results by the number of nodes that are behind.
    results: BTreeMap<usize, (Health, Rc<[Finding]>)>,
}

impl NodeChecks {
    fn new(facts: ServiceFacts, due_revision: u64) -> Self {
        let mut acknowledged: Vec<u64> = facts.nodes.iter().map(|node| node.acknowledged).collect();
        acknowledged.sort_unstable();
        let ejected = facts.responses.values().flat_map(|response| &response.ejections).map(|it| &it.service);
        let affected = facts.nodes.iter().flat_map(|node| &node.host_conditions).flat_map(|it| &it.services);
        let mut named = BTreeMap::<String, BTreeSet<String>>::new();
        for (namespace, name) in ejected.chain(affected).filter_map(|path| path.split_once('/')) {
            named.entry(namespace.to_owned()).or_default().insert(name.to_owned());
        }
        Self { facts, due_revision, acknowledged, named, results: BTreeMap::new() }
    }

    fn names(&self, namespace: &str, name: &str) -> bool {
        self.named.get(namespace).is_some_and(|names| names.contains(name))
    }

    fn evaluate(&mut self, named: Option<(&String, &String)>, revision: u64) -> (Health, Rc<[Finding]>) {
        let run = |facts: &ServiceFacts| {
            let findings = check_dataplanes(facts, revision);
            (Health::of_dataplanes(&findings, facts, revision), Rc::from(findings))
        };
        (self.facts.namespace, self.facts.name) =
            named.map(|(namespace, name)| (namespace.clone(), name.clone())).unwrap_or_default();
        if named.is_some() {
            return run(&self.facts);
        }
        let behind = self.acknowledged.partition_point(|acknowledged| *acknowledged < revision.min(self.due_revision));
        self.results.entry(behind).or_insert_with(|| run(&self.facts)).clone()
    }
}
