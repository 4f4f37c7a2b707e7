//! Records the commit that the program is built from. `FAIRLEAD_COMMIT` overrides it, and is the only source outside a
//! Git checkout.

use std::path::Path;
use std::process::Command;

/// The commit of a build for tests. With the real one, every commit would compile the program and its tests again.
const DEVELOPMENT_COMMIT: &str = "development";

fn main() {
    println!("cargo::rerun-if-env-changed=FAIRLEAD_COMMIT");
    let commit = std::env::var("FAIRLEAD_COMMIT").ok().or_else(checked_out_commit).unwrap_or_default();
    println!("cargo::rustc-env=FAIRLEAD_COMMIT={}", commit.lines().next().unwrap_or_default());
}

fn checked_out_commit() -> Option<String> {
    // Cargo says `debug` for every profile that inherits from `dev`.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        return Some(DEVELOPMENT_COMMIT.to_owned());
    }
    // Unpacked sources may lie within an unrelated repository.
    if !Path::new("../.git").exists() {
        return None;
    }
    // HEAD changes with a checkout, and its log with a commit.
    for file in ["HEAD", "logs/HEAD"] {
        if let Some(path) = git(&["rev-parse", "--git-path", file]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=12", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
