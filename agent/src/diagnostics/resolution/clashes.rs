//! Finds out who wins a short name that both a Service and a machine in the host's own domains have.
//!
//! The C libraries read `/etc/hosts`, and then try the search domains in order, so the Service wins unless that file has
//! the name. But with nss-resolve, systemd-resolved searches
//! the global domains and each link's at the same time, and takes the first answer. It has no setting for their order,
//! and a single look-up does not reveal the race.

use super::host_name::other_short_names;
use super::host_resolver::addresses_of;
use fairlead_proto::v1::HiddenName;
use fairlead_server_dns::host_resolvers::resolv_conf::ResolvConf;
use fairlead_server_dns::host_resolvers::resolved_conf::ResolvedConf;
use fairlead_server_dns::host_resolvers::{DROP_IN, HostFiles};
use std::net::IpAddr;
use std::time::Instant;

const NSSWITCH_CONF: &str = "/etc/nsswitch.conf";
/// Maximum number of the names in `/etc/hosts` that are compared with the Services.
const MAX_LISTED_NAMES: usize = 32;

/// The names that clash, by their winner.
#[derive(Default)]
pub(super) struct Clashes {
    pub won_by_service: Vec<HiddenName>,
    /// The host's programs get the other address, always or at times.
    pub contested: Vec<HiddenName>,
}

/// Sorts the `names`, each of which has its addresses outside the cluster, and adds those of `/etc/hosts`. `service_domain`
/// is the search domain of the Services' short names, if the host has it yet. Blocks until `deadline` at most.
pub(super) fn find_winners(
    names: Vec<(String, Vec<IpAddr>)>,
    files: &HostFiles,
    service_domain: Option<&str>,
    deadline: Instant,
) -> Clashes {
    let mut clashes = Clashes::default();
    let nsswitch = std::fs::read_to_string(NSSWITCH_CONF).unwrap_or_default();
    let racing_domains = if asks_resolved_first(&nsswitch) { link_domains(files) } else { Vec::new() };
    let find_rival = |name: &str| find_rival(name, service_domain?, deadline);
    let mut listed = other_short_names();
    listed.retain(|name| names.iter().all(|(other, _)| other != name));

    for (name, addresses) in names {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        // If there is no time left to ask, the name is more likely to race than not.
        let exists_in = |domain: &String| {
            !addresses_of(&format!("{name}.{domain}."), deadline).is_empty() || Instant::now() >= deadline
        };
        if !name.contains('.') && racing_domains.iter().any(exists_in) {
            clashes.contested.push(HiddenName { name, addresses });
        } else if let Some(rival) = find_rival(&name) {
            clashes.contested.push(rival);
        } else {
            clashes.won_by_service.push(HiddenName { name, addresses });
        }
    }
    clashes.contested.extend(listed.iter().take(MAX_LISTED_NAMES).filter_map(|name| find_rival(name)));
    clashes
}

/// Returns what `name` resolves to, if a Service in `service_domain` has that name and other addresses.
fn find_rival(name: &str, service_domain: &str, deadline: Instant) -> Option<HiddenName> {
    let service = addresses_of(&format!("{name}.{service_domain}."), deadline);
    let addresses = if service.is_empty() { Vec::new() } else { addresses_of(name, deadline) };
    let is_rival = !addresses.is_empty() && !addresses.iter().any(|address| service.contains(address));
    is_rival.then(|| HiddenName { name: name.to_owned(), addresses })
}

/// Returns whether the `hosts` line of nsswitch.conf has `resolve` before `dns`.
fn asks_resolved_first(nsswitch: &str) -> bool {
    let mut settings = nsswitch.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    let sources = settings.find_map(|line| line.strip_prefix("hosts:")).unwrap_or_default();
    sources.split_whitespace().find(|source| matches!(*source, "resolve" | "dns")) == Some("resolve")
}

/// Returns the search domains that systemd-resolved has from its links, such as those of DHCP and VPNs.
fn link_domains(files: &HostFiles) -> Vec<String> {
    let mut global = files.original_resolved_conf().domains;
    global.extend(ResolvedConf::parse(files.resolved_config(DROP_IN)).domains);
    let all = ResolvConf::parse(files.resolved_uplinks.as_deref().unwrap_or_default()).search.unwrap_or_default();
    all.into_iter().filter(|domain| domain != "." && !global.contains(domain)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_of_resolve_and_dns_counts() {
        for (nsswitch, expected) in [
            ("passwd: files\nhosts:\tfiles myhostname resolve [!UNAVAIL=return] dns\n", true),
            ("hosts: files dns resolve\n", false),
            ("# hosts: resolve\nhosts: files # resolve\n", false),
            ("", false),
        ] {
            assert_eq!(asks_resolved_first(nsswitch), expected, "{nsswitch}");
        }
    }

    #[test]
    fn global_domains_do_not_race() {
        let files = HostFiles {
            resolved_configs: vec![(DROP_IN.into(), "[Resolve]\nDomains=svc.test global.test\n".into())],
            resolved_uplinks: Some("search svc.test global.test link.test\n".into()),
            ..HostFiles::default()
        };
        assert_eq!(link_domains(&files), ["link.test"]);
    }
}
