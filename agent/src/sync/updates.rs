//! Applies what a server sends to the view and to the state directory.

use super::sender::StreamSender;
use super::{StreamEnd, SyncClient, cluster_facts, merge_servers};
use crate::view::store::encode_snapshot;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::v1::{NodeDelta, Welcome};
use std::sync::PoisonError;

impl SyncClient {
    /// Checks that the server belongs to the node's cluster, and adopts the cluster's settings.
    pub(super) async fn on_welcome(&mut self, server: &str, welcome: &Welcome) -> Result<(), StreamEnd> {
        let ours = &self.cluster.cluster_id;
        if !ours.is_empty() && *ours != welcome.cluster_id {
            return Err(StreamEnd::OtherCluster { ours: ours.clone(), theirs: welcome.cluster_id.clone() });
        }
        // Clear the server's name, so that the saved settings are the same for every server.
        let cluster = Welcome { server: String::new(), ..welcome.clone() };
        if self.cluster != cluster {
            self.cluster = cluster;
            self.shared.set_cluster(cluster_facts(&self.greeting.servers, &self.cluster));
            self.save_snapshot().await;
        }
        self.certificate.set_servers(merge_servers(&self.greeting.servers, &self.cluster.servers));
        metrics::gauge!("fairlead_agent_connected").set(1.0);
        self.status.set_server(Some(server.to_owned()));
        tracing::info!(server, name = welcome.server, cluster = welcome.cluster_id, "connected");
        Ok(())
    }

    /// Applies a complete update to the view, saves it, and only then publishes it.
    pub(super) async fn apply_update(
        &mut self,
        mut parts: Vec<NodeDelta>,
        sender: &mut StreamSender,
    ) -> Result<(), StreamEnd> {
        sender.start_spans(&mut parts, &self.greeting.hello.node_name);
        let is_full_view = parts.first().is_some_and(|part| part.from.is_none());
        self.shared.apply_update(&parts)?;
        let appended = if is_full_view {
            Ok(false)
        } else {
            self.store.lock().unwrap_or_else(PoisonError::into_inner).append(&parts)
        };
        if !matches!(appended, Ok(true)) {
            self.save_snapshot().await;
        }
        sender.pending_ack = Some(self.shared.publish());
        sender.reported_failure = None;
        let progress = self.progress.borrow().clone();
        sender.acknowledge(&progress).await
    }

    /// Writes a snapshot of the view. Failures are only logged, so that a full disk does not prevent programming the
    /// kernel.
    async fn save_snapshot(&mut self) {
        let bytes = self.shared.with_view(|view| encode_snapshot(&self.cluster, view));
        let store = self.store.clone();
        let write = move || store.lock().unwrap_or_else(PoisonError::into_inner).write_snapshot(&bytes);
        let written = spawn_blocking(write).await.unwrap_or_else(|error| Err(std::io::Error::other(error)));
        match &written {
            Err(error) if self.last_save_ok => {
                tracing::error!(%error, "failed to save the view; after a restart, the rules will stay unchanged until a server is \
                     reachable");
            }
            Ok(()) if !self.last_save_ok => tracing::info!("saved the view after earlier failures"),
            _ => {}
        }
        self.last_save_ok = written.is_ok();
    }
}
