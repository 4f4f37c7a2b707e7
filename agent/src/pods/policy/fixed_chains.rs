//! The chains that are the same for all policies. They look a packet up in the compiler's sets, and have the
//! exemptions. Pure.
//!
//! Egress and ingress have base chains of their own, so that `accept` ends only one of the two decisions.

use super::denials::{DenialSet, direction_name};
use super::render::INTERFACE_FLAG;
use super::{lost_stamps, stamps};
use crate::kernel::keeper::{Set, Table, TableChain, match_family};
use crate::kernel::snapshot::PROBE_PORT;
use crate::packet_path::marks::WATCHED_MARK;
use crate::packet_path::stages::{self, Stage};
use crate::plan::Family;
use crate::plan::host::DNS_ADDRESS;
use crate::plan::nftables::set::{address_type, family_name};
use crate::services::traffic::denied;
use fairlead_proto::model::pod_network::{VXLAN_PORT, WIREGUARD_PORT};
use fairlead_proto::model::policy::Direction;
use ipnet::IpNet;
use std::fmt;

/// A hook at which policies are enforced, with the stages of its two chains.
struct Enforcement {
    hook: &'static str,
    /// Whether the packets of containers pass it, and not only those of the host's own sockets.
    sees_containers: bool,
    egress: Stage,
    ingress: Stage,
}

/// The hooks for arriving packets and for departing ones.
const NAT_HOOKS: [Enforcement; 2] = [
    Enforcement {
        hook: "prerouting",
        sees_containers: true,
        egress: stages::POLICY_EGRESS,
        ingress: stages::POLICY_INGRESS,
    },
    Enforcement {
        hook: "output",
        sees_containers: false,
        egress: stages::POLICY_EGRESS,
        ingress: stages::POLICY_INGRESS,
    },
];
/// The same for IPVS, which selects the endpoint later.
const IPVS_HOOKS: [Enforcement; 2] = [
    Enforcement {
        hook: "input",
        sees_containers: true,
        egress: stages::POLICY_IPVS_ARRIVAL_EGRESS,
        ingress: stages::POLICY_IPVS_ARRIVAL_INGRESS,
    },
    Enforcement {
        hook: "postrouting",
        sees_containers: true,
        egress: stages::POLICY_IPVS_DEPARTURE_EGRESS,
        ingress: stages::POLICY_IPVS_DEPARTURE_INGRESS,
    },
];
const BRIDGE_HOOK: Enforcement = Enforcement {
    hook: "forward",
    sees_containers: true,
    egress: stages::POLICY_BRIDGED_EGRESS,
    ingress: stages::POLICY_BRIDGED_INGRESS,
};

pub(super) const POLICY_PROTOCOLS: &str = "{ tcp, udp, sctp }";
pub(super) const PORT: &str = "meta l4proto . th dport";
const ORIGINAL_PORT: &str = "meta l4proto . ct original proto-dst";
/// Such a segment opens no connection. It may belong to one that conntrack has forgotten, or never tracks.
pub(super) const IS_LATER_SEGMENT: &str = "tcp flags & (syn | ack) != syn";
/// The same for SCTP, whose first packet has no verification tag.
pub(super) const IS_IN_ASSOCIATION: &str = "sctp vtag != 0";
/// The first four bytes of WireGuard's data messages.
const WIREGUARD_DATA: u32 = 0x0400_0000;
/// The port from which IPsec sends through NAT.
const IPSEC_PORT: u16 = 4500;

/// A family that is written as in a rule: `ip` or `ip6`.
#[derive(Clone, Copy)]
pub(super) struct NftFamily(pub Family);

impl fmt::Display for NftFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(family_name(self.0))
    }
}

/// What the fixed chains depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    pub is_ipvs: bool,
    pub may_rewrite_headers: bool,
    /// The users of the agent and the server, whose probes pass.
    pub probing_users: Vec<u32>,
    /// Whether the egress of containers and of users may be restricted. Otherwise packets are spared those base chains.
    pub restricts_addresses: bool,
    pub restricts_users: bool,
    /// This node's ranges in the pod network.
    pub pod_ranges: Vec<IpNet>,
    /// The families in which the host's IP hooks do not see what crosses a bridge, for lack of `br_netfilter`.
    pub bridged_families: Vec<Family>,
}

impl Enforcement {
    /// Returns the directions that need a base chain, with their stages.
    fn directions(&self, has_egress: bool) -> impl Iterator<Item = (Direction, Stage)> + use<> {
        let egress = has_egress.then_some((Direction::Egress, self.egress));
        egress.into_iter().chain([(Direction::Ingress, self.ingress)])
    }
}

/// Returns the fixed part of the `inet` table.
pub(super) fn host_table(layout: &Layout) -> Table {
    let mut chains = Vec::new();
    let [arrival, departure] = if layout.is_ipvs { IPVS_HOOKS } else { NAT_HOOKS };
    for enforcement in [&arrival, &departure] {
        let Enforcement { hook, sees_containers, .. } = *enforcement;
        let sees_users = hook == departure.hook;
        let has_egress = (sees_users && layout.restricts_users) || (sees_containers && layout.restricts_addresses);
        for (direction, stage) in enforcement.directions(has_egress) {
            let is_open = match direction {
                Direction::Egress => IS_LATER_SEGMENT.to_owned(),
                Direction::Ingress => format!("{IS_LATER_SEGMENT} ct state == established {}", is_unwatched()),
            };
            let direction = direction_name(direction);
            // An open TCP connection pays only for the first two rules, and half of its packets only for the cheaper one.
            let mut rules = vec![
                "ct direction reply accept".to_owned(),
                format!("{is_open} accept"),
                format!("ct state established,related jump tracked-{direction}"),
            ];
            if hook == arrival.hook {
                // It was judged on its way out, where its user was known.
                rules.push("iif \"lo\" accept".to_owned());
            }
            rules.push(format!("goto check-{direction}"));
            let name = format!("{hook}-{direction}");
            chains.push(TableChain::base(&name, stage, hook, rules));
        }
    }
    chains.extend(tracked_chains());
    let check = [stamps::select_marked(), look_up_host_destination(Direction::Ingress)].concat();
    chains.push(TableChain::regular("check-ingress", check));

    // The tunnel's packet still belongs to the client's socket.
    let tunnel = format!("udp dport {VXLAN_PORT}-{WIREGUARD_PORT}");
    let mut egress = per_family(|ip| format!("{tunnel} {ip} daddr @peer-{ip}-networks accept"));
    egress.extend(look_up_host_destination(Direction::Egress));
    // What remains on loopback belongs to no pod, like a pod's own localhost in Kubernetes.
    egress.extend(["ip daddr 127.0.0.0/8 accept", "ip6 daddr ::1 accept"].map(str::to_owned));
    // podman's resolver listens on the bridge's address.
    egress.push("th dport 53 fib daddr type local accept".to_owned());
    let exemptions = vec![
        format!("ip daddr {DNS_ADDRESS} meta l4proto udp ct original proto-dst 53 accept"),
        format!("ip daddr {DNS_ADDRESS} meta l4proto tcp ct original proto-dst 53 accept"),
        // systemd-resolved, also if a pod has port 53 at the host's other addresses.
        "ip daddr 127.0.0.53 th dport 53 accept".to_owned(),
    ];
    chains.extend(shared_chains(egress, exemptions));
    let mut table = Table { sets: DenialSet::all().map(DenialSet::declare).collect(), chains };
    stamps::add_to(&mut table, layout);
    lost_stamps::add_to(&mut table);
    denied::add_to(&mut table);
    table
}

pub(super) fn is_unwatched() -> String {
    format!("ct mark & {WATCHED_MARK:#x} == 0")
}

/// Returns the chains that accept packets of known flows without a judgement.
///
/// They never do so for a client's SYN or datagram. A conntrack entry outlives its socket, and the next socket with that
/// address and port may be another user's or another container's.
fn tracked_chains() -> [TableChain; 2] {
    let common = [
        format!("meta l4proto != {POLICY_PROTOCOLS} accept"),
        // A conntrack helper has announced it, as for FTP's data.
        "ct status expected accept".to_owned(),
        // The pod network's tunnel carries open TCP connections.
        format!("udp sport {WIREGUARD_PORT} udp dport {WIREGUARD_PORT} accept"),
    ];
    let ingress = [format!("{IS_IN_ASSOCIATION} {} accept", is_unwatched())];
    let egress = [
        format!("{IS_IN_ASSOCIATION} accept"),
        // The packets of the host's own tunnels still belong to the socket whose data they carry, which was judged.
        format!("meta l4proto udp @th,64,32 {WIREGUARD_DATA:#x} accept"),
        format!("udp sport {IPSEC_PORT} accept"),
    ];
    [
        TableChain::regular("tracked-ingress", [&common[..], &ingress].concat()),
        TableChain::regular("tracked-egress", [&common[..], &egress].concat()),
    ]
}

/// `nft` needs the match of the protocol to know the type of conntrack's port.
pub(super) fn original_port(ip: NftFamily) -> String {
    format!("meta l4proto {POLICY_PROTOCOLS} ct original {ip} daddr . {ORIGINAL_PORT}")
}

fn look_up_destination(direction: Direction) -> Vec<String> {
    let role = direction_name(direction);
    let mut rules = per_family(|ip| format!("{ip} daddr vmap @{role}-{ip}-addresses"));
    rules.extend(per_family(|ip| format!("{ip} daddr . {PORT} vmap @{role}-{ip}-ports")));
    rules
}

fn look_up_host_destination(direction: Direction) -> Vec<String> {
    let role = direction_name(direction);
    let mut rules = look_up_destination(direction);
    for family in Family::ALL {
        let is_family = match_family(family);
        let ip = NftFamily(family);
        for is_for_host in ["fib daddr type local", "meta pkttype != host meta pkttype != other meta iif != 0"] {
            rules.push(format!("{is_family} {is_for_host} {PORT} vmap @{role}-{ip}-host-ports"));
        }
        if direction == Direction::Ingress {
            // A published port stays closed when it leads to a container that is not known yet.
            let is_unknown = format!("ct status dnat {ip} daddr != @local-{ip}-addresses");
            rules.push(format!("{is_unknown} {} vmap @{role}-{ip}-ports", original_port(ip)));
            if family == Family::V4 {
                let was_loopback = format!("ct original ip daddr 127.0.0.0/8 meta l4proto {POLICY_PROTOCOLS}");
                rules.push(format!("{is_unknown} {was_loopback} {ORIGINAL_PORT} vmap @{role}-ip-host-ports"));
            }
        }
    }
    rules
}

/// Returns the chains that both tables have. `egress` are the first rules for a restricted client.
fn shared_chains(mut egress: Vec<String>, exemptions: Vec<String>) -> Vec<TableChain> {
    let by_client = |role: &str, operator: &str, verdict: &str| {
        let mut rules = vec![format!("meta skuid {operator}@{role}-users {verdict}")];
        rules.extend(per_family(|ip| format!("{ip} saddr {operator}@{role}-{ip}-addresses {verdict}")));
        rules
    };
    egress.extend(by_client("blocks", "vmap ", ""));
    egress.push("goto egress-not-allowed".to_owned());
    let mut not_allowed = by_client("audited", "", "goto audit-egress");
    not_allowed.push("goto deny-egress".to_owned());

    // Only a packet that no policy allows is tested for these, so they cost the others nothing.
    let mut exempt = vec![format!("meta l4proto != {POLICY_PROTOCOLS} accept"), format!("{IS_LATER_SEGMENT} accept")];
    exempt.extend(exemptions);
    let mut chains = vec![
        TableChain::regular("check-egress", by_client("restricted", "", "goto restricted")),
        TableChain::regular("restricted", egress),
        TableChain::regular("egress-not-allowed", not_allowed),
        TableChain::regular("exempt", exempt),
    ];
    for direction in [Direction::Ingress, Direction::Egress] {
        chains.extend([false, true].map(|is_audited| denial_chain(direction, is_audited)));
    }
    chains
}

fn denial_chain(direction: Direction, is_audited: bool) -> TableChain {
    let verdict = if is_audited { "accept" } else { "drop" };
    let name = DenialSet::chain_name(direction, is_audited);
    let mut rules = Vec::from_iter((direction == Direction::Ingress).then(|| format!("jump before-{name}")));
    rules.push("jump exempt".to_owned());
    rules.extend((!is_audited).then(|| format!("jump {}", denied::CHAIN)));
    rules.extend((!is_audited && direction == Direction::Ingress).then(|| format!("jump {}", lost_stamps::CHAIN)));
    let sets = DenialSet::all().filter(|set| set.direction == direction && set.is_audited == is_audited);
    rules.extend(sets.map(|set| format!("{} {verdict}", set.update())));
    // A full set ends the rules above before their verdict.
    rules.push(verdict.to_owned());
    TableChain::regular(&name, rules)
}

/// A UDP or SCTP flow that has crossed a bridge. A bridge has no connection tracking, so a set admits its replies.
struct BridgedFlow {
    ip: &'static str,
    /// The packet's fields that have each end's address and port.
    client: (&'static str, &'static str),
    server: (&'static str, &'static str),
}

impl BridgedFlow {
    /// A container that inherits an address has another bridge port, and so inherits no flow. Each port needs a key of its
    /// own, because `nft` cannot list a type with more than five fields.
    fn keys(&self) -> [String; 2] {
        let end = |(address, port)| format!("{} {address} . th {port}", self.ip);
        ["iif", "oif"].map(|port| format!("{port} | {INTERFACE_FLAG} . {} . {}", end(self.client), end(self.server)))
    }

    fn is_known(&self) -> String {
        self.keys().map(|key| format!("{key} @{}-flows", self.ip)).join(" ")
    }

    fn update(&self) -> String {
        self.keys().map(|key| format!("update @{}-flows {{ {key} }}", self.ip)).join(" ")
    }
}

/// Returns the fixed part of the `bridge` table. It guards the addresses of pods, and judges what crosses a bridge
/// unseen by the host's table.
pub(super) fn bridge_table(layout: &Layout) -> Table {
    let mut sets: Vec<Set> = DenialSet::all().map(DenialSet::declare).collect();
    let mut chains = vec![guard_chain(Direction::Egress), guard_chain(Direction::Ingress)];

    let mut exemptions =
        Vec::from(["ip frag-off & 0x1fff != 0 accept", "frag frag-off != 0 accept"].map(str::to_owned));
    let mut remember = vec!["meta l4proto != { udp, sctp } accept".to_owned()];
    for &family in &layout.bridged_families {
        let (ip, address) = (family_name(family), address_type(family));
        let key = format!("type iface_index . {address} . inet_service . {address} . inet_service;");
        sets.push(Set::dynamic(
            &format!("{ip}-flows"),
            &format!("{key} size 131072; flags dynamic,timeout; timeout 2m;"),
        ));
        let flow = BridgedFlow { ip, client: ("saddr", "sport"), server: ("daddr", "dport") };
        let answered = BridgedFlow { ip, client: flow.server, server: flow.client };
        exemptions.push(format!("meta l4proto != tcp {} accept", answered.is_known()));
        exemptions.push(format!("{IS_IN_ASSOCIATION} {} accept", flow.is_known()));
        remember.push(format!("{} {} accept", answered.is_known(), answered.update()));
        for side in ["saddr", "daddr"] {
            remember.push(format!("{ip} {side} @local-{ip}-addresses {} accept", flow.update()));
        }
    }
    if !layout.bridged_families.is_empty() {
        let hook = BRIDGE_HOOK.hook;
        for (direction, stage) in BRIDGE_HOOK.directions(layout.restricts_addresses) {
            let direction = direction_name(direction);
            let mut rules = vec![format!("{IS_LATER_SEGMENT} accept")];
            let check = |family: &Family| format!("meta protocol {} goto check-{direction}", family_name(*family));
            rules.extend(layout.bridged_families.iter().map(check));
            chains.push(TableChain::base(&format!("forward-{direction}"), stage, hook, rules));
        }
        chains.push(TableChain::base("remember-flows", stages::POLICY_BRIDGED_FLOWS, hook, remember));
    }
    chains.push(TableChain::regular("check-ingress", look_up_destination(Direction::Ingress)));
    // Traffic within a bridge involves neither another node nor a Service.
    for name in ["before-audit-ingress", "before-deny-ingress", denied::CHAIN, lost_stamps::CHAIN] {
        chains.push(TableChain::regular(name, Vec::new()));
    }
    chains.extend(shared_chains(look_up_destination(Direction::Egress), exemptions));
    Table { sets, chains }
}

/// Drops the packets of a guarded address or of an isolated pod, unless the bridge port is released for the address.
fn guard_chain(direction: Direction) -> TableChain {
    let is_sent = direction == Direction::Egress;
    let (hook, interface) = if is_sent { ("prerouting", "iif") } else { ("postrouting", "oif") };
    let (role, side) = if is_sent { ("sender", "saddr") } else { ("receiver", "daddr") };
    let (resolver, resolver_port) = if is_sent { ("daddr", "dport") } else { ("saddr", "sport") };
    let mut rules = vec![
        format!("{IS_LATER_SEGMENT} accept"),
        format!("meta l4proto != {POLICY_PROTOCOLS} accept"),
        // A container that has just started would repeat a lost query only after seconds.
        format!("ip {resolver} {DNS_ADDRESS} th {resolver_port} 53 accept"),
        format!("{interface}name \"{PROBE_PORT}\" accept"),
    ];
    let port = format!("{interface} | {INTERFACE_FLAG}");
    rules.extend(per_family(|ip| format!("{port} . {ip} {side} @released-{ip}-attachments accept")));
    rules.extend(per_family(|ip| format!("{ip} {side} @guarded-{ip}-networks meta {interface}kind \"veth\" drop")));
    // No other rule knows the pod by a link-local, broadcast or multicast address.
    rules.push(format!("meta protocol {{ ip, ip6 }} {port} @{role}-bridge-ports drop"));
    TableChain::base(&format!("guard-{hook}"), stages::POLICY_ADDRESS_GUARD, hook, rules)
}

/// Returns a rule for `ip` and one for `ip6`.
pub(super) fn per_family(rule: impl Fn(NftFamily) -> String) -> Vec<String> {
    Family::ALL.map(|family| rule(NftFamily(family))).into()
}

/// Returns the tables of a node with every kind of policy.
#[cfg(test)]
pub(crate) fn all_tables(is_ipvs: bool) -> Vec<(crate::kernel::keeper::TableFamily, Table)> {
    use crate::kernel::keeper::TableFamily;
    let bridged_families = vec![Family::V4];
    let layout =
        Layout { is_ipvs, restricts_addresses: true, restricts_users: true, bridged_families, ..Layout::default() };
    vec![(TableFamily::Inet, host_table(&layout)), (TableFamily::Bridge, bridge_table(&layout))]
}
