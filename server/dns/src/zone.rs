//! Parses names in the cluster zone according to the Kubernetes DNS schema 1.1.0.
//!
//! Invariants: parsing accepts any name and is case-insensitive. A name outside the zone yields `None`. The result does
//! not imply that the named object exists.

use fairlead_proto::model::Key;
use fairlead_proto::v1::Kind;
use hickory_proto::rr::Name;

/// The DNS zone that the cluster is authoritative for, e.g. `cluster.local`.
#[derive(Clone, Debug)]
pub struct Zone {
    /// The zone apex, as a fully qualified lower-case name.
    pub apex: Name,
    /// The TTL of the zone's records and of negative answers, in seconds.
    pub ttl_seconds: u32,
}

/// The error returned when the cluster domain is not a valid domain name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid cluster domain {0:?}: must be a DNS name such as cluster.local, with at most 63 bytes per label \
         and 180 bytes in total"
)]
pub struct BadZone(pub String);

/// A parsed name in the cluster zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ZoneName {
    /// The zone apex.
    Apex,
    /// `dns-version`: the schema version.
    Version,
    /// `dns`: the parent of the name server's name. It has no records.
    NameServers,
    /// `ns.dns`: the name server in the SOA and NS records.
    NameServer,
    /// `svc`: the parent of the namespace names. It has no records.
    Services,
    /// `pod`: the name exists, but pod records are not served.
    Pods,
    /// `<namespace>.svc`.
    Namespace(String),
    /// `<service>.<namespace>.svc`.
    Service(Key),
    /// `<label>.<service>.<namespace>.svc`: an endpoint, identified by its hostname or dashed address.
    Endpoint(Key, String),
    /// `_<protocol>.<service>.<namespace>.svc`: the parent of the port names. It has no records.
    Protocol(Key, &'static str),
    /// `_<port>._<protocol>.<service>.<namespace>.svc`.
    Port(Key, &'static str, String),
    /// A name in the zone that does not match the schema.
    Nowhere,
}

/// Maximum length of the apex in bytes. Whether a full SRV name fits below it depends on the lengths of the port,
/// Service and namespace names.
const MAX_APEX_BYTES: usize = 180;
/// Maximum number of labels below the apex in any name of the schema.
const MAX_DEPTH: usize = 5;

impl Zone {
    /// Creates a zone. Letter case and a trailing dot in `domain` are ignored.
    ///
    /// # Errors
    /// Returns [`BadZone`] if `domain` is not a valid name with at least one label.
    pub fn new(domain: &str, ttl_seconds: u32) -> Result<Self, BadZone> {
        let invalid = || BadZone(domain.to_owned());
        let text = domain.strip_suffix('.').unwrap_or(domain);
        let has_valid_chars =
            |label: &str| label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        let labels = || text.split('.');
        if text.len() > MAX_APEX_BYTES || labels().any(|label| label.is_empty() || !has_valid_chars(label)) {
            return Err(invalid());
        }
        let apex = Name::from_labels(labels().map(str::as_bytes)).map_err(|_| invalid())?;
        Ok(Self { apex: apex.to_lowercase(), ttl_seconds })
    }

    /// Parses `name`, or returns `None` if it is outside the zone.
    #[must_use]
    pub fn parse_name(&self, name: &Name) -> Option<ZoneName> {
        if !self.apex.zone_of(name) {
            return None;
        }
        let depth = usize::from(name.num_labels()).saturating_sub(self.depth());
        if depth > MAX_DEPTH {
            return Some(ZoneName::Nowhere);
        }
        let relative_labels = name.iter().take(depth).map(lowercase_label).collect::<Option<Vec<_>>>();
        Some(relative_labels.map_or(ZoneName::Nowhere, |relative_labels| parse_relative_labels(&relative_labels)))
    }

    /// Returns the name server's name, as used in the SOA and NS records.
    #[must_use]
    pub fn name_server(&self) -> Name {
        self.subdomain(&["ns", "dns"])
    }

    /// Returns the mailbox name for the SOA record.
    #[must_use]
    pub fn mailbox(&self) -> Name {
        self.subdomain(&["hostmaster"])
    }

    /// Returns `<service>.<namespace>.svc.<zone>`.
    #[must_use]
    pub fn service(&self, service: &Key) -> Name {
        self.subdomain(&[&service.name, &service.namespace, "svc"])
    }

    /// Returns `<endpoint>.<service>.<namespace>.svc.<zone>`.
    #[must_use]
    pub fn endpoint(&self, service: &Key, endpoint: &str) -> Name {
        self.subdomain(&[endpoint, &service.name, &service.namespace, "svc"])
    }

    fn depth(&self) -> usize {
        usize::from(self.apex.num_labels())
    }

    /// Prepends `labels` to the apex. Falls back to the apex if the result is not a valid name, e.g. because it is too
    /// long.
    fn subdomain(&self, labels: &[&str]) -> Name {
        let labels = labels.iter().map(|label| label.as_bytes());
        Name::from_labels(labels.chain(self.apex.iter())).unwrap_or_else(|_| self.apex.clone())
    }
}

/// Returns the label in lower case, or `None` if it is not UTF-8 and so cannot match the schema.
fn lowercase_label(bytes: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(bytes).ok()?;
    Some(text.to_ascii_lowercase())
}

fn parse_relative_labels(labels: &[String]) -> ZoneName {
    let texts: Vec<&str> = labels.iter().map(String::as_str).collect();
    let service = |namespace: &str, name: &str| Key::new(Kind::Service, namespace, name);
    match texts.as_slice() {
        [] => ZoneName::Apex,
        ["dns-version"] => ZoneName::Version,
        ["dns"] => ZoneName::NameServers,
        ["ns", "dns"] => ZoneName::NameServer,
        ["svc"] => ZoneName::Services,
        ["pod"] => ZoneName::Pods,
        [namespace, "svc"] => ZoneName::Namespace((*namespace).to_owned()),
        [name, namespace, "svc"] => ZoneName::Service(service(namespace, name)),
        [first, name, namespace, "svc"] => match parse_protocol(first) {
            Some(protocol) => ZoneName::Protocol(service(namespace, name), protocol),
            None if first.starts_with('_') => ZoneName::Nowhere,
            None => ZoneName::Endpoint(service(namespace, name), (*first).to_owned()),
        },
        [port, proto, name, namespace, "svc"] => match (port.strip_prefix('_'), parse_protocol(proto)) {
            (Some(port), Some(protocol)) if !port.is_empty() => {
                ZoneName::Port(service(namespace, name), protocol, port.to_owned())
            }
            _ => ZoneName::Nowhere,
        },
        _ => ZoneName::Nowhere,
    }
}

/// Maps a protocol label such as `_tcp` to the Kubernetes protocol name.
fn parse_protocol(label: &str) -> Option<&'static str> {
    match label {
        "_tcp" => Some("TCP"),
        "_udp" => Some("UDP"),
        "_sctp" => Some("SCTP"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn zone() -> Zone {
        Zone::new("Cluster.Local.", 5).unwrap()
    }

    fn key(namespace: &str, name: &str) -> Key {
        Key::new(Kind::Service, namespace, name)
    }

    #[test]
    fn parses_schema_names() {
        let web = || key("shop", "web");
        let table = [
            ("cluster.local.", Some(ZoneName::Apex)),
            ("CLUSTER.local.", Some(ZoneName::Apex)),
            ("dns-version.cluster.local.", Some(ZoneName::Version)),
            ("dns.cluster.local.", Some(ZoneName::NameServers)),
            ("ns.dns.cluster.local.", Some(ZoneName::NameServer)),
            ("svc.cluster.local.", Some(ZoneName::Services)),
            ("pod.cluster.local.", Some(ZoneName::Pods)),
            ("10-0-0-1.shop.pod.cluster.local.", Some(ZoneName::Nowhere)),
            ("shop.svc.cluster.local.", Some(ZoneName::Namespace("shop".into()))),
            ("web.shop.svc.cluster.local.", Some(ZoneName::Service(web()))),
            ("WEB.Shop.SVC.cluster.LOCAL.", Some(ZoneName::Service(web()))),
            ("db-0.web.shop.svc.cluster.local.", Some(ZoneName::Endpoint(web(), "db-0".into()))),
            ("_tcp.web.shop.svc.cluster.local.", Some(ZoneName::Protocol(web(), "TCP"))),
            ("_http._TCP.web.shop.svc.cluster.local.", Some(ZoneName::Port(web(), "TCP", "http".into()))),
            ("_dns._sctp.web.shop.svc.cluster.local.", Some(ZoneName::Port(web(), "SCTP", "dns".into()))),
            ("http._tcp.web.shop.svc.cluster.local.", Some(ZoneName::Nowhere)),
            ("_._tcp.web.shop.svc.cluster.local.", Some(ZoneName::Nowhere)),
            ("_http._icmp.web.shop.svc.cluster.local.", Some(ZoneName::Nowhere)),
            ("_http.web.shop.svc.cluster.local.", Some(ZoneName::Nowhere)),
            ("a.b.c.d.e.svc.cluster.local.", Some(ZoneName::Nowhere)),
            ("example.com.", None),
            ("local.", None),
            (".", None),
            ("notcluster.local.", None),
            ("web.shop.svc.cluster.local.example.com.", None),
        ];
        for (name, expected) in table {
            assert_eq!(zone().parse_name(&Name::from_ascii(name).unwrap()), expected, "{name}");
        }
    }

    #[test]
    fn validates_zone_name() {
        for good in ["cluster.local", "k8s.example.com.", "lan"] {
            assert!(Zone::new(good, 5).is_ok(), "{good}");
        }
        for bad in ["", ".", "a..b", ".local", "white space", "a/b", &"x".repeat(64), &"a.".repeat(120)] {
            assert_eq!(Zone::new(bad, 5).unwrap_err(), BadZone(bad.to_owned()), "{bad:?}");
        }
    }

    #[test]
    fn non_utf8_label_matches_nothing() {
        let name = Name::from_labels(vec![&b"\xff\xfe"[..], b"shop", b"svc", b"cluster", b"local"]);
        assert_eq!(zone().parse_name(&name.unwrap()), Some(ZoneName::Nowhere));
    }

    proptest! {
        #[test]
        fn parsing_is_total_and_case_insensitive(labels in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..20), 0..9)) {
            let relative_labels = labels.iter().map(Vec::as_slice);
            let name = Name::from_labels(relative_labels.chain([&b"cluster"[..], b"local"])).unwrap();
            let lower = zone().parse_name(&name.to_lowercase());
            prop_assert!(lower.is_some());
            prop_assert_eq!(zone().parse_name(&name), lower);
        }
    }
}
