//! Applies, compares, prunes, patches and edits whole application manifests with the real programs.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, text, write};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

fn object(version: &str, kind: &str, name: &str, fields: Value) -> Value {
    let mut value = json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": {"app": "blog"}}});
    value.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    value
}

fn service(name: &str, target: u16) -> Value {
    let ports = json!([{"name": "http", "port": 80, "targetPort": target}, {"name": "tls", "port": 443}]);
    object("v1", "Service", name, json!({"spec": {"selector": {"app": name}, "ports": ports}}))
}

fn deployment(name: &str) -> Value {
    let pod = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    object(
        "apps/v1",
        "Deployment",
        name,
        json!({"spec": {"selector": {"matchLabels": {"app": name}}, "template": pod}}),
    )
}

fn job(name: &str) -> Value {
    object("batch/v1", "Job", name, json!({}))
}

fn in_namespace(namespace: &str, mut value: Value) -> Value {
    value["metadata"]["namespace"] = namespace.into();
    value
}

/// Returns the exit code, standard output and standard error.
fn outcome(output: &Output) -> (i32, String, String) {
    (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
}

fn to_stream(manifests: &[Value]) -> String {
    manifests.iter().map(|manifest| format!("---\n{manifest}\n")).collect()
}

/// Runs a command line, split like a shell would, with the manifests on standard input.
fn fairlead(cluster: &Cluster, line: &str, manifests: &[Value]) -> (i32, String, String) {
    outcome(&run(cluster.cli().args(shlex::split(line).unwrap()), &to_stream(manifests)))
}

#[track_caller]
fn ok(cluster: &Cluster, line: &str, manifests: &[Value]) -> String {
    let (code, stdout, stderr) = fairlead(cluster, line, manifests);
    assert_eq!(code, 0, "{line}: {stdout}{stderr}");
    stdout
}

#[test]
fn unserved_kinds_are_summarized_and_misspelt_ones_fail() {
    let cluster = Cluster::start(1);
    let issuer = object("cert-manager.io/v1", "Issuer", "ca", json!({}));
    let app = [job("a"), deployment("front"), deployment("back"), issuer, service("front", 8080), job("b")];
    let summary = "skipped 3 objects of kinds that Fairlead does not serve: Issuer.cert-manager.io (1), Job (2)";

    let (code, stdout, stderr) = fairlead(&cluster, "apply -f - --wait=programmed", &app);
    assert!(code == 1 && stdout.contains("service/front created\nrevision "), "{stdout}{stderr}");
    assert!(
        stderr.ends_with(&format!("error: {summary}; pass --skip-unsupported to make this a warning\n")),
        "{stderr}"
    );
    assert_eq!((stderr.matches("Job").count(), stderr.matches("no containers").count()), (1, 1), "{stderr}");

    let (code, _, stderr) = fairlead(&cluster, "get -f -", &app);
    assert_eq!((code, stderr), (1, format!("error: {summary}\n")));
    for verb in ["apply", "diff", "replace", "delete", "create"] {
        let line = format!("{verb} -f - --skip-unsupported");
        let (code, stdout, stderr) = fairlead(&cluster, &line, &app);
        assert!(code == 0 && stderr.ends_with(&format!("Warning: {summary}\n")), "{verb}: {code} {stdout}{stderr}");
        let (code, _, stderr) = fairlead(&cluster, &line, &[job("a"), object("v1", "Servise", "x", json!({}))]);
        assert_eq!(code, if verb == "diff" { 2 } else { 1 }, "{verb}: {stderr}");
        assert!(stderr.contains("Did you mean kind \"Service\""), "{verb}: {stderr}");
    }
    assert_eq!(ok(&cluster, "apply -f - --skip-unsupported --wait", &[job("a")]), "");
}

#[test]
fn prune_deletes_only_applied_objects_after_a_complete_apply() {
    let cluster = Cluster::start(1);
    let mut other_app = service("other-app", 1);
    other_app["metadata"]["labels"]["app"] = "other".into();
    let namespace = object("v1", "Namespace", "far", json!({}));
    let settings = object("v1", "ConfigMap", "settings", json!({}));
    let far = in_namespace("far", service("far", 1));
    ok(&cluster, "apply -f -", &[namespace, far, service("kept", 1), service("old", 1), settings, other_app.clone()]);
    ok(&cluster, "create -f -", &[service("created", 1)]);
    let names = || ok(&cluster, "get ns,svc,cm -A -o name", &[]);
    let (before, kept) = (names(), [service("kept", 1)]);

    let prune = "apply -f - --prune -l app=blog";
    for bad in [job("a"), service("Invalid_Name", 1)] {
        let (code, _, stderr) = fairlead(&cluster, prune, &[service("kept", 1), bad]);
        assert!(code == 1 && stderr.contains("nothing was pruned"), "{stderr}");
    }
    for flags in ["", "-l ''", "-l app=none", "-l 'a in'", "-l app=blog --prune-allowlist core/v1/Servise"] {
        assert_eq!(fairlead(&cluster, &format!("apply -f - --prune {flags}"), &kept).0, 1, "{flags}");
    }
    for (mode, suffix) in [("client", "(dry run)"), ("server", "(server dry run)")] {
        let stdout = ok(&cluster, &format!("{prune} --dry-run={mode}"), &kept);
        assert!(stdout.ends_with(&format!("settings pruned {suffix}\nservice/old pruned {suffix}\n")), "{stdout}");
    }
    let (code, stdout, _) = fairlead(&cluster, "diff -f - --prune -l app=blog", &kept);
    assert!(code == 1 && stdout.contains("-  name: old\n"), "{stdout}");
    assert_eq!(names(), before);

    assert_eq!(
        ok(&cluster, &format!("{prune} --skip-unsupported"), &[service("kept", 1), job("a"), other_app]),
        "service/kept unchanged\nconfigmap/settings pruned\nservice/old pruned\n"
    );
    assert_eq!(names(), before.replace("service/old\n", "").replace("configmap/settings\n", ""));
    let stdout = ok(&cluster, &format!("{prune} --prune-allowlist core/v1/Namespace"), &kept);
    assert_eq!(stdout, "service/kept unchanged\nnamespace/far pruned\n");
}

#[test]
fn diff_shows_what_apply_would_change_without_secret_values() {
    let cluster = Cluster::start(1);
    let secret = |password: &str| object("v1", "Secret", "db", json!({"stringData": {"password": password}}));
    let app = |target, password| {
        let namespace = object("v1", "Namespace", "blog", json!({}));
        [namespace, in_namespace("blog", service("web", target)), in_namespace("blog", secret(password))]
    };
    // The base64 form of both passwords starts with the same characters.
    let leaks = |text: &str| text.contains("hunter") || text.contains("aHVudGVy");

    let (code, stdout, stderr) = fairlead(&cluster, "diff -f -", &app(8080, "hunter1"));
    assert!(code == 1 && stdout.contains("+++ merged/service/blog/web\n") && !leaks(&stdout), "{stdout}{stderr}");
    assert_eq!(fairlead(&cluster, "get ns blog", &[]).0, 1);
    ok(&cluster, "apply -f -", &app(8080, "hunter1"));
    assert_eq!(ok(&cluster, "diff -f -", &app(8080, "hunter1")), "");

    let (code, stdout, _) = fairlead(&cluster, "diff -f -", &app(8081, "hunter2"));
    assert!(code == 1 && stdout.contains("-    targetPort: 8080\n+    targetPort: 8081\n"), "{stdout}");
    assert!(stdout.contains("*** (after)") && !leaks(&stdout), "{stdout}");
    assert_eq!(ok(&cluster, "diff -f -", &app(8080, "hunter1")), "");
    for line in
        ["diff -f -", "diff -f missing.yaml", "diff", "diff svc web", "diff -f - --revision 1", "diff svc web -f -"]
    {
        assert_eq!(fairlead(&cluster, line, &[service("Invalid_Name", 1)]).0, 2, "{line}");
    }
}

#[test]
fn patch_supports_all_three_types() {
    let cluster = Cluster::start(1);
    ok(&cluster, "apply -f -", &[service("web", 8080), service("twin", 1), deployment("web")]);
    let targets = || ok(&cluster, "get svc web -o jsonpath={.spec.ports[*].targetPort}", &[]);
    let port = r#"-p '{"spec":{"ports":[{"name":"http","port":80,"targetPort":9090}]}}'"#;
    for (mode, suffix) in [("client", "(dry run)"), ("server", "(server dry run)")] {
        let stdout = ok(&cluster, &format!("patch svc web {port} --dry-run={mode}"), &[]);
        assert_eq!((stdout, targets()), (format!("service/web patched {suffix}\n"), "8080 443".into()));
    }
    assert_eq!(ok(&cluster, &format!("patch svc web {port}"), &[]), "service/web patched\n");
    assert_eq!(ok(&cluster, &format!("patch -f - {port}"), &[service("web", 1)]), "service/web patched (no change)\n");
    assert_eq!(targets(), "9090 443");
    ok(&cluster, &format!("patch svc/web --type merge {port}"), &[]);
    assert_eq!(targets(), "9090");
    let file = write(cluster.dir.path(), "patch.yaml", "- op: replace\n  path: /spec/ports/0/targetPort\n  value: 7\n");
    ok(&cluster, &format!("patch svc web --type json --patch-file {}", file.display()), &[]);
    let sidecar = "-p 'spec: {template: {spec: {containers: [{name: d, image: j}]}}}'";
    let images = "-o jsonpath={.spec.template.spec.containers[*].image}";
    assert_eq!(ok(&cluster, &format!("patch deploy web {sidecar} {images}"), &[]), "j i");

    for (flags, expected) in [
        ("-p '{metadata: {name: twin, uid: null, resourceVersion: null}}'", "metadata.name cannot be changed"),
        ("-p '{metadata: {resourceVersion: \"1\"}}'", "(Conflict)"),
        ("-p '{spec: {type: Odd}}'", "is invalid"),
        ("-p '[]'", "--type=json"),
        ("-p '{'", "unable to parse the patch"),
        ("--type json -p '[{op: test, path: /kind, value: Pod}]'", "unable to patch \"web\""),
    ] {
        let (code, _, stderr) = fairlead(&cluster, &format!("patch svc web {flags}"), &[]);
        assert!(code == 1 && stderr.contains(expected), "{flags}: {stderr}");
    }
    assert_eq!(targets(), "7");

    std::thread::scope(|scope| {
        for key in ["a", "b", "c", "d"] {
            let line = format!("patch svc web -p 'metadata: {{annotations: {{{key}: x}}}}'");
            let cluster = &cluster;
            scope.spawn(move || ok(cluster, &line, &[]));
        }
    });
    assert_eq!(ok(&cluster, "get svc web -o jsonpath={.metadata.annotations.*}", &[]), "x x x x");
}

#[test]
fn edit_keeps_concurrent_changes_and_unsaved_work() {
    let cluster = Cluster::start(1);
    ok(&cluster, "apply -f -", &[service("web", 8080)]);
    let temp = tempfile::tempdir().unwrap();
    let edit = |script: &str| {
        let editor = format!("sh {}", write(cluster.dir.path(), "editor.sh", script).display());
        let mut command = cluster.cli();
        outcome(&run(command.args(["edit", "svc/web"]).env("KUBE_EDITOR", editor).env("TMPDIR", temp.path()), ""))
    };
    let state = || ok(&cluster, "get svc web -o 'jsonpath={.spec.ports[0].targetPort} {.metadata.labels.tier}'", &[]);
    let other_user = format!("{FAIRLEAD} --insecure --server {} >/dev/null", cluster.grpc(0));
    let retarget = |port: &str| format!("sed -i '0,/ targetPort: .*/s// targetPort: {port}/' \"$1\"");

    for script in ["true", ": > \"$1\"", "test $(stat -c %a \"$1\") = 600 && echo '# note' >> \"$1\""] {
        assert_eq!(edit(script), (0, String::new(), "Edit cancelled, no changes made.\n".into()), "{script}");
    }
    let script = format!("{other_user} label svc web tier=front; {}", retarget("81"));
    assert_eq!((edit(&script), state()), ((0, "service/web edited\n".into(), String::new()), "81 front".into()));
    let script =
        format!("if grep -q '^# .*is invalid' \"$1\"; then {}; else {}; fi", retarget("82"), retarget("70000"));
    assert_eq!((edit(&script).0, state()), (0, "82 front".into()));
    assert_eq!(edit("exit 3").0, 1);
    assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 0);

    let race = format!("{other_user} patch svc web -p 'spec: {{ports: [{{port: 80, targetPort: 83}}]}}'");
    for (script, expected, unsaved) in [
        (retarget("70000"), "is invalid", "70000"),
        ("sed -i 's/name: web/name: moved/' \"$1\"".to_owned(), "metadata.name cannot be changed", "moved"),
        (format!("{race}; {}", retarget("84")), "spec.ports was changed by another client", "targetPort: 84"),
    ] {
        let (code, _, stderr) = edit(&script);
        assert!(code == 1 && stderr.contains(expected), "{script}: {stderr}");
        let (_, path) = stderr.split_once("Your changes are in ").unwrap();
        assert!(std::fs::read_to_string(path.trim()).unwrap().contains(unsaved), "{script}");
    }
    assert_eq!(state(), "83 front");
}

#[test]
fn closed_pipes_cause_no_panic() {
    let cluster = Cluster::start(1);
    let manifests = to_stream(&[service("first", 1), job("a"), deployment("d"), service("last", 1)]);
    let file = write(cluster.dir.path(), "app.yaml", &manifests);
    let closed = || Stdio::from(std::io::pipe().unwrap().1);
    for (line, expected) in [
        ("apply --wait -f FILE", 1),
        ("get svc last", 1),
        ("get pods", 0),
        ("get svc missing", 1),
        ("diff -f FILE", 2),
        ("events -n none", 0),
        ("completion bash", 1),
        ("--help", 0),
        ("explain svc", 1),
        ("agent --mode none", 1),
        ("man /dev/null/none", 1),
    ] {
        let words = line.split(' ').map(|word| if word == "FILE" { file.to_str().unwrap() } else { word });
        let status = cluster.cli().args(words).stdout(closed()).stderr(closed()).status().unwrap();
        assert_eq!(status.code(), Some(expected), "{line}");
    }
    ok(&cluster, "get svc first last", &[]);
}

#[test]
fn dry_runs_predict_the_result_of_apply() {
    let cluster = Cluster::start(1);
    let expect = |flags: &str, manifest: &Value, action: &str| {
        for (mode, suffix) in [("client", " (dry run)"), ("server", " (server dry run)"), ("none", "")] {
            let line = format!("apply -f - --dry-run={mode} {flags}");
            let stdout = ok(&cluster, &line, std::slice::from_ref(manifest));
            assert!(stdout.ends_with(&format!(" {action}{suffix}\n")), "{line}: {stdout}{manifest}");
        }
    };
    let manifests = [
        service("web", 8080),
        in_namespace("default", service("explicit", 8080)),
        deployment("web"),
        object("v1", "Namespace", "shop", json!({})),
        object("v1", "Secret", "login", json!({"stringData": {"password": "hunter2"}})),
        object("v1", "ConfigMap", "empty", json!({"data": {}})),
        object("v1", "Service", "nulls", json!({"spec": {"ports": [{"port": 80}], "selector": null}, "status": {}})),
    ];
    for mut manifest in manifests {
        // Manifests from `kubectl create --dry-run` have this field.
        manifest["metadata"]["creationTimestamp"] = Value::Null;
        ok(&cluster, "create -f -", std::slice::from_ref(&manifest));
        // The first apply only records the manifest.
        expect("", &manifest, "configured");
        expect("", &manifest, "unchanged");
        ok(&cluster, "label -f - other=kept", std::slice::from_ref(&manifest));
        expect("", &manifest, "unchanged");
        ok(&cluster, "label -f - --overwrite app=other", std::slice::from_ref(&manifest));
        expect("", &manifest, "configured");
        manifest["metadata"]["labels"]["other"] = "kept".into();
        expect("", &manifest, "configured");
        manifest["unknown"] = true.into();
        ok(&cluster, "apply -f - --validate=ignore", std::slice::from_ref(&manifest));
        expect("--validate=ignore", &manifest, "unchanged");
    }
    let secret = object("v1", "Secret", "token", json!({"stringData": {"token": "first"}}));
    expect("", &secret, "created");
    ok(&cluster, r#"patch secret token -p '{"stringData": {"token": "second"}}'"#, &[]);
    expect("", &secret, "configured");
}

#[test]
fn progress_appears_only_on_a_terminal() {
    let cluster = Cluster::start(1);
    let file = write(cluster.dir.path(), "app.yaml", &to_stream(&[service("web", 1)]));
    let start = |mut command: Command, log: &str| {
        command.args(["--insecure", "--server", &cluster.grpc(0), "--request-timeout=0", "apply", "-f"]).arg(&file);
        Process::start(command.env("TERM", "xterm"), cluster.dir.path().join(log))
    };
    let server = cluster.servers[0].as_ref().unwrap();
    server.signal(Signal::SIGSTOP);
    let mut piped = start(Command::new(FAIRLEAD), "piped");
    let mut python = Command::new("python3");
    python.args(["-c", "import pty, sys; pty.spawn(sys.argv[1:])", FAIRLEAD]);
    let mut terminal = start(python, "terminal");
    eventually("progress", || terminal.output().contains("s] applying object 1 of 1").then_some(()));
    server.signal(Signal::SIGCONT);
    for process in [&mut piped, &mut terminal] {
        assert!(process.wait(Duration::from_secs(60)).unwrap().success(), "{}", process.output());
    }
    assert!(piped.output().starts_with("service/web ") && !piped.output().contains('\x1b'), "{:?}", piped.output());
    let shown = terminal.output();
    assert!(shown.contains("\r\x1b[Kservice/web ") && shown.ends_with("\r\x1b[K"), "{shown:?}");
}
