//! Chooses this host's address and a Service range.

use super::layout::GRPC_PORT;
use super::plan::AddressChoice;
use anyhow::Context as _;
use fairlead_agent::kernel::linux::RouteSocket;
use fairlead_server::machine::ranges::Cidrs;
use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;
use std::net::{IpAddr, TcpListener, TcpStream};

/// The Service ranges that `init` tries, in order. 10.240.0.0/12 is left for pod networks.
const IPV4_RANGES: [&str; 11] = [
    "10.96.0.0/12",
    "10.112.0.0/12",
    "10.128.0.0/12",
    "10.144.0.0/12",
    "10.160.0.0/12",
    "10.176.0.0/12",
    "10.192.0.0/12",
    "10.208.0.0/12",
    "10.224.0.0/12",
    "198.18.0.0/15",
    "100.96.0.0/12",
];
const IPV6_RANGES: [&str; 2] = ["fd00:96::/112", "fd74:53::/112"];

/// An address of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostAddress {
    pub ip: IpAddr,
    pub interface: String,
    /// False for temporary addresses, for interfaces that are down, and for the bridges of container engines.
    is_candidate: bool,
}

/// Returns the host's addresses, except for loopback and link-local ones.
pub fn read() -> anyhow::Result<Vec<HostAddress>> {
    let read = || -> std::io::Result<_> {
        let up = nix::ifaddrs::getifaddrs()?.filter(|entry| entry.flags.contains(InterfaceFlags::IFF_RUNNING));
        let up: Vec<String> = up.map(|entry| entry.interface_name).collect();
        Ok((RouteSocket::open()?.read()?, fairlead_agent::host::local_networks()?, up))
    };
    let (network, local, up) = read().context("failed to read the host's addresses")?;
    let addresses = network.addresses.iter().map(|address| {
        let interface = network.name(address.interface).unwrap_or_default().to_owned();
        let is_subnet = address.net.prefix_len() < address.net.max_prefix_len();
        let is_for_guests = (is_subnet && local.contains(&address.net.trunc())) || interface.starts_with("virbr");
        let is_candidate = address.is_stable && !is_for_guests && up.contains(&interface);
        HostAddress { ip: address.net.addr(), interface, is_candidate }
    });
    Ok(addresses.collect())
}

/// Returns what the value of `--address` means, and the value itself unless it is `auto`.
pub fn interpret(flag: Option<&str>) -> (AddressChoice, Option<&str>) {
    match flag {
        None | Some("auto") => (AddressChoice::Automatic, None),
        Some(text) if text.split(',').any(|part| part.parse::<IpAddr>().is_ok()) => (AddressChoice::Fixed, flag),
        Some(_) => (AddressChoice::Interface, flag),
    }
}

/// Returns the host's source address towards the first of `servers` that it has a route to. Sends nothing.
pub fn source_towards(servers: &[String]) -> Option<IpAddr> {
    servers.iter().find_map(|server| {
        let server = std::net::ToSocketAddrs::to_socket_addrs(server).ok()?.next()?;
        let socket = std::net::UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect(server).ok()?;
        Some(socket.local_addr().ok()?.ip()).filter(|ip| !ip.is_loopback())
    })
}

/// Returns the host's address: the one that `--address` names, else `source`, else the only candidate. IPv4 comes first.
pub fn choose(all: &[HostAddress], flag: Option<&str>, source: Option<IpAddr>) -> anyhow::Result<HostAddress> {
    let named = flag.and_then(|text| text.split(',').next()?.parse::<IpAddr>().ok());
    if let Some(ip) = named.or(source.filter(|_| flag.is_none())) {
        return find(all, ip).cloned();
    }
    let is_wanted = |address: &&HostAddress| flag.map_or(address.is_candidate, |name| address.interface == name);
    let wanted: Vec<&HostAddress> = all.iter().filter(is_wanted).collect();
    let is_ipv4 = source.map_or_else(|| wanted.iter().any(|address| address.ip.is_ipv4()), |source| source.is_ipv4());
    match (wanted.into_iter().filter(|address| address.ip.is_ipv4() == is_ipv4).collect::<Vec<_>>().as_slice(), flag) {
        ([only], _) => Ok((*only).clone()),
        ([], Some(flag)) => {
            anyhow::bail!("--address: {flag:?} is neither an IP address nor an interface that has one{}", list(all))
        }
        ([], None) => anyhow::bail!("this host has no address that other hosts could reach; connect it to a network"),
        (several, _) => anyhow::bail!(
            "this host has several candidate addresses; name the one at which the other hosts reach it{}",
            list(several.iter().copied())
        ),
    }
}

/// Returns the address of the other IP family: the second one of `--address`, or, if the Service ranges include that
/// family, one of the same interface.
pub fn choose_second(
    all: &[HostAddress],
    flag: Option<&str>,
    first: &HostAddress,
    ranges: Cidrs,
) -> anyhow::Result<Option<IpAddr>> {
    let is_other_family = |ip: IpAddr| ip.is_ipv4() != first.ip.is_ipv4();
    if let Some((_, second)) = flag.and_then(|text| text.split_once(',')) {
        let ip = second.parse().ok().filter(|ip| is_other_family(*ip));
        return Ok(Some(find(all, ip.context("--address takes one IP address, or two of different families")?)?.ip));
    }
    let is_needed = ranges.iter().any(|range| is_other_family(range.addr()));
    let candidates =
        all.iter().filter(|address| is_needed && address.is_candidate && address.interface == first.interface);
    Ok(candidates.map(|address| address.ip).find(|ip| is_other_family(*ip)))
}

/// Returns the address that `--address` names, if it is that of a NAT device in front of this host.
///
/// A connection from this host tells such an address from a typo. Not every device sends that back, so the user can also
/// have `declared` it.
pub fn public(all: &[HostAddress], flag: Option<&str>, declared: bool) -> anyhow::Result<Option<IpAddr>> {
    let is_foreign = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified();
    let Some(ip) = flag.and_then(|text| text.parse().ok()).filter(is_foreign) else { return Ok(None) };
    let Err(error) = find(all, ip) else { return Ok(None) };
    anyhow::ensure!(
        declared || leads_here(ip).unwrap_or(false),
        "{error}\nIf a router forwards it to this host, pass --behind-nat."
    );
    Ok(Some(ip))
}

fn leads_here(ip: IpAddr) -> std::io::Result<bool> {
    const TIME_LIMIT: std::time::Duration = std::time::Duration::from_secs(2);
    let listener = TcpListener::bind((if ip.is_ipv4() { "0.0.0.0" } else { "::" }, GRPC_PORT))?;
    let _connection = TcpStream::connect_timeout(&(ip, GRPC_PORT).into(), TIME_LIMIT)?;
    let (sender, accepted) = std::sync::mpsc::channel();
    // If another machine has answered, the thread ends with the command's refusal.
    std::thread::spawn(move || sender.send(listener.accept().is_ok()));
    Ok(accepted.recv_timeout(TIME_LIMIT).unwrap_or(false))
}

fn find(all: &[HostAddress], ip: IpAddr) -> anyhow::Result<&HostAddress> {
    let found = all.iter().find(|address| address.ip == ip);
    found.with_context(|| format!("{ip} is not an address at which other hosts can reach this one{}", list(all)))
}

fn list<'a>(addresses: impl IntoIterator<Item = &'a HostAddress>) -> String {
    addresses.into_iter().map(|address| format!("\n  --address {}  ({})", address.ip, address.interface)).collect()
}

/// Returns the first default range of the family of `address` that overlaps no network of the host.
pub fn choose_range(address: IpAddr) -> anyhow::Result<Cidrs> {
    for range in if address.is_ipv4() { &IPV4_RANGES[..] } else { &IPV6_RANGES[..] } {
        let range = Cidrs::from(range.parse::<IpNet>()?);
        if describe_overlaps(range)?.is_empty() {
            return Ok(range);
        }
    }
    anyhow::bail!("every default Service range overlaps a network of this host; name a free one with --service-cidr")
}

/// Describes each network or address of the host that overlaps `ranges`.
pub fn describe_overlaps(ranges: Cidrs) -> anyhow::Result<Vec<String>> {
    let overlaps = fairlead_agent::host::find_overlaps(&Vec::from_iter(ranges.iter()), &[]);
    let overlaps = overlaps.context("failed to read the host's networks")?;
    Ok(overlaps.iter().map(|overlap| format!("{}, {}", overlap.cidr, overlap.description)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(addresses: &[(&str, &str)]) -> Vec<HostAddress> {
        let address = |(interface, ip): &(&str, &str)| HostAddress {
            ip: ip.parse().unwrap(),
            interface: (*interface).to_owned(),
            is_candidate: *interface != "docker0",
        };
        addresses.iter().map(address).collect()
    }

    fn chosen(all: &[HostAddress], flag: Option<&str>, source: Option<&str>) -> String {
        let result = choose(all, flag, source.map(|ip| ip.parse().unwrap()));
        result.map_or_else(|error| error.to_string(), |address| address.ip.to_string())
    }

    #[test]
    fn the_only_candidate_is_chosen_and_ipv4_comes_first() {
        let all = host(&[("docker0", "172.17.0.1"), ("eth0", "2001:db8::11"), ("eth0", "10.0.0.11")]);
        assert_eq!(chosen(&all, None, None), "10.0.0.11");
        assert_eq!(chosen(&all[..2], None, None), "2001:db8::11");
        assert!(chosen(&all[..1], None, None).contains("no address"));
    }

    #[test]
    fn several_candidates_need_a_flag_or_a_server() {
        let all = host(&[("eth0", "198.51.100.2"), ("eth1", "10.0.0.11"), ("docker0", "172.17.0.1")]);
        assert!(
            chosen(&all, None, None).ends_with("\n  --address 198.51.100.2  (eth0)\n  --address 10.0.0.11  (eth1)")
        );
        assert_eq!(chosen(&all, None, Some("10.0.0.11")), "10.0.0.11");
        assert_eq!(chosen(&all, Some("eth1"), Some("198.51.100.2")), "10.0.0.11");
        assert_eq!(chosen(&all, Some("198.51.100.2"), Some("10.0.0.11")), "198.51.100.2");
        assert!(chosen(&all, Some("10.0.0.12"), None).starts_with("10.0.0.12 is not an address"));
        assert!(chosen(&all, Some(""), None).contains("neither an IP address nor an interface"));
    }

    #[test]
    fn a_second_address_is_for_dual_stack() {
        let all = host(&[("eth0", "10.0.0.11"), ("eth1", "fd00:1::11"), ("eth0", "fd00::11")]);
        let second = |flag, ranges: &str| choose_second(&all, flag, &all[0], ranges.parse().unwrap()).ok();
        assert_eq!(second(None, "10.96.0.0/12"), Some(None));
        assert_eq!(second(None, "10.96.0.0/12,fd00:96::/112"), Some(Some(all[2].ip)));
        assert_eq!(second(Some("10.0.0.11,fd00:1::11"), "10.96.0.0/12"), Some(Some(all[1].ip)));
        assert_eq!(second(Some("10.0.0.11,10.0.0.11"), "10.96.0.0/12"), None);
    }
}
