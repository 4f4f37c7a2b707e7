//! Tracks the size of the Raft log, so that it can be purged by bytes as well as by entry count. Performs no I/O.

use fairlead_proto::lock::MutexExt as _;
use std::collections::VecDeque;
use std::sync::Mutex;

/// Consecutive entries are counted in segments of about this many bytes.
const SEGMENT_BYTES: u64 = 4 << 20;

/// Approximate size of the log, tracked per segment.
#[derive(Default)]
pub struct LogSize(Mutex<VecDeque<Segment>>);

struct Segment {
    last_index: u64,
    bytes: u64,
}

impl LogSize {
    /// Records an appended entry.
    pub fn add(&self, index: u64, bytes: usize) {
        let (bytes, mut segments) = (bytes as u64, self.0.locked());
        match segments.back_mut().filter(|segment| segment.bytes < SEGMENT_BYTES) {
            Some(segment) => (segment.last_index, segment.bytes) = (index, segment.bytes + bytes),
            None => segments.push_back(Segment { last_index: index, bytes }),
        }
    }

    /// Records that the entries up to and including `index` were purged.
    pub fn purge(&self, index: u64) {
        let mut segments = self.0.locked();
        while segments.front().is_some_and(|segment| segment.last_index <= index) {
            segments.pop_front();
        }
    }

    /// Records that the entries starting at `from` were truncated.
    pub fn truncate(&self, from: u64) {
        let mut segments = self.0.locked();
        while segments.len() > 1
            && segments.get(segments.len() - 2).is_some_and(|previous| previous.last_index + 1 >= from)
        {
            segments.pop_back();
        }
    }

    /// If the log exceeds `max_bytes`, returns the last index to purge to shrink it to half of that.
    #[must_use]
    pub fn purge_target(&self, max_bytes: u64) -> Option<u64> {
        let segments = self.0.locked();
        let mut remaining = segments.iter().map(|segment| segment.bytes).sum::<u64>();
        if remaining <= max_bytes {
            return None;
        }
        segments.iter().find_map(|segment| {
            remaining -= segment.bytes;
            (remaining <= max_bytes / 2).then_some(segment.last_index)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_target_drops_oldest_segments() {
        let size = LogSize::default();
        (1..=100).for_each(|index| size.add(index, 1 << 20));
        assert_eq!(
            (size.purge_target(100 << 20), size.purge_target(99 << 20)),
            (None, Some(52)),
            "each segment holds 4 entries"
        );
        size.purge(52);
        assert_eq!((size.purge_target(48 << 20), size.purge_target(40 << 20)), (None, Some(80)));
        size.truncate(61);
        assert_eq!((size.purge_target(8 << 20), size.purge_target(7 << 20)), (None, Some(60)));
        size.add(61, 1);
        size.purge(61);
        assert_eq!(size.purge_target(0), None);
    }
}
