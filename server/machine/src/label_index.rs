//! Indexes that find the pods of a selector, and the selectors of a pod, without scanning a namespace.
//!
//! Both hold hashes of labels instead of their text, to save memory. A result is therefore a superset, which the caller
//! must check against the objects.

use fairlead_proto::model::Key;
use rpds::RedBlackTreeSetSync as Set;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::ops::Bound;
use std::sync::Arc;

type Labels = BTreeMap<String, String>;

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Returns the hashes under which [`LabelIndex`] holds an object with these labels.
pub(crate) fn label_hashes<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> Vec<u64> {
    labels.into_iter().map(hash).collect()
}

/// Objects by label.
#[derive(Clone, Debug, Default)]
pub(crate) struct LabelIndex(Set<(u64, Arc<Key>)>);

impl LabelIndex {
    pub(crate) fn insert(&mut self, key: &Arc<Key>, labels: &[u64]) {
        labels.iter().for_each(|label| self.0.insert_mut((*label, key.clone())));
    }

    pub(crate) fn remove(&mut self, key: &Arc<Key>, labels: &[u64]) {
        for label in labels {
            self.0.remove_mut(&(*label, key.clone()));
        }
    }

    /// Returns the keys between `after` and `before` that have all `labels`, in order. There are none if `labels` is
    /// empty.
    ///
    /// Each label in turn skips ahead to the others' position, so the rarest one decides the cost.
    pub(crate) fn with_labels(&self, labels: Vec<u64>, after: Key, before: Option<Key>) -> impl Iterator<Item = &Key> {
        let seek = move |label: u64, from: Bound<&Arc<Key>>| {
            let from = from.map(|key| (label, key.clone()));
            let (found, key) = self.0.range((from, Bound::Unbounded)).next()?;
            (*found == label && before.as_ref().is_none_or(|before| **key < *before)).then_some(key)
        };
        let mut previous = Arc::new(after);
        std::iter::from_fn(move || {
            let (mut candidate, mut agreeing) = (seek(*labels.first()?, Bound::Excluded(&previous))?, 1);
            for label in labels.iter().cycle().skip(1) {
                if agreeing == labels.len() {
                    break;
                }
                let found = seek(*label, Bound::Included(candidate))?;
                agreeing = if found == candidate { agreeing + 1 } else { 1 };
                candidate = found;
            }
            previous = candidate.clone();
            Some(&**candidate)
        })
    }
}

/// One label of a selector: the hash of the namespace and the labels before it, and its own hash.
pub(crate) type SelectorStep = (u64, u64);

/// Returns the steps under which [`SelectorIndex`] holds a selector.
pub(crate) fn selector_steps(namespace: &str, selector: &Labels) -> Vec<SelectorStep> {
    let extend = |prefix: &mut u64, label| {
        let step = (*prefix, hash(label));
        *prefix = hash(step);
        Some(step)
    };
    selector.iter().scan(hash(namespace), extend).collect()
}

/// Services by selector. It is a trie of sorted labels, so Services that share some labels do not slow each other down.
///
/// An entry is a step of a selector, whether more follow, and the Service's name.
#[derive(Clone, Debug, Default)]
pub(crate) struct SelectorIndex(Set<(SelectorStep, bool, Arc<str>)>);

impl SelectorIndex {
    pub(crate) fn insert(&mut self, service: &str, selector: &[SelectorStep]) {
        Self::entries(service, selector).for_each(|entry| self.0.insert_mut(entry));
    }

    pub(crate) fn remove(&mut self, service: &str, selector: &[SelectorStep]) {
        for entry in Self::entries(service, selector) {
            self.0.remove_mut(&entry);
        }
    }

    fn entries(service: &str, selector: &[SelectorStep]) -> impl Iterator<Item = (SelectorStep, bool, Arc<str>)> {
        let service: Arc<str> = service.into();
        (1..).zip(selector).map(move |(length, step)| (*step, length < selector.len(), service.clone()))
    }

    /// Returns the names of the Services in `namespace` whose selectors are subsets of `labels`.
    ///
    /// The labels and the steps from a prefix skip ahead to each other, so the shorter list decides the cost.
    pub(crate) fn selecting(&self, namespace: &str, labels: &Labels) -> Vec<&str> {
        let (mut services, no_name) = (Vec::new(), Arc::<str>::default());
        let mut labels: Vec<u64> = labels.iter().map(hash).collect();
        labels.sort_unstable();
        // The prefixes that match and that some selector continues.
        let mut prefixes = vec![hash(namespace)];
        while let Some(prefix) = prefixes.pop() {
            let mut remaining = labels.as_slice();
            while let Some(&wanted) = remaining.first() {
                let mut entries = self.0.range(((prefix, wanted), false, no_name.clone())..).peekable();
                let Some(step) = entries.peek().map(|entry| entry.0).filter(|step| step.0 == prefix) else { break };
                let (passed, rest) = remaining.split_at(remaining.partition_point(|label| *label <= step.1));
                remaining = rest;
                if passed.last() != Some(&step.1) {
                    continue;
                }
                for (_, continues, service) in entries.take_while(|entry| entry.0 == step) {
                    if *continues {
                        prefixes.push(hash(step));
                        break;
                    }
                    services.push(&**service);
                }
            }
        }
        services
    }
}

#[cfg(any(test, feature = "fixtures"))]
pub(crate) fn dump(labels: &LabelIndex, selectors: &SelectorIndex) -> String {
    format!("{:?} {:?}", Vec::from_iter(&labels.0), Vec::from_iter(&selectors.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::Kind;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn label_sets() -> impl Strategy<Value = Vec<Labels>> {
        prop::collection::vec(prop::collection::btree_map("[a-d]", "[xy]", 0..4), 1..24)
    }

    fn selects(selector: &Labels, labels: &Labels) -> bool {
        !selector.is_empty() && selector.iter().all(|(label, value)| labels.get(label) == Some(value))
    }

    fn hashes(labels: &Labels) -> Vec<u64> {
        label_hashes(labels.iter().map(|(label, value)| (label.as_str(), value.as_str())))
    }

    proptest! {
        #[test]
        fn both_indexes_agree_with_a_scan(pods in label_sets(), selectors in label_sets()) {
            let name = |number: usize| format!("{number:02}");
            let (mut by_label, mut by_selector) = (LabelIndex::default(), SelectorIndex::default());
            for (number, labels) in pods.iter().enumerate() {
                by_label.insert(&Arc::new(Key::new(Kind::Pod, "a", name(number))), &hashes(labels));
            }
            for (number, selector) in selectors.iter().enumerate() {
                by_selector.insert(&name(number), &selector_steps("a", selector));
                by_selector.insert("elsewhere", &selector_steps("b", selector));
            }
            for selector in &selectors {
                let found = by_label.with_labels(hashes(selector), Key::new(Kind::Pod, "", ""), None);
                let expected = (0..pods.len()).filter(|number| selects(selector, &pods[*number])).map(name);
                prop_assert_eq!(found.map(|key| key.name.clone()).collect::<Vec<_>>(), expected.collect::<Vec<_>>());
            }
            for labels in &pods {
                let found: BTreeSet<_> = by_selector.selecting("a", labels).into_iter().map(str::to_owned).collect();
                let expected = (0..selectors.len()).filter(|number| selects(&selectors[*number], labels)).map(name);
                prop_assert_eq!(found, expected.collect::<BTreeSet<_>>());
            }
        }
    }
}
