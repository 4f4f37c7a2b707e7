//! Installs the program and its unit files where no package has, below `/usr/local` and `/etc`.
//!
//! Invariant: a file in `/etc` is replaced or removed only if it starts with [`HEADER`].

use crate::client::installation::layout::{AGENT, PACKAGED_PROGRAM, UNIT_FILES};
use crate::client::installation::record::Record;
use crate::options::read_small_file;
use crate::system::{command, files};
use anyhow::Context as _;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

/// The package's scripts and the Ansible role look for the start of this line too.
const HEADER: &str = "# Written by fairlead init or join, which may write it again.\n";
/// The running program, even if its file was replaced.
const OWN_PROGRAM: &str = "/proc/self/exe";
/// Directories in which the units run a binary where it is.
const PROGRAM_DIRECTORIES: [&str; 4] = ["/usr/bin", "/usr/local/bin", "/usr/local/sbin", "/opt/bin"];
/// Where any other binary is copied to.
const COPY: &str = "/usr/local/bin/fairlead";
/// The same, if that is a link to a place that the daemons cannot use.
const SECOND_COPY: &str = "/usr/local/libexec/fairlead";
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the path that the units will run, and fails if another build is there.
pub fn choose() -> anyhow::Result<String> {
    let own = std::env::current_exe().context("failed to find this program")?;
    let is_in_place = PROGRAM_DIRECTORIES.iter().any(|directory| own.parent() == Some(Path::new(directory)));
    let has_packaged_units = files::is_present(packaged_agent_unit());
    let path = if has_packaged_units {
        PACKAGED_PROGRAM.to_owned()
    } else if is_in_place && own.ends_with("fairlead") && is_safe(&own) {
        own.display().to_string()
    } else if !files::is_present(COPY) || is_safe(Path::new(COPY)) {
        COPY.to_owned()
    } else {
        SECOND_COPY.to_owned()
    };
    require_same_build(&path).map(|()| path)
}

/// Returns whether the daemons' users can run a file, and only root can change it.
fn is_safe(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|file| file.is_file() && file.uid() == 0 && file.mode() & 0o027 == 0o005)
}

/// Fails if the units would run another build than this one, which might not know the settings that this one writes.
pub fn require_same_build(path: &str) -> anyhow::Result<()> {
    let identity = |path: &str| Path::new(path).metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    let is_same =
        || identity(path) == identity(OWN_PROGRAM) || std::fs::read(path).ok() == std::fs::read(OWN_PROGRAM).ok();
    anyhow::ensure!(
        !files::is_present(path) || is_same(),
        "{path}, which the units run, is another build than this one; use that program, or upgrade or remove it"
    );
    Ok(())
}

/// Returns whether a package owns the program, and with it the units and users.
pub fn is_packaged() -> bool {
    let owns = |program: &str, flag: &str| command::run(program, &[flag, PACKAGED_PROGRAM], "", QUERY_TIMEOUT).is_ok();
    owns("dpkg-query", "--search") || owns("rpm", "-qf")
}

/// Returns the path that the units run. A package that was installed later has taken over.
pub fn in_use(record: &Record) -> &str {
    if is_packaged() { PACKAGED_PROGRAM } else { record.program() }
}

/// Returns the unit files that are missing or from another version, each with its text.
fn outdated_files(record: &Record) -> Vec<(String, String)> {
    if is_packaged() {
        return Vec::new();
    }
    let mut outdated = Vec::new();
    for (name, text) in UNIT_FILES {
        let (path, packaged_path) = (format!("/etc/{name}"), format!("/usr/lib/{name}"));
        // The files in /etc override those that an earlier set-up has left in the package's places.
        let is_provided = files::is_present(&packaged_path) && !owns_packaged_places(record);
        let wanted = format!("{HEADER}{}", text.replace(PACKAGED_PROGRAM, record.program()));
        let is_outdated = match read_own(&path) {
            Some(text) => text != wanted,
            None => !is_provided && !files::is_present(&path),
        };
        if is_outdated {
            outdated.push((path, wanted));
        }
    }
    outdated
}

/// Returns whether the unit files below `/usr/lib` belong to the set-up. A lone binary put them there up to 0.3.0.
///
/// The record lists only the files of that release. The install script adds those of later releases beside them.
fn owns_packaged_places(record: &Record) -> bool {
    record.created.contains(&packaged_agent_unit())
}

fn packaged_agent_unit() -> String {
    format!("/usr/lib/systemd/system/{}", AGENT.unit)
}

/// Returns the text of a file that the set-up has written.
fn read_own(path: &str) -> Option<String> {
    read_small_file(Path::new(path)).ok().filter(|text| text.starts_with(HEADER))
}

/// Returns whether [`install`] has anything to do.
pub fn is_outdated(record: &Record) -> bool {
    !files::is_present(in_use(record)) || !outdated_files(record).is_empty()
}

/// Installs the program if it is missing, and the unit files of this version.
pub fn install(record: &Record) -> anyhow::Result<()> {
    let program = in_use(record);
    if !files::is_present(program) {
        let copy = File::open(OWN_PROGRAM).and_then(|own| files::replace_with(Path::new(program), own, 0o755, None));
        copy.with_context(|| format!("failed to install {program}; put this program into /opt/bin and run it there"))?;
    }
    for (path, text) in outdated_files(record) {
        files::replace(Path::new(&path), text.as_bytes()).with_context(|| format!("failed to write {path}"))?;
    }
    Ok(())
}

/// Gives the program the SELinux label of its place. A file that was moved keeps that of a home directory, which systemd
/// may not run.
pub fn restore_label(record: &Record) {
    if !Path::new("/sys/fs/selinux/enforce").exists() {
        return;
    }
    let program = Path::new(in_use(record)).canonicalize().unwrap_or_default();
    if let Err(error) = command::change("restorecon", &[&program.to_string_lossy()]) {
        eprintln!("warning: {error:#}; SELinux may keep the units from starting");
    }
}

/// Returns the files that the set-up has installed, and that no package has taken over.
pub fn installed_files(record: &Record) -> Vec<String> {
    let local = UNIT_FILES.iter().map(|(name, _)| format!("/etc/{name}"));
    let is_ours = |path: &String| read_own(path).is_some() || files::is_present(files::temporary_path(Path::new(path)));
    let mut installed: Vec<String> = local.filter(is_ours).collect();

    let is_packaged = is_packaged();
    if owns_packaged_places(record) && !is_packaged {
        installed.extend(UNIT_FILES.iter().map(|(name, _)| format!("/usr/lib/{name}")));
    }
    let program = record.program();
    let is_taken_over = is_packaged && !program.starts_with("/usr/local/");
    if record.created.contains(program) && !is_taken_over {
        installed.push(program.to_owned());
    }
    installed
}
