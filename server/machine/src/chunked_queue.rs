//! A persistent queue whose items have consecutive indexes. Cloning is O(1).
//!
//! Items are stored in chunks, which keeps the underlying tree small and makes rebalancing rare.

use rpds::RedBlackTreeMapSync;
use std::ops::Range;

/// The number of items per chunk. The first write to a chunk after a clone copies the whole chunk.
const CHUNK: u64 = 32;

/// A queue of items with consecutive `u64` indexes.
#[derive(Clone, Debug)]
pub(super) struct Dense<T> {
    chunks: RedBlackTreeMapSync<u64, [Option<T>; CHUNK as usize]>,
    numbers: Range<u64>,
}

impl<T> Default for Dense<T> {
    fn default() -> Self {
        Self { chunks: RedBlackTreeMapSync::new_sync(), numbers: 0..0 }
    }
}

impl<T: Clone> Dense<T> {
    /// Returns the range of indexes in the queue.
    pub(super) fn numbers(&self) -> Range<u64> {
        self.numbers.clone()
    }

    pub(super) fn get(&self, number: u64) -> Option<&T> {
        self.chunks.get(&(number / CHUNK))?[place(number)].as_ref()
    }

    /// Returns the items and their indexes, starting at `index`.
    pub(super) fn from(&self, number: u64) -> impl Iterator<Item = (u64, &T)> {
        (number.max(self.numbers.start)..self.numbers.end).filter_map(|number| Some((number, self.get(number)?)))
    }

    /// Replaces an item or appends the next one. The first item of an empty queue may have any index.
    pub(super) fn put(&mut self, number: u64, item: T) {
        if self.numbers.is_empty() {
            *self = Self { numbers: number..number, ..Self::default() };
        }
        debug_assert!((self.numbers.start..=self.numbers.end).contains(&number), "index {number} would leave a gap");
        self.numbers.end = self.numbers.end.max(number.saturating_add(1));
        if let Some(chunk) = self.chunks.get_mut(&(number / CHUNK)) {
            chunk[place(number)] = Some(item);
        } else {
            let mut chunk = [const { None }; CHUNK as usize];
            chunk[place(number)] = Some(item);
            self.chunks.insert_mut(number / CHUNK, chunk);
        }
    }

    /// Removes and returns the first item and its index.
    pub(super) fn pop(&mut self) -> Option<(u64, T)> {
        let number = self.numbers.next()?;
        let item = self.chunks.get_mut(&(number / CHUNK))?[place(number)].take()?;
        if place(self.numbers.start) == 0 {
            self.chunks.remove_mut(&(number / CHUNK));
        }
        Some((number, item))
    }
}

fn place(number: u64) -> usize {
    (number % CHUNK) as usize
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
            let (mut dense, mut map, mut numbers, mut clones) = (Dense::default(), BTreeMap::new(), first.., Vec::new());
            for (added, taken) in steps {
                for number in numbers.by_ref().take(added) {
                    dense.put(number, !number);
                    map.insert(number, !number);
                }
                for _ in 0..taken {
                    prop_assert_eq!(dense.pop(), map.pop_first());
                }
                prop_assert!(dense.chunks.size() <= map.len() / CHUNK as usize + 2);
                clones.push((dense.clone(), map.clone()));
            }
            for (dense, map) in clones {
                prop_assert!(dense.numbers().eq(map.keys().copied()));
                prop_assert!(dense.from(120).eq(map.range(120..).map(|(number, item)| (*number, item))));
            }
        }
    }
}
