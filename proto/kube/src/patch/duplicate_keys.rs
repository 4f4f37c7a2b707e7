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
use super::list::Keys;
use super::{Refused, strategic};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::mem::take;

type Fields = Map<String, Value>;
type Keyed<'p> = Vec<(Key, &'p Fields)>;

/// The live items and patch items that share one merge key.
#[derive(Default)]
struct Group<'p> {
    live: Vec<Value>,
    /// The patch items, excluding deletions.
    patch: Vec<&'p Fields>,
    deletions: usize,
    /// The number of items that should remain, according to `$setElementOrder`.
    wanted: usize,
}

/// Applies the patch items whose merge key is or becomes shared by several items, and removes them from the patch.
///
/// # Errors
/// Returns an error if it is ambiguous which items the patch refers to.
pub(super) fn settle<'p>(
    live: &mut Vec<Value>,
    (plain, deleted): (&mut Keyed<'p>, &mut Keyed<'p>),
    keys: &Keys<'_>,
    order: &[Key],
) -> Result<(), Refused> {
    let mut groups: BTreeMap<Key, Group<'p>> =
        plain.iter().chain(deleted.iter()).map(|(key, _)| (key.clone(), Group::default())).collect();
    let key_of = |item: &Value| item.get(keys.merge).and_then(Key::of);
    let mut counts: BTreeMap<Key, usize> = BTreeMap::new();
    live.iter().filter_map(key_of).for_each(|key| *counts.entry(key).or_default() += 1);
    for key in order {
        if let Some(group) = groups.get_mut(key) {
            group.wanted += 1;
        }
    }
    groups.retain(|key, group| group.wanted.max(counts.get(key).copied().unwrap_or_default()) > 1);
    if groups.is_empty() {
        return Ok(());
    }
    for item in take(live) {
        match key_of(&item).and_then(|key| groups.get_mut(&key)) {
            Some(group) => group.live.push(item),
            None => live.push(item),
        }
    }
    plain.retain(|(key, item)| groups.get_mut(key).map(|group| group.patch.push(item)).is_none());
    deleted.retain(|(key, _)| groups.get_mut(key).map(|group| group.deletions += 1).is_none());
    for (key, group) in groups {
        live.extend(group.settled(keys)?.ok_or_else(|| ambiguous(keys, &key))?);
    }
    Ok(())
}

fn ambiguous(keys: &Keys<'_>, key: &Key) -> Refused {
    let (merge, all) = (keys.merge, keys.all.join(" and "));
    Refused::unfit(format!(
        "the patch is ambiguous because several items have {merge} {key} and it identifies them by {merge} \
             alone; use kubectl replace or kubectl apply --server-side, which identify them by {all}"
    ))
}

impl Group<'_> {
    /// Returns the group's items with the patch applied, or `None` if the patch is ambiguous.
    fn settled(self, keys: &Keys<'_>) -> Result<Option<Vec<Value>>, Refused> {
        let added = self.wanted.saturating_sub(self.live.len());
        let gone = self.live.len().saturating_sub(self.wanted);
        let Some(changed) = self.patch.len().checked_sub(added) else { return Ok(None) };
        let (changes, new) = self.patch.split_at(changed);
        // Live items that the client neither lists nor deletes belong to another client.
        let others = gone > 0 && self.deletions == 0;
        let is_counted = self.deletions == gone && (gone == 0 || changed == self.wanted);
        if !others && !is_counted {
            return Ok(None);
        }
        let mut changed_by: BTreeMap<usize, &Fields> = BTreeMap::new();
        for change in changes {
            let at = if others { self.same(change, keys) } else { self.base(change, keys) };
            match at {
                Some(at) if changed_by.insert(at, change).is_none() => {}
                _ => return Ok(None),
            }
        }
        let mut items = Vec::with_capacity(self.live.len() + new.len());
        for (at, mut item) in self.live.into_iter().enumerate() {
            match (changed_by.get(&at), &mut item) {
                (Some(change), Value::Object(fields)) => strategic::merge(fields, change, keys.item)?,
                (None, _) if self.deletions > 0 => continue,
                _ => {}
            }
            items.push(item);
        }
        for item in new {
            let mut fields = Fields::new();
            strategic::merge(&mut fields, item, keys.item)?;
            items.push(Value::Object(fields));
        }
        Ok(Some(items))
    }

    /// Returns the index of the live item whose key fields all match `change`.
    fn same(&self, change: &Fields, keys: &Keys<'_>) -> Option<usize> {
        let exact = keys.exact(change)?;
        self.live.iter().position(|item| item.as_object().and_then(|item| keys.exact(item)).as_ref() == Some(&exact))
    }

    /// Returns the index of the live item that `change` was diffed against: the only item, or the only one whose keys
    /// differ from it.
    fn base(&self, change: &Fields, keys: &Keys<'_>) -> Option<usize> {
        if self.live.len() == 1 {
            return Some(0);
        }
        let mut others =
            (0..self.live.len()).filter(|at| self.live.get(*at).is_some_and(|item| keys.differ(item, change)));
        others.next().filter(|_| others.next().is_none())
    }
}
