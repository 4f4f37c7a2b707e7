//! Tests `fairlead check` against real servers with TLS, including the checks of the local host.

use crate::common::{Cluster, FAIRLEAD, eventually, run, text};
use serde_json::Value;
use std::path::Path;
use std::process::{Command, Output};

fn said(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

/// Parses the JSON report into lines of the form `section: [level] text`.
fn findings(output: &Output) -> Vec<String> {
    let value: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", said(output)));
    let word = |value: &Value| value.as_str().unwrap().to_owned();
    let section = |section: &Value| -> Vec<String> {
        let findings = section["findings"].as_array().unwrap().iter();
        let line =
            |one: &Value| format!("{}: [{}] {}", word(&section["name"]), word(&one["level"]), word(&one["text"]));
        findings.map(line).collect()
    };
    value["sections"].as_array().unwrap().iter().flat_map(section).collect()
}

fn has(found: &[String], head: &str, says: &str) {
    assert!(found.iter().any(|one| one.starts_with(head) && one.contains(says)), "{head} {says}: {found:#?}");
}

fn as_user(cluster: &Cluster, config: &Path, args: &[&str]) -> Output {
    let all: Vec<_> = (0..3).map(|index| cluster.grpc(index)).collect();
    run(Command::new(FAIRLEAD).arg("--config").arg(config).args(["--server", &all.join(",")]).args(args), "")
}

#[test]
fn checks_servers_certificates_tokens_and_nodes() {
    let mut cluster = Cluster::start_secure(3, &[]);
    let _agent = cluster.agent("w1");
    let found = eventually("the check passes", || {
        let output = cluster.run(&["check", "-o", "json"], "");
        let found = findings(&output);
        // The node's certificate expiry arrives with its first heartbeat, and a member is queried only after it has
        // published its address.
        let begins = |head: &str, says: &str| found.iter().any(|one| one.starts_with(head) && one.contains(says));
        let whole =
            begins("certificates: ", "node w1: ") && ["n1", "n2", "n3"].iter().all(|name| begins("DNS: ", name));
        (output.status.code() == Some(0) && whole).then_some(found)
    });
    for name in ["n1", "n2", "n3"] {
        has(&found, "servers: [ok]", &format!("{name} "));
        has(&found, "clocks: [ok]", &format!("this host's clock agrees with that of {name}"));
        has(&found, "DNS: [ok]", &format!("{name} answers from revision"));
        has(&found, "certificates: [ok]", &format!("of {name}: "));
    }
    has(&found, "servers: [ok]", " leads in term ");
    has(&found, "certificates: [ok]", "this client's: 36");
    // The node certificate is valid for 30 days, which shows as 29d after its first second.
    let is_node_expiry =
        |one: &String| ["29d", "30d"].iter().any(|left| *one == format!("certificates: [ok] node w1: {left} left"));
    assert!(found.iter().any(is_node_expiry), "{found:#?}");
    has(&found, "tokens: [ok]", "1 in force, none for ever");
    has(&found, "node w1: [ok]", "it serves revision");
    let odd: Vec<_> = found.iter().filter(|one| one.contains("[warn]") || one.contains("[wrong]")).collect();
    assert!(odd.is_empty(), "{odd:#?}");

    // A viewer cannot see everything, and the report notes what is hidden.
    let viewer = cluster.dir.path().join("bob.yaml");
    std::fs::write(&viewer, cluster.ok(&["user", "create", "bob"], "")).unwrap();
    cluster.ok(&["auth", "bind", "user:bob", "--role", "viewer"], "");
    let output = as_user(&cluster, &viewer, &["check", "-o", "json"]);
    assert_eq!(output.status.code(), Some(0), "{}", said(&output));
    has(&findings(&output), "tokens: [note]", "they aren't shown: ");

    // A warning does not fail the check.
    cluster.ok(&["token", "create", "--ttl", "0"], "");
    let output = cluster.run(&["check"], "");
    assert_eq!(output.status.code(), Some(0), "{}", said(&output));
    assert!(text(&output.stdout).contains("[warn]  token "), "{}", said(&output));
    assert!(text(&output.stdout).contains("(CHECKS.md#tokens)"), "{}", said(&output));
    assert!(text(&output.stdout).ends_with("All is well, with 1 warning.\n"), "{}", said(&output));

    // The host check compares clocks with the servers. Its exit code is ignored: the servers occupy ports on this host,
    // and other checks may fail too.
    let admin = cluster.admin.clone().unwrap();
    let output = as_user(&cluster, &admin, &["check", "--pre", "--role", "agent", "-o", "json"]);
    let host = findings(&output);
    has(&host, "clock: [ok]", "this host's clock agrees with that of n2");
    has(&host, "data plane: ", "mode nftables");

    cluster.servers[2].as_mut().unwrap().kill_9();
    let found = eventually("the dead server is reported", || {
        let output = cluster.run(&["check", "-o", "json"], "");
        let found = findings(&output);
        let named = found.iter().any(|one| one.starts_with("servers: [wrong] n3 doesn't answer the others"));
        (named && output.status.code() == Some(1)).then_some(found)
    });
    has(&found, "clocks: [warn]", "n3 can't be asked from here: ");
    for index in 0..2 {
        cluster.servers[index].as_mut().unwrap().kill_9();
    }
    let output = cluster.run(&["--request-timeout", "3s", "check"], "");
    assert_eq!((output.status.code(), output.stdout.len()), (Some(2), 0), "{}", said(&output));
}
