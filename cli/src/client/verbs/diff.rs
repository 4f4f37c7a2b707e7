//! The `diff` command: shows what applying manifests would change. Revisions are compared by [`history`].
//!
//! Invariant: the values of Secrets are never printed.

use super::manifests::{ManifestWriter, WriteArgs, WriteMode};
use super::prune::PruneArgs;
use super::{DryRun, history};
use crate::client::Session;
use crate::client::changes::mask_secret_pair;
use crate::client::failure::Failure;
use crate::client::files::{Document, Files};
use crate::client::output::{print, to_yaml_string};
use crate::client::progress::Progress;
use crate::client::unserved::SkipArgs;
use crate::options::GlobalOptions;
use clap::Args;
use fairlead_proto::manifest;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, Object};
use serde_json::Value;
use similar::TextDiff;
use std::collections::BTreeSet;
use std::time::Duration;

/// Metadata that changes with every write, or that a dry run makes up.
const HIDDEN_METADATA: [&str; 5] = ["creationTimestamp", "generation", "managedFields", "resourceVersion", "uid"];
/// Maximum number of attempts to compare an object that others keep changing.
const MAX_ATTEMPTS: u32 = 4;
/// How long to search for the shortest diff of one object. After that, the diff is correct but longer.
const DIFF_TIMEOUT: Duration = Duration::from_secs(2);

/// Flags of `diff`.
#[derive(Args, Debug)]
#[group(skip)]
#[command(
    override_usage = "fairlead diff [OPTIONS] -f <FILE>\n       fairlead diff [OPTIONS] --revision <A[..B]> <KIND NAME>...",
    mut_arg("object", |arg| arg.conflicts_with("filename")),
    mut_arg("revision", |arg| arg.conflicts_with_all(["filename", "selector", "prune"]))
)]
pub struct DiffArgs {
    #[command(flatten)]
    revisions: Option<history::DiffArgs>,
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    skip: SkipArgs,
    #[command(flatten)]
    prune: PruneArgs,
}

/// Runs `diff`.
///
/// # Errors
/// Returns [`Failure::Silent`] (exit code 1) if there are differences, and [`Failure::NotRun`] (exit code 2) if anything
/// could not be compared.
pub async fn run(global: &GlobalOptions, args: &DiffArgs) -> Result<(), Failure> {
    if let Some(revisions) = &args.revisions {
        return history::diff(global, revisions).await;
    }
    match compare_files(global, args).await {
        Ok(false) => Ok(()),
        Ok(true) | Err(Failure::Silent) => Err(Failure::Silent),
        Err(failure) => Err(Failure::NotRun(Box::new(failure))),
    }
}

/// Prints the differences, and returns whether there are any.
async fn compare_files(global: &GlobalOptions, args: &DiffArgs) -> Result<bool, Failure> {
    let documents = args.files.documents("diff")?;
    let session = global.session()?;
    let (documents, scope) = args.prune.select(&session, documents, "diff")?;
    let progress = Progress::start("comparing");
    let (mut differs, mut failures, mut new_namespaces) = (false, Vec::new(), BTreeSet::new());
    for (index, document) in documents.iter().enumerate() {
        progress.set(format!("comparing object {} of {}", index + 1, documents.len()));
        match preview(&session, document, &new_namespaces).await {
            Ok(change) => {
                if change.key.kind == Kind::Namespace && change.live.is_none() {
                    new_namespaces.insert(change.key.name.clone());
                }
                differs |= change.print()?;
            }
            Err(failure @ Failure::Connection(_)) => return Err(failure),
            Err(failure) => failures.push(failure),
        }
    }
    if let Some(scope) = scope.filter(|_| !failures.iter().any(|failure| args.skip.is_fatal(failure))) {
        for object in scope.obsolete_objects(&session).await? {
            differs |= Change { key: object.key(), live: Some(manifest::render(&object)), merged: None }.print()?;
        }
    }
    args.skip.combine(failures).map(|()| differs)
}

/// Applies a document as a dry run. `new_namespaces` are those that earlier documents would create.
async fn preview(session: &Session, document: &Document, new_namespaces: &BTreeSet<String>) -> Result<Change, Failure> {
    let (_, key) = document.identify(session)?;
    let args = WriteArgs { dry_run: DryRun::Server, ..WriteArgs::default() };
    let writer = ManifestWriter { session, mode: WriteMode::Apply, args: &args, subresource: None };
    let (mut live, mut attempt) = (find(session, &key).await?, 1);
    loop {
        let merged = match writer.send(&document.value).await {
            Ok(response) => manifest::render(&response.object.unwrap_or_default()),
            // The server has validated the manifest, but cannot place it in a namespace that does not exist yet.
            Err(failure) if failure.is_not_found() && new_namespaces.contains(&key.namespace) => document.value.clone(),
            Err(failure) => return Err(failure.with_source("comparing", &document.source)),
        };
        // A concurrent write between the read and the dry run would show up as a difference.
        let latest = find(session, &key).await?;
        if latest == live || attempt == MAX_ATTEMPTS {
            return Ok(Change { key, live: latest.as_ref().map(manifest::render), merged: Some(merged) });
        }
        (live, attempt) = (latest, attempt + 1);
    }
}

async fn find(session: &Session, key: &Key) -> Result<Option<Object>, Failure> {
    // A manifest with `generateName` always creates an object.
    if key.name.is_empty() {
        return Ok(None);
    }
    match session.get_object(key).await {
        Err(failure) if failure.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

/// An object before and after an apply. `None` means that it does not exist.
struct Change {
    key: Key,
    live: Option<Value>,
    merged: Option<Value>,
}

impl Change {
    /// Prints the differences, and returns whether there are any.
    fn print(self) -> Result<bool, Failure> {
        let text = self.unified_diff()?;
        print(&text).map(|()| !text.is_empty())
    }

    fn unified_diff(self) -> Result<String, Failure> {
        let (mut live, mut merged) = (self.live.unwrap_or_default(), self.merged.unwrap_or_default());
        mask_secret_pair(&mut live, &mut merged);
        let (old, new) = (to_comparable_yaml(live)?, to_comparable_yaml(merged)?);
        if old == new {
            return Ok(String::new());
        }
        let name = format!("{}/{}", self.key.kind.qualified(self.key.kind.info().singular), self.key.path());
        let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old.as_str(), new.as_str());
        let text = diff.unified_diff().header(&format!("live/{name}"), &format!("merged/{name}")).to_string();
        Ok(text)
    }
}

fn to_comparable_yaml(mut value: Value) -> Result<String, Failure> {
    if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|field, _| !HIDDEN_METADATA.contains(&field.as_str()));
    }
    if value.is_null() { Ok(String::new()) } else { to_yaml_string(&value) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn masks_secret_values_but_shows_which_changed() {
        let secret = |data: Value| {
            let metadata = json!({"name": "shown", "annotations": {"copy": "hidden-0"}});
            Some(json!({"kind": "Secret", "metadata": metadata, "data": data, "stringData": {"s": "hidden-1"}}))
        };
        let live = secret(json!({"changed": "hidden-2", "removed": "hidden-3", "same": "hidden-4"}));
        let merged = secret(json!({"added": "hidden-5", "changed": "hidden-6", "same": "hidden-4"}));
        let diff =
            |live, merged| Change { key: Key::new(Kind::Secret, "a", "b"), live, merged }.unified_diff().unwrap();
        let text = diff(live.clone(), merged.clone());
        let changed: Vec<String> = text
            .lines()
            .filter(|line| line.starts_with(['-', '+']))
            .map(|line| line.replace(['"', '\''], ""))
            .collect();
        assert_eq!(
            changed,
            [
                "--- live/secret/a/b",
                "+++ merged/secret/a/b",
                "-  changed: *** (before)",
                "-  removed: ***",
                "+  added: ***",
                "+  changed: *** (after)"
            ]
        );
        for text in [diff(None, merged), diff(live.clone(), None)] {
            assert!(text.contains("shown") && !text.contains("hidden"), "{text}");
        }
        assert_eq!(diff(live.clone(), live), "");
    }
}
