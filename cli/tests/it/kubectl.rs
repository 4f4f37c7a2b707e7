//! Runs kubectl 1.34 and 1.20 against a server.
//!
//! Covers a scripted session (`kubectl/session.txt`), whose expected output is based on the Kubernetes documentation,
//! and access control with certificates and tokens.
//!
//! `deploy/build/kubectl.sh` fetches both versions, which needs network access the first time.

use crate::common::{Cluster, FAIRLEAD, eventually, run, text};
use crate::conformance::ConformanceResults;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Returns the directory that holds both kubectl versions, fetching them if necessary.
pub fn kubectl_dir() -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/build/kubectl.sh");
    let output = Command::new(script).output().unwrap();
    assert!(output.status.success(), "failed to fetch kubectl: {}", text(&output.stderr));
    PathBuf::from(text(&output.stdout).trim())
}

/// One step of the scripted session.
#[derive(Debug, Default)]
struct Step {
    line: usize,
    /// If set, the step runs only with this kubectl version.
    only_client: Option<String>,
    /// The variable assignments that precede `kubectl` on the command line.
    variables: String,
    arguments: String,
    /// Whether the command keeps running while later steps execute.
    background: bool,
    /// Whether this step stops the background command and checks its output.
    stop: bool,
    /// The complete expected output. Ignored if `required_lines` is not empty.
    expected: Vec<String>,
    /// Lines that must appear somewhere in the output.
    required_lines: Vec<String>,
    code: i32,
    /// How the expected behaviour differs from Kubernetes.
    differences: Vec<String>,
}

/// Returns the text that follows `differs: ` in a script comment, if any.
fn parse_difference(comment: &str) -> Option<String> {
    comment.split_once("differs: ").map(|(_, difference)| difference.trim().to_owned())
}

fn parse_steps(text: &str) -> Vec<Step> {
    let (mut steps, mut only_client, mut comment) = (Vec::<Step>::new(), None, String::new());
    for (number, line) in text.lines().enumerate() {
        if let Some(continuation) = line.strip_prefix('#') {
            comment = format!("{comment} {}", continuation.trim());
            continue;
        }
        let differences: Vec<String> = parse_difference(&comment).into_iter().collect();
        let new_step = |arguments: &str, variables: &str, background: bool, only_client: Option<String>| Step {
            line: number + 1,
            only_client,
            variables: variables.to_owned(),
            arguments: arguments.to_owned(),
            background,
            differences: differences.clone(),
            ..Step::default()
        };
        if line.is_empty() {
            continue;
        }
        // A version marker (`@1.20`) may come between a comment and its step.
        if !line.starts_with('@') {
            comment.clear();
        }
        if let Some(client) = line.strip_prefix('@') {
            only_client = Some(client.trim().to_owned());
        } else if let Some(arguments) = line.strip_prefix("& $ ") {
            steps.push(new_step(arguments, "", true, only_client.take()));
        } else if line.trim() == "& stop" {
            steps.push(Step {
                line: number + 1,
                stop: true,
                only_client: only_client.take(),
                differences,
                ..Step::default()
            });
        } else if let Some(arguments) = line.strip_prefix("$ ") {
            steps.push(new_step(arguments, "", false, only_client.take()));
        } else if let Some((variables, arguments)) = line.split_once("$ ").filter(|(before, _)| before.contains('=')) {
            steps.push(new_step(arguments, variables, false, only_client.take()));
        } else {
            let step = steps.last_mut().expect("expected output follows a step");
            step.differences.extend(differences);
            match line.chars().next() {
                Some('>' | '!') => step.expected.push(line[1..].trim().to_owned()),
                Some('~') => step.required_lines.push(line[1..].trim().to_owned()),
                Some('?') => step.code = line[1..].trim().parse().unwrap(),
                _ => panic!("line {}: {line}", number + 1),
            }
        }
    }
    steps
}

/// Returns the row of the table in `docs/reference/kubernetes.md` that a command belongs to.
fn table_row(arguments: &str) -> &str {
    let has_flag = |flag: &str| {
        arguments.split_whitespace().any(|argument| argument == flag || argument.starts_with(&format!("{flag}=")))
    };
    let mut words = arguments.split_whitespace();
    let (verb, object) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    match verb {
        _ if has_flag("--dry-run") => "--dry-run=server",
        "cluster-info" => "version",
        "get" if has_flag("--raw") => "version",
        "api-resources" | "api-versions" => "discovery",
        "get" if has_flag("-w") => "get -w",
        "get" if object == "endpointslices" => "slices",
        "get" if object == "events" => "events",
        "get" if object == "leases" => "leases",
        "get" if has_flag("--chunk-size") => "get --chunk-size",
        "get" if has_flag("-l") || has_flag("--field-selector") => "get -l",
        "get" if ["-o", "-L", "--show-labels", "--no-headers", "--sort-by"].into_iter().any(has_flag) => "get -o",
        "apply" if has_flag("--prune") => "apply --prune",
        "apply" if has_flag("--server-side") => "apply --server-side",
        "patch" if has_flag("--subresource") => "patch --subresource=status",
        "patch" if arguments.contains("--type=merge") => "patch --type=merge",
        "patch" if arguments.contains("--type=json") => "patch --type=json",
        "annotate" => "label",
        "uncordon" => "cordon",
        verb => verb,
    }
}

/// Returns whether `printed` matches `expected`. Runs of whitespace count as one space, and placeholders such as `<ip>`
/// match any value of that kind.
fn line_matches(expected: &str, printed: &str) -> bool {
    let mut pattern: VecDeque<String> = split_pattern(expected).into();
    let printed = printed.split_whitespace().collect::<Vec<_>>().join(" ");
    pattern_matches(&mut pattern, &printed)
}

/// Splits a line into literal pieces and placeholders.
fn split_pattern(line: &str) -> Vec<String> {
    let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
    let (mut pieces, mut rest) = (Vec::new(), line.as_str());
    const PLACEHOLDERS: [&str; 8] = ["<age>", "<ip>", "<port>", "<uid>", "<time>", "<n>", "<*>", "<?>"];
    while !rest.is_empty() {
        let next = PLACEHOLDERS.iter().filter_map(|candidate| Some((rest.find(candidate)?, *candidate))).min();
        let Some((offset, placeholder)) = next else {
            pieces.push(rest.to_owned());
            break;
        };
        if offset > 0 {
            pieces.push(rest[..offset].to_owned());
        }
        pieces.push(placeholder.to_owned());
        rest = &rest[offset + placeholder.len()..];
    }
    pieces
}

fn pattern_matches(pattern: &mut VecDeque<String>, printed: &str) -> bool {
    let Some(piece) = pattern.pop_front() else { return printed.is_empty() };
    let allowed: Option<fn(char) -> bool> = match piece.as_str() {
        "<age>" => Some(|character| character.is_ascii_alphanumeric() || "<>".contains(character)),
        "<ip>" => Some(|character| character.is_ascii_hexdigit() || ".:".contains(character)),
        "<port>" | "<n>" => Some(|character| character.is_ascii_digit()),
        "<uid>" => Some(|character| character.is_ascii_hexdigit() || character == '-'),
        "<time>" => Some(|character| !character.is_control()),
        "<?>" => Some(|character| !character.is_whitespace()),
        "<*>" => {
            return pattern.is_empty()
                || (0..=printed.len()).any(|offset| {
                    printed.is_char_boundary(offset) && pattern_matches(&mut pattern.clone(), &printed[offset..])
                });
        }
        _ => None,
    };
    let Some(allowed) = allowed else {
        return printed.strip_prefix(piece.as_str()).is_some_and(|rest| pattern_matches(pattern, rest));
    };
    let max_len = printed.chars().take_while(|character| allowed(*character)).map(char::len_utf8).sum::<usize>();
    let ends = printed.char_indices().map(|(offset, character)| offset + character.len_utf8());
    let mut ends: Vec<usize> = ends.filter(|end| *end <= max_len).collect();
    ends.reverse();
    ends.into_iter().any(|end| pattern_matches(&mut pattern.clone(), &printed[end..]))
}

/// The state of a scripted session with one kubectl version.
struct Session {
    client: &'static str,
    kubectl: PathBuf,
    kubeconfig: PathBuf,
    files: PathBuf,
    failures: Vec<String>,
    background: Option<(Child, PathBuf)>,
}

impl Session {
    /// Builds the shell command that runs `step`.
    fn command(&self, step: &Step) -> Command {
        let files = self.files.display().to_string();
        let variables = match step.variables.trim().strip_prefix("EDIT=") {
            Some(script) => format!("env KUBE_EDITOR={{dir}}/{script}"),
            None => String::new(),
        };
        let line = format!("timeout 30 {variables} {} {}", self.kubectl.display(), step.arguments);
        let line = line.replace("{dir}", &files);
        let mut command = Command::new("bash");
        command.args(["-c", &format!("{line} 2>&1")]).current_dir(&self.files).stdin(Stdio::null());
        command.env("KUBECONFIG", &self.kubeconfig).env("HOME", self.kubeconfig.parent().unwrap()).env("TERM", "dumb");
        command
    }

    fn run_step(&mut self, step: &Step) {
        if step.stop {
            let (mut child, log) = self.background.take().expect("a background command is running");
            let printed = || std::fs::read_to_string(&log).unwrap();
            let deadline = Instant::now() + Duration::from_secs(10);
            while Instant::now() < deadline && self.find_mismatch(step, &printed()).is_some() {
                std::thread::sleep(Duration::from_millis(50));
            }
            let _ = child.kill();
            let _ = child.wait();
            return self.check_output(step, step.code, printed());
        }
        if step.background {
            let log = self.kubeconfig.with_file_name("background.log");
            let file = std::fs::File::create(&log).unwrap();
            // Use `exec`, so that killing the child kills kubectl and not just the shell.
            let line = format!("exec {} {}", self.kubectl.display(), step.arguments);
            let mut command = Command::new("bash");
            command.args(["-c", &line]).env("KUBECONFIG", &self.kubeconfig).stdin(Stdio::null());
            let child = command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
            self.background = Some((child, log));
            return;
        }
        let output = self.command(step).output().unwrap();
        self.check_output(step, output.status.code().unwrap_or(-1), text(&output.stdout));
    }

    fn find_mismatch(&self, step: &Step, printed: &str) -> Option<String> {
        let files = self.files.display().to_string();
        let lines: Vec<&str> = printed.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        if step.required_lines.is_empty() {
            let expected: Vec<String> = step
                .expected
                .iter()
                .filter(|line| !line.is_empty())
                .map(|line| line.replace("{dir}", &files))
                .collect();
            let same = expected.len() == lines.len()
                && expected.iter().zip(&lines).all(|(pattern, actual)| line_matches(pattern, actual));
            return (!same).then(|| format!("expected:\n  {}", expected.join("\n  ")));
        }
        let missing = step.required_lines.iter().find(|wanted| !lines.iter().any(|line| line_matches(wanted, line)));
        missing.map(|wanted| format!("missing: {wanted}"))
    }

    fn check_output(&mut self, step: &Step, code: i32, printed: String) {
        let mut mismatch = self.find_mismatch(step, &printed);
        if code != step.code {
            mismatch = Some(format!("exit code {code}, expected {}; {}", step.code, mismatch.unwrap_or_default()));
        }
        if let Some(mismatch) = mismatch {
            let arguments = &step.arguments;
            self.failures.push(format!(
                "line {} with kubectl {}: {arguments}\n{mismatch}\nprinted:\n  {}\n",
                step.line,
                self.client,
                printed.trim_end().replace('\n', "\n  ")
            ));
        }
    }
}

/// Returns whether the server has an open watch. The gauge appears with the first one.
fn has_open_watch(cluster: &Cluster) -> bool {
    let url = format!("http://{}/metrics", cluster.metrics(0));
    let metrics = text(&run(Command::new("curl").args(["-s", "--noproxy", "*", url.as_str()]), "").stdout);
    let count = metrics.lines().find_map(|line| line.strip_prefix("fairlead_watch_watchers "));
    count.is_some_and(|count| count.parse::<f64>().unwrap() > 0.0)
}

fn run_session(client: &'static str) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kubectl");
    let steps = parse_steps(&std::fs::read_to_string(dir.join("session.txt")).unwrap());
    assert!(steps.len() > 60, "{}", steps.len());
    let cluster = Cluster::start(1);
    let home = cluster.dir.path().join("client");
    std::fs::create_dir_all(&home).unwrap();
    let kubeconfig = home.join("config");
    let url = format!("http://{}", cluster.https(0));
    cluster.ok(&["kubeconfig", "--url", &url, "--output", kubeconfig.to_str().unwrap()], "");
    let kubectl = kubectl_dir().join(client).join("kubectl");
    let mut session = Session { client, kubectl, kubeconfig, files: dir, failures: Vec::new(), background: None };
    let (mut results, mut background_arguments) = (ConformanceResults::default(), String::new());
    for step in steps.iter().filter(|step| step.only_client.as_deref().is_none_or(|only_client| only_client == client))
    {
        let started = Instant::now();
        if step.background {
            eventually("earlier watches have ended", || (!has_open_watch(&cluster)).then_some(()));
        }
        session.run_step(step);
        if step.background {
            // Every background command watches, and must see the changes that the next steps make.
            eventually(&format!("the watch of `{}`", step.arguments), || has_open_watch(&cluster).then_some(()));
            background_arguments.clone_from(&step.arguments);
        }
        let row = table_row(if step.stop { &background_arguments } else { &step.arguments });
        results.record_works(row);
        step.differences.iter().for_each(|difference| results.record_difference(row, difference));
        eprintln!("{:6} ms  {}", started.elapsed().as_millis(), step.arguments);
    }
    let failures = &session.failures;
    assert!(failures.is_empty(), "{} of {} steps:\n\n{}", failures.len(), steps.len(), failures.join("\n"));
    results.check_or_update(&format!("kubectl-{client}"));
}

#[test]
fn kubectl_1_34_session_matches_expected_output() {
    run_session("1.34");
}

#[test]
fn kubectl_1_20_session_matches_expected_output() {
    run_session("1.20");
}

#[test]
fn compatibility_table_matches_recorded_results() {
    crate::conformance::check_document();
}

#[test]
fn difference_comment_attaches_to_its_step() {
    let text = "# differs: more\n# of it.\n@1.20\n$ get ns\n# Each. differs: one.\n> a\n\n# plain\n$ get svc -w\n";
    let parsed: Vec<_> =
        parse_steps(text).into_iter().map(|step| (table_row(&step.arguments).to_owned(), step.differences)).collect();
    assert_eq!(
        parsed,
        [("get".to_owned(), vec!["more of it.".to_owned(), "one.".to_owned()]), ("get -w".to_owned(), vec![])]
    );
}

#[test]
fn line_matching_handles_placeholders_and_whitespace() {
    assert!(line_matches(
        "web ClusterIP <ip> <none> 80:<port>/TCP <age>",
        "web   ClusterIP  10.96.0.1   <none>  80:30001/TCP   5s"
    ));
    assert!(!line_matches("web <ip> <age>", "web none 5s"));
    assert!(line_matches("service/<?> created", "service/web-x2 created"));
    assert!(line_matches("Error: <*>", "Error: anything at all"));
    assert!(!line_matches("a b", "a b c"));
}

#[test]
fn kubectl_is_subject_to_certificates_and_roles() {
    let cluster = Cluster::start_secure(1, &[]);
    let dir = cluster.dir.path();
    let url = format!("https://{}", cluster.https(0));
    let admin = dir.join("admin.kubeconfig");
    cluster.ok(&["kubeconfig", "--url", &url, "--output", admin.to_str().unwrap()], "");
    let kubectl = kubectl_dir().join("1.34/kubectl");
    let run_kubectl = |config: &Path, line: &str| {
        let mut command = Command::new(&kubectl);
        command.arg("--kubeconfig").arg(config).args(line.split_whitespace()).env("HOME", dir);
        let output = run(&mut command, "");
        (output.status.success(), format!("{}{}", text(&output.stdout), text(&output.stderr)))
    };
    eventually("the API responds", || run_kubectl(&admin, "get namespaces").0.then_some(()));
    assert_eq!(run_kubectl(&admin, "create namespace team"), (true, "namespace/team created\n".to_owned()));
    // An unknown token is rejected.
    let invalid_kubeconfig = dir.join("nobody.kubeconfig");
    let mut file: serde_json::Value = serde_saphyr::from_str(&std::fs::read_to_string(&admin).unwrap()).unwrap();
    file["users"][0]["user"] = serde_json::json!({"token": "guessed"});
    std::fs::write(&invalid_kubeconfig, file.to_string()).unwrap();
    let (succeeded, message) = run_kubectl(&invalid_kubeconfig, "get services -n team");
    assert!(!succeeded && message.contains("Unauthorized"), "{message}");
    // A viewer in one namespace.
    let bob = dir.join("bob.yaml");
    std::fs::write(&bob, cluster.ok(&["user", "create", "bob"], "")).unwrap();
    cluster.ok(&["auth", "bind", "user:bob", "--role", "viewer", "-n", "team"], "");
    let bob_kubeconfig = dir.join("bob.kubeconfig");
    let mut export_command = Command::new(FAIRLEAD);
    export_command.arg("--config").arg(&bob).args(["kubeconfig", "--url", &url, "--output"]).arg(&bob_kubeconfig);
    assert!(run(&mut export_command, "").status.success());
    assert_eq!(
        run_kubectl(&bob_kubeconfig, "get services -n team"),
        (true, "No resources found in team namespace.\n".to_owned())
    );
    let (succeeded, message) = run_kubectl(&bob_kubeconfig, "create service clusterip web --tcp=80:80 -n team");
    assert!(!succeeded && message.contains("user:bob does not have the editor role"), "{message}");
    let (succeeded, message) = run_kubectl(&bob_kubeconfig, "get services -n default");
    let expected = "Error from server (Forbidden): services is forbidden: User \"bob\" cannot list resource \"services\" in API group \"\" in the namespace \"default\"";
    assert!(!succeeded && message.starts_with(expected), "{message}");
    // The administrator may impersonate bob, and then has only bob's permissions. Bob may not impersonate anyone.
    let (succeeded, message) = run_kubectl(&admin, "create service clusterip web --tcp=80:80 -n team --as bob");
    assert!(!succeeded && message.contains("user:bob does not have the editor role"), "{message}");
    assert_eq!(run_kubectl(&admin, "auth can-i list services -n team --as bob").1.trim(), "yes");
    let (succeeded, message) = run_kubectl(&bob_kubeconfig, "get services -n team --as admin");
    assert!(!succeeded && message.contains("cannot impersonate resource \"users\""), "{message}");
    assert_eq!(run_kubectl(&bob_kubeconfig, "auth can-i list services -n team").1.trim(), "yes");
    let (succeeded, message) = run_kubectl(&bob_kubeconfig, "auth can-i create services -n team");
    assert!(!succeeded && message.trim().starts_with("no"), "{message}");
    // The outcome of a patch does not tell a viewer whether a guess at a Secret's value is right.
    assert!(run_kubectl(&admin, "create secret generic db -n team --from-literal=key=abc").0);
    let guess = |value: &str| {
        let patch = format!(r#"[{{"op":"test","path":"/data/key","value":"{value}"}}]"#);
        let mut curl = Command::new("curl");
        let token = cluster.ok(&["user", "token", "create", "bob"], "");
        curl.args(["-sk", "-X", "PATCH", "-H", "Content-Type: application/json-patch+json", "-d", &patch]);
        curl.args(["-H", &format!("Authorization: Bearer {}", token.trim())]);
        text(&run(curl.arg(format!("{url}/api/v1/namespaces/team/secrets/db")), "").stdout)
    };
    let (right, wrong) = (guess("YWJj"), guess("eHl6"));
    assert!(right == wrong && right.contains("Forbidden"), "{right}\n{wrong}");
    // The audit log records every write, including denied ones. The body of those is not read, so a POST has no name.
    let log = std::fs::read_to_string(cluster.data_dir(0).join("audit.log")).unwrap();
    assert!(log.contains("namespaces//team") && log.contains("services/team/\""), "{log}");
}

#[test]
fn kubectl_authenticates_with_bearer_token() {
    let cluster = Cluster::start_secure(1, &[]);
    let dir = cluster.dir.path();
    cluster.ok(&["create", "namespace", "team"], "");
    cluster.ok(&["auth", "bind", "user:bob", "--role", "viewer", "-n", "team"], "");
    let token = eventually("a token", || {
        let created = cluster.run(&["user", "token", "create", "bob", "--group", "ops"], "");
        created.status.success().then(|| text(&created.stdout))
    });
    let file = crate::common::write(dir, "bob.token", &token);
    let (url, bob_kubeconfig) = (format!("https://{}", cluster.https(0)), dir.join("bob.kubeconfig"));
    let mut export_command = cluster.cli();
    export_command
        .arg("--token-file")
        .arg(&file)
        .args(["-n", "team", "kubeconfig", "--url", &url, "--output"])
        .arg(&bob_kubeconfig);
    assert!(run(&mut export_command, "").status.success());
    let written: serde_json::Value =
        serde_saphyr::from_str(&std::fs::read_to_string(&bob_kubeconfig).unwrap()).unwrap();
    assert_eq!(written["users"][0]["user"], serde_json::json!({"token": token.trim()}));
    for client in ["1.34", "1.20"] {
        let kubectl = kubectl_dir().join(client).join("kubectl");
        let run_kubectl = |line: &str| {
            let mut command = Command::new(&kubectl);
            command.arg("--kubeconfig").arg(&bob_kubeconfig).args(line.split_whitespace()).env("HOME", dir);
            let output = run(&mut command, "");
            (output.status.success(), format!("{}{}", text(&output.stdout), text(&output.stderr)))
        };
        assert_eq!(
            run_kubectl("get services"),
            (true, "No resources found in team namespace.\n".to_owned()),
            "{client}"
        );
        assert_eq!(run_kubectl("auth can-i list services").1.trim(), "yes", "{client}");
        let (succeeded, message) = run_kubectl("auth can-i create services");
        assert!(!succeeded && message.trim().starts_with("no"), "{client}: {message}");
        let (succeeded, message) = run_kubectl("create service clusterip web --tcp=80:80");
        assert!(!succeeded && message.contains("user:bob does not have the editor role"), "{client}: {message}");
        if client == "1.34" {
            let (logged_in, message) = run_kubectl("auth whoami");
            assert!(logged_in && message.contains("bob") && message.contains("ops"), "{message}");
            assert!(message.contains("credential-id") && message.contains("TOKEN="), "{message}");
        }
    }
    let kubectl = kubectl_dir().join("1.34/kubectl");
    let mut watch = Command::new(&kubectl);
    watch.arg("--kubeconfig").arg(&bob_kubeconfig).args(["get", "services", "--watch"]).env("HOME", dir);
    let mut watch = crate::common::Process::start(&mut watch, dir.join("watch.log"));
    cluster.ok(&["apply", "-n", "team", "-f", "-"], &crate::common::service("web"));
    eventually("the watch reports the Service", || watch.output().contains("web").then_some(()));
    let id = token.split('.').nth(1).unwrap();
    cluster.ok(&["user", "token", "delete", id], "");
    assert!(watch.wait(Duration::from_secs(20)).is_some(), "the watch outlived its token: {}", watch.output());
    let mut retry = Command::new(&kubectl);
    let output = run(retry.arg("--kubeconfig").arg(&bob_kubeconfig).args(["get", "services"]).env("HOME", dir), "");
    let message = text(&output.stderr);
    assert!(!output.status.success() && message.contains("You must be logged in to the server"), "{message}");
}
