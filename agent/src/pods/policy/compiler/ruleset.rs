//! The compiler's output: set elements that lead to chains of rules, and what has changed in them. Pure.
//!
//! A chain is named after a hash, so pods with the same policies share their chains. It exists for as long as an
//! element or another chain leads to it.

use crate::plan::service::Protocol;
use fairlead_proto::model::pool::AddressRange;
use ipnet::IpNet;
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::IpAddr;

/// What a packet is looked up by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::pods::policy) enum Key {
    User(u32),
    Address(IpAddr),
    /// The unspecified address stands for all addresses of this host in its family.
    Port(IpAddr, Protocol, u16),
    Network(IpNet),
    BridgePort(u32),
    /// The index of a bridge port, and an address behind it.
    Attachment(u32, IpAddr),
}

/// What it means that a set has a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::pods::policy) enum Role {
    /// An isolated destination. Its chain accepts the allowed clients, and denies the others.
    Ingress,
    /// An isolated destination as other nodes see it. Its chain accepts those whose judgement counts for it.
    Judged,
    /// A client on another node that judges its own connections.
    Peer,
    /// One of those whose node cannot stamp them.
    Unstamped,
    /// One of those whose node also stamps the UDP flows that are older than their policy.
    Restamped,
    /// A local client that is isolated for egress.
    Restricted,
    /// One of those whose denials are only recorded.
    Audited,
    /// A pod as a destination. Its chain accepts the restricted clients that may call it.
    Egress,
    /// A restricted client. Its chain accepts the addresses that it may call.
    Blocks,
    /// The address of a local pod.
    Local,
    /// Addresses that may be used only behind a bridge port that is [`Self::Released`] for them.
    Guarded,
    Released,
    /// The bridge port of a pod that is isolated for ingress. It gets only what is sent to its released addresses.
    Receiver,
    /// The same for egress. It may send only from those addresses.
    Sender,
}

pub(in crate::pods::policy) type Element = (Role, Key);

/// Identifies a generated chain. It is long enough that no editor can find policies whose chain replaces another's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::pods::policy) struct ChainId(pub [u8; 12]);

impl ChainId {
    pub fn of(content: &impl Debug) -> Self {
        let hash = Sha256::digest(format!("{content:?}"));
        Self(hash.first_chunk().copied().unwrap_or_default())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::pods::policy) struct Ports {
    pub protocol: Protocol,
    pub first: u16,
    pub last: u16,
}

/// A rule of a generated chain. No list is empty, and the addresses of a list are of one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::pods::policy) enum Rule {
    Accept,
    AcceptUsers(Vec<u32>),
    AcceptSources(Vec<AddressRange>),
    AcceptDestinations(Vec<AddressRange>),
    /// Tries another chain, for these destination ports or for all.
    Jump(Option<Ports>, ChainId),
    JumpForSources(Vec<AddressRange>, ChainId),
    /// Marks the packet as allowed for the destination's node. A denial takes that back.
    Stamp,
    DenyIngress {
        is_audited: bool,
    },
    DenyEgress,
}

struct Chain {
    rules: Vec<Rule>,
    references: usize,
}

/// The chain that an element leads to, if its role has one.
pub(in crate::pods::policy) type Target = Option<ChainId>;

#[derive(Default)]
pub(in crate::pods::policy) struct Ruleset {
    elements: BTreeMap<Element, Target>,
    chains: BTreeMap<ChainId, Chain>,
    /// What each changed element was at the last [`Self::take_changes`].
    old_elements: BTreeMap<Element, Option<Target>>,
    new_chains: BTreeSet<ChainId>,
    rewritten_chains: BTreeSet<ChainId>,
    /// Chains that may have no references.
    candidates: Vec<ChainId>,
}

/// The difference between two states of a [`Ruleset`].
#[derive(Debug, Default)]
pub(in crate::pods::policy) struct Changes {
    pub added_chains: Vec<(ChainId, Vec<Rule>)>,
    pub rewritten_chains: Vec<(ChainId, Vec<Rule>)>,
    pub removed_chains: Vec<ChainId>,
    /// An element that leads to another chain now is in both lists.
    pub removed_elements: Vec<(Element, Target)>,
    pub added_elements: Vec<(Element, Target)>,
}

impl Ruleset {
    pub fn elements(&self) -> &BTreeMap<Element, Target> {
        &self.elements
    }

    pub fn chains(&self) -> impl Iterator<Item = (ChainId, &[Rule])> {
        self.chains.iter().map(|(id, chain)| (*id, chain.rules.as_slice()))
    }

    pub fn has_chain(&self, id: ChainId) -> bool {
        self.chains.contains_key(&id)
    }

    pub fn keys(&self, role: Role) -> impl Iterator<Item = Key> {
        let from_role = self.elements.range((role, Key::User(0))..);
        from_role.map_while(move |((other, key), _)| (*other == role).then_some(*key))
    }

    /// Returns the chain with these rules, which is added if it is new.
    pub fn share_chain(&mut self, rules: Vec<Rule>) -> ChainId {
        let id = ChainId::of(&rules);
        if !self.has_chain(id) {
            self.add_chain(id, rules);
        }
        id
    }

    /// Adds a chain that does not exist.
    pub fn add_chain(&mut self, id: ChainId, rules: Vec<Rule>) {
        jumps(&rules).for_each(|target| self.retain(target));
        self.chains.insert(id, Chain { rules, references: 0 });
        self.new_chains.insert(id);
        self.candidates.push(id);
    }

    /// Replaces the rules of a chain.
    pub fn rewrite_chain(&mut self, id: ChainId, rules: Vec<Rule>) {
        let Some(chain) = self.chains.get_mut(&id).filter(|chain| chain.rules != rules) else { return };
        let targets: Vec<ChainId> = jumps(&rules).collect();
        let old = std::mem::replace(&mut chain.rules, rules);
        targets.into_iter().for_each(|target| self.retain(target));
        jumps(&old).for_each(|target| self.release(target));
        self.rewritten_chains.insert(id);
    }

    /// Makes an element lead to `chain`, or removes it.
    pub fn set_chain(&mut self, element: Element, chain: Option<ChainId>) {
        self.set(element, chain.map(Some));
    }

    /// Adds or removes an element that leads to no chain.
    pub fn set_member(&mut self, element: Element, is_member: bool) {
        self.set(element, is_member.then_some(None));
    }

    /// Replaces the members of a role, as far as `is_replaced` selects them.
    pub fn set_members(&mut self, role: Role, is_replaced: impl Fn(&Key) -> bool, keys: &BTreeSet<Key>) {
        let old: BTreeSet<Key> = self.keys(role).filter(is_replaced).collect();
        for key in old.symmetric_difference(keys) {
            self.set_member((role, *key), keys.contains(key));
        }
    }

    fn set(&mut self, element: Element, new: Option<Target>) {
        let old = match new {
            Some(target) => self.elements.insert(element, target),
            None => self.elements.remove(&element),
        };
        if old == new {
            return;
        }
        self.old_elements.entry(element).or_insert(old);
        if let Some(chain) = new.flatten() {
            self.retain(chain);
        }
        if let Some(chain) = old.flatten() {
            self.release(chain);
        }
    }

    fn retain(&mut self, id: ChainId) {
        self.chains.entry(id).and_modify(|chain| chain.references += 1);
    }

    fn release(&mut self, id: ChainId) {
        self.chains.entry(id).and_modify(|chain| chain.references -= 1);
        self.candidates.push(id);
    }

    /// Removes the unused chains, and returns the changes since the last call.
    pub fn take_changes(&mut self) -> Changes {
        let mut changes = Changes::default();
        while let Some(id) = self.candidates.pop() {
            if self.chains.get(&id).is_some_and(|chain| chain.references > 0) {
                continue;
            }
            let Some(chain) = self.chains.remove(&id) else { continue };
            jumps(&chain.rules).for_each(|target| self.release(target));
            if !self.new_chains.contains(&id) {
                changes.removed_chains.push(id);
            }
        }

        let new = std::mem::take(&mut self.new_chains);
        let rewritten = std::mem::take(&mut self.rewritten_chains);
        let with_rules = |id: &ChainId| Some((*id, self.chains.get(id)?.rules.clone()));
        changes.added_chains = new.iter().filter_map(with_rules).collect();
        changes.rewritten_chains = rewritten.difference(&new).filter_map(with_rules).collect();

        for (element, old) in std::mem::take(&mut self.old_elements) {
            let new = self.elements.get(&element).copied();
            if old != new {
                changes.removed_elements.extend(old.map(|target| (element, target)));
                changes.added_elements.extend(new.map(|target| (element, target)));
            }
        }
        changes
    }
}

fn jumps(rules: &[Rule]) -> impl Iterator<Item = ChainId> {
    rules.iter().filter_map(|rule| match rule {
        Rule::Jump(_, target) | Rule::JumpForSources(_, target) => Some(*target),
        _ => None,
    })
}
