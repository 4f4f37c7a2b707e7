//! Tests of the judgement, and the cluster that the tests of `status` share.

use super::*;
use crate::client::diagnosis::workloads::tests::unit;
use crate::client::model::restarts::Restarts;
use crate::client::model::tests::{endpoint, store};
use fairlead_proto::manifest;
use fairlead_proto::v1::{
    BackupStatus, Endpoint, Endpoints, HostCondition, HostConditionState, InactiveState, InactiveWorkload,
    MemberStatus, NodeProgress, Object, ObjectMeta, StatusResponse, TrafficFigures,
};
use fairlead_server::machine::derive::{AGENT_NOT_RESPONDING, HOST_UNREACHABLE};
use serde_json::{Value, json};

const NOW_S: i64 = 1_800_000_000;

fn ago(seconds: i64) -> String {
    jiff::Timestamp::from_second(NOW_S - seconds).unwrap().to_string()
}

fn object(mut value: Value) -> Object {
    value["apiVersion"] = if value["kind"] == "Lease" { "coordination.k8s.io/v1" } else { "v1" }.into();
    manifest::decode(&value).unwrap().object
}

/// The state of one copy of a Service.
#[derive(Clone, Copy, PartialEq)]
pub enum Copy {
    Ready,
    Unready,
    Lost,
    Draining,
}

pub struct Cluster(pub Model);

impl Cluster {
    /// Returns `hosts` hosts, of which three are servers, with `db` on host1 and `shop` on the first three.
    pub fn new(hosts: usize) -> Self {
        let names: Vec<String> = (1..=hosts).map(|number| format!("host{number}")).collect();
        let backups = BackupStatus { directory: "/backups".into(), interval_ms: 1_000, newest_ms: 1 };
        let member = |name: &String| MemberStatus {
            name: name.clone(),
            voter: true,
            leader: name == "host1",
            grpc_address: format!("{name}:7400"),
            backups: Some(backups.clone()),
            ..MemberStatus::default()
        };
        let node = |name: &String| NodeProgress {
            name: name.clone(),
            live: true,
            mode: "nftables".into(),
            server: "host1".into(),
            host_conditions: vec![HostCondition { state: HostConditionState::Ok.into(), ..HostCondition::default() }],
            ..NodeProgress::default()
        };
        let (members, nodes) = (names.iter().take(3).map(member).collect(), names.iter().map(node).collect());
        let mut cluster = Self(Model::default());
        cluster.0.set_status(StatusResponse { members, nodes, ..StatusResponse::default() }, 0, NOW_S * 1_000);
        for (number, name) in (11..).zip(&names) {
            let addresses = json!([{"type": "InternalIP", "address": format!("10.0.0.{number}")}]);
            let node = object(json!({"kind": "Node", "metadata": {"name": name}, "status": {"addresses": addresses}}));
            store(&mut cluster.0, [node]);
        }
        cluster.set_service("db", &[(1, Copy::Ready)], 4.0);
        cluster.set_service("shop", &[(1, Copy::Ready), (2, Copy::Ready), (3, Copy::Ready)], 120.0);
        cluster
    }

    /// Replaces a Service. Its `copies` are on the hosts with those numbers.
    pub fn set_service(&mut self, name: &str, copies: &[(usize, Copy)], connections_per_second: f64) {
        let metadata = |own: &str| json!({"name": own, "namespace": "default", "labels": {"app": name}});
        let pod = |host: usize, copy: Copy| {
            let status = if copy == Copy::Unready { "False" } else { "True" };
            let ready = json!({"type": "Ready", "status": status, "reason": "ProbeFailed", "message": "status 500"});
            object(json!({"kind": "Pod", "metadata": metadata(&format!("{name}-host{host}")),
                "spec": {"nodeName": format!("host{host}")}, "status": {"podIP": "10.0.0.1", "conditions": [ready]}}))
        };
        (1..=3).for_each(|host| self.0.objects.set(&pod(host, Copy::Ready).key(), None));
        let to_endpoint = |(host, copy): &(usize, Copy)| Endpoint {
            lost: *copy == Copy::Lost,
            terminating: *copy == Copy::Draining,
            ..endpoint(&format!("{name}-host{host}"), &format!("host{host}"), *copy == Copy::Ready)
        };
        let record = Endpoints {
            metadata: Some(ObjectMeta { name: name.into(), namespace: "default".into(), ..ObjectMeta::default() }),
            endpoints: copies.iter().map(to_endpoint).collect(),
            ..Endpoints::default()
        };
        let address = format!("10.96.0.{}", name.len());
        let spec = json!({"type": "ClusterIP", "clusterIP": address, "clusterIPs": [address], "selector": {"app": name},
            "ports": [{"port": 80, "protocol": "TCP", "targetPort": 8080}]});
        let service = object(json!({"kind": "Service", "metadata": metadata(name), "spec": spec}));
        let pods = copies.iter().map(|(host, copy)| pod(*host, *copy));
        store(&mut self.0, pods.chain([service, Object::from(record)]));
        let figures = TrafficFigures { connections_per_second, ..TrafficFigures::default() };
        self.0.totals.entry("default".into()).or_default().insert(name.into(), figures);
    }

    pub fn status(&mut self) -> &mut StatusResponse {
        self.0.status.as_mut().unwrap()
    }

    /// Makes a host's agent silent for `seconds`. Its server is, too, if the host is unreachable.
    pub fn silence(&mut self, host: usize, reason: &str, seconds: i64) {
        self.status().nodes[host - 1].live = false;
        if let Some(member) = self.status().members.get_mut(host - 1).filter(|_| reason == HOST_UNREACHABLE) {
            (member.error, member.backups) = ("no response within 1 s".into(), None);
        }
        let node = self.0.objects.nodes.get_mut(&format!("host{host}")).unwrap();
        node.status.as_mut().unwrap().conditions = vec![fairlead_proto::v1::Condition {
            r#type: "Ready".into(),
            status: "Unknown".into(),
            reason: reason.into(),
            last_transition_time: ago(seconds),
            ..Default::default()
        }];
    }

    pub fn drain(&mut self, host: usize, seconds: i64) {
        let node = self.0.objects.nodes.get_mut(&format!("host{host}")).unwrap();
        let marks = [("fairlead.io/drain", "true".to_owned()), ("node.fairlead.io/drained-since", ago(seconds))];
        node.metadata.as_mut().unwrap().annotations.extend(marks.map(|(key, value)| (key.to_owned(), value)));
    }

    /// Adds a unit of `service` that does not run.
    pub fn add_inactive(&mut self, service: &str, host: usize, state: InactiveState) {
        let mut all: Vec<_> = self.0.objects.inactive.iter().map(|known| InactiveWorkload::clone(known)).collect();
        all.push(InactiveWorkload {
            name: service.into(),
            node: format!("host{host}"),
            program: format!("{service}.service"),
            labels: [("app".to_owned(), service.to_owned())].into(),
            age_seconds: 180,
            ..unit(state)
        });
        self.0.objects.set_inactive(all);
        self.0.objects.refresh_summaries();
    }

    fn begin_restart(&mut self, service: &str, host: usize, renewed_seconds_ago: i64) {
        let renewed = ago(renewed_seconds_ago).replace('Z', ".000000Z");
        let metadata = json!({"name": format!("fairlead-restart-{service}"), "namespace": "default"});
        let spec = json!({"holderIdentity": format!("host{host}"), "renewTime": renewed});
        let lease = object(json!({"kind": "Lease", "metadata": metadata, "spec": spec}));
        self.0.restarts = Restarts::from_leases(&[lease], NOW_S);
    }

    pub fn judge(&self) -> Overview {
        judge(&self.0, &self.0.node_reports(), &self.0.service_rows(), NOW_S)
    }

    fn keys(&self) -> Vec<String> {
        self.judge().problems.into_iter().map(|problem| problem.key).collect()
    }

    fn states(&self) -> Vec<String> {
        self.judge().services.into_iter().map(|service| service.state.text).collect()
    }
}

#[test]
fn a_dead_host_is_one_problem_that_names_the_services_it_took() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.judge().verdict(), "All is well");
    cluster.silence(3, HOST_UNREACHABLE, 300);
    cluster.set_service("shop", &[(1, Copy::Ready), (2, Copy::Ready), (3, Copy::Lost)], 0.0);
    assert_eq!(cluster.judge().verdict(), "1 problem: host3 went down, 5 minutes ago");
    assert_eq!(cluster.states(), ["healthy", "degraded"]);
    cluster.set_service("db", &[(3, Copy::Lost)], 0.0);
    assert_eq!(cluster.judge().verdict(), "1 problem: db is down: host3 went down, 5 minutes ago");
    assert_eq!(cluster.keys(), ["host/host3"]);
}

#[test]
fn a_host_whose_server_and_agent_have_just_gone_silent_is_down() {
    let mut cluster = Cluster::new(3);
    cluster.status().members[2].error = "no response within 1 s".into();
    cluster.status().nodes[2].server.clear();
    assert_eq!(cluster.judge().verdict(), "1 problem: host3 went down");
    cluster.status().members[2].error = "connection refused".into();
    assert_eq!(cluster.judge().hosts[2].state.text, "daemons down");
}

#[test]
fn missing_quorum_is_explained_by_the_servers_states() {
    use fairlead_proto::v1::MemberState::{CutOff, Serving, Stalled, Unspecified};
    let judge = |states: [fairlead_proto::v1::MemberState; 3]| {
        let mut cluster = Cluster::new(3);
        cluster.status().server = "host2".into();
        for (member, state) in cluster.status().members.iter_mut().zip(states) {
            (member.leader, member.state) = (false, state.into());
            member.error = if state == Unspecified { "no response within 1 s".into() } else { String::new() };
        }
        super::judge_without_quorum(&cluster.0)
    };
    let stalled = judge([Stalled; 3]);
    assert!(stalled.verdict().contains("no quorum, because the disks of host1"), "{}", stalled.verdict());
    assert_eq!(stalled.hosts[0].state.text, "server: disk stalled");

    let cut_off = judge([Unspecified, CutOff, Serving]);
    assert!(cut_off.verdict().contains("host2 is cut off from the leader"), "{}", cut_off.verdict());
    let states: Vec<&str> = cut_off.hosts.iter().map(|host| host.state.text.as_str()).collect();
    assert_eq!(states, ["unreachable", "server: cut off", "server: serving"]);
}

#[test]
fn another_fault_is_not_hidden_behind_a_dead_host() {
    let mut cluster = Cluster::new(3);
    cluster.silence(3, HOST_UNREACHABLE, 300);
    for first in [Copy::Ready, Copy::Unready] {
        cluster.set_service("shop", &[(1, first), (2, Copy::Unready), (3, Copy::Lost)], 0.0);
        assert_eq!(cluster.keys(), ["host/host3", "service/default/shop"]);
    }
}

#[test]
fn a_failed_copy_keeps_its_key_when_the_service_goes_down() {
    let mut cluster = Cluster::new(3);
    cluster.set_service("shop", &[(1, Copy::Ready)], 0.0);
    cluster.add_inactive("shop", 2, InactiveState::Failed);
    assert_eq!(cluster.keys(), ["workload/host2/shop.service"]);
    cluster.set_service("shop", &[], 0.0);
    assert_eq!(cluster.keys(), ["workload/host2/shop.service"]);
    assert!(cluster.judge().verdict().starts_with("1 problem: shop is down: shop.service failed on host2"));
    cluster.add_inactive("shop", 1, InactiveState::Failed);
    assert_eq!(cluster.keys(), ["service/default/shop", "workload/host2/shop.service", "workload/host1/shop.service"]);
}

#[test]
fn a_deployment_is_no_problem_until_it_is_abandoned() {
    let mut cluster = Cluster::new(3);
    cluster.begin_restart("shop", 2, 1);
    for copies in [&[(1, Copy::Ready), (2, Copy::Draining)][..], &[], &[(1, Copy::Ready), (2, Copy::Unready)]] {
        cluster.set_service("shop", copies, 0.0);
        assert_eq!((cluster.keys().len(), cluster.states()[1].as_str()), (0, "restarting"));
    }
    cluster.begin_restart("shop", 2, 600);
    assert_eq!(cluster.judge().verdict(), "1 problem: shop is degraded: pod shop-host2: ProbeFailed: status 500");
}

#[test]
fn a_drain_and_a_reboot_are_no_problem_unless_the_host_stays_away() {
    let mut cluster = Cluster::new(3);
    cluster.drain(3, 60);
    cluster.set_service("shop", &[(1, Copy::Ready), (3, Copy::Draining)], 0.0);
    assert_eq!((cluster.keys().len(), cluster.states()[1].as_str()), (0, "healthy"));
    cluster.set_service("shop", &[(1, Copy::Ready)], 0.0);
    cluster.silence(3, HOST_UNREACHABLE, 30);
    assert_eq!((cluster.keys().len(), cluster.judge().hosts[2].state.text.as_str()), (0, "drained, down"));
    cluster.silence(3, HOST_UNREACHABLE, 7_200);
    assert_eq!(cluster.keys(), ["host/host3"]);
}

#[test]
fn a_stop_is_a_problem_only_if_it_was_the_last_copy() {
    let mut cluster = Cluster::new(3);
    cluster.add_inactive("db", 2, InactiveState::Stopped);
    assert_eq!((cluster.keys().len(), cluster.judge().notes.len()), (0, 1));
    cluster.set_service("db", &[], 0.0);
    assert_eq!(cluster.judge().verdict(), "1 problem: db is down: db.service is stopped on host2");
    assert_eq!(cluster.judge().notes, []);
}

#[test]
fn a_silent_agent_or_a_broken_node_is_one_problem() {
    let mut cluster = Cluster::new(3);
    cluster.silence(2, AGENT_NOT_RESPONDING, 10);
    assert_eq!(cluster.judge().verdict(), "1 problem: the agent on host2 stopped responding, 10 seconds ago");
    let mut cluster = Cluster::new(3);
    let condition = &mut cluster.status().nodes[1].host_conditions[0];
    condition.set_state(HostConditionState::Failing);
    condition.services = vec!["default/db".into(), "default/shop".into()];
    assert_eq!(cluster.keys(), ["node/host2"]);
}

#[test]
fn failing_backups_are_one_problem_whatever_the_alarm_says() {
    let mut cluster = Cluster::new(3);
    cluster.status().members.iter_mut().for_each(|member| member.clock_ms = 1_000_000);
    assert_eq!(cluster.keys(), ["backups"]);
    for text in ["the backup failed 2 times", "the backup failed: no space"] {
        let status = cluster.status();
        (status.members[0].alarms, status.members[0].alarm_names) = (vec![text.into()], vec!["backup".into()]);
        status.alarms = vec![text.into()];
        assert_eq!(cluster.keys(), ["backups"]);
    }
}
