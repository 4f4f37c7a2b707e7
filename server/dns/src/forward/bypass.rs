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
    let name = Name::from_ascii(&host).ok();
    let needs_bypass = move || {
        HostFiles::read(Path::new("/")).is_installed()
            && !is_in_hosts_file(&std::fs::read("/etc/hosts").unwrap_or_default(), &host)
    };
    let (Some(name), Ok(true)) = (name, tokio::task::spawn_blocking(needs_bypass).await) else { return Vec::new() };
    let forwarder = Forwarder::like_host().await;
    forwarder.search(&name, forwarder.cluster_domain().as_ref()).await.unwrap_or_default()
}

fn is_in_hosts_file(bytes: &[u8], host: &str) -> bool {
    let names = |line: &'_ str| {
        line.split('#')
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .skip(1)
            .any(|name| name.eq_ignore_ascii_case(host))
    };
    String::from_utf8_lossy(bytes).lines().any(names)
}
