//! Applies what a server sends to the view and to the state directory.

use super::sender::StreamSender;
use super::{StreamEnd, SyncClient, cluster_facts, merge_servers};
use fairlead_proto::v1::{NodeDelta, Welcome};

impl SyncClient {
    /// Checks that the server belongs to the node's cluster, and adopts and saves the cluster's settings and members.
    pub(super) async fn on_welcome(&mut self, welcome: &Welcome) -> Result<(), StreamEnd> {
        let ours = &self.cluster.cluster_id;
        // A node that has never been welcomed has no cluster ID, and accepts any.
        if !ours.is_empty() && *ours != welcome.cluster_id {
            return Err(StreamEnd::OtherCluster { ours: ours.clone(), theirs: welcome.cluster_id.clone() });
        }
        // Clear the server's name, so that the saved settings are the same for every server.
        let cluster = Welcome { server: String::new(), ..welcome.clone() };
        if self.cluster != cluster {
            self.cluster = cluster;
            self.shared.set_patience(&self.cluster);
            self.shared.set_cluster(cluster_facts(&self.greeting.servers, &self.cluster));
            // Only the settings have changed, so there are no deltas to save.
            self.saver.save(&self.cluster, Vec::new()).await;
        }
        // Certificate renewal and the DNS zone stream use this list. That stream also replaces it, so it can differ
        // even if the settings have not changed.
        self.certificate.set_servers(merge_servers(&self.greeting.servers, &self.cluster.servers));
        Ok(())
    }

    /// Applies all `parts` of an update to the view, saves them, and publishes the result to the reconcile loop.
    /// `sender` acknowledges the update once the kernel has it; [`super::sender`] describes that protocol.
    pub(super) async fn apply_update(
        &mut self,
        mut parts: Vec<NodeDelta>,
        sender: &mut StreamSender,
    ) -> Result<(), StreamEnd> {
        sender.start_spans(&mut parts, &self.greeting.hello.node_name);
        self.shared.apply_update(&parts)?;
        // Saving comes before publishing, so that a restart cannot roll the kernel back to an older view.
        // A handover ends with the next start of the agent, at which there may be no server to say so.
        if !self.failover.link.is_stopping() {
            self.saver.save(&self.cluster, parts).await;
        }
        let version = self.shared.publish();
        sender.expect_version(version);
        // The current progress may already call for an answer, such as a failure that persists. Otherwise the stream
        // acknowledges when the progress changes.
        self.acknowledge(sender).await
    }

    /// Passes the progress of the data plane to `sender`, once the policy rules have caught up with the view too.
    pub(super) async fn acknowledge(&mut self, sender: &mut StreamSender) -> Result<(), StreamEnd> {
        let mut progress = self.progress.borrow_and_update().clone();
        if let Some(policy) = &self.policy {
            let Some(combined) = policy.combine(progress) else { return Ok(()) };
            progress = combined;
        }
        sender.acknowledge(&progress).await
    }
}
