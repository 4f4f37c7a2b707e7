//! Flags and write logic shared by the commands that send manifests: `apply`, `create`, `replace` and `expose`.

use super::{DryRun, Subresource, Validate, print_result, print_warnings, print_write_warnings, write_order};
use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::files::Document;
use crate::client::kinds::Resource;
use crate::client::output::{DisplayObject, Format, str_at};
use crate::client::progress::Progress;
use crate::client::unserved::SkipArgs;
use clap::Args;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{
    ApplyRequest, CreateRequest, Input, Object, ObjectResponse, Problem, UpdateRequest, WriteEffect, WriteOptions,
    input,
};
use fairlead_proto::{convert, manifest};
use futures::{StreamExt as _, stream};
use serde_json::Value;
use std::future::ready;
use std::sync::atomic::{AtomicBool, Ordering};

/// An eighth of what a server allows one identity, so that several commands can run at once.
const MAX_WRITES_IN_FLIGHT: usize = 32;

/// Flags of the commands that write manifests.
#[derive(Args, Clone, Debug, Default)]
pub struct WriteArgs {
    /// Validate without saving; --dry-run alone means client
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client", value_name = "MODE")]
    pub dry_run: DryRun,
    /// How to treat fields that are not in the Kubernetes schema
    #[arg(long, value_enum, default_value = "strict", num_args = 0..=1, require_equals = true, default_missing_value = "strict", value_name = "MODE")]
    pub validate: Validate,
    /// Print the resulting object in this format: json, yaml, name, jsonpath=TEMPLATE or custom-columns=SPEC
    #[arg(short, long)]
    pub output: Option<String>,
}

/// The kind of write request that is sent for a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// Updates the object with a three-way merge, or creates it.
    Apply,
    /// Creates the object, which must not exist.
    Create,
    /// Replaces the object, which must exist.
    Replace,
}

/// Writes manifests to the servers and prints the result of each.
pub struct ManifestWriter<'a> {
    /// The servers and the default namespace.
    pub session: &'a Session,
    /// The kind of write request to send.
    pub mode: WriteMode,
    /// The dry-run, validation and output flags.
    pub args: &'a WriteArgs,
    /// If set, only this subresource is written.
    pub subresource: Option<Subresource>,
}

/// The outcome of writing several manifests.
#[derive(Default)]
#[must_use]
pub struct WriteReport {
    /// The highest resulting revision, if anything was written.
    pub revision: Option<u64>,
    /// The objects that were written.
    pub keys: Vec<Key>,
    /// One failure for each manifest that was not written.
    pub failures: Vec<Failure>,
    /// The first failure to print a result. It does not stop the writes, so `| head` cannot leave half of them undone.
    output_failure: Option<Failure>,
}

/// The outcome of writing one manifest.
struct Written {
    object: DisplayObject,
    action: &'static str,
    warnings: Vec<String>,
    /// See [`print_write_warnings`].
    kind_warning: String,
    /// The revision and the key that the server returned.
    stored: Option<(u64, Key)>,
}

impl WriteReport {
    /// Records the outcome of printing a result.
    pub fn record_output(&mut self, result: Result<(), Failure>) {
        self.output_failure = self.output_failure.take().or(result.err());
    }

    /// Returns the command's result.
    ///
    /// # Errors
    /// Returns all failures that `skip` does not excuse.
    pub fn finish(mut self, skip: SkipArgs) -> Result<(), Failure> {
        self.failures.extend(self.output_failure);
        skip.combine(self.failures)
    }
}

impl ManifestWriter<'_> {
    /// Writes all documents. A rejected document does not stop the others.
    ///
    /// # Errors
    /// Fails if the output format is invalid. The failures of documents are in the report.
    pub async fn write_all(&self, documents: Vec<Document>) -> Result<WriteReport, Failure> {
        let format = Format::parse(self.args.output.as_deref())?;
        let progress = Progress::start(self.verb());
        let mut report = WriteReport::default();
        // After a connection has failed, the remaining documents would fail in the same way.
        let is_connected = AtomicBool::new(true);
        for group in write_order::groups(&documents.iter().map(|document| &document.value).collect::<Vec<_>>()) {
            let mut results = stream::iter(group)
                .take_while(|_| ready(is_connected.load(Ordering::Relaxed)))
                .map(|index| {
                    progress.set(format!("{} object {} of {}", self.verb(), index + 1, documents.len()));
                    self.write_document(&documents[index])
                })
                .buffered(MAX_WRITES_IN_FLIGHT);
            while let Some(result) = results.next().await {
                match result {
                    Ok(written) => {
                        print_write_warnings(&written.warnings, &written.kind_warning);
                        report.revision = report.revision.max(written.stored.as_ref().map(|(revision, _)| *revision));
                        report.keys.extend(written.stored.map(|(_, key)| key));
                        let action = format!("{}{}", written.action, self.args.dry_run.suffix());
                        report.record_output(print_result(written.object, &action, &format));
                    }
                    Err(Failure::Connection(_)) if !is_connected.swap(false, Ordering::Relaxed) => {}
                    Err(failure) => report.failures.push(failure),
                }
            }
        }
        Ok(report)
    }

    fn verb(&self) -> &'static str {
        match self.mode {
            WriteMode::Apply => "applying",
            WriteMode::Create => "creating",
            WriteMode::Replace => "replacing",
        }
    }

    async fn write_document(&self, document: &Document) -> Result<Written, Failure> {
        let (resource, key) = document.identify(self.session)?;
        if self.args.dry_run == DryRun::Client {
            let (object, action) = self.client_dry_run(document, resource, &key).await?;
            return Ok(Written { object, action, warnings: Vec::new(), kind_warning: String::new(), stored: None });
        }
        let describe = |failure| match failure {
            // Several writes can be in flight, so the object does not follow from the output.
            Failure::UnknownOutcome(message) => {
                Failure::UnknownOutcome(format!("{} {:?}: {message}", key.kind.title(), key.name))
            }
            other => other,
        };
        let response = self.send(&document.value).await;
        let response = response.map_err(|failure| describe(failure).with_source(self.verb(), &document.source))?;
        let action = match (self.mode, response.effect()) {
            (WriteMode::Create, _) | (WriteMode::Apply, WriteEffect::Created) => "created",
            (WriteMode::Replace, _) => "replaced",
            (WriteMode::Apply, WriteEffect::Unchanged) => "unchanged",
            (WriteMode::Apply, _) => "configured",
        };
        let object = response.object.unwrap_or_default();
        let stored = Some((response.revision, object.key()));
        let object = DisplayObject { resource, value: manifest::render(&object) };
        Ok(Written { object, action, warnings: response.warnings, kind_warning: response.kind_warning, stored })
    }

    /// Sends one manifest to the servers, without printing anything.
    ///
    /// # Errors
    /// Fails if no server responds or the write is rejected.
    pub async fn send(&self, value: &Value) -> Result<ObjectResponse, Failure> {
        let input = Some(Input { form: Some(input::Form::ManifestJson(value.to_string())) });
        let options = Some(WriteOptions {
            request_id: None,
            dry_run: self.args.dry_run == DryRun::Server,
            field_validation: self.args.validate.to_wire(),
            default_namespace: self.session.namespace.clone(),
            status: self.subresource.is_some(),
        });
        match self.mode {
            WriteMode::Apply => self.session.servers.apply(ApplyRequest { input, options }).await,
            WriteMode::Create => self.session.servers.create(CreateRequest { input, options }).await,
            WriteMode::Replace => self.session.servers.update(UpdateRequest { input, options }).await,
        }
    }

    /// Validates a document locally for `--dry-run=client`. Returns the object and the action that a write would
    /// report. It may read the live object but writes nothing.
    async fn client_dry_run(
        &self,
        document: &Document,
        resource: &'static Resource,
        key: &Key,
    ) -> Result<(DisplayObject, &'static str), Failure> {
        let decoded = manifest::decode(&document.value).map_err(|problems| {
            let causes = problems.iter().map(fairlead_proto::model::Invalid::to_wire).collect();
            let message = problems.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            Failure::Server(Box::new(Problem {
                reason: "Invalid".into(),
                message,
                causes,
                key: Some(key.to_wire()),
                ..Problem::default()
            }))
        })?;
        let unknown: Vec<String> = decoded.unknown.iter().map(|path| format!("unknown field {path:?}")).collect();
        match self.args.validate {
            Validate::Strict if !unknown.is_empty() => {
                return Err(Failure::local(format!(
                    "error validating {:?}: strict decoding error: {}",
                    document.source,
                    unknown.join(", ")
                )));
            }
            Validate::Warn => print_warnings(&unknown),
            _ => {}
        }
        let mut value = manifest::render(&decoded.object);
        if resource.is_namespaced() && str_at(&value, "/metadata/namespace").is_empty() {
            value["metadata"]["namespace"] = key.namespace.clone().into();
        }
        let object = DisplayObject { resource, value };
        match self.mode {
            WriteMode::Create => Ok((object, "created")),
            WriteMode::Replace => self.session.get_object(key).await.map(|_| (object, "replaced")),
            WriteMode::Apply => match self.session.get_object(key).await {
                Ok(live) => {
                    // The server records the manifest as it was sent, unless it has to drop unknown fields.
                    let manifest = if unknown.is_empty() { &document.value } else { &object.value };
                    let is_changed = !is_last_applied(&live, manifest) || has_drifted(&live, &object.value);
                    Ok((object, if is_changed { "configured" } else { "unchanged" }))
                }
                Err(failure) if failure.is_not_found() => Ok((object, "created")),
                Err(failure) => Err(failure),
            },
        }
    }
}

/// Returns whether `manifest` is the one that was last applied to the live object. An apply records any other manifest,
/// which counts as a change even if all fields keep their values.
fn is_last_applied(live: &Object, manifest: &Value) -> bool {
    let without_namespace = |mut value: Value| {
        if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("namespace");
        }
        value
    };
    let last_applied = serde_json::from_str(&live.metadata().last_applied).ok();
    last_applied.map(without_namespace) == Some(without_namespace(manifest.clone()))
}

/// Returns whether a field of the manifest has another value in the live object. The values are compared after
/// defaulting, which for example moves a Secret's `stringData` to `data`.
fn has_drifted(live: &Object, manifest: &Value) -> bool {
    let with_defaults = |value: Value| {
        let mut object = manifest::decode_merged(value).ok()?;
        convert::normalize_update(&mut object, live);
        convert::default_object(&mut object);
        Some(manifest::render(&object))
    };
    let rendered = manifest::render(live);
    with_defaults(manifest::three_way(None, &rendered, manifest)) != with_defaults(rendered)
}
