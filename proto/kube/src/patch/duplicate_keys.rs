//! Interprets client-computed patches for list items that share a merge key, such as a Service's ports 53/TCP and
//! 53/UDP.
//!
//! A client pairs its items with the live ones by merge key alone and emits only the differing fields of each pair. It
//! then emits the unpaired items: new items in full, and a deletion for each removed item (`diffListsOfMaps` in
//! patch.go).
//!
//! `$setElementOrder` lists the merge key once per desired item, so the counts show which patch items are diffs. A diff
//! omits equal fields, so a diff that sets a key field was computed against an item with a different value for it.
//!
//! Invariant: an item is changed, added or removed only if the patch has exactly one interpretation; otherwise the
//! patch is rejected. Kubernetes instead merges all the patch items into the first live item.

use super::key::Key;
use super::list::{ListKeys, MAX_REPEATS};
use super::{PatchError, strategic};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::mem::take;

type Fields = Map<String, Value>;
type KeyedItems<'p> = Vec<(Key, &'p Fields)>;

/// The live items and patch items that share one merge key.
#[derive(Default)]
struct Group<'p> {
    live: Vec<Value>,
    /// The patch items, excluding deletions.
    patch: Vec<&'p Fields>,
    deletions: usize,
    /// The number of items that should remain, according to `$setElementOrder`.
    desired_count: usize,
}

/// Applies the patch items whose merge key is or becomes shared by several items, and removes them from the patch.
///
/// # Errors
/// Returns an error if it is ambiguous which items the patch refers to.
pub(super) fn resolve_duplicate_keys<'p>(
    live: &mut Vec<Value>,
    patch_items: &mut KeyedItems<'p>,
    deleted: &mut KeyedItems<'p>,
    keys: &ListKeys<'_>,
    order: &[Key],
) -> Result<(), PatchError> {
    let mut groups: BTreeMap<Key, Group<'p>> =
        patch_items.iter().chain(deleted.iter()).map(|(key, _)| (key.clone(), Group::default())).collect();
    let key_of = |item: &Value| item.get(keys.merge_key).and_then(Key::from_value);
    let mut counts: BTreeMap<Key, usize> = BTreeMap::new();
    live.iter().filter_map(key_of).for_each(|key| *counts.entry(key).or_default() += 1);
    for key in order {
        if let Some(group) = groups.get_mut(key) {
            group.desired_count += 1;
        }
    }
    groups.retain(|key, group| group.desired_count.max(counts.get(key).copied().unwrap_or_default()) > 1);
    if groups.is_empty() {
        return Ok(());
    }
    for item in take(live) {
        match key_of(&item).and_then(|key| groups.get_mut(&key)) {
            Some(group) => group.live.push(item),
            None => live.push(item),
        }
    }
    patch_items.retain(|(key, item)| groups.get_mut(key).map(|group| group.patch.push(item)).is_none());
    deleted.retain(|(key, _)| groups.get_mut(key).map(|group| group.deletions += 1).is_none());
    for (key, group) in groups {
        live.extend(group.apply_patch(keys)?.ok_or_else(|| ambiguous_patch_error(keys, &key))?);
    }
    Ok(())
}

fn ambiguous_patch_error(keys: &ListKeys<'_>, key: &Key) -> PatchError {
    let (merge_key, key_fields) = (keys.merge_key, keys.key_fields.join(" and "));
    PatchError::unprocessable(format!(
        "the patch is ambiguous because several items have {merge_key} {key} and it identifies them by {merge_key} \
             alone; use kubectl replace or kubectl apply --server-side, which identify them by {key_fields}"
    ))
}

impl Group<'_> {
    /// Returns the group's items with the patch applied, or `None` if the patch is ambiguous.
    fn apply_patch(self, keys: &ListKeys<'_>) -> Result<Option<Vec<Value>>, PatchError> {
        let added = self.desired_count.saturating_sub(self.live.len());
        let removed = self.live.len().saturating_sub(self.desired_count);
        // Each change is compared with every live item.
        let changed = self.patch.len().checked_sub(added).filter(|changed| *changed <= MAX_REPEATS);
        let Some(changed) = changed else { return Ok(None) };
        let (changes, new) = self.patch.split_at(changed);
        // Live items that the client neither lists nor deletes belong to another client.
        let has_foreign_items = removed > 0 && self.deletions == 0;
        let counts_match = self.deletions == removed && (removed == 0 || changed == self.desired_count);
        if !has_foreign_items && !counts_match {
            return Ok(None);
        }
        let mut changes_by_index: BTreeMap<usize, &Fields> = BTreeMap::new();
        for change in changes {
            let index =
                if has_foreign_items { self.find_exact_match(change, keys) } else { self.find_diff_base(change, keys) };
            match index {
                Some(index) if changes_by_index.insert(index, change).is_none() => {}
                _ => return Ok(None),
            }
        }
        let mut items = Vec::with_capacity(self.live.len() + new.len());
        for (index, mut item) in self.live.into_iter().enumerate() {
            match (changes_by_index.get(&index), &mut item) {
                (Some(change), Value::Object(fields)) => strategic::merge(fields, change, keys.item_cursor)?,
                (None, _) if self.deletions > 0 => continue,
                _ => {}
            }
            items.push(item);
        }
        for item in new {
            let mut fields = Fields::new();
            strategic::merge(&mut fields, item, keys.item_cursor)?;
            items.push(Value::Object(fields));
        }
        Ok(Some(items))
    }

    /// Returns the index of the live item whose key fields all match `change`.
    fn find_exact_match(&self, change: &Fields, keys: &ListKeys<'_>) -> Option<usize> {
        let full_key = keys.full_key(change)?;
        self.live
            .iter()
            .position(|item| item.as_object().and_then(|item| keys.full_key(item)).as_ref() == Some(&full_key))
    }

    /// Returns the index of the live item that `change` was diffed against: the only item, or the only one whose keys
    /// differ from it.
    fn find_diff_base(&self, change: &Fields, keys: &ListKeys<'_>) -> Option<usize> {
        if self.live.len() == 1 {
            return Some(0);
        }
        let mut candidates = (0..self.live.len())
            .filter(|index| self.live.get(*index).is_some_and(|item| keys.keys_differ(item, change)));
        candidates.next().filter(|_| candidates.next().is_none())
    }
}
