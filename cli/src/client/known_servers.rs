//! The servers that a command may use: the configured ones, followed by the other members that it has learned.
//!
//! Invariant: a learned server gets no request until it has shown that it belongs to the cluster that named it.

use crate::client::member_cache::{MemberCache, Membership};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::tls::Traffic;
use std::sync::{Arc, Mutex};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

/// One server and the connection to it.
pub(super) struct Server {
    pub address: String,
    /// Set for a member that is not configured. Its address may lead elsewhere by now, or from this host.
    pub required_cluster_id: Option<String>,
    pub channel: tokio::sync::Mutex<Option<Channel>>,
    pub traffic: Traffic,
}

impl Server {
    fn new(address: &str, required_cluster_id: Option<&String>) -> Arc<Self> {
        let required_cluster_id = required_cluster_id.cloned();
        let (channel, traffic) = (tokio::sync::Mutex::new(None), Traffic::default());
        Arc::new(Self { address: address.to_owned(), required_cluster_id, channel, traffic })
    }

    /// Drops a broken connection, so that the next attempt can distinguish a failure to connect from a lost response.
    pub async fn disconnect(&self) {
        *self.channel.lock().await = None;
    }
}

/// The servers in the order in which they are tried.
pub(super) struct KnownServers {
    pub configured: Vec<String>,
    /// `None` if no members are learned.
    cache: Option<MemberCache>,
    current: Mutex<Current>,
}

struct Current {
    /// The members that are not configured.
    learned: Membership,
    servers: Vec<Arc<Server>>,
}

impl KnownServers {
    pub fn new(configured: &[String], cache: Option<MemberCache>) -> Self {
        let servers = configured.iter().map(|address| Server::new(address, None)).collect();
        let current = Mutex::new(Current { learned: Membership::default(), servers });
        let known = Self { configured: configured.to_vec(), cache, current };
        if let Some(cached) = known.cache.as_ref().and_then(MemberCache::read) {
            known.replace_learned(cached);
        }
        known
    }

    pub fn learns_members(&self) -> bool {
        self.cache.is_some()
    }

    pub fn count(&self) -> usize {
        self.current.locked().servers.len()
    }

    /// Returns the server at `index`, counting around the list, which may have shrunk.
    pub fn get(&self, index: usize) -> Option<Arc<Server>> {
        let servers = &self.current.locked().servers;
        servers.get(index % servers.len().max(1)).cloned()
    }

    /// Returns the members that are not configured.
    pub fn learned(&self) -> Membership {
        self.current.locked().learned.clone()
    }

    /// Adopts and saves the members in a response's headers. A server that could not serve the request may be behind,
    /// so it counts only if it shows that the learned members are those of another cluster.
    pub fn observe(&self, headers: &MetadataMap, has_served: bool) {
        let Some((cache, membership)) = self.cache.as_ref().zip(Membership::from_headers(headers)) else { return };
        if (has_served || membership.cluster_id != self.learned().cluster_id) && self.replace_learned(membership) {
            cache.write(&self.learned());
        }
    }

    /// Returns whether anything changed. A member that stays keeps its connection.
    fn replace_learned(&self, mut learned: Membership) -> bool {
        learned.members.retain(|address| !self.configured.contains(address));
        let mut current = self.current.locked();
        if current.learned == learned {
            return false;
        }
        let previous = current.servers.split_off(self.configured.len());
        let cluster_id = Some(&learned.cluster_id);
        for address in &learned.members {
            let is_same =
                |server: &&Arc<Server>| server.address == *address && server.required_cluster_id.as_ref() == cluster_id;
            let kept = previous.iter().find(is_same).cloned();
            current.servers.push(kept.unwrap_or_else(|| Server::new(address, cluster_id)));
        }
        current.learned = learned;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_server::api::member_headers::{CLUSTER_ID_HEADER, MEMBERS_HEADER};

    fn headers(cluster_id: &str, members: &str) -> MetadataMap {
        let mut headers = MetadataMap::new();
        headers.insert(CLUSTER_ID_HEADER, cluster_id.parse().unwrap());
        headers.insert(MEMBERS_HEADER, members.parse().unwrap());
        headers
    }

    fn addresses(known: &KnownServers) -> String {
        (0..known.count()).map(|index| known.get(index).unwrap().address.clone()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn learned_members_follow_the_configured_servers() {
        let directory = tempfile::tempdir().unwrap();
        let open = |server: &str, ca: &str| {
            let configured = [server.to_owned()];
            KnownServers::new(&configured, Some(MemberCache::new(directory.path(), &configured, ca)))
        };
        let known = open("b:1", "");
        known.observe(&headers("c1", "a:1,b:1,,no port,c:1"), true);
        assert_eq!(addresses(&known), "b:1 a:1 c:1");
        assert_eq!(addresses(&open("b:1", "")), "b:1 a:1 c:1");
        assert_eq!(open("b:1", "").get(1).unwrap().required_cluster_id.as_deref(), Some("c1"));
        assert_eq!(addresses(&open("a:1", "")), "a:1");
        assert_eq!(addresses(&open("b:1", "another CA")), "b:1");

        known.observe(&headers("c1", "b:1"), false);
        known.observe(&MetadataMap::new(), true);
        assert_eq!(addresses(&known), "b:1 a:1 c:1");
        known.observe(&headers("c1", "b:1,c:2"), true);
        assert_eq!(addresses(&open("b:1", "")), "b:1 c:2");
        known.observe(&headers("c2", "b:1"), false);
        assert_eq!(addresses(&known), "b:1");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
