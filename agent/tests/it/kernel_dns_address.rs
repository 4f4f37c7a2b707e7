//! Tests the node-local DNS address and its rules with real packets. A listener that echoes the client's address stands
//! in for the resolver. Requires root, like the other `kernel_*` tests.

use crate::common::agent::assert_within;
use crate::common::net::{DROP_TIMEOUT, Net, RESPONSE_TIMEOUT, sh};
use crate::common::programmed_kernel::ProgrammedKernel;
use crate::common::{contract, guest_kernel, uninterrupted};
use fairlead_agent::Mode;
use fairlead_agent::host::conditions::Reporter;
use fairlead_agent::host::{self, DnsAddress};
use fairlead_agent::kernel::linux::Ipvs;
use fairlead_agent::plan::IpvsPlane;
use fairlead_proto::v1::HostConditionState;
use std::io::Write as _;
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const ADDRESS: &str = "169.254.74.53";
const FRONTEND: &str = "169.254.74.53:53";
const LISTENER: &str = "169.254.74.53:7454";
const POD: &str = "10.244.1.2";
/// Shorter than the periodic resync, so that only a noticed change passes.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);

fn on_node(net: &Net, line: &str) -> String {
    sh(&format!("ip netns exec {} {line}", net.name("node")))
}

fn dns_address(net: &Net, mode: Mode) -> DnsAddress {
    DnsAddress::new(Some(net.path("node")), mode)
}

/// Answers on `address` of the node with `label` and the client's address.
fn serve(net: &Net, address: &str, label: &'static str) {
    let (tcp, udp) = net.inside("node", || (TcpListener::bind(address).unwrap(), UdpSocket::bind(address).unwrap()));
    std::thread::spawn(move || {
        for mut stream in tcp.incoming().flatten() {
            let peer = stream.peer_addr().unwrap().ip();
            let _ = write!(stream, "{label} {peer}");
        }
    });
    std::thread::spawn(move || {
        while let Ok((_, peer)) = udp.recv_from(&mut [0; 64]) {
            let _ = udp.send_to(format!("{label} {}", peer.ip()).as_bytes(), peer);
        }
    });
}

fn client(net: &Net, from: &str) -> UdpSocket {
    let socket = net.inside(from, || UdpSocket::bind("0.0.0.0:0").unwrap());
    socket.connect(FRONTEND).unwrap();
    socket
}

fn ask(socket: &UdpSocket, timeout: Duration) -> String {
    let mut buffer = [0; 64];
    socket.set_read_timeout(Some(timeout)).unwrap();
    match socket.send(b"?").and_then(|_| uninterrupted(|| socket.recv(&mut buffer))) {
        Ok(length) => String::from_utf8_lossy(&buffer[..length]).into_owned(),
        Err(error) => error.to_string(),
    }
}

/// Asserts that the node and a pod reach the listener over UDP and TCP, with their own source address.
#[track_caller]
fn assert_served(net: &Net) {
    for (from, source) in [("node", ADDRESS), ("pod1", POD)] {
        let expected = format!("listener {source}");
        assert_eq!(ask(&client(net, from), RESPONSE_TIMEOUT), expected, "UDP from {from}");
        let responses = net.count_responses_within(RESPONSE_TIMEOUT, from, FRONTEND, 1);
        assert_eq!(Vec::from_iter(responses.into_keys()), [expected], "TCP from {from}");
    }
}

/// Returns the node's addresses, tables and iptables rules that carry Fairlead's name.
fn installed(net: &Net) -> Vec<String> {
    let listed = ["ip -o address", "nft list tables", "iptables -t nat -S"].map(|line| on_node(net, line)).concat();
    let ours = listed.lines().filter(|line| line.to_lowercase().contains("fairlead"));
    ours.map(str::to_owned).collect()
}

/// Publishes port 53 of every local address to pod2, as a container engine does.
fn publish_port(net: &Net, verb: &str) {
    for chain in ["PREROUTING", "OUTPUT"] {
        let rule = "-m addrtype --dst-type LOCAL -p udp --dport 53 -j DNAT --to-destination 10.244.2.2:8053";
        on_node(net, &format!("iptables -t nat {verb} {chain} {rule}"));
    }
}

#[test]
fn installs_switches_mode_and_cleans_up() {
    let net = Net::build("da");
    publish_port(&net, "-A");
    on_node(&net, "iptables -A INPUT -m connmark --mark 0x1000/0x1000 -j ACCEPT");
    on_node(&net, &format!("iptables -A INPUT -d {ADDRESS} -j DROP"));
    let foreign = on_node(&net, "iptables -t nat -S");
    dns_address(&net, Mode::DryRun).install().unwrap();
    assert_eq!(installed(&net), [""; 0]);

    dns_address(&net, Mode::Nftables).install().unwrap();
    serve(&net, LISTENER, "listener");
    // The address and either the table, or the chain with four rules and two jumps.
    for (mode, lines) in [(Mode::Iptables, 8), (Mode::Nftables, 2), (Mode::Ipvs, 8)] {
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| dns_address(&net, mode).install().unwrap());
            }
        });
        assert_eq!(installed(&net).len(), lines, "{mode:?}: {:#?}", installed(&net));
        assert_served(&net);
    }
    assert!(on_node(&net, "ip -o address show label lo:fairlead").contains("169.254.74.53/32 scope host"));
    assert!(on_node(&net, "ip route get 127.0.0.1").contains("src 127.0.0.1"));
    assert_eq!(Vec::from_iter(net.count_responses("node", "10.244.2.2:8080", 1).into_keys()), ["pod2 10.244.2.1"]);

    dns_address(&net, Mode::Nftables).remove().unwrap();
    assert_eq!(installed(&net), [""; 0]);
    let state = tempfile::tempdir().unwrap();
    for mode in [Mode::Nftables, Mode::Iptables] {
        dns_address(&net, mode).install().unwrap();
        net.inside("node", || host::clean(state.path())).unwrap();
        assert_eq!(installed(&net), [""; 0], "{mode:?}");
    }
    assert_eq!(on_node(&net, "iptables -t nat -S"), foreign);
}

#[test]
fn removal_keeps_address_of_administrator() {
    let net = Net::build("db");
    on_node(&net, &format!("ip address add {ADDRESS}/32 dev lo"));
    let address = dns_address(&net, Mode::Nftables);
    address.install().unwrap();
    address.remove().unwrap();
    assert!(on_node(&net, "ip -o address").contains(ADDRESS));
}

#[test]
fn install_deletes_flow_that_a_late_reply_opened() {
    let net = Net::build("do");
    let address = dns_address(&net, Mode::Nftables);
    address.install().unwrap();
    serve(&net, LISTENER, "listener");
    let (other, socket) = (net.inside("node", || UdpSocket::bind(FRONTEND).unwrap()), client(&net, "pod1"));
    other.send_to(b"late", socket.local_addr().unwrap()).unwrap();
    assert_eq!(ask(&socket, RESPONSE_TIMEOUT), "late");
    assert!(!ask(&socket, DROP_TIMEOUT).starts_with("listener"));
    address.install().unwrap();
    assert_eq!(ask(&socket, RESPONSE_TIMEOUT), format!("listener {POD}"));
}

async fn check_repairs(mode: Mode, damages: &[&str]) {
    let net = Net::build("dr");
    let (address, reporter, cancel) = (dns_address(&net, mode), Reporter::default(), CancellationToken::new());
    address.install().unwrap();
    serve(&net, LISTENER, "listener");
    // Another DNS server, which answers the queries that are not translated.
    serve(&net, FRONTEND, "other");
    // Keeps conntrack active while the DNS rules are missing.
    on_node(&net, "iptables-legacy -A FORWARD -m conntrack --ctstate NEW");
    let report = reporter.subscribe();
    let has_condition = |state: HostConditionState, reason: &str| {
        report.borrow().conditions.iter().any(|condition| condition.state() == state && condition.reason == reason)
    };
    let task = tokio::spawn(address.maintain(Some(reporter), cancel.clone()));
    assert_within("the condition is reported", REPAIR_TIMEOUT, || has_condition(HostConditionState::Ok, "Installed"))
        .await;
    let complete = installed(&net);
    for damage in damages {
        on_node(&net, damage);
        // This client keeps its socket, and so its conntrack entry.
        let socket = client(&net, "pod1");
        assert_within(damage, REPAIR_TIMEOUT, || ask(&socket, DROP_TIMEOUT) == format!("listener {POD}")).await;
        assert_served(&net);
        assert_eq!(installed(&net), complete, "{damage}");
    }

    on_node(&net, "iptables -t raw -A OUTPUT -p udp --dport 53 -j NOTRACK");
    assert_within("the warning", REPAIR_TIMEOUT, || has_condition(HostConditionState::Warning, "NotTranslated")).await;
    on_node(&net, "iptables -t raw -F");
    assert_within("the warning ends", REPAIR_TIMEOUT, || has_condition(HostConditionState::Ok, "Installed")).await;

    cancel.cancel();
    task.await.unwrap();
    assert_served(&net);
}

#[tokio::test(flavor = "multi_thread")]
async fn repairs_nftables_rules_and_address() {
    let damages =
        ["nft flush ruleset", "nft flush chain ip fairlead-dns prerouting", "ip address del 169.254.74.53/32 dev lo"];
    check_repairs(Mode::Nftables, &damages).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repairs_iptables_rules() {
    let published = "iptables -t nat -I PREROUTING -p udp --dport 53 -j DNAT --to-destination 10.244.2.2:8053";
    check_repairs(Mode::Iptables, &["iptables -t nat -F", "iptables -t nat -F PREROUTING", published]).await;
}

#[test]
fn ipvs_mode_accepts_queries_and_sees_no_drift() {
    guest_kernel::run_in_guest(900, || {
        let net = Net::build("di");
        on_node(&net, "iptables -A INPUT -i lo -j ACCEPT");
        on_node(&net, "iptables -P INPUT DROP");
        dns_address(&net, Mode::Ipvs).install().unwrap();
        serve(&net, LISTENER, "listener");
        let kernel = Ipvs::new(Some(net.path("node")));
        kernel.prepare().unwrap();
        let plane = ProgrammedKernel::<IpvsPlane>::start(kernel, contract::node_facts(), &[]);
        assert_served(&net);
        plane.assert_in_sync();
        assert_eq!(Vec::from_iter(net.count_responses("pod1", LISTENER, 1).into_keys()), ["silence"]);
    });
}

#[test]
fn local_networks_include_container_bridges_only() {
    let net = Net::build("dl");
    for (bridge, address) in [("docker0", "172.17.0.1/16"), ("br-lan", "198.51.100.1/24")] {
        on_node(&net, &format!("ip link add {bridge} type bridge"));
        on_node(&net, &format!("ip address add {address} dev {bridge}"));
    }
    on_node(&net, "ip link add veth0 master docker0 type veth peer name veth1");
    dns_address(&net, Mode::Nftables).install().unwrap();
    let networks = net.inside("node", host::local_networks).unwrap();
    let is_local = |ip: &str| networks.iter().any(|network| network.contains(&ip.parse::<std::net::IpAddr>().unwrap()));
    for ip in [ADDRESS, "127.0.0.1", "192.0.2.1", "2001:db8::1", "172.17.0.9", "198.51.100.1"] {
        assert!(is_local(ip), "{ip} is not in {networks:?}");
    }
    for ip in ["192.0.2.2", "2001:db8::2", "198.51.100.2", POD] {
        assert!(!is_local(ip), "{ip} is in {networks:?}");
    }
}
