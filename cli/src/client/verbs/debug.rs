//! The `debug` command: writes a support bundle as one JSON file. A query that fails is recorded in the bundle and does
//! not stop the command, because the failure is useful for diagnosis too.

use crate::client::diagnosis::check::nodes;
use crate::client::failure::Failure;
use crate::client::output::print;
use crate::client::verbs::status;
use crate::options::GlobalOptions;
use clap::Args;
use fairlead_proto::v1::{DataplaneRequest, DiagnoseResponse};
use serde_json::{Map, Value, json};
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

/// Flags of `debug`.
#[derive(Args, Debug)]
pub struct DebugArgs {
    /// File to write the bundle to, or - for standard output; the file must not exist [default:
    /// ./fairlead-debug-TIME.json]
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
}

/// Runs `debug`.
///
/// # Errors
/// Fails if no server is configured, none returns diagnostics, or the file cannot be written.
pub async fn run(global: &GlobalOptions, args: &DebugArgs) -> Result<(), Failure> {
    let session = global.session()?;
    let servers = &session.servers;
    let now = jiff::Timestamp::now();
    let mut bundle = Map::new();
    bundle.insert("fairlead".into(), env!("CARGO_PKG_VERSION").into());
    bundle.insert("at".into(), now.strftime("%FT%TZ").to_string().into());
    let responses = servers.diagnose().await;
    if let Some((_, Err(reason))) =
        responses.first().filter(|_| responses.iter().all(|(_, response)| response.is_err()))
    {
        return Err(Failure::connection(format!(
            "Unable to collect diagnostics from any server, so no bundle was written: {reason}"
        )));
    }
    let server_reports: Vec<Value> =
        responses.into_iter().map(|(address, response)| server_to_json(&address, response)).collect();
    bundle.insert("servers".into(), server_reports.into());
    match servers.status().await {
        Ok(cluster_status) => {
            bundle.insert("status".into(), status::to_json(&cluster_status));
            let dataplanes = servers.dataplane(DataplaneRequest { diff: true, ..DataplaneRequest::default() }).await;
            let node_results = dataplanes.map(|dataplanes| nodes::evaluate_to_json(&cluster_status, &dataplanes.nodes));
            bundle.insert("nodes".into(), node_results.unwrap_or_else(|failure| json!({"error": failure.text()})));
        }
        Err(failure) => drop(bundle.insert("status".into(), json!({"error": failure.text()}))),
    }
    let text = format!("{:#}\n", Value::Object(bundle));
    let file = match &args.file {
        Some(file) if file.as_os_str() == "-" => return print(&text),
        Some(file) => file.clone(),
        None => PathBuf::from(format!("fairlead-debug-{}.json", now.strftime("%Y%m%dT%H%M%SZ"))),
    };
    let write_bundle = || {
        let mut output = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&file)?;
        output.write_all(text.as_bytes())?;
        output.sync_all()
    };
    write_bundle()
        .map_err(|error: std::io::Error| Failure::local(format!("failed to write {}: {error}", file.display())))?;
    print(&format!(
        "wrote {}; it contains names and addresses but no keys, tokens or object contents. Review it before \
             sharing.\n",
        file.display()
    ))
}

fn server_to_json(address: &str, result: Result<DiagnoseResponse, String>) -> Value {
    match result {
        Ok(response) => json!({
            "address": address,
            "name": response.server,
            "version": response.version,
            "at": response.at,
            "settings": serde_json::from_str::<Value>(&response.settings_json).unwrap_or(Value::Null),
            "raft": response.raft,
            "objects": response.objects,
            "metrics": response.metrics.lines().filter(|line| !line.starts_with('#') && !line.is_empty()).collect::<Vec<_>>(),
        }),
        Err(error) => json!({"address": address, "error": error}),
    }
}
