//! Checks the list of targets that `make` alone prints.

use crate::root;
use std::fs;
use std::process::Command;

/// Runs `make` alone, and returns the targets under each heading.
fn printed_groups() -> Vec<Vec<String>> {
    let mut make = Command::new("make");
    // The tests may themselves run under make, whose flags would apply here too.
    make.env_remove("MAKEFLAGS").arg("--no-print-directory").current_dir(root());
    let output = make.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    text.split("\n\n").map(targets_in).collect()
}

fn targets_in(group: &str) -> Vec<String> {
    let rows = group.lines().filter_map(|line| line.strip_prefix("  make "));
    rows.filter_map(|row| row.split(' ').next()).map(str::to_owned).collect()
}

#[test]
fn make_starts_with_five_targets_for_newcomers() {
    assert_eq!(printed_groups()[0], ["demo", "check", "test", "build", "docs"]);
}

#[test]
fn make_lists_every_documented_target_once() {
    let makefile = fs::read_to_string(root().join("Makefile")).unwrap();
    let rules = makefile.lines().filter(|line| !line.starts_with(['\t', '#']));
    let documented_rules = rules.filter(|line| line.contains(" ## "));
    let mut documented: Vec<&str> = documented_rules.filter_map(|line| line.split(':').next()).collect();
    documented.sort_unstable();

    let mut printed = printed_groups().concat();
    printed.sort_unstable();
    assert_eq!(printed, documented);
}
