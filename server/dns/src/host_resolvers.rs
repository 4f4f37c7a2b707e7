//! Finds the name servers that the host used before `fairlead dns install`. They are the default upstreams.
//!
//! The host's configuration is read on every call, so DHCP and manual changes take effect wherever the files still
//! record them. Everything here is readable without privileges.

mod dhcp;
mod files;
mod links;
pub(crate) mod network_manager;
mod original;
pub(crate) mod own_domain;
mod policy;
mod reader;
pub(crate) mod records;
pub mod resolv_conf;
pub mod resolved_conf;
mod scopes;
#[cfg(test)]
mod tests;
mod vpn;

pub use dhcp::{is_from_lease, leased_servers};
pub use files::{
    BACKUP, DROP_IN, HostFiles, INSTALLED_COPY, MAX_FILE_BYTES, RESOLV_CONF, RESOLVED_RUNTIME_DIR, ROLE_DROP_IN,
};
pub use original::{Protection, own_search_domains};
pub(crate) use policy::{Policy, Transport};
pub(crate) use reader::PolicyReader;
pub use vpn::ForwardingVpn;

use crate::NODE_LOCAL_ADDRESS;
use network_manager::NetworkManagerList;
use resolv_conf::{MAX_NAME_SERVERS, ResolvConf, Server};
use resolved_conf::ResolvedConf;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

/// Starts a line at the top of the files that `fairlead dns install` writes.
pub const MARKER: &str = "# Written by `fairlead dns install`.";
/// Starts the first line of the files that the Ansible role `dns_client` wrote in version 0.1.0.
const ROLE_MARKER: &str = "# Written by Ansible (fairlead.fairlead.dns_client).";
/// Starts the comment in [`DROP_IN`] that records the name servers at the time of installation.
pub const FALLBACK_COMMENT: &str = "# Upstreams while no link and no DNS= setting has a name server:";
/// A comment in [`DROP_IN`]. With it, nothing is forwarded until systemd-resolved has said which links use TLS.
pub const TLS_COMMENT: &str = "# A link uses DNS over TLS.";
/// Starts the comment in the installed `/etc/resolv.conf` that lists the original name servers if DHCP supplied them.
pub const DHCP_COMMENT: &str = "# Fairlead follows the DHCP lease while the original lists:";
/// A comment in the installed `/etc/resolv.conf`. Without it, a missing [`BACKUP`] has been lost.
pub const NO_ORIGINAL_COMMENT: &str = "# The host had no such file.";
/// The maximum number of name servers that [`read`] returns.
pub const MAX_RESOLVERS: usize = 8;

/// Returns up to [`MAX_RESOLVERS`] of the host's original name servers, in order of preference.
///
/// The result never includes an address that leads back to Fairlead: the node-local address, the servers that
/// `fairlead dns install` listed, or the stub listener of systemd-resolved. Unreadable files count as empty.
#[must_use]
pub fn read() -> Vec<SocketAddr> {
    let root = Path::new("/");
    let files = HostFiles::read_behind_vpn(root);
    let mut servers = files.effective_servers(|| leased_servers(root));
    if files.installed_copy.is_some() && !files.is_resolv_conf_installed() && !files.uses_resolved() {
        // The program that has replaced the file may be forwarding to Fairlead. `dns refresh` finds that out, and until
        // it has adopted the new file, the saved name servers come first.
        let saved = ResolvConf::parse_effective(files.backup.as_deref().unwrap_or_default()).servers;
        servers = select_upstreams([saved, servers].concat(), &files.fairlead_addresses());
    }
    servers.iter().filter_map(socket_address).collect()
}

/// Returns the address of a name server, or `None` if this host lacks the interface that it names.
#[must_use]
pub fn socket_address(server: &Server) -> Option<SocketAddr> {
    server.socket_address(|name| nix::net::if_::if_nametoindex(name).ok())
}

impl HostFiles {
    /// Returns whether the host's resolver has been pointed at Fairlead.
    #[must_use]
    pub fn is_installed(&self) -> bool {
        self.is_resolv_conf_installed() || self.resolved_configs.iter().any(|(path, _)| is_own_drop_in(path))
    }

    /// Returns whether the original `/etc/resolv.conf` names no server. The C library then asks the local host.
    #[must_use]
    pub fn has_no_name_server(&self) -> bool {
        let is_unreadable =
            self.problems.iter().any(|(path, _)| path == Path::new(RESOLV_CONF) || path == Path::new(BACKUP));
        !self.uses_resolved()
            && !is_unreadable
            && !self.is_backup_lost()
            && self.effective_original().servers.is_empty()
    }

    /// Returns whether the host is set up, and nothing says what `/etc/resolv.conf` was before.
    #[must_use]
    pub fn is_backup_lost(&self) -> bool {
        self.is_resolv_conf_installed()
            && self.backup.is_none()
            && !has_line(self.resolv_conf.as_deref(), NO_ORIGINAL_COMMENT)
    }

    /// Returns whether the host is set up, and is known to have had a name server before.
    #[must_use]
    pub fn needs_upstream(&self) -> bool {
        self.is_installed() && (self.is_backup_lost() || self.records_tls() || !self.original_servers().is_empty())
    }

    fn records_tls(&self) -> bool {
        has_line(self.resolved_config(DROP_IN), TLS_COMMENT)
    }

    fn effective_original(&self) -> ResolvConf {
        ResolvConf::parse_effective(self.original_resolv_conf().unwrap_or_default())
    }

    /// Returns the name servers that the host would ask today without the set-up. `leased` returns those of DHCP.
    #[must_use]
    pub fn effective_servers(&self, leased: impl FnOnce() -> Vec<Server>) -> Vec<Server> {
        let excluded = self.fairlead_addresses();
        if self.uses_resolved() {
            let global = self.original_resolved_conf();
            let takes_all = global.domains.iter().any(|domain| domain == "~.") && !global.servers.is_empty();
            return if takes_all { select_upstreams(global.servers, &excluded) } else { self.original_servers() };
        }
        if self.has_no_name_server() {
            let local = Server { ip: Ipv4Addr::LOCALHOST.into(), port: resolv_conf::DNS_PORT, zone: None };
            return select_upstreams(vec![local], &excluded);
        }
        let mut listed = self.effective_original().servers;
        let is_leased = self.recorded_lease().is_some_and(|recorded| is_from_lease(&listed, &recorded));
        let mut servers = if is_leased { leased() } else { Vec::new() };
        if !servers.is_empty() {
            servers.extend(listed.iter().filter(|server| server.ip.is_ipv6()).cloned());
        }
        let mut servers = select_upstreams(servers, &excluded);
        if servers.is_empty() {
            // Whatever is in the original file but takes no effect there is left out.
            let written = parse(self.original_resolv_conf()).servers;
            listed.truncate(MAX_NAME_SERVERS);
            servers = self.original_servers();
            servers.retain(|server| listed.contains(server) || !written.contains(server));
        }
        let mut servers = select_upstreams([records::added_servers(self), servers].concat(), &excluded);
        servers.truncate(MAX_NAME_SERVERS);
        servers
    }

    /// Returns the name servers that [`DHCP_COMMENT`] records.
    #[must_use]
    pub fn recorded_lease(&self) -> Option<Vec<Server>> {
        recorded(self.resolv_conf.as_deref().filter(|_| self.is_resolv_conf_installed())?, DHCP_COMMENT)
    }

    /// Returns the addresses through which the set-up sends queries to Fairlead, including the node-local address.
    #[must_use]
    pub fn fairlead_addresses(&self) -> Vec<IpAddr> {
        let drop_ins = self.resolved_configs.iter().filter(|(path, _)| is_own_drop_in(path));
        let drop_ins = ResolvedConf::parse(drop_ins.map(|(_, bytes)| bytes.as_slice()));
        let mut addresses = self.listed_in_resolv_conf();
        addresses.extend(drop_ins.all_servers.iter().map(|server| server.ip));
        addresses
    }

    /// Returns the node-local address and the Fairlead servers that the set-up wrote to `/etc/resolv.conf`.
    fn listed_in_resolv_conf(&self) -> Vec<IpAddr> {
        let listed = match &self.installed_copy {
            Some(installed) => ResolvConf::parse(installed).servers,
            // The role kept no copy, and listed one of the original name servers last.
            None if self.has_marker() => {
                let original = parse(self.backup.as_deref()).servers;
                let mut servers = parse(self.resolv_conf.as_deref()).servers;
                servers.retain(|server| !original.contains(server));
                servers
            }
            None => Vec::new(),
        };
        listed.iter().map(|server| server.ip).chain([NODE_LOCAL_ADDRESS.into()]).collect()
    }

    fn has_marker(&self) -> bool {
        let text = self.resolv_conf.as_deref().map(resolv_conf::decode).unwrap_or_default();
        text.lines().any(|line| line.starts_with(MARKER) || line.starts_with(ROLE_MARKER))
    }

    /// Returns whether `/etc/resolv.conf` is the file that the set-up wrote, possibly with later edits.
    ///
    /// A file that someone has replaced, or from which Fairlead's addresses were removed, belongs to the host again.
    #[must_use]
    pub fn is_resolv_conf_installed(&self) -> bool {
        let Some(current) = self.resolv_conf.as_deref().filter(|_| !self.links_to_resolved()) else {
            return false;
        };
        let Some(installed) = &self.installed_copy else { return self.has_marker() };
        let listed = self.listed_in_resolv_conf();
        let lists_fairlead = ResolvConf::parse(current).servers.iter().any(|server| listed.contains(&server.ip));
        current == installed.as_slice() || (lists_fairlead && self.backup.as_deref() != Some(current))
    }

    /// Returns the content that `/etc/resolv.conf` would have without the set-up, or `None` if it would not exist.
    #[must_use]
    pub fn original_resolv_conf(&self) -> Option<&[u8]> {
        if self.is_resolv_conf_installed() { self.backup.as_deref() } else { self.resolv_conf.as_deref() }
    }

    /// Returns whether the host's programs get their answers or their name servers from systemd-resolved.
    #[must_use]
    pub fn uses_resolved(&self) -> bool {
        self.links_to_resolved() || parse(self.original_resolv_conf()).servers.iter().any(Server::is_resolved_stub)
    }

    /// Returns whether `/etc/resolv.conf` is a link to a file that systemd-resolved generates.
    #[must_use]
    pub fn links_to_resolved(&self) -> bool {
        let directory = self.resolv_conf_link.as_deref().and_then(Path::parent);
        directory.is_some_and(|directory| directory.ends_with(RESOLVED_RUNTIME_DIR))
    }

    /// Returns the configuration of systemd-resolved without Fairlead's drop-ins.
    #[must_use]
    pub fn original_resolved_conf(&self) -> ResolvedConf {
        let others = self.resolved_configs.iter().filter(|(path, _)| !is_own_drop_in(path));
        ResolvedConf::parse(others.map(|(_, bytes)| bytes.as_slice()))
    }

    /// Returns whether the host's own configuration of systemd-resolved sets `Cache=`.
    #[must_use]
    pub fn sets_resolved_cache(&self) -> bool {
        let others = self.resolved_configs.iter().filter(|(path, _)| !is_own_drop_in(path));
        others.flat_map(|(_, bytes)| resolved_conf::assignments(bytes)).any(|(key, _)| key == "Cache")
    }

    /// Returns the content of the systemd-resolved configuration file at `path`, which is relative to the root.
    #[must_use]
    pub fn resolved_config(&self, path: &str) -> Option<&[u8]> {
        self.resolved_configs.iter().find(|(other, _)| other == Path::new(path)).map(|(_, bytes)| bytes.as_slice())
    }

    /// Returns the name servers that [`FALLBACK_COMMENT`] records, or `None` if [`DROP_IN`] has no such comment.
    #[must_use]
    pub fn recorded_fallback(&self) -> Option<Vec<Server>> {
        recorded(self.resolved_config(DROP_IN)?, FALLBACK_COMMENT)
    }

    /// Returns the host's original name servers. See [`read`].
    #[must_use]
    pub fn original_servers(&self) -> Vec<Server> {
        let original = parse(self.original_resolv_conf());
        let mut sources = Vec::new();
        if self.uses_resolved() {
            // systemd-resolved lists the links' name servers here, except those that serve only their own domains.
            let links = parse(self.resolved_uplinks.as_deref()).servers;
            sources.push([self.original_resolved_conf().servers, links, original.servers].concat());
            // systemd-resolved stops listing its FallbackDNS servers once it has Fairlead's.
            sources.push(self.recorded_fallback().unwrap_or_default());
        } else {
            let managed = parse(self.network_manager.as_deref()).servers;
            match NetworkManagerList::recorded(self) {
                NetworkManagerList::Followed => sources.push(managed),
                NetworkManagerList::Undecided => sources.push([original.servers.clone(), managed].concat()),
                NetworkManagerList::Ignored => {}
            }
            sources.push(original.servers);
            // A program that rewrites the file may have kept only Fairlead's addresses.
            sources.push(parse(self.backup.as_deref()).servers);
        }
        let excluded = self.fairlead_addresses();
        let mut usable = sources.into_iter().map(|servers| select_upstreams(servers, &excluded));
        usable.find(|servers| !servers.is_empty()).unwrap_or_default()
    }
}

fn has_line(bytes: Option<&[u8]>, line: &str) -> bool {
    resolv_conf::decode(bytes.unwrap_or_default()).lines().any(|other| other == line)
}

fn parse(bytes: Option<&[u8]>) -> ResolvConf {
    ResolvConf::parse(bytes.unwrap_or_default())
}

/// Returns the name servers that follow `comment` in a file.
fn recorded(bytes: &[u8], comment: &str) -> Option<Vec<Server>> {
    let text = resolv_conf::decode(bytes);
    let list = text.lines().find_map(|line| line.strip_prefix(comment))?;
    Some(list.split_whitespace().filter_map(Server::parse).collect())
}

fn is_own_drop_in(path: &Path) -> bool {
    path == Path::new(DROP_IN) || path == Path::new(ROLE_DROP_IN)
}

/// Drops duplicates and the servers that would send a query back to Fairlead.
fn select_upstreams(servers: Vec<Server>, excluded: &[IpAddr]) -> Vec<Server> {
    let mut selected = Vec::new();
    for server in servers {
        let is_fairlead = server.port == resolv_conf::DNS_PORT && excluded.contains(&server.ip);
        let is_usable = !is_fairlead && !server.is_resolved_stub() && !server.ip.is_multicast();
        if is_usable && selected.len() < MAX_RESOLVERS && !selected.contains(&server) {
            selected.push(server);
        }
    }
    selected
}
