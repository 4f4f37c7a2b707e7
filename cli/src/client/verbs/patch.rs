//! The `patch` command. It uses the same patch code as the REST API, and writes the result as a conditional update.

use super::manifests::WriteArgs;
use super::modify::ObjectArgs;
use super::{DryRun, Validate, print_result};
use crate::client::failure::Failure;
use crate::client::output::{Format, str_at};
use crate::options::GlobalOptions;
use clap::{Args, ValueEnum};
use fairlead_kube::patch::{self, PatchType};
use fairlead_kube::schema_cursor::SchemaCursor;
use fairlead_kube::{kinds, openapi};
use fairlead_proto::manifest::kind_by_name;
use serde_json::Value;
use std::path::PathBuf;

/// Values of `patch --type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PatchFormat {
    /// The changed fields; lists such as ports merge by their keys
    Strategic,
    /// JSON merge patch (RFC 7396): the changed fields; lists are replaced
    Merge,
    /// JSON patch (RFC 6902): a list of operations
    Json,
}

/// Flags of `patch`.
#[derive(Args, Debug)]
pub struct PatchArgs {
    #[command(flatten)]
    objects: ObjectArgs,
    /// The patch, in JSON or YAML
    #[arg(short, long, required_unless_present = "patch_file", allow_hyphen_values = true)]
    patch: Option<String>,
    /// File that contains the patch
    #[arg(long, value_name = "FILE", conflicts_with = "patch")]
    patch_file: Option<PathBuf>,
    /// Format of the patch
    #[arg(long = "type", value_enum, default_value = "strategic", value_name = "TYPE")]
    format: PatchFormat,
    /// Show the result without saving it; --dry-run alone means client
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client", value_name = "MODE")]
    dry_run: DryRun,
    /// Print the resulting object in this format: json, yaml, name, jsonpath=TEMPLATE or custom-columns=SPEC
    #[arg(short, long)]
    output: Option<String>,
}

/// Runs `patch`.
///
/// # Errors
/// Fails if the arguments are invalid. Otherwise returns the failures of all objects that could not be patched.
pub async fn run(global: &GlobalOptions, args: &PatchArgs) -> Result<(), Failure> {
    let format = Format::parse(args.output.as_deref())?;
    let patch = args.read_patch()?;
    let session = global.session()?;
    // As with kubectl, an unknown field in a patch is dropped with a warning.
    let write = WriteArgs { dry_run: args.dry_run, validate: Validate::Warn, output: None };
    let mut failures = Vec::new();
    for key in args.objects.keys(&session, "patch")? {
        let result = args.objects.modify(&session, &key, &write, |live| apply_patch(args.format, live, &patch)).await;
        let result = result.and_then(|modified| {
            let action = if modified.changed { "patched" } else { "patched (no change)" };
            print_result(modified.object, &format!("{action}{}", args.dry_run.suffix()), &format)
        });
        failures.extend(result.err());
    }
    Failure::combine(failures)
}

impl PatchArgs {
    fn read_patch(&self) -> Result<Value, Failure> {
        let text = match &self.patch_file {
            Some(path) => super::modify::read_text(path)?,
            None => self.patch.clone().unwrap_or_default(),
        };
        let patch: Value = serde_json::from_str(&text)
            .or_else(|_| serde_saphyr::from_str_with_options(&text, serde_saphyr::options! { with_snippet: false }))
            .map_err(|error| Failure::local(format!("unable to parse the patch: {error}")))?;
        match (self.format, &patch) {
            (PatchFormat::Json, Value::Array(_)) | (PatchFormat::Strategic | PatchFormat::Merge, Value::Object(_)) => {
                Ok(patch)
            }
            (PatchFormat::Json, _) => Err(Failure::local("with --type=json, the patch must be a list of operations")),
            _ => Err(Failure::local("the patch must be an object; for a list of operations, pass --type=json")),
        }
    }
}

fn apply_patch(format: PatchFormat, live: &Value, patch: &Value) -> Result<Value, Failure> {
    let (patch_type, kind) = match format {
        PatchFormat::Strategic => {
            (PatchType::Strategic, kinds::of_object(str_at(live, "/apiVersion"), str_at(live, "/kind")))
        }
        PatchFormat::Merge => (PatchType::Merge, None),
        PatchFormat::Json => (PatchType::Json, None),
    };
    let schema =
        kind.and_then(|kind| SchemaCursor::for_definition(openapi::definitions(), openapi::definition_name(kind)));
    patch::apply(patch_type, live, patch, schema).map_err(|error| {
        let name = str_at(live, "/metadata/name");
        let cause = match kind_by_name(str_at(live, "/kind")) {
            Some(kind) if kind.info().is_confidential => "the cause may contain the Secret's values".to_owned(),
            _ => error.cause.unwrap_or(error.message),
        };
        Failure::local(format!("unable to patch {name:?}: {cause}"))
    })
}
