//! Reads what `fairlead dns install` has recorded about the name servers that a host lists. Pure.

use super::resolv_conf::Server;
use super::{DROP_IN, HostFiles, has_line, parse, recorded};
use std::net::IpAddr;

/// A comment that records [`Records::allows_other_upstreams`].
pub const OTHER_UPSTREAMS_COMMENT: &str = "# Members with other upstreams may be listed.";
/// Starts the comment that records [`Records::left_out`].
pub const LEFT_OUT_COMMENT: &str = "# Left out while their upstreams are not this host's:";
/// Starts the comment in `/etc/resolv.conf` that names the [`added_servers`].
pub const ADDED_COMMENT: &str = "# Another program has added these, and Fairlead asks them first:";

/// Returns the name servers that a program such as a VPN client has put before Fairlead's, and has not removed again.
#[must_use]
pub fn added_servers(files: &HostFiles) -> Vec<Server> {
    let current = files.resolv_conf.as_deref().filter(|_| files.is_resolv_conf_installed());
    let listed = parse(current).servers;
    let mut added = recorded(current.unwrap_or_default(), ADDED_COMMENT).unwrap_or_default();
    added.retain(|server| listed.contains(server));
    added
}

/// The comments of the installed `/etc/resolv.conf` or drop-in.
#[derive(Debug)]
pub struct Records {
    /// Whether a server may be listed although it forwards to other name servers than the host's.
    pub allows_other_upstreams: bool,
    /// The servers that would be listed if they forwarded to the host's name servers.
    pub left_out: Vec<IpAddr>,
    /// Whether a link of systemd-resolved has used DNS over TLS.
    pub uses_tls: bool,
}

impl Records {
    /// Reads the records. A host that is not set up has the defaults.
    #[must_use]
    pub fn of(files: &HostFiles) -> Self {
        let written = files.installed_copy.as_deref().or(files.resolved_config(DROP_IN));
        let left_out = recorded(written.unwrap_or_default(), LEFT_OUT_COMMENT).unwrap_or_default();
        Self {
            allows_other_upstreams: has_line(written, OTHER_UPSTREAMS_COMMENT),
            left_out: left_out.iter().map(|server| server.ip).collect(),
            uses_tls: files.records_tls(),
        }
    }
}
