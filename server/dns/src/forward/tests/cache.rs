//! What the cache stores, for how long, and within which bounds.

use super::{address, cname, key, name, opaque, question, resolved, soa};
use crate::forward::cache::Cache;
use crate::forward::chain::extract;
use crate::forward::question::Origin::{Preferred, Substitute};
use crate::forward::question::{ForwardError, Outcome, Question, Segment};
use hickory_proto::op::ResponseCode::{self, NXDomain, NoError, ServFail};
use hickory_proto::rr::{Name, Record, RecordType};
use std::time::{Duration, Instant};

fn segment(code: ResponseCode, answers: Vec<Record>) -> Outcome {
    Ok(Segment { resolved: resolved(code, answers, Vec::new()), next: None })
}

/// Returns the number of seconds for which `outcome` is served.
fn seconds_cached(outcome: &Outcome) -> u64 {
    let (mut cache, asked, start) = (Cache::new(10, 1 << 20), question("a.corp."), Instant::now());
    cache.insert(&key(&asked), outcome, Preferred, start);
    (0..4000).find(|age| cache.get(&key(&asked), start + Duration::from_secs(*age)).is_none()).unwrap()
}

/// Inserts an answer with `size` bytes of data and returns its question.
fn insert_sized(cache: &mut Cache, index: usize, size: usize, now: Instant) -> Question {
    let (owner, kind) = (format!("n{index}.corp."), RecordType::from(65_280));
    let asked = Question::plain(name(&owner), kind);
    cache.insert(&key(&asked), &segment(NoError, vec![opaque(&owner, kind, vec![1; size])]), Preferred, now);
    asked
}

#[test]
fn ttls_decrease_and_the_lowest_ends_the_entry() {
    let outcome = segment(NoError, vec![cname("a.corp.", "b.corp."), address("b.corp.", 10, 1)]);
    let (mut cache, start) = (Cache::new(10, 1 << 20), Instant::now());
    cache.insert(&key(&question("a.corp.")), &outcome, Preferred, start);
    let aged = cache.get(&key(&question("a.corp.")), start + Duration::from_secs(4)).unwrap();
    assert_eq!(aged, outcome);
    assert_eq!(aged.unwrap().resolved.answer.answers.iter().map(|record| record.ttl).collect::<Vec<_>>(), [296, 6]);
    assert_eq!(cache.get(&key(&question("b.corp.")), start), None);
    assert_eq!(cache.get(&key(&Question { checking_disabled: true, ..question("a.corp.") }), start), None);
    assert_eq!(seconds_cached(&outcome), 10);
    assert_eq!(seconds_cached(&segment(NoError, vec![address("a.corp.", 0, 1)])), 0);
}

#[test]
fn negative_answers_need_a_fitting_soa() {
    for code in [NoError, NXDomain] {
        let seconds = |answers: Vec<Record>, authority: Vec<Record>| {
            let received = resolved(code, answers, authority);
            seconds_cached(&Ok(extract(&question("a.corp."), received, &|_: &Name| true).unwrap()))
        };
        assert_eq!(seconds(vec![], vec![soa("corp.", 300, 20)]), 4);
        assert_eq!(seconds(vec![], vec![soa("corp.", 300, 2)]), 2);
        assert_eq!(seconds(vec![], vec![]), 0);
        assert_eq!(seconds(vec![], vec![soa("example.", 300, 20)]), 0);
        assert_eq!(seconds(vec![cname("a.corp.", "b.example.")], vec![soa("example.", 300, 20)]), 4);
        assert_eq!(seconds(vec![cname("a.corp.", "b.example.")], vec![soa("corp.", 300, 20)]), 0);
    }
}

#[test]
fn upstream_failures_are_remembered_for_a_second() {
    assert_eq!(seconds_cached(&segment(ServFail, Vec::new())), 1);
    assert_eq!(seconds_cached(&Err(ForwardError::Unreachable)), 1);
    assert_eq!(seconds_cached(&Err(ForwardError::Overload)), 0);
}

#[test]
fn failures_back_off_until_an_answer_or_a_recovery() {
    let (mut cache, asked, mut now) = (Cache::new(10, 1 << 20), question("a.corp."), Instant::now());
    let mut seconds_after = |cache: &mut Cache, outcome: &Outcome, origin| {
        cache.insert(&key(&asked), outcome, origin, now);
        let seconds = (0..400).find(|age| cache.get(&key(&asked), now + Duration::from_secs(*age)).is_none()).unwrap();
        now += Duration::from_secs(seconds);
        seconds
    };
    let (failure, answer) = (Err(ForwardError::Unreachable), segment(NoError, vec![address("a.corp.", 300, 1)]));
    assert_eq!([(); 6].map(|()| seconds_after(&mut cache, &failure, Preferred)), [1, 2, 2, 2, 2, 2]);
    cache.clear_failures();
    assert_eq!([(); 2].map(|()| seconds_after(&mut cache, &failure, Preferred)), [1, 2]);
    assert_eq!([Preferred, Substitute].map(|origin| seconds_after(&mut cache, &answer, origin)), [300, 1]);
    assert_eq!(seconds_after(&mut cache, &failure, Preferred), 1);
}

#[test]
fn addresses_rotate_only_if_the_upstreams_do() {
    for (step, expected_firsts, expected_misses) in [(0, 1, 4), (1, 3, 2)] {
        let (mut cache, asked, now) = (Cache::new(10, 1 << 20), question("a.corp."), Instant::now());
        let (mut misses, mut firsts) = (0, std::collections::BTreeSet::new());
        for _ in 0..12 {
            let outcome = cache.get(&key(&asked), now).unwrap_or_else(|| {
                let hosts = (0..3).map(|host| address("b.corp.", 300, (host + step * misses) % 3));
                let outcome = segment(NoError, [cname("a.corp.", "b.corp.")].into_iter().chain(hosts).collect());
                cache.insert(&key(&asked), &outcome, Preferred, now);
                misses += 1;
                outcome
            });
            firsts.insert(outcome.unwrap().resolved.answer.answers[1].data.ip_addr().unwrap());
        }
        assert_eq!((firsts.len(), misses), (expected_firsts, expected_misses));
    }
}

#[test]
fn evicts_the_least_recently_used_entry() {
    let (mut cache, now) = (Cache::new(3, 1 << 20), Instant::now());
    let popular = insert_sized(&mut cache, 0, 4, now);
    let unpopular = insert_sized(&mut cache, 1, 4, now);
    for index in 2..100 {
        insert_sized(&mut cache, index, 4, now);
        assert!(cache.get(&key(&popular), now).is_some());
        assert_eq!(cache.entry_count(), 3);
    }
    assert_eq!(cache.get(&key(&unpopular), now), None);
}

#[test]
fn stays_within_its_bytes() {
    let (mut cache, now) = (Cache::new(1000, 50_000), Instant::now());
    for index in 0..100 {
        let asked = insert_sized(&mut cache, index % 7, 10_000, now);
        assert!(cache.get(&key(&asked), now).is_some());
        assert_eq!(cache.entry_count(), (index + 1).min(4));
        assert!((cache.entry_count() * 10_000..=50_000).contains(&cache.bytes()));
    }
    let too_large = insert_sized(&mut cache, 100, 60_000, now);
    assert_eq!(cache.get(&key(&too_large), now), None);
    assert_eq!(cache.entry_count(), 4);
}
