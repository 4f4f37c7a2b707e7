//! Reduces an upstream's response to the records that answer the question.
//!
//! What remains is the CNAME and DNAME chain from the queried name, the records of the queried type at its end, the
//! addresses of their targets, and the SOA of a negative answer. With the DO flag, their signatures and denial records remain too.

use super::question::{Question, Resolved, Segment};
use crate::answer::Answer;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinDecodable;
use std::collections::HashSet;

/// Maximum TTL of a forwarded record.
pub(super) const MAX_TTL_SECONDS: u32 = 3600;
/// Maximum TTL of a negative answer.
pub(super) const MAX_NEGATIVE_TTL_SECONDS: u32 = 60;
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
        End::Data if received.code == ResponseCode::NXDomain => return None,
        End::Data => answer.additionals = target_addresses(&answer.answers, &received.additionals, is_trusted),
        End::Missing(name) => answer.authority.extend(enclosing_soa(&received.authority, &name)),
        End::Elsewhere(name) => {
            answer.code = ResponseCode::NoError;
            next = Some(name);
        }
    }
    if question.dnssec_ok {
        add_signatures(&mut answer.answers, &received.answers);
        add_signatures(&mut answer.additionals, &received.additionals);
        add_denials(&mut answer, &received.authority);
        add_signatures(&mut answer.authority, &received.authority);
    }
    cap_ttls(&mut answer);
    Some(Segment { resolved: Resolved { answer, authentic_data: response.authentic_data }, next })
}

/// Returns true for types that describe a message rather than a name.
fn is_meta_type(kind: RecordType) -> bool {
    kind == RecordType::OPT || matches!(u16::from(kind), 0 | 128..=255)
}

/// Copies the chain that starts at the queried name from `records` to `kept`.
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
        let data: Vec<&Record> =
            records.iter().filter(|record| record.name == name && is_requested(question, record)).collect();
        // Only these types can share a name with a CNAME.
        let is_beside_alias = matches!(question.kind, RecordType::RRSIG | RecordType::NSEC) && !data.is_empty();
        match alias(records, &name, is_trusted, kept).filter(|_| !is_beside_alias) {
            Some((cname, target)) => {
                kept.push(cname);
                let is_final = match question.kind {
                    RecordType::CNAME => true,
                    RecordType::ANY => !records.iter().any(|record| record.name == target),
                    _ => false,
                };
                if is_final {
                    return Some(End::Data);
                }
                name = target;
            }
            None if data.is_empty() => return Some(End::Missing(name)),
            None => {
                kept.extend(data.into_iter().cloned());
                return Some(End::Data);
            }
        }
    }
    None
}

fn is_requested(question: &Question, record: &Record) -> bool {
    let kind = record.record_type();
    kind == question.kind || (question.kind == RecordType::ANY && kind != RecordType::RRSIG)
}

/// Returns the CNAME record of `name` and its target. If a DNAME implies that record, it is added to `kept`.
fn alias(
    records: &[Record],
    name: &Name,
    is_trusted: &dyn Fn(&Name) -> bool,
    kept: &mut Vec<Record>,
) -> Option<(Record, Name)> {
    let cname = records.iter().find_map(|record| match &record.data {
        RData::CNAME(target) if record.name == *name => Some((record.clone(), target.0.clone())),
        _ => None,
    });
    let dname = records.iter().find_map(|record| Some((record, substitute(record, name)?)));
    let Some((dname, target)) = dname.filter(|(record, _)| is_trusted(&record.name)) else {
        return cname;
    };
    if cname.as_ref().is_some_and(|(_, stated)| *stated != target) {
        return cname;
    }
    if !kept.contains(dname) {
        kept.push(dname.clone());
    }
    cname.or_else(|| Some((Record::from_rdata(name.clone(), dname.ttl, RData::CNAME(CNAME(target.clone()))), target)))
}

/// Returns the name that `record` maps `name` to, if it is a DNAME above `name` (RFC 6672).
fn substitute(record: &Record, name: &Name) -> Option<Name> {
    let data = opaque_data(record, RecordType::DNAME)?;
    if record.name == *name || !record.name.zone_of(name) {
        return None;
    }
    let target = Name::from_bytes(data).ok()?;
    let prefix = name.iter().take(name.iter().count() - record.name.iter().count());
    Name::from_labels(prefix.chain(target.iter())).ok()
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
    let targets = answers.iter().filter_map(|record| match &record.data {
        RData::SRV(srv) => Some(&srv.target),
        RData::MX(mx) => Some(&mx.exchange),
        RData::NS(ns) => Some(&ns.0),
        _ => None,
    });
    let targets: HashSet<&Name> = targets.filter(|target| is_trusted(target)).collect();
    let is_wanted = |record: &&Record| record.record_type().is_ip_addr() && targets.contains(&record.name);
    received.iter().filter(is_wanted).cloned().collect()
}

/// Returns the SOA of a zone that contains `name`, with the TTL of the negative answer (RFC 2308, section 5).
fn enclosing_soa(authority: &[Record], name: &Name) -> Option<Record> {
    authority.iter().find_map(|record| match &record.data {
        RData::SOA(soa) if record.name.zone_of(name) => {
            let ttl = valid_ttl(record.ttl).min(soa.minimum).min(MAX_NEGATIVE_TTL_SECONDS);
            Some(Record::from_rdata(record.name.clone(), ttl, record.data.clone()))
        }
        _ => None,
    })
}

/// Adds the signatures in `received` that cover a record in `kept`.
fn add_signatures(kept: &mut Vec<Record>, received: &[Record]) {
    let signable = kept.iter().filter(|record| record.record_type() != RecordType::RRSIG);
    let sets: HashSet<(Name, u16)> =
        signable.map(|record| (record.name.clone(), u16::from(record.record_type()))).collect();
    for record in received {
        let covered = opaque_data(record, RecordType::RRSIG).and_then(|data| data.first_chunk::<2>());
        if covered.is_some_and(|kind| sets.contains(&(record.name.clone(), u16::from_be_bytes(*kind)))) {
            kept.push(record.clone());
        }
    }
}

/// Adds the NSEC and NSEC3 records of the zones in `answer`. They prove a negative answer or the use of a wildcard.
fn add_denials(answer: &mut Answer, received: &[Record]) {
    let signers = answer.answers.iter().filter_map(|record| {
        let signer = Name::from_bytes(opaque_data(record, RecordType::RRSIG)?.get(SIGNER_OFFSET..)?).ok()?;
        signer.zone_of(&record.name).then_some(signer)
    });
    let zones: HashSet<Name> = signers.chain(answer.authority.iter().map(|soa| soa.name.clone())).collect();
    let denials = received.iter().filter(|record| {
        matches!(record.record_type(), RecordType::NSEC | RecordType::NSEC3)
            && zones.iter().any(|zone| zone.zone_of(&record.name))
    });
    answer.authority.extend(denials.cloned());
}

fn cap_ttls(answer: &mut Answer) {
    for record in answer.answers.iter_mut().chain(&mut answer.additionals) {
        record.ttl = valid_ttl(record.ttl).min(MAX_TTL_SECONDS);
    }
    let soa = answer.authority.iter().find(|record| record.record_type() == RecordType::SOA);
    let limit = soa.map_or(MAX_TTL_SECONDS, |soa| soa.ttl);
    for record in &mut answer.authority {
        record.ttl = valid_ttl(record.ttl).min(limit);
    }
}

/// Treats a TTL with the top bit set as 0 (RFC 2181, section 8).
fn valid_ttl(ttl: u32) -> u32 {
    if ttl >> 31 == 0 { ttl } else { 0 }
}
