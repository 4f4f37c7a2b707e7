//! Carries out the steps of a plan.

use super::plan::{RESOLVED_UNIT, STANDBY_UNIT, Step};
use crate::system::command;
use crate::system::files::replace;
use crate::system::systemd::systemctl;
use anyhow::Context as _;
use fairlead_server_dns::host_resolvers::{ForwardingVpn, HostFiles, MAX_FILE_BYTES, RESOLV_CONF};
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The error for a plan that is outdated. To carry it out would undo a new DHCP lease.
#[derive(Debug)]
pub struct Outdated;

impl std::fmt::Display for Outdated {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "another program has just changed /{RESOLV_CONF}; run this command again")
    }
}

impl std::error::Error for Outdated {}

/// Runs one step on the files below `root`. The step was planned for the files `seen`.
///
/// # Errors
/// Fails with [`Outdated`] if the step would overwrite or remove an `/etc/resolv.conf` that has changed since.
pub fn run(root: &Path, step: &Step, seen: &HostFiles) -> anyhow::Result<()> {
    let resolv_conf = ForwardingVpn::find(root).map_or(RESOLV_CONF, |vpn| vpn.saved_file);
    let result = match step {
        Step::Write(RESOLV_CONF, bytes) if root.join(resolv_conf).exists() => {
            match overwrite(&root.join(resolv_conf), seen, bytes) {
                Ok(false) => return Err(Outdated.into()),
                result => result.map(drop),
            }
        }
        Step::Remove(RESOLV_CONF) => {
            match File::open(root.join(resolv_conf)).and_then(|file| is_as_seen(&file, seen)) {
                Ok(false) => return Err(Outdated.into()),
                _ => remove(root, resolv_conf),
            }
        }
        Step::Write(path, bytes) => replace(&root.join(path), bytes),
        Step::Remove(path) => remove(root, path),
        Step::RestartResolved => {
            // Several changes in a row would otherwise hit the start limit and leave the host without a resolver.
            let _ = systemctl(&["reset-failed", RESOLVED_UNIT]);
            return systemctl(&["restart", RESOLVED_UNIT]).map(drop);
        }
        Step::EnableStandby => return enable_standby(),
        Step::DisableStandby => return systemctl(&["disable", "--now", STANDBY_UNIT]).map(drop),
    };
    result.map_err(|error| {
        let hint = match error.kind() {
            ErrorKind::PermissionDenied => "; run this as root, and check that the file is not immutable (lsattr)",
            _ => "",
        };
        anyhow::anyhow!("failed to {step}: {error}{hint}")
    })
}

/// Makes a VPN client forward to the name servers that its saved file lists now.
pub fn reload(vpn: ForwardingVpn) -> anyhow::Result<()> {
    anyhow::ensure!(!vpn.reload_commands.is_empty(), "it has no command for that");
    let commands = vpn.reload_commands.iter().filter_map(|words| words.split_first());
    // The last command undoes the first, so it runs even after an error.
    let results: Vec<_> = commands.map(|(program, arguments)| command::change(program, arguments).map(drop)).collect();
    results.into_iter().collect()
}

fn enable_standby() -> anyhow::Result<()> {
    let result = systemctl(&["enable", "--now", STANDBY_UNIT]);
    if result.is_err() {
        // Do not leave a unit behind that restarts forever.
        let _ = systemctl(&["disable", "--now", STANDBY_UNIT]);
    }
    result.map(drop).with_context(|| {
        format!("the resolver was not changed; see `journalctl -u {STANDBY_UNIT}`, or mask the unit to do without it")
    })
}

/// Changes a file in place. This keeps its owner, mode and security label, and works if it is a bind mount. Returns
/// false, and changes nothing, if the content is no longer the one `seen`.
fn overwrite(path: &Path, seen: &HostFiles, bytes: &[u8]) -> io::Result<bool> {
    // A file that is renamed to `path` from now on is safe, because this handle keeps referring to the old one.
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    if !is_as_seen(&file, seen)? {
        return Ok(false);
    }
    // Truncating first would let a concurrent lookup see an empty file.
    file.write_all_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()?;
    Ok(true)
}

/// Returns whether the open `/etc/resolv.conf` has the content that was `seen`.
fn is_as_seen(file: &File, seen: &HostFiles) -> io::Result<bool> {
    let mut current = Vec::new();
    file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut current)?;
    let Some(expected) = &seen.resolv_conf else { return Ok(false) };
    // Of an oversized file, only the start was read.
    Ok(if current.len() > MAX_FILE_BYTES { current.starts_with(expected) } else { current == *expected })
}

/// Removes a file, and its directory if that is then empty and is not `/etc`.
fn remove(root: &Path, path: &str) -> io::Result<()> {
    fs::remove_file(root.join(path))?;
    if let Some(directory) = Path::new(path).parent().filter(|directory| *directory != Path::new("etc")) {
        let _ = fs::remove_dir(root.join(directory));
    }
    Ok(())
}
