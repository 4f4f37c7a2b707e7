"""Pool addresses that another machine already uses."""

from deploy.harness.case import differs
from deploy.harness.load import backend_process
from deploy.test.failover.lab import BACKEND_PORT, NOT_IN_IPVS, scenario
from deploy.test.failover.neighbours import mac_address, responders
from deploy.test.hosts.case import LAN


def start_machine(lab, host):
    """Returns loads from the client to a server on `host`, which is not a node."""
    backend_process(host, BACKEND_PORT).start()
    return [lab.start_load(lab.client, address, BACKEND_PORT) for address in host.ip.values()]


def expect_undisturbed(lab, host, device, loads):
    for address in host.ip.values():
        found = responders(lab.client, "eth0", address)
        lab.expect(f"only {host.name} answers for {address}", differs(found, {mac_address(host, device)}))
    lab.expect_no_failures(f"no connection to {host.name} fails", *loads)


@scenario("gateway-in-pool", "the first address of the pool is the gateway's", excluded=NOT_IN_IPVS, gateway=True)
@scenario("address-in-use", "another machine uses the first address of the pool", gateway=False)
def address_in_use(lab, gateway):
    machine, device, number = (lab.lan, "br0", 1) if gateway else (lab.add_host("printer", 200), "eth0", 200)
    lab.start()
    loads = start_machine(lab, machine)
    free = LAN[number + 1]
    ranges = ",".join(f"{address}-{free[family]}" for family, address in machine.ip.items())
    lab.cluster.cli("create", "addresspool", "lan", "--addresses", ranges)
    addresses = lab.create_load_balancer()
    lab.expect("the Service gets the next addresses", differs(addresses, free))
    lab.expect_reachable_from_scratch("the Service works", addresses)
    mac, events = mac_address(machine, device).hex(":"), lab.events("public")
    for address in machine.ip.values():
        reported = any(address in message and mac in message for message in events)
        lab.expect(f"an event names the machine that has {address}", [] if reported else ["none of these:", *events])
    expect_undisturbed(lab, machine, device, loads)


@scenario("requested-address-in-use", "a Service requests the addresses of another machine, which later leaves")
def requested_address_in_use(lab):
    machine = lab.add_host("printer", 200)
    lab.start()
    loads = start_machine(lab, machine)
    lab.create_pool()
    request = {"fairlead.io/load-balancer-ips": ",".join(machine.ip.values())}
    lab.create_service("public", request, type="LoadBalancer")
    lab.eventually(
        "AddressAnnounced gives the reason",
        lambda: differs([lab.announcement().get(key) for key in ("status", "reason")], ["False", "AddressConflict"]),
    )
    lab.case.expect_exit("why exits 1", 1, "why", "public")
    expect_undisturbed(lab, machine, "eth0", loads)

    lab.lan.configure("link set printer down")
    lab.expect("the Service gets the addresses once they are free", differs(lab.wait_until_announced(), machine.ip))
    lab.expect_reachable_from_scratch("without the machine", machine.ip)
    lab.case.expect_exit("why exits 0", 0, "why", "public")


@scenario("address-routed-locally", "a node answers for the pool's first address, because of its own local route")
def address_routed_locally(lab):
    lab.start()
    lab.nodes[1].host.configure(f"route add local {LAN[200][4]} dev lo")
    addresses = lab.create_load_balancer_on(lab.nodes[0])
    lab.expect("the Service gets the next address", differs(addresses[4], LAN[201][4]))
