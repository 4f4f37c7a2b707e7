//! Reads the files that make up the host's resolver configuration. All paths are relative to the root directory.

use super::ForwardingVpn;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::path::{Path, PathBuf};

/// The configuration of the C library's resolver.
pub const RESOLV_CONF: &str = "etc/resolv.conf";
/// The content of [`RESOLV_CONF`] before the installation.
pub const BACKUP: &str = "etc/fairlead/resolv.conf.before";
/// What the installation wrote to [`RESOLV_CONF`]. It reveals later changes by others.
pub const INSTALLED_COPY: &str = "etc/fairlead/resolv.conf.installed";
/// The installation's drop-in for systemd-resolved. It overrides the others, so its name sorts last.
pub const DROP_IN: &str = "etc/systemd/resolved.conf.d/zzz-fairlead.conf";
/// The drop-in that the Ansible role `dns_client` wrote in version 0.1.0.
pub const ROLE_DROP_IN: &str = "etc/systemd/resolved.conf.d/fairlead.conf";
/// The directory in which systemd-resolved generates resolv.conf files.
pub const RESOLVED_RUNTIME_DIR: &str = "run/systemd/resolve";
/// The number of bytes that are read of each file.
pub const MAX_FILE_BYTES: usize = 64 * 1024;

/// NetworkManager's list of the connections' name servers.
const NETWORK_MANAGER_RESOLV_CONF: &str = "run/NetworkManager/no-stub-resolv.conf";
/// The directories that systemd searches for configuration, from highest to lowest precedence.
const SYSTEMD_DIRS: [&str; 4] = ["etc/systemd", "run/systemd", "usr/local/lib/systemd", "usr/lib/systemd"];
/// The number of entries that are examined in each drop-in directory.
const MAX_DROP_INS: usize = 256;

/// The content of the host's resolver configuration files. A missing file is `None`.
#[derive(Clone, Debug, Default)]
pub struct HostFiles {
    /// [`RESOLV_CONF`], or the file that it links to.
    pub resolv_conf: Option<Vec<u8>>,
    /// The target of [`RESOLV_CONF`], if that is a symbolic link.
    pub resolv_conf_link: Option<PathBuf>,
    /// [`BACKUP`].
    pub backup: Option<Vec<u8>>,
    /// [`INSTALLED_COPY`].
    pub installed_copy: Option<Vec<u8>>,
    /// `resolved.conf` and its drop-ins with their paths, in the order in which systemd-resolved reads them.
    pub resolved_configs: Vec<(PathBuf, Vec<u8>)>,
    /// The resolv.conf in which systemd-resolved lists its own name servers.
    pub resolved_uplinks: Option<Vec<u8>>,
    /// The resolv.conf in which NetworkManager lists the connections' name servers.
    pub network_manager: Option<Vec<u8>>,
    /// The files that exist but were not read completely, each with the reason.
    pub problems: Vec<(PathBuf, String)>,
}

impl HostFiles {
    /// Reads the files below `root`. Failures are recorded in [`Self::problems`].
    #[must_use]
    pub fn read(root: &Path) -> Self {
        Self::read_with(root, RESOLV_CONF)
    }

    /// Like [`Self::read`], but while a [`ForwardingVpn`] runs, the file that it has saved counts as [`RESOLV_CONF`].
    #[must_use]
    pub fn read_behind_vpn(root: &Path) -> Self {
        Self::read_with(root, ForwardingVpn::find(root).map_or(RESOLV_CONF, |vpn| vpn.saved_file))
    }

    fn read_with(root: &Path, resolv_conf: &str) -> Self {
        let mut problems = Vec::new();
        let mut read = |path: &Path| match read_limited(&root.join(path)) {
            Ok(mut bytes) if bytes.len() > MAX_FILE_BYTES => {
                problems.push((path.to_owned(), format!("it is larger than {MAX_FILE_BYTES} bytes")));
                // A partial last line could be a different, valid address.
                bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').unwrap_or(0));
                Some(bytes)
            }
            Ok(bytes) => Some(bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                problems.push((path.to_owned(), error.to_string()));
                None
            }
        };
        let configs = resolved_config_paths(root).into_iter();
        let resolved_configs = configs.filter_map(|path| read(&path).map(|bytes| (path, bytes))).collect();
        Self {
            resolv_conf: read(Path::new(resolv_conf)),
            resolv_conf_link: link_target(&root.join(resolv_conf)),
            backup: read(Path::new(BACKUP)),
            installed_copy: read(Path::new(INSTALLED_COPY)),
            resolved_configs,
            resolved_uplinks: read(&Path::new(RESOLVED_RUNTIME_DIR).join("resolv.conf")),
            network_manager: read(Path::new(NETWORK_MANAGER_RESOLV_CONF)),
            problems,
        }
    }
}

/// Reads one byte more than [`MAX_FILE_BYTES`] at most.
pub(super) fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a FIFO would block.
    if !fs::metadata(path)?.is_file() {
        let is_masked = fs::canonicalize(path)? == Path::new("/dev/null");
        return if is_masked { Ok(Vec::new()) } else { Err(io::Error::other("it is not a regular file")) };
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the final target of a symbolic link, or the first one if the link dangles.
fn link_target(path: &Path) -> Option<PathBuf> {
    let target = fs::read_link(path).ok()?;
    Some(fs::canonicalize(path).unwrap_or(target))
}

/// Returns the main file, and then the drop-ins by name. Of several files with one name, only the first counts.
fn resolved_config_paths(root: &Path) -> Vec<PathBuf> {
    let mut main_files = SYSTEMD_DIRS.iter().map(|directory| Path::new(directory).join("resolved.conf"));
    let main_file = main_files.find(|path| root.join(path).exists());
    let mut drop_ins = BTreeMap::<OsString, PathBuf>::new();
    for directory in SYSTEMD_DIRS.map(|directory| Path::new(directory).join("resolved.conf.d")) {
        for entry in fs::read_dir(root.join(&directory)).into_iter().flatten().flatten().take(MAX_DROP_INS) {
            let name = entry.file_name();
            if name.as_encoded_bytes().ends_with(b".conf") && !name.as_encoded_bytes().starts_with(b".") {
                let path = directory.join(&name);
                drop_ins.entry(name).or_insert(path);
            }
        }
    }
    main_file.into_iter().chain(drop_ins.into_values()).collect()
}
