//! The `PeerReads` gRPC service and its client: a follower's ReadIndex requests on one stream, which costs less than an
//! RPC for each.
//!
//! Invariant: a stream is reused only if every request on it has been answered, so a response always belongs to the
//! latest request.

use crate::raft::peers::Peers;
use crate::raft::service::{PeerService, split_request};
use fairlead_proto::internal::v1::peer_reads_client::PeerReadsClient;
use fairlead_proto::internal::v1::{ReadIndexRequest, ReadIndexResponse, peer_reads_server};
use fairlead_proto::lock::MutexExt as _;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use std::sync::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

#[tonic::async_trait]
impl peer_reads_server::PeerReads for PeerService {
    type ReadIndexStream = BoxStream<'static, Result<ReadIndexResponse, Status>>;

    async fn read_index(
        &self,
        request: Request<Streaming<ReadIndexRequest>>,
    ) -> Result<Response<Self::ReadIndexStream>, Status> {
        let (caller, requests) = split_request(request);
        let context = std::sync::Arc::new((self.clone(), caller));
        let responses = requests.and_then(move |request| {
            let context = context.clone();
            async move { context.0.serve_read_index(&context.1, request).await }
        });
        Ok(Response::new(responses.boxed()))
    }
}

/// Requests read indexes from the leader, one at a time.
#[derive(Default)]
pub(in crate::raft) struct ReadIndexClient(Mutex<Option<(u64, Transport)>>);

/// How to reach one leader.
enum Transport {
    Stream(mpsc::Sender<ReadIndexRequest>, Box<Streaming<ReadIndexResponse>>),
    /// The leader is of a release without `PeerReads`.
    Unary,
}

impl ReadIndexClient {
    /// Sends `request` to `leader`. If this fails or is cancelled, the next call opens a new stream.
    pub(in crate::raft) async fn request(
        &self,
        peers: &Peers,
        leader: u64,
        request: ReadIndexRequest,
    ) -> Result<u64, Status> {
        let unknown = || Status::unavailable("the leader's address is not known to this member");
        let closed = || Status::unavailable("the leader closed the stream");
        let known = self.0.locked().take().filter(|(id, _)| *id == leader);
        let mut transport = match known {
            Some((_, transport)) => transport,
            None => {
                let (requests, queue) = mpsc::channel(1);
                let mut client = PeerReadsClient::new(peers.channel(leader).ok_or_else(unknown)?);
                match client.read_index(ReceiverStream::new(queue)).await {
                    Ok(responses) => Transport::Stream(requests, Box::new(responses.into_inner())),
                    Err(status) if status.code() == Code::Unimplemented => Transport::Unary,
                    Err(status) => return Err(status),
                }
            }
        };
        let response = match &mut transport {
            Transport::Stream(requests, responses) => {
                requests.send(request).await.map_err(|_| closed())?;
                responses.message().await?.ok_or_else(closed)?
            }
            Transport::Unary => peers.client(leader).ok_or_else(unknown)?.read_index(request).await?.into_inner(),
        };
        *self.0.locked() = Some((leader, transport));
        Ok(response.index)
    }
}
