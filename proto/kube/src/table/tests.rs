//! Tests cells against Kubernetes' documented behaviour, and the invariants of all tables.

use super::*;
use proptest::prelude::*;

const NOW: i64 = 1_700_000_000;
const ALL_KINDS: [TableKind; 20] = [
    TableKind::Namespace,
    TableKind::Node,
    TableKind::Pod,
    TableKind::Service,
    TableKind::Endpoints,
    TableKind::Event,
    TableKind::EndpointSlice,
    TableKind::Lease,
    TableKind::ServiceCidr,
    TableKind::IpAddress,
    TableKind::AddressPool,
    TableKind::Deployment,
    TableKind::StatefulSet,
    TableKind::DaemonSet,
    TableKind::ReplicaSet,
    TableKind::ConfigMap,
    TableKind::Secret,
    TableKind::Ingress,
    TableKind::IngressClass,
    TableKind::Generic,
];

/// Returns an object that is five days and three hours old, with the fields of `overrides` merged in.
fn object_with(overrides: Value) -> Value {
    let mut object = json!({"metadata": {"name": "x", "creationTimestamp": "2023-11-09T19:13:20Z"}});
    for (key, value) in overrides.as_object().unwrap() {
        if key == "metadata" {
            object["metadata"].as_object_mut().unwrap().extend(value.as_object().unwrap().clone());
        } else {
            object[key] = value.clone();
        }
    }
    object
}

/// Returns an object's cells, except for Name and Age.
fn cells(kind: TableKind, overrides: Value) -> Vec<String> {
    let row = row_cells(kind, &object_with(overrides), NOW);
    let names = column_names(kind);
    let cells = names.iter().zip(&row).filter(|(name, _)| !["Name", "Age"].contains(&name.as_str()));
    cells.map(|(_, cell)| cell.as_str().unwrap().to_owned()).collect()
}

fn column_names(kind: TableKind) -> Vec<String> {
    let columns = Layout::Kind(kind).column_definitions();
    columns.as_array().unwrap().iter().map(|column| column["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn columns_match_kubernetes_names_and_priorities() {
    for (kind, narrow, wide) in [
        (TableKind::Namespace, "Name Status Age", ""),
        (
            TableKind::Node,
            "Name Status Roles Age Version",
            "Internal-IP External-IP OS-Image Kernel-Version Container-Runtime",
        ),
        (TableKind::Pod, "Name Ready Status Restarts Age", "IP Node Nominated_Node Readiness_Gates"),
        (TableKind::Service, "Name Type Cluster-IP External-IP Port(s) Age", "Selector"),
        (TableKind::Endpoints, "Name Endpoints Age", ""),
        (TableKind::Event, "Last_Seen Type Reason Object Message", "Subobject Source First_Seen Count Name"),
        (TableKind::EndpointSlice, "Name AddressType Ports Endpoints Age", ""),
        (TableKind::Lease, "Name Holder Age", ""),
        (TableKind::ServiceCidr, "Name CIDRs Age", ""),
        (TableKind::IpAddress, "Name ParentRef Age", ""),
        (TableKind::Deployment, "Name Ready Up-to-date Available Age", "Containers Images Selector"),
        (TableKind::StatefulSet, "Name Ready Age", "Containers Images"),
        (
            TableKind::DaemonSet,
            "Name Desired Current Ready Up-to-date Available Node_Selector Age",
            "Containers Images Selector",
        ),
        (TableKind::ReplicaSet, "Name Desired Current Ready Age", "Containers Images Selector"),
        (TableKind::ConfigMap, "Name Data Age", ""),
        (TableKind::Secret, "Name Type Data Age", ""),
        (TableKind::Ingress, "Name Class Hosts Address Ports Age", ""),
        (TableKind::IngressClass, "Name Controller Parameters Age", ""),
    ] {
        let columns = Layout::Kind(kind).column_definitions();
        let names_with_priority = |priority: i64| {
            let columns = columns.as_array().unwrap().iter().filter(|column| column["priority"] == priority);
            columns.map(|column| column["name"].as_str().unwrap().replace(' ', "_")).collect::<Vec<_>>().join(" ")
        };
        assert_eq!((names_with_priority(0).as_str(), names_with_priority(1).as_str()), (narrow, wide), "{kind:?}");
        for column in columns.as_array().unwrap() {
            assert_eq!(column["format"] == "name", column["name"] == "Name", "{kind:?}");
        }
        assert!(columns.as_array().unwrap().iter().all(|column| column["type"] == "string"));
    }
}

#[test]
fn resource_quota_row_shows_used_and_hard() {
    let status =
        json!({"hard": {"services": "5", "limits.cpu": "2", "pods": "10"}, "used": {"pods": "3", "services": "0"}});
    let row =
        Layout::stored(fairlead_proto::v1::Kind::ResourceQuota).row_cells(&object_with(json!({"status": status})), NOW);
    assert_eq!(row, ["x", "pods: 3/10, services: 0/5", "limits.cpu: 0/2", "5d3h"]);
}

#[test]
fn address_pool_row_shows_use_and_selection() {
    let spec = json!({
        "mode": "Routed", "addresses": ["192.0.2.200", "2001:db8::/120"], "autoAssign": false,
        "loadBalancerClass": "edge", "interfaces": ["eth1", "eth2"], "nodeSelector": {"rack": "a"},
    });
    assert_eq!(
        cells(TableKind::AddressPool, json!({"spec": spec, "status": {"assigned": 2, "available": 255}})),
        ["Routed", "192.0.2.200,2001:db8::/120", "2", "255", "false", "edge", "eth1,eth2", "rack=a"]
    );
    assert_eq!(cells(TableKind::AddressPool, json!({}))[2..], ["0", "0", "true", "<none>", "<none>", "<none>"]);
}

#[test]
fn deployment_row_shows_ready_replicas_and_selector() {
    let expressions = json!([
        {"key": "tier", "operator": "NotIn", "values": ["b", "a"]}, {"key": "canary", "operator": "DoesNotExist"},
    ]);
    let spec = json!({
        "replicas": 3, "selector": {"matchLabels": {"run": "web"}, "matchExpressions": expressions},
        "template": {"spec": {"containers": [{"name": "a", "image": "x:1"}, {"name": "b", "image": "y"}]}},
    });
    let status = json!({"readyReplicas": 2, "updatedReplicas": 3, "availableReplicas": 1});
    assert_eq!(
        cells(TableKind::Deployment, json!({"spec": spec, "status": status})),
        ["2/3", "3", "1", "a,b", "x:1,y", "!canary,run=web,tier notin (a,b)"]
    );
}

#[test]
fn ingress_row_abbreviates_hosts() {
    assert_eq!(cells(TableKind::Ingress, json!({"spec": {"rules": [{}]}})), ["<none>", "*", "", "80"]);
    let rules = ["a", "b", "c", "d"].map(|host| json!({"host": host}));
    let spec = json!({"ingressClassName": "edge", "rules": rules, "tls": [{}]});
    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    assert_eq!(
        cells(TableKind::Ingress, json!({"spec": spec, "status": status})),
        ["edge", "a,b,c + 1 more...", "192.0.2.1", "80, 443"]
    );
}

#[test]
fn rows_include_name_and_age() {
    for kind in ALL_KINDS.into_iter().filter(|kind| *kind != TableKind::Event) {
        let row = row_cells(kind, &object_with(json!({})), NOW);
        assert_eq!(row[0], "x");
        let age = column_names(kind).iter().position(|name| name == "Age").unwrap();
        assert_eq!(row[age], "5d3h", "{kind:?}");
    }
    let event = row_cells(TableKind::Event, &object_with(json!({"firstTimestamp": "x", "count": 0})), NOW);
    assert_eq!((event[0].as_str(), event[8].as_str(), event[9].as_str()), (Some("<unknown>"), Some("1"), Some("x")));
    assert_eq!(row_cells(TableKind::Lease, &json!({}), NOW), ["", "", "<unknown>"]);
}

#[test]
fn service_addresses_and_ports_depend_on_type() {
    let ingress = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}, {"hostname": "lb.example.com"}, {}, {"ip": "192.0.2.10"}]}});
    for (spec, status, expected) in [
        (json!({"type": "ClusterIP", "clusterIPs": ["10.0.0.1", "fd00::1"]}), json!({}), "ClusterIP 10.0.0.1 <none>"),
        (json!({"type": "ClusterIP", "clusterIPs": ["None"]}), json!({}), "ClusterIP None <none>"),
        (json!({"type": "NodePort"}), json!({}), "NodePort <none> <none>"),
        (
            json!({"type": "NodePort", "externalIPs": ["198.51.100.2", "198.51.100.1"]}),
            json!({}),
            "NodePort <none> 198.51.100.2,198.51.100.1",
        ),
        (json!({"type": "LoadBalancer"}), json!({}), "LoadBalancer <none> <pending>"),
        (json!({"type": "LoadBalancer"}), ingress.clone(), "LoadBalancer <none> 192.0.2.10,192.0.2.9,lb.example.com"),
        (
            json!({"type": "LoadBalancer", "externalIPs": ["198.51.100.1"]}),
            ingress,
            "LoadBalancer <none> 192.0.2.10,192.0.2.9,lb.example.com,198.51.100.1",
        ),
        (
            json!({"type": "LoadBalancer", "externalIPs": ["198.51.100.1"]}),
            json!({}),
            "LoadBalancer <none> 198.51.100.1",
        ),
        (json!({"type": "ExternalName", "externalName": "example.com"}), json!({}), "ExternalName <none> example.com"),
        (json!({"type": "Other"}), json!({}), "Other <none> <unknown>"),
    ] {
        let cells = cells(TableKind::Service, json!({"spec": spec, "status": status}));
        assert_eq!(cells[..3].join(" "), expected);
        assert_eq!(cells[3..], ["<none>", "<none>"]);
    }
    let ports =
        json!([{"port": 80, "nodePort": 30080, "protocol": "TCP"}, {"port": 53, "protocol": "UDP", "nodePort": 0}]);
    let service = cells(TableKind::Service, json!({"spec": {"ports": ports, "selector": {"b": "2", "a": "1"}}}));
    assert_eq!(service[3..], ["80:30080/TCP,53/UDP", "a=1,b=2"]);
}

#[test]
fn endpoints_are_truncated_after_three() {
    let addresses = |count: usize| (1..=count).map(|index| json!({"ip": format!("10.0.0.{index}")})).collect::<Value>();
    let subset = |count: usize, ports: Value| json!({"addresses": addresses(count), "ports": ports});
    let shown = |subsets: Value| cells(TableKind::Endpoints, json!({"subsets": subsets})).remove(0);
    let web = json!([{"port": 80}]);
    assert_eq!(cells(TableKind::Endpoints, json!({})), ["<none>"]);
    assert_eq!(shown(json!([])), "<none>");
    assert_eq!(shown(json!([{"notReadyAddresses": addresses(1), "ports": web}])), "");
    assert_eq!(shown(json!([subset(3, web.clone())])), "10.0.0.1:80,10.0.0.2:80,10.0.0.3:80");
    assert_eq!(shown(json!([subset(5, web.clone())])), "10.0.0.1:80,10.0.0.2:80,10.0.0.3:80 + 2 more...");
    let two_ports = json!([{"port": 80}, {"port": 443}]);
    assert_eq!(shown(json!([subset(2, two_ports)])), "10.0.0.1:80,10.0.0.2:80,10.0.0.1:443 + 1 more...");
    assert_eq!(shown(json!([subset(1, json!([])), subset(3, web)])), "10.0.0.1,10.0.0.1:80,10.0.0.2:80 + 1 more...");
    assert_eq!(shown(json!([{"addresses": [{"ip": "fd00::1"}], "ports": [{"port": 80}]}])), "[fd00::1]:80");
}

#[test]
fn slice_shows_ports_and_addresses() {
    let slice = |ports: Value, endpoints: Value| {
        cells(TableKind::EndpointSlice, json!({"addressType": "IPv4", "ports": ports, "endpoints": endpoints}))
    };
    assert_eq!(slice(json!(null), json!([])), ["IPv4", "<unset>", "<unset>"]);
    let ports = json!([{"port": 80}, {"name": "any"}, {}, {"port": 1}, {"port": 2}]);
    let endpoints = json!([{"addresses": ["a", "b"]}, {"addresses": ["c"]}, {"addresses": ["d"]}]);
    assert_eq!(slice(ports, endpoints), ["IPv4", "80,any,* + 2 more...", "a,b,c + 1 more..."]);
}

#[test]
fn node_shows_status_roles_and_system_info() {
    let ready = |status: &str| json!({"conditions": [{"type": "MemoryPressure", "status": "True"}, {"type": "Ready", "status": status}]});
    let schedulable = json!({});
    let unschedulable = json!({"unschedulable": true});
    for (spec, status, expected) in [
        (&schedulable, ready("True"), "Ready"),
        (&schedulable, ready("False"), "NotReady"),
        (&schedulable, ready("Unknown"), "NotReady"),
        (&schedulable, json!({}), "Unknown"),
        (&unschedulable, ready("True"), "Ready,SchedulingDisabled"),
        (&unschedulable, json!({}), "Unknown,SchedulingDisabled"),
    ] {
        assert_eq!(cells(TableKind::Node, json!({"spec": spec, "status": status}))[0], expected);
    }
    let roles = |labels: Value| cells(TableKind::Node, json!({"metadata": {"labels": labels}})).remove(1);
    assert_eq!(roles(json!({"a": "b", "node-role.kubernetes.io/": "", "kubernetes.io/role": ""})), "<none>");
    let several = json!({"node-role.kubernetes.io/worker": "", "kubernetes.io/role": "db", "node-role.kubernetes.io/control-plane": ""});
    assert_eq!(roles(several), "control-plane,db,worker");
    assert_eq!(cells(TableKind::Node, json!({}))[2..], ["", "<none>", "<none>", "<unknown>", "<unknown>", "<unknown>"]);
    let status = json!({
        "addresses": [{"type": "Hostname", "address": "h"}, {"type": "InternalIP", "address": "10.1.0.1"},
                      {"type": "InternalIP", "address": "fd00::1"}, {"type": "ExternalIP", "address": "192.0.2.1"}],
        "nodeInfo": {"kubeletVersion": "v1.37.1", "osImage": "Debian", "kernelVersion": "6.1",
                     "containerRuntimeVersion": "containerd://2"},
    });
    let expected = ["v1.37.1", "10.1.0.1", "192.0.2.1", "Debian", "6.1", "containerd://2"];
    assert_eq!(cells(TableKind::Node, json!({"status": status}))[2..], expected);
}

#[test]
fn renders_namespace_lease_cidr_and_ip_address_cells() {
    assert_eq!(cells(TableKind::Namespace, json!({"status": {"phase": "Active"}})), ["Active"]);
    assert_eq!(cells(TableKind::Lease, json!({"spec": {"holderIdentity": "n1"}})), ["n1"]);
    assert_eq!(
        cells(TableKind::ServiceCidr, json!({"spec": {"cidrs": ["10.0.0.0/16", "fd00::/112"]}})),
        ["10.0.0.0/16,fd00::/112"]
    );
    let parent = |parent_ref: Value| cells(TableKind::IpAddress, json!({"spec": {"parentRef": parent_ref}})).remove(0);
    assert_eq!(parent(Value::Null), "<none>");
    let service = json!({"resource": "services", "namespace": "default", "name": "kubernetes"});
    assert_eq!(parent(service), "services/default/kubernetes");
    assert_eq!(parent(json!({"group": "Example.com", "resource": "vips", "name": "A"})), "vips.example.com/A");
}

/// Returns the Ready, Status and Restarts cells of a pod, joined by spaces.
fn pod_summary(overrides: Value) -> String {
    cells(TableKind::Pod, overrides)[..3].join(" ")
}

#[test]
fn pod_status_summarizes_containers() {
    let spec = json!({"containers": [{"name": "a"}, {"name": "b"}]});
    let running = json!({"ready": true, "state": {"running": {}}});
    let waiting = |reason: &str| json!({"restartCount": 3, "state": {"waiting": {"reason": reason}}});
    let terminated = |details: Value| json!({"state": {"terminated": details}});
    let completed = terminated(json!({"exitCode": 0, "reason": "Completed"}));
    let ready = json!([{"type": "Ready", "status": "True"}]);
    for (status, expected) in [
        (json!({"phase": "Pending"}), "0/2 Pending 0"),
        (json!({"phase": "Failed", "reason": "Evicted"}), "0/2 Evicted 0"),
        (json!({"phase": "Running", "containerStatuses": [running, running]}), "2/2 Running 0"),
        (
            json!({"phase": "Running", "containerStatuses": [running, waiting("CrashLoopBackOff")]}),
            "1/2 CrashLoopBackOff 3",
        ),
        (json!({"phase": "Running", "containerStatuses": [waiting("First"), waiting("Second")]}), "0/2 First 6"),
        (
            json!({"phase": "Running", "containerStatuses": [running, terminated(json!({"signal": 9}))]}),
            "1/2 Signal:9 0",
        ),
        (
            json!({"phase": "Running", "containerStatuses": [running, terminated(json!({"exitCode": 2}))]}),
            "1/2 ExitCode:2 0",
        ),
        (json!({"phase": "Succeeded", "containerStatuses": [completed, completed]}), "0/2 Completed 0"),
        (json!({"phase": "Running", "containerStatuses": [running, completed]}), "1/2 NotReady 0"),
        (json!({"phase": "Running", "containerStatuses": [running, completed], "conditions": ready}), "1/2 Running 0"),
        (
            json!({"phase": "Pending", "conditions": [{"type": "PodScheduled", "reason": "SchedulingGated"}]}),
            "0/2 SchedulingGated 0",
        ),
    ] {
        assert_eq!(pod_summary(json!({"spec": spec, "status": status})), expected);
    }
}

#[test]
fn blocking_init_container_determines_status() {
    let spec = json!({"containers": [{"name": "a"}], "initContainers": [{"name": "i"}, {"name": "j"}]});
    let done = json!({"name": "i", "restartCount": 2, "state": {"terminated": {"exitCode": 0}}});
    let second = |state: Value| json!([done, {"name": "j", "restartCount": 1, "state": state}]);
    for (state, expected) in [
        (json!({"running": {}}), "0/1 Init:1/2 3"),
        (json!({"waiting": {"reason": "PodInitializing"}}), "0/1 Init:1/2 3"),
        (json!({"waiting": {"reason": "ImagePullBackOff"}}), "0/1 Init:ImagePullBackOff 3"),
        (json!({"terminated": {"exitCode": 4}}), "0/1 Init:ExitCode:4 3"),
        (json!({"terminated": {"exitCode": 137, "signal": 9}}), "0/1 Init:Signal:9 3"),
        (json!({"terminated": {"exitCode": 1, "reason": "Error"}}), "0/1 Init:Error 3"),
        (json!({"terminated": {"exitCode": 0, "reason": "Completed"}}), "0/1 Pending 0"),
    ] {
        let status = json!({"phase": "Pending", "initContainerStatuses": second(state)});
        assert_eq!(pod_summary(json!({"spec": spec, "status": status})), expected);
    }
    let status = json!({
        "phase": "Running", "initContainerStatuses": second(json!({"terminated": {"exitCode": 1}})),
        "conditions": [{"type": "Initialized", "status": "True"}],
        "containerStatuses": [{"ready": true, "state": {"running": {}}}],
    });
    assert_eq!(pod_summary(json!({"spec": spec, "status": status})), "1/1 Init:ExitCode:1 0");
}

#[test]
fn sidecars_count_as_containers() {
    let spec = json!({"containers": [{"name": "a"}], "initContainers": [{"name": "s", "restartPolicy": "Always"}]});
    let sidecar = |ready: bool, started: bool| json!([{"name": "s", "restartCount": 2, "ready": ready, "started": started, "state": {"running": {}}}]);
    let app = json!([{"restartCount": 1, "ready": true, "state": {"running": {}}}]);
    for (ready, started, expected) in
        [(true, true, "2/2 Running 3"), (false, true, "1/2 Running 3"), (false, false, "0/2 Init:0/1 2")]
    {
        let status =
            json!({"phase": "Running", "initContainerStatuses": sidecar(ready, started), "containerStatuses": app});
        assert_eq!(pod_summary(json!({"spec": spec, "status": status})), expected);
    }
}

#[test]
fn restarts_include_time_since_last_restart() {
    let terminated = |finished_at: &str| json!({"terminated": {"finishedAt": finished_at}});
    let statuses = json!([
        {"restartCount": 2, "lastState": terminated("2023-11-14T22:03:20Z")},
        {"restartCount": 1, "lastState": terminated("2023-11-14T20:13:20Z")},
    ]);
    assert_eq!(cells(TableKind::Pod, json!({"status": {"containerStatuses": statuses}}))[2], "3 (10m ago)");
    let no_restarts = json!([{"restartCount": 0, "lastState": terminated("2023-11-14T22:03:20Z")}]);
    assert_eq!(cells(TableKind::Pod, json!({"status": {"containerStatuses": no_restarts}}))[2], "0");
}

#[test]
fn deleted_pod_is_terminating_unless_completed_or_node_lost() {
    let deleted = |status: Value| {
        pod_summary(json!({"metadata": {"deletionTimestamp": "2023-11-14T22:13:00Z"}, "status": status}))
    };
    assert_eq!(deleted(json!({"phase": "Running"})), "0/0 Terminating 0");
    assert_eq!(deleted(json!({"phase": "Succeeded"})), "0/0 Succeeded 0");
    assert_eq!(deleted(json!({"phase": "Failed"})), "0/0 Failed 0");
    assert_eq!(deleted(json!({"phase": "Running", "reason": "NodeLost"})), "0/0 Unknown 0");
    assert_eq!(pod_summary(json!({"status": {"phase": "Running", "reason": "NodeLost"}})), "0/0 NodeLost 0");
}

#[test]
fn pod_wide_columns_show_ip_node_and_gates() {
    let wide = |overrides: Value| cells(TableKind::Pod, overrides)[3..].to_vec();
    assert_eq!(wide(json!({})), ["<none>"; 4]);
    let spec = json!({"nodeName": "n1", "readinessGates": [{"conditionType": "a"}, {"conditionType": "b"}, {"conditionType": "c"}]});
    let status = json!({"podIPs": [{"ip": "10.1.0.5"}, {"ip": "fd00::5"}], "nominatedNodeName": "n2",
                        "conditions": [{"type": "a", "status": "True"}, {"type": "b", "status": "False"}]});
    assert_eq!(wide(json!({"spec": spec, "status": status})), ["10.1.0.5", "n1", "n2", "1/3"]);
}

#[test]
fn table_has_kubernetes_structure() {
    let service = json!({"kind": "Service", "apiVersion": "v1", "metadata": {"name": "a", "uid": "u"}, "spec": {"type": "ClusterIP"}});
    let options = |include| TableOptions {
        metadata: json!({"resourceVersion": "7"}),
        include,
        now: NOW,
        ..TableOptions::default()
    };
    let render = |options| Layout::Kind(TableKind::Service).render_table([&service].into_iter(), options);
    let first_table = render(options(IncludeObject::default()));
    let keys: Vec<_> = first_table.as_object().unwrap().keys().collect();
    assert_eq!(keys, ["kind", "apiVersion", "metadata", "columnDefinitions", "rows"]);
    assert_eq!((&first_table["kind"], &first_table["apiVersion"]), (&json!("Table"), &json!("meta.k8s.io/v1")));
    assert_eq!(first_table["metadata"], json!({"resourceVersion": "7"}));
    assert_eq!(first_table["columnDefinitions"], Layout::Kind(TableKind::Service).column_definitions());
    assert_eq!(
        first_table["rows"][0]["cells"],
        json!(["a", "ClusterIP", "<none>", "<none>", "<none>", "<unknown>", "<none>"])
    );
    let partial =
        json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": {"name": "a", "uid": "u"}});
    assert_eq!(first_table["rows"][0]["object"], partial);
    assert_eq!(render(options(IncludeObject::Object))["rows"][0]["object"], service);
    assert_eq!(render(options(IncludeObject::None))["rows"][0]["object"], Value::Null);

    let later_table =
        render(TableOptions { without_columns: true, version: MetaVersion::V1Beta1, ..TableOptions::default() });
    assert_eq!(later_table["columnDefinitions"], Value::Null);
    assert_eq!(later_table["metadata"], json!({}));
    assert_eq!(later_table["apiVersion"], "meta.k8s.io/v1beta1");
    assert_eq!(later_table["rows"][0]["object"]["apiVersion"], "meta.k8s.io/v1beta1");
    let empty_table = Layout::Kind(TableKind::Pod).render_table(std::iter::empty(), TableOptions::default());
    assert_eq!(empty_table["rows"], json!([]));
}

#[test]
fn only_completed_pods_have_row_conditions() {
    let rows = |kind, phase: &str| {
        let object = json!({"status": {"phase": phase}});
        let table = Layout::Kind(kind).render_table([&object].into_iter(), TableOptions::default());
        table["rows"].clone()
    };
    assert_eq!(rows(TableKind::Pod, "Running")[0].get("conditions"), None);
    assert_eq!(rows(TableKind::Namespace, "Succeeded")[0].get("conditions"), None);
    for (phase, message) in [("Succeeded", "The pod has completed successfully."), ("Failed", "The pod failed.")] {
        let expected = json!([{"type": "Completed", "status": "True", "reason": phase, "message": message}]);
        assert_eq!(rows(TableKind::Pod, phase)[0]["conditions"], expected);
    }
}

#[test]
fn partial_metadata_contains_only_metadata() {
    let expected = |metadata: Value| json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata});
    assert_eq!(
        partial_metadata(&json!({"metadata": {"name": "a"}, "spec": {}}), MetaVersion::V1),
        expected(json!({"name": "a"}))
    );
    assert_eq!(partial_metadata(&json!({}), MetaVersion::V1), expected(json!({})));
}

#[test]
fn parses_include_object() {
    for (text, expected) in [
        ("", IncludeObject::Metadata),
        ("Metadata", IncludeObject::Metadata),
        ("Object", IncludeObject::Object),
        ("None", IncludeObject::None),
    ] {
        assert_eq!(IncludeObject::parse(text), Ok(expected));
    }
    let message = IncludeObject::parse("all").unwrap_err();
    assert!(message.ends_with("Invalid value: \"all\": must be 'Metadata', 'Object', 'None', or empty"), "{message}");
}

/// Generates JSON with the keys that rows read and values of arbitrary types.
fn any_value() -> impl Strategy<Value = Value> {
    let keys = prop::sample::select(vec![
        "metadata",
        "spec",
        "status",
        "name",
        "creationTimestamp",
        "deletionTimestamp",
        "labels",
        "containers",
        "state",
        "initContainers",
        "containerStatuses",
        "initContainerStatuses",
        "terminated",
        "waiting",
        "reason",
        "restartCount",
        "conditions",
        "type",
        "subsets",
        "addresses",
        "ports",
        "port",
        "endpoints",
        "parentRef",
        "clusterIPs",
        "selector",
        "loadBalancer",
        "ingress",
        "ip",
        "restartPolicy",
        "started",
        "lastState",
        "finishedAt",
        "podIPs",
        "cidrs",
    ]);
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        prop::sample::select(vec!["", "x", "Always", "Ready", "LoadBalancer", "-009999-01-01T00:00:00Z"])
            .prop_map(Value::from),
    ];
    leaf.prop_recursive(6, 64, 6, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..5).prop_map(Value::from),
            prop::collection::vec((keys.clone(), inner), 0..8)
                .prop_map(|pairs| pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect::<Value>()),
        ]
    })
}

proptest! {
    #[test]
    fn any_object_has_string_cell_per_column(object in any_value(), now in any::<i64>()) {
        for kind in ALL_KINDS {
            let row = row_cells(kind, &object, now);
            prop_assert_eq!(row.len(), column_names(kind).len());
            prop_assert!(row.iter().all(Value::is_string));
        }
    }

    #[test]
    fn truncated_endpoints_count_adds_up(count in 0usize..40, ports in 1usize..4) {
let addresses: Value = (0..count).map(|index| json!({"ip": index.to_string()})).collect();
let port_list: Value = (0..ports).map(|index| json!({"port": index})).collect();
        let shown = cells(TableKind::Endpoints, json!({"subsets": [{"addresses": addresses, "ports": port_list}]})).remove(0);
        let (named, more) = shown.split_once(" + ").unwrap_or((&shown, "0 "));
        let named = named.split(',').filter(|item| !item.is_empty()).count();
        let more: usize = more.split(' ').next().unwrap().parse().unwrap();
        prop_assert_eq!(named + more, count * ports);
        prop_assert_eq!(named, 3.min(count * ports));
    }
}
