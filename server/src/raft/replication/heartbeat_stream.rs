//! The `PeerHeartbeats` gRPC service and its client: a leader's heartbeats on one stream, which takes half the packets
//! of an RPC for each.
//!
//! Invariant: a stream is reused only if every heartbeat on it has been answered, so a response always belongs to the
//! latest one. Linearizable reads depend on that.

use crate::raft::peers::connections::Connection;
use crate::raft::service::{PeerService, split_request};
use fairlead_proto::internal::v1::peer_health_client::PeerHealthClient;
use fairlead_proto::internal::v1::peer_heartbeats_client::PeerHeartbeatsClient;
use fairlead_proto::internal::v1::{AppendRequest, AppendResponse, peer_heartbeats_server};
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

#[tonic::async_trait]
impl peer_heartbeats_server::PeerHeartbeats for PeerService {
    type HeartbeatStream = BoxStream<'static, Result<AppendResponse, Status>>;

    async fn heartbeat(
        &self,
        request: Request<Streaming<AppendRequest>>,
    ) -> Result<Response<Self::HeartbeatStream>, Status> {
        let (caller, requests) = split_request(request);
        let context = Arc::new((self.clone(), caller));
        let responses = requests.and_then(move |request| {
            let context = context.clone();
            async move {
                let (service, caller) = &*context;
                service.serve_heartbeat(caller, request).await
            }
        });
        Ok(Response::new(responses.boxed()))
    }
}

/// How the last heartbeat reached a member.
pub(in crate::raft) struct HeartbeatRoute {
    connection: Connection,
    /// `None` if the member is of a release without `PeerHeartbeats`.
    stream: Option<OpenStream>,
}

struct OpenStream {
    requests: mpsc::Sender<AppendRequest>,
    responses: Streaming<AppendResponse>,
}

/// Sends a heartbeat on `connection`. Returns the response, and the route for the next heartbeat.
pub(in crate::raft) async fn send(
    previous: Option<HeartbeatRoute>,
    connection: Connection,
    request: AppendRequest,
) -> Result<(AppendResponse, HeartbeatRoute), Status> {
    let closed = || Status::unavailable("the member closed the stream");
    let mut stream = match previous.filter(|route| route.connection.is_same_as(&connection)) {
        Some(HeartbeatRoute { stream: Some(stream), .. }) => {
            stream.requests.send(request.clone()).await.map_err(|_| closed())?;
            Some(stream)
        }
        Some(HeartbeatRoute { stream: None, .. }) => None,
        None => open(&connection, request.clone()).await?,
    };
    let response = match &mut stream {
        Some(stream) => stream.responses.message().await?.ok_or_else(closed)?,
        None => PeerHealthClient::new(connection.channel.clone()).heartbeat(request).await?.into_inner(),
    };
    Ok((response, HeartbeatRoute { connection, stream }))
}

/// Opens a stream that starts with `first`, so that opening takes no round trip of its own.
async fn open(connection: &Connection, first: AppendRequest) -> Result<Option<OpenStream>, Status> {
    let (requests, queue) = mpsc::channel(1);
    let mut client = PeerHeartbeatsClient::new(connection.channel.clone());
    match client.heartbeat(stream::iter([first]).chain(ReceiverStream::new(queue))).await {
        Ok(responses) => Ok(Some(OpenStream { requests, responses: responses.into_inner() })),
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        Err(status) => Err(status),
    }
}
