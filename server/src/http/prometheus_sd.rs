//! Prometheus HTTP service discovery at `/sd/prometheus`.
//!
//! Every server lists all members and agents, except those whose address is unknown. A target's last known address is
//! retained while it belongs to the cluster, so that Prometheus reports a failed target as down instead of dropping it.

use crate::cluster::Nodes;
use crate::http::reject_anonymous;
use crate::machine::State;
use crate::raft::Consensus;
use crate::transport::listener::Caller;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Extension, Json, Router};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, MemberStatus};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// Last known metrics addresses, by role and name.
type AddressCache = BTreeMap<(&'static str, String), String>;

/// A process that Prometheus can scrape.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Target {
    /// `server` or `agent`.
    role: &'static str,
    /// The name of the member or node.
    name: String,
    /// The member ID, or the UID of the Node.
    id: String,
    /// The metrics address as `host:port`, or empty if unknown.
    address: String,
}

/// Builds the service discovery response.
pub struct Discovery {
    /// The URL scheme of the servers' metrics endpoints.
    scheme: &'static str,
    consensus: Consensus,
    nodes: Arc<Nodes>,
    last_known: Mutex<AddressCache>,
}

impl Discovery {
    /// Creates the handler state. `scheme` is the URL scheme of the servers' metrics endpoints: `http` or `https`.
    #[must_use]
    pub fn new(scheme: &'static str, consensus: Consensus, nodes: Arc<Nodes>) -> Self {
        Self { scheme, consensus, nodes, last_known: Mutex::default() }
    }

    async fn discover(&self) -> Value {
        let (members, overview) = tokio::join!(self.nodes.members(), self.nodes.overview());
        let agents = overview.nodes.into_iter().map(|node| (node.name, node.metrics_address));
        let mut targets = collect_targets(&self.consensus.local_snapshot().state, &members, agents);
        apply_last_known(&mut targets, &mut self.last_known.locked());
        render_target_groups(self.scheme, &targets)
    }
}

/// Returns the router for `/sd/prometheus`, which requires a client certificate.
pub fn router(discovery: Discovery) -> Router {
    let discovery = Arc::new(discovery);
    let handler = move |Extension(caller): Extension<Caller>| async move {
        match reject_anonymous(&caller) {
            Some(rejection) => rejection.into_response(),
            // Prometheus keeps its targets after an error, but drops those that a response lacks.
            None => match discovery.consensus.read_stale().await {
                Ok(_) => Json(discovery.discover().await).into_response(),
                Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
            },
        }
    };
    Router::new().route("/sd/prometheus", get(handler))
}

fn collect_targets(
    state: &State,
    members: &[MemberStatus],
    agents: impl Iterator<Item = (String, String)>,
) -> Vec<Target> {
    let server = |member: &MemberStatus| Target {
        role: "server",
        name: member.name.clone(),
        id: member.id.to_string(),
        address: member.metrics_address.clone(),
    };
    let agent = |(name, address): (String, String)| {
        let node = state.peek(&Key::new(Kind::Node, "", &name));
        let id = node.map(|node| node.metadata().uid.clone()).unwrap_or_default();
        Target { role: "agent", name, id, address }
    };
    members.iter().map(server).chain(agents.map(agent)).collect()
}

/// Fills in unknown addresses from `last_known`, drops targets that still have none, and removes entries from
/// `last_known` that no longer belong to the cluster.
fn apply_last_known(targets: &mut Vec<Target>, last_known: &mut AddressCache) {
    let mut current = AddressCache::new();
    for target in targets.iter_mut() {
        let key = (target.role, target.name.clone());
        if target.address.is_empty() {
            target.address = last_known.remove(&key).unwrap_or_default();
        }
        if !target.address.is_empty() {
            current.insert(key, target.address.clone());
        }
    }
    *last_known = current;
    targets.retain(|target| !target.address.is_empty());
}

/// Renders one target group per target, because their labels differ. Agents always serve metrics over plain HTTP.
fn render_target_groups(server_scheme: &str, targets: &[Target]) -> Value {
    let group = |target: &Target| {
        let scheme = if target.role == "server" { server_scheme } else { "http" };
        json!({
            "targets": [target.address],
            "labels": {
                "__scheme__": scheme,
                "__meta_fairlead_role": target.role,
                "__meta_fairlead_node": target.name,
                "__meta_fairlead_id": target.id,
            }
        })
    };
    targets.iter().map(group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(role: &'static str, name: &str, address: &str) -> Target {
        Target { role, name: name.into(), id: "7".into(), address: address.into() }
    }

    #[test]
    fn retains_last_known_address_while_target_is_in_cluster() {
        let mut last_known = AddressCache::new();
        let mut resolve = |targets: &[(&'static str, &str, &str)]| {
            let mut targets: Vec<Target> =
                targets.iter().map(|(role, name, address)| target(role, name, address)).collect();
            apply_last_known(&mut targets, &mut last_known);
            targets.into_iter().map(|target| format!("{} {} {}", target.role, target.name, target.address)).collect()
        };
        let none: Vec<String> = resolve(&[("server", "n1", ""), ("agent", "n1", "")]);
        assert_eq!(none, [""; 0], "targets without an address are omitted");
        let all: Vec<String> = resolve(&[("server", "n1", "a:1"), ("agent", "n1", "a:2"), ("agent", "n2", "")]);
        assert_eq!(all, ["server n1 a:1", "agent n1 a:2"]);
        let down: Vec<String> = resolve(&[("server", "n1", ""), ("agent", "n1", "b:2")]);
        assert_eq!(down, ["server n1 a:1", "agent n1 b:2"], "a newer address replaces the cached one");
        assert_eq!(resolve(&[("agent", "n1", "")]), ["agent n1 b:2"]);
        let gone: Vec<String> = resolve(&[("server", "n1", ""), ("agent", "n1", "")]);
        assert_eq!(gone, ["agent n1 b:2"], "a member that rejoins has no cached address");
    }

    #[test]
    fn renders_prometheus_http_sd_format() {
        assert_eq!(render_target_groups("https", &[]), json!([]));
        let targets = [target("server", "n1", "10.0.0.11:7490"), target("agent", "w1", "10.0.0.21:7491")];
        assert_eq!(
            render_target_groups("https", &targets),
            json!([
                {"targets": ["10.0.0.11:7490"], "labels": {"__scheme__": "https", "__meta_fairlead_role": "server",
                    "__meta_fairlead_node": "n1", "__meta_fairlead_id": "7"}},
                {"targets": ["10.0.0.21:7491"], "labels": {"__scheme__": "http", "__meta_fairlead_role": "agent",
                    "__meta_fairlead_node": "w1", "__meta_fairlead_id": "7"}},
            ])
        );
    }
}
