//! A test network of namespaces with real sockets: a node, two pods behind it and an external client.

use crate::namespace::{Namespaces, run_line};
use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// How long to wait before treating a connection attempt as dropped. Longer than any response takes in this network,
/// but shorter than TCP's first SYN retransmission.
pub const DROP_TIMEOUT: Duration = Duration::from_millis(900);
/// How long to wait for a response that is expected to arrive.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long [`poll_until`] waits. All namespaces share one conntrack table, so the flows of other tests can make an
/// agent pause its cleanup for four seconds.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// The network namespaces of the node, its pods and the client. They are deleted on drop.
pub struct Net {
    namespaces: Namespaces,
}

impl Net {
    /// Creates the namespaces `node`, `pod1`, `pod2` and `out`, and starts the pods' servers.
    pub fn build(tag: &str) -> Self {
        assert_prerequisites();
        let net = Self { namespaces: Namespaces::new(tag) };
        for name in ["node", "pod1", "pod2", "out"] {
            net.namespaces.add(name).unwrap();
            // Skip duplicate address detection, which delays link-local addresses by a second.
            sh(&format!("ip netns exec {} sysctl -qw net.ipv6.conf.default.accept_dad=0", net.name(name)));
        }
        // Tests wait for ICMP errors that reject consecutive datagrams, so disable ICMP rate limiting, and the
        // redirects that would count against the limit.
        let icmp_settings = "net.ipv4.icmp_ratelimit=0 net.ipv6.icmp.ratelimit=0 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.default.send_redirects=0";
        sh(&format!(
            "ip netns exec {} sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 {icmp_settings}",
            net.name("node")
        ));
        for (index, name, v4, gateway, v6, gateway6) in [
            (1, "pod1", "10.244.1.2", "10.244.1.1", "fd00:244:1::2", "fd00:244:1::1"),
            (2, "pod2", "10.244.2.2", "10.244.2.1", "fd00:244:2::2", "fd00:244:2::1"),
            (3, "out", "192.0.2.2", "192.0.2.1", "2001:db8::2", "2001:db8::1"),
        ] {
            let (node, other) = (net.name("node"), net.name(name));
            sh(&format!("ip -n {node} link add v{index} type veth peer name eth0 netns {other}"));
            let ends = [(&node, format!("v{index}"), gateway, gateway6), (&other, "eth0".to_owned(), v4, v6)];
            for (namespace, link, ..) in &ends {
                sh(&format!("ip -n {namespace} link set {link} up"));
            }
            // Add addresses after both ends are up. An IPv6 address added earlier answers neighbour solicitations up to
            // a second late.
            for (namespace, link, ip, ip6) in &ends {
                sh(&format!("ip -n {namespace} addr add {ip}/24 dev {link}"));
                sh(&format!("ip -n {namespace} -6 addr add {ip6}/64 dev {link} nodad"));
            }
            sh(&format!("ip -n {other} route add default via {gateway}"));
            sh(&format!("ip -n {other} -6 route add default via {gateway6}"));
        }
        // A destination needs some route before OUTPUT can rewrite it.
        sh(&format!("ip -n {} route add default via 192.0.2.2", net.name("node")));
        sh(&format!("ip -n {} -6 route add default via 2001:db8::2", net.name("node")));
        for pod in ["pod1", "pod2"] {
            net.serve(pod);
        }
        net
    }

    /// Returns the name of a namespace as `ip netns` lists it.
    pub fn name(&self, name: &str) -> String {
        self.namespaces.name(name)
    }

    /// Returns the file that refers to a namespace.
    pub fn path(&self, name: &str) -> PathBuf {
        self.namespaces.path(name)
    }

    /// Runs `work` on a new thread inside a namespace.
    pub fn inside<T: Send>(&self, name: &str, work: impl FnOnce() -> T + Send) -> T {
        self.namespaces.inside(name, work)
    }

    /// Starts a pod's servers. TCP 8080 responds with the pod's name and the peer's address, UDP 8053 responds with the
    /// pod's name, and TCP 8081 echoes its input.
    fn serve(&self, pod: &'static str) {
        let (tcp, echo, udp) = self.inside(pod, || {
            let listen = |port| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap();
            (listen(8080), listen(8081), UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 8053)).unwrap())
        });
        std::thread::spawn(move || {
            for stream in echo.incoming().flatten() {
                std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
            }
        });
        std::thread::spawn(move || {
            for mut stream in tcp.incoming().flatten() {
                let peer = stream.peer_addr().unwrap().ip().to_canonical();
                let _ = write!(stream, "{pod} {peer}");
            }
        });
        std::thread::spawn(move || {
            let mut buffer = [0; 64];
            while let Ok((_, peer)) = udp.recv_from(&mut buffer) {
                let _ = udp.send_to(pod.as_bytes(), peer);
            }
        });
    }

    /// Waits until the node has deleted the conntrack entry of a UDP socket's flow.
    ///
    /// Polling with datagrams instead would be a race: the reply to one in flight is lost when its entry is deleted.
    pub fn wait_for_conntrack_cleanup(&self, socket: &UdpSocket) {
        let port = socket.local_addr().unwrap().port();
        let list = format!("ip netns exec {} conntrack -L -p udp --orig-port-src {port}", self.name("node"));
        poll_until("the flow's conntrack entry is deleted", || sh(&list), String::is_empty);
    }

    /// Opens `times` TCP connections from the namespace `from` to the address `to`, and counts each distinct response.
    /// A rejected connection counts as "refused", and a timeout as "silence".
    pub fn count_responses(&self, from: &str, to: &str, times: usize) -> BTreeMap<String, usize> {
        self.count_responses_within(DROP_TIMEOUT, from, to, times)
    }

    /// Like [`Self::count_responses`], with a custom connect timeout.
    pub fn count_responses_within(
        &self,
        connect_timeout: Duration,
        from: &str,
        to: &str,
        times: usize,
    ) -> BTreeMap<String, usize> {
        let to: SocketAddr = to.parse().unwrap();
        self.inside(from, || {
            let mut responses = BTreeMap::new();
            for _ in 0..times {
                let response = match TcpStream::connect_timeout(&to, connect_timeout) {
                    Ok(mut stream) => {
                        let mut text = String::new();
                        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
                        stream.read_to_string(&mut text).map(|_| text).unwrap_or_else(|error| error.to_string())
                    }
                    Err(error) if error.kind() == ErrorKind::ConnectionRefused => "refused".to_owned(),
                    Err(error) if error.kind() == ErrorKind::TimedOut => "silence".to_owned(),
                    Err(error) => error.to_string(),
                };
                *responses.entry(response).or_default() += 1;
            }
            responses
        })
    }
}

fn assert_prerequisites() {
    for (program, package) in [
        ("ip", "iproute2"),
        ("iptables-nft-save", "iptables"),
        ("iptables-legacy-save", "iptables"),
        ("conntrack", "conntrack"),
        ("nft", "nftables"),
    ] {
        let found = Command::new(program).arg("--version").output().is_ok();
        assert!(
            found,
            "{program} is missing: the kernel tests need the package {package} (apt-get install iptables nftables iproute2 conntrack)"
        );
    }
}

/// Polls until `is_expected` accepts the result, and returns it. Panics after a timeout. Needed because conntrack
/// entries are deleted shortly after a rule change, not before it.
pub fn poll_until<T: std::fmt::Debug>(
    description: &str,
    mut poll: impl FnMut() -> T,
    is_expected: impl Fn(&T) -> bool,
) -> T {
    let start = std::time::Instant::now();
    loop {
        let result = poll();
        if is_expected(&result) {
            return result;
        }
        assert!(start.elapsed() < POLL_TIMEOUT, "{description}: {result:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Runs a command line, split at spaces, and returns its output. Panics if the command fails.
pub fn sh(line: &str) -> String {
    run_line(line).unwrap()
}
