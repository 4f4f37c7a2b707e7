"""Bridges, VLANs and second interfaces, with NodePorts and a pool address whose backend is on another host."""

from deploy.harness.network import FAMILIES, ROUTE_PROTOCOL, Host, Subnet
from deploy.harness.objects import SERVICE_PORT, write_workload
from deploy.harness.system import wait_for
from deploy.test.hosts.case import CLOSED_PORT, DATABASE_PORT, INNER, INTERNET, LAN, SERVICE_RANGE, SSH_PORT
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.traffic import ANSWER_SECONDS, connect, flows, listen, send, serve

OFFICE = Subnet("192.168.70.0/24", "fd00:70::/64")
BULK_PORT, BULK_BYTES = 8082, 50_000
SMALL_MTU = 1280
BRIDGE = "lan0"
NETFILTER_SYSCTLS = ("bridge/bridge-nf-call-iptables", "bridge/bridge-nf-call-ip6tables")
NO_VLANS = {"nftables": "only the user-mode kernel is sure to have VLANs, and it has no nftables address families"}


def add_office(router):
    """Returns a client behind `router`. It does not know that the router's side of its link has a small MTU."""
    office = Host.create("office")
    router.connect("office", office, "eth0")
    router.configure(f"link set office mtu {SMALL_MTU}")
    office.add_address("eth0", OFFICE, 2)
    office.route("add", None, router.add_address("office", OFFICE, 1))
    return office


def filter_reverse_paths(case, strict):
    """IPv6 has no such sysctl. Firewalls use a rule instead, as firewalld does by default."""
    if strict:
        case.n1.set_sysctls({"ipv4/conf/all/rp_filter": 1})
        # The manual asks for this option, because IPVS mode makes other nodes' external addresses local too.
        option = "--accept-local" if case.mode == "ipvs" else ""
        case.n1.shell(f"ip6tables -t raw -A PREROUTING -s fd00::/8 -m rpfilter --invert {option} -j DROP")


def move_address(case, device, *commands):
    """Moves n1's address on the LAN from eth0 to `device`, which `commands` create."""
    case.n1.configure(*(f"address del {case.n1.ip[f]}/{LAN.cidr[f].prefixlen} dev eth0" for f in FAMILIES), *commands)
    case.n1.add_address(device, LAN, 11)
    case.n1.route("replace", None, case.lan.ip)
    for host in (case.lan, case.n2):
        host.configure("neighbour flush all")


def create_pool(case, owner, addresses):
    """Creates a pool that only `owner` announces, with one address of each family for each of `addresses`."""
    wait_for(f"node {owner.name}", lambda: case.cluster.cli("get", "node", owner.name, check=False).returncode == 0)
    case.cluster.cli("label", "node", owner.name, f"pool={owner.name}")
    listed = ",".join(address for pair in addresses for address in pair.values())
    case.cluster.cli("create", "addresspool", owner.name, "--addresses", listed, f"--node-selector=pool={owner.name}")


def balance(case, name, app, **spec):
    """Creates a LoadBalancer Service, which gets the first free addresses, and waits until they are served."""
    (service,) = case.cluster.create_services(name, type="LoadBalancer", selector={"app": app}, **spec)
    for condition in ("condition=AddressAnnounced", "programmed"):
        case.cluster.cli("wait", f"service/{name}", f"--for={condition}", "--timeout=90s")
    return service


def external_paths(case, clients, service, address, node_addresses=None, server="remote"):
    return [
        flow
        for client in clients
        for flow in flows(f"{client.name} -> address of {service.name}", client, address, SERVICE_PORT, server)
        + case.to_node_port(client, case.n1, service, server, addresses=node_addresses)
    ]


def expect_external_traffic(case, clients, subnet=LAN, node_addresses=None, more=list):
    """Tests the standard paths, `more`, and n1's NodePorts and pool addresses in `subnet`. Returns the paths."""
    lasting = case.standard_services() + more()
    for client in clients:
        for service in (case.local, case.remote):
            lasting += case.to_node_port(client, case.n1, service, addresses=node_addresses)
    create_pool(case, case.n1, [subnet[200], subnet[201], subnet[202]])
    paths = lasting + external_paths(case, clients, balance(case, "balanced", "remote"), subnet[200], node_addresses)
    near = balance(case, "near", "local", externalTrafficPolicy="Local")
    paths += external_paths(case, clients, near, subnet[201], node_addresses, "local")
    paths = list(dict.fromkeys(paths))
    case.expect_working("Service traffic", paths)
    # A stopped agent announces no address.
    case.lasting_paths = list(dict.fromkeys(lasting))
    if not case.failures:
        expect_icmp_errors(case, clients, subnet[202], node_addresses)
    return paths


def expect_icmp_errors(case, clients, address, node_addresses):
    """The backend has no UDP socket, and its TCP segments are too large for some clients' links."""
    listener = listen(case.n2, BULK_PORT)
    listener.settimeout(ANSWER_SECONDS)
    write_workload(case.n2, "bulk", BULK_PORT)
    service = balance(case, "bulk", "bulk")
    case.eventually("the backend is registered", lambda: [] if case.cluster.endpoints(service) else ["no endpoint"])
    case.cluster.program_a_change()
    problems = []
    for flow in external_paths(case, clients, service, address, node_addresses):
        try:
            download(case, flow, listener) if flow.protocol == "TCP" else expect_refusal(flow)
        except OSError as error:
            problems.append(f"{flow}: {error}")
        if len(problems) > 3:
            break
    case.expect("ICMP errors reach the client and the backend", problems)


def download(case, flow, listener):
    case.n2.shell("ip -4 route flush cache; ip -6 route flush cache")
    with connect(flow) as client:
        client.sendall(b"x")
        # The agents' probes connect too, but send nothing.
        while True:
            with listener.accept()[0] as backend:
                backend.settimeout(ANSWER_SECONDS)
                if backend.recv(1):
                    backend.sendall(bytes(BULK_BYTES))
                    break
        with client.makefile("rb") as stream:
            if len(stream.read()) != BULK_BYTES:
                raise ConnectionError("the download is incomplete")


def expect_refusal(flow):
    with connect(flow) as client:
        client.send(b"x")
        try:
            client.recv(1)
        except ConnectionRefusedError:
            return
    raise ConnectionError("a closed port answered")


def build_bridge(case, port="eth0", own_options=False):
    """Puts n1's address on a bridge with br_netfilter, which is active for all bridges or by its `own_options`."""
    case.n1.set_sysctls(dict.fromkeys(NETFILTER_SYSCTLS, int(not own_options)))
    options = "nf_call_iptables 1 nf_call_ip6tables 1" if own_options else ""
    create = f"link add {BRIDGE} address 02:00:00:00:00:11 type bridge mcast_snooping 0 {options}"
    move_address(case, BRIDGE, create, f"link set {port} up master {BRIDGE}")


def add_guest(case):
    """Returns a virtual machine on n1's bridge, which routes only the Service range through n1."""
    guest = Host.create("guest")
    case.n1.connect("vnet0", guest, "eth0", bridge=BRIDGE)
    guest.add_address("eth0", LAN, 30)
    guest.route("add", None, case.lan.ip)
    guest.route("add", SERVICE_RANGE, case.n1.ip)
    serve(guest, DATABASE_PORT, "guest")
    return guest


def expect_passing_traffic(case, guest):
    """The guest's connections to n2 cross n1's bridge. n1 must neither translate nor filter them."""
    create_pool(case, case.n2, [LAN[210], LAN[211]])
    far = balance(case, "far", "remote")
    balance(case, "far-local", "remote", externalTrafficPolicy="Local")
    paths = flows("guest -> n2's address", guest, LAN[210], SERVICE_PORT, "remote")
    paths += case.to_node_port(guest, case.n2, far, "remote")
    local = flows("guest -> n2's address with policy Local", guest, LAN[211], SERVICE_PORT, "remote")
    if not case.expect_traffic("another node's frontends", paths + local):
        return
    seen = send(paths + local)
    translated = [f"{flow}: {outcome}" for flow, outcome in seen.items() if outcome.source in case.n1.ip.values()]
    case.expect("n1 does not translate them", translated)
    rule = "FORWARD -m conntrack --ctstate UNTRACKED,INVALID -j DROP"
    script = "for protocol in tcp udp; do iptables {0} -p $protocol; ip6tables {0} -p $protocol; done"
    case.n1.shell(script.format(f"-t mangle -A {rule}"))
    case.expect_traffic("they pass a stateful firewall for guests", paths, settle=False)
    case.n1.shell(script.format(f"-t mangle -D {rule}"))


def flush_rules(case):
    if case.in_vm:
        case.n1.shell(
            "for f in 4 6; do ip -$f rule del priority 1; done; iptables -t mangle -F; ip6tables -t mangle -F"
        )
    else:
        case.n1.shell("nft flush table inet fairlead-bridges")


@profile("bridge-strict", "the same by the bridge's options, with rp_filter=1 and no forwarding", strict=True)
@profile("bridge", "the node's address on a bridge with br_netfilter and a guest")
def bridge(case, strict=False):
    case.build(forwarding=not strict)
    build_bridge(case, own_options=strict)
    filter_reverse_paths(case, strict)
    guest, office = add_guest(case), add_office(case.lan)
    case.n1.configure(f"link set eth1 mtu {SMALL_MTU}")
    guest.configure(*(f"route add {INTERNET[f]} via {case.n1.ip[f]}" for f in FAMILIES))
    unrelated = case.ordinary_flows(forwards=() if strict else FAMILIES)
    unrelated += flows("from the guest", guest, case.lan.ip, DATABASE_PORT, "lan")
    unrelated += flows("to the guest", office, guest.ip, DATABASE_PORT, "guest")
    unrelated += flows("to a closed port of the guest", case.lan, guest.ip, CLOSED_PORT)
    unrelated += flows("from the guest to the host", guest, case.n1.ip, SSH_PORT, "n1")
    unrelated += flows("routed from the bridge to itself", guest, INTERNET, DATABASE_PORT, *([] if strict else ["lan"]))
    case.start(unrelated)

    def cluster_ips():
        return case.to_cluster_ip(guest, case.local) + case.to_cluster_ip(guest, case.remote)

    paths = expect_external_traffic(case, [case.lan, office, guest, case.inner], more=cluster_ips)
    expect_passing_traffic(case, guest)
    if not case.failures:
        flush_rules(case)
        case.expect_traffic("after a flush", paths)


@profile("bridge-later", "a bridge and br_netfilter come and go, also with --host-network off")
def bridge_later(case):
    case.build()
    case.start(case.ordinary_flows())
    paths = case.standard_services()
    case.expect_working("without a bridge", paths)
    build_bridge(case)
    case.expect_working("with a bridge", paths)
    case.n1.configure(f"link del {BRIDGE}")
    case.n1.add_address("eth0", LAN, 11)
    build_bridge(case)
    case.expect_working("with a new bridge of the same name", paths)

    agent = case.agents[case.n1]
    agent.stop()
    case.n1.set_sysctls(dict.fromkeys(NETFILTER_SYSCTLS, 0))
    through_n1 = case.to_node_port(case.lan, case.n1, case.remote)
    case.expect_traffic("without br_netfilter, and no agent to notice", through_n1, settle=False)
    case.n1.set_sysctls(dict.fromkeys(NETFILTER_SYSCTLS, 1))
    agent.start("--host-network=off")
    case.expect_diagnosis("with --host-network off", case.remote, "BridgesForwardServices")
    case.expect("the diagnosis is true", [] if case.failing(through_n1) else ["no request fails"])
    agent.restart()
    case.expect_working("with the default flags again", paths)


def tag_uplink(case):
    """Makes the LAN VLAN 10 on n1's port of the switch."""
    case.lan.configure(
        "link set n1 nomaster", "link add link n1 name n1.10 type vlan id 10", "link set n1.10 up master br0"
    )


def on_vlan(case):
    tag_uplink(case)
    move_address(case, "eth0.10", "link add link eth0 name eth0.10 type vlan id 10")


def on_macvlan(case):
    case.n1.set_sysctls({"ipv4/conf/eth0/arp_ignore": 8})
    move_address(case, "macvlan0", "link add link eth0 name macvlan0 type macvlan mode bridge")


def on_bridge_over_vlan(case):
    tag_uplink(case)
    case.n1.configure(
        "link add bond0 type bond mode active-backup",
        "link set eth0 down",
        "link set eth0 master bond0",
        "link set bond0 up",
        "link add link bond0 name bond0.10 type vlan id 10",
        # The address is moved from there, and IPv6 lost it with the link.
        f"address replace {case.n1.ip[6]}/{LAN.cidr[6].prefixlen} dev eth0",
    )
    build_bridge(case, port="bond0.10")


def on_vlan_over_bridge(case):
    tag_uplink(case)
    names = (*NETFILTER_SYSCTLS, "bridge/bridge-nf-filter-vlan-tagged", "bridge/bridge-nf-pass-vlan-input-dev")
    case.n1.set_sysctls(dict.fromkeys(names, 1))
    commands = [f"link add {BRIDGE} up type bridge mcast_snooping 0", f"link set eth0 master {BRIDGE}"]
    move_address(case, f"{BRIDGE}.10", *commands, f"link add link {BRIDGE} name {BRIDGE}.10 type vlan id 10")


IPVS_ONLY = NO_VLANS | {"iptables": "on a bridge this mode needs nftables, which the kernel with VLANs lacks"}
TAGGED = {"excluded": NO_VLANS, "vm_modes": ("iptables", "ipvs")}


@profile("vlan-on-bridge", "a VLAN on a bridge that filters it", excluded=IPVS_ONLY, attach=on_vlan_over_bridge)
@profile("bridge-on-vlan", "a bridge on a VLAN on a bond", excluded=IPVS_ONLY, attach=on_bridge_over_vlan)
@profile("macvlan-strict", "the same with rp_filter=1", attach=on_macvlan, strict=True)
@profile("macvlan", "the node's address on a macvlan, a stacked interface like a VLAN", attach=on_macvlan)
@profile("vlan-strict", "the same with rp_filter=1", attach=on_vlan, strict=True, **TAGGED)
@profile("vlan", "the node's address on a VLAN", attach=on_vlan, **TAGGED)
def stacked(case, attach, strict=False):
    case.build()
    attach(case)
    filter_reverse_paths(case, strict)
    office = add_office(case.lan)
    case.start(case.ordinary_flows())
    expect_external_traffic(case, [case.lan, office])


def route_by_source(case):
    """Gives each of n1's networks a routing table of its own, and a rule that selects it by source address."""
    for table, device, subnet, router in ((100, "eth0", LAN, case.lan), (101, "eth1", INNER, case.inner)):
        for family in FAMILIES:
            network, options = subnet.cidr[family], f"table {table} proto {ROUTE_PROTOCOL}"
            case.n1.shell(
                f"ip -{family} route add {network} dev {device} {options};"
                f"ip -{family} route add default via {router.ip[family]} {options};"
                f"ip -{family} rule add from {network} priority {table} table {table}"
            )
    if case.mode == "ipvs":
        # IPVS routes a request with the client's address, which the rule covers. The manual asks for this route.
        case.n1.configure(*(f"route add {LAN.cidr[f]} dev eth0 table 101 proto {ROUTE_PROTOCOL}" for f in FAMILIES))


@profile("source-routing-strict", "the same with rp_filter=1", by_source=True, strict=True)
@profile("source-routing", "the same, but only a rule for eth1's network leads to the router", by_source=True)
@profile("second-nic-strict", "the same with rp_filter=1", strict=True)
@profile("second-nic", "clients, their router and the pool on eth1; the cluster on eth0")
def second_nic(case, by_source=False, strict=False):
    case.build()
    case.inner.set_forwarding(True)
    office = add_office(case.inner)
    if by_source:
        route_by_source(case)
    else:
        case.n1.route("add", OFFICE, case.inner.ip)
    filter_reverse_paths(case, strict)
    # The source rules send what the host forwards back to where it came from.
    unrelated = [flow for flow in case.ordinary_flows() if not (by_source and "forwarded" in flow.name)]
    case.start(unrelated + flows("from behind the router", office, INNER[1], SSH_PORT, "n1"))
    paths = expect_external_traffic(case, [case.inner, office], INNER, INNER[1])
    if by_source and case.mode != "ipvs" and not case.failures:
        case.n1.shell("nft flush table inet fairlead-uplinks; ip -4 rule del priority 99; ip -6 rule del priority 97")
        case.expect_traffic("after a flush", paths)
