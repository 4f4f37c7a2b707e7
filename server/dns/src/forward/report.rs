//! Describes and tests the upstreams, and resolves names as the host did, for [`crate::inspect`] and short names.

use super::forwarder::Forwarder;
use super::health::Status;
use super::name_server::NameServer;
use super::question::{ForwardError, Question};
use super::routes::Routes;
use crate::host_resolvers::Transport;
use crate::inspect::UpstreamInfo;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use hickory_proto::rr::{Name, RecordType};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// A domain that exists wherever there is internet access (RFC 2606).
const PUBLIC_DOMAIN: &str = "example.com.";
/// How long addresses of one family wait for those of the other. Some upstreams drop AAAA queries.
const OTHER_FAMILY_WAIT: Duration = Duration::from_millis(100);

impl Forwarder {
    /// Returns the current upstreams. With a `time_limit`, it tests those that matter to this host, all at once.
    pub(crate) async fn describe(&self, time_limit: Option<Duration>) -> Vec<UpstreamInfo> {
        // The caller may have changed the host's settings a moment ago.
        self.refresh(Duration::ZERO).await;
        let routes = self.routes();
        let mut descriptions = Vec::new();
        for server in &routes.servers {
            // The zones of systemd-resolved only narrow down the default upstreams, so they are not listed.
            if server.zone.is_root() || self.is_explicit(server) {
                descriptions.push(self.describe_upstream(&routes, server, time_limit));
            }
        }
        join_all(descriptions).await
    }

    async fn describe_upstream(
        &self,
        routes: &Routes,
        server: &Arc<NameServer>,
        time_limit: Option<Duration>,
    ) -> UpstreamInfo {
        let is_explicit = self.is_explicit(server);
        let mut info = UpstreamInfo::new(&server.zone, server.address);
        info.uses_tls = matches!(server.transport, Transport::Tls { .. });
        info.is_implied = routes.policy.has_no_name_server && !is_explicit;
        let matters = if info.is_implied {
            // It is only the default for a resolv.conf without name servers, and may never have existed.
            server.has_answered()
        } else {
            routes.policy.is_installed || is_explicit || server.was_needed()
        };
        if matters && let Some(time_limit) = time_limit {
            info.test = Some(test(routes, server, time_limit).await);
        }
        info
    }

    /// Returns the addresses that `name` has through the host's own search domains, without the cluster's. Returns `None`
    /// if the upstreams cannot be reached.
    pub(crate) async fn search(self: &Arc<Self>, name: &Name, cluster_domain: Option<&Name>) -> Option<Vec<IpAddr>> {
        let candidates = self.routes().policy.candidates(name);
        for candidate in candidates {
            // Cluster names are never forwarded.
            if cluster_domain.is_some_and(|apex| apex.zone_of(&candidate)) {
                continue;
            }
            let addresses = self.addresses(&candidate).await?;
            if !addresses.is_empty() {
                return Some(addresses);
            }
        }
        Some(Vec::new())
    }

    /// Returns the addresses of `name`, IPv4 first. Returns `None` if it has none and a query has failed.
    pub(crate) async fn addresses(self: &Arc<Self>, name: &Name) -> Option<Vec<IpAddr>> {
        let mut pending = FuturesUnordered::new();
        for kind in [RecordType::A, RecordType::AAAA] {
            let question = Question::plain(name.clone(), kind);
            pending.push(async move { self.resolve(&question).await });
        }
        let mut addresses = Vec::new();
        let mut has_failed = false;
        loop {
            // Without an address, the queries' own deadline is the limit.
            let patience = if addresses.is_empty() { Duration::MAX } else { OTHER_FAMILY_WAIT };
            let Ok(Some(result)) = tokio::time::timeout(patience, pending.next()).await else { break };
            match result {
                Ok(found) => {
                    let records = found.answer.answers.iter();
                    addresses.extend(records.filter_map(|record| record.data.ip_addr()));
                }
                // A name that no upstream is responsible for has no addresses.
                Err(ForwardError::NoUpstream) => {}
                Err(_) => has_failed = true,
            }
        }
        if addresses.is_empty() && has_failed {
            return None;
        }
        addresses.sort_by_key(IpAddr::is_ipv6);
        Some(addresses)
    }
}

/// Tests whether an upstream resolves names. The error says why it does not.
async fn test(routes: &Routes, server: &Arc<NameServer>, time_limit: Duration) -> Result<(), String> {
    if server.status() == Status::Looping {
        // This keeps its loop probes running, so that a later test sees a repair.
        server.record_need();
        return Err("it forwards queries back to Fairlead".to_owned());
    }
    let mut domains = Vec::new();
    // A private name server may know nothing but the host's own domain.
    let is_served = |domain: &&Name| routes.zone_of(domain) == Some(&server.zone);
    if let Some(own_domain) = routes.policy.search.iter().find(is_served) {
        domains.push(own_domain.clone());
    }
    if !server.zone.is_root() {
        domains.push(server.zone.clone());
    } else if let Ok(public_domain) = Name::from_ascii(PUBLIC_DOMAIN) {
        domains.push(public_domain);
    }
    server.test(domains, time_limit).await
}
