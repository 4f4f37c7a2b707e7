//! The `snapshot` command: saves the cluster state to a file, inspects such a file, or restores a new cluster from it.

use crate::client::Session;
use crate::client::connect::{InterceptedChannel, ServerPool};
use crate::client::failure::Failure;
use crate::client::installation::restore::DEFAULT_REVISION_BUMP;
use crate::client::output::print;
use crate::options::GlobalOptions;
use crate::options::host_name;
use crate::options::settings;
use clap::{Args, Subcommand};
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::error_chain::with_causes;
use fairlead_proto::fs::AtomicFile;
use fairlead_proto::v1::SaveSnapshotRequest;
use fairlead_proto::v1::maintenance_client::MaintenanceClient;
use fairlead_server::storage::backup::{self, BackupInfo};
use fairlead_server::storage::encryption::{self, Identities, Recipients};
use serde_json::json;
use std::fs::File;
use std::io::{self, IsTerminal as _, Write};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

/// Subcommands of `snapshot`.
#[derive(Debug, Subcommand)]
pub enum SnapshotVerb {
    /// Save the cluster state to a file; it contains the cluster's private keys and Secrets, so encrypt it or keep it secret
    Save(SaveArgs),
    /// Verify a snapshot file and summarize its contents
    Status {
        /// Snapshot file to verify
        file: PathBuf,
        #[command(flatten)]
        identity: IdentityArgs,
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
    /// File to write the snapshot to; - is standard output
    file: PathBuf,
    /// Save one server's local state, which may be out of date; works without a quorum
    #[arg(long)]
    stale: bool,
    /// Overwrite the file if it exists
    #[arg(long)]
    force: bool,
    /// Encrypt the snapshot to this age public key (age1…); can be repeated
    #[arg(short, long, value_name = "KEY", value_delimiter = ',')]
    recipient: Vec<String>,
    /// Encrypt the snapshot to the age public keys in this file, one per line; can be repeated
    #[arg(short = 'R', long, value_name = "FILE")]
    recipients_file: Vec<PathBuf>,
}

/// The flag of the commands that read a snapshot.
#[derive(Args, Debug)]
pub struct IdentityArgs {
    /// File with the age private key that opens an encrypted snapshot; can be repeated
    #[arg(short, long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

impl IdentityArgs {
    fn load(&self) -> Result<Identities, Failure> {
        Identities::load(&self.identity).map_err(|error| Failure::local(error.to_string()))
    }
}

/// Flags of `snapshot restore`.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// Snapshot file to restore from
    file: PathBuf,
    #[command(flatten)]
    identity: IdentityArgs,
    /// Data directory to fill; it must be empty or not exist yet
    #[arg(long)]
    data_dir: PathBuf,
    /// Name of this member [default: the hostname]
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// All initial members of the new cluster, as NAME=HOST:PEERPORT,… [default: only this member, on 127.0.0.1:7401]
    #[arg(long)]
    initial_cluster: Option<String>,
    /// Least amount to add to the snapshot's revision; use the same value for every member
    #[arg(long, default_value_t = DEFAULT_REVISION_BUMP, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000_000))]
    bump_revision: u64,
}

/// Runs `snapshot`.
///
/// # Errors
/// Fails if a file cannot be read or written, the snapshot is invalid, or `save` cannot download it from a server.
pub async fn run(global: &GlobalOptions, verb: SnapshotVerb) -> Result<(), Failure> {
    match verb {
        SnapshotVerb::Save(args) => save(global, &args).await,
        SnapshotVerb::Status { file, identity, output } => {
            let identities = identity.load()?;
            let contents = verify_snapshot(&file, &identities)?;
            match output.as_deref() {
                None => print(&render_summary(&contents)),
                Some("json") => print(&format!("{:#}\n", to_json(&contents, saved_domain(&file, &identities)))),
                Some(other) => {
                    Err(Failure::local(format!("unsupported output format {other:?}; only json is supported")))
                }
            }
        }
        SnapshotVerb::Restore(args) => restore(&args).await,
    }
}

async fn save(global: &GlobalOptions, args: &SaveArgs) -> Result<(), Failure> {
    let recipients = Recipients::load(&args.recipient, &args.recipients_file);
    let recipients = recipients.map_err(|error| Failure::local(error.to_string()))?;
    if args.file.as_os_str() == "-" {
        return save_to_stdout(global, args.stale, recipients.as_ref()).await;
    }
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
    let temp_path = args.file.with_added_extension("part");
    let new = AtomicFile::create(temp_path.clone(), 0o600).map_err(|error| write_failure(&temp_path, &error))?;
    let identities = download(&servers, args.stale, recipients.as_ref(), new.file(), &temp_path).await?;
    let contents = verify_snapshot(&temp_path, &identities)?;
    new.commit(&args.file).map_err(|error| write_failure(&args.file, &error))?;
    print(&format!("saved to {}\n{}", args.file.display(), render_summary(&contents)))
}

/// No copy touches the disk. The snapshot ends with a checksum, so one that was cut short cannot be restored.
async fn save_to_stdout(global: &GlobalOptions, stale: bool, recipients: Option<&Recipients>) -> Result<(), Failure> {
    if io::stdout().is_terminal() {
        return Err(Failure::local(
            "a snapshot is binary and holds the cluster's keys; redirect the output, or name a file",
        ));
    }
    let name = Path::new("standard output");
    let output = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(|error| write_failure(name, &error))?);
    download(&global.session()?.servers, stale, recipients, &output, name).await.map(drop)
}

/// Writes the snapshot to `file`, which is at `temp_path`, encrypted if there are `recipients`. Returns the identities that open it.
async fn download(
    servers: &ServerPool,
    stale: bool,
    recipients: Option<&Recipients>,
    file: &File,
    temp_path: &Path,
) -> Result<Identities, Failure> {
    let failure = |error: io::Error| write_failure(temp_path, &error);
    let identities = if let Some(recipients) = recipients {
        let (mut encrypted, identities) = recipients.encrypt(file).map_err(failure)?;
        receive(servers, stale, &mut encrypted, temp_path).await?;
        encrypted.finish().map_err(failure)?;
        identities
    } else {
        receive(servers, stale, file, temp_path).await?;
        Identities::default()
    };
    Ok(identities)
}

async fn receive(servers: &ServerPool, stale: bool, mut output: impl Write, path: &Path) -> Result<(), Failure> {
    // Servers of earlier releases send a large record as one chunk.
    let call = async |channel: InterceptedChannel, request| {
        MaintenanceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES).save_snapshot(request).await
    };
    let mut chunks = servers.stream(SaveSnapshotRequest { stale }, call).await?;
    while let Some(chunk) = chunks.message().await.map_err(|status| Failure::from_status(&status))? {
        output.write_all(&chunk.data).map_err(|error| write_failure(path, &error))?;
        if chunk.last {
            return Ok(());
        }
    }
    Err(Failure::local("the server ended the snapshot stream early; nothing was saved"))
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::local(format!("failed to write {}: {error}", path.display()))
}

/// What a verified snapshot file contains.
struct Summary {
    contents: BackupInfo,
    is_encrypted: bool,
}

fn verify_snapshot(path: &Path, identities: &Identities) -> Result<Summary, Failure> {
    let failure = |error: io::Error| Failure::local(format!("{}: {error}", path.display()));
    let contents = backup::inspect_with(path, identities).map_err(failure)?;
    Ok(Summary { contents, is_encrypted: encryption::is_encrypted(path).map_err(failure)? })
}

fn render_summary(Summary { contents, is_encrypted }: &Summary) -> String {
    let encryption =
        if *is_encrypted { "encrypted with age; the size and SHA-256 are those of the decrypted file\n" } else { "" };
    let BackupInfo { cluster_id, revision, objects, bytes, sha256, digest, .. } = contents;
    if io::stdout().is_terminal() {
        let present = objects.iter().filter(|(_, count)| **count > 0);
        let counts: Vec<String> = present.map(|(kind, count)| format!("{count:7} {kind}")).collect();
        return format!(
            "cluster {cluster_id} at revision {revision}\n{}\n{bytes} bytes, state digest {digest}\nSHA-256 {sha256}\n\
             {encryption}",
            counts.join("\n")
        );
    }
    // Scripts read these two lines.
    let counts: Vec<String> = objects.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    format!(
        "cluster {cluster_id} at revision {revision}, {}\n{bytes} bytes, SHA-256 {sha256}, state digest {digest}\n\
         {encryption}",
        counts.join(", ")
    )
}

/// Returns the cluster domain of a backup. Those from before version 0.5.0 have none.
fn saved_domain(path: &Path, identities: &Identities) -> Option<String> {
    backup::SavedCluster::from_backup(path, identities).ok()?.cluster_domain
}

fn to_json(Summary { contents, is_encrypted }: &Summary, cluster_domain: Option<String>) -> serde_json::Value {
    json!({
        "clusterId": contents.cluster_id,
        "clusterDomain": cluster_domain,
        "revision": contents.revision,
        "machineVersion": contents.machine_version,
        "objects": contents.objects,
        "bytes": contents.bytes,
        "sha256": contents.sha256,
        "digest": contents.digest,
        "encrypted": is_encrypted,
    })
}

async fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let to_failure = |error: anyhow::Error| Failure::local(with_causes(&*error));
    let name = args.name.clone().map_or_else(host_name, Ok).map_err(to_failure)?;
    let initial_members = match &args.initial_cluster {
        Some(text) => settings::parse_initial_cluster(text).map_err(to_failure)?,
        None => vec![(name.clone(), "127.0.0.1:7401".to_owned())],
    };
    let identities = args.identity.load()?;
    let restored = backup::restore_data_dir_with(
        &args.file,
        &identities,
        &args.data_dir,
        &name,
        &initial_members,
        args.bump_revision,
    )
    .await;
    let revision = restored.map_err(|error| Failure::local(error.to_string()))?;
    if let Some(domain) = saved_domain(&args.file, &identities).filter(|domain| domain != "cluster.local") {
        eprintln!("Warning: start the servers with --cluster-domain {domain}, which this cluster had");
    }
    print(&format!(
        "restored {} as member {name} of a new cluster, whose history starts above revision {revision}\nrestore every other initial \
             member from the same file, then start each with the --name and --initial-cluster that it was \
             restored with; all members of the old cluster must stay stopped\n",
        args.data_dir.display()
    ))
}
