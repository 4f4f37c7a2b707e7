//! The `Hosts` service, as `fairlead join`, `leave` and `expose` call it.

use super::{connect, create_join_token, is_live, start_agent};
use crate::common::{Cluster, eventually, service};
use fairlead_proto::tls::Credentials;
use fairlead_proto::token::JoinToken;
use fairlead_proto::v1::hosts_client::HostsClient;
use fairlead_proto::v1::{ExposeChange, ExposeRequest, HostRequest, PreflightRequest};
use std::path::Path;
use tokio::runtime::Runtime;
use tonic::Code;
use tonic::transport::Channel;

fn client(runtime: &Runtime, server: &str, ca: &Path, certificate: Option<&Path>) -> HostsClient<Channel> {
    let pem = certificate.map(|path| std::fs::read_to_string(path).unwrap()).unwrap_or_default();
    let credentials = Credentials { ca: std::fs::read_to_string(ca).unwrap(), certificate: pem.clone(), key: pem };
    HostsClient::new(runtime.block_on(connect(server, &credentials)).unwrap())
}

#[test]
fn preflight_names_the_obstacle_and_keeps_the_token() {
    let (cluster, runtime) = (Cluster::start_secure(1, &[]), Runtime::new().unwrap());
    let mut hosts = client(&runtime, &cluster.grpc(0), &cluster.data_dir(0).join("pki/client-ca.pem"), None);
    let single_use = create_join_token(&cluster, &["--single-use"]);
    let for_servers = create_join_token(&cluster, &["--role", "server"]);
    let mut ask = |token: &str, role: &str, name: &str, address: &str, ports: &[u32]| {
        let JoinToken { id: token_id, secret: token_secret, .. } = token.parse().unwrap();
        let (role, name, address, ports) = (role.into(), name.into(), address.into(), ports.to_vec());
        let request = PreflightRequest { token_id, token_secret, role, name, address, ports, is_node: false };
        runtime
            .block_on(hosts.preflight(request))
            .map(tonic::Response::into_inner)
            .map_err(|status| status.message().to_owned())
    };
    let described = ask(&single_use, "agent", "a", "127.0.0.2", &[]).unwrap().cluster.unwrap();
    assert_eq!((described.members.len(), described.cluster_domain.as_str()), (1, "cluster.local"));
    let wrong_secret = format!("{}{}", &single_use[..single_use.len() - 32], "0".repeat(32));
    assert!(ask(&wrong_secret, "agent", "a", "127.0.0.2", &[]).unwrap_err().contains("unknown"));
    assert!(ask(&single_use, "server", "a", "127.0.0.2", &[]).unwrap_err().contains("is for nodes"));
    assert!(ask(&single_use, "agent", "a", "127.0.0.2", &[7400]).unwrap_err().contains("only a server"));
    assert!(ask(&for_servers, "server", &described.server, "127.0.0.2", &[]).unwrap_err().contains("another --name"));

    let listen = || std::net::TcpListener::bind("127.0.0.2:0").unwrap();
    let port = |listener: &std::net::TcpListener| u32::from(listener.local_addr().unwrap().port());
    let (open, closed) = (listen(), port(&listen()));
    assert_eq!(ask(&for_servers, "server", "b", "127.0.0.2", &[port(&open), closed]).unwrap().closed_ports, [closed]);

    let _agent = start_agent(&cluster, "a", Some(&single_use));
    eventually("the token still admits the node", || is_live(&cluster, "a").then_some(()));
    let again = create_join_token(&cluster, &[]);
    assert!(ask(&again, "agent", "a", "127.0.0.2", &[]).unwrap_err().contains("a node named a already exists"));
}

#[test]
fn node_exposes_where_allowed_and_leaves_under_its_own_name_only() {
    let (cluster, runtime) = (Cluster::start_secure(1, &[]), Runtime::new().unwrap());
    let command = create_join_token(&cluster, &["--print-join-command"]);
    let token = command.strip_prefix("fairlead join ").unwrap();
    let (mut agent, _other) = (start_agent(&cluster, "a", Some(token)), start_agent(&cluster, "b", Some(token)));
    eventually("both nodes are live", || (is_live(&cluster, "a") && is_live(&cluster, "b")).then_some(()));
    let state = cluster.dir.path().join("a");
    let mut hosts = client(&runtime, &cluster.grpc(0), &state.join("ca.pem"), Some(&state.join("node.pem")));

    let mut expose = |name: &str| {
        let (namespace, name, protocol) = ("default".into(), name.into(), "TCP".into());
        let request =
            ExposeRequest { namespace, name, port: 80, protocol, node: "b".into(), ..ExposeRequest::default() };
        runtime
            .block_on(hosts.expose(request))
            .map(|response| response.into_inner().service)
            .map_err(|status| status.code())
    };
    assert_eq!(expose("web"), Err(Code::PermissionDenied));
    cluster.ok(&["label", "namespace", "default", "fairlead.io/node-services=allowed"], "");
    cluster.ok(&["apply", "-f", "-"], &service("taken"));
    assert_eq!(expose("taken"), Err(Code::AlreadyExists));
    let created = expose("web").unwrap();
    assert!(created.is_some() && expose("web").unwrap() == created);
    assert!((1..32).all(|index| expose(&format!("web-{index}")).is_ok()));
    assert_eq!(expose("one-too-many"), Err(Code::PermissionDenied));

    let mut change_port = |change: ExposeChange, port| {
        let (namespace, name, protocol) = ("default".into(), "web".into(), "TCP".into());
        let request = ExposeRequest { namespace, name, port, protocol, change: change.into(), node: String::new() };
        let service = runtime.block_on(hosts.expose(request)).ok()?.into_inner().service;
        Some(service.and_then(|service| service.spec).map_or(0, |spec| spec.ports.len()))
    };
    assert_eq!(change_port(ExposeChange::AddPort, 443), Some(2));
    assert_eq!(eventually("the unused port is removed", || change_port(ExposeChange::RemovePort, 80)), 1);
    assert_eq!(change_port(ExposeChange::RemovePort, 443), Some(0), "the Service goes with its last port");

    let claimed = || HostRequest { name: "b".into() };
    runtime.block_on(hosts.drain_node(claimed())).unwrap();
    let unschedulable = ["get", "nodes", "-o", "jsonpath={.items[?(@.spec.unschedulable==true)].metadata.name}"];
    assert_eq!(cluster.ok(&unschedulable, "").trim(), "a");
    agent.kill_9();
    for _ in 0..2 {
        runtime.block_on(hosts.delete_node(claimed())).unwrap();
        assert_eq!(cluster.ok(&["get", "nodes", "-o", "name"], ""), "node/b\n");
    }
}

#[test]
fn member_removes_itself_unless_it_is_the_last() {
    let (cluster, runtime) = (Cluster::start_secure(3, &[]), Runtime::new().unwrap());
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    let remove = |index: usize| {
        let pki = cluster.data_dir(index).join("pki");
        let mut hosts = client(&runtime, &cluster.grpc(0), &pki.join("client-ca.pem"), Some(&pki.join("server.pem")));
        runtime
            .block_on(hosts.remove_member(HostRequest::default()))
            .map(drop)
            .map_err(|status| status.message().to_owned())
    };
    for _ in 0..2 {
        eventually("the third member is removed", || remove(2).ok());
    }
    assert!(cluster.ok(&["status"], "").contains("two voters and tolerates no failure"));
    eventually("the second member is removed", || remove(1).ok());
    eventually("the last member is kept", || remove(0).unwrap_err().contains("last voter").then_some(()));
}
