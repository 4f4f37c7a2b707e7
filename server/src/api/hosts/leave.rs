//! Takes a host's node and member out of the cluster. Every step can be repeated.

use super::HostsService;
use super::own_node::drain_command;
use crate::api::members::manage_error_status;
use crate::api::status;
use crate::controller::orphaned_pods::removal_step;
use crate::machine::pod_network::held_ranges;
use crate::pki::Identity;
use crate::raft::membership::ManageError;
use crate::sync::drained_pods::drained_pods;
use fairlead_proto::internal::v1::{Delete, command, manage_request::Change};
use fairlead_proto::model::{Key, annotations};
use fairlead_proto::v1::{Kind, ReleasePodRangesRequest, RemoveRequest};
use tonic::Status;

/// Maximum number of times that a step reads the state and proposes what is still missing.
const MAX_ROUNDS: usize = 16;
/// Maximum number of pods that are deleted in one round.
const MAX_PODS_PER_ROUND: usize = 256;

impl HostsService {
    pub(super) async fn mark_drained(&self, identity: &Identity, name: &str) -> Result<u64, Status> {
        for _ in 0..MAX_ROUNDS {
            let state = self.access.read_state().await?;
            let live = state.get(&Key::new(Kind::Node, "", name));
            let Some(live) = live.filter(|live| !live.metadata().annotations.contains_key(annotations::DRAIN)) else {
                return Ok(state.revision());
            };
            let drain = drain_command(&live, true, &drained_pods(live.metadata()))?;
            self.propose_all(identity, vec![drain]).await?;
        }
        Err(Status::aborted(format!("node {name} keeps changing; try again")))
    }

    /// Deletes the pods first: without their Node they would no longer count as drained.
    pub(super) async fn delete_with_pods(&self, identity: &Identity, name: &str) -> Result<u64, Status> {
        for _ in 0..MAX_ROUNDS {
            let state = self.access.read_state().await?;
            let key = Key::new(Kind::Node, "", name);
            // A finalizer keeps a deleted Node.
            if state.get(&key).is_none_or(|node| !node.metadata().deletion_timestamp.is_empty()) {
                // The host is about to remove its routes, so its ranges are safe to give to another.
                if held_ranges(&state).any(|ranges| ranges.node == name) {
                    let release = command::Kind::ReleasePodRanges(ReleasePodRangesRequest { node: name.to_owned() });
                    self.propose_all(identity, vec![release]).await?;
                }
                return Ok(state.revision());
            }
            let steps = state.pods_on_node(name).filter_map(|object| removal_step(&object, object.as_pod()?));
            let mut commands: Vec<_> = steps.take(MAX_PODS_PER_ROUND).collect();
            if commands.is_empty() {
                commands.push(command::Kind::Delete(Delete { key: Some(key.to_wire()), ..Delete::default() }));
            }
            self.propose_all(identity, commands).await?;
        }
        Err(Status::aborted(format!("node {name} still has pods; try again")))
    }

    pub(super) async fn remove_if_member(&self, name: &str) -> Result<u64, Status> {
        match self.access.consensus.manage(Change::Remove(RemoveRequest { name: name.to_owned() })).await {
            Ok(_) | Err(ManageError::NoMember(_)) => Ok(self.access.consensus.local_snapshot().state.revision()),
            Err(error) => Err(manage_error_status(&error)),
        }
    }

    /// Ignores rejections, because the caller reads the state again.
    async fn propose_all(&self, identity: &Identity, commands: Vec<command::Kind>) -> Result<(), Status> {
        let proposals = commands.into_iter().map(|command| self.access.writer.propose_for(identity, None, command));
        futures::future::try_join_all(proposals).await.map(drop).map_err(|error| status::proposal_failed(&error))
    }
}
