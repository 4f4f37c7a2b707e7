//! Removes what an installation has put on this host, once its daemons have stopped.

use super::program;
use crate::client::installation::companion::Companion;
use crate::client::installation::installed::{Installed, Settings};
use crate::client::installation::layout::{
    ADMIN_LINK, AGENT, BACKUP_DIR, DAEMONS, DIRECTORIES, Daemon, EXPOSED_HEADER, RECORD, SERVER, STATE_ROOT,
    SYSTEM_DIRECTORIES,
};
use crate::client::installation::record::Record;
use crate::client::installation::{Steps, config_file};
use crate::client::member_cache::MemberCache;
use crate::options::read_small_file;
use crate::system::systemd::{Unit, systemctl};
use crate::system::{command, files};
use anyhow::Context as _;
use nix::unistd::{Group, User};
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

pub const FIREWALL_UNIT: &str = "fairlead-firewall.service";
/// The lock of iptables-legacy, which the package's tmpfiles.d entry gives to the agent's group.
const XTABLES_LOCK: &str = "/run/xtables.lock";

/// Returns whether a host without a record has anything that `leave` removes.
pub fn has_leftovers(installed: &Installed) -> anyhow::Result<bool> {
    let mut found = crate::host_dns::is_installed() || files::is_present(ADMIN_LINK);
    found |= installed.server.notify_file().is_file();
    for settings in installed.both() {
        let unit = Unit::read(settings.daemon.unit)?;
        found |= settings.has_data() || !settings.file.is_empty() || files::is_present(settings.daemon.token_file);
        found |= unit.is_active() || unit.is_enabled();
    }
    Ok(found)
}

/// Returns what [`run`] deletes, one thing per line.
pub fn describe(record: &Record, installed: &Installed) -> Vec<String> {
    let mut lines = Vec::new();
    if installed.server.has_data() {
        lines.push(format!("the server's data and keys in {}", installed.server.data_dir().display()));
    }
    if installed.agent.has_data() {
        lines.push(format!("the node's rules, and its state and key in {}", installed.agent.data_dir().display()));
    }
    if installed.server.notify_file().is_file() {
        lines.push(format!("the receiver of notifications in {}", installed.server.notify_file().display()));
    }
    lines.extend(exposed_workloads(&installed.agent).iter().map(|path| format!("the exposure {}", path.display())));
    lines.extend(Companion::all().iter().map(|companion| format!("the drain of {}", companion.unit())));
    let configured = installed.both().into_iter().filter(|settings| !settings.file.is_empty());
    lines.extend(configured.map(|settings| format!("the settings in {}", settings.daemon.config)));
    lines.extend(record.openings.iter().map(|opening| format!("the firewall's rule that opens {opening}")));
    let own_files = program::installed_files(record);
    if own_files.iter().any(|path| path == record.program()) {
        lines.push(format!("the program {}", record.program()));
    }
    if own_files.iter().any(|path| path != record.program()) {
        lines.push("the units and users that the set-up installed".to_owned());
    }
    lines
}

/// Removes what only a server has, from a host that stays a node. The server must have stopped.
pub fn remove_server(record: &mut Record, installed: &Installed) -> anyhow::Result<()> {
    close_ports(record, Steps { dry_run: false });
    record.openings.clear();
    delete_data(&installed.server)?;
    remove_receiver(&installed.server)?;
    [SERVER.token_file, ADMIN_LINK].into_iter().try_for_each(remove)?;
    restore_config(record, &SERVER, program::is_packaged())?;
    warn_of_backups();
    Ok(())
}

fn close_ports(record: &Record, steps: Steps) {
    for opening in &record.openings {
        if steps.begin(&format!("Closing {opening} in the firewall"))
            && let Err(error) = opening.close()
        {
            eprintln!("warning: {error:#}");
        }
    }
}

fn warn_of_backups() {
    if !files::entries(BACKUP_DIR).is_empty() {
        eprintln!("warning: the backups in {BACKUP_DIR} were kept; they contain the cluster's keys");
    }
}

/// Restores the host that `record` describes. The configuration outlasts the data that it names, and the record goes last.
pub async fn run(record: &Record, installed: &Installed, steps: Steps) -> anyhow::Result<()> {
    if installed.agent.has_data() && steps.begin("Removing the rules from the kernel") {
        let prefix = installed.agent.get("chain-prefix").unwrap_or_else(|| "KUBE".to_owned());
        fairlead_agent::cleanup(&prefix, &installed.agent.data_dir()).await.context("failed to remove the rules")?;
    }
    close_ports(record, steps);
    if steps.begin("Deleting the data, credentials and configuration") {
        installed.both().into_iter().try_for_each(delete_data)?;
        remove_receiver(&installed.server)?;
        exposed_workloads(&installed.agent).iter().try_for_each(remove)?;
        Companion::all().iter().try_for_each(Companion::remove)?;
        DAEMONS.map(|daemon| daemon.token_file).into_iter().chain([ADMIN_LINK]).try_for_each(remove)?;
        if record.owns_backups {
            files::entries(BACKUP_DIR).iter().try_for_each(remove)?;
        }
        MemberCache::clear();
    }
    // A package that was installed since has taken over the program, the units and the users.
    let (own_files, is_packaged) = (program::installed_files(record), program::is_packaged());
    if !steps.dry_run {
        DAEMONS.iter().try_for_each(|daemon| restore_config(record, daemon, is_packaged))?;
    }
    let has_program = own_files.iter().any(|path| path == record.program());
    let installed = match own_files.len() {
        1 if has_program => "program",
        _ if has_program => "units, users and program",
        _ => "units and users",
    };
    if !own_files.is_empty() && steps.begin(&format!("Removing the {installed} that the set-up installed")) {
        record.created_users.iter().filter(|_| !is_packaged).try_for_each(|user| remove_user(user))?;
        own_files.iter().try_for_each(remove)?;
    }
    if !steps.dry_run {
        systemctl(&["daemon-reload"])?;
        remove_directories(record, is_packaged)?;
    }
    Ok(())
}

fn remove(path: impl AsRef<Path>) -> anyhow::Result<()> {
    let path = path.as_ref();
    if let Some(mount) = files::find_mount(path) {
        anyhow::bail!("{mount} is a mount point, whose files were kept; unmount it, and run `fairlead leave` again");
    }
    let result = files::remove_if_present(&files::temporary_path(path)).and_then(|()| files::remove_if_present(path));
    result.with_context(|| format!("failed to remove {}", path.display()))
}

/// Deletes the webhook's URL. The setting may name a directory or a device by mistake, and those stay.
fn remove_receiver(server: &Settings) -> anyhow::Result<()> {
    let path = server.notify_file();
    if path.is_file() { remove(path) } else { Ok(()) }
}

/// Empties the default directory. Any other may be shared with other programs, and loses only what holds keys.
fn delete_data(settings: &Settings) -> anyhow::Result<()> {
    let directory = settings.data_dir();
    if directory == Path::new(settings.daemon.data_dir) {
        let backups = settings.path("backup-dir");
        let has_no_backups = |entry: &&PathBuf| backups.as_ref().is_none_or(|backups| !backups.starts_with(entry));
        return files::entries(&directory).iter().filter(has_no_backups).try_for_each(remove);
    }
    settings.daemon.secrets.iter().try_for_each(|name| remove(directory.join(name)))?;
    if settings.has_data() {
        eprintln!("warning: {} is not the default directory, so its other files were kept", directory.display());
    }
    Ok(())
}

fn exposed_workloads(agent: &Settings) -> Vec<PathBuf> {
    let is_exposed =
        |path: &PathBuf| path.is_file() && read_small_file(path).is_ok_and(|text| text.starts_with(EXPOSED_HEADER));
    files::entries(agent.workloads_dir()).into_iter().filter(is_exposed).collect()
}

/// Puts the original file back. One that has settings of the administrator's is saved first.
fn restore_config(record: &Record, daemon: &Daemon, is_packaged: bool) -> anyhow::Result<()> {
    let path = Path::new(daemon.config);
    remove(files::temporary_path(path))?;
    let Ok(text) = read_small_file(path) else { return Ok(()) };
    let original = record.originals.get(daemon.config).map_or(daemon.default_config, String::as_str);
    let plans = record.plan.iter().chain(&record.replaced);
    let written = plans.flat_map(|plan| [plan.server_settings(), plan.agent_settings()]);
    let mut known = written.map(|settings| config_file::render(daemon, &settings)).chain([original.to_owned()]);
    if !known.any(|known| config_file::is_same(&known, &text)) {
        let saved = path.with_added_extension("saved");
        files::replace_with(&saved, text.as_bytes(), 0o600, None)
            .with_context(|| format!("failed to save {}", daemon.config))?;
        println!("  saved your settings as {}", saved.display());
    }
    if record.created.contains(daemon.config) && !is_packaged {
        return remove(path);
    }
    if text == original {
        return Ok(());
    }
    files::replace(path, original.as_bytes()).with_context(|| format!("failed to restore {}", daemon.config))
}

fn remove_user(name: &str) -> anyhow::Result<()> {
    if let Some(user) = User::from_name(name)? {
        // The ID may be given to another program later.
        let kept = files::entries(BACKUP_DIR).into_iter().chain(DIRECTORIES.map(Into::into));
        for path in
            kept.filter(|path| path.symlink_metadata().is_ok_and(|metadata| metadata.uid() == user.uid.as_raw()))
        {
            lchown(&path, Some(0), Some(0))?;
        }
        if name == AGENT.user && lchown(XTABLES_LOCK, Some(0), Some(0)).is_ok() {
            std::fs::set_permissions(XTABLES_LOCK, Permissions::from_mode(0o600))?;
        }
        command::change("userdel", &[name])?;
    }
    if Group::from_name(name)?.is_some() {
        command::change("groupdel", &[name])?;
    }
    Ok(())
}

/// Removes the record, and the directories that the set-up created unless they hold the administrator's files.
fn remove_directories(record: &Record, is_packaged: bool) -> anyhow::Result<()> {
    warn_of_backups();
    // systemd creates the daemons' directories, and the package the others.
    let is_ours =
        |path: &&str| record.created.contains(*path) && (!is_packaged || path.starts_with(&format!("{STATE_ROOT}/")));
    for directory in DIRECTORIES.into_iter().filter(is_ours) {
        let _ = std::fs::remove_dir(directory);
    }
    for directory in SYSTEM_DIRECTORIES.into_iter().filter(|directory| record.created.contains(*directory)) {
        let _ = std::fs::remove_dir(directory);
    }
    remove(RECORD)?;
    if is_ours(&STATE_ROOT) {
        let _ = std::fs::remove_dir(STATE_ROOT);
    }
    Ok(())
}
