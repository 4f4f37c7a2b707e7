//! Resolves the names of Fairlead's own connections as the host did before the set-up.

use super::forwarder::Forwarder;
use crate::host_resolvers::HostFiles;
use hickory_proto::rr::Name;
use std::net::IpAddr;
use std::path::Path;

/// Resolves `host` without Fairlead's DNS, which may depend on the connection that is being made.
///
/// Returns no address if the C library should resolve it: on a host that is not set up, and for a name in `/etc/hosts`.
pub async fn lookup_directly(host: String) -> Vec<IpAddr> {
    // Every failure here leaves the name to the C library, whose error the caller reports.
    let Ok(name) = Name::from_ascii(&host) else { return Vec::new() };
    let checked = tokio::task::spawn_blocking(move || needs_bypass(&host)).await;
    if !checked.unwrap_or(false) {
        return Vec::new();
    }
    let forwarder = Forwarder::like_host().await;
    let cluster_domain = forwarder.cluster_domain();
    let addresses = forwarder.search(&name, cluster_domain.as_ref()).await;
    addresses.unwrap_or_default()
}

/// Returns whether the C library would ask Fairlead about `host`. Blocks.
fn needs_bypass(host: &str) -> bool {
    if !HostFiles::read(Path::new("/")).is_installed() {
        return false;
    }
    // A file that cannot be read has no names for the C library either.
    let hosts_file = std::fs::read("/etc/hosts").unwrap_or_default();
    !is_in_hosts_file(&hosts_file, host)
}

fn is_in_hosts_file(bytes: &[u8], host: &str) -> bool {
    for line in String::from_utf8_lossy(bytes).lines() {
        let without_comment = line.split('#').next().unwrap_or_default();
        // The first word is the address.
        let mut names = without_comment.split_whitespace().skip(1);
        if names.any(|name| name.eq_ignore_ascii_case(host)) {
            return true;
        }
    }
    false
}
