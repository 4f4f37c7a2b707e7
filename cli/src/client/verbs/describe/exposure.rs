//! `describe` output for the addresses at which a Service is reachable from outside.

use crate::client::Session;
use crate::client::diagnosis::check::node_facts::judge_exposure;
use crate::client::diagnosis::exposure::{Exposure, is_exposed, request};
use crate::client::diagnosis::paths::service_path;
use crate::client::output::{DisplayObject, str_at};
use fairlead_proto::v1::{DataplaneRequest, ExposureQuery, Kind, Service};
use futures::StreamExt as _;
use serde_json::Value;
use std::collections::BTreeMap;
use tokio::sync::OnceCell;

/// Number of Services in one request, which keeps a node's answer within its limit.
const BATCH_SIZE: usize = 32;
const CONCURRENT_REQUESTS: usize = 4;

/// The lines about each Service, by `namespace/name`.
type Lines = BTreeMap<String, Vec<String>>;

/// Who gets in at the Services among a command's objects. The nodes are asked once, about all of them.
pub struct Exposures<'a> {
    objects: &'a [DisplayObject],
    lines: OnceCell<Lines>,
}

impl<'a> Exposures<'a> {
    pub fn new(objects: &'a [DisplayObject]) -> Self {
        Self { objects, lines: OnceCell::new() }
    }

    /// Returns the lines of the description for the Service with the manifest `value`.
    pub async fn describe(&self, session: &Session, value: &Value) -> Vec<String> {
        let lines = self.lines.get_or_init(|| Self::fetch(session, self.objects)).await;
        let path = format!("{}/{}", str_at(value, "/metadata/namespace"), str_at(value, "/metadata/name"));
        let with_label = |(index, line)| format!("{}\t{line}", if index == 0 { "From Outside:" } else { "" });
        lines.get(&path).into_iter().flatten().enumerate().map(with_label).collect()
    }

    /// A node that is slow counts as unknown.
    async fn fetch(session: &Session, objects: &[DisplayObject]) -> Lines {
        let services = objects.iter().filter(|object| object.resource.kind == Kind::Service);
        let services: Vec<Service> = services.filter_map(|object| parse(&object.value)).filter(is_exposed).collect();
        if services.is_empty() {
            return Lines::new();
        }
        let nodes = match session.servers.status().await {
            Ok(status) => status.nodes,
            // The user may lack a cluster-wide role, and servers write every denied request to their audit log.
            Err(_) => return services.iter().map(|it| (service_path(it), vec!["<unknown>".into()])).collect(),
        };
        let ask = |batch: &[Service]| {
            let query = ExposureQuery { services: batch.iter().map(service_path).collect(), ..Default::default() };
            judge_exposure(&session.servers, DataplaneRequest { is_urgent: true, ..request(query) }, &nodes)
        };
        let requests: Vec<_> = services.chunks(BATCH_SIZE).map(ask).collect();
        let answers: Vec<Exposure> = futures::stream::iter(requests).buffered(CONCURRENT_REQUESTS).collect().await;
        let mut lines = BTreeMap::new();
        for (batch, exposure) in services.chunks(BATCH_SIZE).zip(answers) {
            lines.extend(batch.iter().map(|service| (service_path(service), exposure.lines(service))));
        }
        lines
    }
}

fn parse(manifest: &Value) -> Option<Service> {
    fairlead_proto::manifest::decode(manifest).ok()?.object.as_service().cloned()
}
