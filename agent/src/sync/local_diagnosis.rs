//! Answers diagnostic queries from this host, over a Unix socket. That needs no server and no user's credentials.
//!
//! A client sends one [`DataplaneQuery`] and closes its side, and the agent responds with one [`LocalDiagnosis`].
//!
//! Invariant: a response has only what the agent knows anyway, and a query changes nothing.

use super::certificate::NodeCertificate;
use crate::diagnostics::queries::DataplaneQueries;
use crate::failover::path_probe::Paths;
use crate::host::firewall::reach::Reach;
use crate::pods::workload::report::WorkloadReporter;
use crate::services::outlier::Ejections;
use crate::services::reconcile::status::AgentStatus;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::internal::v1::LocalDiagnosis;
use fairlead_proto::v1::{DataplaneAnswer, DataplaneQuery, HostReport, InactiveWorkloads, NodeProgress};
use prost::Message;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const SOCKET: &str = "diagnosis.sock";
const MAX_CONCURRENT_QUERIES: usize = 2;
/// Time limit for one query, on both sides.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The parts of the agent that a response is made from.
#[derive(Clone)]
pub(crate) struct LocalDiagnostics {
    pub dataplane: Arc<DataplaneQueries>,
    pub ejections: Ejections,
    /// `None` in dry-run mode.
    pub paths: Option<Paths>,
    /// `None` in dry-run mode.
    pub reach: Option<Reach>,
    pub status: Arc<AgentStatus>,
    pub certificate: Arc<NodeCertificate>,
    pub host: watch::Receiver<HostReport>,
    pub workloads: Arc<WorkloadReporter>,
    pub inactive_workloads: watch::Receiver<Option<InactiveWorkloads>>,
}

/// Sends a query to the agent that uses `state_dir`.
///
/// # Errors
/// Fails if no agent listens there, or it does not respond in time.
pub async fn ask(state_dir: &Path, query: &DataplaneQuery) -> io::Result<LocalDiagnosis> {
    let exchange = async {
        let mut stream = UnixStream::connect(state_dir.join(SOCKET)).await?;
        send(&mut stream, query).await?;
        let response: LocalDiagnosis = receive(&mut stream).await?;
        if response.node.is_none() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(response) }
    };
    tokio::time::timeout(TIMEOUT, exchange).await?
}

/// Answers queries until cancelled.
pub(crate) async fn serve(state_dir: PathBuf, diagnostics: LocalDiagnostics, cancel: CancellationToken) {
    let path = state_dir.join(SOCKET);
    let handle = |stream| tokio::time::timeout(TIMEOUT, diagnostics.clone().respond(stream));
    if let Err(error) = crate::runtime::local_socket::serve(&path, MAX_CONCURRENT_QUERIES, handle, &cancel).await {
        tracing::info!(%error, path = %path.display(), "failed to listen, so this node can be diagnosed only through a server");
        cancel.cancelled().await;
    }
}

impl LocalDiagnostics {
    async fn respond(self, mut stream: UnixStream) -> io::Result<()> {
        let answer = self.answer(receive(&mut stream).await?).await?;
        let connection = self.status.connection();
        let progress = self.dataplane.progress.borrow().clone();
        let node = NodeProgress {
            name: self.dataplane.facts.node_name.clone(),
            live: true,
            acknowledged: progress.applied,
            mode: self.dataplane.mode.to_owned(),
            error: progress.failed.map(|(_, error)| error).unwrap_or_default(),
            server: connection.clone().unwrap_or_default(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            commit: fairlead_proto::build_info::commit().to_owned(),
            certificate_ends_s: self.certificate.expiry_seconds(),
            workloads: self.workloads.latest(),
            host_conditions: self.host.borrow().conditions.clone(),
            ..NodeProgress::default()
        };
        let inactive_workloads = self.inactive_workloads.borrow().clone();
        let connection_error = connection.err().unwrap_or_default();
        send(
            &mut stream,
            &LocalDiagnosis { node: Some(node), connection_error, answer: Some(answer), inactive_workloads },
        )
        .await
    }

    async fn answer(&self, query: DataplaneQuery) -> io::Result<DataplaneAnswer> {
        if let Some(request) = query.exposure {
            let (dataplane, reach) = (self.dataplane.clone(), self.reach.clone());
            let answer = move || dataplane.add_exposure(DataplaneAnswer::default(), reach.as_ref(), &request);
            return Ok(tokio::task::spawn_blocking(answer).await?);
        }
        if query.only_ejections {
            return Ok(DataplaneAnswer { ejections: self.ejections.list(), ..DataplaneAnswer::default() });
        }
        if let Some(request) = query.paths {
            let paths = match &self.paths {
                Some(paths) => paths.test(request).await,
                None => None,
            };
            let error = if paths.is_some() { "" } else { "the agent cannot send test connections now" };
            return Ok(DataplaneAnswer { paths, error: error.to_owned(), ..DataplaneAnswer::default() });
        }
        let (dataplane, ejections) = (self.dataplane.clone(), self.ejections.clone());
        Ok(tokio::task::spawn_blocking(move || dataplane.answer_with_ejections(&query, &ejections)).await?)
    }
}

async fn send(stream: &mut UnixStream, message: &impl Message) -> io::Result<()> {
    stream.write_all(&message.encode_to_vec()).await?;
    stream.shutdown().await
}

async fn receive<M: Message + Default>(stream: &mut UnixStream) -> io::Result<M> {
    let mut bytes = Vec::new();
    stream.take(MAX_MESSAGE_BYTES as u64).read_to_end(&mut bytes).await?;
    Ok(M::decode(&*bytes)?)
}
