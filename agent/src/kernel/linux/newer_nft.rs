//! Chooses between the two versions of `nft` in the container image.
//!
//! Since 1.1.2, `nft` attaches user data to its sets. Earlier versions crash on that data, even in commands for another
//! table. The image cannot know the host's version, so it starts with an old one, whose sets crash neither. It switches
//! to a new one only when the host has such a set already, and an old `nft` is of no use there in any case.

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

/// The usual reason why `nft` crashes, and the remedy.
pub(super) const CRASH_HINT: &str =
    "nft can crash on the sets and rules that a newer one has made, for example in a container; upgrade nftables";

/// Whether `nft` means the new version. It is never reset, because the agent's own sets are then of the new kind.
static HAS_SWITCHED: AtomicBool = AtomicBool::new(false);

/// Returns the command that starts the new version, if `program` means that.
pub(super) fn command_for(program: &str) -> Option<Command> {
    let means_newer = program == NEWER_NFT || (program == "nft" && HAS_SWITCHED.load(Ordering::Relaxed));
    if !means_newer {
        return None;
    }
    let mut command = Command::new(LOADER);
    command.args(["--library-path", LIBRARIES, NEWER_NFT]);
    // To list iptables rules, it would otherwise load the old release's extensions. It works without any.
    command.env("XTABLES_LIBDIR", LIBRARIES);
    Some(command)
}

/// Returns whether a program ended with a segmentation fault or a failed assertion.
pub(super) fn has_crashed(output: &Output) -> bool {
    let crashes = [Signal::SIGSEGV, Signal::SIGABRT];
    crashes.into_iter().any(|signal| output.status.signal() == Some(signal as i32))
}

/// Returns the program with which to repeat a command after `nft` has crashed with these `arguments`, if there is one.
pub(super) fn second_choice(arguments: &[&str]) -> Option<&'static str> {
    if !Path::new(NEWER_NFT).exists() {
        return None;
    }
    if crashes_on_sets() && !HAS_SWITCHED.swap(true, Ordering::Relaxed) {
        tracing::info!(program = NEWER_NFT, "this host has sets that only a newer nft can read; switching to it");
    }
    // If the crash had another cause, the host may have an old `nft` that still works. New sets would break it.
    let only_reads = arguments.contains(&"list");
    (only_reads || HAS_SWITCHED.load(Ordering::Relaxed)).then_some(NEWER_NFT)
}

fn crashes_on_sets() -> bool {
    let listing = child::run("nft", &["--terse", "list", "sets"], "", child::STALL_LIMIT);
    listing.is_ok_and(|output| has_crashed(&output))
}
