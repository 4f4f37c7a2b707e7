//! The `label` and `annotate` commands. They edit individual keys with optimistic concurrency, so concurrent changes
//! are not lost.

use super::{DryRun, print_result, print_warnings};
use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter};
use crate::client::files::Files;
use crate::client::output::{DisplayObject, Format, print, str_at};
use crate::client::scope::BulkSelection;
use crate::client::targets::{self, Targets};
use crate::console::escape_line;
use crate::options::GlobalOptions;
use clap::Args;
use fairlead_proto::manifest;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Input, Object, UpdateRequest, WriteOptions, input};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of attempts to update an object when concurrent writes conflict.
const MAX_ATTEMPTS: u32 = 8;

/// Flags of `label` and `annotate`.
#[derive(Args, Debug)]
pub struct LabelArgs {
    /// Objects as KIND NAME… or KIND/NAME…, followed by KEY=VALUE to set a key or KEY- to remove one
    #[arg(value_name = "KIND NAME KEY=VALUE")]
    arguments: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// Allow replacing the value of an existing key
    #[arg(long)]
    overwrite: bool,
    /// Print the current keys and values instead of changing them
    #[arg(long)]
    list: bool,
    /// Select all objects of the given kinds in the namespace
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
    /// Update the object only if this is its current resourceVersion
    #[arg(long, value_name = "REVISION")]
    resource_version: Option<u64>,
    /// Validate without saving; --dry-run alone means client
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
    /// Print the resulting object in this format: json, yaml, name, jsonpath=TEMPLATE or custom-columns=SPEC
    #[arg(short, long)]
    output: Option<String>,
}

/// The metadata map that a command edits: [`LABELS`] or [`ANNOTATIONS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetadataMap {
    singular: &'static str,
}

/// Selects `metadata.labels`.
pub const LABELS: MetadataMap = MetadataMap { singular: "label" };
/// Selects `metadata.annotations`.
pub const ANNOTATIONS: MetadataMap = MetadataMap { singular: "annotation" };

/// The keys to set in and remove from a [`MetadataMap`].
#[derive(Debug, Default, PartialEq, Eq)]
struct Edit {
    set: BTreeMap<String, String>,
    remove: BTreeSet<String>,
}

/// Runs `label` or `annotate`, depending on `map`.
///
/// # Errors
/// Fails if the arguments are invalid. Otherwise returns the failures of all objects that could not be updated.
pub async fn run(global: &GlobalOptions, args: &LabelArgs, map: MetadataMap) -> Result<(), Failure> {
    let (names, edit) = parse_arguments(&args.arguments, map)?;
    let targets = Targets::parse(&names)?;
    if targets.is_empty() && args.files.filename.is_empty() {
        return Err(if names.is_empty() {
            Failure::local("one or more resources must be specified as <resource> <name> or <resource>/<name>")
        } else {
            targets::no_resources_failure()
        });
    }
    if edit == Edit::default() && !args.list {
        return Err(Failure::local(format!("at least one {} update is required", map.singular)));
    }
    let has_selector = args.all || args.selector.is_some() || args.field_selector.is_some();
    if !targets.types.is_empty() && !has_selector {
        // For example `label svc a=b`: a kind needs a name, a selector or --all.
        return Err(Failure::local("resource(s) were provided, but no name was specified"));
    }
    if !targets.types.is_empty() && !args.list {
        let (labels, fields) = (args.selector.as_deref(), args.field_selector.as_deref());
        BulkSelection { labels, fields, all: args.all, all_namespaces: args.all_namespaces }.validate(global)?;
    }
    for resource in targets.named.iter().map(|(resource, _)| resource).chain(&targets.types) {
        resource.must_be_stored()?;
    }
    let session = global.session()?;
    let filter = Filter {
        namespace: if args.all_namespaces { String::new() } else { session.namespace.clone() },
        labels: args.selector.clone().unwrap_or_default(),
        fields: args.field_selector.clone().unwrap_or_default(),
        chunk_size: DEFAULT_CHUNK_SIZE,
        ..Filter::default()
    };
    let selected = if args.files.filename.is_empty() {
        session.select(&targets, &filter).await?
    } else {
        session.select_files(&args.files, map.singular).await?
    };
    let mut failures = selected.failures;
    for object in selected.objects {
        if let Err(failure) = edit_object(&session, args, map, &edit, &object).await {
            failures.push(failure);
        }
    }
    Failure::combine(failures)
}

async fn edit_object(
    session: &Session,
    args: &LabelArgs,
    map: MetadataMap,
    edit: &Edit,
    target: &DisplayObject,
) -> Result<(), Failure> {
    let key = Key::new(
        target.resource.kind,
        str_at(&target.value, "/metadata/namespace"),
        str_at(&target.value, "/metadata/name"),
    );
    let format = Format::parse(args.output.as_deref())?;
    for attempt in 1.. {
        let mut object = session.get_object(&key).await?;
        if args.list {
            let lines: String = map
                .entries(&object)
                .iter()
                .map(|(key, value)| format!("{}\n", escape_line(&format!("{key}={value}"))))
                .collect();
            return print(&lines);
        }
        let outcome = map.apply_edit(&mut object, edit, args.overwrite)?;
        if let (Some(expected), Some(metadata)) = (args.resource_version, object.metadata_mut()) {
            metadata.revision = expected;
        }
        let changed = outcome != format!("not {}", map.past_tense());
        let print_outcome = |object: &Object| {
            let target = DisplayObject { resource: target.resource, value: manifest::render(object) };
            print_result(target, &format!("{outcome}{}", args.dry_run.suffix()), &format)
        };
        if args.dry_run == DryRun::Client || !changed {
            return print_outcome(&object);
        }
        let options = WriteOptions { dry_run: args.dry_run == DryRun::Server, ..WriteOptions::default() };
        let request =
            UpdateRequest { input: Some(Input { form: Some(input::Form::Object(object)) }), options: Some(options) };
        match session.servers.update(request).await {
            Ok(response) => {
                print_warnings(&response.warnings);
                return print_outcome(&response.object.unwrap_or_default());
            }
            // A concurrent write won. Read the object again and retry, unless --resource-version pins the revision.
            Err(failure) if failure.is_conflict() && attempt < MAX_ATTEMPTS && args.resource_version.is_none() => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

impl MetadataMap {
    fn past_tense(self) -> &'static str {
        if self == LABELS { "labeled" } else { "annotated" }
    }

    fn entries(self, object: &Object) -> BTreeMap<String, String> {
        let metadata = object.metadata();
        if self == LABELS { metadata.labels.clone() } else { metadata.annotations.clone() }
    }

    /// Applies `edit` to the object's map. Returns kubectl's term for the outcome, such as `labeled` or `not labeled`.
    fn apply_edit(self, object: &mut Object, edit: &Edit, overwrite: bool) -> Result<String, Failure> {
        let old = self.entries(object);
        if !overwrite {
            let conflicts: Vec<String> = edit
                .set
                .iter()
                .filter_map(|(key, value)| {
                    old.get(key)
                        .filter(|existing| *existing != value)
                        .map(|existing| format!("'{key}' already has a value ({existing})"))
                })
                .collect();
            if !conflicts.is_empty() && self == LABELS {
                return Err(Failure::local(format!("{}, and --overwrite is false", conflicts.join("; "))));
            }
            if !conflicts.is_empty() {
                return Err(Failure::local(format!(
                    "--overwrite is false but found the following declared annotation(s): {}",
                    conflicts.join("; ")
                )));
            }
        }
        let mut new = old.clone();
        new.extend(edit.set.clone());
        for key in &edit.remove {
            if new.remove(key).is_none() && self == LABELS {
                print(&format!("label {key:?} not found.\n"))?;
            }
        }
        let outcome = match (self == LABELS, new == old) {
            (false, _) => "annotated",
            (true, true) => "not labeled",
            (true, false) if edit.set.is_empty() => "unlabeled",
            (true, false) => "labeled",
        };
        if let Some(metadata) = object.metadata_mut() {
            if self == LABELS { metadata.labels = new } else { metadata.annotations = new }
        }
        Ok(outcome.to_owned())
    }
}

/// Splits the arguments into object names and edits. The edits start at the first `KEY=VALUE` or `KEY-`.
fn parse_arguments(arguments: &[String], map: MetadataMap) -> Result<(Vec<String>, Edit), Failure> {
    let is_edit = |argument: &&String| argument.contains('=') || (argument.ends_with('-') && argument.len() > 1);
    let names: Vec<String> = arguments.iter().take_while(|argument| !is_edit(argument)).cloned().collect();
    let mut edit = Edit::default();
    for argument in &arguments[names.len()..] {
        if let Some((key, value)) = argument.split_once('=') {
            if key.is_empty() {
                return Err(Failure::local(format!("invalid {} spec: {argument}", map.singular)));
            }
            edit.set.insert(key.to_owned(), value.to_owned());
        } else if let Some(key) = argument.strip_suffix('-') {
            edit.remove.insert(key.to_owned());
        } else {
            return Err(Failure::local(format!("unknown {} spec: {argument}", map.singular)));
        }
    }
    if edit.set.keys().any(|key| edit.remove.contains(key)) {
        let article = if map == LABELS { "a" } else { "an" };
        return Err(Failure::local(format!(
            "can not both modify and remove {article} {} in the same command",
            map.singular
        )));
    }
    Ok((names, edit))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{ObjectMeta, Service};

    fn run_edit(
        map: MetadataMap,
        arguments: &[&str],
        overwrite: bool,
    ) -> Result<(String, BTreeMap<String, String>), Failure> {
        let existing: BTreeMap<_, _> = [("app".to_owned(), "web".to_owned())].into();
        let metadata =
            ObjectMeta { name: "web".into(), labels: existing.clone(), annotations: existing, ..ObjectMeta::default() };
        let mut object = Object::from(Service { metadata: Some(metadata), ..Service::default() });
        let arguments: Vec<String> = arguments.iter().map(|&argument| argument.to_owned()).collect();
        let (_, edit) = parse_arguments(&arguments, map)?;
        let outcome = map.apply_edit(&mut object, &edit, overwrite)?;
        Ok((outcome, map.entries(&object)))
    }

    #[test]
    fn outcomes_match_kubectl() {
        let outcome = |map, arguments: &[&str]| run_edit(map, arguments, false).unwrap().0;
        assert_eq!(outcome(LABELS, &["svc", "web", "x=y"]), "labeled");
        assert_eq!(outcome(LABELS, &["svc", "web", "app=web"]), "not labeled");
        assert_eq!(outcome(LABELS, &["svc/web", "app-"]), "unlabeled");
        assert_eq!(outcome(LABELS, &["svc/web", "nope-"]), "not labeled");
        assert_eq!(outcome(ANNOTATIONS, &["svc/web", "app-"]), "annotated");
        let (_, map) = run_edit(LABELS, &["svc/web", "x=y=z", "app-", "e="], false).unwrap();
        assert_eq!(map, [("e".to_owned(), String::new()), ("x".to_owned(), "y=z".to_owned())].into());
        assert_eq!(run_edit(LABELS, &["svc/web", "app=other"], true).unwrap().1["app"], "other");
    }

    #[test]
    fn errors_match_kubectl() {
        let error_text = |map, arguments: &[&str]| run_edit(map, arguments, false).unwrap_err().text();
        assert_eq!(
            error_text(LABELS, &["svc", "web", "app=other"]),
            "error: 'app' already has a value (web), and --overwrite is false"
        );
        assert_eq!(
            error_text(ANNOTATIONS, &["svc", "web", "app=other"]),
            "error: --overwrite is false but found the following declared annotation(s): 'app' already has a value (web)"
        );
        assert_eq!(
            error_text(LABELS, &["svc", "web", "b=c", "b-"]),
            "error: can not both modify and remove a label in the same command"
        );
        assert_eq!(
            error_text(ANNOTATIONS, &["svc", "web", "b=c", "b-"]),
            "error: can not both modify and remove an annotation in the same command"
        );
        assert!(error_text(LABELS, &["svc", "web", "a=b", "oops"]).contains("unknown label spec: oops"));
        assert!(error_text(LABELS, &["svc", "web", "=b"]).contains("invalid label spec"));
    }
}
