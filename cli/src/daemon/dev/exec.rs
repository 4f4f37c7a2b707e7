//! `fairlead dev exec`: runs a command in the network namespace of a running `fairlead dev`, where Services are reachable
//! by ClusterIP and by name.

use super::{CLUSTER_DOMAIN, dns_relay};
use crate::dev_discovery;
use anyhow::Context as _;
use clap::Args;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

const RESOLV_CONF: &str = "/etc/resolv.conf";
const NSSWITCH_CONF: &str = "/etc/nsswitch.conf";
/// The socket in here would let the host's name service cache answer instead of the cluster.
const NSCD_DIR: &str = "/var/run/nscd";
/// Any directory that always exists, and that no replaced file links to.
const SCRATCH_DIR: &str = "/dev";

/// Arguments of `fairlead dev exec`.
#[derive(Args)]
pub struct ExecArgs {
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Replaces this process with the command. Returns only if that fails.
pub fn run(args: &ExecArgs) -> anyhow::Result<()> {
    let (program, arguments) = args.command.split_first().context("no command given")?;
    anyhow::ensure!(
        nix::unistd::geteuid().is_root(),
        "entering a network namespace needs root: run this with sudo, or use `fairlead dev run`"
    );
    let instance = dev_discovery::find().context("`fairlead dev` is not running as root: start it first")?;
    let netns = instance.netns.context(
        "`fairlead dev` has no network namespace of its own: restart it without --netns host and --mode dry-run",
    )?;
    let file = std::fs::File::open(&netns).with_context(|| format!("cannot open {}", netns.display()))?;
    setns(&file, CloneFlags::CLONE_NEWNET).with_context(|| format!("cannot enter {}", netns.display()))?;
    use_cluster_dns()?;
    Err(Command::new(program).args(arguments).exec()).with_context(|| format!("cannot run {}", program.display()))
}

/// Points this thread's resolver at the cluster's DNS, in a private mount namespace. The host's files are not changed.
///
/// The replacement files live on a tmpfs that is briefly mounted over [`SCRATCH_DIR`], so nothing is left on disk.
pub(super) fn use_cluster_dns() -> anyhow::Result<()> {
    let scratch = Path::new(SCRATCH_DIR);
    let mut files = vec![(RESOLV_CONF, resolv_conf())];
    if let Ok(current) = std::fs::read_to_string(NSSWITCH_CONF) {
        files.push((NSSWITCH_CONF, nsswitch_conf(&current)));
    }
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS)
        .and_then(|()| mount(none, "/", none, MsFlags::MS_SLAVE | MsFlags::MS_REC, none))
        .and_then(|()| mount(Some("tmpfs"), scratch, Some("tmpfs"), MsFlags::empty(), none))
        .context("cannot create a private mount namespace")?;
    for (index, (target, content)) in files.into_iter().enumerate() {
        let source = scratch.join(index.to_string());
        std::fs::write(&source, content).with_context(|| format!("cannot prepare {target}"))?;
        mount(Some(&source), target, none, MsFlags::MS_BIND, none).with_context(|| format!("cannot mount {target}"))?;
    }
    if Path::new(NSCD_DIR).is_dir() {
        mount(Some("tmpfs"), NSCD_DIR, Some("tmpfs"), MsFlags::empty(), none).context("cannot hide nscd")?;
    }
    umount2(scratch, MntFlags::MNT_DETACH).with_context(|| format!("cannot unmount {}", scratch.display()))
}

/// The resolver configuration of a Kubernetes pod in the namespace `default`.
fn resolv_conf() -> String {
    format!(
        "nameserver {}\nsearch default.svc.{CLUSTER_DOMAIN} svc.{CLUSTER_DOMAIN} {CLUSTER_DOMAIN}\noptions ndots:5\n",
        dns_relay::ADDRESS.ip()
    )
}

/// Replaces the `hosts` line, because modules such as `resolve` and `mdns` bypass `resolv.conf`.
fn nsswitch_conf(current: &str) -> String {
    let others = current.lines().filter(|line| line.split(':').next().map(str::trim) != Some("hosts"));
    others.chain(["hosts: files dns", ""]).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_hosts_line_of_nsswitch_conf() {
        let current = "passwd: files systemd\n hosts : files resolve [!UNAVAIL=return] dns\nnetworks: files";
        assert_eq!(nsswitch_conf(current), "passwd: files systemd\nnetworks: files\nhosts: files dns\n");
    }
}
