//! `user list` shows who has access, and `user delete` ends it.

use crate::common::{Cluster, Process, eventually, run, text, write};
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

/// Returns the rows of `user list` for one user, with single spaces.
fn rows(cluster: &Cluster, user: &str) -> Vec<String> {
    let list = cluster.ok(&["user", "list"], "");
    let rows = list.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    rows.filter(|row| row.starts_with(&format!("{user} "))).collect()
}

fn command_as(cluster: &Cluster, config: &Path) -> Command {
    let mut command = cluster.fairlead();
    command.arg("--config").arg(config);
    command
}

fn refusal(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stdout));
    text(&output.stderr)
}

#[test]
fn deleted_user_is_out_on_every_server_even_after_its_name_is_used_again() {
    let cluster = Cluster::start_secure(3, &[]);
    let dir = cluster.dir.path();
    cluster.ok(&["auth", "bind", "group:dev", "--role", "viewer"], "");
    let create = |arguments: &[&str]| cluster.ok(&[&["user", "create"], arguments].concat(), "");
    let certificate = write(dir, "bob.yaml", &create(&["bob", "--group", "dev", "--role", "editor", "-n", "default"]));
    let colleague = write(dir, "bobby.yaml", &create(&["bobby", "--group", "dev"]));
    let token = eventually("a token is created", || {
        let output = cluster.run(&["user", "token", "create", "bob", "--group", "fairlead:admins"], "");
        output.status.success().then(|| write(dir, "bob.token", &text(&output.stdout)))
    });
    let listed = eventually("both are listed", || Some(rows(&cluster, "bob")).filter(|rows| rows.len() == 2));
    assert!(listed[0].starts_with("bob dev editor in default,viewer certificate 20"), "{listed:?}");
    assert!(listed[1].starts_with("bob fairlead:admins admin,editor in default token "), "{listed:?}");

    let as_bob = |has_token: bool, server: usize| {
        let mut command = command_as(&cluster, &certificate);
        command.args(["--server", &cluster.grpc(server)]);
        if has_token {
            command.arg("--token-file").arg(&token);
        }
        command
    };
    assert!(run(as_bob(true, 0).args(["user", "create", "eve"]), "").status.success());
    let watches = [(false, 1), (true, 2)].map(|(has_token, server)| {
        let log = dir.join(format!("watch-{server}.log"));
        let watch = Process::start(as_bob(has_token, server).args(["get", "namespaces", "--watch"]), log);
        eventually("the watch starts", || watch.output().contains("default").then_some(()));
        watch
    });
    let kubectl = |server: usize| {
        let mut command = Command::new(crate::kubectl::kubectl_dir().join("1.34/kubectl"));
        command.arg("--kubeconfig").arg(&certificate).arg(format!("--server=https://{}", cluster.https(server)));
        run(command.args(["get", "--raw", "/api/v1/namespaces"]), "").status.success()
    };
    assert!(kubectl(1));

    let deleted = cluster.run(&["user", "delete", "bob"], "");
    assert!(text(&deleted.stderr).contains("which stay valid: eve"), "{}", text(&deleted.stderr));
    assert_eq!(rows(&cluster, "bob"), [""; 0]);
    for mut watch in watches {
        assert!(watch.wait(Duration::from_secs(45)).is_some_and(|status| !status.success()), "{}", watch.output());
    }

    let successor = write(dir, "new.yaml", &create(&["bob"]));
    assert!(rows(&cluster, "bob")[0].starts_with("bob <none> <none> certificate 20"));
    assert!(refusal(&run(command_as(&cluster, &successor).args(["get", "services"]), "")).contains("does not have"));
    for server in 0..3 {
        assert!(refusal(&run(as_bob(false, server).args(["auth", "whoami"]), "")).contains("revoked"));
        assert!(refusal(&run(as_bob(true, server).args(["auth", "whoami"]), "")).contains("token is not valid"));
        assert!(!kubectl(server));
    }
    assert!(run(command_as(&cluster, &colleague).args(["get", "services"]), "").status.success());
}

#[test]
fn deletion_is_refused_for_the_last_administrators_and_unknown_names() {
    let cluster = Cluster::start_secure(1, &[]);
    let ann = write(cluster.dir.path(), "ann.yaml", &cluster.ok(&["user", "create", "ann", "--role", "admin"], ""));
    let delete =
        |arguments: &[&str]| refusal(&run(command_as(&cluster, &ann).args(["user", "delete"]).args(arguments), ""));
    assert!(delete(&["ann"]).contains("would lock you out"));
    assert!(delete(&["admin"]).contains("cannot be deleted"));
    assert!(delete(&["anne"]).contains("not found"));
    assert!(delete(&["ann/"]).contains("may contain only"));
    assert!(delete(&["bob", "-n", "default"]).contains("auth unbind"));
    assert_eq!(rows(&cluster, "admin"), ["admin fairlead:admins admin admin.yaml <never>"]);
    assert_eq!(cluster.ok(&["cert", "revocations"], "").lines().count(), 1);
}

#[test]
fn certificate_without_a_record_is_learned_from_the_audit_log_and_from_its_use() {
    // A restore takes the record away, as if an earlier release had issued the certificate.
    let mut cluster = Cluster::start_secure(1, &[]);
    let backup = cluster.backup();
    let old = write(cluster.dir.path(), "old.yaml", &cluster.ok(&["user", "create", "old", "--group", "dev"], ""));
    let audit_log = std::fs::read_to_string(cluster.data_dir(0).join("audit.log")).unwrap();
    cluster.restore(&backup);
    assert_eq!(rows(&cluster, "old"), [""; 0]);

    let restart = |cluster: &mut Cluster| {
        cluster.servers[0].as_mut().unwrap().kill_9();
        cluster.start_all();
    };
    write(&cluster.data_dir(0), "audit.log.1", &audit_log);
    restart(&mut cluster);
    eventually("the log is read", || (rows(&cluster, "old") == ["old dev <none> certificate <unknown>"]).then_some(()));
    assert!(run(command_as(&cluster, &old).args(["auth", "whoami"]), "").status.success());
    eventually("its expiry is known", || rows(&cluster, "old")[0].contains("certificate 20").then_some(()));

    cluster.ok(&["user", "delete", "old"], "");
    restart(&mut cluster);
    assert!(refusal(&run(command_as(&cluster, &old).args(["auth", "whoami"]), "")).contains("revoked"));
    assert_eq!(rows(&cluster, "old"), [""; 0]);
}
