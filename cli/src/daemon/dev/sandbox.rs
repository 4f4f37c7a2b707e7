//! The namespaces of `fairlead dev run`, which need no root and vanish with their last process.
//!
//! The whole process moves into them, so the cluster's ports, rules and data are private to it and to its command.

use super::exec::use_cluster_dns;
use anyhow::Context as _;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getegid, geteuid};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A private file system covers this directory, and holds the cluster's data.
pub(super) const PRIVATE_DIR: &str = "/dev/shm";
/// Holds the ID of the process that [`restart`] has prepared.
const RESTARTED_VARIABLE: &str = "FAIRLEAD_DEV_RESTARTED";

const FORBIDDEN: &str = "this host does not let this user create namespaces. Use `sudo fairlead dev run` (a container \
    must be privileged), or `fairlead dev --mode dry-run`, which only renders the rules";

/// The namespaces that this process has entered. Dropping it ends the other processes in them.
pub(super) struct Sandbox {
    /// The identity of the network namespace, such as `net:[4026532000]`.
    network: PathBuf,
}

impl Sandbox {
    /// Moves this process into new namespaces. Call this before starting any thread.
    pub fn enter() -> anyhow::Result<Self> {
        let pid = std::process::id().to_string();
        if std::env::var(RESTARTED_VARIABLE).as_ref() != Ok(&pid) {
            restart(&pid)?;
        }
        create_namespaces().context(FORBIDDEN)?;
        mount(Some("tmpfs"), PRIVATE_DIR, Some("tmpfs"), MsFlags::empty(), None::<&str>)
            .with_context(|| format!("cannot mount {PRIVATE_DIR}"))?;
        make_etc_private().context("cannot make a private /etc")?;
        use_cluster_dns()?;
        Ok(Self { network: std::fs::read_link("/proc/self/ns/net")? })
    }
}

impl Drop for Sandbox {
    /// Kills what the command has left running, which would keep the namespaces alive.
    fn drop(&mut self) {
        let Ok(entries) = std::fs::read_dir("/proc") else { return };
        for entry in entries.flatten() {
            let Ok(pid) = entry.file_name().to_string_lossy().parse().map(Pid::from_raw) else { continue };
            let network = std::fs::read_link(entry.path().join("ns/net"));
            if pid != Pid::this() && network.is_ok_and(|network| network == self.network) {
                // The process may have ended meanwhile.
                let _ = kill(pid, Signal::SIGKILL);
            }
        }
    }
}

/// Starts this program again in the environment that the namespaces need. Returns only if that fails.
fn restart(pid: &str) -> anyhow::Result<()> {
    // An ordinary user's PATH often lacks the directories of nft and iptables.
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/local/sbin:/usr/sbin:/sbin");
    // A downloaded binary is not on it either, and the command may want to run it.
    let program = std::env::current_exe()?;
    if let Some(directory) = program.parent() {
        path.push(":");
        path.push(directory);
    }
    let error = Command::new(program)
        .args(std::env::args_os().skip(1))
        .env(RESTARTED_VARIABLE, pid)
        .env("PATH", path)
        // Only a process with one thread may enter a user namespace, and jemalloc starts a second before `main`.
        .env("_RJEM_MALLOC_CONF", "background_thread:false")
        // iptables-legacy cannot open the host's lock file.
        .env("XTABLES_LOCKFILE", format!("{PRIVATE_DIR}/xtables.lock"))
        .exec();
    Err(error).context("cannot restart this program")
}

fn create_namespaces() -> anyhow::Result<()> {
    let namespaces = CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS;
    match unshare(namespaces) {
        Err(Errno::EPERM) => {
            become_root_of_user_namespace()?;
            unshare(namespaces)?;
        }
        result => result?,
    }
    // No mount may propagate to the host.
    let none = None::<&str>;
    Ok(mount(none, "/", none, MsFlags::MS_SLAVE | MsFlags::MS_REC, none)?)
}

/// Only root keeps its capabilities when it runs a program such as `nft`. Outside, it is still the same user.
fn become_root_of_user_namespace() -> anyhow::Result<()> {
    let user = geteuid();
    let group = getegid();
    match unshare(CloneFlags::CLONE_NEWUSER) {
        Err(Errno::ENOSPC) => anyhow::bail!("the limit user.max_user_namespaces is reached"),
        result => result?,
    }
    std::fs::write("/proc/self/uid_map", format!("0 {user} 1"))?;
    // The kernel requires this before an ordinary user maps a group.
    std::fs::write("/proc/self/setgroups", "deny")?;
    Ok(std::fs::write("/proc/self/gid_map", format!("0 {group} 1"))?)
}

/// Covers `/etc` with a directory that has the same entries, except for an empty `resolv.conf`.
///
/// The host's file may be missing. And a mount on it would vanish when a DHCP client replaces it.
fn make_etc_private() -> anyhow::Result<()> {
    let none = None::<&str>;
    let bind =
        |source: &Path, target: &Path| mount(Some(source), target, none, MsFlags::MS_BIND | MsFlags::MS_REC, none);
    let private = Path::new(PRIVATE_DIR).join("etc");
    std::fs::create_dir(&private)?;
    std::fs::write(private.join("resolv.conf"), "")?;
    for entry in std::fs::read_dir("/etc")?.flatten().filter(|entry| entry.file_name() != "resolv.conf") {
        let source = entry.path();
        let target = private.join(entry.file_name());
        if let Ok(destination) = std::fs::read_link(&source) {
            std::os::unix::fs::symlink(destination, &target)?;
            continue;
        }
        if source.is_dir() {
            std::fs::create_dir(&target)?;
        } else {
            std::fs::write(&target, "")?;
        }
        match bind(&source, &target) {
            // Another program has just removed it.
            Err(Errno::ENOENT) => {}
            result => result.with_context(|| source.display().to_string())?,
        }
    }
    bind(&private, Path::new("/etc"))?;
    // Otherwise a command that empties the private directory would delete the host's files through these mounts.
    Ok(mount(Some("tmpfs"), PRIVATE_DIR, Some("tmpfs"), MsFlags::empty(), none)?)
}
