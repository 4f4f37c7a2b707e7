//! The kubectl workload: reads and writes the registers with a real kubectl. Its operations are checked together with
//! those of the gRPC clients.

use super::registers::{KEYS, SPACE, name};
use super::{Actor, Stage};
use crate::client::{Failed, VALUE};
use crate::cluster::{Cluster, HTTPS};
use crate::history::{Answer, Call, Value};
use crate::hosts::Host;
use crate::nemesis::process;
use crate::random::Random;
use anyhow::Context as _;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;

/// Timeout of one invocation. Without it, kubectl would keep retrying reads.
const PATIENCE: Duration = Duration::from_secs(5);
/// Error reasons, as kubectl prints them, which guarantee that nothing was written.
const REFUSED: [&str; 5] = ["(Conflict)", "(NotFound)", "(Invalid)", "(BadRequest)", "(TooManyRequests)"];

/// Runs one kubectl client until the run stops. It pauses between invocations, which cost much more than gRPC calls.
pub async fn client(stage: Arc<Stage>, random: Random, (number, program): (u8, PathBuf)) {
    let mut actor = Actor::new(stage, random, number);
    let cluster = actor.stage.cluster.clone();
    if cluster.admin.is_some() {
        // The URL in the kubeconfig is a placeholder: each invocation overrides it with `--server`.
        let (url, to) = (url(&cluster, Host::Server(1)), kubeconfig(&cluster).to_string_lossy().into_owned());
        if let Err(error) = process::ask(&cluster, &["kubeconfig", "--url", &url, "--output", &to]).await {
            return process::say(&format!("skipping the kubectl workload: failed to create a kubeconfig: {error:#}"));
        }
    }
    while !actor.stage.is_stopped() {
        let key = name(actor.random.below(KEYS));
        match actor.random.below(10) {
            0..3 => drop(read(&mut actor, &program, &key).await),
            3..6 => apply(&mut actor, &program, &key).await,
            6..8 => annotate(&mut actor, &program, (&key, None)).await,
            _ => {
                if let Some(held) = read(&mut actor, &program, &key).await {
                    annotate(&mut actor, &program, (&key, Some(held))).await;
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(200 + actor.random.below(400))).await;
    }
}

/// Reads a register with a single-item list, because only list responses include the revision of the read.
async fn read(actor: &mut Actor, program: &Path, key: &str) -> Option<(Value, u64)> {
    let called = actor.stage.now();
    let path = format!("/api/v1/namespaces/{SPACE}/services?fieldSelector=metadata.name%3D{key}");
    let answer = match run(actor, program, (&["get", "--raw", &path], "")).await {
        Ok(list) => {
            let value = list.pointer("/items/0").and_then(held);
            revision(&list)
                .map_or_else(|| Answer::Refused("no revision".to_owned()), |revision| Answer::Value { value, revision })
        }
        // A failed read has no effect.
        Err(Failed::Refused(why) | Failed::Unknown(why)) => Answer::Refused(why),
    };
    let held = if let Answer::Value { value, .. } = &answer { *value } else { None };
    actor.note((Call::Read(key.to_owned()), called), answer).await;
    held
}

/// Writes a register unconditionally, with client-side or server-side apply.
async fn apply(actor: &mut Actor, program: &Path, key: &str) {
    let value = actor.stage.value();
    let called = actor.stage.now();
    let manifest = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": key, "namespace": SPACE, "annotations": {VALUE: value.to_string()}},
        "spec": {"clusterIP": "None", "ports": [{"port": 80, "targetPort": 8080}]},
    });
    let mut words = vec!["apply", "--validate=ignore", "-o", "json", "-f", "-"];
    if actor.random.chance(50) {
        words.extend(["--server-side", "--force-conflicts"]);
    }
    let answer = written(run(actor, program, (&words, &manifest.to_string())).await);
    actor.note((Call::Write(key.to_owned(), value), called), answer).await;
}

/// Writes a register with `kubectl annotate`, conditionally if an earlier read's value and revision are given.
async fn annotate(actor: &mut Actor, program: &Path, (key, read): (&str, Option<(Value, u64)>)) {
    let to = actor.stage.value();
    let called = actor.stage.now();
    let (annotation, version) =
        (format!("{VALUE}={to}"), read.map(|(_, revision)| format!("--resource-version={revision}")));
    let mut words = vec!["annotate", "--overwrite", "-n", SPACE, "-o", "json", "service", key, &annotation];
    words.extend(version.as_deref());
    let answer = written(run(actor, program, (&words, "")).await);
    let key = key.to_owned();
    let call = read.map_or(Call::Write(key.clone(), to), |(from, revision)| Call::Cas { key, from, revision, to });
    actor.note((call, called), answer).await;
}

/// Returns the value in a register's object and the revision that wrote it.
fn held(object: &serde_json::Value) -> Option<(Value, u64)> {
    let value = object.get("metadata")?.get("annotations")?.get(VALUE)?;
    Some((value.as_str()?.parse().ok()?, revision(object)?))
}

fn revision(object: &serde_json::Value) -> Option<u64> {
    object.pointer("/metadata/resourceVersion")?.as_str()?.parse().ok()
}

fn written(printed: Result<serde_json::Value, Failed>) -> Answer {
    match printed {
        Ok(object) => revision(&object)
            .map_or_else(|| Answer::Unknown("no revision".to_owned()), |revision| Answer::Done { revision }),
        Err(failed) => failed.into(),
    }
}

/// Runs kubectl against the worker's server and returns its JSON output.
async fn run(actor: &Actor, program: &Path, told: (&[&str], &str)) -> Result<serde_json::Value, Failed> {
    match tokio::time::timeout(PATIENCE, start(program, (&actor.stage.cluster, actor.client.host), told)).await {
        Ok(Ok(printed)) => {
            actor.stage.kubectl.fetch_add(u64::from(printed.is_ok()), Ordering::Relaxed);
            printed
        }
        Ok(Err(error)) => Err(Failed::Unknown(format!("{error:#}"))),
        Err(_) => Err(Failed::Unknown("kubectl timed out".to_owned())),
    }
}

/// Returns the path of the kubeconfig. The file only exists if the cluster uses TLS.
fn kubeconfig(cluster: &Cluster) -> PathBuf {
    cluster.dir.join("kubeconfig")
}

fn url(cluster: &Cluster, host: Host) -> String {
    let scheme = if cluster.admin.is_some() { "https" } else { "http" };
    format!("{scheme}://{}:{HTTPS}", host.address())
}

async fn start(
    program: &Path,
    (cluster, host): (&Cluster, Host),
    (words, input): (&[&str], &str),
) -> anyhow::Result<Result<serde_json::Value, Failed>> {
    let mut command = tokio::process::Command::new(program);
    command.args(["--server", &url(cluster, host), "--request-timeout=3s"]).args(words);
    command.env_clear().env("HOME", cluster.dir.join("kubectl")).env("KUBECONFIG", kubeconfig(cluster));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().context("failed to start kubectl")?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes()).await?;
    }
    let output = child.wait_with_output().await?;
    if output.status.success() {
        return Ok(Ok(serde_json::from_slice(&output.stdout)?));
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let refused = REFUSED.iter().any(|reason| said.contains(reason));
    Ok(Err(if refused { Failed::Refused(said) } else { Failed::Unknown(said) }))
}
