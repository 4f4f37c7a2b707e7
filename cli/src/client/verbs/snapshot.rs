//! The `snapshot` command: saves the cluster state to a file, inspects such a file, or restores a new cluster from it.

use crate::client::Session;
use crate::client::connect::InterceptedChannel;
use crate::client::failure::Failure;
use crate::client::output::print;
use crate::options::GlobalOptions;
use crate::options::host_name;
use crate::options::settings;
use clap::{Args, Subcommand};
use fairlead_proto::v1::SaveSnapshotRequest;
use fairlead_proto::v1::maintenance_client::MaintenanceClient;
use fairlead_server::storage::backup::{self, BackupInfo};
use serde_json::json;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// Subcommands of `snapshot`.
#[derive(Debug, Subcommand)]
pub enum SnapshotVerb {
    /// Save the cluster state to a file; keep it secret, because it contains the cluster's private keys
    Save(SaveArgs),
    /// Verify a snapshot file and summarize its contents
    Status {
        /// Snapshot file to verify
        file: PathBuf,
        /// Output format: json
        #[arg(short, long)]
        output: Option<String>,
    },
    /// Create the data directory of a new cluster's member from a snapshot; run it with the same file on every initial
    /// member
    Restore(RestoreArgs),
}

/// Flags of `snapshot save`.
#[derive(Args, Debug)]
pub struct SaveArgs {
    /// File to write the snapshot to
    file: PathBuf,
    /// Save one server's local state, which may be out of date; works without a quorum
    #[arg(long)]
    stale: bool,
    /// Overwrite the file if it exists
    #[arg(long)]
    force: bool,
}

/// Flags of `snapshot restore`.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// Snapshot file to restore from
    file: PathBuf,
    /// Data directory to create
    #[arg(long)]
    data_dir: PathBuf,
    /// Name of this member [default: the hostname]
    #[arg(long)]
    name: Option<String>,
    /// All initial members of the new cluster, as NAME=HOST:PEERPORT,… [default: only this member, on 127.0.0.1:7401]
    #[arg(long)]
    initial_cluster: Option<String>,
    /// Amount to add to the snapshot's revision, so that clients that saw later revisions never see it go backwards
    #[arg(long, default_value_t = 1_000_000_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000_000))]
    bump_revision: u64,
}

/// Runs `snapshot`.
///
/// # Errors
/// Fails if a file cannot be read or written, the snapshot is invalid, or `save` cannot download it from a server.
pub async fn run(global: &GlobalOptions, verb: SnapshotVerb) -> Result<(), Failure> {
    match verb {
        SnapshotVerb::Save(args) => save(global, &args).await,
        SnapshotVerb::Status { file, output } => {
            let contents = verify_snapshot(&file)?;
            match output.as_deref() {
                None => print(&render_summary(&contents)),
                Some("json") => print(&format!("{:#}\n", to_json(&contents))),
                Some(other) => {
                    Err(Failure::local(format!("unsupported output format {other:?}; only json is supported")))
                }
            }
        }
        SnapshotVerb::Restore(args) => restore(&args).await,
    }
}

async fn save(global: &GlobalOptions, args: &SaveArgs) -> Result<(), Failure> {
    if args.file.exists() && !args.force {
        return Err(Failure::local(format!(
            "{} already exists; choose another file or pass --force to overwrite it",
            args.file.display()
        )));
    }
    if args.file.exists() && !args.file.is_file() {
        return Err(Failure::local(format!("cannot overwrite {}: not a regular file", args.file.display())));
    }
    let Session { servers, .. } = global.session()?;
    let mut temp_path = args.file.as_os_str().to_owned();
    temp_path.push(".part");
    let temp_path = PathBuf::from(temp_path);
    let downloaded = download(&servers, args.stale, &temp_path).await;
    let result = downloaded.and_then(|()| {
        let contents = verify_snapshot(&temp_path)?;
        std::fs::rename(&temp_path, &args.file).map_err(|error| write_failure(&args.file, &error))?;
        Ok(contents)
    });
    if result.is_err() {
        let _ = std::fs::remove_file(&temp_path);
    }
    print(&format!("saved to {}\n{}", args.file.display(), render_summary(&result?)))
}

async fn download(servers: &crate::client::connect::ServerPool, stale: bool, temp_path: &Path) -> Result<(), Failure> {
    // An existing file would keep its owner and permissions, and a link would be followed.
    let _ = std::fs::remove_file(temp_path);
    let open = OpenOptions::new().write(true).create_new(true).mode(0o600).open(temp_path);
    let mut file: File = open.map_err(|error| write_failure(temp_path, &error))?;
    let call =
        async |channel: InterceptedChannel, request| MaintenanceClient::new(channel).save_snapshot(request).await;
    let mut chunks = servers.stream(SaveSnapshotRequest { stale }, call).await?;
    while let Some(chunk) = chunks.message().await.map_err(|status| Failure::from_status(&status))? {
        file.write_all(&chunk.data).map_err(|error| write_failure(temp_path, &error))?;
        if chunk.last {
            return file.sync_all().map_err(|error| write_failure(temp_path, &error));
        }
    }
    Err(Failure::local("the server ended the snapshot stream early; nothing was saved"))
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::local(format!("failed to write {}: {error}", path.display()))
}

fn verify_snapshot(path: &Path) -> Result<BackupInfo, Failure> {
    backup::inspect(path).map_err(|error| Failure::local(format!("{}: {error}", path.display())))
}

fn render_summary(contents: &BackupInfo) -> String {
    let objects: Vec<String> = contents.objects.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    format!(
        "cluster {} at revision {}, {}\n{} bytes, SHA-256 {}, state digest {}\n",
        contents.cluster_id,
        contents.revision,
        objects.join(", "),
        contents.bytes,
        contents.sha256,
        contents.digest
    )
}

fn to_json(contents: &BackupInfo) -> serde_json::Value {
    json!({
        "clusterId": contents.cluster_id,
        "revision": contents.revision,
        "machineVersion": contents.machine_version,
        "objects": contents.objects,
        "bytes": contents.bytes,
        "sha256": contents.sha256,
        "digest": contents.digest,
    })
}

async fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let to_failure = |error: anyhow::Error| Failure::local(format!("{error:#}"));
    let name = args.name.clone().map_or_else(host_name, Ok).map_err(to_failure)?;
    let initial_members = match &args.initial_cluster {
        Some(text) => settings::parse_initial_cluster(text).map_err(to_failure)?,
        None => vec![(name.clone(), "127.0.0.1:7401".to_owned())],
    };
    let restored =
        backup::restore_data_dir(&args.file, &args.data_dir, &name, &initial_members, args.bump_revision).await;
    let revision = restored.map_err(|error| Failure::local(error.to_string()))?;
    print(&format!(
        "restored {} as member {name} of a new cluster at revision {revision}\nrestore every other initial \
             member from the same file, then start each with the --name and --initial-cluster that it was \
             restored with; all members of the old cluster must stay stopped\n",
        args.data_dir.display()
    ))
}
