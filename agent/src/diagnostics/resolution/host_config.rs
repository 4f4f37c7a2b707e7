//! Determines which name servers and search domains the host's resolver uses. Pure.

use fairlead_server_dns::NODE_LOCAL_ADDRESS;
use fairlead_server_dns::host_resolvers::resolv_conf::{ResolvConf, Server};
use fairlead_server_dns::host_resolvers::resolved_conf::ResolvedConf;
use fairlead_server_dns::host_resolvers::{DROP_IN, HostFiles, RESOLV_CONF};
use std::net::SocketAddr;
use std::path::Path;

/// The parts of a resolver configuration that decide whether cluster names can resolve.
#[derive(Debug)]
pub(super) struct HostConfig {
    name_servers: Vec<Server>,
    search: Vec<String>,
}

impl HostConfig {
    /// Extracts the configuration, including the name servers behind systemd-resolved. Fails if /etc/resolv.conf could
    /// not be read.
    pub(super) fn from_files(files: &HostFiles) -> Result<Self, String> {
        if let Some((_, error)) = files.problems.iter().find(|(path, _)| path == Path::new(RESOLV_CONF)) {
            return Err(format!("failed to read /{RESOLV_CONF}: {error}"));
        }
        let parse = |bytes: Option<&[u8]>| ResolvConf::parse(bytes.unwrap_or_default());
        let ResolvConf { servers: mut name_servers, search, .. } = parse(files.resolv_conf.as_deref());
        if name_servers.iter().any(Server::is_resolved_stub) {
            name_servers.extend(parse(files.resolved_uplinks.as_deref()).servers);
        }
        Ok(Self { name_servers, search: search.unwrap_or_default() })
    }

    /// Returns what `fairlead dns install` has configured. It is empty on a host that is not set up.
    pub(super) fn as_installed(files: &HostFiles) -> Self {
        let ResolvConf { servers: mut name_servers, search, .. } =
            ResolvConf::parse(files.installed_copy.as_deref().unwrap_or_default());
        name_servers.extend(ResolvedConf::parse(files.resolved_config(DROP_IN)).servers);
        Self { name_servers, search: search.unwrap_or_default() }
    }

    /// Returns whether a name server is the node-local address or the agent's `listener`.
    pub(super) fn uses_node_local_dns(&self, listener: Option<SocketAddr>) -> bool {
        let is_node_local = |server: &Server| {
            server.ip == NODE_LOCAL_ADDRESS || listener == Some(SocketAddr::new(server.ip, server.port))
        };
        self.name_servers.iter().any(is_node_local)
    }

    /// Returns the search domain in which Services' short names resolve, such as `default.svc.cluster.local`.
    pub(super) fn service_domain(&self) -> Option<&str> {
        self.search.iter().find(|entry| entry.contains(".svc.")).map(String::as_str)
    }

    /// Returns the namespace in which short names resolve.
    pub(super) fn search_namespace(&self) -> Option<&str> {
        self.service_domain()?.split('.').next()
    }

    /// Returns whether `domain` is in the search list.
    pub(super) fn searches(&self, domain: &str) -> bool {
        self.search.iter().any(|entry| entry.trim_end_matches('.').eq_ignore_ascii_case(domain))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(resolv_conf: &str) -> HostConfig {
        let resolved_uplinks = Some("nameserver 169.254.74.53\n".into());
        let files = HostFiles { resolv_conf: Some(resolv_conf.into()), resolved_uplinks, ..HostFiles::default() };
        HostConfig::from_files(&files).unwrap()
    }

    #[test]
    fn recognizes_node_local_address_and_listener() {
        let uses = |text: &str, listener: &str| config(text).uses_node_local_dns(listener.parse().ok());
        assert!(uses("nameserver 192.0.2.53\nnameserver 169.254.74.53\n", ""));
        assert!(uses("nameserver 192.0.2.1\n", "192.0.2.1:53"));
        assert!(!uses("nameserver 192.0.2.1\n", "192.0.2.1:5353"), "resolvers use port 53");
    }

    #[test]
    fn looks_behind_systemd_resolved_only_if_it_is_used() {
        assert!(config("nameserver 127.0.0.53").uses_node_local_dns(None));
        assert!(!config("nameserver 192.0.2.53").uses_node_local_dns(None));
    }

    #[test]
    fn search_domains_ignore_case_and_trailing_dot() {
        let config = config("search A.test. b.test\n");
        assert_eq!(["a.test", "b.test", "test"].map(|domain| config.searches(domain)), [true, true, false]);
    }
}
