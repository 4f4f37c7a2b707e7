//! Splits YAML or JSON text into manifest documents.

use crate::manifest::ParsedDocument;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::granit_parser::ErrorKind;
use serde_saphyr::{Budget, DuplicateKeyPolicy, Error as YamlError, ExternalMessageSource};

/// Maximum size of a manifest file in bytes, for all its documents together. Equals Kubernetes' request size limit.
pub const MAX_MANIFEST_BYTES: usize = 3 * 1024 * 1024;

/// An error from parsing manifest text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The text is not valid YAML or JSON, or exceeds one of the parser's limits.
    #[error("{0}")]
    Syntax(String),
    /// The text, whose size in bytes is given, exceeds the size limit.
    #[error("manifest is too large: {0} bytes (the limit is {MAX_MANIFEST_BYTES})")]
    TooLarge(usize),
    /// The document with this number, counted from 1, is not a mapping.
    #[error("document {0} is not a mapping with apiVersion and kind")]
    NotAnObject(usize),
}

/// Parses every document in `text`. Lists (`kind: List`) are replaced by their items, and empty documents are skipped.
///
/// # Errors
/// Returns [`ManifestError`] if the text is malformed or too large, or if it is YAML with duplicate keys. Syntax errors
/// include the line number.
pub fn documents(text: &str) -> Result<Vec<Value>, ManifestError> {
    let mut expanded = Vec::new();
    for (number, document) in parse_numbered::<Value>(text, DuplicateKeyPolicy::Error)? {
        expand_lists(document, number, &mut expanded)?;
    }
    Ok(expanded)
}

/// Parses every non-empty document in `text` without expanding Lists, and records duplicate fields instead of rejecting
/// them.
///
/// # Errors
/// As for [`documents`], except that duplicate keys are allowed.
pub fn raw_documents(text: &str) -> Result<Vec<ParsedDocument>, ManifestError> {
    let documents = parse_numbered::<ParsedDocument>(text, DuplicateKeyPolicy::PassThrough)?;
    let documents = documents.into_iter().filter(|(_, document)| !document.value.is_null());
    documents
        .map(
            |(number, document)| {
                if document.value.is_object() { Ok(document) } else { Err(ManifestError::NotAnObject(number)) }
            },
        )
        .collect()
}

/// Parses every document in `text` and numbers them from 1.
fn parse_numbered<T: DeserializeOwned>(
    text: &str,
    duplicates: DuplicateKeyPolicy,
) -> Result<Vec<(usize, T)>, ManifestError> {
    if text.len() > MAX_MANIFEST_BYTES {
        return Err(ManifestError::TooLarge(text.len()));
    }
    let start = text.trim_start();
    let documents: Vec<T> = if start.starts_with('{') || start.starts_with('[') {
        match serde_json::Deserializer::from_str(text).into_iter().collect::<Result<Vec<T>, _>>() {
            Ok(documents) => documents,
            // YAML's flow style looks like JSON.
            Err(json_error) => parse_yaml(text, duplicates).map_err(|error| {
                ManifestError::Syntax(describe_limit(&error).unwrap_or_else(|| json_error.to_string()))
            })?,
        }
    } else {
        parse_yaml(text, duplicates)
            .map_err(|error| ManifestError::Syntax(describe_limit(&error).unwrap_or_else(|| error.to_string())))?
    };
    Ok((1..).zip(documents).collect())
}

fn parse_yaml<T: DeserializeOwned>(text: &str, duplicates: DuplicateKeyPolicy) -> Result<Vec<T>, Box<YamlError>> {
    let budget = Some(yaml_budget());
    // Kubernetes follows YAML 1.1 here, so `defaultMode: 0644` is octal.
    let options = serde_saphyr::options! { legacy_octal_numbers: true, duplicate_keys: duplicates, budget: budget };
    serde_saphyr::from_multiple_with_options::<T>(text, options).map_err(Box::new)
}

/// Returns the YAML parser's limits, raised so that one file can hold all of a cluster's objects. Untrusted input is
/// still limited by its size in bytes.
fn yaml_budget() -> Budget {
    let mut budget = Budget::default();
    budget.max_documents = 100_000;
    budget.max_nodes = 10_000_000;
    budget.max_events = 40_000_000;
    budget
}

/// Describes the parser limit that caused `error`. Returns `None` for other errors.
fn describe_limit(error: &YamlError) -> Option<String> {
    match error {
        YamlError::WithSnippet { error, .. } | YamlError::AliasError { error, .. } => describe_limit(error),
        YamlError::Budget { breach, .. } => Some(describe_breach(breach)),
        YamlError::AliasReplayLimitExceeded { max_total_replayed_events, .. } => {
            Some(format!("YAML aliases expand to more than {max_total_replayed_events} elements"))
        }
        YamlError::AliasReplayStackDepthExceeded { max_depth, .. } => {
            Some(format!("YAML aliases are nested deeper than {max_depth} levels"))
        }
        YamlError::ExternalMessage { source, location, .. } => {
            let ExternalMessageSource::Parser(scan_error) = &**source else { return None };
            match scan_error.kind() {
                // The scanner reads ahead, so it can reach its own, higher nesting limit before the depth is checked.
                ErrorKind::RecursionLimitExceeded => Some(describe_depth_limit()),
                ErrorKind::TooManyComments => Some(format!(
                    "YAML has more than {} consecutive comments near line {}",
                    yaml_budget().max_buffered_comment_events,
                    location.line()
                )),
                _ => None,
            }
        }
        _ => None,
    }
}

fn describe_depth_limit() -> String {
    format!("YAML is nested deeper than {} levels", yaml_budget().max_depth)
}

fn describe_breach(breach: &BudgetBreach) -> String {
    let budget = yaml_budget();
    let (limit, unit) = match breach {
        BudgetBreach::Depth { .. } => return describe_depth_limit(),
        BudgetBreach::SequenceUnbalanced => return "YAML closes a list or mapping that was not opened".to_owned(),
        BudgetBreach::Documents { .. } => (budget.max_documents, "documents"),
        BudgetBreach::Nodes { .. } => (budget.max_nodes, "keys and values"),
        BudgetBreach::Events { .. } => (budget.max_events, "elements"),
        BudgetBreach::ScalarBytes { .. } => (budget.max_total_scalar_bytes, "bytes of keys and values"),
        BudgetBreach::Aliases { .. } => (budget.max_aliases, "aliases"),
        BudgetBreach::Anchors { .. } => (budget.max_anchors, "anchors"),
        BudgetBreach::AliasAnchorRatio { .. } => (budget.alias_anchor_ratio_multiplier, "aliases per anchor"),
        BudgetBreach::MergeKeys { .. } => (budget.max_merge_keys, "merge keys (<<)"),
        BudgetBreach::RecordedAnchorEvents { .. } => (budget.max_recorded_anchor_events, "elements in anchors"),
        BudgetBreach::RecordedAnchorBytes { .. } => (budget.max_recorded_anchor_bytes, "bytes in anchors"),
        // The other limits exceed the manifest size limit or concern unused features (includes and properties).
        _ => return "YAML is too large or too complex".to_owned(),
    };
    format!("YAML has more than {limit} {unit}")
}

fn expand_lists(document: Value, number: usize, expanded: &mut Vec<Value>) -> Result<(), ManifestError> {
    match document {
        Value::Null => Ok(()),
        Value::Object(mut map)
            if map.get("kind").and_then(Value::as_str).is_some_and(|kind| kind.ends_with("List"))
                && map.contains_key("items") =>
        {
            let items = match map.remove("items") {
                Some(Value::Array(items)) => items,
                Some(Value::Null) | None => Vec::new(),
                Some(_) => return Err(ManifestError::NotAnObject(number)),
            };
            for item in items {
                expand_lists(item, number, expanded)?;
            }
            Ok(())
        }
        Value::Object(map) => {
            expanded.push(Value::Object(map));
            Ok(())
        }
        _ => Err(ManifestError::NotAnObject(number)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn splits_documents_expands_lists_and_skips_empty() {
        let text = "---\nkind: A\n---\n---\n# nothing\n---\nkind: List\nitems:\n- kind: B\n- kind: C\n";
        let kinds: Vec<_> =
            documents(text).unwrap().iter().map(|document| document["kind"].as_str().unwrap().to_owned()).collect();
        assert_eq!(kinds, ["A", "B", "C"]);
        assert_eq!(documents("{\"kind\": \"A\"}\n{\"kind\": \"B\"}").unwrap().len(), 2);
        assert_eq!(documents("").unwrap().len(), 0);
        assert_eq!(documents(&"---\nkind: A\n".repeat(3_000)).unwrap().len(), 3_000, "a whole cluster in one file");
    }

    #[test]
    fn raw_documents_do_not_expand_lists() {
        let text = "---\nkind: List\nitems:\n- kind: B\n---\n";
        let list = serde_json::json!({"kind": "List", "items": [{"kind": "B"}]});
        assert_eq!(raw_documents(text).unwrap(), [ParsedDocument::from(list)]);
        assert_eq!(raw_documents("a: 1\n---\n- 1\n"), Err(ManifestError::NotAnObject(2)));
    }

    #[test]
    fn duplicate_keys_are_rejected_or_recorded() {
        let text = "spec: &a\n  type: A\n  type: B\nother:\n  <<: *a\n  type: C\n";
        assert!(documents(text).is_err());
        let parsed = raw_documents(text).unwrap().remove(0);
        assert_eq!(parsed.value, serde_json::json!({"spec": {"type": "B"}, "other": {"type": "C"}}));
        assert_eq!(parsed.duplicates, ["spec.type"]);
    }

    #[test]
    fn parses_yaml_scalars_like_kubernetes() {
        let value =
            &documents("a: 80\nb: \"80\"\nc: true\nd: text\ne: null\nf: 0644\ng: 0o644\nh: 0\ni: \"08\"\n").unwrap()[0];
        let expected = serde_json::json!({"a": 80, "b": "80", "c": true, "d": "text", "e": null, "f": 420, "g": 420, "h": 0, "i": "08"});
        assert_eq!(value, &expected);
    }

    #[test]
    fn rejects_malformed_and_oversized_text() {
        let error = documents("a: 1\nb: [1,\n").unwrap_err().to_string();
        assert!(error.contains("line"), "{error}");
        assert!(documents("a: 1\na: 2\n").is_err(), "a duplicate key");
        assert_eq!(documents("- 1\n"), Err(ManifestError::NotAnObject(1)));
        assert!(matches!(documents(&"x".repeat(MAX_MANIFEST_BYTES + 1)), Err(ManifestError::TooLarge(_))));
    }

    #[test]
    fn reports_excessive_nesting_plainly() {
        let nested_lists = |depth: usize| format!("a: {}{}\n", "[".repeat(depth), "]".repeat(depth));
        assert!(documents(&nested_lists(63)).is_ok(), "64 levels, including the mapping");
        let flow_style = format!("{}1{}", "{a: ".repeat(65), "}".repeat(65));
        for text in [nested_lists(64), nested_lists(1_000), flow_style] {
            assert_eq!(documents(&text).unwrap_err().to_string(), "YAML is nested deeper than 64 levels");
            assert_eq!(raw_documents(&text).unwrap_err().to_string(), "YAML is nested deeper than 64 levels");
        }
    }

    #[test]
    fn reports_other_budget_breaches_plainly() {
        let too_many = "---\na: 1\n".repeat(100_001);
        assert_eq!(documents(&too_many).unwrap_err().to_string(), "YAML has more than 100000 documents");
        for (breach, expected) in [
            (BudgetBreach::Nodes { nodes: 0 }, "has more than 10000000 keys and values"),
            (BudgetBreach::Events { events: 0 }, "has more than 40000000 elements"),
            (BudgetBreach::ScalarBytes { total_scalar_bytes: 0 }, "has more than 67108864 bytes of keys and values"),
            (BudgetBreach::Aliases { aliases: 0 }, "has more than 50000 aliases"),
            (BudgetBreach::Anchors { anchors: 0 }, "has more than 50000 anchors"),
            (BudgetBreach::AliasAnchorRatio { aliases: 0, anchors: 0 }, "has more than 10 aliases per anchor"),
            (BudgetBreach::MergeKeys { merge_keys: 0 }, "has more than 10000 merge keys (<<)"),
            (
                BudgetBreach::RecordedAnchorEvents { recorded_anchor_events: 0 },
                "has more than 1000000 elements in anchors",
            ),
            (BudgetBreach::RecordedAnchorBytes { recorded_anchor_bytes: 0 }, "has more than 67108864 bytes in anchors"),
            (BudgetBreach::SequenceUnbalanced, "closes a list or mapping that was not opened"),
            (BudgetBreach::InputBytes { input_bytes: 0 }, "is too large or too complex"),
        ] {
            assert_eq!(describe_breach(&breach), format!("YAML {expected}"));
        }
    }

    proptest! {
        #[test]
        fn parsing_never_panics(text in "\\PC{0,200}") {
            let _ = documents(&text);
        }
    }
}
