//! The status of one node, as its agent gives it.

use super::LocalNode;
use crate::client::failure::Failure;
use crate::client::plural::counted;
use crate::console::escape_line;
use fairlead_proto::v1::{DataplaneQuery, NodeProgress};
use serde_json::{Value, json};

/// Returns the status as text, and as the part of the cluster's JSON status that a node knows.
///
/// # Errors
/// Fails if the agent does not respond.
pub async fn fetch(local: &LocalNode) -> Result<(String, Value), Failure> {
    let response = local.ask(DataplaneQuery { only_ejections: true, ..DataplaneQuery::default() }).await;
    let response =
        response.map_err(|error| Failure::local(format!("{error}; see `systemctl status fairlead-agent`")))?;
    let (mut node, cluster, view) = (response.node.unwrap_or_default(), &local.saved.cluster, &local.saved.view);
    node.live = !node.server.is_empty();
    let connection = if node.live { node.server.clone() } else { format!("none ({})", response.connection_error) };
    let mut lines = vec![
        format!("Node {} of cluster {} (for the whole cluster, run this on a server)", node.name, cluster.cluster_id),
        String::new(),
        format!("Connected to: {connection}"),
        format!("Servers:      {}", cluster.servers.join(", ")),
        format!(
            "Rules:        {}, revision {}, {}",
            node.mode,
            node.acknowledged,
            counted(view.services.len(), "Service")
        ),
        format!("Version:      {}", node.version),
    ];
    lines.extend((!node.error.is_empty()).then(|| format!("Error:        {}", node.error)));
    let value = json!({
        "clusterId": cluster.cluster_id,
        "clusterDomain": cluster.cluster_domain,
        "revision": view.revision,
        "nodes": [node_to_json(&node)],
    });
    Ok((lines.iter().map(|line| format!("{}\n", escape_line(line))).collect(), value))
}

/// Returns a node as the JSON status lists it.
pub fn node_to_json(node: &NodeProgress) -> Value {
    json!({
        "name": node.name,
        "live": node.live,
        "acknowledged": node.acknowledged,
        "lag": node.lag,
        "mode": node.mode,
        "error": node.error,
        "server": node.server,
        "silentMs": node.silent_ms,
        "version": node.version,
        "commit": node.commit,
    })
}
