//! Tests that `check` and `why` resolve names as a node's programs do, with glibc and a real agent.
//!
//! Everything runs in a private network namespace, and the agent has its own /etc/resolv.conf, /etc/nsswitch.conf and
//! /etc/hosts in a private mount namespace. Requires root, nftables and iproute2, and fails without them.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, text, write};
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::{DataplaneRequest, NameLookup, ResolveQuery};
use fairlead_testkit::net::Net;
use std::process::Command;

const FOREIGN_RESOLV_CONF: &str = "nameserver 127.0.0.9\n";
const CLUSTER_RESOLV_CONF: &str =
    "nameserver 169.254.74.53\nsearch default.svc.cluster.local svc.cluster.local cluster.local\n";
const MANIFESTS: &str = r#"
{"apiVersion": "v1", "kind": "List", "items": [
  {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
   "spec": {"clusterIP": "10.96.0.10", "ports": [{"port": 80}]}},
  {"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "web"},
   "subsets": [{"addresses": [{"ip": "10.244.1.2"}], "ports": [{"port": 8080}]}]},
  {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "x-peers"},
   "spec": {"clusterIP": "None", "ports": [{"port": 80}]}},
  {"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "x-peers"},
   "subsets": [{"addresses": [{"ip": "10.244.1.2"}], "notReadyAddresses": [{"ip": "10.244.2.2"}],
                "ports": [{"port": 8080}]}]},
  {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "alias"},
   "spec": {"type": "ExternalName", "externalName": "web.default.svc.cluster.local"}},
  {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "dangling"},
   "spec": {"type": "ExternalName", "externalName": "db.example.test"}}
]}"#;

/// Starts an agent that sees the files `resolv.conf`, `nsswitch.conf` and `hosts` of the cluster's directory in /etc.
fn start_agent(cluster: &Cluster, net: &Net) -> Process {
    let script = r#"for file in resolv.conf nsswitch.conf hosts; do mount --bind "$0/$file" "/etc/$file" || exit; done
        exec "$@""#;
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &net.name("node"), "unshare", "--mount", "sh", "-c", script]);
    command.arg(cluster.dir.path()).args([FAIRLEAD, "--insecure", "--server", &cluster.grpc(0), "agent"]);
    command.args(["--mode", "nftables", "--node-name", "node1", "--node-ip", "192.0.2.1", "--dns-upstream", "none"]);
    command.arg("--state-dir").arg(cluster.dir.path().join("agent"));
    Process::start(&mut command, cluster.dir.path().join("agent.log"))
}

/// Runs a command until it exits with `code` and prints all `fragments`.
fn expect(cluster: &Cluster, args: &[&str], code: i32, fragments: &[&str]) {
    let mut previous = String::new();
    eventually(&format!("{args:?} exits with {code} and prints {fragments:?}"), || {
        let output = cluster.run(args, "");
        let printed = text(&output.stdout) + &text(&output.stderr);
        if printed != previous {
            eprintln!("{args:?}:\n{printed}");
        }
        previous = printed;
        (output.status.code() == Some(code) && fragments.iter().all(|part| previous.contains(part))).then_some(())
    });
}

/// Asks the nodes to resolve a Service of the `default` namespace, with a domain of the caller's choice.
fn resolve_through_api(cluster: &Cluster, net: &Net, name: &str) -> Result<Vec<NameLookup>, tonic::Code> {
    let query = ResolveQuery { namespace: "default".into(), name: name.into(), domain: "example.test".into() };
    let url = format!("http://{}", cluster.grpc(0));
    net.inside("node", || {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let request = DataplaneRequest { resolve: Some(query), ..DataplaneRequest::default() };
            let response = ClusterClient::connect(url).await.unwrap().dataplane(request).await;
            let node = response.map_err(|status| status.code())?.into_inner().nodes.remove(0);
            Ok(node.answer.unwrap().resolve.unwrap().lookups)
        })
    })
}

#[test]
fn check_and_why_report_what_the_host_resolves() {
    let net = Net::build("nr");
    let mut cluster = Cluster::prepare(1);
    cluster.netns = Some(net.name("node"));
    cluster.flags = vec!["--dns-upstream".into(), "none".into()];
    cluster.start_all();
    cluster.ok(&["apply", "-f", "-"], MANIFESTS);
    let set_file = |name: &str, content: &str| drop(write(cluster.dir.path(), name, content));
    set_file("resolv.conf", FOREIGN_RESOLV_CONF);
    set_file("nsswitch.conf", "hosts: files dns\n");
    set_file("hosts", "");
    let foreign_resolver = net.inside("node", || std::net::UdpSocket::bind("127.0.0.9:53").unwrap());
    foreign_resolver.set_nonblocking(true).unwrap();
    let _agent = start_agent(&cluster, &net);

    // A host that was never set up gets a warning, and its name server sees no cluster name.
    let not_set_up = [
        "node-local DNS resolves web.default.svc.cluster.local",
        "the host's resolver is not set up",
        "hint: sudo fairlead dns install",
    ];
    expect(&cluster, &["why", "web"], 0, &not_set_up);
    expect(&cluster, &["check"], 0, &not_set_up);
    expect(&cluster, &["why", "dangling"], 1, &["node-local DNS does not resolve dangling.", "dns-upstream"]);
    assert_eq!(foreign_resolver.recv(&mut [0; 512]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);

    // Callers choose a Service, not a name.
    assert_eq!(resolve_through_api(&cluster, &net, "absent"), Err(tonic::Code::NotFound));
    assert_eq!(resolve_through_api(&cluster, &net, "web").unwrap()[0].name, "web.default.svc.cluster.local");

    set_file("resolv.conf", CLUSTER_RESOLV_CONF);
    for name in ["web", "x-peers", "alias"] {
        let full = format!("the host's resolver resolves {name}.default.svc.cluster.local\n");
        expect(&cluster, &["why", name], 0, &[&full, &format!("the host's resolver resolves {name}\n")]);
    }
    expect(&cluster, &["check"], 0, &["the host's resolver resolves web\n"]);
    expect(&cluster, &["why", "dangling"], 1, &["the host's resolver does not resolve dangling."]);
    expect(&cluster, &["connectivity", "test", "web", "-o", "json"], 0, &["at 169.254.74.53:53"]);

    set_file("hosts", "192.0.2.99 web\n");
    let shadowed = "the host's resolver resolves web to 192.0.2.99; expected 10.96.0.10";
    expect(&cluster, &["why", "web"], 1, &[shadowed, "Next: getent ahosts web\n"]);
    expect(&cluster, &["check"], 1, &[shadowed, "--explain name-resolution"]);

    set_file("hosts", "");
    set_file("nsswitch.conf", "hosts: files\n");
    let unresolved = "the host's resolver does not resolve web.default.svc.cluster.local";
    expect(&cluster, &["why", "web"], 1, &[unresolved, "Next: sudo fairlead dns install\n"]);
}
