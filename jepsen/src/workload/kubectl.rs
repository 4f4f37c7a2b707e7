//! The kubectl workload: reads and writes the registers with a real kubectl. Its operations are checked together with
//! those of the gRPC clients.

use super::registers::{KEYS, NAMESPACE, name};
use super::{RunContext, Worker};
use crate::client::{CallError, VALUE_ANNOTATION};
use crate::cluster::{Cluster, HTTPS_PORT};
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

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::kubectl::*;

/// Timeout of one invocation. Without it, kubectl would keep retrying reads.
const KUBECTL_TIMEOUT: Duration = Duration::from_secs(5);
/// Error reasons, as kubectl prints them, which guarantee that nothing was written.
const REJECTION_REASONS: [&str; 5] = ["(Conflict)", "(NotFound)", "(Invalid)", "(BadRequest)", "(TooManyRequests)"];

/// Runs one kubectl client until the run stops. It pauses between invocations, which cost much more than gRPC calls.
pub async fn run_client(context: Arc<RunContext>, random: Random, number: u8, program: PathBuf) {
    let mut worker = Worker::new(context, random, number);
    let cluster = worker.stage.cluster.clone();
    if cluster.admin.is_some() {
        // The URL in the kubeconfig is a placeholder: each invocation overrides it with `--server`.
        let (url, path) =
            (server_url(&cluster, Host::Server(1)), kubeconfig_path(&cluster).to_string_lossy().into_owned());
        if let Err(error) = process::cli_output(&cluster, &["kubeconfig", "--url", &url, "--output", &path]).await {
            return process::print_line(&format!(
                "skipping the kubectl workload: failed to create a kubeconfig: {error:#}"
            ));
        }
    }
    while !worker.stage.is_stopped() {
        let key = name(worker.random.below(KEYS));
        match worker.random.below(10) {
            0..3 => drop(read(&mut worker, &program, &key).await),
            3..6 => apply(&mut worker, &program, &key).await,
            6..8 => annotate(&mut worker, &program, &key, None).await,
            _ => {
                if let Some(current) = read(&mut worker, &program, &key).await {
                    annotate(&mut worker, &program, &key, Some(current)).await;
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(200 + worker.random.below(400))).await;
    }
}

/// Reads a register with a single-item list, because only list responses include the revision of the read.
async fn read(worker: &mut Worker, program: &Path, key: &str) -> Option<(Value, u64)> {
    let called = worker.stage.now();
    let path = format!("/api/v1/namespaces/{NAMESPACE}/services?fieldSelector=metadata.name%3D{key}");
    let answer = match run_kubectl(worker, program, &["get", "--raw", &path], "").await {
        Ok(list) => {
            let value = list.pointer("/items/0").and_then(register_value);
            resource_version(&list)
                .map_or_else(|| Answer::Refused("no revision".to_owned()), |revision| Answer::Value { value, revision })
        }
        // A failed read has no effect.
        Err(CallError::Refused(reason) | CallError::Unknown(reason)) => Answer::Refused(reason),
    };
    let current = if let Answer::Value { value, .. } = &answer { *value } else { None };
    worker.record(Call::Read(key.to_owned()), called, answer).await;
    current
}

/// Writes a register unconditionally, with client-side or server-side apply.
async fn apply(worker: &mut Worker, program: &Path, key: &str) {
    let value = worker.stage.next_value();
    let called = worker.stage.now();
    let manifest = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": key, "namespace": NAMESPACE, "annotations": {VALUE_ANNOTATION: value.to_string()}},
        "spec": {"clusterIP": "None", "ports": [{"port": 80, "targetPort": 8080}]},
    });
    let mut args = vec!["apply", "--validate=ignore", "-o", "json", "-f", "-"];
    if worker.random.chance(50) {
        args.extend(["--server-side", "--force-conflicts"]);
    }
    let answer = to_write_answer(run_kubectl(worker, program, &args, &manifest.to_string()).await);
    worker.record(Call::Write(key.to_owned(), value), called, answer).await;
}

/// Writes a register with `kubectl annotate`, conditionally if an earlier read's value and revision are given.
async fn annotate(worker: &mut Worker, program: &Path, key: &str, expected: Option<(Value, u64)>) {
    let to = worker.stage.next_value();
    let called = worker.stage.now();
    let (annotation, version) =
        (format!("{VALUE_ANNOTATION}={to}"), expected.map(|(_, revision)| format!("--resource-version={revision}")));
    let mut args = vec!["annotate", "--overwrite", "-n", NAMESPACE, "-o", "json", "service", key, &annotation];
    args.extend(version.as_deref());
    let answer = to_write_answer(run_kubectl(worker, program, &args, "").await);
    let key = key.to_owned();
    let call = expected.map_or(Call::Write(key.clone(), to), |(from, revision)| Call::Cas { key, from, revision, to });
    worker.record(call, called, answer).await;
}

/// Returns the value in a register's object and the revision that wrote it.
fn register_value(object: &serde_json::Value) -> Option<(Value, u64)> {
    let value = object.get("metadata")?.get("annotations")?.get(VALUE_ANNOTATION)?;
    Some((value.as_str()?.parse().ok()?, resource_version(object)?))
}

fn resource_version(object: &serde_json::Value) -> Option<u64> {
    object.pointer("/metadata/resourceVersion")?.as_str()?.parse().ok()
}

fn to_write_answer(result: Result<serde_json::Value, CallError>) -> Answer {
    match result {
        Ok(object) => resource_version(&object)
            .map_or_else(|| Answer::Unknown("no revision".to_owned()), |revision| Answer::Done { revision }),
        Err(failure) => failure.into(),
    }
}

/// Runs kubectl against the worker's server and returns its JSON output.
async fn run_kubectl(
    worker: &Worker,
    program: &Path,
    args: &[&str],
    input: &str,
) -> Result<serde_json::Value, CallError> {
    match tokio::time::timeout(
        KUBECTL_TIMEOUT,
        execute(program, &worker.stage.cluster, worker.client.host, args, input),
    )
    .await
    {
        Ok(Ok(result)) => {
            worker.stage.kubectl.fetch_add(u64::from(result.is_ok()), Ordering::Relaxed);
            result
        }
        Ok(Err(error)) => Err(CallError::Unknown(format!("{error:#}"))),
        Err(_) => Err(CallError::Unknown("kubectl timed out".to_owned())),
    }
}

/// Returns the path of the kubeconfig. The file only exists if the cluster uses TLS.
fn kubeconfig_path(cluster: &Cluster) -> PathBuf {
    cluster.dir.join("kubeconfig")
}

fn server_url(cluster: &Cluster, host: Host) -> String {
    let scheme = if cluster.admin.is_some() { "https" } else { "http" };
    format!("{scheme}://{}:{HTTPS_PORT}", host.address())
}

async fn execute(
    program: &Path,
    cluster: &Cluster,
    host: Host,
    args: &[&str],
    input: &str,
) -> anyhow::Result<Result<serde_json::Value, CallError>> {
    let mut command = tokio::process::Command::new(program);
    command.args(["--server", &server_url(cluster, host), "--request-timeout=3s"]).args(args);
    command.env_clear().env("HOME", cluster.dir.join("kubectl")).env("KUBECONFIG", kubeconfig_path(cluster));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().context("failed to start kubectl")?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes()).await?;
    }
    let output = child.wait_with_output().await?;
    if output.status.success() {
        return Ok(Ok(serde_json::from_slice(&output.stdout)?));
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let is_rejected = REJECTION_REASONS.iter().any(|reason| stderr.contains(reason));
    Ok(Err(if is_rejected { CallError::Refused(stderr) } else { CallError::Unknown(stderr) }))
}
