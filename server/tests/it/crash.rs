//! Crash tests for every failpoint. A child process that runs three members aborts at the failpoint, like a power cut
//! to all of them, and every write that it acknowledged must survive.

use crate::cluster::Cluster;
use fairlead_proto::failpoint::{self, Point};
use fairlead_server::machine::STANDING_NAMESPACES;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Environment variable with the cluster's data directory. It is set only for the child process.
const PLACE: &str = "FAIRLEAD_TEST_PLACE";
/// Environment variable with the member list. It is set only for the child process.
const MEMBERS: &str = "FAIRLEAD_TEST_MEMBERS";
/// Small, so that snapshots are built, sent and installed, and the log is purged, within seconds.
const SNAPSHOT_ENTRIES: u64 = 40;
/// The child gives up if it has not reached the failpoint after this many rounds.
const ROUNDS: u64 = 6;

/// The child's workload: writes continuously while a follower is repeatedly stopped for long enough to need a snapshot.
/// Prints each acknowledged write to stdout, in order.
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

/// Runs a child that aborts the `nth` time it reaches `point`, then restarts the cluster and verifies its data.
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
    assert_eq!(
        output.status.signal(),
        Some(6),
        "{point:?} {nth}: the child did not abort at the failpoint: {said}{errors}"
    );
    let acknowledged: Vec<&str> = said.lines().filter_map(|line| line.strip_prefix("acknowledged ")).collect();

    let started = (0..3).map(|index| crate::cluster::Running::start(cluster.config(index)));
    cluster.members = futures::future::join_all(started).await.into_iter().map(Some).collect();
    assert_eq!(cluster.create(1, "after").await.rejection, None, "{point:?} {nth}");
    for index in 0..3 {
        let names = cluster.names(index).await;
        let lost: Vec<_> = acknowledged.iter().filter(|name| !names.iter().any(|there| there == *name)).collect();
        assert!(lost.is_empty(), "{point:?} {nth}: n{} has lost {lost:?}", index + 1);
        // Allow for one write that was in flight and one made after the crash.
        let others = STANDING_NAMESPACES.len() + 2;
        assert!(
            names.len() <= acknowledged.len() + others,
            "{point:?} {nth}: {} of {}",
            names.len(),
            acknowledged.len()
        );
    }
    cluster.converge().await;
    println!("{point:?} {nth}: all {} acknowledged writes survived", acknowledged.len());
}

/// Runs a crash test. The test binary re-executes itself, so this runs in both the verifying parent and the crashing
/// child.
fn crashes(points: Table) {
    let test = &fairlead_testkit::current_test_name();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    match (std::env::var_os(PLACE), std::env::var(MEMBERS)) {
        (Some(place), Ok(members)) => runtime.block_on(work(place.into(), &members)),
        _ => points.iter().for_each(|(point, nth)| runtime.block_on(crash(test, *point, *nth))),
    }
    runtime.shutdown_timeout(Duration::from_secs(5));
}

/// Failpoints, each with the occurrence (counted from 1) at which to crash.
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
fn survives_crash_while_writing_entries_and_votes() {
    crashes(WRITES);
}

#[test]
fn survives_crash_while_building_snapshot_and_purging_log() {
    crashes(SNAPSHOTS);
}

#[test]
fn survives_crash_while_installing_snapshot() {
    crashes(INSTALLATIONS);
}

#[test]
fn every_failpoint_is_covered() {
    let tried: Vec<Point> = [WRITES, SNAPSHOTS, INSTALLATIONS].concat().iter().map(|(point, _)| *point).collect();
    let missing: Vec<Point> = Point::ALL.into_iter().filter(|point| !tried.contains(point)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}
