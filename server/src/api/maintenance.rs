//! The `Maintenance` gRPC service: streams consistent snapshots for backups, and reports server diagnostics.

use crate::api::audit_log::Audit;
use crate::api::guard::caller;
use crate::api::status;
use crate::raft::Consensus;
use crate::runtime::metrics::RenderMetrics;
use crate::runtime::time::{now_ms, rfc3339};
use crate::storage::backup;
use fairlead_proto::v1::{
    DiagnoseRequest, DiagnoseResponse, Kind, SaveSnapshotRequest, SnapshotPart, maintenance_server,
};
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::api::maintenance::*;

/// Maximum size of a snapshot chunk, in bytes. gRPC clients accept 4 MiB by default, and one record can be larger.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of concurrent snapshot saves. Each occupies a thread until the client has read it.
pub const MAX_CONCURRENT_SNAPSHOTS: usize = 4;
/// Time the client has to make space for the next chunk before the save is aborted.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of chunks buffered for the client.
const BUFFERED_CHUNKS: usize = 4;

type ChunkResult = Result<SnapshotPart, Status>;

/// Implements the `Maintenance` gRPC service.
#[derive(Clone)]
pub struct MaintenanceService {
    /// This member's Raft handle.
    pub consensus: Consensus,
    /// The audit log, if enabled. Saves are audited because a snapshot contains the CA keys.
    pub audit: Option<Arc<Audit>>,
    /// This server's settings as a JSON object, without secrets.
    pub settings: Arc<str>,
    /// Renders this server's metrics.
    pub render: RenderMetrics,
    /// Limits concurrent snapshot saves to [`MAX_CONCURRENT_SNAPSHOTS`].
    pub turns: Arc<Semaphore>,
}

#[tonic::async_trait]
impl maintenance_server::Maintenance for MaintenanceService {
    type SaveSnapshotStream = ReceiverStream<ChunkResult>;

    async fn save_snapshot(
        &self,
        request: Request<SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        let identity = caller(&request);
        let permit = self.turns.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "{MAX_CONCURRENT_SNAPSHOTS} snapshots are already being saved; retry when one has finished"
            ))
        })?;
        if !request.into_inner().stale {
            self.consensus.read().await.map_err(|error| status::read_failed(&error))?;
        } else if !self.consensus.health().has_complete_data() {
            // A member that is only behind or cut off must hand out its state, which may be the last copy.
            return Err(status::read_failed(&self.consensus.refusal()));
        }
        let (view, position) = self.consensus.snapshot_with_position();
        let revision = view.state.revision();
        if let Some(audit) = &self.audit {
            audit.record_outcome(&identity, "SaveSnapshot", "snapshot", Ok(revision));
        }
        let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
        let runtime = Handle::current();
        let settings: serde_json::Value = serde_json::from_str(&self.settings).unwrap_or_default();
        tokio::task::spawn_blocking(move || {
            let written = backup::write_with_domain(
                BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(sender.clone(), runtime.clone())),
                &view,
                position,
                settings["clusterDomain"].as_str().unwrap_or_default(),
            );
            let final_chunk = match written {
                Ok(()) => Ok(SnapshotPart { revision, last: true, ..SnapshotPart::default() }),
                Err(error) => Err(Status::internal(error.to_string())),
            };
            // Ignore the error: the client has disconnected or stopped reading.
            let _ = runtime.block_on(sender.send_timeout(final_chunk, SEND_TIMEOUT));
            drop(permit);
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn diagnose(&self, _: Request<DiagnoseRequest>) -> Result<Response<DiagnoseResponse>, Status> {
        let snapshot = self.consensus.local_snapshot();
        let count = |kind: Kind| (kind.plural().to_owned(), snapshot.state.count_of(kind) as u64);
        Ok(Response::new(DiagnoseResponse {
            server: self.consensus.status().name,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            at: rfc3339(now_ms()),
            settings_json: self.settings.to_string(),
            raft: self.consensus.describe_raft(),
            metrics: (self.render)(),
            objects: Kind::ALL.into_iter().map(count).collect(),
        }))
    }
}

/// Sends written bytes as snapshot chunks. A slow client blocks only this writer, for at most [`SEND_TIMEOUT`] per
/// chunk.
struct ChunkWriter(mpsc::Sender<ChunkResult>, Handle);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let part = SnapshotPart { data: bytes.to_vec(), ..SnapshotPart::default() };
        self.1.block_on(self.0.send_timeout(Ok(part), SEND_TIMEOUT)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_record_is_sent_in_small_chunks() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (sender, mut receiver) = mpsc::channel(64);
        let record: Vec<u8> = (0..=250).cycle().take(5 << 20).collect();
        ChunkWriter(sender, runtime.handle().clone()).write_all(&record).unwrap();
        let chunks: Vec<_> = std::iter::from_fn(|| receiver.try_recv().ok()).map(|part| part.unwrap().data).collect();
        assert!(chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES));
        assert!(chunks.concat() == record);
    }
}
