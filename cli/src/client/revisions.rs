//! Describes what each revision of an object changed, and who made the change. Pure.

use crate::client::changes::{FieldChange, changed_fields};
use fairlead_proto::manifest;
use fairlead_proto::v1::{ObjectRevision, RevisionsResponse};
use serde_json::Value;

/// One revision of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revision {
    /// The cluster revision.
    pub number: u64,
    /// The time in RFC 3339 format. Empty if the revision predates the retained history.
    pub time: String,
    /// The caller that made the change, `servers` or `<unknown>`.
    pub author: String,
    /// What happened to the object if no field is listed as changed. Otherwise empty.
    pub summary: &'static str,
    /// The fields that changed.
    pub changes: Vec<FieldChange>,
}

/// Splits the response to a request for `limit + 1` revisions into the extra one, if any, and those to show.
pub fn split_baseline(response: &RevisionsResponse, limit: u32) -> (Option<&ObjectRevision>, &[ObjectRevision]) {
    match response.revisions.split_first() {
        Some((first, rest)) if response.more || rest.len() >= limit as usize => (Some(first), rest),
        _ => (None, &response.revisions),
    }
}

/// Describes `revisions`, oldest first. `baseline` is the revision before the first, if it is known.
pub fn describe_revisions(baseline: Option<&ObjectRevision>, revisions: &[ObjectRevision]) -> Vec<Revision> {
    let mut previous: Option<Value> = baseline.and_then(|entry| entry.object.as_ref()).map(manifest::render);
    let mut described = Vec::new();
    for entry in revisions {
        let value = entry.object.as_ref().map(manifest::render);
        let (summary, changes) = match (&previous, &value) {
            _ if entry.time.is_empty() => ("state before the retained history", Vec::new()),
            (None, Some(_)) => ("created", Vec::new()),
            (_, None) => ("deleted", Vec::new()),
            (Some(old), Some(new)) => {
                let changes = changed_fields(old, new);
                (if changes.is_empty() { "no visible changes" } else { "" }, changes)
            }
        };
        let author = match entry.by.as_str() {
            "" if entry.time.is_empty() => "<unknown>",
            "" => "servers",
            author => author,
        };
        let (number, time) = (entry.revision, entry.time.clone());
        described.push(Revision { number, time, author: author.to_owned(), summary, changes });
        previous = value;
    }
    described
}
