//! Finds the Services that no endpoint serves. Without clients they have no figures, and would be missing from `top`.

use super::Source;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter};
use crate::client::kinds::ENDPOINTS;
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::v1::{GetTrafficRequest, Object};
use serde_json::Value;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The pause between two looks. It is longer than that of the figures, because each look lists all endpoints.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How long a look may delay the figures, which need no quorum.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of Services that the text names.
const MAX_LISTED: usize = 3;

/// The result of the latest look.
#[derive(Default)]
pub(super) struct Unserved {
    /// Each Service as `namespace/name`. `None` if the servers did not tell.
    services: Option<Vec<String>>,
    looked_at: Option<Instant>,
}

impl Unserved {
    /// Looks again if that is due.
    pub(super) async fn refresh(&mut self, source: &Source, request: &GetTrafficRequest) {
        if self.looked_at.is_some_and(|time| time.elapsed() < REFRESH_INTERVAL) {
            return;
        }
        let filter =
            Filter { namespace: request.namespace.clone(), chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() };
        let list = async {
            match source {
                Source::Cluster(session) => session.list_stored(&ENDPOINTS, &filter).await,
                Source::OwnNode(node) => node.objects().await,
            }
        };
        let objects = timeout(LOOKUP_TIMEOUT, list).await.ok().and_then(Result::ok);
        self.services = objects.map(|objects| find(&objects, request));
        self.looked_at = Some(Instant::now());
    }

    /// Returns the lines that follow the tables.
    pub(super) fn render(&self) -> String {
        let Some(services) = self.services.as_ref().filter(|services| !services.is_empty()) else {
            return String::new();
        };
        let mut text = "\n".to_owned();
        for service in services.iter().take(MAX_LISTED) {
            text += &format!("No ready endpoint: fairlead why {service}\n");
        }
        if services.len() > MAX_LISTED {
            text += &format!("and {} more; see `fairlead status`\n", services.len() - MAX_LISTED);
        }
        text
    }

    pub(super) fn to_json(&self) -> Value {
        self.services.clone().into()
    }
}

fn find(objects: &[Object], request: &GetTrafficRequest) -> Vec<String> {
    let is_requested = |object: &&Object| {
        let metadata = object.metadata();
        (request.namespace.is_empty() || metadata.namespace == request.namespace)
            && (request.service.is_empty() || metadata.name == request.service)
    };
    let is_unserved = |object: &&Object| {
        let is_available = |endpoint| EndpointState::of(endpoint).is_available();
        object.as_endpoints().is_some_and(|record| !record.endpoints.iter().any(is_available))
    };
    objects.iter().filter(is_requested).filter(is_unserved).map(|object| object.key().path()).collect()
}
