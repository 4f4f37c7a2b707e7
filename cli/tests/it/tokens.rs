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
const GUESSED: &str = "flu1.0123456789.0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f";

fn said(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

/// Creates a user token, retrying until the machine version supports tokens.
fn create(cluster: &Cluster, arguments: &[&str]) -> UserToken {
    let made = eventually("a token", || {
        let output = cluster.run(&[&["user", "token", "create"], arguments].concat(), "");
        assert!(output.status.success() || said(&output).contains("machine version"), "{}", said(&output));
        output.status.success().then(|| text(&output.stdout))
    });
    assert_eq!(made.lines().count(), 1, "stdout must contain only the token");
    made.parse().unwrap()
}

fn delete(cluster: &Cluster, token: &UserToken) {
    assert_eq!(cluster.ok(&["user", "token", "delete", &token.id], ""), format!("usertoken/{} deleted\n", token.id));
}

fn kept(cluster: &Cluster, token: &UserToken) -> PathBuf {
    let path = cluster.dir.path().join(format!("{}.token", token.id));
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&path).unwrap();
    writeln!(file, "{token}").unwrap();
    path
}

/// Builds a `fairlead` command that sends `token` to server `index`.
fn with(cluster: &Cluster, index: usize, token: &UserToken) -> Command {
    let mut command = cluster.cli();
    command.args(["--server", &cluster.grpc(index), "--token-file"]).arg(kept(cluster, token));
    command
}

/// Builds a curl command for `path` on server `index`. The Authorization header is passed in a file, to keep it off the
/// command line.
fn curl(cluster: &Cluster, (index, path): (usize, &str), authorization: &str) -> Command {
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
fn answer(cluster: &Cluster, at: (usize, &str), authorization: &str) -> (u16, String) {
    let output = run(curl(cluster, at, authorization).args(["-w", "\n%{http_code}"]), "");
    let said = text(&output.stdout);
    let (body, code) = said.rsplit_once('\n').unwrap_or_else(|| panic!("{}", text(&output.stderr)));
    (code.parse().unwrap(), body.to_owned())
}

fn bearer(token: &UserToken) -> String {
    format!("Bearer {token}")
}

/// Creates the namespace `team` with a Service, and makes bob a viewer of it.
fn team(cluster: &Cluster) {
    cluster.ok(&["create", "namespace", "team"], "");
    cluster.ok(&["apply", "-n", "team", "-f", "-"], &service("web"));
    cluster.ok(&["auth", "bind", "user:bob", "--role", "viewer", "-n", "team"], "");
}

/// Reads every file under `dir`, including the servers' logs, audit logs and databases.
fn written(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(written(&path));
        } else if let Ok(bytes) = std::fs::read(&path) {
            found.push((path, bytes));
        }
    }
    found
}

#[test]
fn token_authenticates_on_every_server_and_never_leaks() {
    let mut cluster = Cluster::prepare_secure(3, &[]);
    // Log as verbosely as possible.
    let chatty =
        "info,fairlead_server=trace,h2=trace,hyper=trace,hyper_util=trace,tonic=trace,tower=trace,rustls=trace";
    cluster.variables.push(("FAIRLEAD_LOG".into(), chatty.into()));
    cluster.start_all();
    team(&cluster);
    let token = create(&cluster, &["bob", "--group", "ops", "--description", "a robot's", "--ttl", "1h"]);
    let list = cluster.ok(&["user", "token", "list"], "");
    assert!(list.contains(&token.id) && list.contains("bob") && list.contains("a robot's"), "{list}");
    assert!(list.contains("user:admin") && !list.contains(&token.secret), "{list}");
    for index in 0..3 {
        // gRPC.
        let whoami = run(with(&cluster, index, &token).args(["auth", "whoami"]), "");
        assert_eq!(text(&whoami.stdout), format!("user:bob (ops) by token {}\n", token.id), "{}", said(&whoami));
        let seen = run(with(&cluster, index, &token).args(["get", "svc", "-n", "team", "-o", "name"]), "");
        assert_eq!(text(&seen.stdout), "service/web\n", "{}", said(&seen));
        let refused = run(with(&cluster, index, &token).args(["apply", "-n", "team", "-f", "-"]), &service("more"));
        assert!(said(&refused).contains("user:bob has no role editor"), "{}", said(&refused));
        // HTTPS, without a certificate.
        let (code, body) = answer(&cluster, (index, SERVICES), &bearer(&token));
        assert!(code == 200 && body.contains("\"web\""), "{code} {body}");
        assert_eq!(answer(&cluster, (index, "/api/v1/namespaces/default/services"), &bearer(&token)).0, 403);
        assert_eq!(answer(&cluster, (index, "/apis"), &bearer(&token)).0, 200);
        // Anonymous callers and invalid tokens.
        assert_eq!(answer(&cluster, (index, SERVICES), "").0, 401);
        assert_eq!(answer(&cluster, (index, "/version"), "").0, 200);
        for wrong in [&format!("Bearer {GUESSED}"), "Bearer hunter2", "Bearer eyJhbGciOiJub25lIn0.e30."] {
            for path in [SERVICES, "/apis", "/version"] {
                let (code, body) = answer(&cluster, (index, path), wrong);
                let status: Value = serde_json::from_str(&body).unwrap_or_default();
                assert_eq!(
                    (code, &status["reason"], &status["message"]),
                    (401, &"Unauthorized".into(), &"Unauthorized".into()),
                    "{body}"
                );
            }
        }
        let wrong_secret = UserToken { id: token.id.clone(), secret: "00".repeat(16) };
        assert_eq!(answer(&cluster, (index, SERVICES), &bearer(&wrong_secret)).0, 401);
        let refused = run(with(&cluster, index, &wrong_secret).args(["get", "svc", "-n", "team"]), "");
        assert!(said(&refused).contains("the bearer token is not valid"), "{}", said(&refused));
        assert_eq!(answer(&cluster, (index, "/livez"), "Bearer hunter2").0, 200);
    }
    // A client certificate takes precedence over a token.
    let admin: Value =
        serde_json::from_str(&std::fs::read_to_string(cluster.admin.as_ref().unwrap()).unwrap()).unwrap();
    let decoded = |name: &str| {
        let data = admin["users"][0]["user"][name].as_str().unwrap();
        crate::common::write(cluster.dir.path(), name, &text(&data_encoding::BASE64.decode(data.as_bytes()).unwrap()))
    };
    let (certificate, key) = (decoded("client-certificate-data"), decoded("client-key-data"));
    for shown in ["Bearer hunter2", &bearer(&token)] {
        let mut command = curl(&cluster, (0, "/api/v1/namespaces/default/services"), shown);
        let output = run(command.arg("--cert").arg(&certificate).arg("--key").arg(&key), "");
        assert!(text(&output.stdout).contains("ServiceList"), "{}", said(&output));
    }
    // A token gives no access to metrics and is never sent in plaintext. A join token is not a user token.
    let metrics = run(
        Command::new("curl")
            .args(["-sk", "-m", "20", "-H", &format!("Authorization: {}", bearer(&token))])
            .arg(format!("https://{}/metrics", cluster.metrics(0))),
        "",
    );
    assert!(text(&metrics.stdout).contains("a certificate of the cluster is needed"), "{}", said(&metrics));
    let plain = run(with(&cluster, 0, &token).args(["--insecure", "get", "svc"]), "");
    assert!(said(&plain).contains("never sent in plaintext"), "{}", said(&plain));
    let join = crate::common::write(cluster.dir.path(), "join", &cluster.ok(&["token", "create"], ""));
    let mistaken = run(cluster.cli().arg("--token-file").arg(&join).args(["get", "svc"]), "");
    assert!(said(&mistaken).contains("this is no user's token"), "{}", said(&mistaken));
    // The token survives a leader change.
    let leader = cluster.leader();
    cluster.servers[leader].as_mut().unwrap().kill_9();
    for index in (0..3).filter(|index| *index != leader) {
        eventually("the remaining servers accept the token", || {
            (answer(&cluster, (index, SERVICES), &bearer(&token)).0 == 200).then_some(())
        });
    }
    cluster.start_server(leader);
    eventually("the restarted server accepts the token", || {
        (answer(&cluster, (leader, SERVICES), &bearer(&token)).0 == 200).then_some(())
    });
    // If the full token is passed as an ID, the error does not echo the secret.
    let whole = cluster.run(&["user", "token", "delete", &token.to_string()], "");
    assert!(said(&whole).contains("no token's id") && !said(&whole).contains(&token.secret), "{}", said(&whole));
    let metrics = run(
        Command::new("curl")
            .args(["-sk", "-m", "20", "--cert"])
            .arg(&certificate)
            .arg("--key")
            .arg(&key)
            .arg(format!("https://{}/metrics", cluster.metrics(0))),
        "",
    );
    assert!(text(&metrics.stdout).contains("fairlead_api_refused_calls_total"), "{}", said(&metrics));
    assert!(!said(&metrics).contains(&token.secret) && !said(&metrics).contains("hunter2"));
    let debug = cluster.dir.path().join("debug.json");
    cluster.ok(&["debug", "--file", debug.to_str().unwrap()], "");
    delete(&cluster, &token);
    // The audit log records the caller and the authentication method.
    let logs: String =
        (0..3).map(|index| std::fs::read_to_string(cluster.data_dir(index).join("audit.log")).unwrap()).collect();
    let lines: Vec<Value> = logs.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let about = |rpc: &str, who: &str| {
        lines.iter().filter(|line| line["rpc"] == rpc && line["identity"] == who).cloned().collect::<Vec<_>>()
    };
    let refused = about("Apply", "user:bob");
    assert_eq!(refused.len(), 3, "{logs}");
    assert_eq!(refused[0]["authentication"], format!("token {}", token.id));
    assert_eq!(refused[0]["groups"], serde_json::json!(["ops"]));
    let made = about("CreateUserToken", "user:admin");
    assert!(made.iter().any(|line| line["object"] == format!("\"bob\" token {}", token.id)), "{logs}");
    assert_eq!(made[0]["authentication"], "certificate");
    assert!(!about("DeleteUserToken", "user:admin").is_empty(), "{logs}");
    // No file contains a secret.
    for server in cluster.servers.iter_mut().flatten() {
        server.kill_9();
    }
    let log = std::fs::read_to_string(&cluster.servers[0].as_ref().unwrap().log).unwrap();
    assert!(log.contains("TRACE") && log.contains("Headers"), "trace logging must include request headers");
    let mut looked_at = 0;
    for (path, bytes) in written(cluster.dir.path()) {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if name.starts_with("header-") || name.ends_with(".token") {
            continue;
        }
        looked_at += 1;
        for secret in [token.secret.as_str(), "hunter2"] {
            assert!(
                !bytes.windows(secret.len()).any(|part| part == secret.as_bytes()),
                "{secret} is in {}",
                path.display()
            );
        }
    }
    assert!(debug.exists() && looked_at > 20, "{looked_at}");
}

/// A running watch process.
struct Watch(Process);

impl Watch {
    fn start(cluster: &Cluster, (name, mut command): (&str, Command)) -> Self {
        Self(Process::start(&mut command, cluster.dir.path().join(name)))
    }

    fn shows(&self, words: &str) {
        eventually(words, || self.0.output().contains(words).then_some(()));
    }

    /// Waits up to 15 s for the process to exit, and returns its output.
    fn end(mut self) -> String {
        let ended = self.0.wait(Duration::from_secs(15));
        assert!(ended.is_some(), "the watch is still running: {}", self.0.output());
        self.0.output()
    }
}

fn watches(cluster: &Cluster, index: usize, token: &UserToken) -> [Watch; 2] {
    let mut https = curl(cluster, (index, &format!("{SERVICES}?watch=1")), &bearer(token));
    https.args(["-N", "-m", "120"]);
    let mut grpc = with(cluster, index, token);
    grpc.args(["get", "svc", "-n", "team", "-w", "-o", "name"]);
    let both = [
        Watch::start(cluster, (&format!("https-{}-{index}", token.id), https)),
        Watch::start(cluster, (&format!("grpc-{}-{index}", token.id), grpc)),
    ];
    both[0].shows("\"web\"");
    both[1].shows("service/web");
    both
}

#[test]
fn revoked_or_expired_token_is_rejected_on_every_server() {
    let cluster = Cluster::start_secure(3, &[]);
    team(&cluster);
    let (token, other) = (create(&cluster, &["bob"]), create(&cluster, &["bob"]));
    let watching: Vec<[Watch; 2]> = (0..3).map(|index| watches(&cluster, index, &token)).collect();
    let [_other_https, mut stays] = watches(&cluster, 0, &other);
    delete(&cluster, &token);
    // Revocation takes effect immediately on every server.
    for index in 0..3 {
        assert_eq!(answer(&cluster, (index, SERVICES), &bearer(&token)).0, 401);
        let refused = run(with(&cluster, index, &token).args(["get", "svc", "-n", "team"]), "");
        assert!(said(&refused).contains("the bearer token is not valid"), "{}", said(&refused));
    }
    for [https, grpc] in watching {
        let said = https.end();
        let last: Value = serde_json::from_str(said.lines().last().unwrap()).unwrap();
        assert_eq!(
            (&last["type"], &last["object"]["code"], &last["object"]["reason"]),
            (&"ERROR".into(), &401.into(), &"Unauthorized".into()),
            "{said}"
        );
        let said = grpc.end();
        assert!(said.contains("the bearer token is not valid"), "{said}");
    }
    assert!(
        stays.0.wait(Duration::ZERO).is_none(),
        "a watch with the user's other token must keep running: {}",
        stays.0.output()
    );
    let gone = cluster.run(&["user", "token", "delete", &token.id], "");
    assert!(!gone.status.success() && said(&gone).contains("not found"), "{}", said(&gone));
    // Expiry has the same effect.
    let short = create(&cluster, &["bob", "--ttl", "6s"]);
    let watching = watches(&cluster, 1, &short);
    for watch in watching {
        let said = watch.end();
        assert!(said.contains("Unauthorized") || said.contains("not valid"), "{said}");
    }
    assert_eq!(answer(&cluster, (2, SERVICES), &bearer(&short)).0, 401);
    let listed = cluster.ok(&["user", "token", "list"], "");
    assert!(listed.lines().any(|line| line.contains(&short.id) && line.contains("<expired>")), "{listed}");
    for ttl in ["0", "1ms", "8761h"] {
        let refused = cluster.run(&["user", "token", "create", "bob", "--ttl", ttl], "");
        assert!(said(&refused).contains("from 1s to 8760h"), "{}", said(&refused));
    }
}

#[test]
fn lagging_server_rejects_revoked_token() {
    let cluster = Cluster::start_secure(3, &[]);
    team(&cluster);
    for _ in 0..5 {
        let token = create(&cluster, &["bob"]);
        let behind = (cluster.leader() + 1) % 3;
        eventually("the follower accepts the token", || {
            (answer(&cluster, (behind, SERVICES), &bearer(&token)).0 == 200).then_some(())
        });
        let server = cluster.servers[behind].as_ref().unwrap();
        server.signal(nix::sys::signal::Signal::SIGSTOP);
        // Start the request while the server is paused, so that it arrives before the revocation does.
        let mut asking = curl(&cluster, (behind, SERVICES), &bearer(&token));
        let asking = asking.args(["-w", "\n%{http_code}"]).stdout(Stdio::piped()).spawn().unwrap();
        let others: Vec<String> = (0..3).filter(|index| *index != behind).map(|index| cluster.grpc(index)).collect();
        let deleted =
            run(cluster.cli().args(["--server", &others.join(","), "user", "token", "delete", &token.id]), "");
        server.signal(nix::sys::signal::Signal::SIGCONT);
        assert!(deleted.status.success(), "{}", said(&deleted));
        let said = text(&asking.wait_with_output().unwrap().stdout);
        assert!(said.ends_with("\n401"), "{said}");
    }
}

#[test]
fn token_authentication_is_unavailable_without_quorum() {
    let mut cluster = Cluster::start_secure(3, &[]);
    team(&cluster);
    let token = create(&cluster, &["bob"]);
    let left = cluster.leader();
    for index in (0..3).filter(|index| *index != left) {
        cluster.servers[index].as_mut().unwrap().kill_9();
    }
    let (code, body) = answer(&cluster, (left, SERVICES), &bearer(&token));
    assert!(code == 503 && body.contains("no quorum"), "{code} {body}");
    assert_eq!(answer(&cluster, (left, SERVICES), "Bearer hunter2").0, 401);
    let status = run(cluster.cli().args(["--server", &cluster.grpc(left), "member", "list"]), "");
    assert!(status.status.success(), "certificates must still work: {}", said(&status));
}

#[test]
fn concurrent_token_creation_deletes_expired_tokens() {
    let cluster = Cluster::start_secure(1, &[]);
    let first = create(&cluster, &["bob", "--ttl", "1s"]);
    let many = |count: usize, ttl: &str| {
        let running: Vec<_> = (0..count)
            .map(|_| {
                let mut command = cluster.cli();
                command.args(["user", "token", "create", "bob", "--ttl", ttl]);
                command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
            })
            .collect();
        for one in running {
            let output = one.wait_with_output().unwrap();
            assert!(output.status.success(), "{}", said(&output));
        }
    };
    many(8, "1s");
    let all_expired = || {
        let list = cluster.ok(&["user", "token", "list"], "");
        list.lines().skip(1).all(|line| line.contains("<expired>")).then_some(list)
    };
    let list = eventually("the user tokens expire", all_expired);
    assert!(list.contains(&first.id) || list.lines().count() > 1, "{list}");
    // The concurrent requests all try to delete the same expired tokens.
    many(8, "1h");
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
    for one in running {
        let output = one.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
    }
    assert_eq!(cluster.ok(&["token", "list"], "").lines().count(), 7);
}

#[test]
fn tokens_survive_backup_and_restore() {
    let mut old = Cluster::start_secure(1, &[]);
    team(&old);
    let token = create(&old, &["bob"]);
    let file = old.dir.path().join("backup").display().to_string();
    old.ok(&["snapshot", "save", &file], "");
    old.servers[0].as_mut().unwrap().kill_9();
    let mut new = Cluster::prepare(1);
    new.admin = Some(new.data_dir(0).join("admin.yaml"));
    let mut command = Command::new(FAIRLEAD);
    command.args(["snapshot", "restore", &file, "--name", "n1", "--initial-cluster", &new.founders(), "--data-dir"]);
    let restored = run(command.arg(new.data_dir(0)), "");
    assert!(restored.status.success(), "{}", said(&restored));
    new.start_server(0);
    eventually("the restored cluster accepts the token", || {
        new.data_dir(0).join("pki/client-ca.pem").exists().then_some(())?;
        let output = run(&mut curl(&new, (0, SERVICES), &bearer(&token)), "");
        text(&output.stdout).contains("\"web\"").then_some(())
    });
    delete(&new, &token);
    assert_eq!(answer(&new, (0, SERVICES), &bearer(&token)).0, 401);
}
