//! Encodes the result of a lookup as a DNS message (RFC 1035 4.1).
//!
//! hickory's encoder is not used here. It needs a `Record` with an owned name for each answer and searches for
//! compression targets, which is most of the cost of a query and grows faster than the size of an answer. Here the
//! position of every repeated name is known.
//!
//! Invariants:
//! - A message fits its size limit, unless its question and CNAME records alone do not.
//! - A truncated record set consists of the first records, so it is the same for every query and on every server. Only
//!   the order in which they are sent rotates.

use crate::answer::{MAX_RECORDS, Query, SCHEMA_VERSION};
use crate::data::ZoneData;
use crate::lookup::{Found, Host, Resolution, SrvSet};
use crate::name::push_dashed_label;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use std::net::IpAddr;

const HEADER_BYTES: usize = 12;
/// The size of a record without its data, if its owner is a compression pointer.
const RECORD_BYTES: usize = 12;
const MAX_NAME_BYTES: usize = 255;
const TYPICAL_NAME_BYTES: usize = 64;
const MAX_LABEL_BYTES: usize = 63;
/// The largest offset that a compression pointer can hold.
const MAX_POINTER: usize = 0x3fff;
const CLASS_IN: u16 = 1;
const VERSION_TTL_SECONDS: u32 = 28_800;
/// The SOA's refresh, retry and expire times, in seconds.
const SOA_TIMERS: [u32; 3] = [7200, 1800, 86_400];

/// The parts of a message that do not depend on the lookup.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Envelope<'a> {
    pub id: u16,
    pub recursion_desired: bool,
    pub recursion_available: bool,
    pub checking_disabled: bool,
    /// The encoded OPT record, or empty.
    pub opt: &'a [u8],
    /// The size limit in bytes.
    pub limit: usize,
    /// Whether to set every TTL to 0.
    pub forbid_caching: bool,
}

impl Resolution<'_> {
    /// Returns the response code. A CNAME chain that leaves the zone is a success, which the client can continue.
    pub fn code(&self) -> ResponseCode {
        match self.found {
            Found::NoSuchName | Found::InvalidName => ResponseCode::NXDomain,
            Found::Loop => ResponseCode::ServFail,
            Found::Outside if self.aliases.is_empty() => ResponseCode::Refused,
            _ => ResponseCode::NoError,
        }
    }
}

/// Encodes the response to `query`.
pub(crate) fn encode(data: &ZoneData, query: &Query, resolution: &Resolution<'_>, envelope: Envelope<'_>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(expected_size(&resolution.found).min(envelope.limit));
    bytes.resize(HEADER_BYTES, 0);
    push_name(&mut bytes, &query.name);
    bytes.extend([u16::from(query.kind), CLASS_IN].map(u16::to_be_bytes).as_flattened());
    let mut writer = Writer {
        data,
        query,
        bytes,
        limit: envelope.limit.saturating_sub(envelope.opt.len()),
        owner: HEADER_BYTES,
        ttl: if envelope.forbid_caching { 0 } else { data.zone().ttl_seconds },
        counts: [0; 3],
        truncated: false,
    };
    writer.resolution(resolution, envelope.forbid_caching);
    let Writer { mut bytes, counts: [answers, authority, additionals], truncated, .. } = writer;
    bytes.extend_from_slice(envelope.opt);
    let code = resolution.code();
    let is_authoritative = matches!(code, ResponseCode::NoError | ResponseCode::NXDomain);
    let flags = [
        (true, 15),
        (is_authoritative, 10),
        (truncated, 9),
        (envelope.recursion_desired, 8),
        (envelope.recursion_available, 7),
        (envelope.checking_disabled, 4),
    ];
    let flags = flags.into_iter().fold(u16::from(code), |flags, (is_set, bit)| flags | u16::from(is_set) << bit);
    let header = [envelope.id, flags, 1, answers, authority, additionals + u16::from(!envelope.opt.is_empty())];
    bytes[..HEADER_BYTES].copy_from_slice(header.map(u16::to_be_bytes).as_flattened());
    bytes
}

/// Returns a typical size of the message, so that a large one is not copied as it grows.
fn expected_size(found: &Found<'_>) -> usize {
    256 + match found {
        Found::Addresses(addresses) => addresses.len() * (RECORD_BYTES + 4),
        Found::Srv(records) => records.targets.len() * (3 * RECORD_BYTES + TYPICAL_NAME_BYTES),
        _ => 0,
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Section {
    Answer,
    Authority,
    Additional,
}

struct Writer<'a> {
    data: &'a ZoneData,
    query: &'a Query,
    bytes: Vec<u8>,
    limit: usize,
    /// The offset of the name that the answers belong to: the queried name, or the last CNAME target.
    owner: usize,
    ttl: u32,
    /// The number of records in each [`Section`].
    counts: [u16; 3],
    truncated: bool,
}

impl Writer<'_> {
    fn resolution(&mut self, resolution: &Resolution<'_>, forbid_caching: bool) {
        for target in &resolution.aliases {
            let target_offset = self.bytes.len() + RECORD_BYTES;
            if !self.answer(RecordType::CNAME, |bytes| push_name(bytes, target)) {
                return;
            }
            self.owner = target_offset;
        }
        match &resolution.found {
            Found::NoSuchName | Found::InvalidName | Found::NoData => {
                self.soa(Section::Authority, Some(resolution.reverse_zone.as_ref().unwrap_or(&self.data.zone().apex)));
            }
            Found::Outside | Found::Alias | Found::Loop => {}
            Found::Addresses(addresses) => self.addresses(addresses),
            Found::Srv(records) => self.srv(records),
            Found::Ptr(hosts) => {
                let names = EncodedNames::new(self.data, hosts.iter().copied());
                // Of several records, glibc would use the first and musl the last, and caches may reorder them.
                if let Some(index) = names.valid().next() {
                    self.answer(RecordType::PTR, |bytes| bytes.extend_from_slice(names.get(index)));
                }
            }
            Found::Soa => self.soa(Section::Answer, None),
            Found::Ns => self.name_server(),
            Found::Version => {
                self.ttl = if forbid_caching { 0 } else { VERSION_TTL_SECONDS };
                self.answer(RecordType::TXT, |bytes| push_label(bytes, SCHEMA_VERSION.as_bytes()));
            }
        }
    }

    /// Returns the indexes of the first records that fit, rotated. `data_bytes` is the size of a record's data.
    fn select(&mut self, indexes: impl Iterator<Item = usize>, data_bytes: impl Fn(usize) -> usize) -> Vec<usize> {
        let (mut selected, mut size) = (Vec::with_capacity(indexes.size_hint().1.unwrap_or(0)), self.bytes.len());
        for index in indexes {
            size += RECORD_BYTES + data_bytes(index);
            if size > self.limit || selected.len() == MAX_RECORDS {
                self.truncated = true;
                break;
            }
            selected.push(index);
        }
        let turn = self.query.turn.checked_rem(selected.len()).unwrap_or(0);
        selected.rotate_left(turn);
        selected
    }

    fn addresses(&mut self, addresses: &[IpAddr]) {
        for index in self.select(0..addresses.len(), |index| if addresses[index].is_ipv4() { 4 } else { 16 }) {
            let owner = self.owner;
            self.address(Section::Answer, |bytes| push_pointer(bytes, owner), addresses[index]);
        }
    }

    fn srv(&mut self, records: &SrvSet<'_>) {
        const NUMBERS_BYTES: usize = 6;
        let names = EncodedNames::new(self.data, records.targets.iter().take(MAX_RECORDS + 1).map(|(host, _)| *host));
        let weight = u16::try_from(100 / records.targets.len().max(1)).unwrap_or(1).max(1);
        let mut offsets = vec![None; records.targets.len()];
        // Every target ends with the Service's name. This is its offset in the first record.
        let mut service_offset = None;
        for index in self.select(names.valid(), |index| NUMBERS_BYTES + names.get(index).len()) {
            let (offset, name) = (self.bytes.len() + RECORD_BYTES + NUMBERS_BYTES, names.get(index));
            offsets[index] = Some(offset);
            service_offset.get_or_insert(offset + first_label(name).len());
            self.answer(RecordType::SRV, |bytes| {
                bytes.extend([0, weight, records.targets[index].1].map(u16::to_be_bytes).as_flattened());
                // The target must not be compressed (RFC 2782).
                bytes.extend_from_slice(name);
            });
        }
        for (index, address) in records.glue.iter().take(MAX_RECORDS) {
            let (Some(Some(offset)), Some(service_offset)) = (offsets.get(*index), service_offset) else { continue };
            let owner = |bytes: &mut Vec<u8>| {
                if *offset <= MAX_POINTER {
                    push_pointer(bytes, *offset);
                } else {
                    bytes.extend_from_slice(first_label(names.get(*index)));
                    push_pointer(bytes, service_offset);
                }
            };
            if !self.address(Section::Additional, owner, *address) {
                break;
            }
        }
    }

    fn name_server(&mut self) {
        let (name, offset) = (self.data.zone().name_server(), self.bytes.len() + RECORD_BYTES);
        if self.answer(RecordType::NS, |bytes| push_name(bytes, &name))
            && let Some(address) = self.query.server
        {
            self.address(Section::Additional, |bytes| push_pointer(bytes, offset), address.to_canonical());
        }
    }

    /// Writes the SOA record of `zone`, or of the answers' owner. Its serial is the revision modulo 2^32, so that a
    /// client can see how fresh an answer is.
    fn soa(&mut self, section: Section, zone: Option<&Name>) {
        let (apex, owner, [refresh, retry, expire]) = (&self.data.zone().apex, self.owner, SOA_TIMERS);
        let numbers = [(self.data.revision() & u64::from(u32::MAX)) as u32, refresh, retry, expire, self.ttl];
        let push_owner = |bytes: &mut Vec<u8>| match zone {
            Some(zone) => push_name(bytes, zone),
            None => push_pointer(bytes, owner),
        };
        self.record(section, push_owner, RecordType::SOA, |bytes| {
            bytes.extend_from_slice(b"\x02ns\x03dns");
            let apex_offset = bytes.len();
            push_name(bytes, apex);
            push_label(bytes, b"hostmaster");
            push_pointer(bytes, apex_offset);
            bytes.extend(numbers.map(u32::to_be_bytes).as_flattened());
        });
    }

    fn address(&mut self, section: Section, owner: impl FnOnce(&mut Vec<u8>), address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => self.record(section, owner, RecordType::A, |bytes| bytes.extend(address.octets())),
            IpAddr::V6(address) => {
                self.record(section, owner, RecordType::AAAA, |bytes| bytes.extend(address.octets()))
            }
        }
    }

    fn answer(&mut self, kind: RecordType, data: impl FnOnce(&mut Vec<u8>)) -> bool {
        let owner = self.owner;
        self.record(Section::Answer, |bytes| push_pointer(bytes, owner), kind, data)
    }

    /// Writes a record and returns true, or returns false if it does not fit.
    fn record(
        &mut self,
        section: Section,
        owner: impl FnOnce(&mut Vec<u8>),
        kind: RecordType,
        data: impl FnOnce(&mut Vec<u8>),
    ) -> bool {
        let start = self.bytes.len();
        owner(&mut self.bytes);
        self.bytes.extend([u16::from(kind), CLASS_IN].map(u16::to_be_bytes).as_flattened());
        self.bytes.extend(self.ttl.to_be_bytes());
        self.bytes.extend([0, 0]);
        let data_start = self.bytes.len();
        data(&mut self.bytes);
        if self.bytes.len() > self.limit {
            self.bytes.truncate(start);
            // Omitting glue records does not count as truncation (RFC 2181 9).
            self.truncated |= section != Section::Additional;
            return false;
        }
        let length = (self.bytes.len() - data_start) as u16;
        self.bytes[data_start - 2..data_start].copy_from_slice(&length.to_be_bytes());
        self.counts[section as usize] += 1;
        true
    }
}

/// The uncompressed names of a list of hosts, in one buffer.
struct EncodedNames {
    bytes: Vec<u8>,
    /// The offset of each name, and then the end of the last one. A name that DNS cannot express is empty.
    offsets: Vec<usize>,
}

impl EncodedNames {
    fn new<'a>(data: &ZoneData, hosts: impl Iterator<Item = Host<'a>>) -> Self {
        let count = hosts.size_hint().0;
        let (mut bytes, mut offsets) = (Vec::with_capacity(count * TYPICAL_NAME_BYTES), Vec::with_capacity(count + 1));
        offsets.push(0);
        let (mut service, mut service_name) = ("", Vec::new());
        for host in hosts {
            if service != host.service {
                service = host.service;
                service_name.clear();
                service.split('.').chain(["svc"]).for_each(|label| push_label(&mut service_name, label.as_bytes()));
                push_name(&mut service_name, &data.zone().apex);
            }
            let start = bytes.len();
            match host.endpoint {
                Some(endpoint) if endpoint.hostname.is_empty() => {
                    bytes.push(0);
                    push_dashed_label(&mut bytes, endpoint.address);
                    bytes[start] = (bytes.len() - start - 1) as u8;
                }
                Some(endpoint) => push_label(&mut bytes, endpoint.hostname.as_bytes()),
                None => {}
            }
            bytes.extend_from_slice(&service_name);
            if bytes.len() - start > MAX_NAME_BYTES {
                bytes.truncate(start);
            }
            offsets.push(bytes.len());
        }
        Self { bytes, offsets }
    }

    fn get(&self, index: usize) -> &[u8] {
        &self.bytes[self.offsets[index]..self.offsets[index + 1]]
    }

    /// Returns the indexes of the names that are not too long.
    fn valid(&self) -> impl Iterator<Item = usize> {
        (0..self.offsets.len() - 1).filter(|index| !self.get(*index).is_empty())
    }
}

/// Returns the first label of an encoded name, with its length byte.
fn first_label(name: &[u8]) -> &[u8] {
    &name[..=usize::from(name[0])]
}

/// Appends a label. The API server rejects names with a longer one than DNS allows.
fn push_label(bytes: &mut Vec<u8>, label: &[u8]) {
    let label = &label[..label.len().min(MAX_LABEL_BYTES)];
    bytes.push(label.len() as u8);
    bytes.extend_from_slice(label);
}

fn push_name(bytes: &mut Vec<u8>, name: &Name) {
    name.iter().for_each(|label| push_label(bytes, label));
    bytes.push(0);
}

/// Appends a compression pointer. `offset` must not exceed [`MAX_POINTER`].
fn push_pointer(bytes: &mut Vec<u8>, offset: usize) {
    bytes.extend((0xc000 | offset as u16).to_be_bytes());
}
