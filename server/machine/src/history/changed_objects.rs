//! The objects that differ between an earlier revision and the current state.

use super::entries::{HistoryEntry, entries_after};
use super::{Compacted, Event, History};
use crate::{Packed, State};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The objects that were written after some revision, with their values at that revision. Its cost follows the changes,
/// and not the size of the Endpoints objects that they are in.
pub struct ChangedObjects<'a> {
    state: &'a State,
    /// The previous values of all kinds except Endpoints. `None` means that the object did not exist.
    objects: BTreeMap<Key, Option<ObjectRef>>,
    endpoints: BTreeMap<Key, ChangedEndpoints<'a>>,
}

struct ChangedEndpoints<'a> {
    /// The first event after the revision.
    first: &'a Event,
    /// The addresses at which endpoints may have changed, or `None` unless all events are partial.
    addresses: Option<BTreeSet<String>>,
}

impl<'a> ChangedObjects<'a> {
    /// Collects the changes after `revision`. `history` must end at `state`.
    ///
    /// # Errors
    /// Returns [`Compacted`] if events after that revision have been evicted.
    pub fn new(state: &'a State, history: &'a History, revision: u64) -> Result<Self, Compacted> {
        Ok(Self::from_entries(state, entries_after(history, revision)?))
    }

    /// Collects the changes in `entries`, which are in order and from the history that ends at `state`.
    pub(crate) fn from_entries(state: &'a State, entries: impl Iterator<Item = HistoryEntry<'a>>) -> Self {
        let mut changed = Self { state, objects: BTreeMap::new(), endpoints: BTreeMap::new() };
        for HistoryEntry { revision, event } in entries {
            if event.key.kind == Kind::Endpoints {
                changed.add_endpoints(revision, event);
            } else if !changed.objects.contains_key(&event.key) {
                changed.objects.insert(event.key.clone(), event.old_object());
            }
        }
        changed
    }

    fn add_endpoints(&mut self, revision: u64, event: &'a Event) {
        let first = || ChangedEndpoints { first: event, addresses: Some(BTreeSet::new()) };
        let changed = self.endpoints.entry(event.key.clone()).or_insert_with(first);
        match &mut changed.addresses {
            Some(addresses) if event.partial.is_some() => {
                let change = event.change(revision);
                let records = change.old.iter().chain(&change.new).filter_map(|object| object.as_endpoints());
                addresses.extend(records.flat_map(|record| &record.endpoints).map(|endpoint| endpoint.address.clone()));
            }
            addresses => *addresses = None,
        }
    }

    /// Returns the changed objects of a kind other than Endpoints, with their previous values.
    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = (&Key, &Option<ObjectRef>)> {
        self.objects.range(Key::new(kind, "", "")..).take_while(move |(key, _)| key.kind == kind)
    }

    /// Returns the keys of the Services that changed, or whose Endpoints did.
    #[must_use]
    pub fn services(&self) -> BTreeSet<Key> {
        let keys = self.of_kind(Kind::Service).map(|(key, _)| key).chain(self.endpoints.keys());
        keys.map(|key| Key { kind: Kind::Service, ..key.clone() }).collect()
    }

    /// Returns the previous and the current value of an object of a kind other than Endpoints.
    #[must_use]
    pub fn versions(&self, key: &Key) -> [Option<ObjectRef>; 2] {
        let current = self.state.get(key);
        [self.objects.get(key).unwrap_or(&current).clone(), current]
    }

    /// Returns the previous and the current Endpoints of a Service.
    #[must_use]
    pub fn complete_endpoints(&self, service: &Key) -> [Option<ObjectRef>; 2] {
        let key = Key { kind: Kind::Endpoints, ..service.clone() };
        let current = self.state.get(&key);
        [self.endpoints.get(&key).map_or_else(|| current.clone(), |changed| changed.first.old_object()), current]
    }

    /// Like [`Self::complete_endpoints`], but may leave out the addresses at which no endpoint has changed.
    #[must_use]
    pub fn partial_endpoints(&self, service: &Key) -> [Option<ObjectRef>; 2] {
        let key = Key { kind: Kind::Endpoints, ..service.clone() };
        match self.endpoints.get(&key) {
            None => [None, None],
            Some(ChangedEndpoints { addresses: None, .. }) => self.complete_endpoints(service),
            Some(ChangedEndpoints { first, addresses: Some(addresses) }) => {
                let partial =
                    |version: Option<&Packed>| Some(Arc::new(version?.as_large()?.at_addresses(addresses).into()));
                [first.old.as_ref(), self.state.packed(&key)].map(partial)
            }
        }
    }
}
