//! End-to-end tests of TLS, tokens and roles, with real servers and agents. Includes an access check of every RPC and
//! route with every kind of identity.

mod hosts;
mod rest_routes;
mod retries;

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, service, text};
use fairlead_proto::model::workload::{HASH, MIRROR, ORIGIN, SOURCE};
use fairlead_proto::tls::{self, Credentials, SERVER_NAME, Transport};
use fairlead_proto::token::JoinToken;
use fairlead_proto::v1::access_client::AccessClient;
use fairlead_proto::v1::{
    AgentMessage, ApplyRequest, BindRequest, Container, CreateRequest, CreateUserTokenRequest, DeletePodRequest,
    DeleteRequest, GetRequest, Hello, HistoryRequest, Input, IssueUserRequest, JoinRequest, Kind, ListRequest,
    ObjectKey, ObjectMeta, Pod, PodSpec, RevisionsRequest, RoleBinding, TakeTurnRequest, TellRequest, UnbindRequest,
    UpdateRequest, UpdateTurnRequest, WatchRequest, WritePodRequest, agent_message, input,
};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

fn combined_output(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

fn start_agent(cluster: &Cluster, name: &str, token: Option<&str>) -> Process {
    let servers: Vec<_> = (0..cluster.servers.len()).map(|index| cluster.grpc(index)).collect();
    let mut command = Command::new(FAIRLEAD);
    command.args(["--server", &servers.join(","), "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1"]);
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

fn create_join_token(cluster: &Cluster, flags: &[&str]) -> String {
    cluster.ok(&[&["token", "create"], flags].concat(), "").trim().to_owned()
}

#[test]
fn expired_certificate_fails_fast_with_known_outcome() {
    let cluster = Cluster::start_secure(1, &[]);
    let config = cluster.dir.path().join("late.yaml");
    std::fs::write(&config, cluster.ok(&["user", "create", "late", "--ttl", "1s"], "")).unwrap();
    std::thread::sleep(Duration::from_secs(3));
    let started = std::time::Instant::now();
    let rejected = run(Command::new(FAIRLEAD).arg("--config").arg(&config).args(["apply", "-f", "-"]), &service("web"));
    assert_eq!(rejected.status.code(), Some(1), "{}", combined_output(&rejected));
    assert!(
        combined_output(&rejected).contains("the client certificate was rejected because it expired at"),
        "{}",
        combined_output(&rejected)
    );
    assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
}

#[test]
fn initial_members_with_shared_cas_form_secure_cluster() {
    let mut cluster = Cluster::start_secure(3, &[]);
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    // Clients that use plaintext, have no certificate, or have another cluster's certificate are rejected.
    let without_tls = ["--insecure", "--request-timeout=3s", "--server", &cluster.grpc(0), "get", "svc"];
    let plaintext = run(Command::new(FAIRLEAD).args(without_tls), "");
    assert_eq!(plaintext.status.code(), Some(1), "{}", combined_output(&plaintext));
    let unconfigured = run(Command::new(FAIRLEAD).args(["--server", &cluster.grpc(0), "get", "svc"]), "");
    assert!(
        combined_output(&unconfigured).contains("no client configuration with a CA certificate found"),
        "{}",
        combined_output(&unconfigured)
    );
    let other = Cluster::start_secure(1, &[]);
    let get_with_config = |config: &Path| {
        run(Command::new(FAIRLEAD).arg("--config").arg(config).args(["--server", &cluster.grpc(0), "get", "svc"]), "")
    };
    let rejected = get_with_config(other.admin.as_ref().unwrap());
    assert_eq!(rejected.status.code(), Some(1), "{}", combined_output(&rejected));
    assert!(combined_output(&rejected).contains("UnknownIssuer"), "{}", combined_output(&rejected));
    assert!(get_with_config(cluster.admin.as_ref().unwrap()).status.success());
    // Metrics require a client certificate.
    let scrape = |flags: &[&str]| {
        let url = format!("https://{}/metrics", cluster.metrics(0));
        run(Command::new("curl").args(["-sk", "-m", "20", &url]).args(flags), "")
    };
    assert!(text(&scrape(&[]).stdout).contains("a client certificate issued by this cluster is required"));
    let certificate = cluster.data_dir(0).join("pki/server.pem").display().to_string();
    assert!(text(&scrape(&["--cert", &certificate, "--key", &certificate]).stdout).contains("# TYPE fairlead_"));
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
    let entries = lines.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let web = entries.filter(|line| line["object"] == "services/default/web").collect::<Vec<_>>();
    assert_eq!(web.len(), 1, "{lines}");
    assert_eq!((web[0]["identity"].as_str(), web[0]["outcome"].as_str()), (Some("user:admin"), Some("ok")));
    assert!(web[0]["revision"].as_u64().unwrap() > 0);
}

#[test]
fn multi_member_bootstrap_without_cas_explains_the_fix() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(FAIRLEAD);
    command.args(["server", "--name", "n1", "--initial-cluster", "n1=127.0.0.1:1,n2=127.0.0.1:2"]);
    for listener in ["grpc", "peer", "https", "dns", "metrics"] {
        command.arg(format!("--listen-{listener}")).arg("127.0.0.1:0");
    }
    let output = run(command.arg("--data-dir").arg(dir.path()), "");
    assert_eq!(output.status.code(), Some(1));
    assert!(
        combined_output(&output).contains("fairlead cert init DIR") && combined_output(&output).contains("--join"),
        "{}",
        combined_output(&output)
    );
    let init = |path: &Path| run(Command::new(FAIRLEAD).args(["cert", "init"]).arg(path), "");
    assert!(init(&dir.path().join("x")).status.success());
    let repeated = init(&dir.path().join("x"));
    assert!(
        !repeated.status.success() && combined_output(&repeated).contains("refusing to overwrite existing CAs"),
        "{}",
        combined_output(&repeated)
    );
}

#[test]
fn join_tokens_enforce_use_count_role_cluster_and_expiry() {
    let cluster = Cluster::start_secure(1, &[]);
    let single_use_token = create_join_token(&cluster, &["--single-use", "--description", "first"]);
    let mut first = start_agent(&cluster, "a1", Some(&single_use_token));
    eventually("the node is live", || is_live(&cluster, "a1").then_some(()));
    let wait_for_log = |process: &Process, fragment: &str| {
        eventually(fragment, || process.output().contains(fragment).then_some(()));
    };
    wait_for_log(&start_agent(&cluster, "a2", Some(&single_use_token)), "not valid for this");
    wait_for_log(&start_agent(&cluster, "a3", None), "pass a join token");
    // Another host cannot take a live node's name, and a node cannot join with a server token.
    let reusable_token = create_join_token(&cluster, &["--ttl", "0"]);
    let other_cluster = Cluster::start_secure(1, &[]);
    let server = cluster.grpc(0);
    let duplicate = start_agent_in_dir(&server, "a1", &other_cluster.dir.path().join("thief"), &reusable_token);
    wait_for_log(&duplicate, "is live");
    wait_for_log(
        &start_agent(&cluster, "a4", Some(&create_join_token(&cluster, &["--role", "server"]))),
        "not valid for this",
    );
    // With another cluster's token, the CA does not match, so the agent never sends the secret.
    let foreign = create_join_token(&other_cluster, &[]);
    wait_for_log(&start_agent(&cluster, "a5", Some(&foreign)), "nothing was sent to it");
    let secret = foreign.rsplit('.').next().unwrap();
    let log = std::fs::read_to_string(cluster.data_dir(0).join("audit.log")).unwrap();
    assert!(!log.contains(secret) && !log.contains(foreign.parse::<JoinToken>().unwrap().id.as_str()), "{log}");
    assert!(log.contains(&format!("agent token {}", single_use_token.parse::<JoinToken>().unwrap().id)), "{log}");
    // After joining, the node needs only its certificate, so the token can be deleted.
    let list = cluster.ok(&["token", "list"], "");
    assert!(!list.contains("first") && list.contains("<never>"), "{list}");
    let id = reusable_token.parse::<JoinToken>().unwrap().id;
    cluster.ok(&["token", "delete", &id], "");
    wait_for_log(&start_agent(&cluster, "a6", Some(&reusable_token)), "not valid for this");
    first.kill_9();
    eventually("the node's lease expires", || (!is_live(&cluster, "a1")).then_some(()));
    let _restarted = start_agent(&cluster, "a1", None);
    eventually("the node is live again", || is_live(&cluster, "a1").then_some(()));
    // The token's secret does not appear in the database.
    let data = cluster.data_dir(0).join("db");
    let secret = reusable_token.rsplit('.').next().unwrap().as_bytes().to_vec();
    for file in std::fs::read_dir(data).unwrap() {
        let bytes = std::fs::read(file.unwrap().path()).unwrap_or_default();
        assert!(!bytes.windows(secret.len()).any(|part| part == secret));
    }
    // `--token-file` works before or after the `agent` subcommand.
    let file = crate::common::write(cluster.dir.path(), "token", &create_join_token(&cluster, &[]));
    for (name, before) in [("a8", true), ("a9", false)] {
        let mut command = Command::new(FAIRLEAD);
        let flag = [Path::new("--token-file"), file.as_path()];
        command.args(["--server", &server]).args(flag.iter().filter(|_| before));
        command.args(["agent", "--mode", "dry-run", "--node-ip", "127.0.0.1", "--node-name", name, "--state-dir"]);
        command.arg(cluster.dir.path().join(name)).args(flag.iter().filter(|_| !before));
        let _node = Process::start(&mut command, cluster.dir.path().join(format!("{name}.log")));
        eventually("a node joins with --token-file", || is_live(&cluster, name).then_some(()));
    }
    let expired = create_join_token(&cluster, &["--ttl", "1s"]);
    std::thread::sleep(Duration::from_millis(1_100));
    wait_for_log(&start_agent(&cluster, "a7", Some(&expired)), "not valid for this");
    assert!(cluster.ok(&["token", "list"], "").contains("<expired>"));
}

#[test]
fn nodes_rejoin_after_all_lose_their_state() {
    let cluster = Cluster::start_secure(1, &[]);
    let reusable_token = create_join_token(&cluster, &["--ttl", "0"]);
    let names = ["a1", "a2", "a3"];
    let mut nodes = names.map(|name| start_agent(&cluster, name, Some(&reusable_token)));
    eventually("the nodes are live", || names.iter().all(|name| is_live(&cluster, name)).then_some(()));
    nodes.iter_mut().for_each(Process::kill_9);
    names.iter().for_each(|name| std::fs::remove_dir_all(cluster.dir.path().join(name)).unwrap());
    // When so many nodes go silent at once, the leader does not expire their leases.
    let _restarted = names.map(|name| start_agent(&cluster, name, Some(&reusable_token)));
    eventually("the nodes have new certificates", || {
        names.iter().all(|name| cluster.dir.path().join(name).join("node.pem").exists()).then_some(())
    });
    eventually("the alarm clears", || cluster.status()["alarms"].as_array()?.is_empty().then_some(()));
    // Once most nodes are back, the last one's lease may expire just before its heartbeat arrives.
    eventually("all nodes are live again", || names.iter().all(|name| is_live(&cluster, name)).then_some(()));
}

fn start_agent_in_dir(servers: &str, name: &str, dir: &Path, token: &str) -> Process {
    let mut command = Command::new(FAIRLEAD);
    command.args(["--server", servers, "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1", "--node-name", name]);
    std::fs::create_dir_all(dir).unwrap();
    Process::start(command.arg("--state-dir").arg(dir).env("FAIRLEAD_TOKEN", token), dir.join("log"))
}

#[test]
fn renews_certificates_and_rotates_cas_without_restart() {
    let cluster = Cluster::start_secure(3, &["--certificate-life", "6s"]);
    let join_token = create_join_token(&cluster, &["--ttl", "0"]);
    let node = start_agent(&cluster, "a1", Some(&join_token));
    eventually("the node is live", || is_live(&cluster, "a1").then_some(()));
    let expiry = |label: &str| {
        let status = cluster.ok(&["cert", "status"], "");
        let line = status.lines().find(|line| line.contains(label)).unwrap().to_owned();
        line.split_whitespace().rev().nth(1).unwrap().to_owned()
    };
    // Wait for three renewals of the server and peer certificates.
    for _ in 0..3 {
        let (server, peer) = (expiry("server of n"), expiry("peer of n"));
        eventually("the certificates are renewed", || {
            (expiry("server of n") > server && expiry("peer of n") > peer).then_some(())
        });
    }
    eventually("the node renews its certificate", || {
        node.output().contains("renewed the node certificate").then_some(())
    });
    assert!(is_live(&cluster, "a1"));
    // After a rotation, clients and join tokens that trust only the old CAs keep working.
    for ca in ["client", "peer"] {
        let stdout = cluster.ok(&["cert", "rotate", ca], "");
        assert!(stdout.contains("generation 2 now signs new certificates"), "{stdout}");
    }
    let premature = cluster.run(&["cert", "retire", "client", "2"], "");
    assert!(combined_output(&premature).contains("create a newer one first"), "{}", combined_output(&premature));
    let _late = start_agent(&cluster, "a2", Some(&join_token));
    eventually("a node joins with a token from before the rotation", || is_live(&cluster, "a2").then_some(()));
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    // Retiring the CA that signed the caller's own certificate is rejected. Every server maintains an up-to-date
    // administrator configuration.
    let rejected = cluster.run(&["cert", "retire", "client", "1"], "");
    assert!(combined_output(&rejected).contains("would lock you out"), "{}", combined_output(&rejected));
    let admin_config = cluster.data_dir(0).join("admin.yaml");
    for ca in ["client", "peer"] {
        eventually("the old CA can be retired after its certificates are replaced", || {
            let mut command = Command::new(FAIRLEAD);
            let retired = run(command.arg("--config").arg(&admin_config).args(["cert", "retire", ca, "1"]), "");
            retired.status.success().then_some(())
        });
    }
    eventually("the original administrator certificate is rejected", || {
        let output = cluster.run(&["get", "svc"], "");
        (!output.status.success()).then_some(())
    });
    let ok = run(Command::new(FAIRLEAD).arg("--config").arg(&admin_config).args(["get", "svc", "web"]), "");
    assert!(ok.status.success(), "{}", combined_output(&ok));
    let status = run(Command::new(FAIRLEAD).arg("--config").arg(&admin_config).args(["status"]), "");
    assert!(combined_output(&status).contains("a2"), "{}", combined_output(&status));
    for _ in 0..2 {
        let created =
            run(Command::new(FAIRLEAD).arg("--config").arg(&admin_config).args(["apply", "-f", "-"]), &service("more"));
        assert!(created.status.success(), "{}", combined_output(&created));
    }
}

#[test]
fn deleting_namespace_removes_roles_history_and_watches() {
    let cluster = Cluster::start_secure(1, &[]);
    let user = |name: &str| crate::common::write(cluster.dir.path(), name, &cluster.ok(&["user", "create", name], ""));
    let (old, new) = (user("old"), user("new"));
    let run_as = |config: &Path, arguments: &[&str]| {
        run(Command::new(FAIRLEAD).arg("--config").arg(config).args(["-n", "team"]).args(arguments), "")
    };
    let premature = cluster.run(&["-n", "team", "auth", "bind", "user:old", "--role", "admin"], "");
    assert!(
        combined_output(&premature).contains("namespace \"team\" does not exist yet"),
        "{}",
        combined_output(&premature)
    );
    cluster.ok(&["create", "ns", "team"], "");
    cluster.ok(&["-n", "team", "apply", "-f", "-"], &service("secret"));
    let revision = cluster.status()["revision"].to_string();
    let bindings = run_as(&old, &["auth", "list"]);
    assert!(combined_output(&bindings).contains("user:old"), "{}", combined_output(&bindings));
    // A watch is terminated when the caller loses its role.
    let mut watch = Command::new(FAIRLEAD);
    watch.arg("--config").arg(&old).args(["-n", "team", "get", "svc", "-w", "--request-timeout", "30s"]);
    let mut watch = Process::start(&mut watch, cluster.dir.path().join("watch.log"));
    eventually("the watch lists the Service", || watch.output().contains("secret").then_some(()));
    cluster.ok(&["delete", "ns", "team"], "");
    cluster.ok(&["create", "ns", "team"], "");
    assert!(
        watch.wait(Duration::from_secs(30)).is_some_and(|exit_status| !exit_status.success()),
        "{}",
        watch.output()
    );
    assert!(watch.output().contains("does not have the viewer role"), "{}", watch.output());
    for args in [&["get", "svc"][..], &["get", "svc", "secret", "--revision", &revision], &["history", "svc", "secret"]]
    {
        let rejected = run_as(&old, args);
        assert!(
            combined_output(&rejected).contains("does not have the viewer role"),
            "{args:?} {}",
            combined_output(&rejected)
        );
    }
    // Users of the recreated namespace cannot see the history of its predecessor.
    cluster.ok(&["-n", "team", "auth", "bind", "user:new", "--role", "viewer"], "");
    let at_revision = run_as(&new, &["get", "svc", "secret", "--revision", &revision]);
    assert!(combined_output(&at_revision).contains("is no longer in the history"), "{}", combined_output(&at_revision));
    let history = run_as(&new, &["history", "svc", "secret"]);
    assert!(
        !history.status.success() && combined_output(&history).contains("not found"),
        "{}",
        combined_output(&history)
    );
    let events = run_as(&new, &["get", "events"]);
    assert!(events.status.success() && !combined_output(&events).contains("secret"), "{}", combined_output(&events));
    let administrator = cluster.ok(&["-n", "team", "get", "svc", "secret", "--revision", &revision, "-o", "name"], "");
    assert_eq!(administrator, "service/secret\n");
}

#[test]
fn empty_argument_widens_no_request() {
    let cluster = Cluster::start_secure(1, &[]);
    cluster.ok(&["auth", "bind", "user:ann", "--role", "viewer"], "");
    let bindings = cluster.ok(&["auth", "list"], "");
    for args in [
        &["auth", "bind", "user:eve", "--role", "admin", "-n", ""][..],
        &["auth", "unbind", "user:ann", "-n", ""],
        &["operator", "transfer-leader", ""],
    ] {
        let output = cluster.run(args, "");
        assert!(!output.status.success() && !text(&output.stderr).contains("from server"), "{args:?}: {output:?}");
    }
    assert_eq!(cluster.ok(&["auth", "list"], ""), bindings);
    let admin = admin_credentials(&cluster);
    let identity = crate::common::write(cluster.dir.path(), "admin.pem", &(admin.certificate + &admin.key));
    for path in ["namespaces//secrets", "namespaces/default/secrets/"] {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "-X", "DELETE", "--cert"]).arg(&identity);
        curl.arg("--cacert").arg(cluster.data_dir(0).join("pki/client-ca.pem"));
        let response = combined_output(&run(curl.arg(format!("https://{}/api/v1/{path}", cluster.https(0))), ""));
        assert!(response.contains("BadRequest") && response.contains("empty"), "{path}: {response}");
    }
}

#[test]
fn limits_ca_generations_and_keeps_oldest_usable() {
    let cluster = Cluster::start_secure(1, &[]);
    let join_token = create_join_token(&cluster, &[]);
    for generation in 2..=6 {
        let created = cluster.ok(&["cert", "rotate", "client"], "");
        assert!(created.contains(&format!("generation {generation} now signs new certificates")), "{created}");
    }
    // A middle generation cannot be retired: clients that trust an older CA would still accept it, and would lose their
    // chain to the newest one.
    let middle = cluster.run(&["cert", "retire", "client", "3", "--force"], "");
    assert!(combined_output(&middle).contains("`fairlead cert retire client 1`"), "{}", combined_output(&middle));
    let rejected = cluster.run(&["cert", "rotate", "client"], "");
    assert_eq!(rejected.status.code(), Some(1), "{}", combined_output(&rejected));
    assert!(combined_output(&rejected).contains("`fairlead cert retire client 1`"), "{}", combined_output(&rejected));
    // A client that trusts only the first CA must accept a certificate signed by the latest.
    eventually("server.pem holds the new certificate, five cross-certificates and six CAs", || {
        let chain = std::fs::read_to_string(cluster.data_dir(0).join("pki/server.pem")).ok()?;
        (chain.matches("BEGIN CERTIFICATE").count() == 12).then_some(())
    });
    let _node = start_agent(&cluster, "a1", Some(&join_token));
    eventually("a node joins with a token from the first CA", || is_live(&cluster, "a1").then_some(()));
}

#[test]
fn agent_renew_switches_node_to_new_ca() {
    let cluster = Cluster::start_secure(3, &[]);
    let join_token = create_join_token(&cluster, &[]);
    let state = cluster.dir.path().join("a1");
    let servers = format!("{},{}", cluster.grpc(0), cluster.grpc(1));
    let renew = |servers: &str| {
        let flags = ["--server", servers, "agent", "--node-name", "a1", "--state-dir"];
        run(Command::new(FAIRLEAD).args(flags).arg(&state).arg("renew"), "")
    };
    let unenrolled = renew(&servers);
    assert!(
        !unenrolled.status.success() && combined_output(&unenrolled).contains("has no certificate"),
        "{}",
        combined_output(&unenrolled)
    );
    let node = start_agent(&cluster, "a1", Some(&join_token));
    eventually("node a1 is live", || is_live(&cluster, "a1").then_some(()));
    cluster.ok(&["cert", "rotate", "client"], "");
    // This node is offline while the old CA is retired, so it will need a new token to rejoin.
    let offline_agent = start_agent(&cluster, "a2", Some(&join_token));
    eventually("node a2 is live", || is_live(&cluster, "a2").then_some(()));
    drop(offline_agent);
    let before = std::fs::read(state.join("node.pem")).unwrap();
    // An unreachable server is skipped in favour of the members that the agent has saved.
    let renewed = renew("127.0.0.1:1");
    assert!(renewed.status.success(), "{}", combined_output(&renewed));
    assert_ne!(std::fs::read(state.join("node.pem")).unwrap(), before);
    drop(node);
    let user = cluster.ok(&["user", "create", "root", "--group", "fairlead:admins"], "");
    let admin_config = crate::common::write(cluster.dir.path(), "root.yaml", &user);
    cluster.ok(&["cert", "retire", "client", "1", "--force"], "");
    let run_as_root = |args: &[&str]| run(Command::new(FAIRLEAD).arg("--config").arg(&admin_config).args(args), "");
    let has_recent_heartbeat = |name: &str| {
        let status: serde_json::Value = serde_json::from_slice(&run_as_root(&["status", "-o", "json"]).stdout).ok()?;
        let node = status["nodes"].as_array()?.iter().find(|node| node["name"] == name)?.clone();
        (node["live"] == true && node["silentMs"].as_u64()? < 3_000).then_some(())
    };
    let _restarted = start_agent(&cluster, "a1", None);
    eventually("the renewed node reconnects after the old CA is retired", || has_recent_heartbeat("a1"));
    let join_token = crate::common::text(&run_as_root(&["token", "create"]).stdout);
    let _rejoined = start_agent(&cluster, "a2", Some(join_token.trim()));
    eventually("the offline node rejoins with a new token", || has_recent_heartbeat("a2"));
}

/// A gRPC codec that sends raw bytes and discards responses.
#[derive(Clone, Default)]
struct RawCodec;

impl Codec for RawCodec {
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

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        bytes::BufMut::put_slice(buffer, &item);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::default()
    }
}

impl Decoder for RawCodec {
    type Item = ();
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
        let remaining = bytes::Buf::remaining(buffer);
        bytes::Buf::advance(buffer, remaining);
        Ok(Some(()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::default()
    }
}

/// Returns an encoded request for `rpc`. It is empty unless authorization depends on the namespace or node in the
/// request.
fn sample_request(rpc: &str) -> Vec<u8> {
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
            WritePodRequest { node: "own".into(), pod: Some(workload_pod("own")), uid: String::new() }.encode_to_vec()
        }
        "Workloads/DeletePod" => {
            // The pod does not exist, so an authorized caller gets "not found".
            let (name, uid) = ("gone-own".to_owned(), "u".to_owned());
            DeletePodRequest { node: "own".into(), namespace, name, uid, grace_period_seconds: 0 }.encode_to_vec()
        }
        "Workloads/Tell" => {
            TellRequest { node: "own".into(), reason: "X".into(), ..TellRequest::default() }.encode_to_vec()
        }
        "Restarts/TakeTurn" => {
            TakeTurnRequest { node: "own".into(), workload: "web".into(), ..TakeTurnRequest::default() }.encode_to_vec()
        }
        "Restarts/UpdateTurn" => {
            UpdateTurnRequest { node: "own".into(), workload: "web".into(), ..Default::default() }.encode_to_vec()
        }
        "Members/Join" => JoinRequest { name: "n1".into(), ..JoinRequest::default() }.encode_to_vec(),
        _ => Vec::new(),
    }
}

/// Returns a Pod that represents a workload on `node`.
fn workload_pod(node: &str) -> Pod {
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
const ALLOWED_CALLERS: &[(&str, &str)] = &[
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
    ("Revocations/RevokeCertificates", "a"),
    ("Revocations/ListRevocations", "a"),
    ("Users/ListUsers", "a"),
    ("Users/DeleteUser", "a"),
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
    ("Traffic/GetTraffic", "tvdeqa"),
    ("WorkloadStates/ListInactiveWorkloads", "tvdeqa"),
    ("Policies/GetPolicyStatus", "tvdeqa"),
    ("Policies/ListDenials", "tvdeqa"),
    ("Policies/ExplainPolicy", "tvdeqa"),
    ("Members/Join", "ma"),
    ("Members/Promote", "a"),
    ("Members/Remove", "a"),
    ("Members/Drain", "a"),
    ("Members/TransferLeader", "a"),
    ("Hosts/Preflight", "nowmstvdeqa"),
    ("Hosts/Describe", "owm"),
    ("Hosts/DrainNode", "ow"),
    ("Hosts/DeleteNode", "ow"),
    ("Hosts/RemoveMember", "m"),
    ("Hosts/Expose", "ow"),
    ("OwnNode/ListPeers", "ow"),
    ("OwnNode/GetOwnObjects", "ow"),
    ("OwnNode/SetOwnDrain", "ow"),
    ("OwnNode/CountOwnConnections", "ow"),
    ("OwnNode/GetOwnTraffic", "ow"),
    ("Network/GetPodNetwork", "vea"),
    ("Network/ConfigurePodNetwork", "a"),
    ("Network/ReleasePodRanges", "a"),
    ("Maintenance/SaveSnapshot", "a"),
    ("Maintenance/Diagnose", "a"),
    ("NodeSync/Sync", "w"),
    ("NodeDns/Follow", "ow"),
    ("Restarts/TakeTurn", "w"),
    ("Restarts/UpdateTurn", "w"),
    ("Workloads/WritePod", "w"),
    ("Workloads/DeletePod", "w"),
    ("Workloads/Tell", "w"),
    ("Health/Check", "nowmstvdeqa"),
    ("Health/List", "owmstvdeqa"),
    ("Health/Watch", "owmstvdeqa"),
    ("ServerReflection/ServerReflectionInfo", "owmstvdeqa"),
];

fn admin_credentials(cluster: &Cluster) -> Credentials {
    let config: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(cluster.admin.as_ref().unwrap()).unwrap()).unwrap();
    let data = |value: &serde_json::Value| {
        String::from_utf8(data_encoding::BASE64.decode(value.as_str().unwrap().as_bytes()).unwrap()).unwrap()
    };
    let user = &config["users"][0]["user"];
    Credentials {
        ca: std::fs::read_to_string(cluster.data_dir(0).join("pki/client-ca.pem")).unwrap(),
        certificate: data(&user["client-certificate-data"]),
        key: data(&user["client-key-data"]),
    }
}

/// Returns the path of every RPC in the descriptors, including those of the standard services and the peer port.
fn rpc_paths() -> Vec<String> {
    let sets = [fairlead_proto::DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET];
    let mut paths = vec!["/grpc.reflection.v1.ServerReflection/ServerReflectionInfo".to_owned()];
    for file in sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap().file) {
        for service in &file.service {
            let path = |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
            paths.extend(service.method.iter().map(|method| path(method.name())));
        }
    }
    paths
}

async fn connect(address: &str, credentials: &Credentials) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_timeout(Duration::from_secs(5));
    let transport = Transport::tls(tls::client_config(credentials).unwrap());
    transport.connect(endpoint, SERVER_NAME).await.map_err(|error| format!("{error:?}"))
}

/// Calls an RPC, with a bearer token unless `token` is empty. A call that is still pending after two seconds counts as
/// authorized.
async fn call(channel: &Channel, token: &str, path: &str, message: Vec<u8>) -> Result<(), Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.map_err(|error| Status::unavailable(format!("{error:?}")))?;
    let mut request = tonic::Request::new(tokio_stream::once(message));
    if !token.is_empty() {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    }
    let path: http::uri::PathAndQuery = path.parse().unwrap();
    let first_response = async {
        let mut stream = grpc.streaming(request, path, RawCodec).await?.into_inner();
        stream.message().await.map(drop)
    };
    tokio::time::timeout(Duration::from_secs(2), first_response).await.unwrap_or(Ok(()))
}

async fn issue_user_certificate(
    admin: &mut AccessClient<Channel>,
    name: &str,
    group: &str,
    ttl_seconds: u64,
) -> Credentials {
    let (key, certificate_request) = tls::certificate_request(&[]).unwrap();
    let groups = if group.is_empty() { Vec::new() } else { vec![group.to_owned()] };
    let request = IssueUserRequest { name: name.into(), groups, certificate_request, ttl_seconds };
    let response = admin.issue_user(request).await.unwrap().into_inner();
    Credentials { ca: response.ca, certificate: response.certificate, key }
}

/// Creates a user's bearer token, retrying until the machine version supports tokens.
async fn create_bearer_token(admin: &mut AccessClient<Channel>, name: &str, group: &str, ttl_seconds: u64) -> String {
    let groups = if group.is_empty() { Vec::new() } else { vec![group.to_owned()] };
    loop {
        let request =
            CreateUserTokenRequest { name: name.into(), groups: groups.clone(), ttl_seconds, ..Default::default() };
        match admin.create_user_token(request).await {
            Ok(created) => return created.into_inner().token,
            Err(status) => assert!(status.message().contains("machine version"), "{status:?}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn every_rpc_and_route_allows_exactly_the_expected_identities() {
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
        let namespace_args = if namespace.is_empty() { Vec::new() } else { vec!["-n", namespace] };
        cluster.ok(&[vec!["auth", "bind", subject, "--role", role], namespace_args].concat(), "");
    }
    let join_token: JoinToken = create_join_token(&cluster, &[]).parse().unwrap();
    let pki = cluster.data_dir(0).join("pki");
    let file = |name: &str| std::fs::read_to_string(pki.join(name)).unwrap();
    let member = Credentials { ca: file("client-ca.pem"), certificate: file("server.pem"), key: file("server.pem") };
    let peer = Credentials { ca: file("client-ca.pem"), certificate: file("peer.pem"), key: file("peer.pem") };
    let root = admin_credentials(&cluster);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let mut admin = AccessClient::new(connect(&address, &root).await.unwrap());
        let expired = issue_user_certificate(&mut admin, "late", "fairlead:admins", 1).await;
        let anonymous = Credentials { ca: member.ca.clone(), ..Credentials::default() };
        let mut with_tokens = Vec::new();
        for (letter, (name, group), ttl) in [
            ('S', ("s", ""), 3_600),
            ('V', ("v", ""), 3_600),
            ('A', ("other", "fairlead:admins"), 3_600),
            ('X', ("late", "fairlead:admins"), 1),
        ] {
            with_tokens.push((letter, anonymous.clone(), create_bearer_token(&mut admin, name, group, ttl).await));
        }
        let other = fairlead_proto::enroll::enroll_node(&address, &join_token, "other").await.unwrap();
        let own = fairlead_proto::enroll::enroll_node(&address, &join_token, "own").await.unwrap();
        let mut identities = vec![('n', anonymous), ('o', other), ('w', own), ('m', member.clone()), ('a', root)];
        for (letter, group) in [("s", ""), ("t", ""), ("v", ""), ("d", "d"), ("e", ""), ("q", "")] {
            let credentials = issue_user_certificate(&mut admin, letter, group, 0).await;
            identities.push((letter.chars().next().unwrap(), credentials));
        }
        let read_audit_log = || std::fs::read_to_string(cluster.data_dir(0).join("audit.log")).unwrap();
        let mut call_count = 0;
        // Wait for token X and the certificate of `late` to expire.
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        let mut identities: Vec<_> =
            identities.into_iter().map(|(letter, credentials)| (letter, credentials, String::new())).collect();
        identities.extend(with_tokens);
        for (letter, credentials, token) in &identities {
            let channel = connect(&address, credentials).await.unwrap();
            for path in rpc_paths() {
                let (_, rpc) = path.rsplit_once('.').unwrap();
                // Peer RPCs are not served on the client port.
                let is_peer_rpc = path.starts_with("/fairlead.internal.");
                let is_allowed = !is_peer_rpc && {
                    let entry = ALLOWED_CALLERS.iter().find(|(name, _)| *name == rpc);
                    let (_, allowed) =
                        entry.unwrap_or_else(|| panic!("{rpc} is missing from the table of allowed callers"));
                    allowed.contains(letter.to_ascii_lowercase())
                };
                let logged_bytes = read_audit_log().len();
                let response = call(&channel, token, &path, sample_request(rpc)).await;
                let rejected = response.as_ref().err().is_some_and(|status| match status.code() {
                    Code::PermissionDenied => true,
                    // Enroll is open to everyone. Its Unauthenticated for a bad join token is not an access denial, but
                    // one for a bad bearer token is.
                    Code::Unauthenticated => rpc != "Bootstrap/Enroll" || status.message().contains("bearer token"),
                    _ => false,
                });
                assert_eq!(rejected, !is_allowed, "{letter} {path}: {response:?}");
                if rejected && !is_peer_rpc && !"nX".contains(*letter) {
                    let lines = read_audit_log().split_off(logged_bytes);
                    let line: serde_json::Value = serde_json::from_str(&lines).unwrap_or_default();
                    let (_, method) = rpc.split_once('/').unwrap();
                    let is_denial = line["rpc"] == method && line["outcome"] == "PermissionDenied";
                    assert!(is_denial, "{letter} {path} must add one line to the audit log: {lines}");
                }
                call_count += 1;
            }
        }
        assert!(call_count > 300, "{call_count}");
        let wrong_responses: Vec<String> = identities
            .iter()
            .flat_map(|(letter, credentials, token)| {
                rest_routes::wrong_responses(&cluster, *letter, credentials, token)
            })
            .collect();
        assert!(wrong_responses.is_empty(), "{wrong_responses:#?}");
        // Certificates that are expired or from another CA are rejected. On the client port, the peer CA counts as
        // another CA.
        let foreign = Cluster::start_secure(1, &[]);
        let foreign_credentials = foreign.data_dir(0).join("pki/server.pem");
        let foreign_credentials = std::fs::read_to_string(foreign_credentials).unwrap();
        let foreign_credentials =
            Credentials { ca: member.ca.clone(), certificate: foreign_credentials.clone(), key: foreign_credentials };
        let not_after = fairlead_proto::tls::not_after(&expired.certificate).unwrap();
        while jiff::Timestamp::now().as_second() <= not_after {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for (label, credentials) in [("expired", &expired), ("another CA's", &foreign_credentials), ("peer's", &peer)] {
            let response = match connect(&address, credentials).await {
                Ok(channel) => call(&channel, "", "/fairlead.v1.Bootstrap/Enroll", Vec::new())
                    .await
                    .map_err(|call_error| format!("{call_error:?}")),
                Err(error) => Err(error),
            };
            // The request never reaches the service. If the TLS alert is late, the client sees a closed connection.
            let message = response.expect_err(label);
            assert!(
                !message.contains("token is not valid") && (message.contains("alert") || message.contains("closed")),
                "{label}: {message}"
            );
        }
        // The peer port accepts neither certificates from the client CA nor bearer tokens.
        let status = cluster.status();
        let peers = status["members"][0]["peerAddress"].as_str().unwrap().to_owned();
        let client_side = Credentials { ca: file("peer-ca.pem"), ..member };
        let no_certificate = Credentials { ca: file("peer-ca.pem"), ..Credentials::default() };
        let token = identities.iter().find(|(letter, ..)| *letter == 'A').map(|(.., token)| token.as_str()).unwrap();
        for (credentials, token) in [(client_side, ""), (no_certificate, token)] {
            let config = Transport::tls(tls::client_config(&credentials).unwrap());
            let endpoint = Endpoint::from_shared(format!("http://{peers}")).unwrap();
            let response = match config.connect(endpoint, "n1.member.fairlead.internal").await {
                Ok(channel) => call(&channel, token, "/fairlead.internal.v1.Peer/MemberStatus", Vec::new())
                    .await
                    .map_err(|call_error| format!("{call_error:?}")),
                Err(error) => Err(format!("{error:?}")),
            };
            let is_tls_failure = |message: &String| {
                message.contains("alert") || message.contains("closed") || message.contains("certificate")
            };
            assert!(response.as_ref().is_err_and(is_tls_failure), "{response:?}");
        }
    });
}
