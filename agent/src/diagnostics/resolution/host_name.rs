//! Finds out whether the set-up has changed the full name that programs derive for this host.
//!
//! A hostname with a dot is its own full name. For any other, `hostname -f` and Ansible ask the resolver, and Puppet's
//! facter falls back to the domain in `/etc/resolv.conf` if that gives no more than the hostname.

use super::host_resolver::addresses_of;
use fairlead_proto::v1::RenamedHost;
use fairlead_server_dns::host_resolvers::HostFiles;
use fairlead_server_dns::internal::{domain_in, own_domain};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;

/// Where the packages of the distributions and of Puppet put facter.
const FACTER_PATHS: [&str; 3] = ["/usr/bin/facter", "/usr/local/bin/facter", "/opt/puppetlabs/bin/facter"];

/// What the host calls itself.
struct Identity {
    hostname: String,
    /// The first name on the line of `/etc/hosts` that has the hostname.
    listed_as: Option<String>,
}

impl Identity {
    fn read() -> Self {
        Self::new(&read_hostname(), &read_hosts())
    }

    fn new(hostname: &str, hosts: &str) -> Self {
        let has_hostname = |names: &Vec<&str>| names.iter().any(|name| name.eq_ignore_ascii_case(hostname));
        let line = hosts.lines().map(names_on).find(has_hostname);
        let listed_as = line.and_then(|names| names.first().map(|first| (*first).to_owned()));
        Self { hostname: hostname.to_owned(), listed_as }
    }

    fn has_full_name(&self) -> bool {
        let prefix = format!("{}.", self.hostname);
        self.hostname.contains('.') || self.listed_as.as_ref().is_some_and(|name| name.starts_with(&prefix))
    }
}

fn read_hostname() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

fn read_hosts() -> String {
    String::from_utf8_lossy(&std::fs::read("/etc/hosts").unwrap_or_default()).into_owned()
}

/// Returns the names on a line of `/etc/hosts`.
fn names_on(line: &str) -> Vec<&str> {
    line.split('#').next().unwrap_or_default().split_whitespace().skip(1).collect()
}

/// Returns the names without a dot that `/etc/hosts` has, apart from this host's own.
pub(super) fn other_short_names() -> BTreeSet<String> {
    let hostname = read_hostname().to_ascii_lowercase();
    let own = hostname.split('.').next().unwrap_or_default();
    let hosts = read_hosts().to_ascii_lowercase();
    hosts.lines().flat_map(names_on).filter(|name| !name.contains('.') && *name != own).map(str::to_owned).collect()
}

/// Returns whether neither the hostname nor `/etc/hosts` says which domain this host is in.
#[must_use]
pub fn takes_domain_from_resolv_conf() -> bool {
    !Identity::read().has_full_name()
}

/// Returns the change, if programs now put the host into the search domain `service_domain`.
pub(super) fn find_change(files: &HostFiles, service_domain: &str, deadline: Instant) -> Option<RenamedHost> {
    let identity = Identity::read();
    if identity.has_full_name() {
        return None;
    }
    let name = format!("{}.{service_domain}", identity.hostname);
    let own_domain = own_domain(files).unwrap_or_default();

    let service = if identity.listed_as.is_none() { addresses_of(&format!("{name}."), deadline) } else { Vec::new() };
    if !service.is_empty() && addresses_of(&identity.hostname, deadline) == service {
        return Some(RenamedHost { name, own_domain, is_service: true });
    }

    let is_first = domain_in(files.resolv_conf.as_deref()?).as_deref() == Some(service_domain);
    // No line of the file can say that there is no domain. That is worth a warning only where a program asks.
    let matters = !own_domain.is_empty() || FACTER_PATHS.iter().any(|path| Path::new(path).exists());
    (is_first && matters).then_some(RenamedHost { name, own_domain, is_service: false })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_full_name_comes_from_the_hostname_or_the_hosts_file() {
        for (hostname, hosts, is_listed, has_full_name) in [
            ("web1.corp.example", "", false, true),
            ("web1", "127.0.1.1 web1.corp.example web1\n", true, true),
            ("web1", "127.0.0.1 localhost.localdomain WEB1\n", true, false),
            ("web1", "127.0.1.1 web1 web1.corp.example\n", true, false),
            ("web1", "\n127.0.1.1\n# 127.0.1.1 web1.corp.example web1\n", false, false),
        ] {
            let identity = Identity::new(hostname, hosts);
            assert_eq!((identity.listed_as.is_some(), identity.has_full_name()), (is_listed, has_full_name), "{hosts}");
        }
    }
}
