//! Answers a query for the cluster zone, or a reverse lookup of a ClusterIP, as a pure function of a [`ZoneSource`].
//!
//! Invariants:
//! - Every name and record type has an answer.
//! - NXDOMAIN means that the name does not exist, and NODATA that it has no record of the type. Both include the SOA.
//! - Answers preserve the case of the queried name.
//! - A lookup costs O(log objects) plus the endpoints of the queried Service.
//! - An answer has at most [`MAX_RECORDS`] records of each type.
//!
//! Behaviour beyond the specification (kubernetes/dns 1.1.0) follows CoreDNS: SRV records at a Service's bare name,
//! endpoint names for Services with a ClusterIP, and SRV weights of floor(100 / records).

use crate::backends::{Backend, PortFilter, ServiceLookup};
use crate::reverse;
use crate::source::ZoneSource;
use crate::zone::{Zone, ZoneName};
use fairlead_proto::model::Key;
use fairlead_proto::v1::Kind;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The schema version published in the TXT record of `dns-version.<zone>`.
pub const SCHEMA_VERSION: &str = "1.1.0";
/// Maximum number of A, AAAA or SRV records in an answer, and of glue records.
pub const MAX_RECORDS: usize = 4096;
const VERSION_TTL_SECONDS: u32 = 28_800;
/// Maximum length of a CNAME chain within the zone. A longer chain is treated as a loop.
const MAX_CNAME_CHAIN: usize = 8;
const REFRESH_SECONDS: i32 = 7200;
const RETRY_SECONDS: i32 = 1800;
const EXPIRE_SECONDS: i32 = 86_400;

/// A DNS query.
#[derive(Clone, Debug)]
pub struct Query {
    /// The queried name. Its case is preserved in the answer.
    pub name: Name,
    /// The queried record type.
    pub kind: RecordType,
    /// The offset by which record sets are rotated, modulo their length. It is set to the message ID, which balances
    /// clients that always use the first record.
    pub turn: usize,
    /// The local address that received the query, used as the name server's address.
    pub server: Option<IpAddr>,
}

/// The response code and record sections of a DNS response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The response code. `Refused` if the server is not authoritative for the name.
    pub code: ResponseCode,
    /// The answer section.
    pub answers: Vec<Record>,
    /// The authority section, which holds the SOA of a negative answer.
    pub authority: Vec<Record>,
    /// The additional section, which holds the addresses of the names in the answers.
    pub additionals: Vec<Record>,
}

impl Answer {
    /// Creates an answer with a response code and no records.
    #[must_use]
    pub fn from_code(code: ResponseCode) -> Self {
        Self { code, answers: Vec::new(), authority: Vec::new(), additionals: Vec::new() }
    }

    /// Prevents caching by setting every TTL, including the SOA's negative-caching TTL, to 0.
    pub fn forbid_caching(&mut self) {
        let answers = self.answers.iter_mut().chain(&mut self.additionals);
        for record in answers.chain(&mut self.authority) {
            record.ttl = 0;
            if let RData::SOA(soa) = &mut record.data {
                soa.minimum = 0;
            }
        }
    }
}

/// Answers `query` from `state`, following CNAMEs within the zone.
#[must_use]
pub fn answer(zone: &Zone, state: &dyn ZoneSource, query: &Query) -> Answer {
    if matches!(query.kind, RecordType::AXFR | RecordType::IXFR) {
        return Answer::from_code(ResponseCode::Refused);
    }
    let lookup = Lookup { zone, state, query };
    if let Some(address) = reverse::parse_address(&query.name) {
        return lookup.reverse_lookup(address);
    }
    let mut response = Answer::from_code(ResponseCode::NoError);
    let mut name = query.name.clone();
    for _ in 0..MAX_CNAME_CHAIN {
        let Some(zone_name) = zone.parse_name(&name) else {
            // If a CNAME chain leaves the zone, the client's resolver continues from there.
            if response.answers.is_empty() {
                response.code = ResponseCode::Refused;
            }
            return response;
        };
        match lookup.resolve(&zone_name, &name) {
            LookupResult::NoSuchName => {
                response.code = ResponseCode::NXDomain;
                response.authority.push(lookup.soa_record(zone.apex.clone()));
                return response;
            }
            LookupResult::Records(records) => {
                if records.answers.is_empty() {
                    response.authority.push(lookup.soa_record(zone.apex.clone()));
                }
                response.answers.extend(records.answers);
                response.additionals = records.additionals;
                return response;
            }
            LookupResult::Alias(target) => {
                let alias = RData::CNAME(CNAME(target.clone()));
                response.answers.push(lookup.record(name, alias));
                if matches!(query.kind, RecordType::CNAME | RecordType::ANY) {
                    return response;
                }
                name = target;
            }
        }
    }
    Answer::from_code(ResponseCode::ServFail)
}

/// The result of looking up one name.
enum LookupResult {
    /// The name does not exist.
    NoSuchName,
    /// The name exists. `answers` is empty if it has no record of the queried type.
    Records(Records),
    /// The name is a CNAME for this target.
    Alias(Name),
}

#[derive(Default)]
struct Records {
    answers: Vec<Record>,
    additionals: Vec<Record>,
}

/// Returns NODATA: the name exists but has no record of the queried type.
fn no_data() -> LookupResult {
    LookupResult::Records(Records::default())
}

struct Lookup<'a> {
    zone: &'a Zone,
    state: &'a dyn ZoneSource,
    query: &'a Query,
}

impl Lookup<'_> {
    fn resolve(&self, zone_name: &ZoneName, name: &Name) -> LookupResult {
        match zone_name {
            ZoneName::Apex => self.zone_records(name, &[RecordType::SOA, RecordType::NS]),
            ZoneName::Version => self.zone_records(name, &[RecordType::TXT]),
            ZoneName::NameServer => self.zone_records(name, &[RecordType::A, RecordType::AAAA]),
            ZoneName::NameServers | ZoneName::Services | ZoneName::Pods => no_data(),
            ZoneName::Namespace(namespace) => {
                let key = Key::new(Kind::Namespace, "", namespace);
                if self.state.get(&key).is_some() { no_data() } else { LookupResult::NoSuchName }
            }
            ZoneName::Service(key) => {
                self.find_service(key).map_or(LookupResult::NoSuchName, |service| self.resolve_service(&service, name))
            }
            ZoneName::Endpoint(key, label) => {
                let named = self.find_service(key).map_or_else(Vec::new, |service| service.backends_named(label));
                self.resolve_endpoints(name, &named)
            }
            ZoneName::Protocol(key, protocol) => {
                let any_port = PortFilter { protocol, name: None };
                self.resolve_ports(name, &self.backends_with(key, any_port), false)
            }
            ZoneName::Port(key, protocol, port) => {
                let named_port = PortFilter { protocol, name: Some(port) };
                self.resolve_ports(name, &self.backends_with(key, named_port), true)
            }
            ZoneName::Nowhere => LookupResult::NoSuchName,
        }
    }

    /// Returns the zone's own records of the queried type, if it is in `types`. For ANY, returns the first non-empty
    /// record set (RFC 8482 4.1).
    fn zone_records(&self, name: &Name, types: &[RecordType]) -> LookupResult {
        let records_of = |kind: &RecordType| match kind {
            RecordType::SOA => vec![self.soa_record(name.clone())],
            RecordType::NS => {
                vec![self.record(name.clone(), RData::NS(NS(self.zone.name_server())))]
            }
            RecordType::TXT => {
                let text = RData::TXT(TXT::new(vec![SCHEMA_VERSION.to_owned()]));
                vec![Record::from_rdata(name.clone(), VERSION_TTL_SECONDS, text)]
            }
            kind => self.name_server_address(name, *kind),
        };
        let is_queried = |kind: &&RecordType| [**kind, RecordType::ANY].contains(&self.query.kind);
        let sets = types.iter().filter(is_queried).map(records_of);
        let answers = sets.into_iter().find(|set| !set.is_empty()).unwrap_or_default();
        let additionals = match answers.first().map(Record::record_type) {
            Some(RecordType::NS) => [RecordType::A, RecordType::AAAA]
                .into_iter()
                .flat_map(|kind| self.name_server_address(&self.zone.name_server(), kind))
                .collect(),
            _ => Vec::new(),
        };
        LookupResult::Records(Records { answers, additionals })
    }

    /// Answers a reverse lookup of a ClusterIP. Addresses outside the Service ranges, including pod IPs, get REFUSED.
    fn reverse_lookup(&self, address: IpAddr) -> Answer {
        let Some(range) = self.state.service_range(address) else {
            return Answer::from_code(ResponseCode::Refused);
        };
        let mut answer = Answer::from_code(ResponseCode::NoError);
        match self.state.service_at(address) {
            Some(service) if matches!(self.query.kind, RecordType::PTR | RecordType::ANY) => {
                let name = RData::PTR(PTR(self.zone.service(service)));
                answer.answers.push(self.record(self.query.name.clone(), name));
            }
            existing => {
                answer.code = if existing.is_none() { ResponseCode::NXDomain } else { ResponseCode::NoError };
                answer.authority.push(self.soa_record(reverse::zone(range, address)));
            }
        }
        answer
    }

    fn name_server_address(&self, name: &Name, kind: RecordType) -> Vec<Record> {
        let address = self.query.server.map(|address| address.to_canonical());
        let address = address.filter(|address| matches_record_type(*address, kind));
        address.map(|address| self.address_record(name.clone(), address)).into_iter().collect()
    }

    fn find_service<'a>(&'a self, key: &'a Key) -> Option<ServiceLookup<'a>> {
        ServiceLookup::find(self.zone, self.state, key)
    }

    fn backends_with(&self, key: &Key, port: PortFilter<'_>) -> Vec<Backend> {
        self.find_service(key).map_or_else(Vec::new, |service| service.backends_with(port))
    }

    fn resolve_service(&self, service: &ServiceLookup<'_>, name: &Name) -> LookupResult {
        if let Some(external) = service.external_name() {
            return resolve_external_name(external);
        }
        let addresses = service.addresses();
        if addresses.is_empty() && service.is_headless() {
            return LookupResult::NoSuchName;
        }
        LookupResult::Records(match self.query.kind {
            RecordType::SRV => self.srv_records(name, &service.backends()),
            _ => self.address_records(name, &addresses),
        })
    }

    fn resolve_endpoints(&self, name: &Name, named: &[Backend]) -> LookupResult {
        if named.is_empty() {
            return LookupResult::NoSuchName;
        }
        LookupResult::Records(match self.query.kind {
            RecordType::SRV => self.srv_records(name, named),
            _ => self.address_records(name, &named.iter().map(|backend| backend.address).collect()),
        })
    }

    /// Looks up a `_<protocol>` or `_<port>._<protocol>` name. It exists if some backend has a matching port, but only
    /// the form with a port name has records.
    fn resolve_ports(&self, name: &Name, backends: &[Backend], has_port_name: bool) -> LookupResult {
        let wants_srv = matches!(self.query.kind, RecordType::SRV | RecordType::ANY);
        match (backends.is_empty(), has_port_name && wants_srv) {
            (true, _) => LookupResult::NoSuchName,
            (false, true) => LookupResult::Records(self.srv_records(name, backends)),
            (false, false) => no_data(),
        }
    }

    fn address_records(&self, name: &Name, addresses: &BTreeSet<IpAddr>) -> Records {
        let records_of = |kind: RecordType| {
            let matching = addresses.iter().copied().filter(|address| matches_record_type(*address, kind));
            let mut matching: Vec<IpAddr> = matching.collect();
            rotate(&mut matching, self.query.turn);
            let matching = matching.into_iter().take(MAX_RECORDS);
            matching.map(|address| self.address_record(name.clone(), address)).collect::<Vec<_>>()
        };
        let answers = match self.query.kind {
            RecordType::ANY => [records_of(RecordType::A), records_of(RecordType::AAAA)].concat(),
            kind => records_of(kind),
        };
        Records { answers, additionals: Vec::new() }
    }

    fn srv_records(&self, name: &Name, backends: &[Backend]) -> Records {
        let mut seen = BTreeSet::new();
        let mut targets = Vec::new();
        for backend in backends {
            for port in &backend.ports {
                if seen.insert((backend.name.clone(), port.port)) {
                    targets.push((backend.name.clone(), port.port));
                }
            }
        }
        let weight = u16::try_from(100 / targets.len().max(1)).unwrap_or(1).max(1);
        rotate(&mut targets, self.query.turn);
        targets.truncate(MAX_RECORDS);
        let target_names: BTreeSet<&Name> = targets.iter().map(|(target, _)| target).collect();
        let glue: BTreeSet<(&Name, IpAddr)> = backends
            .iter()
            .filter(|backend| target_names.contains(&backend.name))
            .map(|backend| (&backend.name, backend.address))
            .collect();
        let additionals = glue.into_iter().take(MAX_RECORDS);
        let additionals = additionals.map(|(target, address)| self.address_record(target.clone(), address)).collect();
        let answers = targets
            .into_iter()
            .map(|(target, port)| self.record(name.clone(), RData::SRV(SRV::new(0, weight, port, target))));
        Records { answers: answers.collect(), additionals }
    }

    fn soa_record(&self, owner: Name) -> Record {
        // The serial is the revision modulo 2^32, so that a client can see how fresh an answer is.
        let serial = (self.state.revision() & u64::from(u32::MAX)) as u32;
        let soa = SOA::new(
            self.zone.name_server(),
            self.zone.mailbox(),
            serial,
            REFRESH_SECONDS,
            RETRY_SECONDS,
            EXPIRE_SECONDS,
            self.zone.ttl_seconds,
        );
        self.record(owner, RData::SOA(soa))
    }

    fn address_record(&self, owner: Name, address: IpAddr) -> Record {
        self.record(owner, RData::from(address))
    }

    fn record(&self, owner: Name, data: RData) -> Record {
        Record::from_rdata(owner, self.zone.ttl_seconds, data)
    }
}

/// Resolves the target of an ExternalName Service. As in CoreDNS, an IP address is not a valid target.
fn resolve_external_name(external: &str) -> LookupResult {
    if external.parse::<IpAddr>().is_ok() {
        return LookupResult::NoSuchName;
    }
    let absolute = external.strip_suffix('.').unwrap_or(external);
    match Name::from_labels(absolute.split('.').map(str::as_bytes)) {
        Ok(target) if !absolute.is_empty() => LookupResult::Alias(target),
        _ => LookupResult::NoSuchName,
    }
}

fn matches_record_type(address: IpAddr, kind: RecordType) -> bool {
    match address {
        IpAddr::V4(_) => kind == RecordType::A,
        IpAddr::V6(_) => kind == RecordType::AAAA,
    }
}

fn rotate<T>(list: &mut [T], offset: usize) {
    if !list.is_empty() {
        list.rotate_left(offset % list.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use proptest::prelude::*;

    fn zone() -> Zone {
        Zone::new("cluster.local", 5).unwrap()
    }

    fn query(name: &str, kind: RecordType) -> Query {
        let name = if name.ends_with('.') { name.to_owned() } else { format!("{name}.cluster.local.") };
        Query { name: Name::from_ascii(name).unwrap(), kind, turn: 0, server: None }
    }

    fn resolve_sample(name: &str, kind: RecordType) -> Answer {
        answer(&zone(), &fixtures::state(), &query(name, kind))
    }

    /// Renders an answer as text: the code, then one `name type data` line per record. Additional records are prefixed
    /// with `+` and authority records with `~`.
    fn render(answer: &Answer) -> String {
        let lines = |prefix: &str, records: &[Record]| {
            let mut lines: Vec<String> = records
                .iter()
                .map(|record| format!("{prefix}{} {} {}", record.name, record.record_type(), record.data))
                .collect();
            lines.sort();
            lines
        };
        let code = match answer.code {
            ResponseCode::NoError => "NOERROR",
            ResponseCode::NXDomain => "NXDOMAIN",
            ResponseCode::ServFail => "SERVFAIL",
            ResponseCode::Refused => "REFUSED",
            _ => "?",
        };
        let mut output = vec![code.to_owned()];
        output.extend(lines("", &answer.answers));
        output.extend(lines("~", &answer.authority));
        output.extend(lines("+", &answer.additionals));
        output.join("\n").replace("cluster.local.", "$")
    }

    const SOA: &str = "~$ SOA ns.dns.$ hostmaster.$ 77 7200 1800 86400 5";

    #[track_caller]
    fn check(name: &str, kind: RecordType, expected: &[&str]) {
        let expected = match expected {
            ["NODATA"] => format!("NOERROR\n{SOA}"),
            ["NXDOMAIN"] => format!("NXDOMAIN\n{SOA}"),
            lines => lines.join("\n"),
        };
        assert_eq!(render(&resolve_sample(name, kind)), expected, "{name} {kind}");
    }

    #[test]
    fn services_with_a_cluster_ip() {
        use RecordType::{A, AAAA, ANY, CNAME, MX, SRV, TXT};
        check("web.shop.svc", A, &["NOERROR", "web.shop.svc.$ A 10.96.0.10"]);
        check("web.shop.svc", AAAA, &["NODATA"]);
        check("web.shop.svc", MX, &["NODATA"]);
        check("web.shop.svc", TXT, &["NODATA"]);
        check("web.shop.svc", CNAME, &["NODATA"]);
        check("web.shop.svc", ANY, &["NOERROR", "web.shop.svc.$ A 10.96.0.10"]);
        check("empty.shop.svc", A, &["NOERROR", "empty.shop.svc.$ A 10.96.0.11"]);
        let http = "_http._tcp.web.shop.svc.$ SRV 0 100 80 web.shop.svc.$";
        check("_http._tcp.web.shop.svc", SRV, &["NOERROR", http, "+web.shop.svc.$ A 10.96.0.10"]);
        check("_http._tcp.web.shop.svc", A, &["NODATA"]);
        check("_tcp.web.shop.svc", SRV, &["NODATA"]);
        // The UDP port is unnamed, so it has no SRV name.
        check("_udp.web.shop.svc", SRV, &["NXDOMAIN"]);
        check("_http._udp.web.shop.svc", SRV, &["NXDOMAIN"]);
        check("_https._tcp.web.shop.svc", SRV, &["NXDOMAIN"]);
        check(
            "web.shop.svc",
            SRV,
            &[
                "NOERROR",
                "web.shop.svc.$ SRV 0 50 53 web.shop.svc.$",
                "web.shop.svc.$ SRV 0 50 80 web.shop.svc.$",
                "+web.shop.svc.$ A 10.96.0.10",
            ],
        );
        // As in CoreDNS, endpoints have names, but only while they are ready.
        check("10-244-1-2.web.shop.svc", A, &["NOERROR", "10-244-1-2.web.shop.svc.$ A 10.244.1.2"]);
        check("10-244-1-9.web.shop.svc", A, &["NXDOMAIN"]);
    }

    #[test]
    fn ipv6_cluster() {
        let resolve_text = |name, kind| render(&answer(&zone(), &fixtures::state_v6(), &query(name, kind)));
        let address = "six.shop.svc.$ AAAA fd00:96::12";
        assert_eq!(resolve_text("six.shop.svc", RecordType::AAAA), format!("NOERROR\n{address}"));
        assert_eq!(resolve_text("six.shop.svc", RecordType::A), format!("NOERROR\n{SOA}"));
        let srv = "_https._tcp.six.shop.svc.$ SRV 0 100 443 six.shop.svc.$";
        assert_eq!(resolve_text("_https._tcp.six.shop.svc", RecordType::SRV), format!("NOERROR\n{srv}\n+{address}"));
    }

    #[test]
    fn dual_stack_cluster() {
        let resolve_text = |name, kind| render(&answer(&zone(), &fixtures::state_dual(), &query(name, kind)));
        let [ipv4, ipv6] = ["both.shop.svc.$ A 10.96.0.12", "both.shop.svc.$ AAAA fd00:96::12"];
        assert_eq!(resolve_text("both.shop.svc", RecordType::A), format!("NOERROR\n{ipv4}"));
        assert_eq!(resolve_text("both.shop.svc", RecordType::AAAA), format!("NOERROR\n{ipv6}"));
        let srv = "_https._tcp.both.shop.svc.$ SRV 0 100 443 both.shop.svc.$";
        assert_eq!(
            resolve_text("_https._tcp.both.shop.svc", RecordType::SRV),
            format!("NOERROR\n{srv}\n+{ipv4}\n+{ipv6}")
        );
        let nibbles = "2.1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.6.9.0.0.0.0.d.f.ip6.arpa.";
        for name in ["12.0.96.10.in-addr.arpa.", nibbles] {
            assert_eq!(resolve_text(name, RecordType::PTR), format!("NOERROR\n{name} PTR both.shop.svc.$"));
        }
    }

    #[test]
    fn headless_services() {
        use RecordType::{A, AAAA, SRV};
        check("db.shop.svc", A, &["NOERROR", "db.shop.svc.$ A 10.244.1.3", "db.shop.svc.$ A 10.244.1.4"]);
        check("db.shop.svc", AAAA, &["NOERROR", "db.shop.svc.$ AAAA fd00:244::", "db.shop.svc.$ AAAA fd00:244::3"]);
        check("db-0.db.shop.svc", A, &["NOERROR", "db-0.db.shop.svc.$ A 10.244.1.3"]);
        check("DB-0.db.shop.svc", AAAA, &["NOERROR", "DB-0.db.shop.svc.$ AAAA fd00:244::3"]);
        check("10-244-1-4.db.shop.svc", A, &["NOERROR", "10-244-1-4.db.shop.svc.$ A 10.244.1.4"]);
        check("10-244-1-4.db.shop.svc", AAAA, &["NODATA"]);
        check("fd00-244--0.db.shop.svc", AAAA, &["NOERROR", "fd00-244--0.db.shop.svc.$ AAAA fd00:244::"]);
        // An endpoint with a hostname has no dashed name; db-9 is not ready; db-7 does not exist.
        check("10-244-1-3.db.shop.svc", A, &["NXDOMAIN"]);
        check("db-9.db.shop.svc", A, &["NXDOMAIN"]);
        check("db-7.db.shop.svc", A, &["NXDOMAIN"]);
        check("quiet.shop.svc", A, &["NXDOMAIN"]);
        check("_http._tcp.quiet.shop.svc", SRV, &["NXDOMAIN"]);
        check("plain.shop.svc", A, &["NOERROR", "plain.shop.svc.$ A 10.244.1.7"]);
        check("plain.shop.svc", SRV, &["NODATA"]);
    }

    #[test]
    fn headless_service_srv_records() {
        use RecordType::{A, SRV};
        check("_tcp.db.shop.svc", A, &["NODATA"]);
        let stats = "_stats._tcp.db.shop.svc.$ SRV 0 50 9000";
        check(
            "_stats._tcp.db.shop.svc",
            SRV,
            &[
                "NOERROR",
                &format!("{stats} 10-244-1-4.db.shop.svc.$"),
                &format!("{stats} db-0.db.shop.svc.$"),
                "+10-244-1-4.db.shop.svc.$ A 10.244.1.4",
                "+db-0.db.shop.svc.$ A 10.244.1.3",
                "+db-0.db.shop.svc.$ AAAA fd00:244::3",
            ],
        );
        let all = resolve_sample("db.shop.svc", SRV);
        assert_eq!(all.answers.len(), 5, "two names with two ports each, and one name with one port");
        let weight = |record: &Record| matches!(&record.data, RData::SRV(srv) if srv.weight == 20 && srv.priority == 0);
        assert!(all.answers.iter().all(weight));
    }

    #[test]
    fn zone_structure_names() {
        use RecordType::{A, AAAA, ANY, NS, SOA as Soa, SRV, TXT};
        check(".", A, &["REFUSED"]);
        check("example.com.", A, &["REFUSED"]);
        check("cluster.local.", A, &["NODATA"]);
        check("cluster.local.", Soa, &["NOERROR", &SOA[1..]]);
        check("cluster.local.", NS, &["NOERROR", "$ NS ns.dns.$"]);
        check("cluster.local.", ANY, &["NOERROR", &SOA[1..]]);
        check("svc", A, &["NODATA"]);
        check("pod", A, &["NODATA"]);
        check("10-244-1-2.shop.pod", A, &["NXDOMAIN"]);
        check("dns", A, &["NODATA"]);
        check("shop.svc", A, &["NODATA"]);
        check("bare.svc", SRV, &["NODATA"]);
        check("other.svc", A, &["NXDOMAIN"]);
        check("other.shop.svc", A, &["NXDOMAIN"]);
        check("web.bare.svc", A, &["NXDOMAIN"]);
        check("shop.web.svc", A, &["NXDOMAIN"]);
        check("nonsense", A, &["NXDOMAIN"]);
        check("dns-version", TXT, &["NOERROR", "dns-version.$ TXT 1.1.0"]);
        check("dns-version", A, &["NODATA"]);
        check("cluster.local.", RecordType::AXFR, &["REFUSED"]);
        let mut ns_query = query("ns.dns", A);
        ns_query.server = Some("10.0.0.11".parse().unwrap());
        let response = answer(&zone(), &fixtures::state(), &ns_query);
        assert_eq!(render(&response), "NOERROR\nns.dns.$ A 10.0.0.11");
        ns_query.kind = AAAA;
        assert_eq!(render(&answer(&zone(), &fixtures::state(), &ns_query)), format!("NOERROR\n{SOA}"));
        ns_query = Query { server: ns_query.server, ..query("cluster.local.", NS) };
        let response = answer(&zone(), &fixtures::state(), &ns_query);
        assert_eq!(render(&response), "NOERROR\n$ NS ns.dns.$\n+ns.dns.$ A 10.0.0.11");
    }

    #[test]
    fn reverse_lookups() {
        use RecordType::{A, ANY, PTR};
        let name = "10.0.96.10.in-addr.arpa. PTR web.shop.svc.$";
        let soa = SOA.replace("~$", "~96.10.in-addr.arpa.");
        check("10.0.96.10.in-addr.arpa.", PTR, &["NOERROR", name]);
        check("10.0.96.10.in-addr.arpa.", ANY, &["NOERROR", name]);
        check("10.0.96.10.in-addr.arpa.", A, &["NOERROR", &soa]);
        check("99.0.96.10.in-addr.arpa.", PTR, &["NXDOMAIN", &soa]);
        // A pod IP, an address outside the cluster, and an incomplete address.
        check("2.1.244.10.in-addr.arpa.", PTR, &["REFUSED"]);
        check("1.2.0.192.in-addr.arpa.", PTR, &["REFUSED"]);
        check("0.96.10.in-addr.arpa.", PTR, &["REFUSED"]);
        let ipv6_name = "2.1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.6.9.0.0.0.0.d.f.ip6.arpa.";
        let response = render(&answer(&zone(), &fixtures::state_v6(), &query(ipv6_name, PTR)));
        assert_eq!(response, format!("NOERROR\n{ipv6_name} PTR six.shop.svc.$"));
    }

    #[test]
    fn external_name_services() {
        use RecordType::{A, CNAME, SRV};
        let ext = "ext.shop.svc.$ CNAME example.com.";
        check("ext.shop.svc", A, &["NOERROR", ext]);
        check("ext.shop.svc", CNAME, &["NOERROR", ext]);
        check("a.ext.shop.svc", A, &["NXDOMAIN"]);
        check("_http._tcp.ext.shop.svc", SRV, &["NXDOMAIN"]);
        let near = "near.shop.svc.$ CNAME web.shop.svc.$";
        check("near.shop.svc", A, &["NOERROR", near, "web.shop.svc.$ A 10.96.0.10"]);
        check("near.shop.svc", CNAME, &["NOERROR", near]);
        check("near.shop.svc", RecordType::AAAA, &["NOERROR", near, SOA]);
        check("lost.shop.svc", A, &["NXDOMAIN", "lost.shop.svc.$ CNAME none.shop.svc.$", SOA]);
        check("round.shop.svc", A, &["SERVFAIL"]);
        check("number.shop.svc", A, &["NXDOMAIN"]);
    }

    #[test]
    fn preserves_query_case_and_uses_zone_ttl() {
        let response = resolve_sample("WeB.Shop.SVC.Cluster.LOCAL.", RecordType::A);
        assert_eq!(response.answers[0].name.to_ascii(), "WeB.Shop.SVC.Cluster.LOCAL.");
        assert_eq!(response.answers[0].ttl, 5);
        let mut negative = resolve_sample("none", RecordType::A);
        negative.forbid_caching();
        assert_eq!(negative.authority[0].ttl, 0);
        assert!(matches!(&negative.authority[0].data, RData::SOA(soa) if soa.minimum == 0));
    }

    #[test]
    fn rotates_record_sets() {
        let first = |turn| {
            let rotated = Query { turn, ..query("many.shop.svc", RecordType::A) };
            let answers = answer(&zone(), &fixtures::state_with_endpoints(5), &rotated).answers;
            assert_eq!(answers.len(), 5);
            answers[0].data.to_string()
        };
        let all: BTreeSet<String> = (0..5).map(first).collect();
        assert_eq!(all.len(), 5);
        assert_eq!(first(5), first(0));
    }

    #[test]
    fn limits_record_count() {
        let state = fixtures::state_with_endpoints(6000);
        for (kind, weight) in [(RecordType::A, None), (RecordType::SRV, Some(1))] {
            let response = answer(&zone(), &state, &query("many.shop.svc", kind));
            assert_eq!(response.answers.len(), MAX_RECORDS);
            assert!(response.additionals.len() <= MAX_RECORDS);
            if let (Some(weight), RData::SRV(srv)) = (weight, &response.answers[0].data) {
                assert_eq!(srv.weight, weight);
            }
        }
    }

    /// Generates labels that exist in the schema or the sample state, and a few that do not.
    fn arb_label() -> impl Strategy<Value = String> {
        prop::sample::select(vec![
            "web",
            "WEB",
            "db",
            "shop",
            "Shop",
            "svc",
            "pod",
            "dns",
            "ns",
            "dns-version",
            "_tcp",
            "_udp",
            "_http",
            "_pg",
            "_",
            "db-0",
            "ext",
            "near",
            "round",
            "quiet",
            "10-244-1-4",
            "fd00-244--0",
            "cluster",
            "x",
        ])
        .prop_map(str::to_owned)
    }

    proptest! {
        #[test]
        fn answers_satisfy_invariants(labels in prop::collection::vec(arb_label(), 0..7), kind in any::<u16>(), common in 0_usize..9, turn in any::<usize>()) {
            use RecordType::{A, AAAA, ANY, CNAME, NS, SOA, SRV, TXT};
            let kind = [A, AAAA, ANY, CNAME, NS, SOA, SRV, TXT].get(common).copied().unwrap_or(RecordType::from(kind));
            let name = labels.iter().map(String::as_str).chain(["cluster", "LOCAL"]).map(str::as_bytes);
            let request = Query { name: Name::from_labels(name).unwrap(), kind, turn, server: None };
            let state = fixtures::state();
            let response = answer(&zone(), &state, &request);
            prop_assert_eq!(&response, &answer(&zone(), &state, &request));
            let negative = response.answers.last().is_none_or(|last| last.record_type() == CNAME && kind != CNAME && kind != ANY);
            let leaves_zone = response.answers.last().is_some_and(|last| matches!(&last.data, RData::CNAME(to) if zone().parse_name(to).is_none()));
            match response.code {
                ResponseCode::NoError | ResponseCode::NXDomain => prop_assert_eq!(response.authority.len(), usize::from(negative && !leaves_zone)),
                ResponseCode::ServFail | ResponseCode::Refused => prop_assert!(response.answers.is_empty()),
                _ => prop_assert!(false),
            }
            if let Some(first) = response.answers.first() {
                prop_assert!(first.name.eq_case(&request.name));
            }
            if response.code == ResponseCode::NXDomain && !labels.is_empty() {
                // No name exists below a nonexistent name (RFC 8020).
                let deeper = Query { name: request.name.prepend_label("x").unwrap(), ..request.clone() };
                prop_assert_eq!(answer(&zone(), &state, &deeper).code, ResponseCode::NXDomain);
            }
            let lower = Query { name: request.name.to_lowercase(), ..request };
            prop_assert_eq!(answer(&zone(), &state, &lower).code, response.code);
        }
    }
}
