//! Merges and orders lists for strategic merge patches. Scalar lists are unioned, and object lists are merged by their
//! merge key.
//!
//! Ordering follows `normalizeElementOrder` in Kubernetes' patch.go:
//! - Items named by the patch, or by `$setElementOrder`, follow that order. The others keep their live order.
//! - The two sequences are interleaved by live position. A new item goes before the live items that remain.
//!
//! If the patch also deletes items, Kubernetes may place new items elsewhere, but both relative orders still hold. For
//! items that share a merge key, see [`IndexedList`] and the `duplicate_keys` module.
//!
//! Apart from sorting, the work is linear in the size of both lists.

use super::key::Key;
use super::strategic::{self, Item, adopt_items};
use super::{List, Place, Refused, duplicate_keys, text};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::{discriminant, take};

/// A parsed `$setElementOrder` directive.
pub(super) struct Order<'p> {
    pub(super) keys: Vec<Key>,
    pub(super) written: &'p [Value],
}

impl Order<'_> {
    /// Checks that the patch's items all appear in the directive, in the same order.
    pub(super) fn check(&self, own: &[Value], place: Option<Place<'_>>) -> Result<(), Refused> {
        if self.keys.is_empty() {
            return Ok(());
        }
        let mut rest = self.keys.iter();
        for item in own {
            let is_directive = item.as_object().is_some_and(|item| !matches!(Item::of(item), Ok(Item::Plain(_))));
            if is_directive {
                continue;
            }
            let key = key_at(item, merge_key(place))?;
            if !rest.any(|ordered| *ordered == key) {
                let (own, order) = (text::of_list(own), text::of_list(self.written));
                return Err(Refused::unfit(format!(
                    "The order in patch list:\n{own}\n doesn't match $setElementOrder list:\n{order}\n"
                )));
            }
        }
        Ok(())
    }
}

fn merge_key(place: Option<Place<'_>>) -> Option<&str> {
    place.and_then(Place::merge_key)
}

/// Returns the key that identifies an item: its merge key field, or the item itself if there is no merge key.
fn key_at(item: &Value, merge_key: Option<&str>) -> Result<Key, Refused> {
    let Some(name) = merge_key else {
        return Key::of(item).ok_or_else(|| mixed(&[], std::slice::from_ref(item)));
    };
    match item {
        Value::Object(item) => key_of(item, name),
        _ => {
            Err(Refused::unfit(format!("expected a map[string]interface {{}}, but received a {}", text::go_type(item))))
        }
    }
}

/// Returns the merge key of an object item, or Kubernetes' error if it is missing.
fn key_of(item: &Map<String, Value>, name: &str) -> Result<Key, Refused> {
    let key = item.get(name).and_then(Key::of);
    key.ok_or_else(|| {
        let map = text::of(&Value::Object(item.clone()));
        Refused::unfit(format!("map: {map} does not contain declared merge key: {name}"))
    })
}

/// Returns the key of every item. Fails if an item has none.
pub(super) fn keys(items: &[Value], place: Option<Place<'_>>) -> Result<Vec<Key>, Refused> {
    items.iter().map(|item| key_at(item, merge_key(place))).collect()
}

/// Returns the keys of the items, skipping items that have none.
pub(super) fn known_keys(items: &[Value], place: Option<Place<'_>>) -> Vec<Key> {
    let key = |item: &Value| match merge_key(place) {
        Some(name) => item.get(name).and_then(Key::of),
        None => Key::of(item),
    };
    items.iter().filter_map(key).collect()
}

fn mixed(live: &[Value], patch: &[Value]) -> Refused {
    let all = [text::of_list(live), text::of_list(patch)].join(" ");
    Refused::unfit(format!("list element types are not identical: [{all}]"))
}

/// Merges a patch list into a live list. `order` is the list's `$setElementOrder`, or empty if there is none.
pub(super) fn merge(
    live: &mut Vec<Value>,
    patch: &[Value],
    place: Option<Place<'_>>,
    order: &[Key],
) -> Result<(), Refused> {
    let mut all = live.iter().chain(patch);
    let Some(first) = all.next() else { return Ok(()) };
    if first.is_array() {
        return Err(Refused::rejected("lists of lists are not supported"));
    }
    if first.is_null() || all.any(|item| discriminant(item) != discriminant(first)) {
        return Err(mixed(live, patch));
    }
    match (first.is_object(), merge_key(place)) {
        (false, _) => {
            unite(live, patch);
            Ok(())
        }
        (true, Some(name)) => merge_objects(live, patch, &Keys::of(name, place), order),
        (true, None) => Err(Refused::unfit("cannot merge lists without merge key for array")),
    }
}

/// Replaces `live` with the union of both scalar lists, without duplicates.
fn unite(live: &mut Vec<Value>, patch: &[Value]) {
    let (before, order) = (known_keys(live, None), known_keys(patch, None));
    let mut seen = BTreeSet::new();
    let all = take(live).into_iter().chain(patch.iter().cloned());
    let once = all.filter_map(|item| Key::of(&item).map(|key| (key, item))).filter(|(key, _)| seen.insert(key.clone()));
    *live = weave(once.collect(), &order, &before);
}

/// The key fields and schema of a list of objects.
pub(super) struct Keys<'a> {
    /// The name of the merge key field.
    pub(super) merge: &'a str,
    /// The names of all key fields (`x-kubernetes-list-map-keys`), including the merge key.
    pub(super) all: Vec<&'a str>,
    /// The schema of the list.
    list: Option<Place<'a>>,
    /// The schema of an item.
    pub(super) item: Option<Place<'a>>,
}

impl<'a> Keys<'a> {
    fn of(merge: &'a str, place: Option<Place<'a>>) -> Self {
        let mut all = match place.map(Place::list) {
            Some(List::Map(all)) => all,
            _ => Vec::new(),
        };
        if !all.contains(&merge) {
            all.push(merge);
        }
        Self { merge, all, list: place, item: place.and_then(Place::item) }
    }

    /// Returns the values of all key fields, or `None` if the item omits one.
    pub(super) fn exact(&self, item: &Map<String, Value>) -> Option<Vec<Key>> {
        self.all.iter().map(|name| item.get(*name).and_then(Key::of)).collect()
    }

    /// Returns `true` if both items set a key field to different values.
    pub(super) fn differ(&self, left: &Value, right: &Map<String, Value>) -> bool {
        self.all.iter().any(|name| match (left.get(*name).and_then(Key::of), right.get(*name).and_then(Key::of)) {
            (Some(left), Some(right)) => left != right,
            _ => false,
        })
    }
}

fn merge_objects(live: &mut Vec<Value>, patch: &[Value], keys: &Keys<'_>, order: &[Key]) -> Result<(), Refused> {
    let (mut plain, mut deleted, mut replace) = (Vec::new(), Vec::new(), false);
    for item in patch.iter().filter_map(Value::as_object) {
        match Item::of(item)? {
            Item::Plain(item) => plain.push((key_of(item, keys.merge)?, item)),
            Item::Delete(item) => deleted.push((key_of(item, keys.merge)?, item)),
            Item::Replace => replace = true,
        }
    }
    if replace {
        *live = adopt_items(patch, keys.list)?;
        return Ok(());
    }
    if !order.is_empty() && keys.all.len() > 1 {
        duplicate_keys::settle(live, (&mut plain, &mut deleted), keys, order)?;
    }
    delete(live, &deleted, keys);
    let before = keys_of_all(live, keys.merge)?;
    let mut rows = Rows::of(take(live), &before, keys);
    rows.merge(&plain)?;
    let order: Vec<Key> = plain.into_iter().map(|(key, _)| key).collect();
    *live = weave(rows.items, &order, &before);
    Ok(())
}

fn keys_of_all(items: &[Value], merge: &str) -> Result<Vec<Key>, Refused> {
    items.iter().map(|item| key_at(item, Some(merge))).collect()
}

/// Deletes every item whose merge key is in `deleted`.
fn delete(live: &mut Vec<Value>, deleted: &[(Key, &Map<String, Value>)], keys: &Keys<'_>) {
    let gone: BTreeSet<&Key> = deleted.iter().map(|(key, _)| key).collect();
    if !gone.is_empty() {
        live.retain(|item| !item.get(keys.merge).and_then(Key::of).is_some_and(|key| gone.contains(&key)));
    }
}

/// A live list of objects, indexed by key while a patch is merged into it.
///
/// Items can share a merge key. For example, a Service's ports 53/TCP and 53/UDP are merged by `port` alone. Then:
/// - A patch item that sets all key fields (`x-kubernetes-list-map-keys`) merges into the item with those values.
///   Kubernetes would pick the first item with that port and make both UDP.
/// - Two patch items with different protocols stay separate. Kubernetes would merge the second into the first.
/// - Otherwise, as in Kubernetes, the first item with the merge key is used, and a deletion removes all of them.
/// - In a patch with `$setElementOrder`, which a client computed, the `duplicate_keys` module has already resolved
///   these items.
struct Rows<'a> {
    keys: &'a Keys<'a>,
    items: Vec<(Key, Value)>,
    /// Index of the first item with each merge key.
    first: BTreeMap<Key, usize>,
    /// Index of the first item with each combination of all key fields.
    exact: BTreeMap<Vec<Key>, usize>,
    /// Indexes of the items that the patch has changed or added.
    claimed: BTreeSet<usize>,
}

impl<'a> Rows<'a> {
    fn of(items: Vec<Value>, merge_keys: &[Key], keys: &'a Keys<'a>) -> Self {
        let room = items.len();
        let mut rows = Self {
            keys,
            items: Vec::with_capacity(room),
            first: BTreeMap::new(),
            exact: BTreeMap::new(),
            claimed: BTreeSet::new(),
        };
        for (key, item) in merge_keys.iter().zip(items) {
            rows.push(key.clone(), item);
        }
        rows
    }

    fn push(&mut self, key: Key, item: Value) {
        let at = self.items.len();
        self.first.entry(key.clone()).or_insert(at);
        if let Some(exact) = item.as_object().and_then(|item| self.keys.exact(item)) {
            self.exact.entry(exact).or_insert(at);
        }
        self.items.push((key, item));
    }

    fn merge(&mut self, patch: &[(Key, &Map<String, Value>)]) -> Result<(), Refused> {
        // Claim exact matches first, so that a less specific patch item cannot take them.
        let meant = |(_, item): &(Key, &Map<String, Value>)| self.exact.get(&self.keys.exact(item)?).copied();
        let meant: Vec<Option<usize>> = patch.iter().map(meant).collect();
        self.claimed.extend(meant.iter().flatten());
        for ((key, item), meant) in patch.iter().zip(meant) {
            match meant.or_else(|| self.find(key, item)) {
                Some(at) => self.merge_into(at, item)?,
                None => {
                    self.claimed.insert(self.items.len());
                    let mut new = Map::new();
                    strategic::merge(&mut new, item, self.keys.item)?;
                    self.push(key.clone(), Value::Object(new));
                }
            }
        }
        Ok(())
    }

    /// Returns the index of the item that a patch item merges into, or `None` if the patch item is new.
    fn find(&self, key: &Key, item: &Map<String, Value>) -> Option<usize> {
        let first = self.first.get(key).copied()?;
        if let Some(exact) = self.keys.exact(item).and_then(|exact| self.exact.get(&exact)) {
            return Some(*exact);
        }
        let is_other = self.items.get(first).is_some_and(|(_, first)| self.keys.differ(first, item));
        Some(first).filter(|_| !(is_other && self.claimed.contains(&first)))
    }

    fn merge_into(&mut self, at: usize, patch: &Map<String, Value>) -> Result<(), Refused> {
        self.claimed.insert(at);
        if let Some((_, Value::Object(item))) = self.items.get_mut(at) {
            strategic::merge(item, patch, self.keys.item)?;
            if let Some(exact) = self.keys.exact(item) {
                self.exact.entry(exact).or_insert(at);
            }
        }
        Ok(())
    }
}

/// Orders a list by a `$setElementOrder`. Items that `order` does not name keep their order in `live_order`.
pub(super) fn arrange(
    items: &mut Vec<Value>,
    place: Option<Place<'_>>,
    order: &[Key],
    before: &[Key],
) -> Result<(), Refused> {
    let keys = keys(items, place)?;
    *items = weave(keys.into_iter().zip(take(items)).collect(), order, before);
    Ok(())
}

/// Sorts the items named in `order` by that order and the rest by `live_order`, then interleaves the two by live
/// position.
fn weave(items: Vec<(Key, Value)>, order: &[Key], before: &[Key]) -> Vec<Value> {
    let (order, before) = (ranks(order), ranks(before));
    let rank = |key: &Key, ranks: &BTreeMap<&Key, usize>| ranks.get(key).copied();
    let (mut named, mut others): (Vec<_>, Vec<_>) = items.into_iter().partition(|(key, _)| order.contains_key(key));
    named.sort_by_key(|(key, _)| rank(key, &order));
    others.sort_by_key(|(key, _)| rank(key, &before).unwrap_or(usize::MAX));
    let mut woven = Vec::with_capacity(named.len() + others.len());
    let (mut named, mut others) = (named.into_iter().peekable(), others.into_iter().peekable());
    while let Some((next, _)) = named.peek() {
        let at = rank(next, &before);
        let is_earlier = |(other, _): &(Key, Value)| matches!((rank(other, &before), at), (Some(a), Some(b)) if a < b);
        match others.next_if(is_earlier) {
            Some((_, item)) => woven.push(item),
            None => woven.extend(named.next().map(|(_, item)| item)),
        }
    }
    woven.extend(others.map(|(_, item)| item));
    woven
}

/// Maps each key to the index of its first occurrence.
fn ranks(keys: &[Key]) -> BTreeMap<&Key, usize> {
    let mut ranks = BTreeMap::new();
    for (at, key) in keys.iter().enumerate() {
        ranks.entry(key).or_insert(at);
    }
    ranks
}
