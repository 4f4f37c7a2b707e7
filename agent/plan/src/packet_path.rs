//! Where Fairlead hooks into a packet's way through the kernel, and the marks and header values that its rules use.
//!
//! docs/design/packet-path.md shows that way. The agent gets these values through `internal`, so that the priorities are
//! not part of a released API.

/// The places of all nftables base chains, by table. Lower priorities run first.
///
/// Every packet of the host passes a `filter` or `route` chain, and pays about 1% for it. A new feature should use a `nat`
/// chain, which only a connection's first packet passes, or add its rules to the [`SHARED`](stages::SHARED) chains.
///
/// The kernel runs all `nat` chains of a hook together: at -100 in prerouting and output, and at 100 in the others. Their
/// priorities only order them among each other, and none runs after one has translated the packet.
#[allow(missing_docs, reason = "a stage has a comment only if its place needs a reason")]
pub mod stages {
    /// A chain type and a priority, at one or more hooks.
    #[derive(Clone, Copy, Debug)]
    pub struct Stage {
        pub kind: &'static str,
        pub hooks: &'static [&'static str],
        pub priority: i32,
    }

    const fn filter(hooks: &'static [&'static str], priority: i32) -> Stage {
        Stage { kind: "filter", hooks, priority }
    }

    const fn nat(hooks: &'static [&'static str], priority: i32) -> Stage {
        Stage { kind: "nat", hooks, priority }
    }

    /// The hooks at which a packet enters the rules: from another host, or from a local process.
    const ENTRY: &[&str] = &["prerouting", "output"];
    /// The hooks at which it leaves them.
    const EXIT: &[&str] = &["input", "postrouting"];
    const PREROUTING: &[&str] = &["prerouting"];
    const INPUT: &[&str] = &["input"];
    const FORWARD: &[&str] = &["forward"];
    const OUTPUT: &[&str] = &["output"];
    const POSTROUTING: &[&str] = &["postrouting"];

    /// Later than the chains of any known firewall.
    const AFTER_FIREWALLS: i32 = 30_000;

    // `fairlead-firewall`. A packet is still as its client has dialled it.
    pub const HOST_RULES: Stage = nat(PREROUTING, -120);
    /// Replaces [`HOST_RULES`] while the host's firewall denies packets of established connections.
    pub const HOST_RULES_FOR_EVERY_PACKET: Stage = filter(PREROUTING, -120);

    // `fairlead`, the nftables data plane.
    pub(crate) const SOURCE_RANGES: Stage = filter(ENTRY, -110);
    pub const SERVICES: Stage = nat(ENTRY, -100);
    /// After the translations of other programs, such as published ports.
    pub(crate) const REFUSE: Stage = nat(ENTRY, 1_000);
    /// No `nat` chain follows a translation, and forwarding overwrites the pool tag before the next hook.
    pub(crate) const AFFINITY: Stage = filter(ENTRY, -99);
    pub(crate) const TRANSIT_GUARD: Stage = filter(FORWARD, 0);
    /// The kernel accepts no lower priority for a `nat` chain.
    pub(crate) const CLEAR_POOL_TAG: Stage = nat(EXIT, -199);
    pub(crate) const MASQUERADE: Stage = nat(POSTROUTING, 100);

    // `fairlead-dns`.
    /// Before the container engines, which translate a published port 53 on every local address.
    pub const LOCAL_DNS: Stage = nat(ENTRY, -110);

    // `fairlead-outlier`, the shared table.
    /// After an endpoint was selected, and before the host's firewall.
    pub const SHARED: Stage = filter(ENTRY, -80);
    pub const SHARED_FORWARD: Stage = filter(FORWARD, AFTER_FIREWALLS);
    /// IPVS selects the endpoint late in the input and output hooks.
    pub const SHARED_IPVS_ARRIVAL: Stage = filter(INPUT, 110);
    /// The packet still has its client's address here.
    pub const SHARED_IPVS_DEPARTURE: Stage = filter(POSTROUTING, 90);
    /// Before [`SERVICES`], which reads the mark.
    pub const MARK_RETRIES: Stage = nat(ENTRY, -101);
    /// After every translation, and before a connection without an endpoint is counted or refused.
    pub const WAIT_FOR_ENDPOINT: Stage = nat(ENTRY, 998);
    /// After every translation, and before `REFUSE`.
    pub const COUNT_UNSERVED: Stage = nat(ENTRY, 999);
    /// After conntrack, and before [`HANDOFF`] and the host's firewall.
    pub const SPREAD_SEGMENTS: Stage = filter(PREROUTING, -170);
    /// After [`HOST_RULES`], and before any data plane.
    pub const SPREAD_NEW: Stage = nat(PREROUTING, -105);
    /// Before any masquerading.
    pub const OWN_PROBES: Stage = nat(POSTROUTING, -198);
    /// After routing, which may drop a client too. Before the firewall, which may hold an application's own defences.
    pub const PROBE_ARRIVAL: Stage = filter(INPUT, -450);
    pub const IPVS_PROBE_DEPARTURE: Stage = filter(OUTPUT, 450);

    // `fairlead-pools`.
    /// After the data plane's own rejections.
    pub const REFUSE_POOL_PORTS: Stage = nat(ENTRY, 1_001);
    pub const POOL_NDP: Stage = filter(&["forward", "output"], -80);
    pub const POOL_ARP: Stage = filter(&["input", "output"], 0);
    /// After conntrack, and before any data plane.
    pub const HANDOFF: Stage = filter(PREROUTING, -160);
    pub const HANDOFF_PROGRESS: Stage = filter(EXIT, AFTER_FIREWALLS);

    // `fairlead-pods`.
    /// Before conntrack.
    pub const UNTRACK_TUNNEL: Stage = filter(ENTRY, -300);
    /// After conntrack, and before destination NAT and the host's firewall.
    pub const POD_GUARD: Stage = filter(&["prerouting", "input", "forward", "postrouting"], -140);
    /// After destination NAT, which chooses the route again.
    pub const POD_GATEWAY: Stage = filter(OUTPUT, -90);
    /// Before the engines' masquerading.
    pub const POD_SOURCE_NAT: Stage = nat(POSTROUTING, 90);
    pub const CATCH_LOCAL_POD_PROBES: Stage = nat(INPUT, -198);
    /// After source NAT, which the probe is to test.
    pub const CATCH_LEAVING_POD_PROBES: Stage = filter(POSTROUTING, 450);
    /// In the `bridge` family, before `br_netfilter`.
    pub const POD_BRIDGE: Stage = filter(PREROUTING, -250);

    // `fairlead-policy`. A packet has its final destination here, and still its client's address. The shared chains come
    // later, so that a denied connection does not count as a failed one.
    pub const POLICY_EGRESS: Stage = filter(ENTRY, -86);
    pub const POLICY_INGRESS: Stage = filter(ENTRY, -85);
    pub const POLICY_IPVS_ARRIVAL_EGRESS: Stage = filter(INPUT, 104);
    pub const POLICY_IPVS_ARRIVAL_INGRESS: Stage = filter(INPUT, 105);
    pub const POLICY_IPVS_DEPARTURE_EGRESS: Stage = filter(POSTROUTING, 84);
    pub const POLICY_IPVS_DEPARTURE_INGRESS: Stage = filter(POSTROUTING, 85);
    /// In the `bridge` family, like the next three. It comes before [`POD_BRIDGE`] redirects a frame to the host.
    pub const POLICY_ADDRESS_GUARD: Stage = filter(&["prerouting", "postrouting"], -260);
    pub const POLICY_BRIDGED_EGRESS: Stage = filter(FORWARD, -190);
    pub const POLICY_BRIDGED_INGRESS: Stage = filter(FORWARD, -189);
    pub const POLICY_BRIDGED_FLOWS: Stage = filter(FORWARD, -188);

    // `fairlead-bridges`.
    /// After defragmentation, and before the `raw` table.
    pub const UNTRACK_PASSING_FRAMES: Stage = filter(PREROUTING, -310);
    /// These two surround the chains of the data planes and the shared chain.
    pub const CONCEAL_PASSING_FRAMES: Stage = filter(PREROUTING, -111);
    pub const REVEAL_PASSING_FRAMES: Stage = filter(PREROUTING, -79);
    pub const BRIDGE_UNTRANSLATE: Stage = filter(PREROUTING, i32::MAX);
    pub const BRIDGE_TRANSLATE: Stage = filter(&["ingress"], i32::MIN);
    pub const BRIDGE_TRANSIT_GUARD: Stage = filter(FORWARD, 0);

    // `fairlead-closing`.
    /// After every data plane has selected an endpoint for another host, and before masquerading.
    pub const CLOSING: Stage = filter(EXIT, 95);

    // `fairlead-uplinks`. The mark is set in the last chain before routing, and cleared in the first one after it.
    pub const MARK_UPLINK: Stage = filter(PREROUTING, i32::MAX);
    pub const MARK_OWN_UPLINK: Stage = Stage { kind: "route", hooks: OUTPUT, priority: i32::MAX };
    pub const UNMARK_UPLINK: Stage = filter(&["input", "forward", "postrouting"], i32::MIN);
}

/// The bits of the conntrack mark and of the packet mark. Users' rules and earlier releases rely on them.
pub mod marks {
    use std::ops::Range;

    /// The bit of the conntrack mark that users' firewall rules match to accept connections to Services. netavark sets
    /// the same bit on podman's published ports, so it must not let a packet pass by itself.
    pub const SERVICE_FLOW_MARK: u32 = 0x1000;
    /// The bit of the conntrack mark that no other known program sets. A transit guard forwards such connections.
    pub const OWN_FLOW_MARK: u32 = 0x0800_0000;
    /// The bits that Fairlead sets on a connection to a Service or a pod. With both, it passes the host's firewall.
    pub const ADMITTED_FLOW_MARK: u32 = SERVICE_FLOW_MARK | OWN_FLOW_MARK;
    /// The bit of the conntrack mark that says that no further reply of a connection counts.
    pub const COUNTED_MARK: u32 = 0x0400_0000;
    /// The bit of the conntrack mark with which the ingress policies do not trust a flow for being established.
    pub const WATCHED_MARK: u32 = 0x0200_0000;
    /// The bit of the conntrack mark that says that one endpoint has refused the connection.
    pub const FIRST_RETRY_MARK: u32 = 0x0100_0000;
    /// The bit of the conntrack mark that says that the first retry was refused too.
    pub const SECOND_RETRY_MARK: u32 = 0x1000_0000;
    /// Any later retry has both.
    pub const RETRY_MARKS: u32 = FIRST_RETRY_MARK | SECOND_RETRY_MARK;
    /// The conntrack mark by which the output hook recognizes the reset for a dry probe. That reset is no refusal.
    pub const ANSWERED_MARK: u32 = 0xfa11_0000 | ADMITTED_FLOW_MARK | COUNTED_MARK;

    /// The nftables log group in which the shared table hands neighbor solicitations and advertisements to the agent.
    pub const NDP_LOG_GROUP: u16 = 0xfa11;

    /// The packet mark bit that requests masquerading. kube-proxy uses the same bit.
    pub const MASQUERADE_MARK: u32 = 0x4000;
    /// The packet mark bit with which the copy of the host's firewall notes an accept. It is cleared again there.
    pub const PASSED_MARK: u32 = 0x8000_0000;
    /// The highest byte of the packet marks for source routing. The lowest is the number of the uplink.
    pub const UPLINK_MARK_BYTE: u8 = 0x7d;
    /// The highest byte of the packet mark with which IPVS mode has a reply routed instead of bridged.
    pub const DETOUR_MARK_BYTE: u8 = 0x7e;
    /// The range of packet marks that select Fairlead's virtual servers.
    pub(crate) const VIRTUAL_SERVER_MARKS: Range<u32> = 0x7f00_0000..0x8000_0000;
}

/// The header values by which nodes recognize each other's packets. They must not change between releases.
pub mod headers {
    /// The hop limit of every probe. Servers send probes too, so it is defined in the crate that both use.
    pub const PROBE_HOP_LIMIT: u8 = fairlead_proto::internal::probes::HOP_LIMIT;
    /// A hop limit is still recognized after this many routers.
    pub const MAX_HOPS: u8 = 16;
    /// The hop limit which says that the sender's policies have allowed the connection.
    pub const STAMP_HOP_LIMIT: u8 = PROBE_HOP_LIMIT - 2 * MAX_HOPS;
    /// The hop limit of a segment that is returned to an address's latest holder, by which it is recognized if it comes
    /// back. It is enough for all holders and the way to an endpoint, and less than that of a client's packet.
    pub const RETURNED_HOP_LIMIT: u8 = 16;

    /// The TCP window that marks the SYN of a probe, and the reset with which a node answers it.
    pub const PROBE_WINDOW: u16 = 0xfa11;
    /// The bits of a path probe's sequence number that hold its kind.
    pub const PROBE_KIND_MASK: u32 = 0x000f_0000;
    /// Those bits in a dry probe.
    pub const DRY_PROBE_BITS: u32 = 0x000d_0000;
    /// Those bits in a real probe.
    pub const REAL_PROBE_BITS: u32 = 0x0001_0000;
    /// The sequence number of the pod network's probes that must not leave the host.
    pub const CAUGHT_PROBE_SEQUENCE: u32 = 0xfa11_ca7c;
}
