//! Tracks the size of the Raft log, so that it can be purged by bytes as well as by entry count. Performs no I/O.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Consecutive entries are counted in segments of about this many bytes.
const STEP: u64 = 4 << 20;

/// Approximate size of the log, tracked per segment.
#[derive(Default)]
pub struct LogSize(Mutex<VecDeque<Step>>);

struct Step {
    last: u64,
    bytes: u64,
}

impl LogSize {
    /// Records an appended entry.
    pub fn add(&self, index: u64, bytes: usize) {
        let (bytes, mut steps) = (bytes as u64, self.lock());
        match steps.back_mut().filter(|step| step.bytes < STEP) {
            Some(step) => (step.last, step.bytes) = (index, step.bytes + bytes),
            None => steps.push_back(Step { last: index, bytes }),
        }
    }

    /// Records that the entries up to and including `index` were purged.
    pub fn purge(&self, index: u64) {
        let mut steps = self.lock();
        while steps.front().is_some_and(|step| step.last <= index) {
            steps.pop_front();
        }
    }

    /// Records that the entries starting at `from` were truncated.
    pub fn truncate(&self, from: u64) {
        let mut steps = self.lock();
        while steps.len() > 1 && steps.get(steps.len() - 2).is_some_and(|before| before.last + 1 >= from) {
            steps.pop_back();
        }
    }

    /// If the log exceeds `max_bytes`, returns the last index to purge to shrink it to half of that.
    #[must_use]
    pub fn surplus(&self, most: u64) -> Option<u64> {
        let steps = self.lock();
        let mut over = steps.iter().map(|step| step.bytes).sum::<u64>();
        if over <= most {
            return None;
        }
        steps.iter().find_map(|step| {
            over -= step.bytes;
            (over <= most / 2).then_some(step.last)
        })
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Step>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_target_drops_oldest_segments() {
        let size = LogSize::default();
        (1..=100).for_each(|index| size.add(index, 1 << 20));
        assert_eq!((size.surplus(100 << 20), size.surplus(99 << 20)), (None, Some(52)), "each segment holds 4 entries");
        size.purge(52);
        assert_eq!((size.surplus(48 << 20), size.surplus(40 << 20)), (None, Some(80)));
        size.truncate(61);
        assert_eq!((size.surplus(8 << 20), size.surplus(7 << 20)), (None, Some(60)));
        size.add(61, 1);
        size.purge(61);
        assert_eq!(size.surplus(0), None);
    }
}
