//! Asks a Fairlead listener about its forwarding, for `fairlead dns install` and `fairlead check`.
//!
//! The requests are TXT queries for `RANDOM.[NAMESPACE.]VERB.fairlead-dns-check.`. They need no credentials, take the
//! path of real queries, and are answered only for trusted clients. A listener never forwards them, so a name server that
//! answers one leads to Fairlead.

pub(crate) mod listed;
mod site;
pub(crate) mod wire;

pub use site::difference;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::net::UdpSocket;

/// A listener takes at most this long for a request that needs its upstreams.
pub const WORK_TIME: Duration = Duration::from_millis(2_300);
const MAX_RESPONSE_BYTES: u16 = 16_384;
const RETRANSMIT_INTERVAL: Duration = Duration::from_secs(1);

/// What to ask a listener for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Request {
    /// Its upstreams.
    List,
    /// Its upstreams, each tested if the host depends on it.
    Test,
    /// The Services whose short names, as seen from this namespace, the host's own search domains have too.
    Hidden(String),
    /// Like [`Self::Hidden`], for a share of the Services that is small enough for all nodes to look up at once.
    HiddenSample(String),
}

/// A listener's response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The upstreams, in the order in which those of a zone are asked.
    pub upstreams: Vec<UpstreamInfo>,
    /// The hidden names, each with some of the addresses that it has outside the cluster.
    pub hidden: Vec<(String, Vec<IpAddr>)>,
    /// The number of names that were not looked up.
    pub left_out: usize,
    /// The short name of a Service with a ClusterIP that hides no name, if the namespace has one.
    pub(crate) sample_service: Option<String>,
}

/// One upstream of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UpstreamInfo {
    /// Its zone, or `None` for a default upstream.
    pub zone: Option<String>,
    /// Its address.
    pub address: SocketAddr,
    /// Whether it is asked over TLS.
    pub uses_tls: bool,
    /// Whether it is in a subnet of the listener's host.
    pub is_on_link: bool,
    /// Whether it only stands in for a missing `nameserver` line.
    pub is_implied: bool,
    /// The result of its test, if it had one.
    pub test: Option<Result<(), String>>,
}

impl UpstreamInfo {
    /// Describes a default upstream of this host.
    #[must_use]
    pub fn local(address: SocketAddr) -> Self {
        Self::new(&Name::root(), address)
    }

    pub(crate) fn new(zone: &Name, address: SocketAddr) -> Self {
        let zone = (!zone.is_root()).then(|| zone.to_ascii().trim_end_matches('.').to_owned());
        let is_on_link = site::own_subnets().iter().any(|subnet| subnet.contains(&address.ip()));
        Self { zone, address, uses_tls: false, is_on_link, is_implied: false, test: None }
    }
}

impl std::fmt::Display for UpstreamInfo {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.zone.iter().try_for_each(|zone| write!(formatter, "{zone}="))?;
        if self.address.port() == 53 { self.address.ip().fmt(formatter) } else { self.address.fmt(formatter) }
    }
}

/// Returns whether `address` is one of this host's.
#[must_use]
pub fn is_own_address(address: IpAddr) -> bool {
    address.is_loopback() || site::own_subnets().iter().any(|subnet| subnet.addr() == address)
}

/// Sends `request` to `address`. Returns `None` if what responds is not Fairlead, is too old, or does not trust this host.
///
/// # Errors
/// Fails if there is no response within `time_limit`.
pub async fn ask(address: SocketAddr, request: &Request, time_limit: Duration) -> io::Result<Option<Report>> {
    let name = wire::request_name(request).ok_or(io::ErrorKind::InvalidInput)?;
    let response = exchange(address, Query::query(name, RecordType::TXT), time_limit).await?;
    Ok(wire::decode(&response.answers))
}

/// What a name server says about a zone.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ZoneStatus {
    /// The response code's description, unless the answer has the zone's SOA record.
    pub failure: Option<String>,
    /// Whether it offers recursion to this host.
    pub offers_recursion: bool,
}

/// Asks `address` for the SOA record of `zone`.
///
/// # Errors
/// Fails if `zone` is not a name, or there is no valid response within `time_limit`.
pub async fn zone_status(address: SocketAddr, zone: &str, time_limit: Duration) -> io::Result<ZoneStatus> {
    let name = Name::from_ascii(zone).and_then(|name| name.append_domain(&Name::root())).map_err(io::Error::other)?;
    let Message { metadata, answers, .. } = exchange(address, Query::query(name, RecordType::SOA), time_limit).await?;
    let has_soa = answers.iter().any(|record| record.record_type() == RecordType::SOA);
    Ok(ZoneStatus {
        failure: (!has_soa).then(|| metadata.response_code.to_string()),
        offers_recursion: metadata.recursion_available,
    })
}

/// Returns whether the name server at `address` resolves the root or one of `domains` within `time_limit`.
pub async fn is_working(address: SocketAddr, domains: &[String], time_limit: Duration) -> bool {
    let names = domains.iter().filter_map(|domain| Name::from_ascii(format!("{domain}.")).ok()).chain([Name::root()]);
    let resolves = async |name: Name| {
        let response = exchange(address, Query::query(name, RecordType::SOA), time_limit).await.map_err(drop)?;
        matches!(response.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
            .then_some(())
            .ok_or(())
    };
    futures::future::select_ok(names.map(|name| Box::pin(resolves(name)))).await.is_ok()
}

async fn exchange(address: SocketAddr, question: Query, time_limit: Duration) -> io::Result<Message> {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    if question.query_type() == RecordType::TXT {
        query.edns.insert(Edns::new()).set_max_payload(MAX_RESPONSE_BYTES);
    }
    query.add_query(question);
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let (socket, bytes) = (UdpSocket::bind((any, 0)).await?, query.to_vec().map_err(io::Error::other)?);
    socket.connect(address).await?;
    let mut buffer = vec![0; MAX_RESPONSE_BYTES.into()];
    let receive = async {
        loop {
            socket.send(&bytes).await?;
            let Ok(length) = tokio::time::timeout(RETRANSMIT_INTERVAL, socket.recv(&mut buffer)).await else {
                continue;
            };
            let response = Message::from_vec(&buffer[..length?]).map_err(io::Error::other)?;
            if response.metadata.id == query.metadata.id {
                return Ok(response);
            }
        }
    };
    tokio::time::timeout(time_limit, receive).await?
}
