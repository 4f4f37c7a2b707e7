//! The addresses at which this member dials the others.
//!
//! Raft's membership is the lasting record. A member that has moved may be needed for the quorum that changes that
//! record, so its new address is used as soon as it is verified, and kept here until the membership has caught up.

use crate::storage::raft_types::MemberAddress;
use std::collections::BTreeMap;

/// Raft's membership, and the verified addresses that differ from it.
#[derive(Debug, Default)]
pub(in crate::raft) struct AddressBook {
    membership: BTreeMap<u64, MemberAddress>,
    moved: BTreeMap<u64, MemberAddress>,
}

impl AddressBook {
    /// Follows Raft's membership. An address that has changed there replaces a verified one, which may be older.
    pub(in crate::raft) fn set_membership(&mut self, membership: BTreeMap<u64, MemberAddress>) {
        self.moved.retain(|id, _| membership.get(id) == self.membership.get(id));
        self.membership = membership;
    }

    /// Records that member `id` was found at `peer_address`. Ignores an ID that is not a member's.
    pub(in crate::raft) fn record(&mut self, id: u64, peer_address: &str) {
        let Some(stored) = self.membership.get(&id) else { return };
        if stored.peer_address == peer_address {
            self.moved.remove(&id);
        } else {
            self.moved.insert(id, MemberAddress { name: stored.name.clone(), peer_address: peer_address.to_owned() });
        }
    }

    /// Returns the address to dial for every member.
    pub(in crate::raft) fn in_use(&self) -> BTreeMap<u64, MemberAddress> {
        self.membership.iter().chain(&self.moved).map(|(id, address)| (*id, address.clone())).collect()
    }

    /// Returns the addresses that Raft's membership lacks.
    pub(in crate::raft) fn moved(&self) -> BTreeMap<u64, MemberAddress> {
        self.moved.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(addresses: &[&str]) -> BTreeMap<u64, MemberAddress> {
        let member = |(id, address): (u64, &&str)| {
            (id, MemberAddress { name: format!("n{id}"), peer_address: (*address).to_owned() })
        };
        (1..).zip(addresses).map(member).collect()
    }

    #[test]
    fn verified_address_is_used_until_the_membership_changes_it() {
        let mut book = AddressBook::default();
        book.set_membership(membership(&["a:1", "b:1"]));
        book.record(2, "c:1");
        book.record(9, "d:1");
        assert_eq!((book.in_use(), book.moved().len()), (membership(&["a:1", "c:1"]), 1));
        book.set_membership(membership(&["a:2", "b:1", "e:1"]));
        assert_eq!(book.in_use(), membership(&["a:2", "c:1", "e:1"]));
        book.set_membership(membership(&["a:2", "f:1", "e:1"]));
        assert_eq!((book.in_use(), book.moved().len()), (membership(&["a:2", "f:1", "e:1"]), 0));
    }

    #[test]
    fn move_is_forgotten_if_the_member_returns_or_is_removed() {
        let mut book = AddressBook::default();
        book.set_membership(membership(&["a:1", "b:1"]));
        book.record(1, "c:1");
        book.record(1, "a:1");
        book.record(2, "d:1");
        book.set_membership(membership(&["a:1"]));
        assert_eq!((book.in_use(), book.moved().len()), (membership(&["a:1"]), 0));
    }
}
