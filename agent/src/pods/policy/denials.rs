//! The sets in which the kernel counts denied packets, and the history that the agent makes of them. Pure.

use super::compiler::model::Model;
use super::compiler::ruleset::Key;
use crate::kernel::keeper::Set;
use crate::kernel::linux::wire::parse_address;
use crate::plan::Family;
use crate::plan::nftables::set::{address_type, family_name};
use crate::plan::service::Protocol;
use fairlead_proto::model::policy::Direction;
use fairlead_proto::v1::{ConnectionEnd, Denial, DenialQuery, DenialReport, PodPlacement, PolicyPod};
use prost::Message as _;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

/// The most keys in one set of the kernel, and the most entries in the history.
pub(super) const MAX_KEYS: usize = 4_096;
/// The kernel removes a counter that has not counted for this long.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DenialSet {
    pub direction: Direction,
    pub is_audited: bool,
    family: Family,
    /// Whether the clients are this host's users, and not addresses.
    has_users: bool,
}

/// The key of a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Attempt {
    pub set: DenialSet,
    client: Key,
    address: IpAddr,
    protocol: Protocol,
    port: u16,
}

impl DenialSet {
    /// Those with users come first, because a packet counts in the first set whose key it has.
    pub fn all() -> impl Iterator<Item = Self> {
        let mut sets = Vec::new();
        for has_users in [true, false] {
            for direction in [Direction::Ingress, Direction::Egress] {
                for is_audited in [false, true] {
                    sets.extend(Family::ALL.map(|family| Self { direction, is_audited, family, has_users }));
                }
            }
        }
        sets.into_iter()
    }

    pub fn chain_name(direction: Direction, is_audited: bool) -> String {
        format!("{}-{}", if is_audited { "audit" } else { "deny" }, direction_name(direction))
    }

    pub fn name(self) -> String {
        let clients = if self.has_users { "users" } else { "addresses" };
        format!("{}-{}-{clients}", Self::chain_name(self.direction, self.is_audited), family_name(self.family))
    }

    pub fn declare(self) -> Set {
        let address = address_type(self.family);
        let client = if self.has_users { "uid" } else { address };
        let key = format!("type {client} . {address} . inet_proto . inet_service;");
        let seconds = TIMEOUT.as_secs();
        Set::dynamic(&self.name(), &format!("{key} size {MAX_KEYS}; flags dynamic,timeout; timeout {seconds}s;"))
    }

    /// Returns the statement that counts a packet.
    pub fn update(self) -> String {
        let ip = family_name(self.family);
        let client = if self.has_users { "meta skuid".to_owned() } else { format!("{ip} saddr") };
        format!("update @{} {{ {client} . {ip} daddr . meta l4proto . th dport counter }}", self.name())
    }

    /// Parses a key, in which each field is padded to a multiple of four bytes.
    pub fn parse_key(self, key: &[u8]) -> Option<Attempt> {
        let (addresses, &[protocol, _, _, _, high, low, _, _]) = key.split_last_chunk::<8>()?;
        let (client, address) = addresses.split_at_checked(if self.has_users { 4 } else { addresses.len() / 2 })?;
        let client = match self.has_users {
            true => Key::User(u32::from_ne_bytes(client.try_into().ok()?)),
            false => Key::Address(parse_address(client)?),
        };
        let protocol = crate::packet::protocol_of(protocol)?;
        Some(Attempt {
            set: self,
            client,
            address: parse_address(address)?,
            protocol,
            port: u16::from_be_bytes([high, low]),
        })
    }
}

pub(super) fn direction_name(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "ingress",
        Direction::Egress => "egress",
    }
}

/// The denials of the last day. They are named when they happen, because an address may be another pod's later.
#[derive(Default)]
pub(super) struct History {
    /// By the encoding of the denial without its figures. Each has the time of its last attempt.
    entries: BTreeMap<Vec<u8>, (Denial, Instant)>,
    /// When a denial was last left out.
    pub overflowed_at: Option<Instant>,
}

impl History {
    pub fn record(&mut self, model: &Model, attempt: &Attempt, packets: u64, at: Instant) {
        let denial = describe(model, attempt);
        let (total, last) = self.entries.entry(denial.encode_to_vec()).or_insert((denial, at));
        total.attempts += packets;
        *last = at.max(*last);
    }

    /// Applies the limits. Outside clients make room first, so that a port scan does not push out the pods.
    pub fn trim(&mut self, now: Instant) {
        self.entries.retain(|_, (_, last)| now < *last + RETENTION);
        let Some(excess @ 1..) = self.entries.len().checked_sub(MAX_KEYS) else { return };
        let mut entries = Vec::from_iter(std::mem::take(&mut self.entries));
        entries
            .sort_by_key(|(_, (denial, last))| (denial.caller.as_ref().is_some_and(|it| it.address.is_empty()), *last));
        self.entries = entries.into_iter().skip(excess).collect();
        self.overflowed_at = Some(now);
    }

    pub fn report(&self, query: &DenialQuery, now: Instant) -> DenialReport {
        let window = if query.since_seconds == 0 { RETENTION } else { Duration::from_secs(query.since_seconds.into()) };
        let is_requested =
            |end: &ConnectionEnd| query.namespaces.is_empty() || query.namespaces.contains(&end.namespace);
        let truncated = self.overflowed_at.is_some_and(|at| now - at <= window);
        let mut report = DenialReport { truncated, ..DenialReport::default() };
        for (denial, last) in self.entries.values().filter(|(_, last)| now - *last <= window) {
            if denial.caller.iter().chain(&denial.destination).any(is_requested) {
                let seconds_since_last = u32::try_from((now - *last).as_secs()).unwrap_or(u32::MAX);
                report.denials.push(Denial { seconds_since_last, ..denial.clone() });
            }
        }
        report.rank();
        report
    }
}

fn describe(model: &Model, attempt: &Attempt) -> Denial {
    let caller = match attempt.client {
        Key::Address(address) => {
            pod_at(model, attempt.client).map_or_else(|| at_address(model, address), |(pod, _)| pod)
        }
        Key::User(user) => {
            let pod = model.clients.get(&attempt.client).and_then(|ids| model.pods.get(ids.first()?));
            let process = || ConnectionEnd { node: model.node.clone(), user_id: Some(user), ..Default::default() };
            pod.map_or_else(process, of_pod)
        }
        _ => ConnectionEnd::default(),
    };
    let (destination, port) = describe_destination(model, attempt);
    Denial {
        caller: Some(caller),
        destination: Some(destination),
        protocol: attempt.protocol.name().to_uppercase(),
        port: port.into(),
        egress: attempt.set.direction == Direction::Egress,
        audited: attempt.set.is_audited,
        ..Denial::default()
    }
}

/// Returns the destination, and the port as policies name it.
fn describe_destination(model: &Model, attempt: &Attempt) -> (ConnectionEnd, u16) {
    let Attempt { address, protocol, port, .. } = *attempt;
    if let Some((pod, _)) = pod_at(model, Key::Address(address)) {
        return (pod, port);
    }
    let any_address = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // Only a pod denies ingress, so an unknown address is then one of this host's.
    let is_this_host = address.is_loopback() || attempt.set.direction == Direction::Ingress;
    pod_at(model, Key::Port(address, protocol, port))
        .or_else(|| pod_at(model, Key::Port(any_address, protocol, port)).filter(|_| is_this_host))
        .unwrap_or_else(|| (at_address(model, address), port))
}

/// A pod that no agent has registered names nothing. It could claim any address, and so read others' denials.
fn pod_at(model: &Model, key: Key) -> Option<(ConnectionEnd, u16)> {
    let mut owners = model.destinations.get(&key)?.iter().filter_map(|(id, port)| Some((model.pods.get(id)?, *port)));
    let (pod, port) = owners.find(|(pod, _)| pod.placement() != PodPlacement::Unregistered)?;
    Some((of_pod(pod), port))
}

fn of_pod(pod: &PolicyPod) -> ConnectionEnd {
    ConnectionEnd {
        namespace: pod.namespace.clone(),
        pod: pod.name.clone(),
        node: pod.node.clone(),
        ..Default::default()
    }
}

fn at_address(model: &Model, address: IpAddr) -> ConnectionEnd {
    let node = model.node_addresses.get(&address).cloned().unwrap_or_default();
    ConnectionEnd { node, address: address.to_string(), ..ConnectionEnd::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_from_outside_does_not_push_out_a_local_client() {
        let set = DenialSet::all().next().unwrap();
        let local =
            set.parse_key(&[1000_u32.to_ne_bytes(), [10, 0, 0, 1], [6, 0, 0, 0], [0, 80, 0, 0]].concat()).unwrap();
        let (mut history, start) = (History::default(), Instant::now());
        history.record(&Model { node: "n1".into(), ..Model::default() }, &local, 3, start);
        for port in 0..5_000 {
            let scan = Attempt { client: Key::Address([192, 0, 2, 1].into()), port, ..local };
            history.record(&Model::default(), &scan, 1, start + TIMEOUT);
        }
        history.trim(start + TIMEOUT);
        assert_eq!(history.entries.len(), MAX_KEYS);
        let report = history.report(&DenialQuery::default(), start + TIMEOUT);
        let first = &report.denials[0];
        assert_eq!((first.caller.as_ref().unwrap().user_id, first.port, first.attempts), (Some(1000), 80, 3));
        assert!(report.truncated);
    }

    #[test]
    fn key_of_another_length_is_rejected() {
        for set in DenialSet::all() {
            let lengths: Vec<usize> = (0..64).filter(|length| set.parse_key(&vec![6; *length]).is_some()).collect();
            assert_eq!(lengths, if set.has_users { [16, 28] } else { [16, 40] });
        }
    }
}
