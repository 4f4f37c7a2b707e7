//! Registers a member in the replicated state, and initializes a new cluster.

use crate::machine::version::required_version;
use crate::machine::{MACHINE_VERSION, members};
use crate::raft::{Consensus, ConsensusConfig};
use crate::runtime::time::stamp;
use fairlead_proto::internal::v1::{InitCluster, Member, SetMember, command};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

const REGISTER_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often a registered member checks whether the cluster has accepted its new peer address.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Consensus {
    /// Registers this member in the replicated state, first initializing the cluster if necessary. Retries until the
    /// registration is applied or rejected. Notifies `initialized_notify` once the cluster is initialized.
    pub(super) async fn register(self, config: ConsensusConfig, mut initialized_notify: Option<Arc<Notify>>) {
        let mut published = self.inner.published.clone();
        while !self.inner.cancel.is_cancelled() {
            let snapshot = published.borrow_and_update().snapshot.clone();
            let initialized = !snapshot.state.settings().cluster_id.is_empty();
            if let Some(notify) = initialized_notify.take_if(|_| initialized) {
                notify.notify_one();
            }
            let own_member = self.own_member(&config);
            let registered = snapshot.state.member(own_member.id).map(members::identity);
            // After a fork, some entry must start the new history.
            if initialized && !snapshot.state.is_history_pending() && registered.as_ref() == Some(&own_member) {
                if own_member.peer_address == self.inner.greeter.advertised {
                    return;
                }
                tokio::time::sleep(ADDRESS_CHECK_INTERVAL).await;
                continue;
            }
            let command = if initialized {
                Some(command::Kind::SetMember(SetMember { member: Some(own_member), join: false }))
            } else {
                // Wait until the machine version that the command requires is active.
                let init = command::Kind::InitCluster(init_cluster(&config));
                (self.is_leader() && snapshot.state.machine_version() >= required_version(&init)).then_some(init)
            };
            let result = match command {
                Some(command) => self.propose(stamp(command, None)).await.map(|outcome| outcome.rejection),
                None => Ok(None),
            };
            match result {
                Ok(None) => {}
                Ok(Some(rejection)) => {
                    let rejection = format!("the cluster rejected this member: {}", rejection.message);
                    self.inner.failure.send_replace(Some(rejection));
                    return;
                }
                Err(error) => tracing::debug!(%error, "member registration was not committed; retrying"),
            }
            // Wake on the next applied entry. The timeout covers a leader change that publishes no new state.
            if matches!(tokio::time::timeout(REGISTER_RETRY_DELAY, published.changed()).await, Ok(Err(_))) {
                return; // Raft has stopped.
            }
        }
    }

    /// Returns this member's record. Its peer address is the one in Raft's membership, which the others dial.
    fn own_member(&self, config: &ConsensusConfig) -> Member {
        let stored = self.raft_members().remove(&self.inner.id);
        Member {
            id: self.inner.id,
            name: config.name.clone(),
            peer_address: stored.map_or_else(|| self.inner.greeter.advertised.clone(), |own| own.peer_address),
            grpc_address: config.grpc_address.clone(),
            nonce: config.joined.as_ref().map(|joined| joined.nonce.clone()).unwrap_or_default(),
            ..Member::default()
        }
    }
}

fn init_cluster(config: &ConsensusConfig) -> InitCluster {
    InitCluster {
        cluster_id: uuid::Uuid::new_v4().to_string(),
        service_cidr: config.service_cidr.to_string(),
        node_port_first: config.node_ports.0.into(),
        node_port_last: config.node_ports.1.into(),
        uids: (0..2).map(|_| uuid::Uuid::new_v4().to_string()).collect(),
        machine_version: if config.initial_cluster.len() > 1 { 0 } else { MACHINE_VERSION },
    }
}
