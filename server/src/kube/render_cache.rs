//! A cache of serialized objects. Each revision belongs to exactly one object, so view, format and revision identify
//! the bytes. Lists of an unchanged cluster, and all watchers that use the same format, share them.

use crate::kube::render::render_text;
use crate::kube::view::View;
use bytes::Bytes;
use fairlead_kube::accept::MetaVersion;
use fairlead_kube::table::{self, IncludeObject, Layout, TableKind};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::ObjectRef;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

/// Maximum size of one cache generation, in bytes. The cache holds two generations.
const GENERATION_BYTES: usize = 24 << 20;
/// Approximate bookkeeping cost of one entry, in bytes.
const ENTRY_OVERHEAD: usize = 160;

/// The format in which one item is serialized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ItemFormat {
    /// The full object, as JSON.
    Whole,
    /// Only the metadata, as `PartialObjectMetadata`.
    Partial(MetaVersion),
    /// A table row. Rows show ages, so the format includes the current time in seconds since the Unix epoch.
    Row(IncludeObject, MetaVersion, i64),
}

/// A size-limited cache of serialized objects, with two generations. Entries that are used again move to the young
/// generation; the rest are dropped with the old one.
#[derive(Default)]
pub struct RenderCache(Mutex<Generations>);

type CacheKey = (View, ItemFormat, u64);
/// The serialized items that a view produces from one stored object.
type RenderedItems = Arc<[Bytes]>;

#[derive(Default)]
struct Generations {
    young: HashMap<CacheKey, RenderedItems>,
    old: HashMap<CacheKey, RenderedItems>,
    bytes: usize,
}

impl Generations {
    fn get(&mut self, key: &CacheKey) -> Option<RenderedItems> {
        if let Some(found) = self.young.get(key) {
            return Some(found.clone());
        }
        let found = self.old.remove(key)?;
        self.insert(*key, found.clone());
        Some(found)
    }

    fn insert(&mut self, key: CacheKey, items: RenderedItems) {
        self.bytes += items.iter().map(Bytes::len).sum::<usize>() + ENTRY_OVERHEAD;
        self.young.insert(key, items);
        if self.bytes > GENERATION_BYTES {
            self.old = std::mem::take(&mut self.young);
            self.bytes = 0;
        }
    }
}

impl RenderCache {
    /// Returns the serialized items that `view` produces from `objects`, in order. Objects without a revision are never
    /// cached.
    #[must_use]
    pub fn get_or_render(&self, view: View, format: ItemFormat, objects: &[ObjectRef]) -> Vec<Bytes> {
        let mut slots: Vec<Option<RenderedItems>> = {
            let mut generations = self.0.locked();
            objects.iter().map(|object| generations.get(&(view, format, object.metadata().revision))).collect()
        };
        let mut new_entries = Vec::new();
        for (slot, object) in slots.iter_mut().zip(objects) {
            if slot.is_none() {
                let items: RenderedItems = if format == ItemFormat::Whole && view.serves_directly(object.object_kind())
                {
                    // The exact size, because the cache counts it.
                    [Bytes::copy_from_slice(&render_text(object))].into()
                } else {
                    view.render(object).iter().map(|value| serialize_item(view.layout(), format, value)).collect()
                };
                new_entries.push(((view, format, object.metadata().revision), items.clone()));
                *slot = Some(items);
            }
        }
        if !new_entries.is_empty() {
            let mut generations = self.0.locked();
            for (key, items) in new_entries.into_iter().filter(|(key, _)| key.2 != 0) {
                generations.insert(key, items);
            }
        }
        slots.into_iter().flatten().flat_map(|items| items.iter().cloned().collect::<Vec<_>>()).collect()
    }
}

/// Serializes a rendered object in `format`.
#[must_use]
pub fn serialize(table_kind: TableKind, format: ItemFormat, value: &Value) -> Bytes {
    serialize_item(table_kind.into(), format, value)
}

/// Like [`serialize`], for any table.
pub(super) fn serialize_item(layout: Layout, format: ItemFormat, value: &Value) -> Bytes {
    let text = match format {
        ItemFormat::Whole => value.to_string(),
        ItemFormat::Partial(version) => table::partial_metadata(value, version).to_string(),
        ItemFormat::Row(include, version, now) => layout.render_row(value, include, version, now).to_string(),
    };
    Bytes::from(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{Kind, ObjectMeta, Service};

    fn service(revision: u64) -> ObjectRef {
        let metadata = ObjectMeta { name: format!("s{revision}"), revision, ..ObjectMeta::default() };
        Arc::new(Service { metadata: Some(metadata), ..Service::default() }.into())
    }

    #[test]
    fn caches_each_format_separately() {
        let (cache, view) = (RenderCache::default(), View::Own(Kind::Service));
        let objects = [service(1), service(2)];
        let first = cache.get_or_render(view, ItemFormat::Whole, &objects);
        let second = cache.get_or_render(view, ItemFormat::Whole, &objects);
        assert_eq!(first.len(), 2);
        for (left, right) in first.iter().zip(&second) {
            assert_eq!(left.as_ptr(), right.as_ptr(), "cached bytes should be shared");
        }
        let rows = cache.get_or_render(view, ItemFormat::Row(IncludeObject::Metadata, MetaVersion::V1, 100), &objects);
        assert!(rows[0].starts_with(b"{\"cells\":[\"s1\""), "{:?}", rows[0]);
        assert!(
            cache.get_or_render(view, ItemFormat::Partial(MetaVersion::V1), &objects)[0]
                .starts_with(b"{\"kind\":\"PartialObjectMetadata\"")
        );
    }

    #[test]
    fn limits_size_and_retains_used_entries() {
        let (cache, view) = (RenderCache::default(), View::Own(Kind::Service));
        let original = cache.get_or_render(view, ItemFormat::Whole, &[service(1)]);
        for round in 0..20_u64 {
            let batch: Vec<ObjectRef> = (0..20_000).map(|number| service(2 + round * 20_000 + number)).collect();
            let _ = cache.get_or_render(view, ItemFormat::Whole, &batch);
            assert_eq!(
                cache.get_or_render(view, ItemFormat::Whole, &[service(1)])[0].as_ptr(),
                original[0].as_ptr(),
                "{round}"
            );
        }
        let generations = cache.0.lock().unwrap();
        let total_bytes = |map: &HashMap<CacheKey, RenderedItems>| {
            map.values().flat_map(|items| items.iter()).map(Bytes::len).sum::<usize>()
        };
        assert!(total_bytes(&generations.young) + total_bytes(&generations.old) <= 2 * GENERATION_BYTES);
    }
}
