//! Indexes for matching Service selectors against labels, so that a change costs no scan of its namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Labels, or a selector that requires all of them.
pub type Labels = BTreeMap<String, String>;

/// Returns true if `selector` selects an object with `labels`. An empty selector selects nothing.
pub fn selects(selector: &Labels, labels: &Labels) -> bool {
    !selector.is_empty() && selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// Names by label key and value.
#[derive(Default)]
pub struct LabelIndex(BTreeMap<String, BTreeMap<String, BTreeSet<String>>>);

impl LabelIndex {
    /// Returns the names under one label.
    pub fn names(&self, (key, value): (&String, &String)) -> &BTreeSet<String> {
        static NO_NAMES: BTreeSet<String> = BTreeSet::new();
        self.0.get(key).and_then(|values| values.get(value)).unwrap_or(&NO_NAMES)
    }

    /// Returns the one of `labels` that has the fewest names.
    pub fn rarest<'a>(&self, labels: &'a Labels) -> Option<(&'a String, &'a String)> {
        labels.iter().min_by_key(|label| self.names(*label).len())
    }

    /// Adds a name under one label.
    pub fn insert(&mut self, (key, value): (&String, &String), name: &str) {
        self.0.entry(key.clone()).or_default().entry(value.clone()).or_default().insert(name.to_owned());
    }

    /// Removes a name from under all of `labels`.
    pub fn remove(&mut self, labels: &Labels, name: &str) {
        for (key, value) in labels {
            let Some(values) = self.0.get_mut(key) else { continue };
            if values.get_mut(value).is_some_and(|names| names.remove(name) && names.is_empty()) {
                values.remove(value);
            }
            if values.is_empty() {
                self.0.remove(key);
            }
        }
    }
}

/// Objects by name that can also be found by a selector.
pub struct Selectable<T> {
    items: BTreeMap<String, (Labels, Arc<T>)>,
    index: LabelIndex,
}

impl<T> Default for Selectable<T> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), index: LabelIndex::default() }
    }
}

impl<T> Selectable<T> {
    /// Adds, replaces or removes an object, and returns the labels that it had.
    pub fn set(&mut self, name: &str, item: Option<(Labels, T)>) -> Option<Labels> {
        let old_labels = self.items.remove(name).map(|(labels, _)| labels);
        if let Some(labels) = &old_labels {
            self.index.remove(labels, name);
        }
        if let Some((labels, object)) = item {
            labels.iter().for_each(|label| self.index.insert(label, name));
            self.items.insert(name.to_owned(), (labels, Arc::new(object)));
        }
        old_labels
    }

    /// Returns the object with this name.
    pub fn get(&self, name: &str) -> Option<&Arc<T>> {
        self.items.get(name).map(|(_, object)| object)
    }

    /// Returns all names and objects, ordered by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&String, &Arc<T>)> {
        self.items.iter().map(|(name, (_, object))| (name, object))
    }

    /// Returns the objects that `selector` selects, ordered by name.
    pub fn select(&self, selector: &Labels) -> Vec<Arc<T>> {
        let candidates = self.index.rarest(selector).into_iter().flat_map(|label| self.index.names(label));
        let items = candidates.filter_map(|name| self.items.get(name));
        items.filter(|(labels, _)| selects(selector, labels)).map(|(_, object)| object.clone()).collect()
    }
}
