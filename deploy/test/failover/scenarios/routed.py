"""Routed pools: with BIRD on the nodes and the gateway, or with address hooks."""

from deploy.harness.case import differs
from deploy.harness.network import FAMILIES
from deploy.test.failover.lab import NOT_IN_IPVS, names, scenario
from deploy.test.failover.routing import POOL, add_remote_client, hook_program, next_hops, start_bgp, start_hook


@scenario("routed", "a Routed pool with BIRD and deploy/examples/bird.conf")
def routed(lab):
    remote = add_remote_client(lab)
    start_bgp(lab)
    lab.start()
    lab.create_pool("--mode=Routed", subnet=POOL)
    addresses = lab.create_load_balancer()
    first, second, third = lab.nodes

    def expect_next_hops(name, nodes):
        def problems(family):
            return differs(next_hops(lab, addresses[family], family), names(nodes))

        for family in FAMILIES:
            lab.eventually(f"{name} (IPv{family})", lambda family=family: problems(family))

    def expect_traffic(name, nodes):
        for family, address in addresses.items():
            load = lab.start_load(remote, address)
            lab.expect_backends(f"{name} (IPv{family})", load, nodes)
            load.stop()

    expect_next_hops("the router has a path through each node", lab.nodes)
    expect_traffic("a client behind the router reaches all backends", lab.nodes)
    lab.cut(third)
    expect_next_hops("a dead node's route is withdrawn", [first, second])
    expect_traffic("the other nodes serve the address", [first, second])
    lab.reconnect(third)
    expect_next_hops("the route returns with the node", lab.nodes)
    lab.cluster.cli("drain", "node", second.name, "--timeout=90s")
    expect_next_hops("a drained node's route is withdrawn", [first, third])
    lab.cluster.cli("delete", "service", "public")
    expect_next_hops("the routes go with the Service", [])


@scenario("floating-address", "an address goes to a node whose hook works", excluded=NOT_IN_IPVS)
def floating_address(lab):
    remote = add_remote_client(lab)
    without_hook, failing, working = lab.nodes
    address = POOL[200][4]
    # Amazon Linux adds the addresses that the cloud has attached to a host.
    working.host.run("ip", "address", "add", f"{address}/32", "dev", "eth0")
    lab.start()
    lab.expect_output("the node has the address", [address], "describe", "node", working.name)
    start_hook(lab, failing)
    hook_program(failing).write_text("#!/bin/sh\necho no credentials >&2\nexit 1\n")
    start_hook(lab, working)
    lab.create_pool("--mode=Routed", "--single-owner", subnet=POOL)
    preferred = {"fairlead.io/preferred-nodes": f"{without_hook.name},{failing.name}"}
    addresses = lab.create_load_balancer(annotations=preferred, ipFamilyPolicy="SingleStack")
    lab.expect("the pool assigns that address", differs(addresses[4], address))
    lab.eventually("it passes over both other nodes", lambda: differs(next_hops(lab, address, 4), {working.name}), 30)
    lab.eventually("the client is served", lambda: lab.reach_problems(remote, address))
    lab.expect_output("check tells of the hook", ["no credentials"], "check")
    lab.case.expect_exit("why exits 0", 0, "why", "public")
    lab.cut(working)
    lab.case.expect_exit("why exits 1 without a working hook", 1, "why", "public")
