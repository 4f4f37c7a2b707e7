//! Encodes the DNS queries of a connectivity test and decodes their responses. Pure.

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use std::net::IpAddr;

/// The largest response that a query asks for through EDNS, in bytes.
pub const PAYLOAD: u16 = 1_232;

/// The record type of a query, with its number on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// IPv4 addresses.
    A = 1,
    /// The zone's start of authority.
    Soa = 6,
    /// The name of an address.
    Ptr = 12,
    /// IPv6 addresses.
    Aaaa = 28,
    /// Ports and their hosts.
    Srv = 33,
}

impl Kind {
    /// Returns the type's mnemonic, such as `AAAA`.
    #[must_use]
    pub fn name(self) -> &'static str {
        RecordType::from(self as u16).into()
    }
}

/// The data of an answer record. Names are in lower case, without the trailing dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Record {
    /// The address of an A or AAAA record.
    Address(IpAddr),
    /// The target of a PTR record.
    Name(String),
    /// The port and target of an SRV record.
    Service(u16, String),
    /// The serial number of an SOA record.
    Serial(u32),
}

/// A decoded DNS response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The response code: 0 is NOERROR, 2 SERVFAIL, 3 NXDOMAIN and 5 REFUSED.
    pub code: u8,
    /// Whether the server truncated the response.
    pub truncated: bool,
    /// The answer records of the types in [`Kind`].
    pub records: Vec<Record>,
}

impl Reply {
    /// Returns the mnemonic of the response code.
    #[must_use]
    pub fn code_name(&self) -> String {
        match self.code {
            0 => "NOERROR".to_owned(),
            2 => "SERVFAIL".to_owned(),
            3 => "NXDOMAIN".to_owned(),
            5 => "REFUSED".to_owned(),
            other => format!("code {other}"),
        }
    }
}

/// Encodes a query. Returns `None` if `name` is not a valid domain name.
#[must_use]
pub fn question(id: u16, name: &str, kind: Kind) -> Option<Vec<u8>> {
    let name = match name.trim_end_matches('.') {
        "" => Name::root(),
        name => Name::from_labels(name.split('.').map(str::as_bytes)).ok()?,
    };
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name, RecordType::from(kind as u16)));
    message.edns.insert(Edns::new()).set_max_payload(PAYLOAD);
    message.to_vec().ok()
}

/// Decodes the response to the query with this `id`. Returns `None` for any other message, and for malformed bytes.
#[must_use]
pub fn reply(id: u16, bytes: &[u8]) -> Option<Reply> {
    let message = Message::from_vec(bytes).ok()?;
    let metadata = message.metadata;
    if metadata.id != id || metadata.message_type != MessageType::Response {
        return None;
    }
    let records = message.answers.iter().filter_map(|answer| to_record(&answer.data)).collect();
    Some(Reply { code: metadata.response_code.low(), truncated: metadata.truncation, records })
}

fn to_record(data: &RData) -> Option<Record> {
    match data {
        RData::PTR(target) => Some(Record::Name(to_text(target))),
        RData::SRV(srv) => Some(Record::Service(srv.port, to_text(&srv.target))),
        RData::SOA(soa) => Some(Record::Serial(soa.serial)),
        other => other.ip_addr().map(Record::Address),
    }
}

fn to_text(name: &Name) -> String {
    name.iter().map(|label| String::from_utf8_lossy(label).to_lowercase()).collect::<Vec<_>>().join(".")
}

/// Returns the name of an address's PTR record.
#[must_use]
pub fn reverse(address: IpAddr) -> String {
    to_text(&Name::from(address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn encodes_query_as_in_rfc_1035() {
        let bytes = question(0x0102, "web.svc.", Kind::Srv).unwrap();
        assert_eq!(&bytes[..12], [1, 2, 1, 0, 0, 1, 0, 0, 0, 0, 0, 1]);
        assert_eq!(&bytes[12..25], b"\x03web\x03svc\x00\x00\x21\x00\x01");
        assert_eq!(&bytes[25..], [0, 0, 41, 4, 208, 0, 0, 0, 0, 0, 0]);
        assert_eq!(question(1, "a..b", Kind::A), None);
        assert_eq!(question(1, &"a".repeat(64), Kind::A), None);
        assert_eq!(question(1, &["abc"; 64].join("."), Kind::A), None);
        assert!(question(1, "", Kind::Soa).is_some());
    }

    #[test]
    fn decodes_compressed_names() {
        let mut bytes = vec![0, 9, 0x86, 0, 0, 1, 0, 3, 0, 0, 0, 0];
        bytes.extend(b"\x03Web\x01x\x00\x00\x01\x00\x01");
        bytes.extend(b"\xc0\x0c\x00\x01\x00\x01\x00\x00\x00\x05\x00\x04\x0a\x60\x00\x0a");
        bytes.extend(b"\xc0\x0c\x00\x21\x00\x01\x00\x00\x00\x05\x00\x0a\x00\x00\x00\x64\x00\x50\x01a\xc0\x10");
        bytes.extend(b"\xc0\x0c\x00\x0c\x00\x01\x00\x00\x00\x05\x00\x02\xc0\x0c");
        let decoded = reply(9, &bytes).unwrap();
        assert_eq!((decoded.code, decoded.truncated, decoded.code_name().as_str()), (0, true, "NOERROR"));
        assert_eq!(
            decoded.records,
            [
                Record::Address("10.96.0.10".parse().unwrap()),
                Record::Service(80, "a.x".into()),
                Record::Name("web.x".into()),
            ]
        );
        assert_eq!(reply(8, &bytes), None, "the ID does not match");
    }

    #[test]
    fn rejects_compression_loop() {
        let mut bytes = vec![0, 9, 0x84, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        bytes.extend(b"\xc0\x0c\x00\x01\x00\x01");
        assert_eq!(reply(9, &bytes), None);
    }

    #[test]
    fn builds_reverse_names() {
        assert_eq!(reverse("10.96.0.1".parse().unwrap()), "1.0.96.10.in-addr.arpa");
        let six = reverse("2001:db8::1".parse().unwrap());
        assert!(six.starts_with("1.0.0.0.") && six.ends_with(".8.b.d.0.1.0.0.2.ip6.arpa"), "{six}");
    }

    proptest! {
        #[test]
        fn decoding_never_panics(mut bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = reply(0, &bytes);
            if bytes.len() > 3 {
                (bytes[0], bytes[1], bytes[2]) = (0, 0, 0x84);
                let _ = reply(0, &bytes);
            }
        }
    }
}
