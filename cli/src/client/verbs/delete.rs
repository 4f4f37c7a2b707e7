//! The `delete` command: deletes objects by name, manifest, selector or kind. By default it waits until they are gone.

mod host;
mod remains;

use super::watch::{Watch, wait_until};
use super::{DryRun, wait};
use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter, Selection};
use crate::client::files::Files;
use crate::client::output::{DisplayObject, print, str_at};
use crate::client::progress::Progress;
use crate::client::scope::BulkSelection;
use crate::client::targets::{self, Targets};
use crate::client::unserved::SkipArgs;
use crate::options::{GlobalOptions, duration};
use clap::{ArgAction, Args};
use fairlead_proto::manifest;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{DeleteRequest, Kind, Object, WriteEffect, WriteOptions};
use std::time::Duration;
use tokio::time::Instant;

/// Flags of `delete`.
#[derive(Args, Debug)]
pub struct DeleteArgs {
    /// Objects to delete: KIND[,KIND] NAME…, KIND/NAME…, or KIND with --all or -l. `host NAME…` removes the
    /// servers, nodes and pods of hosts that are gone
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are part of the help")]
    #[arg(value_name = "KIND [NAME]")]
    targets: Vec<String>,
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    skip: SkipArgs,
    /// Delete all objects of the given kinds in the namespace
    #[arg(long)]
    all: bool,
    /// Select objects in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Label selector, such as app=web
    #[arg(short = 'l', long)]
    selector: Option<String>,
    /// Field selector, such as metadata.name=web
    #[arg(long)]
    field_selector: Option<String>,
    /// Do not fail if an object does not exist
    #[arg(long)]
    ignore_not_found: bool,
    /// Wait until the objects are gone
    #[arg(long, default_value_t = true, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    wait: bool,
    /// Maximum time to wait, such as 30s or 2m; 0 waits up to a week
    #[arg(long, default_value = "0s", value_parser = duration::parse)]
    timeout: Duration,
    /// Seconds that a pod gets to terminate; a negative value uses the pod's own setting, and 0 counts as 1 without
    /// --force
    #[arg(long, default_value_t = -1, allow_hyphen_values = true)]
    grace_period: i64,
    /// Same as --grace-period=1
    #[arg(long)]
    now: bool,
    /// Delete immediately, without a grace period; remove a silent host even if it is not known to be down
    #[arg(long)]
    force: bool,
    /// Show what would be deleted, without deleting it; --dry-run alone means client
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
    /// Output format: name
    #[arg(short, long)]
    output: Option<String>,
}

/// Runs `delete`.
///
/// # Errors
/// Fails if the flags conflict. Otherwise returns the failures of all objects that could not be deleted or were not
/// gone before the timeout.
pub async fn run(global: &GlobalOptions, args: &DeleteArgs) -> Result<(), Failure> {
    let targets = Targets::parse(&args.targets)?;
    if host::is_requested(&args.targets) {
        return host::run(global, args, &targets).await;
    }
    args.validate(&targets)?;
    if !targets.types.is_empty() {
        let (labels, fields) = (args.selector.as_deref(), args.field_selector.as_deref());
        BulkSelection { labels, fields, all: args.all, all_namespaces: args.all_namespaces }.validate(global)?;
    }
    let grace = args.grace_period_seconds()?;
    if grace == Some(0) {
        eprintln!(
            "Warning: Immediate deletion does not wait for confirmation that the running resource has been terminated. The resource may continue to run on the cluster indefinitely."
        );
    }
    let session = global.session()?;
    let selected = args.select(&session, &targets).await?;
    let has_selector = args.selector.is_some() || args.field_selector.is_some() || args.all;
    if selected.objects.is_empty() && selected.failures.is_empty() {
        if !args.ignore_not_found {
            print("No resources found\n")?;
        }
        return Ok(());
    }
    let mut failures = selected.failures;
    let mut terminating = Vec::new();
    let mut deleted_nodes = Vec::new();
    let progress = Progress::start("deleting");
    for (index, object) in selected.objects.iter().enumerate() {
        progress.set(format!("deleting object {} of {}", index + 1, selected.objects.len()));
        match delete_object(&session, args, object, grace).await {
            Ok(uid) => {
                terminating.extend(uid.map(|uid| (object, uid)));
                if object.resource.kind == Kind::Node && args.dry_run == DryRun::None {
                    deleted_nodes.push(str_at(&object.value, "/metadata/name"));
                }
            }
            Err(failure) if failure.is_not_found() && (has_selector || args.ignore_not_found) => {}
            Err(failure) => failures.push(failure),
        }
    }
    remains::warn_of_members(&session, &deleted_nodes).await;
    if args.wait && args.dry_run == DryRun::None {
        let deadline =
            Instant::now() + if args.timeout.is_zero() { Duration::from_secs(7 * 86_400) } else { args.timeout };
        for (object, uid) in terminating {
            progress.set(format!("waiting for {} to terminate", object.path()));
            if let Err(failure) = wait_for_deletion(&session, object, &uid, deadline).await {
                failures.push(failure);
            }
        }
    }
    args.skip.combine(failures)
}

/// Deletes one object and prints the result. Returns the object's UID if it is still terminating.
async fn delete_object(
    session: &Session,
    args: &DeleteArgs,
    target: &DisplayObject,
    grace: Option<i64>,
) -> Result<Option<String>, Failure> {
    let mut terminating_uid = None;
    let mut deleted = None;
    if args.dry_run != DryRun::Client {
        let resource = target.resource.must_be_stored()?;
        let key = Key::new(
            resource.kind,
            str_at(&target.value, "/metadata/namespace"),
            str_at(&target.value, "/metadata/name"),
        );
        let options = WriteOptions { dry_run: args.dry_run == DryRun::Server, ..WriteOptions::default() };
        let request = DeleteRequest {
            key: Some(key.to_wire()),
            options: Some(options),
            grace_period_seconds: grace,
            ..DeleteRequest::default()
        };
        let response = session.servers.delete(request).await?;
        if response.effect() == WriteEffect::Terminating {
            let uid = response.object.as_ref().map(|object| object.metadata().uid.clone());
            terminating_uid = Some(uid.unwrap_or_else(|| str_at(&target.value, "/metadata/uid").to_owned()));
        }
        deleted = response.object.filter(|_| args.dry_run == DryRun::None);
    }
    print(&deleted_message(target, args, grace))?;
    if let Some(service) = deleted.as_ref().and_then(Object::as_service) {
        remains::warn_of_exposures(session, service).await;
    }
    Ok(terminating_uid)
}

/// Formats kubectl's message for a deleted object.
fn deleted_message(object: &DisplayObject, args: &DeleteArgs, grace: Option<i64>) -> String {
    if args.output.as_deref() == Some("name") {
        return object.path() + "\n";
    }
    let action = if grace == Some(0) { "force deleted" } else { "deleted" };
    let namespace_suffix = if object.resource.is_namespaced() {
        format!(" from {} namespace", str_at(&object.value, "/metadata/namespace"))
    } else {
        String::new()
    };
    format!(
        "{} {:?} {action}{namespace_suffix}{}\n",
        object.resource.prefix(),
        str_at(&object.value, "/metadata/name"),
        args.dry_run.suffix()
    )
}

/// Waits until the object with this UID is gone. A new object with the same name does not delay it.
async fn wait_for_deletion(
    session: &Session,
    target: &DisplayObject,
    uid: &str,
    deadline: Instant,
) -> Result<(), Failure> {
    let filter = Filter { namespace: str_at(&target.value, "/metadata/namespace").to_owned(), ..Filter::default() };
    let mut watch = Watch::new(session, target.resource, &filter, str_at(&target.value, "/metadata/name"));
    let deleted =
        wait_until(&mut watch, deadline, |object| Ok(object.is_none_or(|object| object.metadata().uid != uid))).await?;
    if deleted { Ok(()) } else { Err(wait::timeout_failure(target.resource, str_at(&target.value, "/metadata/name"))) }
}

impl DeleteArgs {
    fn validate(&self, targets: &Targets) -> Result<(), Failure> {
        let has_selector = self.selector.is_some() || self.field_selector.is_some();
        if self.output.as_deref().is_some_and(|output| output != "name" && !output.is_empty()) {
            return Err(Failure::local(format!(
                "unexpected -o output mode: {}. We only support '-o name'",
                self.output.as_deref().unwrap_or_default()
            )));
        }
        if self.all && has_selector {
            let flag = if self.selector.is_some() { "--selector" } else { "--field-selector" };
            return Err(Failure::local(format!("cannot set --all and {flag} at the same time")));
        }
        if !self.files.filename.is_empty() {
            return Ok(());
        }
        if targets.is_empty() {
            return Err(if has_selector || self.all {
                Failure::local("at least one resource must be specified to use a selector")
            } else {
                targets::no_resources_failure()
            });
        }
        if !targets.named.is_empty() && (has_selector || self.all) {
            return Err(Failure::local("name cannot be provided when a selector is specified"));
        }
        if !targets.types.is_empty() && !has_selector && !self.all {
            return Err(Failure::local("resource(s) were provided, but no name was specified"));
        }
        if !targets.named.is_empty() && self.all_namespaces {
            return Err(Failure::local("a resource cannot be retrieved by name across all namespaces"));
        }
        Ok(())
    }

    /// Returns the grace period in seconds, or `None` to use the pod's own.
    fn grace_period_seconds(&self) -> Result<Option<i64>, Failure> {
        if self.now && self.grace_period != -1 {
            return Err(Failure::local("--now and --grace-period cannot be specified together"));
        }
        let period = if self.now { 1 } else { self.grace_period };
        match (period, self.force) {
            (1.., true) => {
                Err(Failure::local("--force and --grace-period greater than 0 cannot be specified together"))
            }
            (_, true) => Ok(Some(0)),
            // As in kubectl, 0 without --force counts as 1, so that a pod is never force-deleted by accident.
            (0, false) => Ok(Some(1)),
            (..0, false) => Ok(None),
            (period, false) => Ok(Some(period)),
        }
    }

    /// Returns the objects to delete. Named objects are not fetched first, because the delete request itself reports a
    /// missing object.
    async fn select(&self, session: &Session, targets: &Targets) -> Result<Selection, Failure> {
        let mut selected = Selection { objects: Vec::new(), failures: Vec::new() };
        if !self.files.filename.is_empty() {
            for document in self.files.documents("delete")? {
                match document.identify(session) {
                    Ok((resource, key)) => selected.objects.push(stub_object(resource, &key.namespace, &key.name)),
                    Err(failure) => selected.failures.push(failure),
                }
            }
            return Ok(selected);
        }
        if targets.types.is_empty() {
            selected.objects =
                targets.named.iter().map(|(resource, name)| stub_object(resource, &session.namespace, name)).collect();
            return Ok(selected);
        }
        let filter = Filter {
            namespace: if self.all_namespaces { String::new() } else { session.namespace.clone() },
            labels: self.selector.clone().unwrap_or_default(),
            fields: self.field_selector.clone().unwrap_or_default(),
            chunk_size: DEFAULT_CHUNK_SIZE,
            ..Filter::default()
        };
        for resource in &targets.types {
            let objects = session.list(resource.must_be_stored()?, &filter).await?;
            // Skip derived EndpointSlices: they disappear with the Endpoints that they are rendered from.
            selected.objects.extend(objects.into_iter().filter(|object| !is_derived_slice(object)));
        }
        Ok(selected)
    }
}

fn is_derived_slice(object: &DisplayObject) -> bool {
    object.resource.rendered_from().is_some()
        && manifest::record_of_slice(str_at(&object.value, "/metadata/name")).is_some()
}

/// Builds a stub object that has only a name and namespace.
fn stub_object(resource: &'static crate::client::kinds::Resource, namespace: &str, name: &str) -> DisplayObject {
    DisplayObject { resource, value: serde_json::json!({"metadata": {"name": name, "namespace": namespace}}) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::kinds::{NODES, SERVICES};
    use clap::Parser;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: DeleteArgs,
    }

    fn parse(flags: &[&str]) -> DeleteArgs {
        TestCli::parse_from(["delete"].iter().chain(flags)).args
    }

    #[test]
    fn messages_match_kubectl() {
        let web = stub_object(&SERVICES, "default", "web");
        let message_for = |object: &DisplayObject, flags: &[&str]| {
            let args = parse(flags);
            deleted_message(object, &args, args.grace_period_seconds().unwrap())
        };
        assert_eq!(message_for(&web, &[]), "service \"web\" deleted from default namespace\n");
        assert_eq!(
            message_for(&web, &["--dry-run=server"]),
            "service \"web\" deleted from default namespace (server dry run)\n"
        );
        assert_eq!(message_for(&web, &["--dry-run"]), "service \"web\" deleted from default namespace (dry run)\n");
        assert_eq!(message_for(&web, &["--force"]), "service \"web\" force deleted from default namespace\n");
        assert_eq!(message_for(&web, &["-o", "name"]), "service/web\n");
        assert_eq!(message_for(&stub_object(&NODES, "", "n1"), &[]), "node \"n1\" deleted\n");
    }

    #[test]
    fn resolves_grace_period_and_rejects_conflicting_flags() {
        for (flags, expected) in [
            (&[] as &[&str], Ok(None)),
            (&["--now"], Ok(Some(1))),
            (&["--grace-period=0"], Ok(Some(1))),
            (&["--grace-period=0", "--force"], Ok(Some(0))),
            (&["--grace-period", "-1"], Ok(None)),
            (&["--grace-period=9"], Ok(Some(9))),
            (&["--grace-period=9", "--force"], Err(())),
            (&["--now", "--grace-period=9"], Err(())),
        ] {
            assert_eq!(parse(flags).grace_period_seconds().map_err(drop), expected, "{flags:?}");
        }
        for (flags, expected_error) in [
            (&["svc"] as &[&str], "no name was specified"),
            (&[], "You must provide one or more resources"),
            (&["--all"], "at least one resource must be specified"),
            (&["svc", "web", "-l", "a=b"], "name cannot be provided"),
            (&["svc", "--all", "-l", "a=b"], "cannot set --all and --selector"),
            (&["svc", "web", "-o", "json"], "We only support '-o name'"),
        ] {
            let args = parse(flags);
            let targets = Targets::parse(&args.targets).unwrap();
            assert!(args.validate(&targets).unwrap_err().text().contains(expected_error), "{flags:?}");
        }
        assert!(parse(&["svc", "x"]).wait && !parse(&["svc", "x", "--wait=false"]).wait);
    }
}
