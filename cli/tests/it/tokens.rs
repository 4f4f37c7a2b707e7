//! End-to-end tests of users' bearer tokens over gRPC and HTTPS: identity, expiry, revocation, and that secrets are
//! never logged or stored.
//!
//! Requires curl.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, service, text};
use fairlead_proto::token::UserToken;
use serde_json::Value;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

const SERVICES: &str = "/api/v1/namespaces/team/services";
/// A well-formed token that was never issued.
const UNKNOWN_TOKEN: &str = "flu1.0123456789.0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f";

fn combined_output(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

/// Creates a user token, retrying until the machine version supports tokens.
fn create_token(cluster: &Cluster, arguments: &[&str]) -> UserToken {
    let created = eventually("a token", || {
        let output = cluster.run(&[&["user", "token", "create"], arguments].concat(), "");
        assert!(
            output.status.success() || combined_output(&output).contains("machine version"),
            "{}",
            combined_output(&output)
        );
        output.status.success().then(|| text(&output.stdout))
    });
    assert_eq!(created.lines().count(), 1, "stdout must contain only the token");
    created.parse().unwrap()
}

fn delete_token(cluster: &Cluster, token: &UserToken) {
    assert_eq!(cluster.ok(&["user", "token", "delete", &token.id], ""), format!("usertoken/{} deleted\n", token.id));
}

fn write_token_file(cluster: &Cluster, token: &UserToken) -> PathBuf {
    let path = cluster.dir.path().join(format!("{}.token", token.id));
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&path).unwrap();
    writeln!(file, "{token}").unwrap();
    path
}

/// Builds a `fairlead` command that sends `token` to server `index`.
fn cli_with_token(cluster: &Cluster, index: usize, token: &UserToken) -> Command {
    let mut command = cluster.cli();
    command.args(["--server", &cluster.grpc(index), "--token-file"]).arg(write_token_file(cluster, token));
    command
}

/// Builds a curl command for `path` on server `index`. The Authorization header is passed in a file, to keep it off the
/// command line.
fn curl(cluster: &Cluster, index: usize, path: &str, authorization: &str) -> Command {
    let mut command = Command::new("curl");
    command.args(["-sS", "-m", "30", "--cacert"]).arg(cluster.data_dir(index).join("pki/client-ca.pem"));
    if !authorization.is_empty() {
        let name = format!(
            "header-{:x}",
            authorization.len() * 31 + usize::from(authorization.as_bytes()[authorization.len() / 2])
        );
        let file = crate::common::write(cluster.dir.path(), &name, &format!("Authorization: {authorization}\n"));
        command.arg("-H").arg(format!("@{}", file.display()));
    }
    command.arg(format!("https://{}{path}", cluster.https(index)));
    command
}

/// Sends a GET with the given Authorization header, and returns the status code and body.
fn https_get(cluster: &Cluster, index: usize, path: &str, authorization: &str) -> (u16, String) {
    let output = run(curl(cluster, index, path, authorization).args(["-w", "\n%{http_code}"]), "");
    let printed = text(&output.stdout);
    let (body, code) = printed.rsplit_once('\n').unwrap_or_else(|| panic!("{}", text(&output.stderr)));
    (code.parse().unwrap(), body.to_owned())
}

fn bearer(token: &UserToken) -> String {
    format!("Bearer {token}")
}

/// Creates the namespace `team` with a Service, and makes bob a viewer of it.
fn set_up_team(cluster: &Cluster) {
    cluster.ok(&["create", "namespace", "team"], "");
    cluster.ok(&["apply", "-n", "team", "-f", "-"], &service("web"));
    cluster.ok(&["auth", "bind", "user:bob", "--role", "viewer", "-n", "team"], "");
}

/// Reads every file under `dir`, including the servers' logs, audit logs and databases.
fn read_all_files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(read_all_files(&path));
        } else if let Ok(bytes) = std::fs::read(&path) {
            files.push((path, bytes));
        }
    }
    files
}

#[test]
fn token_authenticates_on_every_server_and_never_leaks() {
    let mut cluster = Cluster::prepare_secure(3, &[]);
    // Log as verbosely as possible.
    let log_filter =
        "info,fairlead_server=trace,h2=trace,hyper=trace,hyper_util=trace,tonic=trace,tower=trace,rustls=trace";
    cluster.env_vars.push(("FAIRLEAD_LOG".into(), log_filter.into()));
    cluster.start_all();
    set_up_team(&cluster);
    let token = create_token(&cluster, &["bob", "--group", "ops", "--description", "a robot's", "--ttl", "1h"]);
    let list = cluster.ok(&["user", "token", "list"], "");
    assert!(list.contains(&token.id) && list.contains("bob") && list.contains("a robot's"), "{list}");
    assert!(list.contains("user:admin") && !list.contains(&token.secret), "{list}");
    for index in 0..3 {
        // gRPC.
        let whoami = run(cli_with_token(&cluster, index, &token).args(["auth", "whoami"]), "");
        assert_eq!(
            text(&whoami.stdout),
            format!("user:bob (ops) by token {}\n", token.id),
            "{}",
            combined_output(&whoami)
        );
        let services =
            run(cli_with_token(&cluster, index, &token).args(["get", "svc", "-n", "team", "-o", "name"]), "");
        assert_eq!(text(&services.stdout), "service/web\n", "{}", combined_output(&services));
        let rejected =
            run(cli_with_token(&cluster, index, &token).args(["apply", "-n", "team", "-f", "-"]), &service("more"));
        assert!(
            combined_output(&rejected).contains("user:bob does not have the editor role"),
            "{}",
            combined_output(&rejected)
        );
        // HTTPS, without a certificate.
        let (code, body) = https_get(&cluster, index, SERVICES, &bearer(&token));
        assert!(code == 200 && body.contains("\"web\""), "{code} {body}");
        assert_eq!(https_get(&cluster, index, "/api/v1/namespaces/default/services", &bearer(&token)).0, 403);
        assert_eq!(https_get(&cluster, index, "/apis", &bearer(&token)).0, 200);
        // Anonymous callers and invalid tokens.
        assert_eq!(https_get(&cluster, index, SERVICES, "").0, 401);
        assert_eq!(https_get(&cluster, index, "/version", "").0, 200);
        for invalid in [&format!("Bearer {UNKNOWN_TOKEN}"), "Bearer hunter2", "Bearer eyJhbGciOiJub25lIn0.e30."] {
            for path in [SERVICES, "/apis", "/version"] {
                let (code, body) = https_get(&cluster, index, path, invalid);
                let status: Value = serde_json::from_str(&body).unwrap_or_default();
                assert_eq!(
                    (code, &status["reason"], &status["message"]),
                    (401, &"Unauthorized".into(), &"Unauthorized".into()),
                    "{body}"
                );
            }
        }
        let wrong_secret = UserToken { id: token.id.clone(), secret: "00".repeat(16) };
        assert_eq!(https_get(&cluster, index, SERVICES, &bearer(&wrong_secret)).0, 401);
        let rejected = run(cli_with_token(&cluster, index, &wrong_secret).args(["get", "svc", "-n", "team"]), "");
        assert!(combined_output(&rejected).contains("the bearer token is not valid"), "{}", combined_output(&rejected));
        assert_eq!(https_get(&cluster, index, "/livez", "Bearer hunter2").0, 200);
    }
    // A client certificate takes precedence over a token.
    let admin: Value =
        serde_json::from_str(&std::fs::read_to_string(cluster.admin.as_ref().unwrap()).unwrap()).unwrap();
    let decoded = |name: &str| {
        let data = admin["users"][0]["user"][name].as_str().unwrap();
        crate::common::write(cluster.dir.path(), name, &text(&data_encoding::BASE64.decode(data.as_bytes()).unwrap()))
    };
    let (certificate, key) = (decoded("client-certificate-data"), decoded("client-key-data"));
    for authorization in ["Bearer hunter2", &bearer(&token)] {
        let mut command = curl(&cluster, 0, "/api/v1/namespaces/default/services", authorization);
        let output = run(command.arg("--cert").arg(&certificate).arg("--key").arg(&key), "");
        assert!(text(&output.stdout).contains("ServiceList"), "{}", combined_output(&output));
    }
    // A token gives no access to metrics and is never sent in plaintext. A join token is not a user token.
    let metrics = run(
        Command::new("curl")
            .args(["-sk", "-m", "20", "-H", &format!("Authorization: {}", bearer(&token))])
            .arg(format!("https://{}/metrics", cluster.metrics(0))),
        "",
    );
    assert!(
        text(&metrics.stdout).contains("a client certificate issued by this cluster is required"),
        "{}",
        combined_output(&metrics)
    );
    let plaintext = run(cli_with_token(&cluster, 0, &token).args(["--insecure", "get", "svc"]), "");
    assert!(combined_output(&plaintext).contains("never sent in plaintext"), "{}", combined_output(&plaintext));
    let join_token_file = crate::common::write(cluster.dir.path(), "join", &cluster.ok(&["token", "create"], ""));
    let with_join_token = run(cluster.cli().arg("--token-file").arg(&join_token_file).args(["get", "svc"]), "");
    assert!(combined_output(&with_join_token).contains("invalid user token"), "{}", combined_output(&with_join_token));
    // The token survives a leader change.
    let leader = cluster.leader();
    cluster.servers[leader].as_mut().unwrap().kill_9();
    for index in (0..3).filter(|index| *index != leader) {
        eventually("the remaining servers accept the token", || {
            (https_get(&cluster, index, SERVICES, &bearer(&token)).0 == 200).then_some(())
        });
    }
    cluster.start_server(leader);
    eventually("the restarted server accepts the token", || {
        (https_get(&cluster, leader, SERVICES, &bearer(&token)).0 == 200).then_some(())
    });
    // If the full token is passed as an ID, the error does not echo the secret.
    let with_full_token = cluster.run(&["user", "token", "delete", &token.to_string()], "");
    assert!(
        combined_output(&with_full_token).contains("invalid token ID")
            && !combined_output(&with_full_token).contains(&token.secret),
        "{}",
        combined_output(&with_full_token)
    );
    let metrics = run(
        Command::new("curl")
            .args(["-sk", "-m", "20", "--cert"])
            .arg(&certificate)
            .arg("--key")
            .arg(&key)
            .arg(format!("https://{}/metrics", cluster.metrics(0))),
        "",
    );
    assert!(text(&metrics.stdout).contains("fairlead_api_refused_calls_total"), "{}", combined_output(&metrics));
    assert!(!combined_output(&metrics).contains(&token.secret) && !combined_output(&metrics).contains("hunter2"));
    let debug = cluster.dir.path().join("debug.json");
    cluster.ok(&["debug", "--file", debug.to_str().unwrap()], "");
    delete_token(&cluster, &token);
    // The audit log records the caller and the authentication method.
    let logs: String =
        (0..3).map(|index| std::fs::read_to_string(cluster.data_dir(index).join("audit.log")).unwrap()).collect();
    let lines: Vec<Value> = logs.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let audit_entries = |rpc: &str, identity: &str| {
        lines.iter().filter(|line| line["rpc"] == rpc && line["identity"] == identity).cloned().collect::<Vec<_>>()
    };
    let rejected = audit_entries("Apply", "user:bob");
    assert_eq!(rejected.len(), 3, "{logs}");
    assert_eq!(rejected[0]["authentication"], format!("token {}", token.id));
    assert_eq!(rejected[0]["groups"], serde_json::json!(["ops"]));
    let created = audit_entries("CreateUserToken", "user:admin");
    assert!(created.iter().any(|line| line["object"] == format!("\"bob\" token {}", token.id)), "{logs}");
    assert_eq!(created[0]["authentication"], "certificate");
    assert!(!audit_entries("DeleteUserToken", "user:admin").is_empty(), "{logs}");
    // No file contains a secret.
    for server in cluster.servers.iter_mut().flatten() {
        server.kill_9();
    }
    let log = std::fs::read_to_string(&cluster.servers[0].as_ref().unwrap().log).unwrap();
    assert!(log.contains("TRACE") && log.contains("Headers"), "trace logging must include request headers");
    let mut files_checked = 0;
    for (path, bytes) in read_all_files(cluster.dir.path()) {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if name.starts_with("header-") || name.ends_with(".token") {
            continue;
        }
        files_checked += 1;
        for secret in [token.secret.as_str(), "hunter2"] {
            assert!(
                !bytes.windows(secret.len()).any(|part| part == secret.as_bytes()),
                "{secret} is in {}",
                path.display()
            );
        }
    }
    assert!(debug.exists() && files_checked > 20, "{files_checked}");
}

/// A running watch process.
struct Watch(Process);

impl Watch {
    fn start(cluster: &Cluster, name: &str, mut command: Command) -> Self {
        Self(Process::start(&mut command, cluster.dir.path().join(name)))
    }

    fn wait_for_output(&self, fragment: &str) {
        eventually(fragment, || self.0.output().contains(fragment).then_some(()));
    }

    /// Waits up to 15 s for the process to exit, and returns its output.
    fn wait_for_exit(mut self) -> String {
        let exit_status = self.0.wait(Duration::from_secs(15));
        assert!(exit_status.is_some(), "the watch is still running: {}", self.0.output());
        self.0.output()
    }
}

fn start_watches(cluster: &Cluster, index: usize, token: &UserToken) -> [Watch; 2] {
    let mut https = curl(cluster, index, &format!("{SERVICES}?watch=1"), &bearer(token));
    https.args(["-N", "-m", "120"]);
    let mut grpc = cli_with_token(cluster, index, token);
    grpc.args(["get", "svc", "-n", "team", "-w", "-o", "name"]);
    let pair = [
        Watch::start(cluster, &format!("https-{}-{index}", token.id), https),
        Watch::start(cluster, &format!("grpc-{}-{index}", token.id), grpc),
    ];
    pair[0].wait_for_output("\"web\"");
    pair[1].wait_for_output("service/web");
    pair
}

#[test]
fn revoked_or_expired_token_is_rejected_on_every_server() {
    let cluster = Cluster::start_secure(3, &[]);
    set_up_team(&cluster);
    let (token, other) = (create_token(&cluster, &["bob"]), create_token(&cluster, &["bob"]));
    let active_watches: Vec<[Watch; 2]> = (0..3).map(|index| start_watches(&cluster, index, &token)).collect();
    let [_other_https, mut other_grpc] = start_watches(&cluster, 0, &other);
    delete_token(&cluster, &token);
    // Revocation takes effect immediately on every server.
    for index in 0..3 {
        assert_eq!(https_get(&cluster, index, SERVICES, &bearer(&token)).0, 401);
        let rejected = run(cli_with_token(&cluster, index, &token).args(["get", "svc", "-n", "team"]), "");
        assert!(combined_output(&rejected).contains("the bearer token is not valid"), "{}", combined_output(&rejected));
    }
    for [https, grpc] in active_watches {
        let printed = https.wait_for_exit();
        let last: Value = serde_json::from_str(printed.lines().last().unwrap()).unwrap();
        assert_eq!(
            (&last["type"], &last["object"]["code"], &last["object"]["reason"]),
            (&"ERROR".into(), &401.into(), &"Unauthorized".into()),
            "{printed}"
        );
        let printed = grpc.wait_for_exit();
        assert!(printed.contains("the bearer token is not valid"), "{printed}");
    }
    assert!(
        other_grpc.0.wait(Duration::ZERO).is_none(),
        "a watch with the user's other token must keep running: {}",
        other_grpc.0.output()
    );
    let second_delete = cluster.run(&["user", "token", "delete", &token.id], "");
    assert!(
        !second_delete.status.success() && combined_output(&second_delete).contains("not found"),
        "{}",
        combined_output(&second_delete)
    );
    // Expiry has the same effect.
    let short_lived = create_token(&cluster, &["bob", "--ttl", "6s"]);
    let active_watches = start_watches(&cluster, 1, &short_lived);
    for watch in active_watches {
        let printed = watch.wait_for_exit();
        assert!(printed.contains("Unauthorized") || printed.contains("not valid"), "{printed}");
    }
    assert_eq!(https_get(&cluster, 2, SERVICES, &bearer(&short_lived)).0, 401);
    let list = cluster.ok(&["user", "token", "list"], "");
    assert!(list.lines().any(|line| line.contains(&short_lived.id) && line.contains("<expired>")), "{list}");
    for ttl in ["0", "1ms", "8761h"] {
        let rejected = cluster.run(&["user", "token", "create", "bob", "--ttl", ttl], "");
        assert!(combined_output(&rejected).contains("from 1s to 8760h"), "{}", combined_output(&rejected));
    }
}

#[test]
fn lagging_server_rejects_revoked_token() {
    let cluster = Cluster::start_secure(3, &[]);
    set_up_team(&cluster);
    for _ in 0..5 {
        let token = create_token(&cluster, &["bob"]);
        let lagging = (cluster.leader() + 1) % 3;
        eventually("the follower accepts the token", || {
            (https_get(&cluster, lagging, SERVICES, &bearer(&token)).0 == 200).then_some(())
        });
        let server = cluster.servers[lagging].as_ref().unwrap();
        server.signal(nix::sys::signal::Signal::SIGSTOP);
        // Start the request while the server is paused, so that it arrives before the revocation does.
        let mut request = curl(&cluster, lagging, SERVICES, &bearer(&token));
        let request = request.args(["-w", "\n%{http_code}"]).stdout(Stdio::piped()).spawn().unwrap();
        let others: Vec<String> = (0..3).filter(|index| *index != lagging).map(|index| cluster.grpc(index)).collect();
        let deleted =
            run(cluster.cli().args(["--server", &others.join(","), "user", "token", "delete", &token.id]), "");
        server.signal(nix::sys::signal::Signal::SIGCONT);
        assert!(deleted.status.success(), "{}", combined_output(&deleted));
        let printed = text(&request.wait_with_output().unwrap().stdout);
        assert!(printed.ends_with("\n401"), "{printed}");
    }
}

#[test]
fn token_authentication_is_unavailable_without_quorum() {
    let mut cluster = Cluster::start_secure(3, &[]);
    set_up_team(&cluster);
    let token = create_token(&cluster, &["bob"]);
    let survivor = cluster.leader();
    for index in (0..3).filter(|index| *index != survivor) {
        cluster.servers[index].as_mut().unwrap().kill_9();
    }
    let (code, body) = https_get(&cluster, survivor, SERVICES, &bearer(&token));
    assert!(code == 503 && body.contains("no quorum"), "{code} {body}");
    assert_eq!(https_get(&cluster, survivor, SERVICES, "Bearer hunter2").0, 401);
    let status = run(cluster.cli().args(["--server", &cluster.grpc(survivor), "member", "list"]), "");
    assert!(status.status.success(), "certificates must still work: {}", combined_output(&status));
}

#[test]
fn concurrent_token_creation_deletes_expired_tokens() {
    let cluster = Cluster::start_secure(1, &[]);
    let first = create_token(&cluster, &["bob", "--ttl", "1s"]);
    let create_concurrently = |count: usize, ttl: &str| {
        let running: Vec<_> = (0..count)
            .map(|_| {
                let mut command = cluster.cli();
                command.args(["user", "token", "create", "bob", "--ttl", ttl]);
                command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
            })
            .collect();
        for child in running {
            let output = child.wait_with_output().unwrap();
            assert!(output.status.success(), "{}", combined_output(&output));
        }
    };
    create_concurrently(8, "1s");
    let all_expired = || {
        let list = cluster.ok(&["user", "token", "list"], "");
        list.lines().skip(1).all(|line| line.contains("<expired>")).then_some(list)
    };
    let list = eventually("the user tokens expire", all_expired);
    assert!(list.contains(&first.id) || list.lines().count() > 1, "{list}");
    // The concurrent requests all try to delete the same expired tokens.
    create_concurrently(8, "1h");
    let list = cluster.ok(&["user", "token", "list"], "");
    assert_eq!((list.lines().count(), list.contains("<expired>")), (9, false), "{list}");
    // The same applies to join tokens.
    for _ in 0..4 {
        cluster.ok(&["token", "create", "--ttl", "1s"], "");
    }
    eventually("the join tokens expire", || {
        let list = cluster.ok(&["token", "list"], "");
        list.lines().skip(1).all(|line| line.contains("<expired>")).then_some(())
    });
    let running: Vec<_> = (0..6)
        .map(|_| cluster.cli().args(["token", "create"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
        .collect();
    for child in running {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", combined_output(&output));
    }
    assert_eq!(cluster.ok(&["token", "list"], "").lines().count(), 7);
}

#[test]
fn tokens_survive_backup_and_restore() {
    let mut old = Cluster::start_secure(1, &[]);
    set_up_team(&old);
    let token = create_token(&old, &["bob"]);
    let file = old.dir.path().join("backup").display().to_string();
    old.ok(&["snapshot", "save", &file], "");
    old.servers[0].as_mut().unwrap().kill_9();
    let mut new = Cluster::prepare(1);
    new.admin = Some(new.data_dir(0).join("admin.yaml"));
    let mut command = Command::new(FAIRLEAD);
    command.args([
        "snapshot",
        "restore",
        &file,
        "--name",
        "n1",
        "--initial-cluster",
        &new.initial_cluster(),
        "--data-dir",
    ]);
    let restored = run(command.arg(new.data_dir(0)), "");
    assert!(restored.status.success(), "{}", combined_output(&restored));
    new.start_server(0);
    eventually("the restored cluster accepts the token", || {
        new.data_dir(0).join("pki/client-ca.pem").exists().then_some(())?;
        let output = run(&mut curl(&new, 0, SERVICES, &bearer(&token)), "");
        text(&output.stdout).contains("\"web\"").then_some(())
    });
    delete_token(&new, &token);
    assert_eq!(https_get(&new, 0, SERVICES, &bearer(&token)).0, 401);
}
