//! The `NodeSync` gRPC service. It bypasses tonic's codec because its responses are pre-encoded.

use crate::pki::Identity;
use crate::sync::session::{Session, Sessions};
use crate::transport::grpc::call::Call;
use crate::transport::grpc::framed::{self, SendFuture};
use crate::transport::grpc::stream::MessageSender;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::v1::{AgentMessage, agent_message, node_sync_server};
use futures::FutureExt as _;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

/// The path of the service's only method.
const SYNC_PATH: &str = "/fairlead.v1.NodeSync/Sync";

/// The `NodeSync` service, which runs one session per call.
#[derive(Clone)]
pub struct NodeSyncService(pub Arc<Sessions>);

impl NamedService for NodeSyncService {
    const NAME: &'static str = node_sync_server::SERVICE_NAME;
}

impl Service<http::Request<Body>> for NodeSyncService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let sessions = self.0.clone();
        Box::pin(async move {
            if request.uri().path() != SYNC_PATH {
                return Ok(Status::unimplemented("").into_http());
            }
            Ok(framed::streaming_response(|sender| {
                open_session(sessions, Call::new(request, MAX_MESSAGE_BYTES), sender)
            })
            .await)
        })
    }
}

async fn open_session(
    sessions: Arc<Sessions>,
    mut inbound: Call<AgentMessage>,
    outbound: MessageSender,
) -> Result<SendFuture, Status> {
    let first = tokio::time::timeout(Duration::from_secs(10), inbound.message())
        .await
        .map_err(|_| Status::deadline_exceeded("no Hello within 10 s"))??;
    let Some(AgentMessage { kind: Some(agent_message::Kind::Hello(hello)) }) = first else {
        return Err(Status::invalid_argument("the first message of a stream must be Hello"));
    };
    if let identity @ Identity::Node(name) = &inbound.who
        && *name != hello.node_name
    {
        return Err(Status::permission_denied(format!(
            "{identity} cannot sync as node {:?}; a node may only act under its own name",
            hello.node_name
        )));
    }
    if let Some(reason) = sessions.consensus.stall_error() {
        return Err(Status::unavailable(reason));
    }
    let session = Session::open(sessions, hello, outbound).await?;
    Ok(Box::pin(session.run(inbound).map(Ok)))
}
