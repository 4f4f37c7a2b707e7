//! Crashes at every failpoint: a process with three members dies between two steps, as by a power cut to all of them, and what it
//! acknowledged is there after it.

use crate::cluster::Cluster;
use fairlead_proto::failpoint::{self, Point};
use fairlead_server::machine::STANDING_NAMESPACES;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Where the process that dies has its data, and its members: set for it only.
const PLACE: &str = "FAIRLEAD_TEST_PLACE";
const MEMBERS: &str = "FAIRLEAD_TEST_MEMBERS";
/// Few, so that snapshots are made, sent and installed, and the log is purged, within seconds.
const SNAPSHOT_ENTRIES: u64 = 40;
/// Then the point was not come to.
const ROUNDS: u64 = 6;

/// Writes without an end, while a follower is away again and again and comes back too late for the log. Says on its output what
/// was acknowledged, and in which order.
async fn work(place: PathBuf, members: &str) {
    let list = members.split(',').map(|member| member.split_once('=').unwrap());
    let list = list.map(|(name, address)| (name.to_owned(), address.to_owned())).collect();
    let mut cluster = Cluster::at(place, list, SNAPSHOT_ENTRIES);
    let started = (0..3).map(|index| crate::cluster::Running::start(cluster.config(index)));
    cluster.members = futures::future::join_all(started).await.into_iter().map(Some).collect();
    for round in 0..ROUNDS {
        let leader = cluster.leader().await;
        let away = (leader + 1) % 3;
        for step in 0..160 {
            match step {
                2 => cluster.stop_member(away).await,
                150 => cluster.start_member(away).await,
                _ => {}
            }
            let name = format!("r{round}-{step}");
            assert_eq!(cluster.create(leader, &name).await.rejection, None);
            println!("acknowledged {name}");
            std::io::stdout().flush().unwrap();
        }
        cluster.converge().await;
    }
}

/// Lets a process die at a point, and looks at what is left.
async fn crash(test: &str, point: Point, nth: u64) {
    let mut cluster = Cluster::prepare(3, SNAPSHOT_ENTRIES);
    let members: Vec<String> = cluster.list.iter().map(|(name, address)| format!("{name}={address}")).collect();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", test, "--nocapture"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.env(PLACE, cluster.data_dir(0).parent().unwrap()).env(MEMBERS, members.join(","));
    command.envs([failpoint::setting(point, nth)]);
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.signal(), Some(6), "{point:?} {nth}: it did not die there: {said}{errors}");
    let acknowledged: Vec<&str> = said.lines().filter_map(|line| line.strip_prefix("acknowledged ")).collect();

    let started = (0..3).map(|index| crate::cluster::Running::start(cluster.config(index)));
    cluster.members = futures::future::join_all(started).await.into_iter().map(Some).collect();
    assert_eq!(cluster.create(1, "after").await.rejection, None, "{point:?} {nth}");
    for index in 0..3 {
        let names = cluster.names(index).await;
        let lost: Vec<_> = acknowledged.iter().filter(|name| !names.iter().any(|there| there == *name)).collect();
        assert!(lost.is_empty(), "{point:?} {nth}: n{} has lost {lost:?}", index + 1);
        // At most one write was under way, and one came after the crash.
        let others = STANDING_NAMESPACES.len() + 2;
        assert!(
            names.len() <= acknowledged.len() + others,
            "{point:?} {nth}: {} of {}",
            names.len(),
            acknowledged.len()
        );
    }
    cluster.converge().await;
    println!("{point:?} {nth}: {} acknowledged, all there", acknowledged.len());
}

/// Each test is two processes of one program: the one that looks, and the one that dies.
fn crashes(points: Table) {
    let test = &fairlead_testkit::current_test_name();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    match (std::env::var_os(PLACE), std::env::var(MEMBERS)) {
        (Some(place), Ok(members)) => runtime.block_on(work(place.into(), &members)),
        _ => points.iter().for_each(|(point, nth)| runtime.block_on(crash(test, *point, *nth))),
    }
    runtime.shutdown_timeout(Duration::from_secs(5));
}

/// Points, and the times they are passed before the crash.
type Table = &'static [(Point, u64)];
const WRITES: Table = &[
    (Point::VoteWritten, 1),
    (Point::VoteWritten, 3),
    (Point::BeforeWrite, 5),
    (Point::BeforeWrite, 90),
    (Point::Written, 6),
    (Point::Written, 91),
    (Point::Answered, 50),
];
const SNAPSHOTS: Table = &[
    (Point::SnapshotWritten, 1),
    (Point::SnapshotWritten, 4),
    (Point::SnapshotNamed, 1),
    (Point::SnapshotNamed, 5),
    (Point::Purged, 1),
    (Point::Purged, 3),
];
const INSTALLATIONS: Table = &[(Point::SnapshotAdopted, 1), (Point::HalfInstalled, 1), (Point::Installed, 1)];

#[test]
fn nothing_is_lost_by_a_crash_while_entries_and_votes_are_written() {
    crashes(WRITES);
}

#[test]
fn nothing_is_lost_by_a_crash_while_a_snapshot_is_made_and_the_log_purged() {
    crashes(SNAPSHOTS);
}

#[test]
fn nothing_is_lost_by_a_crash_while_a_snapshot_is_installed() {
    crashes(INSTALLATIONS);
}

#[test]
fn every_failpoint_is_tried() {
    let tried: Vec<Point> = [WRITES, SNAPSHOTS, INSTALLATIONS].concat().iter().map(|(point, _)| *point).collect();
    let missing: Vec<Point> = Point::ALL.into_iter().filter(|point| !tried.contains(point)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}
