//! Tests the state machine of one address, without a network.

use super::*;
use crate::load_balancer::announce::signature::NodeId;
use crate::load_balancer::announce::takeover::{Claim, Evidence};
use Freshness::{Fresh, MayBeStale};
use Outgoing::{Announcement, FirstProbe, Probe, Repetition, Search};

const FOREIGN: Mac = [2, 9, 9, 9, 9, 9];

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// The role of `own`, for an address that n1 owns with the successors n2 and n3.
fn role(own: &str) -> Role {
    let (own, owner, successors) = (NodeId::new(own), NodeId::new("n1"), ["n2", "n3"].map(NodeId::new).into());
    Role { own, owner, successors, backups: Vec::new(), generation: 5, is_new: false, has_conflict: false }
}

fn claim(node: &str, generation: u64, takeovers: u16) -> Claim {
    let signature = Signature {
        node: NodeId::new(node),
        term: Term { generation, takeovers },
        fitness: Fitness::Fit,
        has_failing_clients: false,
    };
    Claim { interface: 1, mac: [2; 6], signature: Some(signature), is_announcement: true }
}

fn foreign_claim() -> Claim {
    Claim { interface: 1, mac: FOREIGN, signature: None, is_announcement: false }
}

/// Returns what is sent up to `until`, with the time in milliseconds.
fn run(ownership: &mut Ownership, until: u64) -> Vec<(u128, Outgoing)> {
    let mut sent = Vec::new();
    while let Some(Step { due: now, .. }) = ownership.next().filter(|step| step.due <= ms(until)) {
        let surroundings = Surroundings {
            now,
            fitness: Fitness::Fit,
            is_connected: true,
            search_interval: ms(1_000),
            awaits_handoff: false,
        };
        sent.extend(ownership.step(surroundings).map(|outgoing| (now.as_millis(), outgoing)));
    }
    sent
}

fn settled_owner() -> Ownership {
    let mut ownership = Ownership::new(ms(0), role("n1"), Family::V4, Fresh);
    run(&mut ownership, 10_000);
    assert!(ownership.is_settled());
    ownership
}

#[test]
fn announcements_follow_rfc_5227_and_rfc_4861() {
    let sent = |family| run(&mut Ownership::new(ms(0), role("n1"), family, Fresh), 5_000);
    let [request, reply] = [false, true].map(|is_reply| Repetition { is_reply });
    assert_eq!(sent(Family::V4), [(0, Probe), (50, Announcement), (50, reply), (2_050, request)]);
    assert_eq!(sent(Family::V6), [(0, Probe), (50, Announcement), (1_100, request), (2_150, request)]);
}

#[test]
fn new_address_is_probed_and_answered_only_after_the_servers_know() {
    let mut ownership = Ownership::new(ms(0), Role { is_new: true, ..role("n1") }, Family::V4, Fresh);
    assert_eq!(run(&mut ownership, 3_000), [(0, FirstProbe), (333, FirstProbe), (666, FirstProbe)]);
    assert_eq!((ownership.observation(), ownership.signature(Fitness::Fit)), (Some(Observation::Unused), None));
    ownership.assigned(ms(3_000), role("n1"), Fresh);
    assert!(ownership.is_settled() && ownership.observation().is_none());
    assert_eq!(run(&mut ownership, 8_000 - 1).len(), 3);
}

#[test]
fn holder_reminds_its_neighbors_ever_more_rarely() {
    let sent = run(&mut Ownership::new(ms(0), role("n1"), Family::V4, Fresh), 130_000);
    assert_eq!(Vec::from_iter(sent[4..].iter().map(|(at, _)| at / 1_000)), [5, 8, 12, 18, 27, 40, 60, 90, 120]);
}

#[test]
fn answer_in_the_name_of_a_node_is_a_conflict_only_if_it_outlasts_the_announcements() {
    let mut ownership = Ownership::new(ms(0), role("n1"), Family::V4, Fresh);
    run(&mut ownership, 0);
    ownership.claimed_in_name_of_node(ms(1), FOREIGN);
    let sent = run(&mut ownership, 3_050);
    assert_eq!((sent[0], sent[3]), ((50, Announcement), (3_050, Search)));
    for now in (3_051..6_000).step_by(250) {
        run(&mut ownership, now);
        ownership.claimed_in_name_of_node(ms(now), FOREIGN);
    }
    assert_eq!(ownership.observation(), Some(Observation::InUse(FOREIGN)));
}

#[test]
fn owner_takes_its_address_back_from_a_backup() {
    let mut ownership = settled_owner();
    ownership.assigned(ms(10_000), Role { backups: vec![NodeId::new("n2")], ..role("n1") }, Fresh);
    ownership.claimed(ms(10_000), claim("n2", 5, 1));
    for (now, state) in [(11_400, State::Standby), (11_500, State::Holding)] {
        run(&mut ownership, now);
        ownership.confirmed(ms(now), ms(now));
        assert_eq!(ownership.state(), state);
    }
}

#[test]
fn foreign_machine_is_reported_if_it_keeps_answering_and_never_disturbed() {
    let mut ownership = settled_owner();
    for now in (10_000..20_000).step_by(250) {
        assert!(run(&mut ownership, now).iter().all(|(_, outgoing)| *outgoing == Search));
        ownership.claimed(ms(now), foreign_claim());
        assert_eq!(ownership.signature(Fitness::Fit), None);
        assert_eq!(ownership.observation(), (now >= 12_500).then_some(Observation::InUse(FOREIGN)));
    }
    ownership.assigned(ms(20_000), Role { has_conflict: true, ..role("n1") }, Fresh);
    assert_eq!(ownership.observation(), None);
    run(&mut ownership, 25_000);
    assert_eq!((ownership.state(), ownership.observation()), (State::Holding, Some(Observation::Unused)));
}

#[test]
fn machine_that_claims_but_ignores_probes_is_contested_every_ten_seconds() {
    let (mut ownership, mut announced) = (settled_owner(), Vec::new());
    for now in (10_000..40_000).step_by(1_000) {
        announced.extend(run(&mut ownership, now).into_iter().filter(|(_, outgoing)| *outgoing == Announcement));
        ownership.claimed(ms(now), foreign_claim());
    }
    assert!(announced.windows(2).all(|pair| pair[1].0 - pair[0].0 >= 10_000), "{announced:?}");
}

#[test]
fn saved_view_answers_after_probing_and_announces_once_confirmed() {
    let mut ownership = Ownership::new(ms(0), role("n1"), Family::V4, MayBeStale);
    assert_eq!(run(&mut ownership, 299), [(0, Probe), (100, Probe), (200, Probe)]);
    assert_eq!(ownership.signature(Fitness::Fit), None);
    assert_eq!(run(&mut ownership, 2_500), [(300, Search), (1_300, Search), (2_300, Search)]);
    ownership.confirmed(ms(2_600), ms(2_500));
    assert_eq!(run(&mut ownership, 2_600)[0], (2_600, Announcement));
}

#[test]
fn higher_term_wins_and_the_winner_announces_again() {
    let mut ownership = settled_owner();
    ownership.claimed(ms(10_000), claim("n2", 4, 9));
    assert_eq!(run(&mut ownership, 10_000)[0], (10_000, Announcement));
    ownership.claimed(ms(10_001), claim("n2", 5, 1));
    assert_eq!((ownership.state(), ownership.needs_confirmation()), (State::Standby, false));
}

#[test]
fn owner_takes_its_address_back_from_other_nodes_only_when_confirmed_and_ever_more_rarely() {
    let (mut ownership, mut regained) = (settled_owner(), Vec::new());
    ownership.claimed(ms(10_000), claim("n9", 5, 1));
    ownership.confirmed(ms(10_010), ms(9_990));
    assert_eq!(ownership.state(), State::Standby);
    for (takeovers, now) in (2..).step_by(2).zip((10_100..45_000).step_by(100)) {
        run(&mut ownership, now);
        ownership.confirmed(ms(now), ms(now));
        if ownership.state() == State::Holding {
            regained.push(now);
            ownership.claimed(ms(now), claim("n9", 5, takeovers + 1));
        }
    }
    assert_eq!(regained, [10_100, 12_100, 16_100, 24_100, 40_100]);
}

#[test]
fn handover_ends_with_claim_or_after_two_seconds() {
    let mut ownership = settled_owner();
    ownership.unassigned(ms(10_000), true);
    run(&mut ownership, 11_999);
    assert_eq!(ownership.signature(Fitness::Fit).map(|own| own.fitness), Some(Fitness::HandingOver));
    let mut claimed = ownership.clone();
    claimed.claimed(ms(11_999), claim("n2", 6, 0));
    run(&mut ownership, 12_000);
    assert_eq!((claimed.state(), ownership.state()), (State::Released, State::Released));
}

#[test]
fn no_handover_without_owner_or_from_stale_view() {
    let (mut deleted, mut stale) = (settled_owner(), settled_owner());
    deleted.unassigned(ms(10_000), false);
    stale.disconnected(ms(10_000));
    stale.unassigned(ms(20_000), true);
    assert_eq!((deleted.state(), stale.state()), (State::Released, State::Released));
}

#[test]
fn successor_that_cannot_serve_takes_over_only_without_servers() {
    let taken_over_at = |fitness, has_servers| {
        let mut ownership = Ownership::new(ms(0), role("n2"), Family::V4, Fresh);
        ownership.claimed(ms(0), claim("n1", 5, 0));
        (100..30_000).step_by(100).find(|now| {
            let (now, host_heard_at) = (ms(*now), Some(ms(0)));
            let silent = Evidence { host_heard_at, host_silence: Some(now), unanswered: now, ..Evidence::default() };
            ownership.observe(now, &Evidence { has_host: true, is_connected: true, ..silent }, fitness);
            if has_servers {
                ownership.confirmed(now, now);
            }
            ownership.state() != State::Standby
        })
    };
    assert_eq!(taken_over_at(Fitness::Fit, true), Some(300));
    assert_eq!(taken_over_at(Fitness::Unfit, true), None);
    assert_eq!(taken_over_at(Fitness::Unfit, false), Some(6_300));
}

#[test]
fn test_of_an_earlier_holder_displaces_nobody() {
    let mut ownership = Ownership::new(ms(0), role("n2"), Family::V4, Fresh);
    ownership.claimed(ms(5_000), claim("n3", 5, 1));
    ownership.path_failed(ms(5_100), ms(4_900), Fitness::Fit);
    ownership.path_failed(ms(5_200), ms(5_100), Fitness::Unfit);
    assert_eq!(ownership.state(), State::Standby);
    ownership.path_failed(ms(6_000), ms(5_900), Fitness::Fit);
    run(&mut ownership, 6_050);
    assert_eq!(ownership.signature(Fitness::Fit).map(|own| own.term), Some(Term { generation: 5, takeovers: 2 }));
    assert_eq!(ownership.observation(), Some(Observation::TakenOver));
}

#[test]
fn new_owner_leaves_the_address_with_a_successor_that_has_taken_over_meanwhile() {
    let mut ownership = Ownership::new(ms(0), role("n1"), Family::V4, Fresh);
    run(&mut ownership, 0);
    ownership.claimed(ms(1), claim("n3", 4, 1));
    run(&mut ownership, 5_999);
    assert_eq!((ownership.state(), ownership.needs_confirmation()), (State::Standby, false));

    let mut reported_again = ownership.clone();
    reported_again.claimed(ms(5_999), claim("n3", 5, 1));
    run(&mut reported_again, 20_000);
    assert!(!reported_again.needs_confirmation());

    run(&mut ownership, 6_000);
    ownership.confirmed(ms(6_010), ms(6_000));
    assert_eq!(ownership.state(), State::Holding);
}

#[test]
fn assignment_that_is_older_than_a_takeover_moves_nothing() {
    let successors = ["n1", "n3"].map(NodeId::new).into();
    let as_successor = Role { owner: NodeId::new("n2"), successors, generation: 4, ..role("n1") };
    let mut ownership = Ownership::new(ms(0), as_successor, Family::V4, Fresh);
    ownership.claimed(ms(100), claim("n3", 5, 1));
    ownership.assigned(ms(200), role("n1"), Fresh);
    assert_eq!(run(&mut ownership, 5_000), []);
    assert_eq!(ownership.state(), State::Standby);
}

#[test]
fn address_that_keeps_moving_waits_ever_longer_and_is_forgiven() {
    let mut damping = back_off::Damping::default();
    let mut waits = Vec::new();
    for (number, node) in (0..13).zip(["n1", "n2"].iter().cycle()) {
        damping.record_holder(NodeId::new(node), ms(number));
        waits.push(damping.until().saturating_sub(ms(number)).as_secs());
    }
    assert_eq!(waits, [0, 0, 0, 0, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
    assert_eq!(damping.unstable_until(), ms(600_009));
    damping.record_holder(NodeId::new("n3"), ms(700_000));
    assert!(damping.until() < ms(700_000) && damping.unstable_until().is_zero());
}
