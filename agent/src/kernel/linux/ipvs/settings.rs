//! Checks and sets the sysctls that IPVS needs to behave like the other modes.
//!
//! They are set at startup, in the network namespace that the agent programs. Any that cannot be set is reported.

use crate::kernel::KernelError;
use crate::kernel::linux::namespace::in_namespace;
use std::fmt;
use std::io;
use std::path::Path;

/// A sysctl below `/proc/sys/net`, its required value, and the consequence of a different value.
struct Setting {
    path: &'static str,
    value: &'static str,
    consequence: &'static str,
}

const SETTINGS: [Setting; 4] = [
    Setting { path: "ipv4/vs/conntrack", value: "1", consequence: "clients cannot be masqueraded" },
    Setting {
        path: "ipv4/vs/expire_nodest_conn",
        value: "1",
        consequence: "connections to removed endpoints hang instead of being closed",
    },
    Setting {
        path: "ipv4/vs/expire_quiescent_template",
        value: "1",
        consequence: "clients with session affinity stay on an endpoint that accepts no new connections",
    },
    Setting {
        path: "ipv4/vs/conn_reuse_mode",
        value: "1",
        consequence: "a connection from a reused client port goes to the previous endpoint",
    },
];

/// The current and required value of a sysctl.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SysctlStatus {
    /// The name that `sysctl` uses.
    pub name: String,
    /// The current value; `None` if the kernel does not have this sysctl.
    pub found: Option<String>,
    /// The required value.
    pub wanted: &'static str,
    /// The consequence of a different value.
    pub why: &'static str,
}

impl SysctlStatus {
    /// Returns whether the sysctl has the required value.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.found.as_deref() == Some(self.wanted)
    }
}

impl fmt::Display for SysctlStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, found, wanted, why } = self;
        match found {
            Some(found) if found == wanted => write!(f, "{name} = {found}"),
            Some(found) => write!(f, "{name} = {found}, not {wanted}: {why} (sysctl -w {name}={wanted})"),
            None => write!(f, "{name} does not exist: {why}"),
        }
    }
}

/// Reads the sysctls that IPVS needs, on the host or in a network namespace. Changes nothing.
///
/// # Errors
/// Returns [`KernelError::Namespace`] if the namespace cannot be entered.
pub fn preflight(namespace: Option<&Path>) -> Result<Vec<SysctlStatus>, KernelError> {
    in_namespace(namespace, || SETTINGS.iter().map(|setting| read_status(setting, &kernel_release())).collect())
}

/// Returns the sysctls that do not have the required value.
pub(super) fn mismatches(namespace: Option<&Path>) -> Result<Vec<SysctlStatus>, KernelError> {
    let statuses = || SETTINGS.iter().map(|setting| read_status(setting, &kernel_release()));
    in_namespace(namespace, || statuses().filter(|status| !status.is_good()).collect())
}

/// Sets the sysctls, and returns those that still do not have the required value.
pub(super) fn apply(namespace: Option<&Path>) -> Result<Vec<SysctlStatus>, KernelError> {
    in_namespace(namespace, || {
        let release = kernel_release();
        for setting in &SETTINGS {
            if read_status(setting, &release).found.is_some_and(|found| found != required_value(setting, &release)) {
                // A failure shows up when the value is read back below.
                let _ = std::fs::write(sysctl_path(setting), required_value(setting, &release));
            }
        }
        let statuses = SETTINGS.iter().map(|setting| read_status(setting, &release));
        statuses.filter(|status| !status.is_good()).collect()
    })
}

fn read_status(setting: &Setting, release: &str) -> SysctlStatus {
    let contents: io::Result<String> = std::fs::read_to_string(sysctl_path(setting));
    SysctlStatus {
        name: format!("net.{}", setting.path.replace('/', ".")),
        found: contents.ok().map(|text| text.trim().to_owned()),
        wanted: required_value(setting, release),
        why: setting.consequence,
    }
}

fn sysctl_path(setting: &Setting) -> std::path::PathBuf {
    Path::new("/proc/sys/net").join(setting.path)
}

/// Returns the required value. Before Linux 5.9, `conn_reuse_mode=1` with conntrack delays a connection from a reused
/// port by one second.
fn required_value(setting: &Setting, release: &str) -> &'static str {
    if setting.path.ends_with("conn_reuse_mode") && is_before(release, (5, 9)) { "0" } else { setting.value }
}

fn kernel_release() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default()
}

fn is_before(release: &str, version: (u32, u32)) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
    matches!((numbers.next(), numbers.next()), (Some(major), Some(minor)) if (major, minor) < version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_message_names_problem_and_fix() {
        let status = |found: Option<&str>| SysctlStatus {
            name: "net.ipv4.vs.conntrack".into(),
            found: found.map(str::to_owned),
            wanted: "1",
            why: "w",
        };
        assert_eq!(status(Some("1")).to_string(), "net.ipv4.vs.conntrack = 1");
        assert!(status(Some("0")).to_string().contains("sysctl -w net.ipv4.vs.conntrack=1"));
        assert!(status(None).to_string().contains("does not exist") && !status(None).is_good());
    }

    #[test]
    fn compares_kernel_releases_numerically() {
        for (release, old) in
            [("5.4.0-42", true), ("5.9.1", false), ("6.1.176", false), ("5.10.0", false), ("x", false)]
        {
            assert_eq!(is_before(release, (5, 9)), old, "{release}");
        }
    }
}
