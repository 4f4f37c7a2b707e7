//! The `apply` command: a server-side three-way merge of manifests, optionally waiting until nodes program the result.

use super::manifests::{ManifestWriter, WriteArgs, WriteMode};
use super::{DryRun, Subresource};
use crate::client::failure::Failure;
use crate::client::files::Files;
use crate::client::output::print;
use crate::client::programmed;
use crate::options::{GlobalOptions, duration};
use clap::{Args, ValueEnum};
use std::time::Duration;

/// Values of `apply --wait`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum WaitCondition {
    /// Every live node has programmed the change into its kernel
    Programmed,
}

/// Flags of `apply`.
#[derive(Args, Debug)]
pub struct ApplyArgs {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    write: WriteArgs,
    /// Wait until every live node has programmed the change into its kernel
    #[arg(long, value_enum, value_name = "programmed", num_args = 0..=1, require_equals = true, default_missing_value = "programmed")]
    wait: Option<WaitCondition>,
    /// Maximum time for --wait, such as 30s or 2m; 0 checks once, and a negative value waits up to a week
    #[arg(long, default_value = "30s", value_parser = duration::parse_wait, allow_hyphen_values = true)]
    timeout: Duration,
    /// Write only this subresource of each object
    #[arg(long, value_enum)]
    subresource: Option<Subresource>,
}

/// Runs `apply`.
///
/// # Errors
/// Returns the failures of all manifests that could not be applied, or a timeout from `--wait`.
pub async fn run(global: &GlobalOptions, args: &ApplyArgs) -> Result<(), Failure> {
    let documents = args.files.documents("apply")?;
    let session = global.session()?;
    let writer =
        ManifestWriter { session: &session, mode: WriteMode::Apply, args: &args.write, subresource: args.subresource };
    let revision = writer.write_all(documents).await?;
    if args.wait.is_some() && args.write.dry_run == DryRun::None {
        let nodes = programmed::wait(&session, revision, args.timeout).await?;
        if args.write.output.is_none() {
            print(&format!(
                "revision {revision} programmed on {nodes} {}\n",
                if nodes == 1 { "node" } else { "nodes" }
            ))?;
        }
    }
    Ok(())
}
