//! End-to-end tests of TLS, tokens and roles, with real servers and agents. Includes an access check of every RPC with
//! every kind of identity.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, service, text};
use fairlead_proto::model::workload::{HASH, MIRROR, ORIGIN, SOURCE};
use fairlead_proto::tls::{self, Credentials, SERVER_NAME, Transport};
use fairlead_proto::token::JoinToken;
use fairlead_proto::v1::access_client::AccessClient;
use fairlead_proto::v1::{
    AgentMessage, ApplyRequest, BindRequest, Container, CreateRequest, CreateUserTokenRequest, DeletePodRequest,
    DeleteRequest, GetRequest, Hello, HistoryRequest, Input, IssueUserRequest, JoinRequest, Kind, ListRequest,
    ObjectKey, ObjectMeta, Pod, PodSpec, RevisionsRequest, RoleBinding, TellRequest, UnbindRequest, UpdateRequest,
    WatchRequest, WritePodRequest, agent_message, input,
};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

fn said(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

fn agent(cluster: &Cluster, name: &str, token: Option<&str>) -> Process {
    let all: Vec<_> = (0..cluster.servers.len()).map(|index| cluster.grpc(index)).collect();
    let mut command = Command::new(FAIRLEAD);
    command.args(["--server", &all.join(","), "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1"]);
    command.args(["--node-name", name, "--renew-seconds", "1", "--grace-seconds", "4"]);
    command.arg("--state-dir").arg(cluster.dir.path().join(name));
    if let Some(token) = token {
        command.env("FAIRLEAD_TOKEN", token);
    }
    Process::start(&mut command, cluster.dir.path().join(format!("{name}.log")))
}

fn is_live(cluster: &Cluster, name: &str) -> bool {
    cluster.status()["nodes"].as_array().unwrap().iter().any(|node| node["name"] == name && node["live"] == true)
}

fn token(cluster: &Cluster, flags: &[&str]) -> String {
    cluster.ok(&[&["token", "create"], flags].concat(), "").trim().to_owned()
}

#[test]
fn expired_certificate_fails_fast_with_known_outcome() {
    let cluster = Cluster::start_secure(1, &[]);
    let config = cluster.dir.path().join("late.yaml");
    std::fs::write(&config, cluster.ok(&["user", "create", "late", "--ttl", "1s"], "")).unwrap();
    std::thread::sleep(Duration::from_secs(3));
    let begun = std::time::Instant::now();
    let refused = run(Command::new(FAIRLEAD).arg("--config").arg(&config).args(["apply", "-f", "-"]), &service("web"));
    assert_eq!(refused.status.code(), Some(1), "{}", said(&refused));
    assert!(said(&refused).contains("does not take this certificate, which expired at"), "{}", said(&refused));
    assert!(begun.elapsed() < Duration::from_secs(20), "{:?}", begun.elapsed());
}

#[test]
fn initial_members_with_shared_cas_form_secure_cluster() {
    let mut cluster = Cluster::start_secure(3, &[]);
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    // Clients that use plaintext, have no certificate, or have another cluster's certificate are rejected.
    let plain = run(Command::new(FAIRLEAD).args(["--insecure", "--server", &cluster.grpc(0), "get", "svc"]), "");
    assert_eq!(plain.status.code(), Some(1), "{}", said(&plain));
    let nobody = run(Command::new(FAIRLEAD).args(["--server", &cluster.grpc(0), "get", "svc"]), "");
    assert!(said(&nobody).contains("nothing says whom to trust"), "{}", said(&nobody));
    let other = Cluster::start_secure(1, &[]);
    let stranger = |config: &Path| {
        run(Command::new(FAIRLEAD).arg("--config").arg(config).args(["--server", &cluster.grpc(0), "get", "svc"]), "")
    };
    let refused = stranger(other.admin.as_ref().unwrap());
    assert_eq!(refused.status.code(), Some(1), "{}", said(&refused));
    assert!(said(&refused).contains("UnknownIssuer"), "{}", said(&refused));
    assert!(stranger(cluster.admin.as_ref().unwrap()).status.success());
    // Metrics require a client certificate.
    let scrape = |flags: &[&str]| {
        let url = format!("https://{}/metrics", cluster.metrics(0));
        run(Command::new("curl").args(["-sk", "-m", "20", &url]).args(flags), "")
    };
    assert!(text(&scrape(&[]).stdout).contains("a certificate of the cluster is needed"));
    let own = cluster.data_dir(0).join("pki/server.pem").display().to_string();
    assert!(text(&scrape(&["--cert", &own, "--key", &own]).stdout).contains("# TYPE fairlead_"));
    // The CA files are deleted once the CAs are in the replicated state, and only the owner can read a member's data.
    for index in 0..3 {
        let dir = cluster.data_dir(index);
        eventually("the CA files are deleted", || {
            (!dir.join("pki/ca/client.pem").exists() && !dir.join("pki/ca/peer.pem").exists()).then_some(())
        });
        let mode =
            |path: &Path| std::os::unix::fs::PermissionsExt::mode(&path.metadata().unwrap().permissions()) & 0o777;
        assert_eq!(
            (mode(&dir), mode(&dir.join("pki/server.pem")), mode(&dir.join("pki/peer.pem"))),
            (0o700, 0o600, 0o600)
        );
    }
    // A killed leader restarts with its stored certificates and rejoins.
    let leader = cluster.leader();
    cluster.servers[leader].as_mut().unwrap().kill_9();
    cluster.ok(&["apply", "-f", "-"], &service("next"));
    cluster.start_server(leader);
    eventually("all members are reachable", || {
        let status = cluster.status();
        status["members"].as_array()?.iter().all(|member| member["error"] == "").then_some(())
    });
    // The audit log records the caller and the outcome.
    let log = (0..3).map(|index| std::fs::read_to_string(cluster.data_dir(index).join("audit.log")).unwrap());
    let lines: String = log.collect();
    let applied = lines.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let web = applied.filter(|line| line["object"] == "services/default/web").collect::<Vec<_>>();
    assert_eq!(web.len(), 1, "{lines}");
    assert_eq!((web[0]["identity"].as_str(), web[0]["outcome"].as_str()), (Some("user:admin"), Some("ok")));
    assert!(web[0]["revision"].as_u64().unwrap() > 0);
}

#[test]
fn multi_member_bootstrap_without_cas_explains_the_fix() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(FAIRLEAD);
    command.args(["server", "--name", "n1", "--initial-cluster", "n1=127.0.0.1:1,n2=127.0.0.1:2"]);
    for face in ["grpc", "peer", "https", "dns", "metrics"] {
        command.arg(format!("--listen-{face}")).arg("127.0.0.1:0");
    }
    let output = run(command.arg("--data-dir").arg(dir.path()), "");
    assert_eq!(output.status.code(), Some(1));
    assert!(said(&output).contains("fairlead cert init DIR") && said(&output).contains("--join"), "{}", said(&output));
    let init = |at: &Path| run(Command::new(FAIRLEAD).args(["cert", "init"]).arg(at), "");
    assert!(init(&dir.path().join("x")).status.success());
    let again = init(&dir.path().join("x"));
    assert!(!again.status.success() && said(&again).contains("authorities are made once"), "{}", said(&again));
}

#[test]
fn join_tokens_enforce_use_count_role_cluster_and_expiry() {
    let cluster = Cluster::start_secure(1, &[]);
    let once = token(&cluster, &["--single-use", "--description", "first"]);
    let mut first = agent(&cluster, "a1", Some(&once));
    eventually("the node is live", || is_live(&cluster, "a1").then_some(()));
    let waits_for = |process: &Process, words: &str| {
        eventually(words, || process.output().contains(words).then_some(()));
    };
    waits_for(&agent(&cluster, "a2", Some(&once)), "not valid for this");
    waits_for(&agent(&cluster, "a3", None), "give it a token");
    // Another host cannot take a live node's name, and a node cannot join with a server token.
    let many = token(&cluster, &["--ttl", "0"]);
    let thief = Cluster::start_secure(1, &[]);
    let all = cluster.grpc(0);
    let taken = run_agent(&all, ("a1", &thief.dir.path().join("thief")), &many);
    waits_for(&taken, "is live");
    waits_for(&agent(&cluster, "a4", Some(&token(&cluster, &["--role", "server"]))), "not valid for this");
    // With another cluster's token, the CA does not match, so the agent never sends the secret.
    let foreign = token(&thief, &[]);
    waits_for(&agent(&cluster, "a5", Some(&foreign)), "nothing was sent to it");
    let secret = foreign.rsplit('.').next().unwrap();
    let log = std::fs::read_to_string(cluster.data_dir(0).join("audit.log")).unwrap();
    assert!(!log.contains(secret) && !log.contains(foreign.parse::<JoinToken>().unwrap().id.as_str()), "{log}");
    assert!(log.contains(&format!("agent token {}", once.parse::<JoinToken>().unwrap().id)), "{log}");
    // After joining, the node needs only its certificate, so the token can be deleted.
    let list = cluster.ok(&["token", "list"], "");
    assert!(!list.contains("first") && list.contains("<never>"), "{list}");
    let id = many.parse::<JoinToken>().unwrap().id;
    cluster.ok(&["token", "delete", &id], "");
    waits_for(&agent(&cluster, "a6", Some(&many)), "not valid for this");
    first.kill_9();
    eventually("the node's lease expires", || (!is_live(&cluster, "a1")).then_some(()));
    let _restarted = agent(&cluster, "a1", None);
    eventually("the node is live again", || is_live(&cluster, "a1").then_some(()));
    // The token's secret does not appear in the database.
    let data = cluster.data_dir(0).join("db");
    let secret = many.rsplit('.').next().unwrap().as_bytes().to_vec();
    for file in std::fs::read_dir(data).unwrap() {
        let bytes = std::fs::read(file.unwrap().path()).unwrap_or_default();
        assert!(!bytes.windows(secret.len()).any(|part| part == secret));
    }
    // `--token-file` works before or after the `agent` subcommand.
    let file = crate::common::write(cluster.dir.path(), "token", &token(&cluster, &[]));
    for (name, before) in [("a8", true), ("a9", false)] {
        let mut command = Command::new(FAIRLEAD);
        let flag = [Path::new("--token-file"), file.as_path()];
        command.args(["--server", &all]).args(flag.iter().filter(|_| before));
        command.args(["agent", "--mode", "dry-run", "--node-ip", "127.0.0.1", "--node-name", name, "--state-dir"]);
        command.arg(cluster.dir.path().join(name)).args(flag.iter().filter(|_| !before));
        let _node = Process::start(&mut command, cluster.dir.path().join(format!("{name}.log")));
        eventually("a node joins with --token-file", || is_live(&cluster, name).then_some(()));
    }
    let expired = token(&cluster, &["--ttl", "1s"]);
    std::thread::sleep(Duration::from_millis(1_100));
    waits_for(&agent(&cluster, "a7", Some(&expired)), "not valid for this");
    assert!(cluster.ok(&["token", "list"], "").contains("<expired>"));
}

#[test]
fn nodes_rejoin_after_all_lose_their_state() {
    let cluster = Cluster::start_secure(1, &[]);
    let many = token(&cluster, &["--ttl", "0"]);
    let names = ["a1", "a2", "a3"];
    let mut nodes = names.map(|name| agent(&cluster, name, Some(&many)));
    eventually("the nodes are live", || names.iter().all(|name| is_live(&cluster, name)).then_some(()));
    nodes.iter_mut().for_each(Process::kill_9);
    names.iter().for_each(|name| std::fs::remove_dir_all(cluster.dir.path().join(name)).unwrap());
    // When so many nodes go silent at once, the leader does not expire their leases.
    let _restarted = names.map(|name| agent(&cluster, name, Some(&many)));
    eventually("the nodes have new certificates", || {
        names.iter().all(|name| cluster.dir.path().join(name).join("node.pem").exists()).then_some(())
    });
    eventually("the alarm clears", || cluster.status()["alarms"].as_array()?.is_empty().then_some(()));
    // Once most nodes are back, the last one's lease may expire just before its heartbeat arrives.
    eventually("all nodes are live again", || names.iter().all(|name| is_live(&cluster, name)).then_some(()));
}

fn run_agent(servers: &str, (name, dir): (&str, &Path), token: &str) -> Process {
    let mut command = Command::new(FAIRLEAD);
    command.args(["--server", servers, "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1", "--node-name", name]);
    std::fs::create_dir_all(dir).unwrap();
    Process::start(command.arg("--state-dir").arg(dir).env("FAIRLEAD_TOKEN", token), dir.join("log"))
}

#[test]
fn renews_certificates_and_rotates_cas_without_restart() {
    let cluster = Cluster::start_secure(3, &["--certificate-life", "6s"]);
    let joins = token(&cluster, &["--ttl", "0"]);
    let node = agent(&cluster, "a1", Some(&joins));
    eventually("the node is live", || is_live(&cluster, "a1").then_some(()));
    let ends = |what: &str| {
        let status = cluster.ok(&["cert", "status"], "");
        let line = status.lines().find(|line| line.contains(what)).unwrap().to_owned();
        line.split_whitespace().rev().nth(1).unwrap().to_owned()
    };
    // Wait for three renewals of the server and peer certificates.
    for _ in 0..3 {
        let (server, peer) = (ends("server of n"), ends("peer of n"));
        eventually("the certificates are renewed", || {
            (ends("server of n") > server && ends("peer of n") > peer).then_some(())
        });
    }
    eventually("the node renews its certificate", || node.output().contains("certificate is new").then_some(()));
    assert!(is_live(&cluster, "a1"));
    // After a rotation, clients and join tokens that trust only the old CAs keep working.
    for authority in ["client", "peer"] {
        let said = cluster.ok(&["cert", "rotate", authority], "");
        assert!(said.contains("generation 2 signs now"), "{said}");
    }
    let early = cluster.run(&["cert", "retire", "client", "2"], "");
    assert!(said(&early).contains("make a newer one first"), "{}", said(&early));
    let _late = agent(&cluster, "a2", Some(&joins));
    eventually("a node joins with a token from before the rotation", || is_live(&cluster, "a2").then_some(()));
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    // Retiring the CA that signed the caller's own certificate is rejected. Every server maintains an up-to-date
    // administrator configuration.
    let refused = cluster.run(&["cert", "retire", "client", "1"], "");
    assert!(said(&refused).contains("lock yourself out"), "{}", said(&refused));
    let fresh = cluster.data_dir(0).join("admin.yaml");
    for authority in ["client", "peer"] {
        eventually("the old CA can be retired after its certificates are replaced", || {
            let mut command = Command::new(FAIRLEAD);
            let retired = run(command.arg("--config").arg(&fresh).args(["cert", "retire", authority, "1"]), "");
            retired.status.success().then_some(())
        });
    }
    eventually("the original administrator certificate is rejected", || {
        let output = cluster.run(&["get", "svc"], "");
        (!output.status.success()).then_some(())
    });
    let ok = run(Command::new(FAIRLEAD).arg("--config").arg(&fresh).args(["get", "svc", "web"]), "");
    assert!(ok.status.success(), "{}", said(&ok));
    let status = run(Command::new(FAIRLEAD).arg("--config").arg(&fresh).args(["status"]), "");
    assert!(said(&status).contains("a2"), "{}", said(&status));
    for _ in 0..2 {
        let made = run(Command::new(FAIRLEAD).arg("--config").arg(&fresh).args(["apply", "-f", "-"]), &service("more"));
        assert!(made.status.success(), "{}", said(&made));
    }
}

#[test]
fn deleting_namespace_removes_roles_history_and_watches() {
    let cluster = Cluster::start_secure(1, &[]);
    let user = |name: &str| crate::common::write(cluster.dir.path(), name, &cluster.ok(&["user", "create", name], ""));
    let (old, new) = (user("old"), user("new"));
    let with = |config: &Path, arguments: &[&str]| {
        run(Command::new(FAIRLEAD).arg("--config").arg(config).args(["-n", "team"]).args(arguments), "")
    };
    let early = cluster.run(&["-n", "team", "auth", "bind", "user:old", "--role", "admin"], "");
    assert!(said(&early).contains("there is no namespace \"team\" yet"), "{}", said(&early));
    cluster.ok(&["create", "ns", "team"], "");
    cluster.ok(&["-n", "team", "apply", "-f", "-"], &service("secret"));
    let revision = cluster.status()["revision"].to_string();
    let listed = with(&old, &["auth", "list"]);
    assert!(said(&listed).contains("user:old"), "{}", said(&listed));
    // A watch is terminated when the caller loses its role.
    let mut watch = Command::new(FAIRLEAD);
    watch.arg("--config").arg(&old).args(["-n", "team", "get", "svc", "-w", "--request-timeout", "30s"]);
    let mut watch = Process::start(&mut watch, cluster.dir.path().join("watch.log"));
    eventually("the watch lists the Service", || watch.output().contains("secret").then_some(()));
    cluster.ok(&["delete", "ns", "team"], "");
    cluster.ok(&["create", "ns", "team"], "");
    assert!(watch.wait(Duration::from_secs(30)).is_some_and(|ended| !ended.success()), "{}", watch.output());
    assert!(watch.output().contains("has no role viewer"), "{}", watch.output());
    for asked in
        [&["get", "svc"][..], &["get", "svc", "secret", "--revision", &revision], &["history", "svc", "secret"]]
    {
        let refused = with(&old, asked);
        assert!(said(&refused).contains("has no role"), "{asked:?} {}", said(&refused));
    }
    // Users of the recreated namespace cannot see the history of its predecessor.
    cluster.ok(&["-n", "team", "auth", "bind", "user:new", "--role", "viewer"], "");
    let now = with(&new, &["get", "svc", "secret", "--revision", &revision]);
    assert!(said(&now).contains("is forgotten"), "{}", said(&now));
    let past = with(&new, &["history", "svc", "secret"]);
    assert!(!past.status.success() && said(&past).contains("not found"), "{}", said(&past));
    let events = with(&new, &["get", "events"]);
    assert!(events.status.success() && !said(&events).contains("secret"), "{}", said(&events));
    let administrator = cluster.ok(&["-n", "team", "get", "svc", "secret", "--revision", &revision, "-o", "name"], "");
    assert_eq!(administrator, "service/secret\n");
}

#[test]
fn limits_ca_generations_and_keeps_oldest_usable() {
    let cluster = Cluster::start_secure(1, &[]);
    let joins = token(&cluster, &[]);
    for generation in 2..=6 {
        let made = cluster.ok(&["cert", "rotate", "client"], "");
        assert!(made.contains(&format!("generation {generation} signs now")), "{made}");
    }
    // A middle generation cannot be retired: clients that trust an older CA would still accept it, and would lose their
    // chain to the newest one.
    let between = cluster.run(&["cert", "retire", "client", "3", "--force"], "");
    assert!(said(&between).contains("`fairlead cert retire client 1`"), "{}", said(&between));
    let refused = cluster.run(&["cert", "rotate", "client"], "");
    assert_eq!(refused.status.code(), Some(1), "{}", said(&refused));
    assert!(said(&refused).contains("`fairlead cert retire client 1`"), "{}", said(&refused));
    // A client that trusts only the first CA must accept a certificate signed by the latest.
    eventually("server.pem holds the new certificate, five cross-certificates and six CAs", || {
        let held = std::fs::read_to_string(cluster.data_dir(0).join("pki/server.pem")).ok()?;
        (held.matches("BEGIN CERTIFICATE").count() == 12).then_some(())
    });
    let _node = agent(&cluster, "a1", Some(&joins));
    eventually("a node joins with a token from the first CA", || is_live(&cluster, "a1").then_some(()));
}

#[test]
fn agent_renew_switches_node_to_new_ca() {
    let cluster = Cluster::start_secure(3, &[]);
    let joins = token(&cluster, &[]);
    let state = cluster.dir.path().join("a1");
    let servers = format!("{},{}", cluster.grpc(0), cluster.grpc(1));
    let renew = |servers: &str| {
        let flags = ["--server", servers, "agent", "--node-name", "a1", "--state-dir"];
        run(Command::new(FAIRLEAD).args(flags).arg(&state).arg("renew"), "")
    };
    let none = renew(&servers);
    assert!(!none.status.success() && said(&none).contains("has no certificate"), "{}", said(&none));
    let node = agent(&cluster, "a1", Some(&joins));
    eventually("node a1 is live", || is_live(&cluster, "a1").then_some(()));
    cluster.ok(&["cert", "rotate", "client"], "");
    // This node is offline while the old CA is retired, so it will need a new token to rejoin.
    let away = agent(&cluster, "a2", Some(&joins));
    eventually("node a2 is live", || is_live(&cluster, "a2").then_some(()));
    drop(away);
    let before = std::fs::read(state.join("node.pem")).unwrap();
    // An unreachable server is skipped. If none is reachable, the error names it.
    let nobody = renew("127.0.0.1:1");
    assert!(!nobody.status.success() && said(&nobody).contains("127.0.0.1:1"), "{}", said(&nobody));
    assert_eq!(std::fs::read(state.join("node.pem")).unwrap(), before);
    let renewed = renew(&format!("127.0.0.1:1,{servers}"));
    assert!(renewed.status.success(), "{}", said(&renewed));
    assert_ne!(std::fs::read(state.join("node.pem")).unwrap(), before);
    drop(node);
    let user = cluster.ok(&["user", "create", "root", "--group", "fairlead:admins"], "");
    let fresh = crate::common::write(cluster.dir.path(), "root.yaml", &user);
    cluster.ok(&["cert", "retire", "client", "1", "--force"], "");
    let root = |args: &[&str]| run(Command::new(FAIRLEAD).arg("--config").arg(&fresh).args(args), "");
    let is_heard = |name: &str| {
        let status: serde_json::Value = serde_json::from_slice(&root(&["status", "-o", "json"]).stdout).ok()?;
        let node = status["nodes"].as_array()?.iter().find(|node| node["name"] == name)?.clone();
        (node["live"] == true && node["silentMs"].as_u64()? < 3_000).then_some(())
    };
    let _restarted = agent(&cluster, "a1", None);
    eventually("the renewed node reconnects after the old CA is retired", || is_heard("a1"));
    let joins = crate::common::text(&root(&["token", "create"]).stdout);
    let _rejoined = agent(&cluster, "a2", Some(joins.trim()));
    eventually("the offline node rejoins with a new token", || is_heard("a2"));
}

/// A gRPC codec that sends raw bytes and discards responses.
#[derive(Clone, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = ();
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        bytes::BufMut::put_slice(to, &item);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::default()
    }
}

impl Decoder for Raw {
    type Item = ();
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
        let left = bytes::Buf::remaining(from);
        bytes::Buf::advance(from, left);
        Ok(Some(()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::default()
    }
}

/// Returns an encoded request for `rpc`. It is empty unless authorization depends on the namespace or node in the
/// request.
fn sample(rpc: &str) -> Vec<u8> {
    let key = Some(ObjectKey { kind: Kind::Service.into(), namespace: "team".into(), name: "web".into() });
    let manifest = serde_json::json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "namespace": "team"}, "spec": {"ports": [{"port": 80}]}});
    let input = Some(Input { form: Some(input::Form::ManifestJson(manifest.to_string())) });
    let (namespace, kind) = ("team".to_owned(), Kind::Service.into());
    match rpc {
        "Objects/Create" => CreateRequest { input, options: None }.encode_to_vec(),
        "Objects/Apply" => ApplyRequest { input, options: None }.encode_to_vec(),
        "Objects/Update" => UpdateRequest { input, options: None }.encode_to_vec(),
        "Objects/Delete" => DeleteRequest { key, ..DeleteRequest::default() }.encode_to_vec(),
        "Objects/Get" => GetRequest { key, ..GetRequest::default() }.encode_to_vec(),
        "Objects/Revisions" => RevisionsRequest { key, limit: 0 }.encode_to_vec(),
        "Objects/List" => ListRequest { kind, namespace, ..ListRequest::default() }.encode_to_vec(),
        "Objects/Watch" => WatchRequest { kind, namespace, ..WatchRequest::default() }.encode_to_vec(),
        "Cluster/History" => HistoryRequest { namespace, ..HistoryRequest::default() }.encode_to_vec(),
        "Access/Bind" => {
            let binding = RoleBinding { subject: "user:x".into(), role: "viewer".into(), namespace };
            BindRequest { binding: Some(binding) }.encode_to_vec()
        }
        "Access/Unbind" => UnbindRequest { subject: "user:x".into(), namespace }.encode_to_vec(),
        "NodeSync/Sync" => {
            let hello = Hello { node_name: "own".into(), renew_seconds: 1, grace_seconds: 4, ..Hello::default() };
            AgentMessage { kind: Some(agent_message::Kind::Hello(hello)) }.encode_to_vec()
        }
        "Workloads/WritePod" => {
            WritePodRequest { node: "own".into(), pod: Some(workload("own")), uid: String::new() }.encode_to_vec()
        }
        "Workloads/DeletePod" => {
            // The pod does not exist, so an authorized caller gets "not found".
            let (name, uid) = ("gone-own".to_owned(), "u".to_owned());
            DeletePodRequest { node: "own".into(), namespace, name, uid, grace_period_seconds: 0 }.encode_to_vec()
        }
        "Workloads/Tell" => {
            TellRequest { node: "own".into(), reason: "X".into(), ..TellRequest::default() }.encode_to_vec()
        }
        "Members/Join" => JoinRequest { name: "n1".into(), ..JoinRequest::default() }.encode_to_vec(),
        _ => Vec::new(),
    }
}

/// Returns a Pod that represents a workload on `node`.
fn workload(node: &str) -> Pod {
    let marks = [(SOURCE, "file"), (ORIGIN, "web.yaml"), (HASH, "1"), (MIRROR, "1")];
    let metadata = ObjectMeta {
        name: format!("web-{node}"),
        namespace: "team".into(),
        annotations: marks.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        ..ObjectMeta::default()
    };
    let container = Container { name: "c".into(), image: "i".into(), ..Container::default() };
    let spec = PodSpec { node_name: node.into(), containers: vec![container], ..PodSpec::default() };
    Pod { metadata: Some(metadata), spec: Some(spec), ..Pod::default() }
}

/// The identities that may call each RPC, one letter each:
///
/// - `n`: no certificate
/// - `o`: another node
/// - `w`: the node named in the request
/// - `m`: a member
/// - `s`: a user without a role
/// - `t`, `d`, `q`: the namespace's viewer, editor and administrator
/// - `v`, `e`, `a`: a cluster-wide viewer, editor and administrator
///
/// This table is deliberately independent of the server's own. A bearer token (`S`, `V`, `A`) grants the same as the
/// certificate of `s`, `v` or `a`. An expired token (`X`) grants nothing, not even the RPCs that are open to everyone.
const ALLOWED: &[(&str, &str)] = &[
    ("Bootstrap/Enroll", "nowmstvdeqa"),
    ("Bootstrap/Renew", "ow"),
    ("Access/CreateToken", "a"),
    ("Access/ListTokens", "a"),
    ("Access/DeleteToken", "a"),
    ("Access/IssueUser", "a"),
    ("Access/CreateUserToken", "a"),
    ("Access/ListUserTokens", "a"),
    ("Access/DeleteUserToken", "a"),
    ("Access/Bind", "qa"),
    ("Access/Unbind", "qa"),
    ("Access/ListBindings", "vea"),
    ("Access/CanI", "owmstvdeqa"),
    ("Access/Certificates", "vea"),
    ("Access/RotateAuthority", "a"),
    ("Access/RetireAuthority", "a"),
    ("Objects/Create", "deqa"),
    ("Objects/Apply", "deqa"),
    ("Objects/Update", "deqa"),
    ("Objects/Delete", "deqa"),
    ("Objects/Get", "tvdeqa"),
    ("Objects/List", "tvdeqa"),
    ("Objects/Watch", "tvdeqa"),
    ("Objects/Revisions", "tvdeqa"),
    ("Cluster/Status", "vea"),
    ("Cluster/WaitProgrammed", "owmstvdeqa"),
    ("Cluster/Dataplane", "vea"),
    ("Cluster/Reach", "a"),
    ("Cluster/History", "tvdeqa"),
    ("Members/Join", "ma"),
    ("Members/Promote", "a"),
    ("Members/Remove", "a"),
    ("Members/Drain", "a"),
    ("Members/TransferLeader", "a"),
    ("Maintenance/SaveSnapshot", "a"),
    ("Maintenance/Diagnose", "a"),
    ("NodeSync/Sync", "w"),
    ("Workloads/WritePod", "w"),
    ("Workloads/DeletePod", "w"),
    ("Workloads/Tell", "w"),
];

async fn connect(address: &str, credentials: &Credentials) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_timeout(Duration::from_secs(5));
    let transport = Transport::tls(tls::client_config(credentials).unwrap());
    transport.connect(endpoint, SERVER_NAME).await.map_err(|error| format!("{error:?}"))
}

/// Calls an RPC, with a bearer token unless `token` is empty. A call that is still pending after two seconds counts as
/// authorized.
async fn call((channel, token): (&Channel, &str), path: &str, message: Vec<u8>) -> Result<(), Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.map_err(|error| Status::unavailable(format!("{error:?}")))?;
    let mut request = tonic::Request::new(tokio_stream::once(message));
    if !token.is_empty() {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    }
    let path: http::uri::PathAndQuery = path.parse().unwrap();
    let asked = async {
        let mut stream = grpc.streaming(request, path, Raw).await?.into_inner();
        stream.message().await.map(drop)
    };
    tokio::time::timeout(Duration::from_secs(2), asked).await.unwrap_or(Ok(()))
}

async fn issue(admin: &mut AccessClient<Channel>, (name, group): (&str, &str), ttl_seconds: u64) -> Credentials {
    let (key, certificate_request) = tls::certificate_request(&[]).unwrap();
    let groups = if group.is_empty() { Vec::new() } else { vec![group.to_owned()] };
    let request = IssueUserRequest { name: name.into(), groups, certificate_request, ttl_seconds };
    let answer = admin.issue_user(request).await.unwrap().into_inner();
    Credentials { ca: answer.ca, certificate: answer.certificate, key }
}

/// Creates a user's bearer token, retrying until the machine version supports tokens.
async fn bearer(admin: &mut AccessClient<Channel>, (name, group): (&str, &str), ttl_seconds: u64) -> String {
    let groups = if group.is_empty() { Vec::new() } else { vec![group.to_owned()] };
    loop {
        let request =
            CreateUserTokenRequest { name: name.into(), groups: groups.clone(), ttl_seconds, ..Default::default() };
        match admin.create_user_token(request).await {
            Ok(made) => return made.into_inner().token,
            Err(status) => assert!(status.message().contains("machine version"), "{status:?}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn every_rpc_allows_exactly_the_expected_identities() {
    let cluster = Cluster::start_secure(1, &[]);
    let address = cluster.grpc(0);
    cluster.ok(&["create", "namespace", "team"], "");
    for (subject, role, namespace) in [
        ("user:t", "viewer", "team"),
        ("user:v", "viewer", ""),
        ("group:d", "editor", "team"),
        ("user:e", "editor", ""),
        ("user:q", "admin", "team"),
    ] {
        let place = if namespace.is_empty() { Vec::new() } else { vec!["-n", namespace] };
        cluster.ok(&[vec!["auth", "bind", subject, "--role", role], place].concat(), "");
    }
    let joins: JoinToken = token(&cluster, &[]).parse().unwrap();
    let pki = cluster.data_dir(0).join("pki");
    let file = |name: &str| std::fs::read_to_string(pki.join(name)).unwrap();
    let member = Credentials { ca: file("client-ca.pem"), certificate: file("server.pem"), key: file("server.pem") };
    let peer = Credentials { ca: file("client-ca.pem"), certificate: file("peer.pem"), key: file("peer.pem") };
    let config: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(cluster.admin.as_ref().unwrap()).unwrap()).unwrap();
    let data = |value: &serde_json::Value| {
        String::from_utf8(data_encoding::BASE64.decode(value.as_str().unwrap().as_bytes()).unwrap()).unwrap()
    };
    let user = &config["users"][0]["user"];
    let root = Credentials {
        ca: file("client-ca.pem"),
        certificate: data(&user["client-certificate-data"]),
        key: data(&user["client-key-data"]),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let mut admin = AccessClient::new(connect(&address, &root).await.unwrap());
        let expired = issue(&mut admin, ("late", "fairlead:admins"), 1).await;
        let nobody = Credentials { ca: member.ca.clone(), ..Credentials::default() };
        let mut with_tokens = Vec::new();
        for (letter, (name, group), ttl) in [
            ('S', ("s", ""), 3_600),
            ('V', ("v", ""), 3_600),
            ('A', ("other", "fairlead:admins"), 3_600),
            ('X', ("late", "fairlead:admins"), 1),
        ] {
            with_tokens.push((letter, nobody.clone(), bearer(&mut admin, (name, group), ttl).await));
        }
        let other = fairlead_proto::enroll::node(&address, &joins, "other").await.unwrap();
        let own = fairlead_proto::enroll::node(&address, &joins, "own").await.unwrap();
        let mut everybody = vec![('n', nobody), ('o', other), ('w', own), ('m', member.clone()), ('a', root)];
        for (letter, group) in [("s", ""), ("t", ""), ("v", ""), ("d", "d"), ("e", ""), ("q", "")] {
            let credentials = issue(&mut admin, (letter, group), 0).await;
            everybody.push((letter.chars().next().unwrap(), credentials));
        }
        let descriptors = FileDescriptorSet::decode(fairlead_proto::DESCRIPTORS).unwrap();
        let mut tried = 0;
        // Wait for token X and the certificate of `late` to expire.
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        let mut everybody: Vec<_> =
            everybody.into_iter().map(|(letter, credentials)| (letter, credentials, String::new())).collect();
        everybody.extend(with_tokens);
        for (letter, credentials, token) in &everybody {
            let channel = connect(&address, credentials).await.unwrap();
            for file in &descriptors.file {
                for service in &file.service {
                    for method in &service.method {
                        let rpc = format!("{}/{}", service.name(), method.name());
                        let path = format!("/{}.{rpc}", file.package());
                        // Peer RPCs are not served on the client port.
                        let may = if file.package() == "fairlead.v1" {
                            let listed = ALLOWED.iter().find(|(name, _)| *name == rpc);
                            let who = letter.to_ascii_lowercase();
                            listed
                                .unwrap_or_else(|| panic!("{rpc} is missing from the table of allowed callers"))
                                .1
                                .contains(who)
                        } else {
                            false
                        };
                        // An authorized CA change would affect every other identity, so only denials are tested for
                        // these RPCs.
                        if may && matches!(rpc.as_str(), "Access/RotateAuthority" | "Access/RetireAuthority") {
                            continue;
                        }
                        let answer = call((&channel, token), &path, sample(&rpc)).await;
                        let refused = answer.as_ref().err().is_some_and(|status| match status.code() {
                            Code::PermissionDenied => true,
                            // Enroll is open to everyone. Its Unauthenticated for a bad join token is not an access
                            // denial, but one for a bad bearer token is.
                            Code::Unauthenticated => {
                                rpc != "Bootstrap/Enroll" || status.message().contains("bearer token")
                            }
                            _ => false,
                        });
                        assert_eq!(refused, !may, "{letter} {path}: {answer:?}");
                        tried += 1;
                    }
                }
            }
        }
        assert!(tried > 300, "{tried}");
        let log = std::fs::read_to_string(cluster.data_dir(0).join("audit.log")).unwrap();
        let is_refusal = |line: &str| {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            line["identity"] == "user:v" && line["rpc"] == "Drain" && line["outcome"] == "PermissionDenied"
        };
        assert!(log.lines().any(is_refusal), "the denial must be in the audit log");
        // Certificates that are expired or from another CA are rejected. On the client port, the peer CA counts as
        // another CA.
        let foreign = Cluster::start_secure(1, &[]);
        let strange = foreign.data_dir(0).join("pki/server.pem");
        let strange = std::fs::read_to_string(strange).unwrap();
        let strange = Credentials { ca: member.ca.clone(), certificate: strange.clone(), key: strange };
        let ends = fairlead_proto::tls::not_after(&expired.certificate).unwrap();
        while jiff::Timestamp::now().as_second() <= ends {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for (what, credentials) in [("expired", &expired), ("another CA's", &strange), ("peer's", &peer)] {
            let answer = match connect(&address, credentials).await {
                Ok(channel) => call((&channel, ""), "/fairlead.v1.Bootstrap/Enroll", Vec::new())
                    .await
                    .map_err(|it| format!("{it:?}")),
                Err(error) => Err(error),
            };
            // The request never reaches the service. Whether the client sees the TLS alert or the closed connection
            // first is a race.
            let why = answer.expect_err(what);
            assert!(!why.contains("token") && (why.contains("alert") || why.contains("closed")), "{what}: {why}");
        }
        // The peer port accepts neither certificates from the client CA nor bearer tokens.
        let status = cluster.status();
        let peers = status["members"][0]["peerAddress"].as_str().unwrap().to_owned();
        let client_side = Credentials { ca: file("peer-ca.pem"), ..member };
        let bare = Credentials { ca: file("peer-ca.pem"), ..Credentials::default() };
        let token = everybody.iter().find(|(letter, ..)| *letter == 'A').map(|(.., token)| token.as_str()).unwrap();
        for (credentials, token) in [(client_side, ""), (bare, token)] {
            let config = Transport::tls(tls::client_config(&credentials).unwrap());
            let endpoint = Endpoint::from_shared(format!("http://{peers}")).unwrap();
            let answer = match config.connect(endpoint, "n1.member.fairlead.internal").await {
                Ok(channel) => call((&channel, token), "/fairlead.internal.v1.Peer/MemberStatus", Vec::new())
                    .await
                    .map_err(|it| format!("{it:?}")),
                Err(error) => Err(format!("{error:?}")),
            };
            let is_tls_failure =
                |why: &String| why.contains("alert") || why.contains("closed") || why.contains("certificate");
            assert!(answer.as_ref().is_err_and(is_tls_failure), "{answer:?}");
        }
    });
}
