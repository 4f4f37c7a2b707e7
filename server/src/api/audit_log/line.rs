//! The format of an audit log line, in which every field has a bounded size. Performs no IO.

use super::Record;
use serde::Serialize;
use std::borrow::Cow;

/// Maximum size of the short fields and of each group, in bytes.
const MAX_NAME_BYTES: usize = 128;
/// Maximum size of `identity`, which can hold a node's name, in bytes.
const MAX_IDENTITY_BYTES: usize = 320;
/// Maximum size of `object` and of `message`, in bytes.
const MAX_TEXT_BYTES: usize = 1536;
/// Maximum number of groups. Only an impersonated user can have more.
const MAX_GROUPS: usize = 16;
/// Ends a field that was cut.
const ELLIPSIS: &str = "...";

/// The fields that only some lines have.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct OptionalFields {
    /// The request was a dry run, and changed nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) dry_run: bool,
    /// The number of requests that the line stands for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) omitted: Option<u64>,
}

#[derive(Serialize)]
struct Line<'a> {
    time: Cow<'a, str>,
    identity: Cow<'a, str>,
    groups: Vec<Cow<'a, str>>,
    authentication: Cow<'a, str>,
    rpc: Cow<'a, str>,
    object: Cow<'a, str>,
    outcome: Cow<'a, str>,
    revision: u64,
    message: Cow<'a, str>,
    #[serde(flatten)]
    optional: OptionalFields,
}

/// Returns the line for `record`, with its newline.
pub(super) fn format(record: &Record<'_>, optional: OptionalFields) -> String {
    let (identity, authentication) = (record.identity.to_string(), record.identity.authentication());
    let groups = record.identity.groups().iter().take(MAX_GROUPS);
    let line = Line {
        time: truncate(&record.time, MAX_NAME_BYTES),
        identity: truncate(&identity, MAX_IDENTITY_BYTES),
        groups: groups.map(|group| truncate(group, MAX_NAME_BYTES)).collect(),
        authentication: truncate(&authentication, MAX_NAME_BYTES),
        rpc: truncate(record.rpc, MAX_NAME_BYTES),
        object: truncate(record.object, MAX_TEXT_BYTES),
        outcome: truncate(record.outcome, MAX_NAME_BYTES),
        revision: record.revision,
        message: truncate(record.message, MAX_TEXT_BYTES),
        optional,
    };
    // Serializing cannot fail, because all keys are strings.
    serde_json::to_string(&line).unwrap_or_default() + "\n"
}

/// Cuts `text` where its JSON encoding would exceed `max_bytes`.
fn truncate(text: &str, max_bytes: usize) -> Cow<'_, str> {
    let mut bytes = 0;
    for (index, character) in text.char_indices() {
        bytes += match character {
            '"' | '\\' => 2,
            '\0'..='\x1f' => "\\u0000".len(),
            _ => character.len_utf8(),
        };
        if bytes > max_bytes {
            return Cow::Owned(format!("{}{ELLIPSIS}", &text[..index]));
        }
    }
    Cow::Borrowed(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::Identity;
    use crate::pki::identity::AuthMethod;

    #[test]
    fn line_is_bounded_whatever_its_fields_contain() {
        for character in ["n", "\0", "\"", "\u{20ac}"] {
            let text = character.repeat(10_000);
            let (groups, proof) = (vec![text.clone(); 100], AuthMethod::Word(text.clone()));
            let identity = Identity::User { name: text.clone(), groups, proof };
            let (time, text) = (text.clone(), text.as_str());
            let record = Record { time, identity, rpc: text, object: text, outcome: text, revision: 1, message: text };
            let line = format(&record, OptionalFields::default());
            assert!(line.len() < 8 << 10, "{character:?}: {}", line.len());
            let parsed: serde_json::Value = serde_json::from_str(&line).unwrap();
            let object = parsed["object"].as_str().unwrap();
            assert!(object.starts_with(character) && object.ends_with(ELLIPSIS), "{object}");
        }
    }
}
