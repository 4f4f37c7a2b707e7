//! Tests `fairlead notify` with real servers, and a webhook on loopback.

use crate::common::{Cluster, Process, eventually, run, text, write};
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Output;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

const SECRET: &str = "s3cr3t-t0ken";
/// Longer than an election, even on a busy machine.
const DELAY: &str = "5s";
/// How long to watch for a message that must not come. It covers a takeover and the delay.
const QUIET: Duration = Duration::from_secs(18);

/// A webhook that responds with `status`, and passes on the head and the body of the requests that it accepts.
struct Webhook {
    url: String,
    status: Arc<AtomicU16>,
    accepted: mpsc::Receiver<(String, String)>,
}

impl Webhook {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/hooks/{SECRET}", listener.local_addr().unwrap());
        let (status, (sender, accepted)) = (Arc::new(AtomicU16::new(200)), mpsc::channel());
        let current_status = status.clone();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let Some(request) = read_request(&stream) else { continue };
                let status = current_status.load(Ordering::SeqCst);
                // Like many web servers, it repeats the path in its response.
                let _ = write!(stream, "HTTP/1.1 {status} {SECRET}\r\nConnection: close\r\n\r\n{SECRET}");
                if status == 200 && sender.send(request).is_err() {
                    return;
                }
            }
        });
        Self { url, status, accepted }
    }

    fn next(&self) -> (String, String) {
        self.accepted.recv_timeout(Duration::from_secs(90)).expect("no message arrived")
    }

    /// Waits for a message about one problem, whose key or text has `subject`.
    fn expect(&self, event: &str, subject: &str) -> Value {
        let message: Value = self.next().1.parse().unwrap();
        let problems = message["problems"].as_array().unwrap();
        assert!(message["event"] == event && problems.len() == 1, "expected {event} {subject}: {message:#}");
        assert!(format!("{} {}", problems[0]["key"], problems[0]["text"]).contains(subject), "{subject}: {message:#}");
        message
    }

    fn expect_silence(&self, duration: Duration) {
        assert_eq!(self.accepted.recv_timeout(duration).ok(), None);
    }
}

fn read_request(stream: &TcpStream) -> Option<(String, String)> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        reader.read_line(&mut head).ok().filter(|count| *count > 0)?;
    }
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: "))?;
    let mut body = vec![0; length.parse().ok()?];
    reader.read_exact(&mut body).ok()?;
    Some((head, text(&body)))
}

fn settings_file(cluster: &Cluster, index: usize) -> PathBuf {
    cluster.dir.path().join(format!("notify-{index}.toml"))
}

fn start_server(cluster: &mut Cluster, index: usize) {
    let mut command = cluster.server_command(index);
    command.arg("--notify-file").arg(settings_file(cluster, index));
    cluster.servers[index] = Some(Process::start(&mut command, cluster.dir.path().join(format!("n{}.log", index + 1))));
}

fn start_cluster(mut cluster: Cluster) -> Cluster {
    (0..cluster.servers.len()).for_each(|index| start_server(&mut cluster, index));
    cluster.wait_ready();
    cluster
}

/// Runs `fairlead notify` as on the host of server `index`.
fn notify(cluster: &Cluster, index: usize, arguments: &[&str]) -> Output {
    let mut command = cluster.fairlead();
    command.env("FAIRLEAD_NOTIFY_FILE", settings_file(cluster, index));
    run(command.env("FAIRLEAD_DATA_DIR", cluster.data_dir(index)).arg("notify").args(arguments), "")
}

fn notify_ok(cluster: &Cluster, index: usize, arguments: &[&str]) {
    let output = notify(cluster, index, arguments);
    assert!(output.status.success(), "{arguments:?}: {}\n{}", text(&output.stderr), cluster.logs());
}

fn notify_error(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = notify(cluster, 0, arguments);
    let error = text(&output.stderr);
    assert!(output.status.code() == Some(1) && !error.contains(SECRET), "{arguments:?}: {error}");
    error
}

fn wait_for_status(cluster: &Cluster, words: &str) -> String {
    eventually(words, || Some(text(&cluster.run(&["notify", "status"], "").stdout)).filter(|it| it.contains(words)))
}

fn find_sender(cluster: &Cluster) -> usize {
    wait_for_status(cluster, "sends;").lines().skip(1).position(|line| line.contains("sends;")).unwrap()
}

fn start_three_with(webhook: &Webhook) -> Cluster {
    let cluster = start_cluster(Cluster::prepare_secure(3, &[]));
    (0..3).for_each(|index| notify_ok(&cluster, index, &["set", &webhook.url, "--delay", DELAY]));
    // This problem lasts, so the tests also show that no later sender repeats it or takes it for over.
    webhook.expect("began", "no host runs an agent");
    cluster
}

fn kill(cluster: &mut Cluster, index: usize) {
    // The other servers need a moment to learn of the latest message.
    std::thread::sleep(Duration::from_secs(3));
    cluster.servers[index].as_mut().unwrap().kill_9();
}

#[test]
fn death_of_each_server_is_one_message_and_its_return_another() {
    let webhook = Webhook::start();
    let mut cluster = start_three_with(&webhook);
    let first = find_sender(&cluster);
    for index in (first..first + 3).map(|index| index % 3) {
        let name = format!("n{}", index + 1);
        kill(&mut cluster, index);
        assert_ne!(webhook.expect("began", &name)["server"], name);
        start_server(&mut cluster, index);
        assert!(webhook.expect("ended", &name)["problems"][0]["ended"].is_string());
    }
    webhook.expect_silence(Duration::from_secs(8));
}

#[test]
fn lost_quorum_is_one_message_even_across_a_restart() {
    let webhook = Webhook::start();
    let mut cluster = start_three_with(&webhook);
    kill(&mut cluster, 2);
    webhook.expect("began", "n3");
    let sender = find_sender(&cluster);
    kill(&mut cluster, sender);
    webhook.expect("began", "quorum");

    kill(&mut cluster, 1 - sender);
    start_server(&mut cluster, 1 - sender);
    webhook.expect_silence(QUIET);
    start_server(&mut cluster, sender);
    webhook.expect("ended", "quorum");
    start_server(&mut cluster, 2);
    webhook.expect("ended", "n3");
}

#[test]
fn receiver_that_is_down_is_reported_and_retried_and_its_url_stays_secret() {
    let webhook = Webhook::start();
    let mut cluster = start_three_with(&webhook);
    webhook.status.store(503, Ordering::SeqCst);
    kill(&mut cluster, 2);
    let status = wait_for_status(&cluster, "failing: the webhook responded with HTTP 503");
    let check = text(&cluster.run(&["check"], "").stdout);
    assert!(check.contains("cannot send notifications: the webhook responded with HTTP 503"), "{check}");
    let bundle = cluster.ok(&["debug", "--file", "-"], "");
    let logs = cluster.servers.iter().flatten().map(Process::output);
    for output in logs.chain([status, check, bundle, notify_error(&cluster, &["test"])]) {
        assert!(!output.contains(SECRET), "{output}");
    }

    webhook.status.store(200, Ordering::SeqCst);
    webhook.expect("began", "n3");
    webhook.expect_silence(QUIET);
    assert!(!cluster.ok(&["notify", "status"], "").contains("failing"));
    notify_ok(&cluster, 1, &["remove"]);
    wait_for_status(&cluster, "<none>");
    let check = text(&cluster.run(&["check"], "").stdout);
    assert!(check.contains("notifications are set up on n1, but not on n2"), "{check}");
}

#[test]
fn test_message_comes_from_the_server_and_bad_input_changes_nothing() {
    let (webhook, cluster) = (Webhook::start(), start_cluster(Cluster::prepare(1)));
    assert!(notify_error(&cluster, &["test"]).contains("this host has no receiver"));
    let url = format!("\u{feff}{}?a=b\r\n", webhook.url.replace("//", "//ann:p%40ss@"));
    let url_file = write(cluster.dir.path(), "url", &url);
    notify_ok(&cluster, 0, &["set", "--url-file", url_file.to_str().unwrap()]);
    notify_ok(&cluster, 0, &["set", "--format", "ntfy"]);
    let file = settings_file(&cluster, 0);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o027, 0);

    let before = std::fs::read(&file).unwrap();
    for (arguments, expected) in [
        (&["set"][..], "name the receiver"),
        (&["set", SECRET], "must begin with https://"),
        (&["set", "--url-file", &webhook.url], "failed to read the file of --url-file"),
        (&["set", "--", &webhook.url], "leave -- out"),
        (&["set", "--", "curl -sS"], "the program was not found"),
        (&["set", "--delay", "soon"], "the delay must be"),
        (&["set", &webhook.url, "--", "true"], "cannot be used with"),
    ] {
        assert!(notify_error(&cluster, arguments).contains(expected), "{arguments:?}");
    }
    assert_eq!(std::fs::read(&file).unwrap(), before);

    notify_ok(&cluster, 0, &["test"]);
    let (head, body) = webhook.next();
    assert!(head.starts_with(&format!("POST /hooks/{SECRET}?a=b HTTP/1.1\r\n")), "{head}");
    assert!(
        head.contains("Authorization: Basic YW5uOnBAc3M=\r\n") && head.contains("X-Title: Fairlead: test"),
        "{head}"
    );
    assert_eq!(body, "The server n1 can send notifications to this receiver.");
    webhook.status.store(301, Ordering::SeqCst);
    assert!(notify_error(&cluster, &["test"]).contains("redirects are not followed"));

    std::fs::write(&file, &webhook.url).unwrap();
    assert!(!wait_for_status(&cluster, "is not valid: line 1").contains(SECRET));
}

#[test]
fn program_gets_the_message_and_is_stopped_if_it_hangs() {
    let mut cluster = Cluster::prepare(1);
    cluster.env_vars.push(("FAIRLEAD_TOKEN_FILE".into(), "/nonexistent".into()));
    let cluster = start_cluster(cluster);
    let output = cluster.dir.path().join("output");
    let set_script = |script: &str| {
        notify_ok(&cluster, 0, &["set", "--", "sh", "-c", script, output.to_str().unwrap(), SECRET, "$(id)"]);
    };

    set_script(r#"{ echo "$FAIRLEAD_EVENT,$FAIRLEAD_TITLE,$FAIRLEAD_TOKEN_FILE,$2"; cat; } > "$0""#);
    notify_ok(&cluster, 0, &["test"]);
    let expected = "test,Fairlead: test message,,$(id)\nFairlead: test message\n\nThe server n1 can send";
    assert!(std::fs::read_to_string(&output).unwrap().starts_with(expected));

    set_script(r#"echo "refused $1" >&2; exit 3"#);
    assert!(notify_error(&cluster, &["test"]).contains("exit status: 3; it wrote: refused [argument]"));

    set_script(r#"sleep 600 & echo $! > "$0"; wait"#);
    assert!(notify_error(&cluster, &["test"]).contains("did not finish within 15 s"));
    let child = format!("/proc/{}/cmdline", std::fs::read_to_string(&output).unwrap().trim());
    eventually("the end of its child", || std::fs::read(&child).unwrap_or_default().is_empty().then_some(()));
}
