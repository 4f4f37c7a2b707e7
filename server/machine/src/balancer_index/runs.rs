//! A set of addresses, stored as maximal runs so that the first address outside it is found in one step.

use fairlead_proto::model::pool::{AddressRange, next_address, previous_address};
use rpds::RedBlackTreeMapSync as Map;
use std::net::IpAddr;

/// The last address of each run, by its first.
#[derive(Clone, Default)]
pub(super) struct Runs(Map<IpAddr, IpAddr>);

impl Runs {
    /// Adds or removes an address.
    pub(super) fn set(&mut self, address: IpAddr, is_member: bool) {
        match (self.run_at(address), is_member) {
            (None, true) => self.join(address),
            (Some(run), false) => self.split(run, address),
            _ => {}
        }
    }

    /// Returns the first address of `range` that is not in the set.
    pub(super) fn first_absent(&self, range: AddressRange) -> Option<IpAddr> {
        let absent = self.run_at(range.first).map_or(Some(range.first), |run| next_address(run.last));
        absent.filter(|absent| range.contains(*absent))
    }

    /// Returns the number of addresses of `range` that are not in the set. O(runs in the range).
    pub(super) fn count_absent(&self, range: AddressRange) -> u128 {
        let start = self.run_at(range.first).map_or(range.first, |run| run.first);
        let runs = self.0.range(start..=range.last);
        let runs =
            runs.map(|(first, last)| AddressRange { first: range.first.max(*first), last: range.last.min(*last) });
        runs.fold(range.size(), |absent, run| absent.saturating_sub(run.size()))
    }

    fn join(&mut self, address: IpAddr) {
        let before = previous_address(address).and_then(|previous| self.run_at(previous));
        let after = next_address(address).and_then(|next| self.run_at(next));
        if let Some(after) = after {
            self.0.remove_mut(&after.first);
        }
        self.0.insert_mut(before.map_or(address, |run| run.first), after.map_or(address, |run| run.last));
    }

    fn split(&mut self, run: AddressRange, address: IpAddr) {
        self.0.remove_mut(&run.first);
        if let Some(previous) = previous_address(address).filter(|previous| run.contains(*previous)) {
            self.0.insert_mut(run.first, previous);
        }
        if let Some(next) = next_address(address).filter(|next| run.contains(*next)) {
            self.0.insert_mut(next, run.last);
        }
    }

    fn run_at(&self, address: IpAddr) -> Option<AddressRange> {
        let (first, last) = self.0.range(..=address).next_back()?;
        Some(AddressRange { first: *first, last: *last }).filter(|run| run.contains(address))
    }
}

/// Lists the runs in order, whatever the shape of the tree.
impl std::fmt::Debug for Runs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.0.iter()).finish()
    }
}
