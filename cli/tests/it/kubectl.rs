//! Runs kubectl 1.34 and 1.20 against a server.
//!
//! Covers a scripted session (`kubectl/session.txt`), whose expected output is based on the Kubernetes documentation,
//! and access control with certificates and tokens.
//!
//! `deploy/build/kubectl.sh` fetches both versions, which needs network access the first time.

use crate::common::{Cluster, FAIRLEAD, eventually, run, text};
use crate::conformance::Found;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Returns the directory that holds both kubectl versions, fetching them if necessary.
fn clients() -> PathBuf {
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
    only: Option<String>,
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
    somewhere: Vec<String>,
    code: i32,
    /// How the expected behaviour differs from Kubernetes.
    differs: Vec<String>,
}

/// Returns the text that follows `differs: ` in a script comment, if any.
fn difference(comment: &str) -> Option<String> {
    comment.split_once("differs: ").map(|(_, how)| how.trim().to_owned())
}

fn steps(text: &str) -> Vec<Step> {
    let (mut steps, mut only, mut comment) = (Vec::<Step>::new(), None, String::new());
    for (number, line) in text.lines().enumerate() {
        if let Some(more) = line.strip_prefix('#') {
            comment = format!("{comment} {}", more.trim());
            continue;
        }
        let differs: Vec<String> = difference(&comment).into_iter().collect();
        let begin = |arguments: &str, variables: &str, background: bool, only: Option<String>| Step {
            line: number + 1,
            only,
            variables: variables.to_owned(),
            arguments: arguments.to_owned(),
            background,
            differs: differs.clone(),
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
            only = Some(client.trim().to_owned());
        } else if let Some(arguments) = line.strip_prefix("& $ ") {
            steps.push(begin(arguments, "", true, only.take()));
        } else if line.trim() == "& stop" {
            steps.push(Step { line: number + 1, stop: true, only: only.take(), differs, ..Step::default() });
        } else if let Some(arguments) = line.strip_prefix("$ ") {
            steps.push(begin(arguments, "", false, only.take()));
        } else if let Some((variables, arguments)) = line.split_once("$ ").filter(|(before, _)| before.contains('=')) {
            steps.push(begin(arguments, variables, false, only.take()));
        } else {
            let step = steps.last_mut().expect("expected output follows a step");
            step.differs.extend(differs);
            match line.chars().next() {
                Some('>' | '!') => step.expected.push(line[1..].trim().to_owned()),
                Some('~') => step.somewhere.push(line[1..].trim().to_owned()),
                Some('?') => step.code = line[1..].trim().parse().unwrap(),
                _ => panic!("line {}: {line}", number + 1),
            }
        }
    }
    steps
}

/// Returns the row of the table in `docs/kubernetes.md` that a command belongs to.
fn row(arguments: &str) -> &str {
    let has = |word: &str| arguments.split_whitespace().any(|one| one == word || one.starts_with(&format!("{word}=")));
    let mut words = arguments.split_whitespace();
    let (verb, object) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    match verb {
        _ if has("--dry-run") => "--dry-run=server",
        "cluster-info" => "version",
        "get" if has("--raw") => "version",
        "api-resources" | "api-versions" => "discovery",
        "get" if has("-w") => "get -w",
        "get" if object == "endpointslices" => "slices",
        "get" if object == "events" => "events",
        "get" if object == "leases" => "leases",
        "get" if has("--chunk-size") => "get --chunk-size",
        "get" if has("-l") || has("--field-selector") => "get -l",
        "get" if ["-o", "-L", "--show-labels", "--no-headers", "--sort-by"].into_iter().any(has) => "get -o",
        "apply" if has("--server-side") => "apply --server-side",
        "patch" if has("--subresource") => "patch --subresource=status",
        "patch" if arguments.contains("--type=merge") => "patch --type=merge",
        "patch" if arguments.contains("--type=json") => "patch --type=json",
        "annotate" => "label",
        "uncordon" => "cordon",
        verb => verb,
    }
}

/// Returns whether `printed` matches `expected`. Runs of whitespace count as one space, and placeholders such as `<ip>`
/// match any value of that kind.
fn fits(expected: &str, printed: &str) -> bool {
    let mut pattern: VecDeque<String> = pieces(expected).into();
    let printed = printed.split_whitespace().collect::<Vec<_>>().join(" ");
    matches(&mut pattern, &printed)
}

/// Splits a line into literal pieces and placeholders.
fn pieces(line: &str) -> Vec<String> {
    let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
    let (mut pieces, mut rest) = (Vec::new(), line.as_str());
    const PLACEHOLDERS: [&str; 8] = ["<age>", "<ip>", "<port>", "<uid>", "<time>", "<n>", "<*>", "<?>"];
    while !rest.is_empty() {
        let next = PLACEHOLDERS.iter().filter_map(|one| Some((rest.find(one)?, *one))).min();
        let Some((at, placeholder)) = next else {
            pieces.push(rest.to_owned());
            break;
        };
        if at > 0 {
            pieces.push(rest[..at].to_owned());
        }
        pieces.push(placeholder.to_owned());
        rest = &rest[at + placeholder.len()..];
    }
    pieces
}

fn matches(pattern: &mut VecDeque<String>, printed: &str) -> bool {
    let Some(piece) = pattern.pop_front() else { return printed.is_empty() };
    let allowed: Option<fn(char) -> bool> = match piece.as_str() {
        "<age>" => Some(|letter| letter.is_ascii_alphanumeric() || "<>".contains(letter)),
        "<ip>" => Some(|letter| letter.is_ascii_hexdigit() || ".:".contains(letter)),
        "<port>" | "<n>" => Some(|letter| letter.is_ascii_digit()),
        "<uid>" => Some(|letter| letter.is_ascii_hexdigit() || letter == '-'),
        "<time>" => Some(|letter| !letter.is_control()),
        "<?>" => Some(|letter| !letter.is_whitespace()),
        "<*>" => {
            return pattern.is_empty()
                || (0..=printed.len())
                    .any(|at| printed.is_char_boundary(at) && matches(&mut pattern.clone(), &printed[at..]));
        }
        _ => None,
    };
    let Some(allowed) = allowed else {
        return printed.strip_prefix(piece.as_str()).is_some_and(|rest| matches(pattern, rest));
    };
    let most = printed.chars().take_while(|letter| allowed(*letter)).map(char::len_utf8).sum::<usize>();
    let ends = printed.char_indices().map(|(at, letter)| at + letter.len_utf8());
    let mut ends: Vec<usize> = ends.filter(|end| *end <= most).collect();
    ends.reverse();
    ends.into_iter().any(|end| matches(&mut pattern.clone(), &printed[end..]))
}

/// The state of a scripted session with one kubectl version.
struct Session {
    client: &'static str,
    kubectl: PathBuf,
    kubeconfig: PathBuf,
    files: PathBuf,
    wrong: Vec<String>,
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

    fn play(&mut self, step: &Step) {
        if step.stop {
            let (mut child, log) = self.background.take().expect("a background command is running");
            let printed = || std::fs::read_to_string(&log).unwrap();
            let deadline = Instant::now() + Duration::from_secs(10);
            while Instant::now() < deadline && self.differs(step, &printed()).is_some() {
                std::thread::sleep(Duration::from_millis(50));
            }
            let _ = child.kill();
            let _ = child.wait();
            return self.judge(step, (step.code, printed()));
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
            // Give the command time to connect before the next step runs.
            std::thread::sleep(Duration::from_millis(1_500));
            return;
        }
        let output = self.command(step).output().unwrap();
        self.judge(step, (output.status.code().unwrap_or(-1), text(&output.stdout)));
    }

    fn differs(&self, step: &Step, printed: &str) -> Option<String> {
        let files = self.files.display().to_string();
        let lines: Vec<&str> = printed.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        if step.somewhere.is_empty() {
            let expected: Vec<String> = step
                .expected
                .iter()
                .filter(|line| !line.is_empty())
                .map(|line| line.replace("{dir}", &files))
                .collect();
            let same =
                expected.len() == lines.len() && expected.iter().zip(&lines).all(|(one, other)| fits(one, other));
            return (!same).then(|| format!("expected:\n  {}", expected.join("\n  ")));
        }
        let missing = step.somewhere.iter().find(|wanted| !lines.iter().any(|line| fits(wanted, line)));
        missing.map(|wanted| format!("missing: {wanted}"))
    }

    fn judge(&mut self, step: &Step, (code, printed): (i32, String)) {
        let mut why = self.differs(step, &printed);
        if code != step.code {
            why = Some(format!("exit code {code}, expected {}; {}", step.code, why.unwrap_or_default()));
        }
        if let Some(why) = why {
            let arguments = &step.arguments;
            self.wrong.push(format!(
                "line {} with kubectl {}: {arguments}\n{why}\nprinted:\n  {}\n",
                step.line,
                self.client,
                printed.trim_end().replace('\n', "\n  ")
            ));
        }
    }
}

fn play(client: &'static str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kubectl");
    let steps = steps(&std::fs::read_to_string(folder.join("session.txt")).unwrap());
    assert!(steps.len() > 60, "{}", steps.len());
    let cluster = Cluster::start(1);
    let home = cluster.dir.path().join("client");
    std::fs::create_dir_all(&home).unwrap();
    let kubeconfig = home.join("config");
    let url = format!("http://{}", cluster.https(0));
    cluster.ok(&["kubeconfig", "--url", &url, "--output", kubeconfig.to_str().unwrap()], "");
    let kubectl = clients().join(client).join("kubectl");
    let mut session = Session { client, kubectl, kubeconfig, files: folder, wrong: Vec::new(), background: None };
    let (mut found, mut behind) = (Found::default(), String::new());
    for step in steps.iter().filter(|step| step.only.as_deref().is_none_or(|only| only == client)) {
        let begun = Instant::now();
        session.play(step);
        if step.background {
            behind.clone_from(&step.arguments);
        }
        let row = row(if step.stop { &behind } else { &step.arguments });
        found.works(row);
        step.differs.iter().for_each(|how| found.differs(row, how));
        eprintln!("{:6} ms  {}", begun.elapsed().as_millis(), step.arguments);
    }
    let wrong = &session.wrong;
    assert!(wrong.is_empty(), "{} of {} steps:\n\n{}", wrong.len(), steps.len(), wrong.join("\n"));
    found.keep(&format!("kubectl-{client}"));
}

#[test]
fn kubectl_1_34_session_matches_expected_output() {
    play("1.34");
}

#[test]
fn kubectl_1_20_session_matches_expected_output() {
    play("1.20");
}

#[test]
fn compatibility_table_matches_recorded_results() {
    crate::conformance::check_document();
}

#[test]
fn difference_comment_attaches_to_its_step() {
    let text = "# differs: more\n# of it.\n@1.20\n$ get ns\n# Each. differs: one.\n> a\n\n# plain\n$ get svc -w\n";
    let told: Vec<_> = steps(text).into_iter().map(|step| (row(&step.arguments).to_owned(), step.differs)).collect();
    assert_eq!(
        told,
        [("get".to_owned(), vec!["more of it.".to_owned(), "one.".to_owned()]), ("get -w".to_owned(), vec![])]
    );
}

#[test]
fn line_matching_handles_placeholders_and_whitespace() {
    assert!(fits(
        "web ClusterIP <ip> <none> 80:<port>/TCP <age>",
        "web   ClusterIP  10.96.0.1   <none>  80:30001/TCP   5s"
    ));
    assert!(!fits("web <ip> <age>", "web none 5s"));
    assert!(fits("service/<?> created", "service/web-x2 created"));
    assert!(fits("Error: <*>", "Error: anything at all"));
    assert!(!fits("a b", "a b c"));
}

#[test]
fn kubectl_is_subject_to_certificates_and_roles() {
    let cluster = Cluster::start_secure(1, &[]);
    let folder = cluster.dir.path();
    let url = format!("https://{}", cluster.https(0));
    let admin = folder.join("admin.kubeconfig");
    cluster.ok(&["kubeconfig", "--url", &url, "--output", admin.to_str().unwrap()], "");
    let kubectl = clients().join("1.34/kubectl");
    let with = |config: &Path, line: &str| {
        let mut command = Command::new(&kubectl);
        command.arg("--kubeconfig").arg(config).args(line.split_whitespace()).env("HOME", folder);
        let output = run(&mut command, "");
        (output.status.success(), format!("{}{}", text(&output.stdout), text(&output.stderr)))
    };
    eventually("the API responds", || with(&admin, "get namespaces").0.then_some(()));
    assert_eq!(with(&admin, "create namespace team"), (true, "namespace/team created\n".to_owned()));
    // An unknown token is rejected.
    let nobody = folder.join("nobody.kubeconfig");
    let mut file: serde_json::Value = serde_saphyr::from_str(&std::fs::read_to_string(&admin).unwrap()).unwrap();
    file["users"][0]["user"] = serde_json::json!({"token": "guessed"});
    std::fs::write(&nobody, file.to_string()).unwrap();
    let (let_in, said) = with(&nobody, "get services -n team");
    assert!(!let_in && said.contains("Unauthorized"), "{said}");
    // A viewer in one namespace.
    let bob = folder.join("bob.yaml");
    std::fs::write(&bob, cluster.ok(&["user", "create", "bob"], "")).unwrap();
    cluster.ok(&["auth", "bind", "user:bob", "--role", "viewer", "-n", "team"], "");
    let bobs = folder.join("bob.kubeconfig");
    let mut own = Command::new(FAIRLEAD);
    own.arg("--config").arg(&bob).args(["kubeconfig", "--url", &url, "--output"]).arg(&bobs);
    assert!(run(&mut own, "").status.success());
    assert_eq!(with(&bobs, "get services -n team"), (true, "No resources found in team namespace.\n".to_owned()));
    let (let_in, said) = with(&bobs, "create service clusterip web --tcp=80:80 -n team");
    assert!(!let_in && said.contains("user:bob has no role editor"), "{said}");
    let (let_in, said) = with(&bobs, "get services -n default");
    let expected = "Error from server (Forbidden): services is forbidden: User \"bob\" cannot list resource \"services\" in API group \"\" in the namespace \"default\"";
    assert!(!let_in && said.starts_with(expected), "{said}");
    // The administrator may impersonate bob, and then has only bob's permissions. Bob may not impersonate anyone.
    let (let_in, said) = with(&admin, "create service clusterip web --tcp=80:80 -n team --as bob");
    assert!(!let_in && said.contains("user:bob has no role editor"), "{said}");
    assert_eq!(with(&admin, "auth can-i list services -n team --as bob").1.trim(), "yes");
    let (let_in, said) = with(&bobs, "get services -n team --as admin");
    assert!(!let_in && said.contains("cannot impersonate resource \"users\""), "{said}");
    assert_eq!(with(&bobs, "auth can-i list services -n team").1.trim(), "yes");
    let (let_in, said) = with(&bobs, "auth can-i create services -n team");
    assert!(!let_in && said.trim().starts_with("no"), "{said}");
    // The audit log records every write, including denied ones.
    let log = std::fs::read_to_string(cluster.data_dir(0).join("audit.log")).unwrap();
    assert!(log.contains("namespaces//team") && log.contains("services/team/web"), "{log}");
}

#[test]
fn kubectl_authenticates_with_bearer_token() {
    let cluster = Cluster::start_secure(1, &[]);
    let folder = cluster.dir.path();
    cluster.ok(&["create", "namespace", "team"], "");
    cluster.ok(&["auth", "bind", "user:bob", "--role", "viewer", "-n", "team"], "");
    let token = eventually("a token", || {
        let made = cluster.run(&["user", "token", "create", "bob", "--group", "ops"], "");
        made.status.success().then(|| text(&made.stdout))
    });
    let file = crate::common::write(folder, "bob.token", &token);
    let (url, bobs) = (format!("https://{}", cluster.https(0)), folder.join("bob.kubeconfig"));
    let mut own = cluster.cli();
    own.arg("--token-file").arg(&file).args(["-n", "team", "kubeconfig", "--url", &url, "--output"]).arg(&bobs);
    assert!(run(&mut own, "").status.success());
    let written: serde_json::Value = serde_saphyr::from_str(&std::fs::read_to_string(&bobs).unwrap()).unwrap();
    assert_eq!(written["users"][0]["user"], serde_json::json!({"token": token.trim()}));
    for client in ["1.34", "1.20"] {
        let kubectl = clients().join(client).join("kubectl");
        let with = |line: &str| {
            let mut command = Command::new(&kubectl);
            command.arg("--kubeconfig").arg(&bobs).args(line.split_whitespace()).env("HOME", folder);
            let output = run(&mut command, "");
            (output.status.success(), format!("{}{}", text(&output.stdout), text(&output.stderr)))
        };
        assert_eq!(with("get services"), (true, "No resources found in team namespace.\n".to_owned()), "{client}");
        assert_eq!(with("auth can-i list services").1.trim(), "yes", "{client}");
        let (may, said) = with("auth can-i create services");
        assert!(!may && said.trim().starts_with("no"), "{client}: {said}");
        let (may, said) = with("create service clusterip web --tcp=80:80");
        assert!(!may && said.contains("user:bob has no role editor"), "{client}: {said}");
        if client == "1.34" {
            let (known, said) = with("auth whoami");
            assert!(known && said.contains("bob") && said.contains("ops"), "{said}");
            assert!(said.contains("credential-id") && said.contains("TOKEN="), "{said}");
        }
    }
    let kubectl = clients().join("1.34/kubectl");
    let mut watch = Command::new(&kubectl);
    watch.arg("--kubeconfig").arg(&bobs).args(["get", "services", "--watch"]).env("HOME", folder);
    let mut watch = crate::common::Process::start(&mut watch, folder.join("watch.log"));
    cluster.ok(&["apply", "-n", "team", "-f", "-"], &crate::common::service("web"));
    eventually("the watch reports the Service", || watch.output().contains("web").then_some(()));
    let id = token.split('.').nth(1).unwrap();
    cluster.ok(&["user", "token", "delete", id], "");
    assert!(watch.wait(Duration::from_secs(20)).is_some(), "the watch outlived its token: {}", watch.output());
    let mut again = Command::new(&kubectl);
    let output = run(again.arg("--kubeconfig").arg(&bobs).args(["get", "services"]).env("HOME", folder), "");
    let said = text(&output.stderr);
    assert!(!output.status.success() && said.contains("You must be logged in to the server"), "{said}");
}
