//! Writes the compiler's sets and chains in the syntax of `nft`. Pure.
//!
//! Invariant: only numbers, addresses and hashes reach a rule, never a user's text.

use super::compiler::ruleset::{ChainId, Changes, Element, Key, Ports, Role, Rule, Ruleset, Target};
use crate::kernel::keeper::{Set, Table, TableChain, TableChange};
use crate::plan::Family;
use crate::plan::nftables::set::{address_type, family_name};
use data_encoding::HEXLOWER;
use fairlead_proto::model::pool::AddressRange;
use std::collections::BTreeMap;
use std::fmt::Display;

/// Up to this many values get a rule each. More become an anonymous set, which every run of `nft` has to read.
const MAX_SEPARATE_VALUES: usize = 8;

/// Sets have the index of an interface with this bit added. `nft` lists a plain index as the interface's name, and
/// then refuses to load a saved ruleset once that interface has gone.
pub(super) const INTERFACE_FLAG: u32 = 1 << 30;

/// The type of a set's keys.
#[derive(Clone, Copy)]
enum KeyType {
    Users,
    Addresses,
    Ports,
    HostPorts,
    Networks,
    BridgePorts,
    Attachments,
}

const DESTINATIONS: &[KeyType] = &[KeyType::Addresses, KeyType::Ports, KeyType::HostPorts];
const CLIENTS: &[KeyType] = &[KeyType::Users, KeyType::Addresses];

/// The sets of each role. One is named like `ingress-ip6-ports`.
const SETS: [(Role, &[KeyType]); 14] = [
    (Role::Ingress, DESTINATIONS),
    (Role::Judged, &[KeyType::Addresses, KeyType::Ports]),
    (Role::Peer, &[KeyType::Addresses, KeyType::Networks]),
    (Role::Unstamped, &[KeyType::Addresses, KeyType::Networks]),
    (Role::Restamped, &[KeyType::Addresses, KeyType::Networks]),
    (Role::Restricted, CLIENTS),
    (Role::Audited, CLIENTS),
    (Role::Egress, DESTINATIONS),
    (Role::Blocks, CLIENTS),
    (Role::Local, &[KeyType::Addresses]),
    (Role::Guarded, &[KeyType::Networks]),
    (Role::Released, &[KeyType::Attachments]),
    (Role::Receiver, &[KeyType::BridgePorts]),
    (Role::Sender, &[KeyType::BridgePorts]),
];

fn set_name(role: Role, key_type: KeyType, family: Family) -> String {
    let role = format!("{role:?}").to_lowercase();
    let keys = match key_type {
        KeyType::Users => return format!("{role}-users"),
        KeyType::BridgePorts => return format!("{role}-bridge-ports"),
        KeyType::Addresses => "addresses",
        KeyType::Ports => "ports",
        KeyType::HostPorts => "host-ports",
        KeyType::Networks => "networks",
        KeyType::Attachments => "attachments",
    };
    format!("{role}-{}-{keys}", family_name(family))
}

fn declare(role: Role, key_type: KeyType, family: Family, elements: Vec<String>) -> Set {
    let name = set_name(role, key_type, family);
    let address = address_type(family);
    let key = match key_type {
        KeyType::Users => "uid".to_owned(),
        KeyType::BridgePorts => "iface_index".to_owned(),
        KeyType::Addresses => address.to_owned(),
        KeyType::Ports => format!("{address} . inet_proto . inet_service"),
        KeyType::HostPorts => "inet_proto . inet_service".to_owned(),
        KeyType::Networks => format!("{address}; flags interval"),
        KeyType::Attachments => format!("iface_index . {address}"),
    };
    match role {
        Role::Ingress | Role::Judged | Role::Egress | Role::Blocks => Set::verdict_map(&name, &key, elements),
        _ => Set::new(&name, &format!("type {key};"), elements),
    }
}

/// Adds a ruleset to the `fixed` part of a table.
pub(super) fn table(mut fixed: Table, ruleset: &Ruleset) -> Table {
    let mut elements = by_set(ruleset.elements().iter().map(|(element, target)| (*element, *target)));
    for (role, key_types) in SETS {
        for &key_type in key_types {
            let has_no_address = matches!(key_type, KeyType::Users | KeyType::BridgePorts);
            let families = if has_no_address { &[Family::V4][..] } else { &Family::ALL };
            for &family in families {
                let elements = elements.remove(&set_name(role, key_type, family)).unwrap_or_default();
                fixed.sets.push(declare(role, key_type, family, elements));
            }
        }
    }
    fixed.chains.extend(ruleset.chains().map(|(id, rules)| chain(id, rules)));
    fixed
}

/// Returns the transactions that make `changes`. Only the last one has an effect on packets.
pub(super) fn transactions(changes: Changes) -> Vec<TableChange> {
    let chains = |list: &[(ChainId, Vec<Rule>)]| list.iter().map(|(id, rules)| chain(*id, rules)).collect::<Vec<_>>();
    let replaces_ingress = changes.removed_elements.iter().any(|((role, _), _)| *role == Role::Ingress);
    let mut last = TableChange {
        written_chains: chains(&changes.rewritten_chains),
        removed_chains: changes.removed_chains.into_iter().map(chain_name).collect(),
        removed_elements: by_set(changes.removed_elements.into_iter()),
        added_elements: by_set(changes.added_elements.into_iter()),
    };
    let added_chains = chains(&changes.added_chains);
    if replaces_ingress {
        // A packet that is in flight during a commit can find a new element, but not yet the rules of a new chain. It
        // would then reach a pod that is isolated both before and after the change.
        return vec![TableChange { written_chains: added_chains, ..TableChange::default() }, last];
    }
    last.written_chains.extend(added_chains);
    vec![last]
}

fn by_set(elements: impl Iterator<Item = (Element, Target)>) -> BTreeMap<String, Vec<String>> {
    let mut sets: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for ((role, key), target) in elements {
        let (key_type, address, mut text) = match key {
            Key::User(user) => (KeyType::Users, None, user.to_string()),
            Key::Address(address) => (KeyType::Addresses, Some(address), address.to_string()),
            Key::Port(address, protocol, port) if address.is_unspecified() => {
                (KeyType::HostPorts, Some(address), format!("{} . {port}", protocol.name()))
            }
            Key::Port(address, protocol, port) => {
                (KeyType::Ports, Some(address), format!("{address} . {} . {port}", protocol.name()))
            }
            Key::Network(network) => (KeyType::Networks, Some(network.addr()), network.to_string()),
            Key::Attachment(port, address) => {
                (KeyType::Attachments, Some(address), format!("{} . {address}", port | INTERFACE_FLAG))
            }
            Key::BridgePort(port) => (KeyType::BridgePorts, None, (port | INTERFACE_FLAG).to_string()),
        };
        if let Some(chain) = target {
            text += &format!(" : jump {}", chain_name(chain));
        }
        sets.entry(set_name(role, key_type, address.map_or(Family::V4, Family::from_ip))).or_default().push(text);
    }
    sets
}

fn chain_name(id: ChainId) -> String {
    format!("policy-{}", HEXLOWER.encode(&id.0))
}

fn chain(id: ChainId, rules: &[Rule]) -> TableChain {
    TableChain::regular(&chain_name(id), rules.iter().flat_map(rule).collect())
}

fn rule(rule: &Rule) -> Vec<String> {
    let text = match rule {
        Rule::AcceptUsers(users) => return for_values("meta skuid", users, "accept"),
        Rule::AcceptSources(ranges) => return for_addresses("saddr", ranges, "accept"),
        Rule::AcceptDestinations(ranges) => return for_addresses("daddr", ranges, "accept"),
        Rule::JumpForSources(ranges, chain) => {
            return for_addresses("saddr", ranges, &format!("jump {}", chain_name(*chain)));
        }
        Rule::Stamp => "jump stamp".to_owned(),
        Rule::Accept => "accept".to_owned(),
        Rule::Jump(None, chain) => format!("jump {}", chain_name(*chain)),
        Rule::Jump(Some(Ports { protocol, first, last }), chain) => {
            let ports = if first == last { first.to_string() } else { format!("{first}-{last}") };
            format!("{} dport {ports} jump {}", protocol.name(), chain_name(*chain))
        }
        Rule::DenyIngress { is_audited: true } => "goto audit-ingress".to_owned(),
        Rule::DenyIngress { is_audited: false } => "goto deny-ingress".to_owned(),
        Rule::DenyEgress => "goto egress-not-allowed".to_owned(),
    };
    vec![text]
}

fn for_addresses(field: &str, ranges: &[AddressRange], verdict: &str) -> Vec<String> {
    let Some(range) = ranges.first() else { return Vec::new() };
    for_values(&format!("{} {field}", family_name(Family::from_ip(range.first))), ranges, verdict)
}

fn for_values(field: &str, values: &[impl Display], verdict: &str) -> Vec<String> {
    if values.len() <= MAX_SEPARATE_VALUES {
        return values.iter().map(|value| format!("{field} {value} {verdict}")).collect();
    }
    let values: Vec<String> = values.iter().map(ToString::to_string).collect();
    vec![format!("{field} {{ {} }} {verdict}", values.join(", "))]
}
