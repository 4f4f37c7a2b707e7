//! The `edit` command: opens objects in an editor, one after another, and writes the fields that the user changed.
//!
//! Invariant: an edit that could not be saved stays in a file that the error names.

use super::manifests::WriteArgs;
use super::modify::{self, Modified, ObjectArgs};
use super::{Validate, print_result};
use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::output::{Format, to_json_string, to_yaml_string};
use crate::options::GlobalOptions;
use clap::Args;
use fairlead_proto::manifest;
use fairlead_proto::model::Key;
use serde_json::{Map, Value};
use std::path::Path;
use tokio::process::Command;

/// Maximum number of times that the editor opens for one object, in case it is a script that never fixes the error.
const MAX_ROUNDS: u32 = 10;
const HEADER: &str = "# Save and quit to write your changes. An unchanged or empty file cancels the edit.\n";

/// Flags of `edit`.
#[derive(Args, Debug)]
pub struct EditArgs {
    #[command(flatten)]
    objects: ObjectArgs,
    /// Format in which to edit
    #[arg(short, long, default_value = "yaml", value_parser = ["yaml", "json"])]
    output: String,
    /// How to treat fields that are not in the Kubernetes schema
    #[arg(long, value_enum, default_value = "strict", num_args = 0..=1, require_equals = true, default_missing_value = "strict", value_name = "MODE")]
    validate: Validate,
}

/// Runs `edit`.
///
/// # Errors
/// Fails at the first object that cannot be read, edited or saved.
pub async fn run(global: &GlobalOptions, args: &EditArgs) -> Result<(), Failure> {
    let session = global.session()?;
    for key in args.objects.keys(&session, "edit")? {
        let original = modify::read(&session, &key).await?;
        // Only the owner can read the file, which may hold a Secret.
        let suffix = format!(".{}", args.output);
        let file = tempfile::Builder::new().prefix("fairlead-edit-").suffix(&suffix).tempfile();
        let file = file.map_err(|error| Failure::local(format!("failed to create a file to edit: {error}")))?;
        let path = file.into_temp_path();
        let mut edit = Edit { session: &session, args, key: &key, original, path: &path, has_changes: false };
        match edit.run().await {
            Ok(Some(modified)) => {
                let action = if modified.changed { "edited" } else { "edited (no change)" };
                print_result(modified.object, action, &Format::Table { wide: false })?;
            }
            Ok(None) => eprintln!("Edit cancelled, no changes made."),
            Err(failure) if edit.has_changes => {
                let kept = path.keep().map(|path| format!("Your changes are in {}", path.display()));
                return Err(Failure::Multiple(vec![failure, kept.map_or(Failure::Silent, Failure::Plain)]));
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

/// The editing of one object.
struct Edit<'a> {
    session: &'a Session,
    args: &'a EditArgs,
    key: &'a Key,
    original: Value,
    path: &'a Path,
    /// Whether the file holds work of the user.
    has_changes: bool,
}

impl Edit<'_> {
    /// Opens the editor until the object is saved or the user gives up. Returns `None` if the edit is cancelled.
    async fn run(&mut self) -> Result<Option<Modified>, Failure> {
        let is_json = self.args.output == "json";
        let mut body = if is_json { to_json_string(&self.original)? } else { to_yaml_string(&self.original)? };
        let mut rejection: Option<Failure> = None;
        for _ in 0..MAX_ROUNDS {
            let mut header = if is_json { String::new() } else { HEADER.to_owned() };
            header.extend(rejection.iter().map(to_comment));
            std::fs::write(self.path, header + &body)
                .map_err(|error| Failure::local(format!("failed to write {}: {error}", self.path.display())))?;
            let launched = launch_editor(self.path).await;
            let saved = modify::read_text(self.path);
            self.has_changes |= saved.as_ref().map_or(true, |saved| without_header(saved) != body);
            launched?;
            let saved = saved?;
            let saved = without_header(&saved);
            if saved.trim().is_empty() {
                return Ok(None);
            }
            if saved == body {
                break;
            }
            body = saved.to_owned();
            match self.save(&body).await {
                Err(failure) if can_be_corrected(&failure) => rejection = Some(failure),
                result => return result,
            }
        }
        rejection.map_or(Ok(None), Err)
    }

    async fn save(&self, text: &str) -> Result<Option<Modified>, Failure> {
        let documents =
            manifest::documents(text).map_err(|error| Failure::local(format!("error parsing the file: {error}")))?;
        let [edited] = documents.as_slice() else {
            return Err(Failure::local("the file must contain exactly one object"));
        };
        if *edited == self.original {
            return Ok(None);
        }
        let (original, edited) = (without_version(&self.original), without_version(edited));
        let onto_live = |live: &Value| -> Result<Value, Failure> {
            let conflict = |field: String| {
                Failure::Plain(format!("error: {field} was changed by another client during the edit; edit it again"))
            };
            if live.pointer("/metadata/uid") != original.pointer("/metadata/uid") {
                return Err(conflict("metadata.uid".to_owned()));
            }
            let merged = rebase(Some(&original), Some(&edited), Some(&without_version(live)));
            merged.map(Option::unwrap_or_default).map_err(conflict)
        };
        let write = WriteArgs { validate: self.args.validate, ..WriteArgs::default() };
        self.args.objects.modify(self.session, self.key, &write, onto_live).await.map(Some)
    }
}

/// Runs the user's editor. As with kubectl and git, the variable is a shell command, so it may contain arguments.
async fn launch_editor(path: &Path) -> Result<(), Failure> {
    let mut configured = ["KUBE_EDITOR", "EDITOR"].into_iter().filter_map(|name| std::env::var(name).ok());
    let editor = configured.find(|editor| !editor.trim().is_empty()).unwrap_or_else(|| "vi".to_owned());
    let status = Command::new("/bin/sh").arg("-c").arg(format!("{editor} \"$1\"")).arg("sh").arg(path).status().await;
    let problem = match status {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    Err(Failure::local(format!("the editor {editor:?} failed ({problem}); KUBE_EDITOR or EDITOR selects another")))
}

/// Returns true if the failure is about the file's contents.
fn can_be_corrected(failure: &Failure) -> bool {
    match failure {
        Failure::Server(problem) => matches!(problem.reason.as_str(), "Invalid" | "BadRequest"),
        other => matches!(other, Failure::Local(_)),
    }
}

fn to_comment(failure: &Failure) -> String {
    failure.text().lines().flat_map(|line| ["# ", line, "\n"]).collect()
}

/// Removes the leading comment lines. Later ones may be part of a block scalar, such as a script in a ConfigMap.
fn without_header(mut text: &str) -> &str {
    while text.starts_with('#') {
        text = text.split_once('\n').map_or("", |(_, rest)| rest);
    }
    text
}

/// Removes the fields that every write changes, so that they never count as a conflict.
fn without_version(manifest: &Value) -> Value {
    let mut manifest = manifest.clone();
    if let Some(metadata) = manifest.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|field, _| field != "resourceVersion" && field != "generation");
    }
    manifest
}

/// Repeats the changes from `original` to `edited` on `live`. Lists count as single values.
///
/// # Errors
/// Returns the path of a field that both sides changed to different values.
fn rebase(original: Option<&Value>, edited: Option<&Value>, live: Option<&Value>) -> Result<Option<Value>, String> {
    if edited == original || edited == live {
        return Ok(live.cloned());
    }
    if live == original {
        return Ok(edited.cloned());
    }
    let (Some(Value::Object(edited)), Some(Value::Object(live))) = (edited, live) else { return Err(String::new()) };
    let mut merged = Map::new();
    for field in live.keys().chain(edited.keys().filter(|field| !live.contains_key(*field))) {
        let value = rebase(original.and_then(|original| original.get(field)), edited.get(field), live.get(field))
            .map_err(|path| if path.is_empty() { field.clone() } else { format!("{field}.{path}") })?;
        merged.extend(value.map(|value| (field.clone(), value)));
    }
    Ok(Some(Value::Object(merged)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn rebase_keeps_both_sides_and_names_conflicts() {
        let original = json!({"labels": {"a": "1", "b": "1"}, "spec": {"ports": [80]}});
        let onto = |edited: Value, live: Value| rebase(Some(&original), Some(&edited), Some(&live));
        assert_eq!(
            onto(
                json!({"labels": {"a": "2"}, "spec": {"ports": [80]}, "new": {"x": 1}}),
                json!({"labels": {"a": "1", "b": "1", "c": "1"}, "spec": {"ports": [81]}, "new": {"y": 1}})
            ),
            Ok(Some(json!({"labels": {"a": "2", "c": "1"}, "spec": {"ports": [81]}, "new": {"x": 1, "y": 1}})))
        );
        assert_eq!(onto(json!({"spec": {"ports": [1]}}), json!({"spec": {"ports": [2]}})), Err("spec.ports".into()));
        assert_eq!(onto(json!({"labels": {}}), json!({"labels": {"a": "3"}})), Err("labels.a".into()));
    }

    #[test]
    fn removes_only_leading_comments() {
        assert_eq!(without_header("# a\n#\nscript: |\n  # b\n# c\n"), "script: |\n  # b\n# c\n");
        assert_eq!(without_header("# a"), "");
    }
}
