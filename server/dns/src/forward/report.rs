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
    /// Returns the current upstreams. With a `time_limit`, it tests those that matter to this host.
    pub(crate) async fn describe(&self, time_limit: Option<Duration>) -> Vec<UpstreamInfo> {
        // The caller may have changed the host's settings a moment ago.
        self.refresh(Duration::ZERO).await;
        let routes = self.routes();
        let describe = async |server: &Arc<NameServer>| {
            let mut info = UpstreamInfo::new(&server.zone, server.address);
            info.uses_tls = matches!(server.transport, Transport::Tls { .. });
            info.is_implied = routes.policy.has_no_name_server && !self.is_explicit(server);
            let matters = match info.is_implied {
                true => server.has_answered(),
                false => routes.policy.is_installed || self.is_explicit(server) || server.was_needed(),
            };
            if let Some(time_limit) = time_limit.filter(|_| matters) {
                info.test = Some(test(&routes, server, time_limit).await);
            }
            info
        };
        // The zones of systemd-resolved only narrow down the default upstreams.
        let is_listed = |server: &&Arc<NameServer>| server.zone.is_root() || self.is_explicit(server);
        join_all(routes.servers.iter().filter(is_listed).map(describe)).await
    }

    /// Returns the addresses that `name` has through the host's own search domains, without the cluster's. Returns `None`
    /// if the upstreams cannot be reached.
    pub(crate) async fn search(self: &Arc<Self>, name: &Name, cluster_domain: Option<&Name>) -> Option<Vec<IpAddr>> {
        let candidates = self.routes().policy.candidates(name);
        for candidate in candidates.into_iter().filter(|name| cluster_domain.is_none_or(|apex| !apex.zone_of(name))) {
            let addresses = self.addresses(&candidate).await?;
            if !addresses.is_empty() {
                return Some(addresses);
            }
        }
        Some(Vec::new())
    }

    async fn addresses(self: &Arc<Self>, name: &Name) -> Option<Vec<IpAddr>> {
        let resolve = async |kind| self.resolve(&Question::plain(name.clone(), kind)).await;
        let mut pending: FuturesUnordered<_> = [RecordType::A, RecordType::AAAA].map(resolve).into_iter().collect();
        let (mut addresses, mut has_failed) = (Vec::new(), false);
        loop {
            let patience = if addresses.is_empty() { Duration::MAX } else { OTHER_FAMILY_WAIT };
            match tokio::time::timeout(patience, pending.next()).await {
                Ok(Some(Ok(found))) => addresses.extend(found.answer.answers.iter().filter_map(|it| it.data.ip_addr())),
                Ok(Some(Err(error))) => has_failed |= error != ForwardError::NoUpstream,
                Ok(None) | Err(_) => break,
            }
        }
        addresses.sort_by_key(IpAddr::is_ipv6);
        Some(addresses).filter(|addresses| !addresses.is_empty() || !has_failed)
    }
}

async fn test(routes: &Routes, server: &Arc<NameServer>, time_limit: Duration) -> Result<(), String> {
    if server.status() == Status::Looping {
        server.record_need();
        return Err("it forwards queries back to Fairlead".to_owned());
    }
    // A private name server may know nothing but the host's own domain.
    let own = routes.policy.search.iter().find(|domain| routes.zone_of(domain) == Some(&server.zone)).cloned();
    let general = if server.zone.is_root() { Name::from_ascii(PUBLIC_DOMAIN).ok() } else { Some(server.zone.clone()) };
    server.test(own.into_iter().chain(general).collect(), time_limit).await
}
