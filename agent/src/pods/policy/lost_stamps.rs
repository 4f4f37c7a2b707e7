//! Finds the nodes whose stamps do not survive the way to this one. Pure.
//!
//! A node with current rules drops a denied connection itself. So if one of its connections to an isolated pod arrives
//! without a stamp, the network has changed the hop limit. Only the servers know whose rules are current.

use super::compiler::model::{Model, sources_of_node};
use super::compiler::ruleset::{Changes, Key, Role, Ruleset};
use super::denials::{MAX_KEYS, TIMEOUT};
use super::fixed_chains::POLICY_PROTOCOLS;
use super::stamps::jump_for;
use crate::kernel::keeper::{Set, Table, TableChain};
use crate::kernel::linux::wire::parse_address;
use crate::plan::Family;
use crate::plan::nftables::set::{address_type, family_name};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The chain that a packet passes before the ingress policies drop it.
pub(super) const CHAIN: &str = "note-dropped";

/// The other nodes may learn of a destination's policies this much later, and stamp nothing for it until then.
const PROPAGATION_TIME: Duration = Duration::from_secs(5);
/// A stamp that arrived this shortly before a drop may have been the dropped packet's own.
const SAME_PACKET_TIME: Duration = Duration::from_secs(1);

/// Returns the name of the set of the other nodes' addresses from which a stamp has arrived.
pub(super) fn arrivals_set(family: Family) -> String {
    format!("stamping-{}-addresses", family_name(family))
}

/// Returns the name of the set of the other nodes' dropped connections, with their destinations as they were dialled.
pub(super) fn drops_set(family: Family) -> String {
    format!("dropped-{}-connections", family_name(family))
}

/// Returns the rules for a packet that another node has stamped.
pub(super) fn note_arrival() -> Vec<String> {
    let update = |family| format!("update @{} {{ {} saddr counter }}", arrivals_set(family), family_name(family));
    Family::ALL.map(update).into()
}

/// Adds the [`CHAIN`] and the sets.
pub(super) fn add_to(table: &mut Table) {
    let limits = format!("size {MAX_KEYS}; flags dynamic,timeout; timeout {}s; gc-interval 15s;", TIMEOUT.as_secs());
    for family in Family::ALL {
        let address = address_type(family);
        let connection = format!("{address} . {address} . inet_proto . inet_service");
        table.sets.push(Set::dynamic(&arrivals_set(family), &format!("type {address}; {limits}")));
        table.sets.push(Set::dynamic(&drops_set(family), &format!("type {connection}; {limits}")));
    }
    let note = Family::ALL.map(|family| {
        let ip = family_name(family);
        let key = format!("{ip} saddr . ct original {ip} daddr . meta l4proto . ct original proto-dst");
        format!("meta l4proto {POLICY_PROTOCOLS} update @{} {{ {key} counter }}", drops_set(family))
    });
    table.chains.push(TableChain::regular(CHAIN, jump_for("peer", "dropped-from-peer")));
    table.chains.push(TableChain::regular("dropped-from-peer", note.into()));
}

/// An element of a [`drops_set`].
pub(super) struct Dropped {
    source: IpAddr,
    /// The keys that its destination may have in the ruleset.
    destinations: [Key; 2],
    at: Instant,
}

impl Dropped {
    /// Parses a key, in which each field is padded to a multiple of four bytes.
    pub fn parse(key: &[u8], at: Instant) -> Option<Self> {
        let (addresses, &[protocol, _, _, _, high, low, _, _]) = key.split_last_chunk::<8>()?;
        let (source, address) = addresses.split_at(addresses.len() / 2);
        let address = parse_address(address)?;
        let port = Key::Port(address, crate::packet::protocol_of(protocol)?, u16::from_be_bytes([high, low]));
        Some(Self { source: parse_address(source)?, destinations: [Key::Address(address), port], at })
    }
}

/// What the kernel has seen of the other nodes in the last minute.
#[derive(Default)]
pub(super) struct Evidence {
    /// When the last stamp arrived from each address.
    pub arrivals: BTreeMap<IpAddr, Instant>,
    pub drops: Vec<Dropped>,
}

#[derive(Default)]
pub(super) struct LostStamps {
    /// The destinations whose policies have changed lately, and when.
    changed_at: BTreeMap<Key, Instant>,
}

impl LostStamps {
    pub fn note_changes(&mut self, changes: &Changes, now: Instant) {
        let judged = changes.added_elements.iter().filter(|((role, _), _)| *role == Role::Judged);
        self.changed_at.extend(judged.map(|((_, key), _)| (*key, now)));
    }

    /// Forgets the changes that are older than any evidence.
    pub fn trim(&mut self, now: Instant) {
        self.changed_at.retain(|_, at| now < *at + PROPAGATION_TIME + TIMEOUT);
    }

    /// Returns the nodes whose connections are dropped here for lack of a stamp.
    pub fn senders(&self, evidence: &Evidence, model: &Model, ruleset: &Ruleset) -> Vec<String> {
        let lacked_stamp = |dropped: &&Dropped| {
            // A connection to a NodePort is not among these. It needs no stamp, and may be denied with good reason.
            let needs_stamp = |key: &Key| ruleset.elements().contains_key(&(Role::Judged, *key));
            let is_settled = |key: &Key| self.changed_at.get(key).is_none_or(|at| *at + PROPAGATION_TIME < dropped.at);
            let last_stamp = evidence.arrivals.get(&dropped.source);
            dropped.destinations.iter().any(|key| needs_stamp(key) && is_settled(key))
                && last_stamp.is_none_or(|at| *at + SAME_PACKET_TIME < dropped.at)
        };
        let sources: BTreeSet<IpAddr> = evidence.drops.iter().filter(lacked_stamp).map(|it| it.source).collect();
        let owners = sources.iter().filter_map(|source| model.destinations.get(&Key::Address(*source)));
        let of_pods: BTreeSet<&String> =
            owners.flat_map(BTreeMap::keys).filter_map(|id| Some(&model.pods.get(id)?.node)).collect();
        let senders = model.nodes.values().filter(|node| {
            let has_source = sources_of_node(node).any(|it| sources.range(it.network()..=it.broadcast()).count() > 0);
            node.stamps && (has_source || of_pods.contains(&node.name))
        });
        senders.map(|node| node.name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::service::Protocol;
    use fairlead_proto::v1::PolicyNode;

    const POD_PORT: u8 = 80;
    const NODE_PORT: u8 = 81;

    /// n2 has called a port of this node, whose pod was isolated at second 0.
    fn senders(port: u8, dropped_at: u64, stamped_at: Option<u64>, stamps: bool) -> Vec<String> {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let node = PolicyNode { name: "n2".into(), addresses: vec!["10.0.0.2".into()], stamps, ..Default::default() };
        let model = Model { nodes: [(node.name.clone(), node)].into(), ..Model::default() };
        let (mut ruleset, mut lost) = (Ruleset::default(), LostStamps::default());
        ruleset.set_member((Role::Judged, Key::Port([10, 0, 0, 1].into(), Protocol::Tcp, POD_PORT.into())), true);
        lost.note_changes(&ruleset.take_changes(), start);
        lost.trim(at(dropped_at));
        let key = [[10, 0, 0, 2], [10, 0, 0, 1], [6, 0, 0, 0], [0, port, 0, 0]].concat();
        let evidence = Evidence {
            arrivals: stamped_at.map(|seconds| ([10, 0, 0, 2].into(), at(seconds))).into_iter().collect(),
            drops: vec![Dropped::parse(&key, at(dropped_at)).unwrap()],
        };
        lost.senders(&evidence, &model, &ruleset)
    }

    #[test]
    fn node_is_named_until_a_stamp_arrives() {
        assert_eq!(senders(POD_PORT, 20, None, true), ["n2"]);
        assert_eq!(senders(POD_PORT, 20, Some(10), true), ["n2"]);
        assert_eq!(senders(POD_PORT, 20, Some(20), true), [""; 0]);
        assert_eq!(senders(POD_PORT, 20, Some(30), true), [""; 0]);
    }

    #[test]
    fn drop_that_has_another_explanation_names_nobody() {
        assert_eq!(senders(NODE_PORT, 20, None, true), [""; 0]);
        assert_eq!(senders(POD_PORT, 2, None, true), [""; 0], "the policy is new");
        assert_eq!(senders(POD_PORT, 20, None, false), [""; 0], "the node cannot stamp");
    }
}
