//! Finds out who wins a short name that both a Service and a machine in the host's own domains have.
//!
//! The C libraries try the search domains in order, so the Service wins. But with nss-resolve, systemd-resolved searches
//! the global domains and each link's at the same time, and takes the first answer. It has no setting for their order,
//! and a single look-up does not reveal the race.

use super::host_resolver::addresses_of;
use fairlead_proto::v1::HiddenName;
use fairlead_server_dns::host_resolvers::resolv_conf::ResolvConf;
use fairlead_server_dns::host_resolvers::resolved_conf::ResolvedConf;
use fairlead_server_dns::host_resolvers::{DROP_IN, HostFiles};
use std::net::IpAddr;
use std::time::Instant;

const NSSWITCH_CONF: &str = "/etc/nsswitch.conf";

/// The names that clash, by their winner.
#[derive(Default)]
pub(super) struct Clashes {
    pub won_by_service: Vec<HiddenName>,
    /// The host's programs get the other address, always or at times.
    pub contested: Vec<HiddenName>,
}

/// Sorts the `names`, each of which has its addresses outside the cluster. `is_set_up` says whether the host's resolver
/// already asks Fairlead. Blocks until `deadline` at most.
pub(super) fn find_winners(
    names: Vec<(String, Vec<IpAddr>)>,
    files: &HostFiles,
    is_set_up: bool,
    deadline: Instant,
) -> Clashes {
    let mut clashes = Clashes::default();
    if names.is_empty() {
        return clashes;
    }
    let nsswitch = std::fs::read_to_string(NSSWITCH_CONF).unwrap_or_default();
    let racing_domains = if asks_resolved_first(&nsswitch) { link_domains(files) } else { Vec::new() };
    for (name, addresses) in names {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        // If there is no time left to ask, the name is more likely to race than not.
        let exists_in = |domain: &String| {
            !addresses_of(&format!("{name}.{domain}."), deadline).is_empty() || Instant::now() >= deadline
        };
        let is_racing = !name.contains('.') && racing_domains.iter().any(exists_in);
        let has_lost = || is_set_up && addresses_of(&name, deadline).iter().any(|found| addresses.contains(found));
        let list = if is_racing || has_lost() { &mut clashes.contested } else { &mut clashes.won_by_service };
        list.push(HiddenName { name, addresses });
    }
    clashes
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
