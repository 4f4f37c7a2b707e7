//! The `debug` command: writes a support bundle as one JSON file. A query that fails is recorded in the bundle and does
//! not stop the command, because the failure is useful for diagnosis too.

use crate::client::check::nodes;
use crate::client::failure::Failure;
use crate::client::output::print;
use crate::client::verbs::status;
use crate::options::Global;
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
pub async fn run(global: &Global, args: &DebugArgs) -> Result<(), Failure> {
    let session = global.session()?;
    let servers = &session.servers;
    let now = jiff::Timestamp::now();
    let mut bundle = Map::new();
    bundle.insert("fairlead".into(), env!("CARGO_PKG_VERSION").into());
    bundle.insert("at".into(), now.strftime("%FT%TZ").to_string().into());
    let asked = servers.diagnose().await;
    if let Some((_, Err(why))) = asked.first().filter(|_| asked.iter().all(|(_, answer)| answer.is_err())) {
        return Err(Failure::Connection(format!(
            "Unable to collect diagnostics from any server, so no bundle was written: {why}"
        )));
    }
    let servers_said: Vec<Value> = asked.into_iter().map(|(address, answer)| server(&address, answer)).collect();
    bundle.insert("servers".into(), servers_said.into());
    match servers.status().await {
        Ok(found) => {
            bundle.insert("status".into(), status::to_json(&found));
            let kernels = servers.dataplane(DataplaneRequest { diff: true, ..DataplaneRequest::default() }).await;
            let checked = kernels.map(|kernels| nodes::judged(&found, &kernels.nodes));
            bundle.insert("nodes".into(), checked.unwrap_or_else(|failure| json!({"error": failure.text()})));
        }
        Err(failure) => drop(bundle.insert("status".into(), json!({"error": failure.text()}))),
    }
    let text = format!("{:#}\n", Value::Object(bundle));
    let file = match &args.file {
        Some(file) if file.as_os_str() == "-" => return print(&text),
        Some(file) => file.clone(),
        None => PathBuf::from(format!("fairlead-debug-{}.json", now.strftime("%Y%m%dT%H%M%SZ"))),
    };
    let written = || {
        let mut to = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&file)?;
        to.write_all(text.as_bytes())?;
        to.sync_all()
    };
    written()
        .map_err(|error: std::io::Error| Failure::local(format!("failed to write {}: {error}", file.display())))?;
    print(&format!(
        "wrote {}; it contains names and addresses but no keys, tokens or object contents. Review it before \
             sharing.\n",
        file.display()
    ))
}

fn server(address: &str, answer: Result<DiagnoseResponse, String>) -> Value {
    match answer {
        Ok(said) => json!({
            "address": address,
            "name": said.server,
            "version": said.version,
            "at": said.at,
            "settings": serde_json::from_str::<Value>(&said.settings_json).unwrap_or(Value::Null),
            "raft": said.raft,
            "objects": said.objects,
            "metrics": said.metrics.lines().filter(|line| !line.starts_with('#') && !line.is_empty()).collect::<Vec<_>>(),
        }),
        Err(error) => json!({"address": address, "error": error}),
    }
}
