//! A persistent queue whose items have consecutive indexes. Cloning is O(1).
//!
//! Items are stored in chunks, which keeps the underlying tree small and makes rebalancing rare.

use rpds::RedBlackTreeMapSync;
use std::ops::Range;

/// The number of items per chunk. The first write to a chunk after a clone copies the whole chunk.
const CHUNK_SIZE: u64 = 32;

/// A queue of items with consecutive `u64` indexes.
#[derive(Clone, Debug)]
pub(super) struct ChunkedQueue<T> {
    chunks: RedBlackTreeMapSync<u64, [Option<T>; CHUNK_SIZE as usize]>,
    indexes: Range<u64>,
}

impl<T> Default for ChunkedQueue<T> {
    fn default() -> Self {
        Self { chunks: RedBlackTreeMapSync::new_sync(), indexes: 0..0 }
    }
}

impl<T: Clone> ChunkedQueue<T> {
    /// Returns the range of indexes in the queue.
    pub(super) fn indexes(&self) -> Range<u64> {
        self.indexes.clone()
    }

    pub(super) fn get(&self, index: u64) -> Option<&T> {
        self.chunks.get(&(index / CHUNK_SIZE))?[offset_in_chunk(index)].as_ref()
    }

    /// Returns the items and their indexes, starting at `index`.
    pub(super) fn iter_from(&self, index: u64) -> impl Iterator<Item = (u64, &T)> {
        let (start, end) = (index.max(self.indexes.start), self.indexes.end);
        // One look-up in the tree serves a whole chunk.
        let numbers = start / CHUNK_SIZE..end.div_ceil(CHUNK_SIZE);
        let chunks = numbers.filter_map(|number| Some((number * CHUNK_SIZE, self.chunks.get(&number)?)));
        chunks.flat_map(move |(first, chunk)| {
            let indexes = start.max(first)..end.min(first.saturating_add(CHUNK_SIZE));
            indexes.filter_map(move |index| Some((index, chunk[offset_in_chunk(index)].as_ref()?)))
        })
    }

    /// Replaces an item or appends the next one. The first item of an empty queue may have any index.
    pub(super) fn insert(&mut self, index: u64, item: T) {
        if self.indexes.is_empty() {
            *self = Self { indexes: index..index, ..Self::default() };
        }
        debug_assert!((self.indexes.start..=self.indexes.end).contains(&index), "index {index} would leave a gap");
        self.indexes.end = self.indexes.end.max(index.saturating_add(1));
        if let Some(chunk) = self.chunks.get_mut(&(index / CHUNK_SIZE)) {
            chunk[offset_in_chunk(index)] = Some(item);
        } else {
            let mut chunk = [const { None }; CHUNK_SIZE as usize];
            chunk[offset_in_chunk(index)] = Some(item);
            self.chunks.insert_mut(index / CHUNK_SIZE, chunk);
        }
    }

    /// Removes and returns the first item and its index.
    pub(super) fn pop_front(&mut self) -> Option<(u64, T)> {
        let index = self.indexes.next()?;
        let item = self.chunks.get_mut(&(index / CHUNK_SIZE))?[offset_in_chunk(index)].take()?;
        if offset_in_chunk(self.indexes.start) == 0 {
            self.chunks.remove_mut(&(index / CHUNK_SIZE));
        }
        Some((index, item))
    }
}

fn offset_in_chunk(index: u64) -> usize {
    (index % CHUNK_SIZE) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn matches_ordered_map_and_clones_are_independent(
            first in 0_u64..100,
            steps in proptest::collection::vec((0_usize..70, 0..70), 0..10),
        ) {
            let (mut queue, mut map, mut indexes, mut clones) = (ChunkedQueue::default(), BTreeMap::new(), first.., Vec::new());
            for (added, popped) in steps {
                for index in indexes.by_ref().take(added) {
                    queue.insert(index, !index);
                    map.insert(index, !index);
                }
                for _ in 0..popped {
                    prop_assert_eq!(queue.pop_front(), map.pop_first());
                }
                prop_assert!(queue.chunks.size() <= map.len() / CHUNK_SIZE as usize + 2);
                clones.push((queue.clone(), map.clone()));
            }
            for (queue, map) in clones {
                prop_assert!(queue.indexes().eq(map.keys().copied()));
                prop_assert!(queue.iter_from(120).eq(map.range(120..).map(|(index, item)| (*index, item))));
            }
        }
    }
}
