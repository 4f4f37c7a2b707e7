//! A scheduled backup has everything up to its time, also what takes no revision.

use crate::common::{Cluster, eventually};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const CHANGES: [&str; 9] = [
    "auth bind user:bob --role viewer",
    "auth unbind user:bob",
    "token create",
    "user token create robot",
    "cert revoke user:gone",
    "cert rotate peer",
    "cert rotate client",
    "network enable",
    "create namespace shop",
];
const LISTINGS: [&str; 5] =
    ["auth list", "token list", "user token list", "cert revocations", "get namespaces -o name"];

fn run_line(cluster: &Cluster, line: &str) -> std::process::Output {
    cluster.run(&line.split(' ').collect::<Vec<_>>(), "")
}

/// Returns the first column of each listing, and the CAs. Other columns have ages.
fn contents(cluster: &Cluster) -> Vec<String> {
    let text = |line| crate::common::text(&run_line(cluster, line).stdout);
    let listings = LISTINGS.map(text).concat();
    let names = listings.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned);
    names.chain([format!("{} CAs", text("cert status").matches(" CA ").count())]).collect()
}

fn backup_after(directory: &Path, time: SystemTime) -> Option<PathBuf> {
    let paths = std::fs::read_dir(directory).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    let newest = paths.filter(|path| path.extension().is_some_and(|extension| extension == "snapshot")).max()?;
    (newest.metadata().ok()?.modified().ok()? > time).then_some(newest)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2,
        max_shrink_iters: 0,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn newest_backup_restores_to_the_same_state(changes in Just(CHANGES.to_vec()).prop_shuffle()) {
        let mut cluster = Cluster::prepare_secure(1, &["--backup-every=1s"]);
        let directory = cluster.dir.path().join("backups");
        cluster.flags.push(format!("--backup-dir={}", directory.display()));
        cluster.start_all();
        let mut newest = PathBuf::new();
        for change in changes {
            // Some orders make a change fail, which the backup must reflect too.
            run_line(&cluster, change);
            let changed_at = SystemTime::now();
            newest = eventually(&format!("a backup with the digest after `{change}`"), || {
                let backup = backup_after(&directory, changed_at)?;
                let described = cluster.ok(&["snapshot", "status", backup.to_str()?], "");
                described.contains(&cluster.status()["members"][0]["stateDigest"].as_str()?[..12]).then_some(backup)
            });
        }
        let before = contents(&cluster);
        prop_assert!(before.contains(&"user:gone".to_owned()), "{before:?}");
        cluster.restore(&newest);
        prop_assert_eq!(contents(&cluster), before);
    }
}
