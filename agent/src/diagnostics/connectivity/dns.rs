//! DNS messages, as far as a client needs them who asks one question (RFC 1035, RFC 2782, RFC 6891). Pure, and total: no
//! bytes make it fail in any other way than by `None`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Bytes that an answer may have (EDNS).
pub const PAYLOAD: u16 = 1_232;
const HEADER: usize = 12;
const RECURSION_DESIRED: u8 = 1;
/// Internet.
const CLASS: u16 = 1;
const OPT: u16 = 41;
/// Jumps and labels that one name may take.
const PARTS: usize = 128;

/// What is asked for, by its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// IPv4 addresses.
    A = 1,
    /// The zone.
    Soa = 6,
    /// The name of an address.
    Ptr = 12,
    /// IPv6 addresses.
    Aaaa = 28,
    /// Ports and where they are.
    Srv = 33,
}

impl Kind {
    /// As it is written.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::A => "A",
            Self::Soa => "SOA",
            Self::Ptr => "PTR",
            Self::Aaaa => "AAAA",
            Self::Srv => "SRV",
        }
    }
}

/// One answer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Record {
    /// A or AAAA.
    Address(IpAddr),
    /// PTR.
    Name(String),
    /// SRV: port and target.
    Service(u16, String),
    /// SOA: the zone's serial number.
    Serial(u32),
}

/// What a server says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// 0: fine, 2: SERVFAIL, 3: NXDOMAIN, 5: REFUSED.
    pub code: u8,
    /// There is more than fits.
    pub truncated: bool,
    /// The answers, of the kinds that are known here.
    pub records: Vec<Record>,
}

impl Reply {
    /// The code in words.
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

/// A question, as it is sent; `None`: that is no name.
#[must_use]
pub fn question(id: u16, name: &str, kind: Kind) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(64);
    out.extend_from_slice(&id.to_be_bytes());
    out.extend_from_slice(&[RECURSION_DESIRED, 0]);
    for count in [1_u16, 0, 0, 1] {
        out.extend_from_slice(&count.to_be_bytes());
    }
    let name = name.trim_end_matches('.');
    for label in name.split('.').filter(|_| !name.is_empty()) {
        let length = u8::try_from(label.len()).ok().filter(|length| (1..64).contains(length))?;
        out.push(length);
        out.extend_from_slice(label.as_bytes());
    }
    out.push(0);
    if out.len() > HEADER + 255 {
        return None;
    }
    out.extend_from_slice(&(kind as u16).to_be_bytes());
    out.extend_from_slice(&CLASS.to_be_bytes());
    // The root, OPT, how much may come back, no flags, no options.
    out.push(0);
    out.extend_from_slice(&OPT.to_be_bytes());
    out.extend_from_slice(&PAYLOAD.to_be_bytes());
    out.extend_from_slice(&[0; 6]);
    Some(out)
}

/// Reads the reply to a question; `None`: it is not that, or garbage.
#[must_use]
pub fn reply(id: u16, bytes: &[u8]) -> Option<Reply> {
    let is_reply = bytes.get(2)? & 0x80 != 0;
    if number(bytes, 0)? != id || !is_reply {
        return None;
    }
    let mut at = HEADER;
    for _ in 0..number(bytes, 4)? {
        at = read_name(bytes, at)?.1 + 4;
    }
    let mut records = Vec::new();
    for _ in 0..number(bytes, 6)? {
        let (_, after) = read_name(bytes, at)?;
        let (kind, length) = (number(bytes, after)?, usize::from(number(bytes, after + 8)?));
        let start = after + 10;
        let body = bytes.get(start..start + length)?;
        records.extend(record(bytes, kind, (start, body)));
        at = start + length;
    }
    Some(Reply { code: bytes.get(3)? & 0x0f, truncated: bytes.get(2)? & 0x02 != 0, records })
}

fn record(bytes: &[u8], kind: u16, (start, body): (usize, &[u8])) -> Option<Record> {
    match kind {
        1 => Some(Record::Address(Ipv4Addr::from(<[u8; 4]>::try_from(body).ok()?).into())),
        28 => Some(Record::Address(Ipv6Addr::from(<[u8; 16]>::try_from(body).ok()?).into())),
        12 => Some(Record::Name(read_name(bytes, start)?.0)),
        33 => Some(Record::Service(number(bytes, start + 4)?, read_name(bytes, start + 6)?.0)),
        6 => {
            let (_, after) = read_name(bytes, start)?;
            let (_, after) = read_name(bytes, after)?;
            let serial = bytes.get(after..after + 4)?.try_into().ok()?;
            Some(Record::Serial(u32::from_be_bytes(serial)))
        }
        _ => None,
    }
}

fn number(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(bytes.get(at..at.checked_add(2)?)?.try_into().ok()?))
}

/// A name in lower case without its last dot, and where it ends.
fn read_name(bytes: &[u8], mut at: usize) -> Option<(String, usize)> {
    let mut labels: Vec<String> = Vec::new();
    let mut end = None;
    for _ in 0..PARTS {
        let length = usize::from(*bytes.get(at)?);
        match length {
            0 => return Some((labels.join("."), end.unwrap_or(at + 1))),
            1..64 => {
                let label = bytes.get(at + 1..at + 1 + length)?;
                labels.push(String::from_utf8_lossy(label).to_lowercase());
                at += 1 + length;
            }
            192.. => {
                end = end.or(Some(at + 2));
                at = usize::from(number(bytes, at)? & 0x3fff);
            }
            _ => return None,
        }
    }
    None
}

/// The name under which an address is looked up.
#[must_use]
pub fn reverse(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let nibbles = address.octets().into_iter().rev().flat_map(|byte| [byte & 15, byte >> 4]);
            let nibbles: Vec<String> = nibbles.map(|nibble| format!("{nibble:x}")).collect();
            format!("{}.ip6.arpa", nibbles.join("."))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_question_is_as_rfc_1035_wants_it() {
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
    fn answers_are_read_through_compression() {
        let mut bytes = vec![0, 9, 0x86, 0, 0, 1, 0, 3, 0, 0, 0, 0];
        bytes.extend(b"\x03Web\x01x\x00\x00\x01\x00\x01");
        bytes.extend(b"\xc0\x0c\x00\x01\x00\x01\x00\x00\x00\x05\x00\x04\x0a\x60\x00\x0a");
        bytes.extend(b"\xc0\x0c\x00\x21\x00\x01\x00\x00\x00\x05\x00\x0a\x00\x00\x00\x64\x00\x50\x01a\xc0\x10");
        bytes.extend(b"\xc0\x0c\x00\x0c\x00\x01\x00\x00\x00\x05\x00\x02\xc0\x0c");
        let read = reply(9, &bytes).unwrap();
        assert_eq!((read.code, read.truncated, read.code_name().as_str()), (0, true, "NOERROR"));
        assert_eq!(
            read.records,
            [
                Record::Address("10.96.0.10".parse().unwrap()),
                Record::Service(80, "a.x".into()),
                Record::Name("web.x".into()),
            ]
        );
        assert_eq!(reply(8, &bytes), None, "another question's");
    }

    #[test]
    fn a_name_that_points_at_itself_is_garbage() {
        let mut bytes = vec![0, 9, 0x84, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        bytes.extend(b"\xc0\x0c\x00\x01\x00\x01");
        assert_eq!(reply(9, &bytes), None);
    }

    #[test]
    fn addresses_are_looked_up_backwards() {
        assert_eq!(reverse("10.96.0.1".parse().unwrap()), "1.0.96.10.in-addr.arpa");
        let six = reverse("2001:db8::1".parse().unwrap());
        assert!(six.starts_with("1.0.0.0.") && six.ends_with(".8.b.d.0.1.0.0.2.ip6.arpa"), "{six}");
    }

    proptest! {
        #[test]
        fn nothing_that_comes_makes_it_fail(mut bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = reply(0, &bytes);
            if bytes.len() > 3 {
                (bytes[0], bytes[1], bytes[2]) = (0, 0, 0x84);
                let _ = reply(0, &bytes);
            }
        }
    }
}
