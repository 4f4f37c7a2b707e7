//! Merges the metadata that a node declares for a workload's pod with what API clients have set. Performs no IO.
//!
//! A node changes a label or annotation only if its own declaration of it has changed. The pod records the previous
//! declaration, so the node needs no state and does not have to see the pod's annotations.

use fairlead_proto::model::workload::{ANNOTATION_KEYS, HASH};
use fairlead_proto::v1::ObjectMeta;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

/// The annotation with the keys that the node last declared, and a digest of each value.
const DECLARED: &str = "workload.fairlead.io/declared";

type Entries = BTreeMap<String, String>;

/// The content of [`DECLARED`].
#[derive(Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
struct Declared {
    labels: Entries,
    annotations: Entries,
}

impl Declared {
    fn of(metadata: &ObjectMeta) -> Self {
        let digests = |entries: &Entries| -> Entries {
            let own = entries.iter().filter(|(key, _)| !is_reserved(key));
            own.map(|(key, value)| (key.clone(), digest(value))).collect()
        };
        Self { labels: digests(&metadata.labels), annotations: digests(&metadata.annotations) }
    }
}

fn is_reserved(key: &str) -> bool {
    key == DECLARED || ANNOTATION_KEYS.contains(&key)
}

fn digest(value: &str) -> String {
    data_encoding::HEXLOWER.encode(&Sha256::digest(value)[..6])
}

/// Records in `metadata` that the node declares all of its labels and annotations.
pub(super) fn record(metadata: &mut ObjectMeta) {
    let declared = serde_json::json!(Declared::of(metadata)).to_string();
    metadata.annotations.insert(DECLARED.to_owned(), declared);
}

/// Adds what API clients have set on the `live` pod to the metadata that the node declares.
pub(super) fn keep_client_changes(metadata: &mut ObjectMeta, live: &ObjectMeta) {
    let recorded: Option<Declared> = live.annotations.get(DECLARED).and_then(|text| serde_json::from_str(text).ok());
    // An older server wrote no record. If the declared metadata has changed, any entry may be one that was removed.
    let previous = recorded.unwrap_or_else(|| {
        Declared::of(if metadata_hash(metadata) == metadata_hash(live) { &*metadata } else { live })
    });
    merge(&mut metadata.labels, &previous.labels, &live.labels);
    merge(&mut metadata.annotations, &previous.annotations, &live.annotations);
    metadata.finalizers.clone_from(&live.finalizers);
    metadata.owner_references.clone_from(&live.owner_references);
    metadata.managed_fields.clone_from(&live.managed_fields);
    metadata.last_applied.clone_from(&live.last_applied);
}

/// Returns the part of the hash annotation that covers the declared metadata.
fn metadata_hash(metadata: &ObjectMeta) -> Option<&str> {
    metadata.annotations.get(HASH)?.split('-').nth(1)
}

fn merge(declared: &mut Entries, previous: &Entries, live: &Entries) {
    let is_changed =
        |key: &String| is_reserved(key) || declared.get(key).map(|it| digest(it)).as_ref() != previous.get(key);
    let kept = live.iter().filter(|(key, _)| !is_changed(key));
    let changed = declared.iter().filter(|(key, _)| is_changed(key));
    let merged = kept.chain(changed).map(|(key, value)| (key.clone(), value.clone())).collect();
    *declared = merged;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(text: &str) -> Entries {
        let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    fn declared(labels: &str, hash: &str) -> ObjectMeta {
        let annotations = entries(&format!("{HASH}={hash}"));
        let mut metadata = ObjectMeta { labels: entries(labels), annotations, ..ObjectMeta::default() };
        record(&mut metadata);
        metadata
    }

    #[test]
    fn node_changes_only_entries_whose_declaration_changed() {
        let mut live = declared("app=db role=replica v=1 old=x unset=x", "a-a");
        live.labels = entries("app=db role=primary v=client old=x team=a");
        live.annotations.insert("note".into(), "kept".into());
        let mut new = declared("app=db role=replica v=2 new=x unset=x", "a-b");
        let mut annotations = new.annotations.clone();
        annotations.insert("note".into(), "kept".into());
        keep_client_changes(&mut new, &live);
        assert_eq!((new.labels, new.annotations), (entries("app=db role=primary v=2 new=x team=a"), annotations));
    }

    #[test]
    fn pod_without_record_keeps_labels_unless_declared_metadata_changed() {
        let mut live = declared("app=db role=primary", "a-a");
        live.annotations.remove(DECLARED);
        for (hash, expected) in [("b-a", "app=db role=primary"), ("a-b", "app=db")] {
            let mut new = declared("app=db", hash);
            keep_client_changes(&mut new, &live);
            assert_eq!(new.labels, entries(expected), "{hash}");
        }
    }
}
