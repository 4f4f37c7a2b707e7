//! The detector's response to single, known faults.

use super::super::check::{CheckResult, Verdict};
use super::super::record::{Cause, MAX_BURST_SUSPICIONS};
use super::simulation::{GRACE, KEEP, Simulation, seconds};
use crate::failover_timers::leader::OWNER_SILENCE;
use crate::failover_timers::leader::RECONNECT_TIME;
use fairlead_proto::internal::v1::NodeOutage::{AgentSilent, HostUnreachable, Lost, Shutdown};
use std::time::Duration;

fn causes(cluster: &Simulation) -> Vec<Cause> {
    cluster.expiries.iter().map(|(_, expiry)| expiry.cause).collect()
}

#[track_caller]
fn assert_about(actual: Duration, expected: Duration) {
    assert!((expected.saturating_sub(seconds(0.1))..expected + seconds(2.0)).contains(&actual), "{actual:?}");
}

#[test]
fn dead_host_is_expired_within_a_second_and_lost_after_its_grace_period() {
    for count in [2, 3, 4, 50] {
        let mut cluster = Simulation::new(count, 1);
        cluster.hosts[1].is_up = false;
        assert!(cluster.run_until(1, HostUnreachable) <= seconds(0.7));
        assert!(cluster.expiries[0].1.command.witnesses.contains(&"0".to_owned()));
        assert_about(cluster.run_until(1, Lost), GRACE - seconds(1.0));
        assert_eq!((cluster.checks_started, cluster.expiries.len()), (1, 2));
    }
}

#[test]
fn hosts_that_die_at_about_the_same_time_are_expired_together() {
    let mut cluster = Simulation::new(20, 1);
    cluster.hosts[5].is_up = false;
    cluster.run(seconds(0.2));
    cluster.hosts[10].is_up = false;
    assert!(cluster.run_until(10, HostUnreachable) <= seconds(0.7));
    assert_eq!(cluster.expiries[0].0, cluster.expiries[1].0);
}

#[test]
fn a_series_of_deaths_does_not_hold_back_the_first_expiry() {
    let mut cluster = Simulation::new(50, 1);
    for index in [5, 10, 15, 20, 25, 30] {
        cluster.hosts[index].is_up = false;
        cluster.run(seconds(0.2));
    }
    assert_eq!(cluster.outage(5), Some(HostUnreachable));
}

#[test]
fn patience_lets_a_host_pause_and_delays_the_expiry_of_a_dead_one() {
    let mut cluster = Simulation::new(3, 1);
    cluster.detector.patience = seconds(5.0);
    for _ in 0..3 {
        cluster.hosts[1].is_up = false;
        cluster.run(seconds(4.5));
        cluster.hosts[1].is_up = true;
        cluster.run(seconds(12.0));
    }
    assert_eq!(causes(&cluster), []);
    cluster.hosts[1].is_up = false;
    assert_about(cluster.run_until(1, HostUnreachable), seconds(5.5));
}

#[test]
fn observer_on_a_dead_server_does_not_delay_the_verdict() {
    for count in [3, 4] {
        let mut cluster = Simulation::new(count, 1);
        (cluster.hosts[1].is_up, cluster.hosts[2].hangs) = (false, true);
        assert!(cluster.run_until(1, HostUnreachable) <= seconds(0.7));
    }
}

#[test]
fn stopped_agent_keeps_its_endpoints_for_a_bounded_time() {
    for has_endpoints in [true, false] {
        let mut cluster = Simulation::new(3, 1);
        (cluster.hosts[1].agent_runs, cluster.hosts[1].has_endpoints) = (false, has_endpoints);
        assert_about(cluster.run_until(1, AgentSilent), GRACE);
        assert_about(cluster.run_until(1, Lost), KEEP - seconds(1.0));
        assert_eq!(causes(&cluster), [Cause::AgentSilent, Cause::KeepTimeOver]);
        assert!(cluster.checks_started <= 3);
    }
}

#[test]
fn kept_endpoints_survive_one_failed_check_but_not_their_end() {
    let mut cluster = Simulation::new(3, 1);
    cluster.keep = 10 * KEEP;
    cluster.elect();
    cluster.hosts[1].agent_runs = false;
    cluster.run_until(1, AgentSilent);
    let checks = cluster.checks_started;
    cluster.hosts[1].endpoints_accept = false;
    while cluster.checks_started == checks {
        cluster.run(seconds(0.05));
    }
    cluster.hosts[1].endpoints_accept = true;
    cluster.run(seconds(10.0));
    assert_eq!(cluster.outage(1), Some(AgentSilent));
    cluster.hosts[1].endpoints_accept = false;
    assert!(cluster.run_until(1, Lost) < seconds(33.0));
}

#[test]
fn host_that_dies_after_its_agent_is_still_found_at_once() {
    let mut cluster = Simulation::new(3, 1);
    cluster.hosts[1].agent_runs = false;
    cluster.run_until(1, AgentSilent);
    cluster.run(seconds(1.0));
    cluster.hosts[1].is_up = false;
    assert!(cluster.run_until(1, Lost) < seconds(1.0));
}

#[test]
fn zero_keep_time_removes_endpoints_at_the_end_of_the_grace_period() {
    let mut cluster = Simulation::new(3, 1);
    cluster.keep = Duration::ZERO;
    cluster.elect();
    cluster.hosts[1].agent_runs = false;
    assert_about(cluster.run_until(1, Lost), GRACE);
    assert_eq!(causes(&cluster), [Cause::GracePeriodOver]);
}

#[test]
fn silent_owner_loses_its_addresses_but_not_its_endpoints() {
    let mut cluster = Simulation::new(3, 1);
    let owner = &mut cluster.hosts[1];
    (owner.facts.owns_addresses, owner.agent_runs, owner.endpoints_accept, owner.drops_probes) =
        (true, false, false, true);
    let moved = cluster.run_until(1, AgentSilent);
    assert_about(moved, OWNER_SILENCE);
    assert!(moved + cluster.run_until(1, Lost) > GRACE);
}

#[test]
fn owner_silence_starts_with_ownership_and_a_restart_is_shorter() {
    let mut cluster = Simulation::new(3, 1);
    cluster.hosts[1].agent_runs = false;
    cluster.run(seconds(12.0));
    cluster.hosts[1].facts.owns_addresses = true;
    cluster.run(seconds(9.0));
    cluster.hosts[1].agent_runs = true;
    cluster.run(GRACE);
    assert_eq!((cluster.expiries.len(), cluster.checks_started), (0, 0));
}

#[test]
fn addresses_do_not_move_if_the_servers_hear_nobody() {
    let mut cluster = Simulation::new(5, 1);
    cluster.hosts[1].facts.owns_addresses = true;
    cluster.hosts.iter_mut().for_each(|host| host.agent_runs = false);
    cluster.run(2 * GRACE + KEEP);
    assert_eq!((cluster.expiries.len(), cluster.frozen.len()), (0, 5));
}

#[test]
fn shut_down_node_is_lost_after_its_grace_period_without_a_check() {
    let mut cluster = Simulation::new(3, 1);
    let host = &mut cluster.hosts[1];
    (host.is_up, host.facts.lease.expired, host.facts.lease.outage) = (false, true, Shutdown.into());
    assert_about(cluster.run_until(1, Lost), GRACE);
    assert_eq!(cluster.checks_started, 0);
}

#[test]
fn two_of_three_hosts_freeze_expiry_until_one_returns() {
    let mut cluster = Simulation::new(3, 1);
    (cluster.hosts[1].is_up, cluster.hosts[2].is_up) = (false, false);
    cluster.run(seconds(1.0));
    for _ in 0..600 {
        assert_eq!((cluster.expiries.len(), cluster.frozen.len()), (0, 2));
        cluster.run(seconds(0.1));
    }
    cluster.hosts[2].is_up = true;
    assert!(cluster.run_until(1, HostUnreachable) < seconds(2.0));
    assert_about(cluster.run_until(1, Lost), RECONNECT_TIME - seconds(2.0));
    assert_eq!((cluster.expiries.len(), cluster.frozen.len()), (2, 0));
}

#[test]
fn guard_keeps_the_endpoints_of_dead_hosts_but_not_their_addresses() {
    for (count, has_endpoints) in [(3, true), (3, false), (20, true)] {
        let mut cluster = Simulation::new(count, 1);
        cluster.hosts[1].facts.owns_addresses = true;
        cluster.hosts[1..].iter_mut().for_each(|host| (host.is_up, host.has_endpoints) = (false, has_endpoints));
        assert!(cluster.run_until(1, AgentSilent) < seconds(2.5));
        assert_eq!(cluster.expiries[0].1.command.witnesses, ["0"]);
        // An address of a Routed pool lands on another dead host, long after the last suspicion.
        cluster.run(2 * GRACE + KEEP);
        cluster.hosts[2].facts.announces_addresses = true;
        assert!(cluster.run_until(2, AgentSilent) < seconds(2.5));
        cluster.run(GRACE);
        assert_eq!((causes(&cluster), cluster.frozen.len()), (vec![Cause::OwnerUnreachable; 2], count - 1));
        cluster.hosts[2..].iter_mut().for_each(|host| host.is_up = true);
        assert!(cluster.run_until(1, Lost) < RECONNECT_TIME + seconds(3.0));
    }
}

#[test]
fn server_that_is_cut_off_expires_nobody() {
    for (count, seed) in (1..=4).flat_map(|count| (0..8).map(move |seed| (count, seed))) {
        let mut cluster = Simulation::new(count, seed);
        (cluster.has_peers, cluster.is_cut_off, cluster.step) = (false, true, seconds(0.25));
        for host in &mut cluster.hosts {
            (host.facts.host_checks, host.has_endpoints) = (seed & 1 == 0, seed & 2 == 0);
        }
        cluster.hosts[0].facts.owns_addresses = cluster.hosts[0].facts.host_checks;
        cluster.run(seconds(if seed & 4 == 0 { 60.0 } else { 3_600.0 }));
        assert_eq!(cluster.frozen.len(), count);
        cluster.is_cut_off = false;
        cluster.run(GRACE);
        assert_eq!((cluster.expiries, cluster.frozen), (vec![], vec![]), "{count} nodes, seed {seed}");
    }
}

#[test]
fn dead_host_of_a_small_cluster_leaves_as_far_as_the_evidence_goes() {
    for (count, has_peers, shares_host, expected) in [
        (1, true, false, Some(Lost)),
        (1, false, false, None),
        (2, false, false, Some(Lost)),
        (2, false, true, Some(HostUnreachable)),
    ] {
        for has_endpoints in [true, false] {
            let mut cluster = Simulation::new(count, 1);
            (cluster.has_peers, cluster.hosts[count - 1].facts.shares_host) = (has_peers, shares_host);
            cluster.elect();
            (cluster.hosts[0].is_up, cluster.hosts[0].has_endpoints) = (false, has_endpoints);
            cluster.run(GRACE + seconds(6.0));
            assert_eq!(cluster.outage(0), expected);
            cluster.run(2 * KEEP);
            assert_eq!(cluster.outage(0), expected);
        }
    }
}

#[test]
fn only_host_shows_that_the_network_works_by_accepting_connections() {
    let mut cluster = Simulation::new(1, 1);
    (cluster.has_peers, cluster.hosts[0].agent_runs) = (false, false);
    assert!(cluster.run_until(0, AgentSilent) < GRACE + RECONNECT_TIME + seconds(6.0));
    cluster.run_until(0, Lost);
    assert_eq!(causes(&cluster), [Cause::AgentSilent, Cause::KeepTimeOver]);
}

#[test]
fn inconclusive_checks_keep_the_endpoints() {
    let mut cluster = Simulation::new(4, 1);
    cluster.hosts.iter_mut().for_each(|host| (host.hangs, host.has_endpoints) = (true, false));
    cluster.hosts[1].agent_runs = false;
    cluster.run_until(1, Lost);
    assert_eq!(causes(&cluster), [Cause::Inconclusive, Cause::KeepTimeOver]);
}

#[test]
fn deaths_that_are_far_apart_are_no_mass_failure() {
    let mut cluster = Simulation::new(3, 1);
    cluster.hosts[1].is_up = false;
    cluster.run(seconds(25.0));
    cluster.hosts[2].is_up = false;
    assert!(cluster.run_until(2, HostUnreachable) < seconds(8.0));
    assert_eq!(cluster.outage(1), Some(Lost));
}

#[test]
fn suspicion_right_after_an_election_is_checked_at_once() {
    let mut cluster = Simulation::new(3, 1);
    cluster.hosts[1].is_up = false;
    cluster.run(seconds(0.25));
    cluster.elect();
    assert!(cluster.run_until(1, HostUnreachable) <= seconds(0.45));
}

#[test]
fn new_leader_gives_every_node_a_full_grace_period() {
    for host_checks in [false, true] {
        let mut cluster = Simulation::new(5, 1);
        cluster.hosts.iter_mut().for_each(|host| host.facts.host_checks = host_checks);
        cluster.run(2 * GRACE);
        cluster.hosts[1].agent_runs = false;
        cluster.run(GRACE - seconds(5.0));
        cluster.elect();
        cluster.run(GRACE - seconds(1.0));
        assert_eq!((cluster.expiries.len(), cluster.frozen.len()), (0, 0));
        cluster.run(seconds(3.0));
        assert!(cluster.expiries.len() == 1 && cluster.outage(1).is_some());
    }
}

#[test]
fn paused_leader_ignores_the_gap_and_the_checks_that_span_it() {
    let mut cluster = Simulation::new(5, 1);
    (cluster.hosts[1].is_up, cluster.hosts[2].agent_runs) = (false, false);
    cluster.run(seconds(0.4));
    assert_eq!(cluster.checks_started, 1);
    (cluster.hosts[1].is_up, cluster.agents_suspect) = (true, false);
    cluster.pause(10 * GRACE);
    assert_eq!((cluster.expiries.len(), cluster.frozen.len()), (0, 0));
    assert_about(cluster.run_until(2, AgentSilent), GRACE - seconds(1.0));
    assert_eq!(cluster.expiries.len(), 1);
}

#[test]
fn reconnection_during_a_check_cancels_its_verdict() {
    let mut cluster = Simulation::new(3, 1);
    cluster.hosts[1].is_up = false;
    cluster.run(seconds(0.4));
    (cluster.hosts[1].is_up, cluster.hosts[1].facts.lease.stream) = (true, "new".into());
    cluster.run(seconds(3.0));
    assert_eq!((cluster.checks_started, cluster.expiries.len()), (1, 0));
}

#[test]
fn one_reporter_starts_a_bounded_number_of_checks() {
    let mut cluster = Simulation::new(100, 1);
    cluster.hosts[0].lies = true;
    cluster.run(seconds(10.0));
    let burst = MAX_BURST_SUSPICIONS as usize;
    assert!((burst..=burst + 20).contains(&cluster.checks_started), "{}", cluster.checks_started);
}

#[test]
fn window_follows_the_round_trip_time_and_invalid_suspicions_are_ignored() {
    let mut cluster = Simulation::new(5, 1);
    let detector = &mut cluster.detector;
    for (reporter, node, rtt) in [("0", "1", 0.0), ("0", "2", 0.25), ("0", "3", 1e6), ("4", "4", 0.0), ("x", "4", 0.0)]
    {
        detector.suspect(reporter, node, seconds(rtt));
    }
    detector.suspect("0", "x", Duration::ZERO);
    let windows: Vec<_> = detector.decide().checks.iter().map(|check| check.window.as_millis()).collect();
    assert_eq!(windows, [400, 750, 3_000]);
    detector.finish_check("4", CheckResult { verdict: Verdict::Unreachable, witnesses: vec![], absent: vec![] });
    assert_eq!(detector.decide().expiries, [], "no check of that node was running");
}

#[test]
fn unreachable_host_is_dead_after_five_seconds_and_the_patience() {
    for (count, patience) in [(2, 0.0), (3, 0.0), (50, 0.0), (3, 10.0)] {
        let mut cluster = Simulation::new(count, 1);
        cluster.detector.awaits_death = true;
        cluster.detector.patience = seconds(patience);
        cluster.hosts[1].is_up = false;
        cluster.run(seconds(5.0 + patience));
        assert!(cluster.hosts[1].facts.lease.may_return);
        cluster.run(seconds(0.6));
        assert_eq!(causes(&cluster), [Cause::HostUnreachable, Cause::HostDead(HostUnreachable)]);
    }
}

#[test]
fn host_that_responds_again_is_not_dead_although_its_agent_is_late() {
    let mut cluster = Simulation::new(3, 1);
    cluster.detector.awaits_death = true;
    (cluster.hosts[1].is_up, cluster.hosts[1].agent_runs) = (false, false);
    cluster.run(seconds(2.0));
    cluster.hosts[1].is_up = true;
    cluster.run(seconds(20.0));
    assert_eq!(causes(&cluster), [Cause::HostUnreachable]);
    cluster.hosts[1].is_up = false;
    cluster.run(seconds(6.0));
    assert!(!cluster.hosts[1].facts.lease.may_return);
}
