//! The host's resolver as it was before the set-up, for Fairlead's own connections and for `fairlead dns install`.

use super::resolved_conf::Level;
use super::{HostFiles, Policy, PolicyReader};
use crate::forward::Forwarder;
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

/// How systemd-resolved protects the names that it would also send to Fairlead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Protection {
    /// Whether a name server is asked over TLS.
    pub uses_tls: bool,
    /// A link on which it validates answers more strictly than it would Fairlead's.
    pub validating_link: Option<String>,
}

impl Protection {
    /// Asks systemd-resolved.
    ///
    /// # Errors
    /// Fails with the reason if it does not answer over D-Bus.
    pub async fn read() -> Result<Self, String> {
        let mut reader = PolicyReader::default();
        let links = reader.read_links().await?;
        let global_dnssec = links.first().map(|global| global.dnssec).unwrap_or_default();
        let mut default_routes = links.iter().enumerate().filter(|(index, link)| *index == 0 || link.is_default_route);
        Ok(Self {
            uses_tls: default_routes.clone().any(|(_, link)| link.tls != Level::Off),
            validating_link: default_routes
                .find(|(_, link)| link.dnssec > global_dnssec)
                .map(|(_, link)| link.name.clone()),
        })
    }
}

/// Returns the host's own search domains, without those that the set-up has added.
#[must_use]
pub fn own_search_domains(files: &HostFiles, hostname: &str) -> Vec<String> {
    let text = |domain: &Name| domain.to_ascii().trim_end_matches('.').to_owned();
    Policy::new(files, hostname, None).search.iter().map(text).collect()
}
