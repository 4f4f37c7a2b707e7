//! Which records of a response are accepted.

use super::{address, cname, key, name, opaque, question, resolved, response, soa};
use crate::forward::cache::Cache;
use crate::forward::chain::{MAX_NEGATIVE_TTL_SECONDS, MAX_TTL_SECONDS, extract};
use crate::forward::question::{Origin, Question, Segment};
use crate::forward::wire::{self, Format, Response};
use hickory_proto::op::ResponseCode::{NXDomain, NoError};
use hickory_proto::op::{Edns, Message, ResponseCode};
use hickory_proto::rr::rdata::{NS, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncodable;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::time::{Duration, Instant};

const ID: u16 = 7;

fn is_in_corp(owner: &Name) -> bool {
    name("corp.").zone_of(owner)
}

/// Extracts from the response of an upstream for the zone `corp`.
fn from_corp(asked: &Question, code: ResponseCode, answers: Vec<Record>, authority: Vec<Record>) -> Option<Segment> {
    extract(asked, resolved(code, answers, authority), &is_in_corp)
}

fn dname(owner: &str, target: &str) -> Record {
    opaque(owner, RecordType::DNAME, name(target).to_bytes().unwrap())
}

fn signature(owner: &str, covered: RecordType) -> Record {
    let mut data = u16::from(covered).to_be_bytes().to_vec();
    data.resize(18, 0);
    data.extend(name("corp.").to_bytes().unwrap());
    opaque(owner, RecordType::RRSIG, data)
}

fn empty_response(asked: &Question) -> Message {
    response(&Message::from_vec(&wire::encode_query(ID, asked, Format::Edns).unwrap()).unwrap(), NoError, Vec::new())
}

#[test]
fn keeps_only_the_chain_in_order() {
    let mut other_class = address("b.corp.", 300, 9);
    other_class.dns_class = DNSClass::CH;
    let chain = vec![cname("a.corp.", "b.corp."), address("b.corp.", 300, 1)];
    let answers = vec![
        address("bank.corp.", 300, 9),
        chain[1].clone(),
        other_class,
        address("a.corp.", 300, 9),
        chain[0].clone(),
    ];
    let segment = from_corp(&question("a.corp."), NoError, answers, vec![soa("corp.", 300, 300)]).unwrap();
    assert_eq!(segment, Segment { resolved: resolved(NoError, chain, Vec::new()), next: None });
}

#[test]
fn keeps_and_caches_the_addresses_of_targets_in_the_zone() {
    let asked = Question::plain(name("_db._tcp.corp."), RecordType::SRV);
    let srv = |target| Record::from_rdata(asked.name.clone(), 300, RData::SRV(SRV::new(0, 0, 5432, name(target))));
    let mut received = resolved(NoError, vec![srv("a.corp."), srv("bank.example.")], Vec::new());
    received.answer.additionals = ["a.corp.", "other.corp.", "bank.example."].map(|owner| address(owner, 9, 1)).into();
    let segment = extract(&asked, received, &is_in_corp).unwrap();
    assert_eq!(segment.resolved.answer.additionals, [address("a.corp.", 9, 1)]);
    let (mut cache, now) = (Cache::new(10, 1 << 20), Instant::now());
    cache.insert(&key(&asked), &Ok(segment.clone()), Origin::Preferred, now);
    assert_eq!(cache.get(&key(&asked), now), Some(Ok(segment)));
    assert_eq!(cache.get(&key(&asked), now + Duration::from_secs(9)), None);
}

#[test]
fn stops_where_the_chain_leaves_the_zone() {
    let link = cname("a.corp.", "bank.example.");
    let answers = vec![link.clone(), address("bank.example.", 300, 9)];
    let segment = from_corp(&question("a.corp."), NXDomain, answers, vec![soa(".", 300, 300)]).unwrap();
    assert_eq!(segment.resolved, resolved(NoError, vec![link], Vec::new()));
    assert_eq!(segment.next, Some(name("bank.example.")));
}

#[test]
fn rejects_cname_loops_and_contradictions() {
    let circle = vec![cname("a.corp.", "b.corp."), cname("b.corp.", "a.corp.")];
    assert_eq!(from_corp(&question("a.corp."), NoError, circle, Vec::new()), None);
    assert_eq!(from_corp(&question("a.corp."), NXDomain, vec![address("a.corp.", 300, 1)], Vec::new()), None);
}

#[test]
fn a_cname_query_is_not_followed() {
    let answers = vec![cname("a.corp.", "b.corp."), cname("b.corp.", "c.corp.")];
    let asked = Question::plain(name("a.corp."), RecordType::CNAME);
    let segment = from_corp(&asked, NoError, answers.clone(), Vec::new()).unwrap();
    assert_eq!(segment.resolved.answer.answers, answers[..1]);
}

#[test]
fn keeps_a_dname_only_if_it_explains_the_cname() {
    let kept = |answers: Vec<Record>| {
        from_corp(&question("a.old.corp."), NoError, answers, Vec::new()).unwrap().resolved.answer.answers
    };
    let full = vec![dname("old.corp.", "new.corp."), cname("a.old.corp.", "a.new.corp."), address("a.new.corp.", 9, 1)];
    assert_eq!(kept(full.clone()), full);
    assert_eq!(kept(vec![full[0].clone(), full[2].clone()]), full);
    for wrong in [dname("old.corp.", "other.corp."), dname("x.corp.", "new.corp."), dname(".", "example.")] {
        assert_eq!(kept(vec![wrong, full[1].clone(), full[2].clone()]), full[1..]);
    }
}

#[test]
fn keeps_signatures_and_denials_only_with_dnssec_ok() {
    let answers = vec![
        cname("a.corp.", "b.corp."),
        signature("a.corp.", RecordType::CNAME),
        signature("a.corp.", RecordType::MX),
        signature("x.corp.", RecordType::CNAME),
    ];
    let authority = vec![
        soa("corp.", 300, 30),
        opaque("aa.corp.", RecordType::NSEC, vec![0]),
        signature("corp.", RecordType::SOA),
        signature("aa.corp.", RecordType::NSEC),
        opaque("bank.example.", RecordType::NSEC, vec![0]),
        signature("bank.example.", RecordType::NSEC),
    ];
    for (dnssec_ok, answer_count, authority_count) in [(false, 1, 1), (true, 2, 4)] {
        let asked = Question { dnssec_ok, ..question("a.corp.") };
        let answer = from_corp(&asked, NXDomain, answers.clone(), authority.clone()).unwrap().resolved.answer;
        assert_eq!(answer.answers, answers[..answer_count]);
        assert_eq!(answer.authority, authority[..authority_count]);
        assert!(answer.authority.iter().all(|record| record.ttl == MAX_NEGATIVE_TTL_SECONDS));
    }
}

#[test]
fn caps_ttls() {
    let asked = question("a.corp.");
    for (ttl, expected) in [(5, 5), (86_400, MAX_TTL_SECONDS), (1 << 31, 0)] {
        let segment = from_corp(&asked, NoError, vec![address("a.corp.", ttl, 1)], Vec::new()).unwrap();
        assert_eq!(segment.resolved.answer.answers[0].ttl, expected);
    }
    for (ttl, minimum, expected) in [(2, 9, 2), (9, 2, 2), (900, 900, MAX_NEGATIVE_TTL_SECONDS)] {
        let segment = from_corp(&asked, NXDomain, Vec::new(), vec![soa("corp.", ttl, minimum)]).unwrap();
        assert_eq!(segment.resolved.answer.authority[0].ttl, expected);
    }
}

#[test]
fn referrals_and_extended_errors_are_not_answers() {
    let asked = question("a.corp.");
    let mut referral = empty_response(&asked);
    referral.metadata.recursion_available = false;
    referral.authorities.push(Record::from_rdata(name("corp."), 300, RData::NS(NS(name("ns.corp.")))));
    let mut bad_version = empty_response(&asked);
    bad_version.set_edns(Edns::new());
    bad_version.metadata.response_code = ResponseCode::BADVERS;
    for message in [referral, bad_version] {
        assert_eq!(wire::decode_response(ID, &asked, &message.to_vec().unwrap()), Some(Response::Rejected));
    }
}

#[test]
fn expands_compressed_names_in_opaque_types() {
    let mailbox = RecordType::from(7);
    let asked = Question::plain(name("a.corp."), mailbox);
    let mut message = empty_response(&asked);
    // The label `m`, then a pointer to the question's name.
    message.answers.push(opaque("a.corp.", mailbox, vec![1, b'm', 0xc0, 12]));
    let expanded = opaque("a.corp.", mailbox, name("m.a.corp.").to_bytes().unwrap());
    let expected = Response::Complete(resolved(NoError, vec![expanded], Vec::new()));
    assert_eq!(wire::decode_response(ID, &asked, &message.to_vec().unwrap()), Some(expected));
}

fn arb_record() -> impl Strategy<Value = Record> {
    let names = || prop::sample::select(vec!["a.x.corp.", "A.y.corp.", "x.corp.", "y.corp.", "corp.", "a.bank.", "."]);
    let ttl = prop::sample::select(vec![0, 1, 300, 300, 300, 86_400, u32::MAX]);
    (names(), names(), 0..9, ttl).prop_map(|(owner, target, kind, ttl)| {
        let mut record = match kind {
            0 | 1 => address(owner, 0, 1),
            2 | 3 => cname(owner, target),
            4 => dname(owner, target),
            5 => soa(owner, 0, 300),
            6 => signature(owner, RecordType::A),
            7 => opaque(owner, RecordType::NSEC, vec![0]),
            _ => opaque(owner, RecordType::from(65_280), vec![1]),
        };
        record.ttl = ttl;
        record
    })
}

/// Checks a cached answer to an A query by walking it from the queried name.
fn assert_related(asked: &Question, segment: &Segment) {
    let answer = &segment.resolved.answer;
    let mut chain = vec![asked.name.clone()];
    for record in &answer.answers {
        let end = chain.last().unwrap().clone();
        assert!(is_in_corp(&record.name) && record.dns_class == DNSClass::IN, "{record:?}");
        match (&record.data, record.record_type()) {
            (RData::CNAME(target), _) if record.name == end => chain.push(target.0.clone()),
            (_, RecordType::A) => assert_eq!(record.name, end),
            (_, RecordType::DNAME) => assert!(record.name.zone_of(&end)),
            (_, RecordType::RRSIG) => {
                assert!(asked.dnssec_ok && chain.iter().any(|link| record.name.zone_of(link)));
            }
            _ => panic!("unrelated {record:?}"),
        }
    }
    for record in &answer.authority {
        match record.record_type() {
            RecordType::SOA => assert!(record.name.zone_of(chain.last().unwrap())),
            RecordType::NSEC | RecordType::RRSIG => assert!(asked.dnssec_ok),
            _ => panic!("unrelated {record:?}"),
        }
    }
    assert!(answer.additionals.is_empty());
    assert!(answer.answers.iter().chain(&answer.authority).all(|record| (1..=MAX_TTL_SECONDS).contains(&record.ttl)));
    assert_eq!(segment.next.as_ref(), chain.last().filter(|end| !is_in_corp(end)));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_responses_cache_no_unrelated_record(
        sections in prop::collection::vec(prop::collection::vec(arb_record(), 0..12), 3),
        code in prop::sample::select(vec![NoError, NoError, NXDomain]),
        dnssec_ok in any::<bool>(),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..3),
    ) {
        let asked = Question { dnssec_ok, ..question("a.x.corp.") };
        let mut message = empty_response(&asked);
        message.metadata.response_code = code;
        message.answers = sections[0].clone();
        message.authorities = sections[1].clone();
        message.additionals = sections[2].clone();
        let mut bytes = message.to_vec().unwrap();
        for (position, value) in damage {
            let position = position.index(bytes.len());
            bytes[position] = value;
        }
        let (mut cache, now) = (Cache::new(10, 1 << 20), Instant::now());
        if let Some(Response::Complete(received)) = wire::decode_response(ID, &asked, &bytes)
            && let Some(segment) = extract(&asked, received, &is_in_corp)
        {
            // Several addresses are served only after their order has been seen a few times.
            (0..4).for_each(|_| cache.insert(&key(&asked), &Ok(segment.clone()), Origin::Preferred, now));
        }
        let cached = cache.get(&key(&asked), now);
        prop_assert_eq!(cache.entry_count(), usize::from(cached.is_some()));
        if let Some(outcome) = cached {
            assert_related(&asked, &outcome.unwrap());
        }
    }
}
