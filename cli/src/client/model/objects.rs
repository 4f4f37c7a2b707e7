//! The objects that the watches have delivered, and a summary of each Service that is recomputed only after a change
//! that concerns it.

use super::labels::{LabelIndex, Labels, Selectable, selects};
use crate::client::diagnosis::health::Health;
use crate::client::diagnosis::why::pods::pod_labels;
use crate::client::diagnosis::why::{ServiceFacts, check_backends};
use crate::client::diagnosis::workloads::selected_by;
use crate::client::output::sorted_pairs;
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::manifest;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{
    Endpoint, Endpoints, InactiveState, InactiveWorkload, Kind, Node, Object, Pod, Service, ServiceSpec, object,
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

/// The watched objects of the cluster.
#[derive(Default)]
pub struct Objects {
    /// The namespaces that have an object, by name.
    pub namespaces: BTreeMap<String, Namespace>,
    /// The Nodes by name.
    pub nodes: BTreeMap<String, Node>,
    /// The units and containers that do not run. They are polled, because they are no objects.
    pub inactive: Vec<Arc<InactiveWorkload>>,
}

/// The watched objects of one namespace.
#[derive(Default)]
pub struct Namespace {
    /// The Services by name.
    pub services: BTreeMap<String, ServiceEntry>,
    /// The endpoints by Service name.
    pub endpoints: BTreeMap<String, Endpoints>,
    /// The pods.
    pub pods: Selectable<Pod>,
    /// The manifests of Deployments, StatefulSets and DaemonSets by `Kind/name`, with the labels of their pod template.
    apps: Selectable<Value>,
    /// Each Service that has a selector, under one of its labels.
    selectors: LabelIndex,
    /// The Services whose summary must be recomputed.
    outdated: BTreeSet<String>,
}

/// A Service and its summary.
pub struct ServiceEntry {
    /// The object.
    pub service: Service,
    /// Current after [`Objects::refresh_summaries`].
    pub summary: Summary,
}

/// What a list needs to know about a Service, apart from the state of the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The result of [`check_backends`].
    pub health: Health,
    /// The number of ready endpoints.
    pub ready: usize,
    /// The number of endpoints, and of units and containers that would be endpoints if they ran.
    pub total: usize,
    /// The revision of the latest change to the Service or its endpoints.
    pub revision: u64,
    /// The name, addresses and labels in lower case.
    pub search_text: String,
}

impl ServiceEntry {
    /// Returns the Service's spec.
    pub fn spec(&self) -> &ServiceSpec {
        static NO_SPEC: LazyLock<ServiceSpec> = LazyLock::new(ServiceSpec::default);
        self.service.spec.as_ref().unwrap_or(&NO_SPEC)
    }

    /// Returns the LoadBalancer addresses and host names.
    pub fn load_balancer_addresses(&self) -> impl Iterator<Item = &String> {
        let balancer = self.service.status.iter().flat_map(|status| &status.load_balancer);
        balancer.flat_map(|it| &it.ingress).map(|entry| if entry.ip.is_empty() { &entry.hostname } else { &entry.ip })
    }
}

impl Objects {
    /// Stores an object, or removes it if `object` is `None`.
    pub fn set(&mut self, key: &Key, object: Option<Object>) {
        if key.kind == Kind::Node {
            match object.and_then(|object| object.kind) {
                Some(object::Kind::Node(node)) => self.nodes.insert(key.name.clone(), node),
                _ => self.nodes.remove(&key.name),
            };
            return;
        }
        let namespace = self.namespaces.entry(key.namespace.clone()).or_default();
        namespace.set(key, object);
        if namespace.is_empty() {
            self.namespaces.remove(&key.namespace);
        }
    }

    /// Replaces all objects of a kind in `namespace`, or in all namespaces if that is empty.
    pub fn replace(&mut self, kind: Kind, namespace: &str, objects: Vec<Object>) {
        let mut keys = Vec::new();
        for (name, contents) in self.namespaces.iter().filter(|(name, _)| namespace.is_empty() || *name == namespace) {
            keys.extend(contents.names(kind).into_iter().map(|object| Key::new(kind, name, object)));
        }
        keys.extend(self.nodes.keys().filter(|_| kind == Kind::Node).map(|name| Key::new(kind, "", name)));
        keys.iter().for_each(|key| self.set(key, None));
        objects.into_iter().for_each(|object| self.set(&object.key(), Some(object)));
    }

    /// Replaces the workloads that do not run.
    pub fn set_inactive(&mut self, workloads: Vec<InactiveWorkload>) {
        let old = std::mem::replace(&mut self.inactive, workloads.into_iter().map(Arc::new).collect());
        let without_age =
            |workload: &Arc<InactiveWorkload>| InactiveWorkload { age_seconds: 0, ..InactiveWorkload::clone(workload) };
        if old.iter().map(without_age).eq(self.inactive.iter().map(without_age)) {
            return;
        }
        for workload in old.iter().chain(&self.inactive) {
            if let Some(contents) = self.namespaces.get_mut(&workload.namespace) {
                contents.mark_selecting(Some(&workload.labels));
            }
        }
    }

    /// Returns a Service.
    pub fn service(&self, namespace: &str, name: &str) -> Option<&ServiceEntry> {
        self.namespaces.get(namespace)?.services.get(name)
    }

    /// Recomputes the summaries that changes have outdated.
    pub fn refresh_summaries(&mut self) {
        for (namespace, contents) in &mut self.namespaces {
            for name in std::mem::take(&mut contents.outdated) {
                let facts = contents.backend_facts(namespace, &name, &self.inactive, ServiceFacts::default());
                if let Some(entry) = contents.services.get_mut(&name) {
                    entry.summary = summarize(entry, &facts);
                }
            }
        }
    }
}

impl Namespace {
    /// Adds a Service of this namespace and the objects that it selects to `facts`.
    pub fn backend_facts(
        &self,
        namespace: &str,
        name: &str,
        inactive: &[Arc<InactiveWorkload>],
        facts: ServiceFacts,
    ) -> ServiceFacts {
        let entry = self.services.get(name);
        let selector = entry.map(|entry| &entry.spec().selector);
        let pods = selector.map(|selector| self.pods.select(selector)).unwrap_or_default();
        ServiceFacts {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            service: entry.map(|entry| entry.service.clone()),
            endpoints: self.endpoints.get(name).cloned(),
            apps: selector.map(|selector| self.apps.select(selector)).unwrap_or_default(),
            inactive: inactive.iter().filter(|workload| workload.namespace == namespace).cloned().collect(),
            omitted_pods: self.pods.iter().len() - pods.len(),
            pods,
            ..facts
        }
    }

    fn is_empty(&self) -> bool {
        self.services.len() + self.endpoints.len() + self.pods.iter().len() + self.apps.iter().len() == 0
    }

    fn names(&self, kind: Kind) -> Vec<&str> {
        match kind {
            Kind::Service => self.services.keys().map(String::as_str).collect(),
            Kind::Endpoints => self.endpoints.keys().map(String::as_str).collect(),
            Kind::Pod => self.pods.iter().map(|(name, _)| name.as_str()).collect(),
            _ => self.apps.iter().filter_map(|(name, _)| name.strip_prefix(kind.title())?.strip_prefix('/')).collect(),
        }
    }

    fn set(&mut self, Key { kind, name, .. }: &Key, object: Option<Object>) {
        match (kind, object) {
            (_, Some(Object { kind: Some(object::Kind::Service(service)) })) => self.set_service(name, Some(service)),
            (Kind::Service, _) => self.set_service(name, None),
            (Kind::Endpoints, object) => {
                match object.and_then(|object| object.kind) {
                    Some(object::Kind::Endpoints(endpoints)) => self.endpoints.insert(name.clone(), endpoints),
                    _ => self.endpoints.remove(name),
                };
                self.outdated.extend(self.services.contains_key(name).then(|| name.clone()));
            }
            (Kind::Pod, object) => {
                let item = match object.and_then(|object| object.kind) {
                    Some(object::Kind::Pod(pod)) => Some((pod_labels(&pod).clone(), pod)),
                    _ => None,
                };
                self.mark_selecting(item.as_ref().map(|(labels, _)| labels));
                let old_labels = self.pods.set(name, item);
                self.mark_selecting(old_labels.as_ref());
            }
            (_, object) => {
                let item = object.as_ref().map(manifest::render).map(|value| (template_labels(&value), value));
                self.mark_selecting(item.as_ref().map(|(labels, _)| labels));
                let old_labels = self.apps.set(&format!("{}/{name}", kind.title()), item);
                self.mark_selecting(old_labels.as_ref());
            }
        }
    }

    fn set_service(&mut self, name: &str, service: Option<Service>) {
        if let Some(old) = self.services.remove(name) {
            self.selectors.remove(&old.spec().selector, name);
            self.outdated.remove(name);
        }
        let Some(service) = service else { return };
        let entry = ServiceEntry { service, summary: Summary::default() };
        if let Some(label) = self.selectors.rarest(&entry.spec().selector) {
            self.selectors.insert(label, name);
        }
        self.services.insert(name.to_owned(), entry);
        self.outdated.insert(name.to_owned());
    }

    /// Marks the Services that select an object with these labels as outdated.
    fn mark_selecting(&mut self, labels: Option<&Labels>) {
        let Some(labels) = labels else { return };
        for name in labels.iter().flat_map(|label| self.selectors.names(label)) {
            let is_selecting = |entry: &ServiceEntry| selects(&entry.spec().selector, labels);
            if !self.outdated.contains(name) && self.services.get(name).is_some_and(is_selecting) {
                self.outdated.insert(name.clone());
            }
        }
    }
}

fn template_labels(manifest: &Value) -> Labels {
    let pairs = sorted_pairs(manifest.pointer("/spec/template/metadata/labels"));
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn summarize(entry: &ServiceEntry, facts: &ServiceFacts) -> Summary {
    let endpoints = facts.endpoints.as_ref().map_or(&[][..], |record| &record.endpoints);
    let spec = entry.spec();
    let addresses = spec.cluster_ips.iter().chain(&spec.external_ips).chain(entry.load_balancer_addresses());
    let labels = entry.service.metadata.iter().flat_map(|metadata| &metadata.labels).chain(&spec.selector);
    let mut words = vec![format!("{}/{}", facts.namespace, facts.name), spec.external_name.clone()];
    words.extend(addresses.cloned().chain(labels.map(|(key, value)| format!("{key}={value}"))));
    let copies = selected_by(&entry.service, facts.inactive.iter().map(AsRef::as_ref));
    let is_missing = |copy: &&&InactiveWorkload| {
        let is_its_endpoint =
            |endpoint: &Endpoint| endpoint.node_name == copy.node && endpoint.pod_name.starts_with(&copy.name);
        copy.state() != InactiveState::Completed && !endpoints.iter().any(is_its_endpoint)
    };
    Summary {
        health: Health::of_backends(&check_backends(facts)),
        ready: endpoints.iter().filter(|endpoint| EndpointState::of(endpoint).is_healthy()).count(),
        total: endpoints.len() + copies.iter().filter(is_missing).count(),
        revision: facts.revision(),
        search_text: words.join(" ").to_lowercase(),
    }
}
