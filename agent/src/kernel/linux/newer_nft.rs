//! Chooses between the two versions of `nft` in the container image.
//!
//! Since 1.1.2, `nft` stores data with a set on which earlier versions crash, even in commands for another table. The
//! image cannot know the host's version, so it starts with an old one, whose sets the host's `nft` can read. If the old
//! one crashes on the host's sets, the host has a new one, and the image's new one can do no harm.

use crate::kernel::linux::child;
use nix::sys::signal::Signal;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};

/// Where `deploy/build/image.sh` puts the new version. Other installations have only the host's `nft`.
const NEWER_NFT: &str = "/opt/newer-nft/usr/sbin/nft";
/// It needs a newer C library too, so its own loader starts it.
const LOADER: &str = "/opt/newer-nft/loader";
const LIBRARIES: &str = "/opt/newer-nft/libraries";

/// The usual reason why `nft` crashes.
pub(super) const CRASH_HINT: &str =
    "an nft before 1.1.2 crashes once a later one, for example in a container, has made a set on this host";

/// It is never reset, because the agent's own sets are then of the new kind.
static IS_IN_USE: AtomicBool = AtomicBool::new(false);

/// Returns the command to run in place of `program`, if that is `nft` and the new version is in use.
pub(super) fn replacement_for(program: &str) -> Option<Command> {
    if program != "nft" || !IS_IN_USE.load(Ordering::Relaxed) {
        return None;
    }
    let mut command = Command::new(LOADER);
    command.args(["--library-path", LIBRARIES, NEWER_NFT]);
    // To list iptables rules, it would otherwise load the old release's extensions. It works without any.
    command.env("XTABLES_LIBDIR", LIBRARIES);
    Some(command)
}

/// Returns whether a program ended with a segmentation fault.
pub(super) fn has_crashed(output: &Output) -> bool {
    output.status.signal() == Some(Signal::SIGSEGV as i32)
}

/// Switches to the new version if there is one and the old one cannot read the host's sets. Returns whether the new
/// version is in use.
pub(super) fn switch_if_needed() -> bool {
    if !Path::new(NEWER_NFT).exists() {
        return false;
    }
    // After any other crash, the host may have an old version, which our new sets would break.
    let listing = child::run("nft", &["--terse", "list", "sets"], "", child::STALL_LIMIT);
    if listing.is_ok_and(|output| has_crashed(&output)) {
        tracing::info!(program = NEWER_NFT, "this host has sets that only a newer nft can read; switching to it");
        IS_IN_USE.store(true, Ordering::Relaxed);
    }
    IS_IN_USE.load(Ordering::Relaxed)
}
