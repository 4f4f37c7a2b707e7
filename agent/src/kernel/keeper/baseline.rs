//! Remembers how the kernel lists a table that was just written, to notice later changes of its content. Pure.
//!
//! The kernel lists rules as bytecode that only `nft` can translate back, and starting `nft` for each check would cost far
//! more. A keeper therefore compares each listing with the first one after its own write.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A part of a table that is compared by itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    Table,
    Chain(String),
    Elements(String),
    /// The kernel stores the end of a range as an element of its own.
    RangeEnds(String),
}

/// A hash for each element of a set, and a single one for any other part.
pub(super) type Hashes = BTreeMap<Part, BTreeSet<u64>>;

#[derive(Clone, Debug, Default)]
pub(super) struct Baseline {
    known: Hashes,
    /// How many elements the keeper has added since a set was last read.
    added: BTreeMap<Part, usize>,
}

impl Baseline {
    /// Records that the keeper has written or removed a chain.
    pub fn forget_chain(&mut self, name: &str) {
        self.known.remove(&Part::Chain(name.to_owned()));
    }

    /// Records that the keeper has added elements to a set.
    pub fn expect_elements(&mut self, set: &str, count: usize) {
        for part in [Part::Elements(set.to_owned()), Part::RangeEnds(set.to_owned())] {
            *self.added.entry(part).or_default() += count;
        }
    }

    /// Describes each part with content that the keeper has not written. What is missing shows in the counts.
    pub fn differences(&self, listed: &Hashes) -> Vec<String> {
        let has_changed = |(part, hashes): &(&Part, &BTreeSet<u64>)| {
            let expected = self.added.get(part).copied().unwrap_or(0);
            self.known.get(part).is_some_and(|known| hashes.difference(known).count() > expected)
        };
        listed.iter().filter(has_changed).map(|(part, _)| part.to_string()).collect()
    }

    /// Takes a listing that has no differences.
    pub fn learn(&mut self, listed: Hashes) {
        self.added.retain(|part, _| !listed.contains_key(part));
        self.known.extend(listed);
    }
}

/// Says that the part has changed.
impl fmt::Display for Part {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Table => write!(formatter, "the table was replaced or disabled"),
            Self::Chain(name) => write!(formatter, "chain {name} has changed"),
            Self::Elements(set) => write!(formatter, "set {set} has other elements"),
            Self::RangeEnds(set) => write!(formatter, "set {set} has other ranges"),
        }
    }
}
