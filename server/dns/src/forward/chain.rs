//! Reduces an upstream's response to the records that answer the question.
//!
//! What remains is the CNAME and DNAME chain from the queried name, the records of the queried type at its end, the
//! addresses of their targets, and the SOA of a negative answer. With the DO flag, their signatures and denial records
//! remain too.

use super::question::{Question, Resolved, Segment};
use crate::answer::Answer;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinDecodable;
use std::collections::HashSet;

/// Maximum TTL of a forwarded record.
pub(super) const MAX_TTL_SECONDS: u32 = 3600;
/// Maximum TTL of a negative answer. TTLs age in whole seconds, so a client's cache can keep the answer for almost a
/// second longer than ours. A new record therefore stays hidden for less than 5 s.
pub(super) const MAX_NEGATIVE_TTL_SECONDS: u32 = 4;
/// The greatest TTL whose top bit is not set.
const MAX_VALID_TTL: u32 = 0x7fff_ffff;
/// Maximum number of names in the chain of one response. A longer chain is treated as a loop.
const MAX_CHAIN: usize = 32;
/// The position of the signer's name in the data of an RRSIG record (RFC 4034, section 3.1).
const SIGNER_OFFSET: usize = 18;

/// How a chain ends.
enum End {
    /// With records of the queried type.
    Data,
    /// At a name without such records.
    Missing(Name),
    /// At a name that other upstreams are responsible for.
    Elsewhere(Name),
}

/// One link of a chain.
struct Alias {
    cname: Record,
    target: Name,
}

/// A DNAME record above a name, and the name that it maps that name to.
struct Redirection<'a> {
    dname: &'a Record,
    target: Name,
}

/// The records of one name and type, which a signature covers together.
#[derive(PartialEq, Eq, Hash)]
struct RecordSet {
    name: Name,
    kind: u16,
}

/// Returns the part of `response` that answers `question`. `is_trusted` tells the names that the upstream is
/// responsible for. Returns `None` if the chain loops or the response contradicts itself.
pub(super) fn extract(question: &Question, response: Resolved, is_trusted: &dyn Fn(&Name) -> bool) -> Option<Segment> {
    let mut received = response.answer;
    for section in received.sections_mut() {
        section.retain(|record| record.dns_class == DNSClass::IN && !is_meta_type(record.record_type()));
    }

    let mut answer = Answer::from_code(received.code);
    let mut next = None;
    match follow(question, &received.answers, is_trusted, &mut answer.answers)? {
        End::Data => {
            // A name cannot both have records and not exist.
            if received.code == ResponseCode::NXDomain {
                return None;
            }
            answer.additionals = target_addresses(&answer.answers, &received.additionals, is_trusted);
        }
        End::Missing(name) => {
            if let Some(soa) = enclosing_soa(&received.authority, &name) {
                answer.authority.push(soa);
            }
        }
        End::Elsewhere(name) => {
            // The code is about the end of the chain, on which this upstream has no say.
            answer.code = ResponseCode::NoError;
            next = Some(name);
        }
    }

    if question.dnssec_ok {
        // The answers' signatures name the zones whose denial records count, and those have signatures of their own.
        add_signatures(&mut answer.answers, &received.answers);
        add_signatures(&mut answer.additionals, &received.additionals);
        add_denials(&mut answer, &received.authority);
        add_signatures(&mut answer.authority, &received.authority);
    }
    cap_ttls(&mut answer);
    let resolved = Resolved { answer, authentic_data: response.authentic_data };
    Some(Segment { resolved, next })
}

/// Returns true for types that describe a message rather than a name.
fn is_meta_type(kind: RecordType) -> bool {
    // Type 0 is reserved, and the range is that of the query and meta types (RFC 6895, section 3.1).
    kind == RecordType::OPT || matches!(u16::from(kind), 0 | 128..=255)
}

/// Copies the chain that starts at the queried name from `records` to `kept`. Returns `None` if it is too long.
fn follow(
    question: &Question,
    records: &[Record],
    is_trusted: &dyn Fn(&Name) -> bool,
    kept: &mut Vec<Record>,
) -> Option<End> {
    let mut name = question.name.clone();
    for _ in 0..MAX_CHAIN {
        if !is_trusted(&name) {
            return Some(End::Elsewhere(name));
        }
        let is_data = |record: &&Record| record.name == name && is_requested(question, record);
        let data: Vec<&Record> = records.iter().filter(is_data).collect();
        let alias = find_alias(records, &name, is_trusted, kept);

        // An alias hides the data of its name, except for the only types that can share a name with a CNAME.
        let may_be_beside_alias = matches!(question.kind, RecordType::RRSIG | RecordType::NSEC);
        if !data.is_empty() && (alias.is_none() || may_be_beside_alias) {
            kept.extend(data.into_iter().cloned());
            return Some(End::Data);
        }
        let Some(Alias { cname, target }) = alias else {
            return Some(End::Missing(name));
        };
        kept.push(cname);
        let is_alias_the_answer = match question.kind {
            RecordType::CNAME => true,
            // A CNAME matches ANY, so the upstream need not have followed it.
            RecordType::ANY => !records.iter().any(|record| record.name == target),
            _ => false,
        };
        if is_alias_the_answer {
            return Some(End::Data);
        }
        name = target;
    }
    None
}

/// Returns whether `record` has the queried type.
fn is_requested(question: &Question, record: &Record) -> bool {
    let kind = record.record_type();
    if question.kind == RecordType::ANY {
        // Signatures are added later, and only with the DO flag.
        return kind != RecordType::RRSIG;
    }
    kind == question.kind
}

/// Returns the alias of `name`. If a DNAME implies it, that record is added to `kept`.
fn find_alias(
    records: &[Record],
    name: &Name,
    is_trusted: &dyn Fn(&Name) -> bool,
    kept: &mut Vec<Record>,
) -> Option<Alias> {
    let stated = find_cname(records, name);
    let redirection = records.iter().find_map(|record| redirect(record, name));
    let Some(Redirection { dname, target }) = redirection else { return stated };
    if !is_trusted(&dname.name) {
        return stated;
    }
    // A DNAME that disagrees with the CNAME is not part of the chain.
    if stated.as_ref().is_some_and(|stated| stated.target != target) {
        return stated;
    }
    // A chain can pass the same DNAME more than once.
    if !kept.contains(dname) {
        kept.push(dname.clone());
    }
    if stated.is_some() {
        return stated;
    }
    // The upstream has left out the CNAME that the DNAME implies.
    let data = RData::CNAME(CNAME(target.clone()));
    let cname = Record::from_rdata(name.clone(), dname.ttl, data);
    Some(Alias { cname, target })
}

/// Returns the first CNAME record of `name`.
fn find_cname(records: &[Record], name: &Name) -> Option<Alias> {
    for record in records {
        if let RData::CNAME(CNAME(target)) = &record.data
            && record.name == *name
        {
            return Some(Alias { cname: record.clone(), target: target.clone() });
        }
    }
    None
}

/// Applies `record` to `name`, if it is a valid DNAME above `name` (RFC 6672).
fn redirect<'a>(record: &'a Record, name: &Name) -> Option<Redirection<'a>> {
    let data = opaque_data(record, RecordType::DNAME)?;
    // A DNAME does not redirect its own name.
    if record.name == *name || !record.name.zone_of(name) {
        return None;
    }
    let new_suffix = Name::from_bytes(data).ok()?;
    let prefix_length = name.iter().count() - record.name.iter().count();
    let prefix = name.iter().take(prefix_length);
    // This fails if the new name is too long.
    let target = Name::from_labels(prefix.chain(new_suffix.iter())).ok()?;
    Some(Redirection { dname: record, target })
}

/// Returns the data of `record` if it has the type `kind`, which hickory does not decode.
fn opaque_data(record: &Record, kind: RecordType) -> Option<&[u8]> {
    match &record.data {
        RData::Unknown { code, rdata } if *code == kind => Some(rdata.anything.as_slice()),
        _ => None,
    }
}

/// Returns the addresses in `received` of the hosts that `answers` name. HAProxy takes its servers from them.
fn target_addresses(answers: &[Record], received: &[Record], is_trusted: &dyn Fn(&Name) -> bool) -> Vec<Record> {
    let mut targets = HashSet::new();
    for record in answers {
        let target = match &record.data {
            RData::SRV(srv) => &srv.target,
            RData::MX(mx) => &mx.exchange,
            RData::NS(ns) => &ns.0,
            _ => continue,
        };
        if is_trusted(target) {
            targets.insert(target);
        }
    }
    let mut addresses = Vec::new();
    for record in received {
        if record.record_type().is_ip_addr() && targets.contains(&record.name) {
            addresses.push(record.clone());
        }
    }
    addresses
}

/// Returns the SOA of a zone that contains `name`, with the TTL of the negative answer.
fn enclosing_soa(authority: &[Record], name: &Name) -> Option<Record> {
    for record in authority {
        let RData::SOA(soa) = &record.data else { continue };
        if record.name.zone_of(name) {
            // The lower of the two values counts (RFC 2308, section 5).
            let zone_ttl = valid_ttl(record.ttl).min(soa.minimum);
            let ttl = zone_ttl.min(MAX_NEGATIVE_TTL_SECONDS);
            return Some(Record::from_rdata(record.name.clone(), ttl, record.data.clone()));
        }
    }
    None
}

/// Adds the signatures in `received` that cover a record in `kept`.
fn add_signatures(kept: &mut Vec<Record>, received: &[Record]) {
    // Signatures are not signed themselves.
    let signable = kept.iter().filter(|record| record.record_type() != RecordType::RRSIG);
    let set_of = |record: &Record| RecordSet { name: record.name.clone(), kind: record.record_type().into() };
    let sets: HashSet<RecordSet> = signable.map(set_of).collect();
    for record in received {
        let Some(covered) = covered_set(record) else { continue };
        if sets.contains(&covered) {
            kept.push(record.clone());
        }
    }
}

/// Returns the records that `record` covers, if it is a signature.
fn covered_set(record: &Record) -> Option<RecordSet> {
    let data = opaque_data(record, RecordType::RRSIG)?;
    // The data starts with the covered type (RFC 4034, section 3.1).
    let kind = u16::from_be_bytes(*data.first_chunk()?);
    Some(RecordSet { name: record.name.clone(), kind })
}

/// Returns the zone that has made `record`, if that is a signature of a name in this zone.
fn signing_zone(record: &Record) -> Option<Name> {
    let data = opaque_data(record, RecordType::RRSIG)?;
    let signer = Name::from_bytes(data.get(SIGNER_OFFSET..)?).ok()?;
    if signer.zone_of(&record.name) { Some(signer) } else { None }
}

/// Adds the NSEC and NSEC3 records of the zones in `answer`. They prove a negative answer or the use of a wildcard.
fn add_denials(answer: &mut Answer, received: &[Record]) {
    let mut zones: HashSet<Name> = answer.answers.iter().filter_map(signing_zone).collect();
    // So far, the authority section has at most the SOA.
    for soa in &answer.authority {
        zones.insert(soa.name.clone());
    }
    for record in received {
        let is_denial = matches!(record.record_type(), RecordType::NSEC | RecordType::NSEC3);
        if is_denial && zones.iter().any(|zone| zone.zone_of(&record.name)) {
            answer.authority.push(record.clone());
        }
    }
}

fn cap_ttls(answer: &mut Answer) {
    for record in answer.answers.iter_mut().chain(&mut answer.additionals) {
        record.ttl = valid_ttl(record.ttl).min(MAX_TTL_SECONDS);
    }
    // The proof of a negative answer must not outlive that answer, whose TTL is the SOA's.
    let soa = answer.authority.iter().find(|record| record.record_type() == RecordType::SOA);
    let limit = soa.map_or(MAX_TTL_SECONDS, |soa| soa.ttl);
    for record in &mut answer.authority {
        record.ttl = valid_ttl(record.ttl).min(limit);
    }
}

/// Treats a TTL with the top bit set as 0 (RFC 2181, section 8).
fn valid_ttl(ttl: u32) -> u32 {
    if ttl <= MAX_VALID_TTL { ttl } else { 0 }
}
