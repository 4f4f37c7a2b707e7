//! Renders `annotations.md`: the `fairlead.io/` annotations and labels that users set.

use super::markdown::{code, from_plain, table};
use fairlead_proto::model::annotations::SETTINGS_NAMESPACE;
use fairlead_proto::model::annotations::internal::{ANNOTATIONS, Annotation};
use fairlead_proto::model::exposed;
use fairlead_proto::v1::ObjectMeta;

const INTRODUCTION: &str = "# Annotations and labels

## Annotations

Set an annotation in a manifest, or with `fairlead annotate`. Values are strings, so quote numbers and Booleans in YAML.
An unknown annotation with the prefix `fairlead.io/` is rejected.

";

const CONTAINER_LABELS: &str =
    "Labels of Docker and Podman containers have the same prefix. `fairlead.io/name` makes a container a
[workload](../guides/workloads.md), and the others describe it.
";

pub fn render() -> String {
    let rows: Vec<_> = ANNOTATIONS.iter().map(row).collect();
    let annotations = table(["Annotation", "Kind", "Value", "Meaning"], &rows);
    format!("{INTRODUCTION}{annotations}## Labels\n\n{}{CONTAINER_LABELS}", render_labels())
}

fn row(annotation: &Annotation) -> [String; 4] {
    let kind = format!("{:?}", annotation.kind);
    [code(annotation.name), kind, allowed_values(annotation), annotation.description.to_owned()]
}

/// Returns what the validator says about a value that is too long and malformed for any annotation.
fn allowed_values(annotation: &Annotation) -> String {
    let invalid = "?".repeat(1_000);
    let metadata = ObjectMeta {
        // Some annotations are refused on any other object, whatever their value.
        name: SETTINGS_NAMESPACE.to_owned(),
        annotations: [(annotation.name.to_owned(), invalid.clone())].into(),
        ..ObjectMeta::default()
    };
    let problem = (annotation.validate)(&invalid, &metadata).expect_err(annotation.name);
    let values = problem.strip_prefix("must be ").or(problem.strip_prefix("must list ")).expect(&problem);
    from_plain(&values.replace('"', "`"))
}

fn render_labels() -> String {
    let (namespace_label, allowed) = exposed::NAMESPACE_LABEL;
    let rows = [
        [
            code(namespace_label),
            "Namespace".to_owned(),
            code(allowed),
            "Lets nodes create Services in the namespace with `fairlead expose`.".to_owned(),
        ],
        [
            code(exposed::LABEL),
            "Pod".to_owned(),
            "the name of a Service".to_owned(),
            "`fairlead expose` sets it, and the Service that it creates selects its pods by it.".to_owned(),
        ],
    ];
    table(["Label", "Kind", "Value", "Meaning"], &rows)
}
