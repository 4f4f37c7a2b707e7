//! The columns and cells of `fairlead get`. They are the REST API's, from [`fairlead_kube::table`], followed by a few
//! that only the CLI shows with `-o wide`. Pure.

use crate::client::kinds::Resource;
use crate::client::output::{array_at, i64_at, str_at};
use fairlead_kube::table::{self, Layout, TableKind};
use fairlead_proto::v1::{Kind, NodeProgress};
use jiff::Timestamp;
use serde_json::Value;
use std::collections::BTreeMap;

/// How many endpoints are listed before "+ N more...".
const MAX_LISTED_ENDPOINTS: usize = 3;
const UNKNOWN: &str = "<unknown>";
/// The columns that a node's view cannot fill. Their defaults would look like facts.
const NOT_IN_VIEW: [(Kind, &str); 3] =
    [(Kind::Service, "SELECTOR"), (Kind::Service, "PROGRAMMED"), (Kind::Pod, "RESTARTS")];
/// The columns of a Node that a node can fill only while a server responds.
const NOT_IN_VIEW_OF_NODES: [&str; 4] = ["STATUS", "ROLES", "VERSION", "EXTERNAL-IP"];

/// The cluster state that the CLI's own columns need in addition to the object.
#[derive(Clone, Debug, Default)]
pub struct TableContext {
    /// Endpoint counts by namespace and Service name.
    pub endpoints: BTreeMap<(String, String), EndpointCount>,
    /// The revisions that the nodes have acknowledged, if known.
    pub nodes: Option<Vec<NodeProgress>>,
    /// The names of the members. A node with such a name is on a server's host.
    pub servers: Vec<String>,
    /// Whether the objects come from a node's view, which has only some of their fields.
    pub is_node_view: bool,
}

/// A summary of a Service's endpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EndpointCount {
    /// The number of ready endpoints.
    pub ready: usize,
    /// The number of all endpoints.
    pub total: usize,
    /// The revision of their last change.
    pub revision: u64,
}

/// Returns the title of each column, and whether only `-o wide` shows it.
pub fn columns(resource: &Resource) -> Vec<(String, bool)> {
    let extra: &[&str] = match resource.kind {
        Kind::Service => &["ENDPOINTS", "PROGRAMMED"],
        Kind::Node => &["REVISION", "LAG", "MODE"],
        _ => &[],
    };
    let shared = Layout::stored(resource.kind).column_list().iter();
    let shared = shared.map(|column| (column.name.to_uppercase(), column.is_wide()));
    shared.chain(extra.iter().map(|title| ((*title).to_owned(), true))).collect()
}

/// Returns an object's cell for each of the [`columns`].
pub fn cells(resource: &Resource, value: &Value, context: &TableContext, now: Timestamp) -> Vec<String> {
    let shared = Layout::stored(resource.kind).row_cells(value, now.as_second());
    let mut cells: Vec<String> = shared.iter().map(|cell| cell.as_str().unwrap_or_default().to_owned()).collect();
    match resource.kind {
        Kind::Service => add_service_cells(&mut cells, value, context),
        Kind::Node => add_node_cells(&mut cells, value, context),
        _ => {}
    }
    if context.is_node_view {
        for ((title, _), cell) in columns(resource).iter().zip(&mut cells) {
            let lacks_nodes = resource.kind == Kind::Node && context.nodes.is_none();
            if NOT_IN_VIEW.contains(&(resource.kind, title))
                || (lacks_nodes && NOT_IN_VIEW_OF_NODES.contains(&&**title))
            {
                UNKNOWN.clone_into(cell);
            }
        }
    }
    cells
}

/// Removes the columns that are unknown in every row. The first `header_rows` do not count.
pub fn remove_unknown_columns(rows: &mut [Vec<String>], header_rows: usize) {
    let width = rows.first().map_or(0, Vec::len);
    for column in (0..width).rev() {
        if rows.iter().skip(header_rows).all(|row| row[column] == UNKNOWN) {
            rows.iter_mut().for_each(|row| drop(row.remove(column)));
        }
    }
}

fn add_service_cells(cells: &mut Vec<String>, service: &Value, context: &TableContext) {
    let key = (str_at(service, "/metadata/namespace").to_owned(), str_at(service, "/metadata/name").to_owned());
    let count = context.endpoints.get(&key).copied().unwrap_or_default();
    let revision = str_at(service, "/metadata/resourceVersion").parse().unwrap_or(0).max(count.revision);
    cells.push(format!("{}/{}", count.ready, count.total));
    cells.push(context.nodes.as_deref().map_or_else(|| UNKNOWN.to_owned(), |nodes| programmed(nodes, revision)));
}

/// Appends the agent's progress, and fills in the role of a server, and the agent's version if the Node has none.
fn add_node_cells(cells: &mut Vec<String>, node: &Value, context: &TableContext) {
    let name = str_at(node, "/metadata/name");
    let Some(progress) = context.nodes.iter().flatten().find(|progress| progress.name == name) else {
        return cells.extend([UNKNOWN; 3].map(str::to_owned));
    };
    for (column, cell) in table::column_list(TableKind::Node).iter().zip(cells.iter_mut()) {
        if column.name == "Version" && cell.is_empty() && !progress.version.is_empty() {
            *cell = format!("v{}", progress.version.trim_start_matches('v'));
        }
        if column.name == "Roles" && context.servers.iter().any(|server| server == name) {
            let labelled = cell.split(',').filter(|role| !["<none>", "server"].contains(role));
            *cell = labelled.chain(["server"]).collect::<Vec<_>>().join(",");
        }
    }
    let mode = if progress.mode.is_empty() { "<none>" } else { &progress.mode };
    cells.extend([progress.acknowledged.to_string(), progress.lag.to_string(), mode.to_owned()]);
}

/// Returns how many live nodes have programmed `revision`, as `done/live`.
pub fn programmed(nodes: &[NodeProgress], revision: u64) -> String {
    let live = nodes.iter().filter(|node| node.live);
    format!("{}/{}", live.clone().filter(|node| node.acknowledged >= revision).count(), live.count())
}

/// Returns an object's condition of the given type.
pub fn condition<'a>(value: &'a Value, condition_type: &str) -> Option<&'a Value> {
    array_at(value, "/status/conditions").iter().find(|condition| str_at(condition, "/type") == condition_type)
}

/// Lists the ready endpoints of a Service port, as `describe service` shows them.
pub fn service_endpoints(slices: &[Value], port_name: &str) -> String {
    let mut list = Vec::new();
    for slice in slices {
        for port in array_at(slice, "/ports").iter().filter(|port| str_at(port, "/name") == port_name) {
            let endpoints = array_at(slice, "/endpoints").iter();
            for endpoint in endpoints.filter(|endpoint| endpoint["conditions"]["ready"] != false) {
                let (address, port) = (str_at(endpoint, "/addresses/0"), i64_at(port, "/port"));
                list.push(if address.contains(':') {
                    format!("[{address}]:{port}")
                } else {
                    format!("{address}:{port}")
                });
            }
        }
    }
    let listed = list[..list.len().min(MAX_LISTED_ENDPOINTS)].join(",");
    if list.len() > MAX_LISTED_ENDPOINTS {
        format!("{listed} + {} more...", list.len() - MAX_LISTED_ENDPOINTS)
    } else {
        listed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::kinds::{ENDPOINTS, EVENTS, NAMESPACES, NODES, PODS, SERVICES, SLICES};
    use serde_json::json;

    fn row(resource: &Resource, value: &Value, context: &TableContext) -> Vec<String> {
        let now = "2026-01-01T00:05:00Z".parse().unwrap();
        let cells = cells(resource, value, context, now);
        assert_eq!(cells.len(), columns(resource).len());
        cells
    }

    fn meta(name: &str) -> Value {
        json!({"name": name, "namespace": "default", "creationTimestamp": "2026-01-01T00:00:00Z", "resourceVersion": "7"})
    }

    fn node_progress(name: &str, live: bool, acknowledged: u64) -> NodeProgress {
        NodeProgress {
            name: name.into(),
            live,
            acknowledged,
            lag: 3,
            mode: "iptables".into(),
            version: "0.1.0".into(),
            ..NodeProgress::default()
        }
    }

    #[test]
    fn service_row_adds_endpoints_and_programmed() {
        let value = json!({"metadata": meta("web"), "spec": {
            "type": "NodePort", "clusterIP": "10.96.0.10", "clusterIPs": ["10.96.0.10"], "selector": {"tier": "x", "app": "web"},
            "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}]}});
        let count = EndpointCount { ready: 1, total: 2, revision: 9 };
        let context = TableContext {
            servers: Vec::new(),
            is_node_view: false,
            endpoints: [(("default".to_owned(), "web".to_owned()), count)].into(),
            nodes: Some(vec![node_progress("a", true, 9), node_progress("b", true, 8), node_progress("c", false, 9)]),
        };
        assert_eq!(
            row(&SERVICES, &value, &context),
            ["web", "NodePort", "10.96.0.10", "<none>", "80:30080/TCP,53/UDP", "5m", "app=web,tier=x", "1/2", "1/2"]
        );
        let bare = json!({"metadata": meta("n"), "spec": {"type": "ExternalName", "externalName": "a.example"}});
        assert_eq!(
            row(&SERVICES, &bare, &TableContext::default()),
            ["n", "ExternalName", "<none>", "a.example", "<none>", "5m", "<none>", "0/0", "<unknown>"]
        );
    }

    #[test]
    fn pod_row_shows_readiness_and_status() {
        let mut value = json!({"metadata": meta("p"), "spec": {"nodeName": "n1", "containers": [{}, {}], "readinessGates": [{"conditionType": "x"}]},
            "status": {"phase": "Running", "podIPs": [{"ip": "10.244.0.1"}], "conditions": [{"type": "Ready", "status": "True"}]}});
        assert_eq!(
            row(&PODS, &value, &TableContext::default()),
            ["p", "2/2", "Running", "0", "5m", "10.244.0.1", "n1", "<none>", "0/1"]
        );
        value["status"]["conditions"][0]["status"] = "False".into();
        assert_eq!(row(&PODS, &value, &TableContext::default())[1], "0/2");
        value["status"]["containerStatuses"] =
            json!([{"ready": true, "restartCount": 2, "state": {"running": {}}}, {"ready": false, "restartCount": 1}]);
        assert_eq!(row(&PODS, &value, &TableContext::default())[1..4], ["1/2", "Running", "3"]);
        value["status"]["containerStatuses"][1]["state"] = json!({"waiting": {"reason": "CrashLoopBackOff"}});
        assert_eq!(row(&PODS, &value, &TableContext::default())[2], "CrashLoopBackOff");
        value["status"]["containerStatuses"][1]["state"] = json!({});
        value["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        assert_eq!(row(&PODS, &value, &TableContext::default())[2], "Terminating");
        value["status"]["phase"] = "Succeeded".into();
        assert_eq!(row(&PODS, &value, &TableContext::default())[2], "Succeeded");
        let pending = json!({"metadata": {"name": "q"}, "status": {"phase": "Pending"}});
        assert_eq!(
            row(&PODS, &pending, &TableContext::default()),
            ["q", "0/0", "Pending", "0", "<unknown>", "<none>", "<none>", "<none>", "<none>"]
        );
    }

    #[test]
    fn node_row_adds_agent_progress() {
        let value = json!({"metadata": {"name": "a", "labels": {"node-role.kubernetes.io/edge": "", "kubernetes.io/role": "db"}}, "spec": {"unschedulable": true},
            "status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}], "conditions": [{"type": "Ready", "status": "True"}]}});
        let context = TableContext { nodes: Some(vec![node_progress("a", true, 9)]), ..TableContext::default() };
        assert_eq!(
            row(&NODES, &value, &context),
            [
                "a",
                "Ready,SchedulingDisabled",
                "db,edge",
                "<unknown>",
                "v0.1.0",
                "10.0.0.1",
                "<none>",
                "<unknown>",
                "<unknown>",
                "<unknown>",
                "9",
                "3",
                "iptables"
            ]
        );
        let silent = json!({"metadata": {"name": "b"}, "status": {"conditions": [{"type": "Ready", "status": "Unknown"}], "nodeInfo": {"kubeletVersion": "v1.37.0"}}});
        let cells = row(&NODES, &silent, &context);
        assert_eq!((cells[1].as_str(), cells[4].as_str(), cells[10].as_str()), ("NotReady", "v1.37.0", "<unknown>"));
        assert_eq!(row(&NODES, &json!({"metadata": {"name": "c"}}), &context)[1..3], ["Unknown", "<none>"]);
    }

    #[test]
    fn endpoints_row_lists_three_addresses() {
        let cell = |subsets: Value| {
            row(&ENDPOINTS, &json!({"metadata": meta("web"), "subsets": subsets}), &TableContext::default())[1].clone()
        };
        assert_eq!(cell(json!([])), "<none>");
        assert_eq!(cell(json!([{"notReadyAddresses": [{"ip": "1.1.1.1"}], "ports": [{"port": 80}]}])), "");
        assert_eq!(cell(json!([{"addresses": [{"ip": "1.1.1.1"}, {"ip": "::1"}]}])), "1.1.1.1,::1");
        let two_ports = json!([{"addresses": [{"ip": "1.1.1.1"}, {"ip": "::1"}], "ports": [{"port": 80}, {"port": 81}]}, {"addresses": [{"ip": "1.1.1.3"}], "ports": [{"port": 80}]}]);
        assert_eq!(cell(two_ports), "1.1.1.1:80,[::1]:80,1.1.1.1:81 + 2 more...");
    }

    #[test]
    fn slice_namespace_and_event_rows() {
        let empty = json!({"metadata": meta("web-x"), "addressType": "IPv4", "endpoints": [], "ports": []});
        assert_eq!(row(&SLICES, &empty, &TableContext::default()), ["web-x", "IPv4", "<unset>", "<unset>", "5m"]);
        let endpoint =
            |n: u8, ready: bool| json!({"addresses": [format!("1.1.1.{n}")], "conditions": {"ready": ready}});
        let full = json!({"metadata": meta("web-x"), "addressType": "IPv4", "ports": [{"name": "http", "port": 80}, {"name": "any"}, {}],
            "endpoints": [endpoint(1, true), endpoint(2, false), endpoint(3, true), endpoint(4, true), endpoint(5, true)]});
        assert_eq!(
            row(&SLICES, &full, &TableContext::default())[2..4],
            ["80,any,*", "1.1.1.1,1.1.1.2,1.1.1.3 + 2 more..."]
        );
        assert_eq!(service_endpoints(&[full], "http"), "1.1.1.1:80,1.1.1.3:80,1.1.1.4:80 + 1 more...");
        assert_eq!(
            row(&NAMESPACES, &json!({"metadata": meta("x"), "status": {"phase": "Active"}}), &TableContext::default()),
            ["x", "Active", "5m"]
        );
        let event = json!({"lastTimestamp": "2026-01-01T00:04:50Z", "type": "Normal", "reason": "Created", "message": "m", "involvedObject": {"kind": "Pod", "name": "p"}});
        assert_eq!(
            row(&EVENTS, &event, &TableContext::default()),
            ["10s", "Normal", "Created", "pod/p", "", "", "m", "<unknown>", "1", ""]
        );
    }
}
