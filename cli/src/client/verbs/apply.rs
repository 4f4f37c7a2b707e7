//! The `apply` command: a server-side three-way merge of manifests, optionally followed by pruning and by waiting until
//! nodes program the result.

use super::manifests::{ManifestWriter, WriteArgs, WriteMode, WriteReport};
use super::prune::{PruneArgs, PruneScope};
use super::{DryRun, Subresource, print_result};
use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::files::Files;
use crate::client::kinds::Resource;
use crate::client::output::{DisplayObject, Format, print};
use crate::client::programmed;
use crate::client::progress::Progress;
use crate::client::unserved::SkipArgs;
use crate::options::{GlobalOptions, duration};
use clap::{Args, ValueEnum};
use fairlead_proto::manifest;
use fairlead_proto::v1::{DeleteRequest, WriteOptions};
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
    #[command(flatten)]
    skip: SkipArgs,
    #[command(flatten)]
    prune: PruneArgs,
    /// Wait until every live node has programmed the change into its kernel
    #[arg(long, value_enum, value_name = "programmed", num_args = 0..=1, require_equals = true, default_missing_value = "programmed")]
    wait: Option<WaitCondition>,
    /// Maximum time for --wait, such as 30s or 2m; 0 checks once, and a negative value waits up to a week
    #[arg(long, default_value = "30s", value_parser = duration::parse_wait, allow_hyphen_values = true)]
    timeout: Duration,
    /// Write only this subresource of each object
    #[arg(long, value_enum, conflicts_with = "prune")]
    subresource: Option<Subresource>,
}

/// Runs `apply`.
///
/// # Errors
/// Returns the failures of all manifests that could not be applied and objects that could not be pruned, and a timeout
/// from `--wait`.
pub async fn run(global: &GlobalOptions, args: &ApplyArgs) -> Result<(), Failure> {
    args.prune.reject_empty_flags(global)?;
    let documents = args.files.documents("apply")?;
    let session = global.session()?;
    let (documents, scope) = args.prune.select(&session, documents, "apply")?;
    let writer =
        ManifestWriter { session: &session, mode: WriteMode::Apply, args: &args.write, subresource: args.subresource };
    let mut report = writer.write_all(documents).await?;
    if let Some(mut scope) = scope {
        // An object that failed may have been meant to replace one that would now be deleted.
        if report.failures.iter().any(|failure| args.skip.is_fatal(failure)) {
            eprintln!("Warning: nothing was pruned, because not every object was applied");
        } else {
            scope.keep(std::mem::take(&mut report.keys));
            let result = prune(&session, &scope, &args.write, &mut report).await;
            report.failures.extend(result.err());
        }
    }
    let is_connected = !report.failures.iter().any(|failure| matches!(failure, Failure::Connection(_)));
    if args.wait.is_some()
        && args.write.dry_run == DryRun::None
        && is_connected
        && let Some(revision) = report.revision
    {
        match programmed::wait(&session, revision, args.timeout).await {
            Ok(nodes) if args.write.output.is_none() => {
                let noun = if nodes == 1 { "node" } else { "nodes" };
                report.record_output(print(&format!("revision {revision} programmed on {nodes} {noun}\n")));
            }
            Ok(_) => {}
            Err(failure) => report.failures.push(failure),
        }
    }
    report.finish(args.skip)
}

/// Deletes the obsolete objects of `scope`. It does not wait for pods to terminate.
async fn prune(
    session: &Session,
    scope: &PruneScope,
    args: &WriteArgs,
    report: &mut WriteReport,
) -> Result<(), Failure> {
    let format = Format::parse(args.output.as_deref())?;
    let progress = Progress::start("looking for objects to prune");
    let obsolete = scope.obsolete_objects(session).await?;
    for (index, object) in obsolete.iter().enumerate() {
        progress.set(format!("pruning object {} of {}", index + 1, obsolete.len()));
        if args.dry_run != DryRun::Client {
            let request = DeleteRequest {
                key: Some(object.key().to_wire()),
                options: Some(WriteOptions { dry_run: args.dry_run == DryRun::Server, ..WriteOptions::default() }),
                // Spares an object that was recreated after the list.
                uid: object.metadata().uid.clone(),
                ..DeleteRequest::default()
            };
            match session.servers.delete(request).await {
                Ok(response) => report.revision = report.revision.max(Some(response.revision)),
                Err(failure) if failure.is_not_found() => continue,
                Err(failure @ Failure::Connection(_)) => return Err(failure),
                Err(failure) => {
                    report.failures.push(failure);
                    continue;
                }
            }
        }
        let pruned =
            DisplayObject { resource: Resource::from_kind(object.object_kind()), value: manifest::render(object) };
        report.record_output(print_result(pruned, &format!("pruned{}", args.dry_run.suffix()), &format));
    }
    Ok(())
}
