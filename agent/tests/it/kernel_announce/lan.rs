//! A LAN of network namespaces: a switch, the nodes `n1` and `n2` with default settings, and a client.

use fairlead_testkit::namespace::Namespaces;
use socket2::{Domain, Protocol, Socket, Type};
use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

/// Each host with the number that ends its addresses: 192.0.2.N, 2001:db8::N and 02:00:00:00:00:0N.
const HOSTS: [(&str, u8); 3] = [("n1", 1), ("n2", 2), ("client", 3)];
/// How long the LAN must be quiet before a missing frame counts as not sent.
const QUIET: Duration = Duration::from_millis(500);

/// The namespaces. They are deleted on drop.
pub struct Lan {
    namespaces: Namespaces,
}

/// Records the ARP and IPv6 frames that reach the client.
pub struct Capture(Socket);

impl Lan {
    /// Creates the LAN. TCP port 8080 of each node responds with the node's name and the peer's address.
    pub fn build(tag: &str) -> Self {
        let lan = Self { namespaces: Namespaces::new(tag) };
        for name in ["switch", "n1", "n2", "client"] {
            lan.namespaces.add(name).unwrap();
            // A new namespace inherits the IPv4 settings of the machine that runs the test.
            lan.run(name, "sysctl -qw net.ipv6.conf.default.accept_dad=0 net.ipv4.ip_forward=0");
        }
        lan.run("switch", "ip link add lan up type bridge mcast_snooping 0");
        for (name, number) in HOSTS {
            let peer = format!("peer name eth0 address 02:00:00:00:00:0{number} netns {}", lan.namespaces.name(name));
            lan.run("switch", &format!("ip link add name to-{name} master lan up type veth {peer}"));
            lan.run(name, "ip link set eth0 up");
            lan.run(name, &format!("ip address add 192.0.2.{number}/24 dev eth0"));
            lan.run(name, &format!("ip address add 2001:db8::{number}/64 dev eth0 nodad"));
            lan.run(name, "sysctl -qw net.ipv4.conf.all.rp_filter=1");
        }
        for node in ["n1", "n2"] {
            let listener = lan.inside(node, || TcpListener::bind((Ipv6Addr::UNSPECIFIED, 8080)).unwrap());
            std::thread::spawn(move || {
                while let Ok((mut stream, peer)) = listener.accept() {
                    let _ = write!(stream, "{node} {}", peer.ip().to_canonical());
                }
            });
        }
        lan
    }

    /// Returns the file that refers to a host's namespace.
    pub fn path(&self, host: &str) -> PathBuf {
        self.namespaces.path(host)
    }

    /// Runs a command line on a host, and returns its output.
    pub fn run(&self, host: &str, line: &str) -> String {
        self.namespaces.run(host, line).unwrap()
    }

    /// Runs `work` on a new thread in a host's namespace.
    pub fn inside<T: Send>(&self, host: &str, work: impl FnOnce() -> T + Send) -> T {
        self.namespaces.inside(host, work)
    }

    /// Connects from a host, and returns the response, "refused", "silence" or another error.
    pub fn get(&self, host: &str, ip: IpAddr, port: u16) -> String {
        let request = || {
            let mut stream = TcpStream::connect_timeout(&SocketAddr::new(ip, port), Duration::from_secs(2))?;
            stream.set_read_timeout(Some(Duration::from_secs(10)))?;
            std::io::read_to_string(&mut stream)
        };
        self.inside(host, request).unwrap_or_else(|error| match error.kind() {
            ErrorKind::ConnectionRefused => "refused".to_owned(),
            ErrorKind::TimedOut => "silence".to_owned(),
            _ => error.to_string(),
        })
    }

    /// Starts to record at the client.
    pub fn capture(&self) -> Capture {
        let all_protocols = Protocol::from(i32::from(3_u16.to_be()));
        let socket = self.inside("client", || Socket::new(Domain::PACKET, Type::RAW, Some(all_protocols)).unwrap());
        socket.set_nonblocking(true).unwrap();
        Capture(socket)
    }

    /// Flushes the client's neighbor cache, and returns the nodes that answer ARP or NDP for `ip`.
    pub fn who_has(&self, ip: IpAddr) -> Vec<&'static str> {
        let capture = self.capture();
        self.run("client", "ip neighbor flush dev eth0");
        let local = if ip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        self.inside("client", || UdpSocket::bind(local).unwrap().send_to(b"", (ip, 9)).unwrap());
        capture.claims(ip)
    }

    /// Returns the node that the client's neighbor cache has for `ip`.
    pub fn cached_owner(&self, ip: IpAddr) -> Option<&'static str> {
        let entry = self.run("client", &format!("ip neighbor show {ip}"));
        HOSTS.iter().find(|(_, number)| entry.contains(&format!("02:00:00:00:00:0{number}"))).map(|(name, _)| *name)
    }
}

impl Capture {
    /// Returns the addresses that ARP requests and neighbor solicitations have asked for since the last call.
    pub fn solicited(&self) -> Vec<IpAddr> {
        let mut targets = Vec::new();
        let mut frame = [0; 128];
        while (&self.0).read(&mut frame).is_ok() {
            if frame[12..14] == [8, 6] && frame[21] == 1 {
                targets.push(<[u8; 4]>::try_from(&frame[38..42]).unwrap().into());
            } else if (frame[12], frame[20], frame[54]) == (0x86, 58, 135) {
                targets.push(<[u8; 16]>::try_from(&frame[62..78]).unwrap().into());
            }
        }
        targets
    }

    /// Waits for late frames, and returns the nodes that have presented `ip` as theirs.
    pub fn claims(mut self, ip: IpAddr) -> Vec<&'static str> {
        std::thread::sleep(QUIET);
        let (mut nodes, mut frame) = (BTreeSet::new(), [0; 128]);
        while self.0.read(&mut frame).is_ok() {
            let is_claim = match ip {
                IpAddr::V4(ip) => frame[12..14] == [8, 6] && frame[28..32] == ip.octets(),
                IpAddr::V6(ip) => (frame[12], frame[20], frame[54]) == (0x86, 58, 136) && frame[62..78] == ip.octets(),
            };
            nodes.extend(HOSTS[..2].iter().filter(|(_, number)| is_claim && frame[11] == *number).map(|host| host.0));
        }
        nodes.into_iter().collect()
    }
}
