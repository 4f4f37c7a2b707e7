//! Parses resolv.conf files and name server addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

/// The only port that resolv.conf can express.
pub const DNS_PORT: u16 = 53;
/// The number of name servers that glibc and musl use.
pub const MAX_NAME_SERVERS: usize = 3;
/// The value of [`ResolvConf::manager`] for NetworkManager.
pub const NETWORK_MANAGER: &str = "NetworkManager";
/// Programs that name themselves in a comment when they generate a resolv.conf.
const MANAGERS: [&str; 6] = [NETWORK_MANAGER, "resolvconf", "dhclient", "dhcpcd", "netconfig", "cloud-init"];
/// The addresses on which systemd-resolved serves local clients.
const RESOLVED_STUBS: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 53), Ipv4Addr::new(127, 0, 0, 54)];

/// The address of a name server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The IP address.
    pub ip: IpAddr,
    /// The UDP and TCP port.
    pub port: u16,
    /// The name or index of the interface, for an IPv6 link-local address only.
    pub zone: Option<String>,
}

impl Server {
    /// Parses `IP[:PORT][%ZONE][#NAME]`, the syntax of systemd-resolved, which includes that of resolv.conf.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        let word = word.split('#').next()?;
        let (address, zone) = word.split_once('%').map_or((word, None), |(address, zone)| (address, Some(zone)));
        let address = address.parse().or_else(|_| address.parse().map(|ip| SocketAddr::new(ip, DNS_PORT))).ok()?;
        let ip = match address.ip().to_canonical() {
            // Linux treats the unspecified address as the local host.
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        let zone = zone.filter(|_| is_link_local(ip)).map(str::to_owned);
        (address.port() != 0).then_some(Self { ip, port: address.port(), zone })
    }

    /// Returns the socket address, or `None` for a link-local address whose interface is unknown.
    pub fn socket_address(&self, interface_index: impl Fn(&str) -> Option<u32>) -> Option<SocketAddr> {
        match self.ip {
            IpAddr::V6(ip) if is_link_local(self.ip) => {
                let zone = self.zone.as_deref()?;
                let index = zone.parse().ok().or_else(|| interface_index(zone))?;
                Some(SocketAddrV6::new(ip, self.port, 0, index).into())
            }
            ip => Some(SocketAddr::new(ip, self.port)),
        }
    }

    /// Returns whether this is the stub listener of systemd-resolved.
    #[must_use]
    pub fn is_resolved_stub(&self) -> bool {
        self.port == DNS_PORT && RESOLVED_STUBS.iter().any(|stub| self.ip == *stub)
    }
}

impl fmt::Display for Server {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            DNS_PORT => write!(formatter, "{}", self.ip)?,
            port => write!(formatter, "{}", SocketAddr::new(self.ip, port))?,
        }
        self.zone.as_ref().map_or(Ok(()), |zone| write!(formatter, "%{zone}"))
    }
}

fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// The settings in a resolv.conf.
#[derive(Debug, Default)]
pub struct ResolvConf {
    /// The valid `nameserver` entries, in order.
    pub servers: Vec<Server>,
    /// The domains of the last `search` or `domain` line, or `None` if there is no such line.
    pub search: Option<Vec<String>>,
    /// The words of all `options` lines.
    pub options: Vec<String>,
    /// The lines with any other keyword, such as `sortlist`.
    pub other_lines: Vec<String>,
    /// The program that generated the file, if a comment names one.
    pub manager: Option<&'static str>,
}

impl ResolvConf {
    /// Parses a file. Like the C library, this skips what it does not understand.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Self {
        let mut parsed = Self::default();
        for line in decode(bytes).lines() {
            let (setting, comment) = line.split_once(['#', ';']).unwrap_or((line, ""));
            parsed.manager = parsed.manager.or_else(|| MANAGERS.into_iter().find(|name| comment.contains(name)));
            let words: Vec<String> = setting.split_whitespace().map(str::to_owned).collect();
            let Some((keyword, values @ [first, ..])) = words.split_first() else { continue };
            match keyword.as_str() {
                "nameserver" => parsed.servers.extend(Server::parse(first)),
                "search" => parsed.search = Some(values.to_vec()),
                "domain" => parsed.search = Some(vec![first.clone()]),
                "options" => parsed.options.extend_from_slice(values),
                _ => parsed.other_lines.push(words.join(" ")),
            }
        }
        parsed
    }

    /// Parses only the lines that take effect. The C library ignores indented ones, and name servers with a port.
    #[must_use]
    pub fn parse_effective(bytes: &[u8]) -> Self {
        let text = decode(bytes);
        let takes_effect = |line: &&str| line.trim_start().starts_with(['#', ';']) || !line.starts_with([' ', '\t']);
        let mut parsed = Self::parse(text.lines().filter(takes_effect).collect::<Vec<_>>().join("\n").as_bytes());
        parsed.servers.retain(|server| server.port == DNS_PORT);
        parsed
    }

    /// Returns the search domains. Without any, glibc searches the domain of the hostname.
    #[must_use]
    pub fn search_list(&self, hostname: &str) -> Vec<String> {
        let implied = || hostname.split_once('.').map(|(_, domain)| domain.to_owned()).into_iter().collect();
        self.search.clone().unwrap_or_else(implied)
    }
}

/// Returns the text of a configuration file without a byte order mark, and with `\n` as the only line ending.
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n")
}
