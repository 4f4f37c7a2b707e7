//! Finds the cluster domain and the servers' addresses in the flags, or in the agent's state and configuration.

use crate::options::{GlobalOptions, host_name, settings};
use anyhow::Context as _;
use fairlead_agent::view::store;
use fairlead_proto::convert::is_dns1123_subdomain;
use futures::future::join_all;
use serde::Deserialize;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

const AGENT_CONFIG_FILE: &str = "/etc/fairlead/agent.toml";
const AGENT_STATE_DIR: &str = "/var/lib/fairlead/agent";
const DEFAULT_DOMAIN: &str = "cluster.local";
/// The number of servers that are considered.
const MAX_SERVERS: usize = 16;
/// Timeout for resolving the name of a server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster that the host should use.
pub struct Cluster {
    /// The cluster domain, in lower case and without a trailing dot.
    pub domain: String,
    /// The servers, in order of preference.
    pub servers: Vec<IpAddr>,
    /// The host names by which some of them are configured.
    pub server_names: Vec<String>,
    /// Whether an agent has saved state on this host.
    pub is_node: bool,
}

/// The keys of the agent's configuration file that matter here.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
struct AgentSettings {
    server: Vec<String>,
    state_dir: Option<PathBuf>,
}

/// Combines the flags with what the agent knows. Flags take precedence.
///
/// # Errors
/// Fails if the domain is invalid, or if the agent's files are needed and cannot be read.
pub async fn discover(
    global: &GlobalOptions,
    state_dir: Option<PathBuf>,
    domain: Option<String>,
) -> anyhow::Result<Cluster> {
    let file: AgentSettings = settings::read_daemon_settings(global.settings_file(), Path::new(AGENT_CONFIG_FILE))?;
    let state_dir = state_dir.or(file.state_dir).unwrap_or_else(|| AGENT_STATE_DIR.into());
    let given: Vec<String> = global.server.iter().filter(|server| !server.is_empty()).cloned().collect();
    let saved = match store::read_cluster(&state_dir) {
        Err(_) if domain.is_some() && !given.is_empty() => None,
        result => result.with_context(|| {
            format!(
                "failed to read the agent's state in {}; run this as root, or set --server and --cluster-domain",
                state_dir.display()
            )
        })?,
    };
    let is_node = saved.is_some();
    let saved = saved.unwrap_or_default();
    let domain = domain.or(Some(saved.cluster_domain).filter(|domain| !domain.is_empty()));
    let domain = domain.as_deref().unwrap_or(DEFAULT_DOMAIN).trim_matches('.').to_ascii_lowercase();
    anyhow::ensure!(is_dns1123_subdomain(&domain), "--cluster-domain: {domain:?} is not a valid DNS domain");
    // A server's own agent also knows it by the loopback address, where it answers no DNS query.
    let is_wanted = |server: &String| !is_node || !host_of(server).parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let configured: Vec<String> = file.server.into_iter().filter(is_wanted).collect();
    let entries = if given.is_empty() { [saved.servers, configured].concat() } else { given.clone() };
    let servers = resolve(&entries).await;
    let servers = if given.is_empty() { spread(servers, &host_name().unwrap_or_default()) } else { servers };
    let hosts = entries.iter().take(MAX_SERVERS).map(|entry| host_of(entry).to_owned());
    Ok(Cluster {
        domain,
        servers,
        server_names: hosts.filter(|host| host.parse::<IpAddr>().is_err()).collect(),
        is_node,
    })
}

/// Returns the addresses of the members that this host's agent has last heard of, in order of preference.
///
/// # Errors
/// Fails if the agent's configuration cannot be read.
pub async fn members(global: &GlobalOptions) -> anyhow::Result<Vec<IpAddr>> {
    let file: AgentSettings = settings::read_daemon_settings(global.settings_file(), Path::new(AGENT_CONFIG_FILE))?;
    let state_dir = file.state_dir.unwrap_or_else(|| AGENT_STATE_DIR.into());
    let addresses = resolve(&fairlead_agent::saved_members(&state_dir)).await;
    Ok(spread(addresses, &host_name().unwrap_or_default()))
}

/// Returns the distinct IP addresses of `HOST[:PORT]` entries. Entries that do not resolve are reported and skipped.
async fn resolve(servers: &[String]) -> Vec<IpAddr> {
    let lookups = servers.iter().take(MAX_SERVERS).map(|server| async move {
        let host = host_of(server);
        let authority = host.parse::<IpAddr>().map_or(format!("{host}:0"), |ip| SocketAddr::new(ip, 0).to_string());
        let lookup = fairlead_proto::resolve::lookup(&authority);
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        found.unwrap_or_else(|error| {
            eprintln!("warning: leaving out {server}: {error}");
            Vec::new()
        })
    });
    let mut addresses = Vec::new();
    for address in join_all(lookups).await.concat() {
        let ip = address.ip().to_canonical();
        if !ip.is_unspecified() && !addresses.contains(&ip) && addresses.len() < MAX_SERVERS {
            addresses.push(ip);
        }
    }
    addresses
}

/// Removes the port, which is that of the gRPC API, and the brackets around an IPv6 address.
fn host_of(server: &str) -> &str {
    let server = server.trim();
    match server.strip_prefix('[') {
        Some(rest) => rest.split_once(']').map_or(server, |(host, _)| host),
        None if server.parse::<IpAddr>().is_ok() => server,
        None => server.rsplit_once(':').map_or(server, |(host, _)| host),
    }
}

/// Orders the servers so that different hosts start with different ones, and one host always with the same.
fn spread(mut servers: Vec<IpAddr>, hostname: &str) -> Vec<IpAddr> {
    servers.sort_unstable();
    let first = hostname.bytes().map(usize::from).sum::<usize>().checked_rem(servers.len()).unwrap_or(0);
    servers.rotate_left(first);
    // Containers cannot reach the host's loopback addresses.
    servers.sort_by_key(IpAddr::is_loopback);
    servers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn accepts_addresses_with_and_without_port() {
        let servers = ["10.0.0.1:7400", "10.0.0.1", "[fd00::1]:7400", "fd00::2", "0.0.0.0:7400"].map(String::from);
        assert_eq!(format!("{:?}", resolve(&servers).await), "[10.0.0.1, fd00::1, fd00::2]");
        assert_eq!(host_of("n1.example.com:7400"), "n1.example.com");
    }

    #[test]
    fn order_depends_on_the_host_but_not_on_the_input() {
        let servers = ["10.0.0.2", "10.0.0.3", "10.0.0.1"].map(|text| text.parse::<IpAddr>().unwrap()).to_vec();
        let reversed = servers.iter().rev().copied().collect();
        assert_eq!(spread(servers.clone(), "node1"), spread(reversed, "node1"));
        assert_ne!(spread(servers.clone(), "node1")[0], spread(servers, "node2")[0]);
        assert!(spread(Vec::new(), "node1").is_empty());
    }
}
