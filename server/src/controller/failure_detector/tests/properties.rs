//! Properties of the detector under random faults.

use super::simulation::{GRACE, Simulation, seconds};
use fairlead_proto::internal::v1::NodeOutage;
use proptest::prelude::*;

/// Runs for about `duration` seconds, with elections and with pauses of up to twice the grace period.
fn run_with_unstable_leader(cluster: &mut Simulation, duration: u64) {
    for _ in 0..duration {
        cluster.run(seconds(1.0));
        match cluster.random(30) {
            0 => cluster.elect(),
            1 => {
                let pause = std::time::Duration::from_millis(cluster.random(60_000));
                cluster.pause(pause);
            }
            _ => {}
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn healthy_nodes_never_expire(count in 3..9_usize, seed: u64, delay in 0.0..3.0_f64, endpoints: bool) {
        let mut cluster = Simulation::new(count, seed);
        (cluster.loss, cluster.max_delay, cluster.hosts[0].lies) = (4, seconds(delay), true);
        cluster.hosts.iter_mut().for_each(|host| host.has_endpoints = endpoints);
        cluster.hosts[1].facts.owns_addresses = true;
        run_with_unstable_leader(&mut cluster, 60);
        prop_assert!(cluster.checks_started > 0);
        prop_assert_eq!((cluster.expiries, cluster.frozen), (vec![], vec![]));
    }

    #[test]
    fn stopped_agent_is_never_taken_for_a_dead_host(count in 4..9_usize, seed: u64, delay in 0.0..0.4_f64, owner: bool) {
        let mut cluster = Simulation::new(count, seed);
        (cluster.loss, cluster.max_delay, cluster.hosts[0].lies) = (4, seconds(delay), true);
        (cluster.hosts[1].agent_runs, cluster.hosts[1].facts.owns_addresses) = (false, owner);
        run_with_unstable_leader(&mut cluster, 40);
        cluster.run_until(1, NodeOutage::AgentSilent);
        cluster.run(seconds(10.0));
        prop_assert_eq!(cluster.expiries.len(), 1);
    }

    #[test]
    fn every_dead_host_of_a_minority_is_found(count in 3..40_usize, seed: u64, delay in 0.0..0.3_f64, suspect: bool) {
        let mut cluster = Simulation::new(count, seed);
        (cluster.loss, cluster.max_delay, cluster.agents_suspect) = (4, seconds(delay), suspect);
        let dead: Vec<usize> = (0..count / 2).map(|_| cluster.random(count as u64) as usize).collect();
        dead.iter().for_each(|index| cluster.hosts[*index].is_up = false);
        cluster.run(seconds(10.0));
        for index in &dead {
            prop_assert_eq!(cluster.outage(*index), suspect.then_some(NodeOutage::HostUnreachable));
        }
        cluster.run(GRACE + seconds(10.0));
        for index in 0..count {
            prop_assert_eq!(cluster.outage(index), dead.contains(&index).then_some(NodeOutage::Lost));
        }
    }

    #[test]
    fn failure_of_a_majority_loses_no_node(count in 3..30_usize, seed: u64, spread in 0.0..6.0_f64) {
        let mut cluster = Simulation::new(count, seed);
        let dead = count * 3 / 5 + 1;
        for index in 0..dead {
            cluster.hosts[index].is_up = false;
            cluster.run(seconds(spread / dead as f64 / 2.0));
        }
        cluster.run(2 * GRACE);
        prop_assert_eq!(cluster.frozen.len(), dead);
        prop_assert!(cluster.expiries.len() * 100 <= count * 55);
        prop_assert!(cluster.expiries.iter().all(|(_, expiry)| expiry.command.outage() == NodeOutage::HostUnreachable));
    }

    #[test]
    fn nodes_without_host_checks_follow_their_leases(count in 1..9_usize, seed: u64) {
        let mut cluster = Simulation::new(count, seed);
        cluster.hosts.iter_mut().for_each(|host| host.facts.host_checks = false);
        let (started, dead) = (cluster.now, cluster.random(count as u64 + 1) as usize);
        cluster.hosts[..dead].iter_mut().for_each(|host| host.is_up = false);
        cluster.run(2 * GRACE);
        let is_frozen = count >= 3 && dead * 100 > count * 55;
        prop_assert_eq!((cluster.frozen.len(), cluster.expiries.len()), if is_frozen { (dead, 0) } else { (0, dead) });
        for (at, expiry) in &cluster.expiries {
            prop_assert_eq!(*at - started, GRACE + seconds(0.05));
            prop_assert!(expiry.command.outage == 0 && expiry.command.witnesses.is_empty());
        }
        prop_assert_eq!(cluster.checks_started, 0);
    }
}
