//! The summary on a screen of 80 columns and 24 rows.

use super::summary::{Screen, render};
use crate::client::overview::tests::{Cluster, Copy};
use crate::client::overview::{Level, Overview, Problem, judge_without_quorum};
use crate::console::styled;
use fairlead_proto::v1::InactiveState;
use fairlead_server::machine::derive::HOST_UNREACHABLE;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

fn show(overview: &Overview) -> String {
    styled::render(&render(overview, Screen { columns: 80, rows: Some(24) }), false)
}

fn large_cluster() -> Cluster {
    let mut cluster = Cluster::new(200);
    for number in 0..300 {
        cluster.set_service(&format!("app{number}"), &[(1, Copy::Ready), (2, Copy::Ready)], f64::from(number));
    }
    cluster
}

#[test]
fn healthy() {
    insta::assert_snapshot!(show(&Cluster::new(3).judge()));
}

#[test]
fn degraded() {
    let mut cluster = Cluster::new(3);
    cluster.set_service("shop", &[(1, Copy::Ready)], 120.0);
    cluster.add_inactive("shop", 2, InactiveState::Failed);
    cluster.drain(3, 2 * 86_400);
    insta::assert_snapshot!(show(&cluster.judge()));
}

#[test]
fn large() {
    let mut cluster = large_cluster();
    cluster.silence(117, HOST_UNREACHABLE, 900);
    cluster.set_service("app7", &[(1, Copy::Unready), (2, Copy::Unready)], 0.0);
    insta::assert_snapshot!(show(&cluster.judge()));
}

#[test]
fn without_quorum() {
    let mut cluster = Cluster::new(4);
    cluster.0.totals.clear();
    cluster.status().members[1..].iter_mut().for_each(|member| member.error = "no response within 1 s".into());
    insta::assert_snapshot!(show(&judge_without_quorum(&cluster.0)));
}

#[test]
fn showing_everything_cuts_no_name() {
    let (mut overview, name) = (large_cluster().judge(), "n".repeat(100));
    overview.services[299].name.clone_from(&name);
    overview.add(Problem::new("key", Level::Wrong, format!("{name} is down"), format!("fairlead why {name}")));
    let text = styled::render(&render(&overview, Screen { columns: 80, rows: None }), false);
    assert_eq!((text.matches(&name).count(), text.matches(" healthy\n").count()), (3, 302));
}

#[test]
fn only_the_styles_drive_the_terminal() {
    let mut overview = Cluster::new(3).judge();
    overview.add(Problem::new("key", Level::Wrong, "a\u{1b}[2Jb", ""));
    let text = styled::render(&render(&overview, Screen { columns: 80, rows: None }), true);
    assert!(text.starts_with("\u{1b}[1m\u{1b}[31m1 problem\u{1b}[0m: a\\u001b[2Jb\n"), "{text:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]
    #[test]
    fn fits_the_screen(
        texts in prop::collection::vec(("[a-z \u{1b}]{1,400}", "[a-z ]{0,60}", any::<bool>()), 0..12),
        (hosts, services, name) in (0..40_usize, 0..40_usize, "[a-z]{1,120}"),
        (columns, rows) in (80..140_usize, 24..50_usize),
    ) {
        let mut overview = Cluster::new(3).judge();
        overview.services[0].name = name;
        overview.hosts = overview.hosts.iter().cycle().take(hosts).cloned().collect();
        overview.services = overview.services.iter().cycle().take(services).cloned().collect();
        for (key, (text, next, is_note)) in texts.into_iter().enumerate() {
            overview.add(Problem::new(key.to_string(), if is_note { Level::Note } else { Level::Warn }, text, next));
        }
        let lines = render(&overview, Screen { columns, rows: Some(rows) });
        prop_assert!(lines.len() < rows, "{}", styled::render(&lines, false));
        prop_assert!(lines.iter().all(|line| line.width() <= columns));
    }
}
