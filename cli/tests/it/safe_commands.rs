//! End-to-end tests that empty arguments widen nothing, and that users' text cannot drive a terminal.

use crate::common::{Cluster, run, service, text};
use serde_json::{Value, json};
use std::process::Command;

#[test]
fn empty_arguments_never_widen_a_change() {
    let cluster = Cluster::start(1);
    for name in ["web", "db"] {
        cluster.ok(&["apply", "-f", "-"], &service(name));
    }
    let before = cluster.ok(&["get", "svc", "web", "db", "-o", "json"], "");
    for line in [
        "delete svc -l ''",
        "delete svc -A -l ' '",
        "delete svc --field-selector ''",
        "delete svc --field-selector =",
        "delete svc --field-selector , -l '!a'",
        "delete svc --all -n ''",
        "delete svc web ''",
        "label svc a=b -l ''",
        "annotate svc a=b --field-selector ''",
        "annotate svc a=b --all -n ''",
        "apply -f - -l ''",
        "apply -f - --prune --all -n ''",
        "drain node ''",
        "connectivity test -n ''",
        "connectivity test --node ''",
        "create addresspool lan --addresses 192.0.2.0/28 --node-selector ''",
        "create addresspool lan --addresses 192.0.2.0/28 --class ''",
    ] {
        let output = run(cluster.cli().args(shlex::split(line).unwrap()), &service("other"));
        let error = text(&output.stderr);
        assert!(!output.status.success() && error.contains("may not be empty"), "{line}: {error}");
    }
    assert_eq!(cluster.ok(&["get", "svc", "web", "db", "-o", "json"], ""), before);
    for line in [
        "get svc -n '' -l '' --field-selector ''",
        "apply -f - -n ''",
        "label svc --list -l ''",
        "label svc --all -l '' a=b",
        "delete svc other -n ''",
    ] {
        let output = run(cluster.cli().args(shlex::split(line).unwrap()), &service("other"));
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    }
}

#[test]
fn control_characters_are_escaped_and_values_survive() {
    const NOTE: &str = "a\u{1b}[2J\u{7}\r\u{7f}\u{9b}\u{202e}b";
    let is_escaped = |output: &str| !output.contains(['\u{1b}', '\u{7}', '\u{7f}', '\u{9b}', '\u{202e}']);
    let cluster = Cluster::start(1);
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    cluster.ok(&["annotate", "svc", "web", &format!("note={NOTE}"), "lines=a\nforged=row", "bidi=a\u{202e}b"], "");
    let changed = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "annotations": {"bidi": "c\u{202e}d"}},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]}});
    for line in [
        "describe svc web",
        "history svc web",
        "annotate svc web --list",
        "get svc web -o custom-columns=NOTE:.metadata.annotations.bidi",
        "diff -f -",
    ] {
        let output = text(&run(cluster.cli().args(line.split(' ')), &changed.to_string()).stdout);
        assert!(output.contains("\\u202e") && is_escaped(&output), "{line}: {output:?}");
        assert!(!output.contains("\nforged"), "{line}: {output}");
    }
    let get = |format: &str| cluster.ok(&["get", "svc", "web", "-o", format], "");
    let (json, yaml) = (get("json"), get("yaml"));
    assert!(is_escaped(&json) && is_escaped(&yaml), "{json:?} {yaml:?}");
    let object: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(object["metadata"]["annotations"]["note"], NOTE);
    assert_eq!(serde_saphyr::from_str::<Value>(&yaml).unwrap(), object);
    let template = "jsonpath={.metadata.annotations.note}";
    assert_eq!(get(template), NOTE);
    // `script` runs the command on a terminal.
    let mut cli = cluster.cli();
    cli.args(["get", "svc", "web", "-o", template]);
    let words = std::iter::once(cli.get_program()).chain(cli.get_args()).map(|word| word.to_str().unwrap());
    let mut script = Command::new("script");
    script.envs(cli.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let shown = text(&run(script.args(["-qec", &shlex::try_join(words).unwrap(), "/dev/null"]), "").stdout);
    assert!(shown.contains("a\\u001b[2J") && is_escaped(&shown), "{shown:?}");
}
