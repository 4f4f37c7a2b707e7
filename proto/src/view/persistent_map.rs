//! An ordered map whose clones share their unchanged parts, so that two versions can be compared cheaply.
//!
//! A consumer that keeps the version that it last saw can ask what has changed since, without a change log. The map is
//! a copy-on-write B+ tree. `rpds` has no such comparison.
//!
//! Invariants: no node is empty, and all leaves are at the same depth. Nodes are removed when they become empty and are
//! never merged, so the height is logarithmic in the number of insertions.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

/// Maximum number of entries or children in a node.
const MAX_NODE_LEN: usize = 32;

/// An ordered map with O(1) clones, O(log n) updates and an O(changes × log n) [`PersistentMap::diff`].
#[derive(Clone)]
pub struct PersistentMap<K, V> {
    root: Option<Arc<Node<K, V>>>,
    len: usize,
}

/// A [`PersistentMap`] without values.
pub type PersistentSet<K> = PersistentMap<K, ()>;

#[derive(Clone)]
enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    /// Each child has the keys from its own key up to the next child's. The first child's key is ignored.
    Branch(Vec<Child<K, V>>),
}

type Child<K, V> = (K, Arc<Node<K, V>>);

/// A key whose value differs between two versions of a map.
#[derive(Debug, PartialEq, Eq)]
pub struct Difference<'a, K, V> {
    /// The key.
    pub key: &'a K,
    /// Its value in the old version.
    pub old: Option<&'a V>,
    /// Its value in the new version.
    pub new: Option<&'a V>,
}

impl<K, V> Default for PersistentMap<K, V> {
    fn default() -> Self {
        Self { root: None, len: 0 }
    }
}

impl<K, V> PersistentMap<K, V> {
    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the map has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        Cursor::new(self)
    }

    /// Iterates over the keys in order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// Iterates in key order, starting at the first key for which `is_before` returns `false`. `is_before` must
    /// partition the keys, as for [`slice::partition_point`].
    pub fn iter_from<F: Fn(&K) -> bool>(&self, is_before: F) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V, F> {
        let mut cursor = Cursor { entries: &[], subtrees: Vec::new() };
        let mut next = self.root.as_deref();
        while let Some(node) = next.take() {
            match node {
                Node::Leaf(entries) => cursor.entries = &entries[entries.partition_point(|(key, _)| is_before(key))..],
                Node::Branch(children) => {
                    let index = children[1..].partition_point(|(key, _)| is_before(key));
                    cursor.subtrees.extend(children[index + 1..].iter().rev().map(|(_, child)| &**child));
                    next = Some(&children[index].1);
                }
            }
        }
        cursor
    }
}

impl<K: Ord, V> PersistentMap<K, V> {
    /// Returns the value of `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let mut node = self.root.as_deref()?;
        loop {
            match node {
                Node::Leaf(entries) => return search(entries, key).ok().map(|index| &entries[index].1),
                Node::Branch(children) => node = &children[child_index(children, key)].1,
            }
        }
    }

    /// Returns whether the map has `key`.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Iterates in key order over the differences from `old` to this map. Parts that the two share are skipped, so
    /// this is fast if both derive from one map, and linear otherwise.
    pub fn diff<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = Difference<'a, K, V>>
    where
        V: PartialEq,
    {
        let (mut old, mut new) = (Cursor::new(old), Cursor::new(self));
        std::iter::from_fn(move || {
            loop {
                let difference = match align(&mut old, &mut new)? {
                    Ordering::Less => old.next().map(|(key, value)| Difference { key, old: Some(value), new: None }),
                    Ordering::Greater => new.next().map(|(key, value)| Difference { key, old: None, new: Some(value) }),
                    Ordering::Equal => {
                        let ((key, before), (_, after)) = (old.next()?, new.next()?);
                        (before != after).then_some(Difference { key, old: Some(before), new: Some(after) })
                    }
                };
                if difference.is_some() {
                    return difference;
                }
            }
        })
    }
}

impl<K: Ord + Clone, V: Clone> PersistentMap<K, V> {
    /// Inserts an entry and returns the value that it replaces.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let root = self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new())));
        let node = Arc::make_mut(root);
        let replaced = node.insert(key, value);
        if let Some(right) = node.split_if_full() {
            *root = Arc::new(Node::Branch(vec![(root.first_key().clone(), root.clone()), right]));
        }
        self.len += usize::from(replaced.is_none());
        replaced
    }

    /// Removes an entry and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        // Look first, so that no node is copied in vain.
        self.get(key)?;
        let removed = Arc::make_mut(self.root.as_mut()?).remove(key);
        self.len -= 1;
        if self.len == 0 {
            self.root = None;
        }
        while let Some(Node::Branch(children)) = self.root.as_deref()
            && let [(_, only)] = children.as_slice()
        {
            self.root = Some(only.clone());
        }
        removed
    }

    /// Inserts `value`, or removes the entry if it is `None`. Copies nothing if that changes nothing.
    pub fn set(&mut self, key: K, value: Option<V>)
    where
        V: PartialEq,
    {
        match value {
            Some(value) if self.get(&key) == Some(&value) => {}
            Some(value) => drop(self.insert(key, value)),
            None => drop(self.remove(&key)),
        }
    }
}

impl<K: Ord + Clone> PersistentMap<K, u32> {
    /// Adds `change` to the count of `key`. A key whose count is 0 is removed.
    pub fn add_to_count(&mut self, key: K, change: i32) {
        let count = self.get(&key).copied().unwrap_or_default().saturating_add_signed(change);
        self.set(key, Some(count).filter(|count| *count > 0));
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for PersistentMap<K, V> {
    fn from_iter<T: IntoIterator<Item = (K, V)>>(entries: T) -> Self {
        let mut map = Self::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Ord, V: PartialEq> PartialEq for PersistentMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.diff(other).next().is_none()
    }
}

impl<K: Ord, V: Eq> Eq for PersistentMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for PersistentMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K, V> Node<K, V> {
    fn len(&self) -> usize {
        match self {
            Self::Leaf(entries) => entries.len(),
            Self::Branch(children) => children.len(),
        }
    }

    fn height(&self) -> usize {
        match self {
            Self::Leaf(_) => 0,
            Self::Branch(children) => 1 + children[0].1.height(),
        }
    }

    fn first_key(&self) -> &K {
        match self {
            Self::Leaf(entries) => &entries[0].0,
            Self::Branch(children) => children[0].1.first_key(),
        }
    }
}

impl<K: Ord + Clone, V: Clone> Node<K, V> {
    fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self {
            Self::Leaf(entries) => match search(entries, &key) {
                Ok(index) => Some(std::mem::replace(&mut entries[index].1, value)),
                Err(index) => {
                    // Most maps are small and long-lived, so spare capacity adds up.
                    entries.reserve_exact(1);
                    entries.insert(index, (key, value));
                    None
                }
            },
            Self::Branch(children) => {
                let index = child_index(children, &key);
                let child = Arc::make_mut(&mut children[index].1);
                let replaced = child.insert(key, value);
                if let Some(right) = child.split_if_full() {
                    children.insert(index + 1, right);
                }
                replaced
            }
        }
    }

    /// Moves the upper half of a node that has grown too large into a new one.
    fn split_if_full(&mut self) -> Option<Child<K, V>> {
        fn split<K: Clone, T>(items: &mut Vec<(K, T)>) -> (K, Vec<(K, T)>) {
            let upper = items.split_off(items.len() / 2);
            items.shrink_to_fit();
            (upper[0].0.clone(), upper)
        }
        if self.len() <= MAX_NODE_LEN {
            return None;
        }
        Some(match self {
            Self::Leaf(entries) => {
                let (key, upper) = split(entries);
                (key, Arc::new(Self::Leaf(upper)))
            }
            Self::Branch(children) => {
                let (key, upper) = split(children);
                (key, Arc::new(Self::Branch(upper)))
            }
        })
    }

    fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::Leaf(entries) => search(entries, key).ok().map(|index| entries.remove(index).1),
            Self::Branch(children) => {
                let index = child_index(children, key);
                let removed = Arc::make_mut(&mut children[index].1).remove(key);
                if children[index].1.len() == 0 {
                    children.remove(index);
                }
                removed
            }
        }
    }
}

fn search<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    entries.binary_search_by(|(other, _)| other.borrow().cmp(key))
}

fn child_index<K: Borrow<Q>, V, Q: Ord + ?Sized>(children: &[Child<K, V>], key: &Q) -> usize {
    children[1..].partition_point(|(start, _)| start.borrow() <= key)
}

/// A position in a map: the rest of a leaf, and the subtrees after it with the nearest last.
struct Cursor<'a, K, V> {
    entries: &'a [(K, V)],
    subtrees: Vec<&'a Node<K, V>>,
}

impl<'a, K, V> Cursor<'a, K, V> {
    fn new(map: &'a PersistentMap<K, V>) -> Self {
        let mut cursor = Self { entries: &[], subtrees: Vec::new() };
        map.root.iter().for_each(|root| cursor.open(root));
        cursor
    }

    fn open(&mut self, node: &'a Node<K, V>) {
        match node {
            Node::Leaf(entries) => self.entries = entries,
            Node::Branch(children) => self.subtrees.extend(children.iter().rev().map(|(_, child)| &**child)),
        }
    }

    /// Returns the next subtree, if the cursor is not inside a leaf.
    fn subtree(&self) -> Option<&'a Node<K, V>> {
        self.subtrees.last().copied().filter(|_| self.entries.is_empty())
    }

    fn key(&self) -> Option<&'a K> {
        self.entries.first().map(|(key, _)| key).or_else(|| self.subtree().map(Node::first_key))
    }
}

impl<'a, K, V> Iterator for Cursor<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        while self.entries.is_empty() {
            let node = self.subtrees.pop()?;
            self.open(node);
        }
        let ((key, value), rest) = self.entries.split_first()?;
        self.entries = rest;
        Some((key, value))
    }
}

/// Skips the subtrees that both cursors are at, and compares their next keys. A cursor at its end compares greater.
/// Returns `None` if both are at their ends.
fn align<K: Ord, V>(old: &mut Cursor<'_, K, V>, new: &mut Cursor<'_, K, V>) -> Option<Ordering> {
    while let (Some(left), Some(right)) = (old.subtree(), new.subtree()) {
        if std::ptr::eq(left, right) {
            old.subtrees.pop();
            new.subtrees.pop();
        } else if left.height() > right.height() {
            old.subtrees.pop();
            old.open(left);
        } else if right.height() > 0 {
            new.subtrees.pop();
            new.open(right);
        } else {
            break;
        }
    }
    match (old.key(), new.key()) {
        (None, None) => None,
        (Some(_), None) => Some(Ordering::Less),
        (None, Some(_)) => Some(Ordering::Greater),
        (Some(left), Some(right)) => Some(left.cmp(right)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::cell::Cell;
    use std::collections::{BTreeMap, BTreeSet};

    proptest! {
        #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

        /// Each edit writes or removes a run of keys, so that nodes at every level are split and emptied.
        #[test]
        fn behaves_like_btree_map(edits in prop::collection::vec((0..3_000_u32, 1..900_u32, prop::option::of(0..3_u8)), 1..12)) {
            let (mut map, mut model) = (PersistentMap::default(), BTreeMap::new());
            for (start, count, value) in edits {
                let (old_map, old_model) = (map.clone(), model.clone());
                for key in start..start + count {
                    match value {
                        Some(value) => prop_assert_eq!(map.insert(key, value), model.insert(key, value)),
                        None => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                    }
                }
                prop_assert!(map.iter().eq(&model) && map.len() == model.len());
                prop_assert!(old_map.iter().eq(&old_model), "a clone must not change");
                prop_assert!(map.iter_from(|key| *key < start).eq(model.range(start..)));
                let keys: BTreeSet<&u32> = model.keys().chain(old_model.keys()).collect();
                let all = keys.into_iter().map(|key| Difference { key, old: old_model.get(key), new: model.get(key) });
                prop_assert!(map.diff(&old_map).eq(all.filter(|difference| difference.old != difference.new)));
            }
        }
    }

    thread_local!(static COMPARISONS: Cell<usize> = const { Cell::new(0) });

    #[derive(Clone)]
    struct Counted;

    impl PartialEq for Counted {
        fn eq(&self, _: &Self) -> bool {
            COMPARISONS.set(COMPARISONS.get() + 1);
            true
        }
    }

    #[test]
    fn diff_skips_shared_nodes() {
        let mut map: PersistentMap<u32, Counted> = (0..20_000).map(|key| (key * 100, Counted)).collect();
        // The insertions split nodes, and the removals empty some at two levels.
        for (key, is_added) in (1..100).map(|key| (key, true)).chain((0..1_000).map(|key| (key * 100, false))) {
            let old = map.clone();
            map.set(key, is_added.then_some(Counted));
            COMPARISONS.set(0);
            assert_eq!(map.diff(&old).map(|difference| *difference.key).collect::<Vec<_>>(), [key]);
            assert!(COMPARISONS.get() <= 2 * MAX_NODE_LEN, "{} values compared for key {key}", COMPARISONS.get());
        }
    }
}
