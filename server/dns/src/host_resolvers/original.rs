//! What `fairlead dns install` must know about the host's resolver as it was before the set-up.

use super::resolved_conf::Level;
use super::{HostFiles, Policy, PolicyReader};
use hickory_proto::rr::Name;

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
