//! End-to-end tests of a certificate's life: revocation, expiry, wrong clocks, changed names and strict verification.
//!
//! Requires curl, openssl, python3 and libfaketime.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, service, text, write};
use fairlead_proto::tls::{self, Credentials, SERVER_NAME, Transport, Validity};
use fairlead_proto::v1::RenewRequest;
use fairlead_proto::v1::bootstrap_client::BootstrapClient;
use serde_json::Value;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const REVOKED: &str = "the client certificate was rejected because it has been revoked";
const JOINED: &str = "joined the cluster with the join token";

fn printed(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn cli(config: &Path) -> Command {
    let mut command = Command::new(FAIRLEAD);
    command.arg("--config").arg(config);
    command
}

fn works(config: &Path) -> Option<()> {
    run(cli(config).args(["get", "namespace", "default"]), "").status.success().then_some(())
}

/// Waits until a write with `config` fails with a known outcome and a message that contains `cause`.
fn wait_for_rejection(config: &Path, flags: &[&str], cause: &str) -> String {
    eventually(cause, || {
        let output = run(cli(config).args(flags).args(["apply", "-f", "-"]), &service("rejected"));
        Some(printed(&output)).filter(|message| output.status.code() == Some(1) && message.contains(cause))
    })
}

fn create_admin(cluster: &Cluster, name: &str, file: &str) -> PathBuf {
    write(cluster.dir.path(), file, &cluster.ok(&["user", "create", name, "--group", "fairlead:admins"], ""))
}

/// Returns the PEM in the field at `pointer` of a client configuration.
fn pem_in(config: &Path, pointer: &str) -> String {
    let config: Value = serde_json::from_str(&read(config)).unwrap();
    let encoded = config.pointer(pointer).unwrap().as_str().unwrap();
    text(&data_encoding::BASE64.decode(encoded.as_bytes()).unwrap())
}

/// Builds a curl command that verifies the server and authenticates as the user in `config`.
fn curl(config: &Path, url: &str) -> Command {
    let user = |field: &str| pem_in(config, &format!("/users/0/user/client-{field}-data"));
    let (identity, ca) = (config.with_extension("pem"), config.with_extension("ca"));
    std::fs::write(&identity, user("certificate") + &user("key")).unwrap();
    std::fs::write(&ca, pem_in(config, "/clusters/0/cluster/certificate-authority-data")).unwrap();
    let mut command = Command::new("curl");
    command.args(["-sSN", "--fail", "--cacert"]).arg(ca).arg("--cert").arg(identity).arg(url);
    command
}

fn agent_command(cluster: &Cluster, token: Option<&str>) -> Command {
    let mut command = Command::new(FAIRLEAD);
    command.args(["--server", &cluster.grpc(0), "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1"]);
    command.args(["--node-name", "a1", "--renew-seconds", "1", "--grace-seconds", "4", "--state-dir"]);
    command.arg(cluster.dir.path().join("a1")).envs(token.map(|token| ("FAIRLEAD_TOKEN", token)));
    command
}

/// Starts the agent of node `a1` with an empty log.
fn start_agent(cluster: &Cluster, command: &mut Command) -> Process {
    Process::start(command, write(cluster.dir.path(), "a1.log", ""))
}

fn wait_for_log(process: &Process, fragment: &str) {
    eventually(fragment, || process.output().contains(fragment).then_some(()));
}

/// Waits until node `a1` has received a new Service.
fn wait_until_synced(cluster: &Cluster) {
    cluster.ok(&["apply", "-f", "-"], &service(&format!("s{}", cluster.status()["revision"])));
    let revision = cluster.status()["revision"].as_u64();
    eventually("the node is up to date", || {
        let node = &cluster.status()["nodes"][0];
        (node["live"] == true && node["acknowledged"].as_u64() >= revision).then_some(())
    });
}

/// Joins node `a1` with a new single-use token. Returns the agent and the token.
fn join(cluster: &Cluster) -> (Process, String) {
    let token = cluster.ok(&["token", "create", "--single-use"], "").trim().to_owned();
    let agent = start_agent(cluster, &mut agent_command(cluster, Some(&token)));
    wait_for_log(&agent, JOINED);
    wait_until_synced(cluster);
    (agent, token)
}

/// Returns whether the Ansible collection finds that the servers accept the certificate of node `a1`.
fn ansible_status(cluster: &Cluster) -> String {
    let script = "import runpy, sys, unittest.mock\n\
        sys.modules['ansible.module_utils.basic'] = unittest.mock.Mock()\n\
        print(runpy.run_path(sys.argv[1])['certificate_status'](sys.argv[2], sys.argv[3:]), end='')";
    let module = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/ansible/plugins/modules/host_info.py");
    let mut command = Command::new("python3");
    printed(&run(command.args(["-c", script]).arg(module).arg(cluster.dir.path().join("a1")).arg(cluster.grpc(0)), ""))
}

/// Checks that node `a1` reports `cause` and the remedy, and that a new token brings it back.
fn assert_reports_and_rejoins(cluster: &Cluster, used_token: &str, cause: &str) {
    let agent = start_agent(cluster, &mut agent_command(cluster, Some(used_token)));
    for fragment in [cause, "token create --print-join-command", "the join token is not valid"] {
        wait_for_log(&agent, fragment);
    }
    assert_eq!(ansible_status(cluster), "rejected");
    drop(agent);
    let _agent = join(cluster);
    assert_eq!(ansible_status(cluster), "accepted");
}

/// A wall clock for child processes that can be changed while they run.
struct Clock(PathBuf);

impl Clock {
    fn new(cluster: &Cluster, offset: &str) -> Self {
        Self(write(cluster.dir.path(), "clock", offset))
    }

    fn set(&self, offset: &str) {
        fairlead_proto::fs::write_private(&self.0, offset).unwrap();
    }

    fn env(&self) -> Vec<(String, String)> {
        let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
        assert!(Path::new(&library).exists(), "install the faketime package");
        let variables = [
            ("LD_PRELOAD", library.as_str()),
            ("FAKETIME_TIMESTAMP_FILE", self.0.to_str().unwrap()),
            ("FAKETIME_CACHE_DURATION", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }
}

/// Stops a process gracefully. If it were killed, libfaketime would leave its shared memory behind.
fn stop(mut process: Process) {
    process.signal(nix::sys::signal::Signal::SIGTERM);
    assert!(process.wait(EXIT_TIMEOUT).is_some(), "{}", process.output());
}

fn is_from_the_future(path: &Path) -> bool {
    Validity::of(&read(path)).is_some_and(|validity| validity.not_before > jiff::Timestamp::now().as_second())
}

#[test]
fn revoking_a_user_closes_its_connections_on_every_server() {
    let cluster = Cluster::start_secure(3, &[]);
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    let (alice, bob) = (create_admin(&cluster, "alice", "alice.yaml"), create_admin(&cluster, "bob", "bob.yaml"));
    let watch = |config: &Path, index: usize, protocol: &str| {
        let url = format!("https://{}/api/v1/namespaces/default/services?watch=true", cluster.https(index));
        let mut command = if protocol == "grpc" { cli(config) } else { curl(config, &url) };
        match protocol {
            "grpc" => command.args(["--server", &cluster.grpc(index), "get", "svc", "-w"]),
            version => command.arg(version),
        };
        let watch = Process::start(&mut command, config.with_extension(format!("{index}{protocol}.log")));
        wait_for_log(&watch, "web");
        watch
    };
    let mut watches: Vec<_> = (0..3)
        .flat_map(|index| ["grpc", "--http1.1", "--http2"].map(|protocol| watch(&alice, index, protocol)))
        .collect();
    let unaffected = watch(&bob, 1, "--http2");
    cluster.ok(&["cert", "revoke", "user:alice"], "");
    for watch in &mut watches {
        assert!(watch.wait(EXIT_TIMEOUT).is_some_and(|status| !status.success()), "{}", watch.output());
    }
    assert!(watches[0].output().contains(REVOKED), "{}", watches[0].output());
    cluster.ok(&["apply", "-f", "-"], &service("later"));
    wait_for_log(&unaffected, "later");
    for index in 0..3 {
        let message = wait_for_rejection(&alice, &["--server", &cluster.grpc(index)], REVOKED);
        assert!(message.contains("fairlead user create"), "{message}");
        for url in
            [format!("https://{}/api", cluster.https(index)), format!("https://{}/metrics", cluster.metrics(index))]
        {
            assert!(!run(&mut curl(&alice, &url), "").status.success(), "{url}");
            assert!(run(&mut curl(&bob, &url), "").status.success(), "{url}");
        }
    }
    assert!(!cluster.run(&["get", "svc", "rejected"], "").status.success());
    // A new certificate works until the name is revoked again.
    let second = create_admin(&cluster, "alice", "second.yaml");
    assert_eq!((works(&second), works(&alice)), (Some(()), None));
    cluster.ok(&["user", "token", "create", "alice"], "");
    let again = printed(&cluster.run(&["cert", "revoke", "user:alice"], ""));
    assert!(again.contains("bearer tokens of user:alice stay valid"), "{again}");
    wait_for_rejection(&second, &[], REVOKED);
    let list = cluster.ok(&["cert", "revocations"], "");
    assert!(list.lines().count() == 2 && list.contains("user:alice") && list.contains("user:admin"), "{list}");
    let audit: String = (0..3).map(|index| read(&cluster.data_dir(index).join("audit.log"))).collect();
    assert!(audit.lines().any(|line| line.contains("RevokeCertificates") && line.contains("user:alice")), "{audit}");
}

#[test]
fn revoked_administrator_is_replaced_and_stays_revoked_after_a_restore() {
    let mut cluster = Cluster::start_secure(1, &[]);
    let own = printed(&cluster.run(&["cert", "revoke", "user:admin"], ""));
    assert!(own.contains("would lock you out"), "{own}");
    let leaked = cluster.admin.replace(create_admin(&cluster, "alice", "alice.yaml")).unwrap();
    cluster.ok(&["cert", "revoke", "user:admin"], "");
    let replacement = cluster.data_dir(0).join("admin.yaml");
    wait_for_rejection(&leaked, &[], REVOKED);
    eventually("the server writes a new admin.yaml", || works(&replacement));
    let backup = cluster.backup();
    cluster.restore(&backup);
    wait_for_rejection(&leaked, &[], REVOKED);
    eventually("the restored server writes a new admin.yaml", || works(&replacement));
}

#[test]
fn revoked_node_is_disconnected_and_cannot_renew() {
    let cluster = Cluster::start_secure(1, &[]);
    let (agent, token) = join(&cluster);
    let state = cluster.dir.path().join("a1");
    let pem = read(&state.join("node.pem"));
    let credentials = Credentials { ca: read(&state.join("ca.pem")), certificate: pem.clone(), key: pem };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", cluster.grpc(0))).unwrap();
        let transport = Transport::tls(tls::client_config(&credentials).unwrap());
        let mut open = BootstrapClient::new(transport.connect(endpoint, SERVER_NAME).await.unwrap());
        let request = RenewRequest { certificate_request: tls::certificate_request(&[]).unwrap().1 };
        open.renew(request.clone()).await.unwrap();
        cluster.ok(&["cert", "revoke", "node:a1"], "");
        open.renew(request).await.unwrap_err();
    });
    wait_for_log(&agent, REVOKED);
    drop(agent);
    let renewal = printed(&run(agent_command(&cluster, None).arg("renew"), ""));
    assert!(renewal.contains(REVOKED), "{renewal}");
    assert_reports_and_rejoins(&cluster, &token, REVOKED);
    // The new certificate can be renewed, and root leaves the files to the agent's user.
    if nix::unistd::geteuid().is_root() {
        std::os::unix::fs::chown(&state, Some(65_534), Some(65_534)).unwrap();
    }
    assert!(run(agent_command(&cluster, None).arg("renew"), "").status.success());
    let owner = |name: &str| state.join(name).metadata().unwrap().uid();
    assert_eq!(["node.pem", "node-previous.pem", "ca.pem"].map(owner), [owner("."); 3]);
    assert_eq!(ansible_status(&cluster), "accepted");
}

#[test]
fn node_that_was_off_past_its_certificate_explains_and_rejoins() {
    let mut cluster = Cluster::start_secure(1, &["--certificate-life", "5s"]);
    let (agent, token) = join(&cluster);
    drop(agent);
    cluster.servers[0] = None;
    cluster.flags.clear();
    cluster.start_all();
    let expiry = tls::not_after(&read(&cluster.dir.path().join("a1/node.pem"))).unwrap();
    eventually("the certificate expires", || (jiff::Timestamp::now().as_second() > expiry).then_some(()));
    assert_reports_and_rejoins(&cluster, &token, "rejected because it expired at");
}

#[test]
fn retired_ca_is_named_to_users_and_nodes() {
    let mut cluster = Cluster::start_secure(1, &[]);
    let (agent, token) = join(&cluster);
    drop(agent);
    cluster.ok(&["cert", "rotate", "client"], "");
    let old = cluster.admin.replace(create_admin(&cluster, "alice", "alice.yaml")).unwrap();
    cluster.ok(&["cert", "retire", "client", "1", "--force"], "");
    wait_for_rejection(&old, &[], "its CA has been retired");
    let agent = start_agent(&cluster, &mut agent_command(&cluster, None));
    wait_for_log(&agent, "its CA has been retired");
    drop(agent);
    // The used token names the retired CA, so use an unknown one that names the current CA.
    let current = cluster.ok(&["token", "create"], "");
    let unknown = format!("{}{}", &current[..69], &token[69..]);
    assert_reports_and_rejoins(&cluster, &unknown, "its CA has been retired");
}

#[test]
fn running_server_and_node_recover_when_their_clock_is_corrected() {
    let mut cluster = Cluster::prepare_secure(1, &[]);
    let clock = Clock::new(&cluster, "+0");
    cluster.env_vars = clock.env();
    cluster.start_all();
    drop(join(&cluster));
    let (server_pem, node_pem) = (cluster.data_dir(0).join("pki/server.pem"), cluster.dir.path().join("a1/node.pem"));
    // Late enough for renewals, but before the certificates expire.
    clock.set("+25d");
    let agent = start_agent(&cluster, agent_command(&cluster, None).envs(clock.env()));
    eventually("both renew", || (is_from_the_future(&server_pem) && is_from_the_future(&node_pem)).then_some(()));
    wait_for_rejection(cluster.admin.as_ref().unwrap(), &[], "the server's certificate is not valid until");
    let mut create = cli(cluster.admin.as_ref().unwrap());
    let early = run(create.envs(clock.env()).args(["user", "create", "early"]), "");
    let early = write(cluster.dir.path(), "early.yaml", &text(&early.stdout));
    stop(agent);
    clock.set("+0");
    eventually("admin.yaml works", || works(&cluster.data_dir(0).join("admin.yaml")));
    wait_for_rejection(&early, &[], "rejected because it is not valid until");
    let _agent = start_agent(&cluster, &mut agent_command(&cluster, None));
    eventually("the node renews without a token", || (!is_from_the_future(&node_pem)).then_some(()));
    wait_until_synced(&cluster);
    stop(cluster.servers[0].take().unwrap());
}

#[test]
fn cas_created_in_the_future_become_valid() {
    let mut cluster = Cluster::prepare(1);
    let admin = cluster.data_dir(0).join("admin.yaml");
    cluster.admin = Some(admin.clone());
    let clock = Clock::new(&cluster, "+60d");
    cluster.env_vars = clock.env();
    cluster.start_server(0);
    let token = eventually("a join token", || {
        let output = run(cli(&admin).envs(clock.env()).args(["token", "create"]), "");
        output.status.success().then(|| text(&output.stdout))
    });
    assert!(is_from_the_future(&cluster.data_dir(0).join("pki/client-ca.pem")));
    clock.set("+0");
    // Unlike rustls, OpenSSL checks the validity of the CA itself.
    let url = format!("https://{}/api", cluster.https(0));
    eventually("curl accepts the CA", || run(&mut curl(&admin, &url), "").status.success().then_some(()));
    let _agent = start_agent(&cluster, &mut agent_command(&cluster, Some(token.trim())));
    wait_until_synced(&cluster);
    stop(cluster.servers[0].take().unwrap());
}

/// Returns whether OpenSSL, with the checks that Python 3.13 enables, accepts the server as `name` under `ca`.
fn verifies_strictly(cluster: &Cluster, ca: &Path, name: &str) -> Option<()> {
    let mut command = Command::new("openssl");
    command.args(["s_client", "-x509_strict", "-verify_return_error", "-connect", &cluster.https(0)]);
    command.args(["-verify_hostname", name, "-no-CApath", "-CAfile"]).arg(ca);
    run(&mut command, "").status.success().then_some(())
}

#[test]
fn server_certificate_follows_its_names_and_passes_strict_verification() {
    let mut cluster = Cluster::start_secure(1, &["--tls-names", "old.example"]);
    let pki = cluster.data_dir(0).join("pki");
    let first_ca = write(cluster.dir.path(), "first-ca.pem", &read(&pki.join("client-ca.pem")));
    assert!(verifies_strictly(&cluster, &first_ca, "old.example").is_some());
    cluster.servers[0] = None;
    cluster.flags = vec!["--tls-names".into(), "new.example".into()];
    cluster.start_all();
    eventually("the new name is certified", || verifies_strictly(&cluster, &first_ca, "new.example"));
    assert!(verifies_strictly(&cluster, &first_ca, "old.example").is_none());
    for generations in [2, 3] {
        cluster.ok(&["cert", "rotate", "client"], "");
        eventually("the server uses the new CA", || {
            (read(&pki.join("server.pem")).matches("BEGIN CERTIFICATE").count() == 2 * generations).then_some(())
        });
        for ca in [&first_ca, &pki.join("client-ca.pem")] {
            assert!(verifies_strictly(&cluster, ca, "new.example").is_some(), "{}", ca.display());
        }
    }
    // A certificate with the right names is not reissued.
    let log = cluster.servers[0].as_ref().unwrap().output();
    assert_eq!(log.matches("the names or addresses changed").count(), 1, "{log}");
}

#[test]
fn token_lifetime_below_one_second_expires() {
    let cluster = Cluster::start_secure(1, &[]);
    cluster.ok(&["token", "create", "--ttl", "500ms"], "");
    eventually("the token expires", || cluster.ok(&["token", "list"], "").contains("<expired>").then_some(()));
}
