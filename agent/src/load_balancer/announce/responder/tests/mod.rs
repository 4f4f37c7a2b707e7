//! Tests the responders of several nodes together.

mod lan;
mod random_faults;

use super::*;
use crate::load_balancer::announce::interfaces::Link;
use crate::load_balancer::announce::interfaces::tests::{interfaces, link};
use crate::load_balancer::announce::packet;
use lan::{Fate, Faults, GATEWAY, Lan, ms};

const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 200));
const CLIENT: Mac = [2, 9, 9, 9, 9, 9];

/// An owner whose interface 1 is in the subnet of [`IP`], 100 ms after the assignment.
fn owner() -> Responder {
    let links = [link("eth0", "", &["192.0.2.1/24"]), link("other", "", &["10.0.0.1/24"])];
    let mut responder = Responder::new("n1".into(), HostTable::default(), interfaces(&links), 40);
    let assignment = AddressAssignment { nodes: vec!["n1".into()], ..Default::default() };
    responder.assign(ms(0), IP, Some(&assignment), Freshness::Fresh);
    for now in [0, 50, 100].map(ms) {
        let own_frames = responder.poll(now).frames.into_iter().map(|frame| (1, frame.bytes));
        assert!(responder.receive(now, &Vec::from_iter(own_frames)).is_empty());
    }
    responder
}

fn answers(responder: &mut Responder, interface: u32) -> bool {
    !responder.receive(ms(100), &[(interface, packet::probe(CLIENT, None, IP))]).is_empty()
}

/// Three nodes and an address that n1 has held for a while.
fn three_nodes(is_ipv6: bool) -> (Lan, IpAddr) {
    let mut lan = Lan::new(3, is_ipv6, 1);
    let ip = lan.add_address(&[1, 2, 3]);
    lan.run_for(ms(5_030));
    assert_eq!((lan.holders(ip), lan.cache[&ip]), (vec![1], 1));
    (lan, ip)
}

fn dead() -> Faults {
    Faults { is_deaf: true, is_mute: true, has_no_server: true, ..Faults::default() }
}

#[test]
fn answers_and_yields_only_on_chosen_interface() {
    let mut responder = owner();
    assert!(answers(&mut responder, 1) && !answers(&mut responder, 2));
    let claim = packet::announcement(CLIENT, IP, false);
    responder.receive(ms(100), &[(2, claim.clone())]);
    assert!(answers(&mut responder, 1));
    let query_and_claim = [(1, packet::probe(CLIENT, None, IP)), (1, claim)];
    assert!(responder.receive(ms(100), &query_and_claim).is_empty());
}

#[test]
fn probes_after_unnoticed_outage_or_stall_but_not_after_unrelated_change() {
    let (mut responder, mut stalled) = (owner(), owner());
    let eth0 = link("eth0", "", &["192.0.2.1/24", "192.0.2.9/24"]);
    responder.set_interfaces(ms(100), interfaces(std::slice::from_ref(&eth0)));
    assert!(answers(&mut responder, 1));
    responder.set_interfaces(ms(100), interfaces(&[Link { carrier_changes: 2, ..eth0 }]));
    assert!(stalled.wake(ms(5_000), false));
    assert!(!answers(&mut responder, 1) && !answers(&mut stalled, 1));
}

#[test]
fn replies_are_limited_per_second() {
    let mut responder = owner();
    assert_eq!((0..2_000).filter(|_| answers(&mut responder, 1)).count(), 500);
}

#[test]
fn released_address_leaves_nothing_behind() {
    let mut responder = owner();
    responder.assign(ms(100), IP, None, Freshness::Fresh);
    responder.poll(ms(100));
    assert_eq!((responder.next_due(), responder.attachments().len()), (None, 0));
}

#[test]
fn successor_takes_over_without_servers_and_the_state_catches_up() {
    for (is_ipv6, drops_echo) in [(false, false), (true, false), (false, true), (true, true)] {
        let (mut lan, ip) = three_nodes(is_ipv6);
        lan.faults.fill(Faults { drops_echo, ..Faults::default() });
        lan.run_for(ms(2_000));
        (lan.has_quorum, lan.faults[1]) = (false, dead());
        lan.run_for(ms(400));
        assert_eq!((lan.cache[&ip], lan.owner(ip)), (2, 1));
        lan.faults[1] = Faults::default();
        lan.run_for(ms(3_000));
        assert_eq!((lan.holders(ip), lan.cache[&ip]), (vec![2], 2));
        // The former holder may repeat one announcement before it hears of the takeover, and is corrected.
        let moves = lan.moves;
        assert!(moves <= 3, "{moves}");
        lan.has_quorum = true;
        lan.run_for(ms(3_000));
        assert_eq!((lan.holders(ip), lan.owner(ip), lan.moves), (vec![2], 2, moves));
    }
}

#[test]
fn successor_that_never_heard_the_owner_takes_over_only_without_servers() {
    for has_quorum in [false, true] {
        let (mut lan, ip) = three_nodes(false);
        (lan.has_quorum, lan.faults[1].cut_from) = (has_quorum, [2, 3].into());
        lan.restart(2);
        lan.restart(3);
        lan.run_for(ms(6_000));
        assert_eq!(lan.cache[&ip], if has_quorum { 1 } else { 2 });
    }
}

#[test]
fn address_follows_the_gateway_only_to_a_node_that_reaches_it() {
    let (mut lan, ip) = three_nodes(false);
    lan.faults[GATEWAY] = dead();
    lan.run_for(ms(10_000));
    lan.faults[GATEWAY] = Faults::default();
    lan.run_for(ms(10_000));
    assert_eq!(lan.owner(ip), 1);
    lan.faults[GATEWAY].cut_from = [1].into();
    lan.run_for(ms(3_000));
    assert_eq!((lan.owner(ip), lan.cache[&ip]), (2, 2));
}

#[test]
fn node_whose_own_probes_fail_stops_taking_the_address() {
    for (nodes, moves) in [(&[2][..], 2), (&[1, 2, 3], 3)] {
        let (mut lan, ip) = three_nodes(false);
        lan.faults[2].is_blocked = nodes.len() == 1;
        nodes.iter().for_each(|node| lan.faults[*node].fails_probes = true);
        lan.run_for(ms(55_000));
        assert_eq!(lan.moves, moves);
        assert!(lan.serves(lan.cache[&ip], GATEWAY));
    }
}

#[test]
fn probes_that_failed_while_the_successor_was_cut_off_move_nothing() {
    for (wait, holder) in [(0, 1), (300, 1), (2_000, 2)] {
        let (mut lan, ip) = three_nodes(false);
        lan.faults[2].is_mute = true;
        lan.run_for(ms(4_000));
        lan.faults[2].is_mute = false;
        lan.run_for(ms(wait));
        lan.fail_path(2, ip, 1);
        lan.run_for(ms(1_000));
        assert_eq!(lan.holders(ip), [holder], "{wait} ms after the repair");
    }
}

#[test]
fn address_leaves_a_holder_that_misses_broadcasts() {
    let (mut lan, ip) = three_nodes(true);
    lan.faults[1].misses_broadcasts = true;
    lan.run_for(ms(16_000));
    assert_eq!((lan.owner(ip), lan.holders(ip)), (2, vec![2]));
}

#[test]
fn many_addresses_move_within_the_limit_of_a_switch() {
    let mut lan = Lan::new(2, false, 1);
    let addresses: Vec<IpAddr> = (0..75).map(|_| lan.add_address(&[1, 2])).collect();
    lan.run_for(ms(15_000));
    (lan.has_quorum, lan.faults[1]) = (false, dead());
    lan.run_for(ms(5_000));
    assert!(addresses.iter().all(|ip| lan.cache[ip] == 2));
    lan.run_for(ms(10_000));
    let times: Vec<Duration> = lan.sent.iter().filter(|(_, host)| *host == 2).map(|(at, _)| *at).collect();
    let shortest = times.windows(51).map(|frames| frames[50] - frames[0]).min().unwrap();
    assert!(shortest >= ms(1_000), "51 frames in {shortest:?}");
}

#[test]
fn cost_of_standing_by_is_bounded() {
    let mut lan = Lan::new(100, false, 1);
    (2..=100).for_each(|owner| _ = lan.add_address(&[owner, 1]));
    lan.run_for(ms(5_000));
    lan.sent.clear();
    lan.run_for(ms(20_000));
    assert!(lan.sent.iter().filter(|(_, host)| *host == 1).count() <= 20 * 13);
    assert_eq!(lan.moves, 0);
}

#[test]
fn connections_wait_five_seconds_for_a_dead_holder_and_those_before_it_go_on() {
    let (mut lan, ip) = three_nodes(false);
    lan.move_address(ip, 2);
    lan.run_for(ms(3_000));
    lan.faults[2] = Faults::paused();
    lan.run_for(ms(4_900));
    assert_eq!((lan.cache[&ip], lan.fate(ip, 1), lan.fate(ip, 2)), (3, Fate::Lost, Fate::Lost));
    lan.run_for(ms(2_000));
    assert_eq!((lan.fate(ip, 1), lan.fate(ip, 2)), (Fate::Delivered, Fate::Reset));
    lan.faults[2] = Faults::default();
    lan.run_for(ms(2_000));
    assert_eq!((lan.fate(ip, 1), lan.fate(ip, 2)), (Fate::Delivered, Fate::Delivered));
}

#[test]
fn holder_that_returns_between_two_probes_keeps_its_connections() {
    for pause in (4_000..5_000).step_by(100) {
        let (mut lan, ip) = three_nodes(false);
        lan.move_address(ip, 2);
        lan.run_for(ms(3_000));
        lan.faults[2] = Faults::paused();
        lan.run_for(ms(pause));
        lan.faults[2] = Faults::default();
        for _ in 0..100 {
            lan.run_for(ms(20));
            assert_ne!(lan.fate(ip, 2), Fate::Reset, "after a pause of {pause} ms");
        }
    }
}

#[test]
fn move_back_resets_nothing_while_the_first_holder_has_no_rules() {
    let (mut lan, ip) = three_nodes(false);
    lan.faults[1].is_stalled = true;
    for node in [2, 3] {
        lan.move_address(ip, node);
        lan.run_for(ms(1_500));
    }
    lan.move_address(ip, 2);
    for _ in 0..100 {
        lan.run_for(ms(10));
        assert!((1..=3).all(|node| lan.fate(ip, node) != Fate::Reset));
    }
    assert_eq!(lan.cache[&ip], 2);
    assert_eq!([1, 2, 3].map(|node| lan.fate(ip, node)), [Fate::Delivered; 3]);
}

#[test]
fn move_waits_for_its_handoff_but_not_for_long() {
    let answers_after = |installed_after: u64| {
        let mut responder =
            Responder::new("n1".into(), HostTable::default(), interfaces(&[link("eth0", "", &["192.0.2.1/24"])]), 40);
        let former =
            crate::load_balancer::announce::standby::Node { name: "n2".into(), addresses: vec![[192, 0, 2, 2].into()] };
        responder.set_hosts(Hosts { nodes: [(NodeId::new("n2"), former)].into(), servers: Vec::new() });
        let moved = AddressAssignment { nodes: vec!["n1".into()], former_owner: "n2".into(), ..Default::default() };
        responder.assign(ms(0), IP, Some(&moved), Freshness::Fresh);
        (0..5_000).step_by(10).find(|now| {
            if *now == installed_after {
                responder.set_installed_handoffs(responder.handoffs().clone());
            }
            responder.poll(ms(*now));
            responder.signature(IP, ms(*now)).is_some()
        })
    };
    assert_eq!([20, 900, 4_000].map(answers_after), [Some(50), Some(900), Some(3_000)]);
}

#[test]
fn patience_outlasts_a_pause_and_delays_a_takeover_by_as_much() {
    let (mut lan, ip) = three_nodes(false);
    lan.patience = ms(4_000);
    lan.faults[1] = Faults::paused();
    lan.run_for(ms(3_900));
    lan.faults[1] = Faults::default();
    lan.run_for(ms(5_000));
    assert_eq!((lan.moves, lan.holders(ip)), (0, vec![1]));
    lan.faults[1] = Faults::paused();
    lan.run_for(ms(5_000));
    assert_ne!(lan.cache[&ip], 1);
}

#[test]
fn address_that_keeps_moving_is_reported_and_still_leaves_a_dead_holder() {
    let (mut lan, ip) = three_nodes(false);
    for node in [2, 1, 2, 1, 2] {
        lan.move_address(ip, node);
        lan.run_for(ms(1_500));
    }
    assert_eq!(lan.responder(2).unstable().damped, [ip].into());
    lan.faults[2].is_blocked = true;
    lan.run_for(ms(4_000));
    assert_eq!(lan.cache[&ip], 2);
    lan.faults[2] = Faults::paused();
    lan.run_for(ms(700));
    let holder = lan.cache[&ip];
    assert_eq!((holder != 2, &lan.responder(holder).unstable().addresses), (true, &[ip].into()));
}

#[test]
fn switch_that_answers_for_the_holder_neither_causes_nor_delays_a_move() {
    for is_ipv6 in [false, true] {
        let (mut lan, ip) = three_nodes(is_ipv6);
        lan.suppresses_arp = true;
        lan.restart(2);
        lan.run_for(ms(30_000));
        assert_eq!(lan.moves, 0);
        lan.faults[1] = Faults::paused();
        lan.run_for(ms(400));
        assert_eq!(lan.cache[&ip], 2);
        lan.run_for(ms(5_000));
        lan.faults[1] = Faults::default();
        lan.run_for(ms(5_000));
        lan.move_address(ip, 3);
        lan.run_for(ms(500));
        assert_eq!((lan.holders(ip), lan.moves), (vec![3], 2));
    }
}

#[test]
fn address_with_local_sessions_outlasts_a_pause_but_not_a_death() {
    let (mut lan, ip) = three_nodes(false);
    lan.has_local_sessions = true;
    lan.has_quorum = false;
    lan.faults[1] = Faults::paused();
    lan.run_for(ms(4_000));
    lan.faults[1] = Faults::default();
    lan.run_for(ms(10_000));
    assert_eq!((lan.holders(ip), lan.moves), (vec![1], 0));
    lan.faults[1] = Faults::paused();
    lan.run_for(ms(6_500));
    assert_eq!(lan.cache[&ip], 2);
}

#[test]
fn unfit_successor_takes_over_although_servers_handled_an_earlier_silence() {
    let mut lan = Lan::new(2, false, 1);
    let ip = lan.add_address(&[1, 2]);
    lan.faults[2].is_unfit = true;
    lan.run_for(ms(5_000));
    lan.faults[1] = Faults::paused();
    lan.run_for(ms(3_000));
    lan.faults[1] = Faults::default();
    lan.run_for(ms(5_000));
    assert_eq!(lan.holders(ip), [1]);
    lan.has_quorum = false;
    lan.faults[1] = Faults::paused();
    lan.run_for(ms(10_000));
    assert_eq!(lan.cache[&ip], 2);
}
