//! A mock sync server that lets a test receive the agent's messages and send its own.

use fairlead_proto::v1::node_sync_server::{NodeSync, NodeSyncServer};
use fairlead_proto::v1::{
    AgentMessage, DataplaneAnswer, DataplaneQuery, Hello, NodeDelta, PodReadiness, ServerMessage, Welcome,
    agent_message::Kind, server_message,
};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The server side of an agent's sync stream.
pub struct AgentStream {
    /// The agent's first message.
    pub hello: Hello,
    /// The agent's subsequent messages.
    pub inbound: mpsc::Receiver<Kind>,
    /// Pod reports that arrived while waiting for an acknowledgement; the two can arrive in either order.
    buffered_reports: Vec<PodReadiness>,
    outbound: mpsc::Sender<Result<ServerMessage, Status>>,
}

impl AgentStream {
    pub async fn send(&self, kind: server_message::Kind) {
        self.outbound.send(Ok(ServerMessage { kind: Some(kind) })).await.unwrap();
    }

    pub async fn send_welcome(&self) {
        self.send(server_message::Kind::Welcome(Welcome {
            cluster_id: "c1".into(),
            server: "n1".into(),
            ..Welcome::default()
        }))
        .await;
    }

    pub async fn send_delta(&self, delta: NodeDelta) {
        self.send(server_message::Kind::Delta(delta)).await;
    }

    pub async fn next(&mut self) -> Kind {
        tokio::time::timeout(TIMEOUT, self.inbound.recv())
            .await
            .expect("timed out waiting for a message")
            .expect("the agent closed the stream")
    }

    /// Returns the first value that `select` finds in a message, and discards the messages before it.
    pub async fn find<T>(&mut self, mut select: impl FnMut(Kind) -> Option<T>) -> T {
        let search = async {
            loop {
                if let Some(found) = select(self.inbound.recv().await.expect("the agent closed the stream")) {
                    return found;
                }
            }
        };
        tokio::time::timeout(TIMEOUT * 3, search).await.expect("timed out waiting for a matching message")
    }

    /// Sends a query and returns its answer.
    pub async fn query(&mut self, query: DataplaneQuery) -> DataplaneAnswer {
        let id = query.query_id;
        self.send(server_message::Kind::DataplaneQuery(query)).await;
        self.find(|message| match message {
            Kind::Dataplane(answer) if answer.query_id == id => Some(answer),
            _ => None,
        })
        .await
    }

    /// Returns the revision of the next acknowledgement. Buffers pod reports and discards other messages.
    pub async fn next_applied(&mut self) -> u64 {
        loop {
            match self.next().await {
                Kind::Applied(applied) => return applied.revision,
                Kind::Failed(failed) => panic!("the agent failed to apply a revision: {}", failed.error),
                Kind::PodStatus(report) => self.buffered_reports.extend(report.pods),
                _ => {}
            }
        }
    }

    /// Returns the next report for the pod `name` that satisfies `predicate`.
    pub async fn next_report(&mut self, name: &str, predicate: impl Fn(&PodReadiness) -> bool) -> PodReadiness {
        let is_match = |pod: &PodReadiness| pod.name == name && predicate(pod);
        if let Some(index) = self.buffered_reports.iter().position(is_match) {
            return self.buffered_reports.remove(index);
        }
        loop {
            if let Kind::PodStatus(report) = self.next().await
                && let Some(pod) = report.pods.into_iter().find(is_match)
            {
                return pod;
            }
        }
    }
}

#[derive(Clone)]
struct MockSync(mpsc::Sender<AgentStream>);

#[tonic::async_trait]
impl NodeSync for MockSync {
    type SyncStream = ReceiverStream<Result<ServerMessage, Status>>;

    async fn sync(&self, request: Request<Streaming<AgentMessage>>) -> Result<Response<Self::SyncStream>, Status> {
        let mut inbound = request.into_inner();
        let Some(AgentMessage { kind: Some(Kind::Hello(hello)) }) = inbound.message().await? else {
            return Err(Status::invalid_argument("no hello"));
        };
        let (forward, received) = mpsc::channel(1000);
        let (outbound, stream) = mpsc::channel(16);
        tokio::spawn(async move {
            while let Ok(Some(AgentMessage { kind: Some(kind) })) = inbound.message().await {
                if forward.send(kind).await.is_err() {
                    return;
                }
            }
        });
        let _ = self.0.send(AgentStream { hello, inbound: received, buffered_reports: Vec::new(), outbound }).await;
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// Starts a mock server. Returns its address and a receiver of incoming streams.
pub async fn start_server() -> (String, mpsc::Receiver<AgentStream>) {
    start_server_on(std::net::TcpListener::bind("127.0.0.1:0").unwrap())
}

/// Like [`start_server`], on a listener that may be in another network namespace.
pub fn start_server_on(listener: std::net::TcpListener) -> (String, mpsc::Receiver<AgentStream>) {
    listener.set_nonblocking(true).unwrap();
    let listener = TcpListener::from_std(listener).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (streams, received) = mpsc::channel(10);
    let service = NodeSyncServer::new(MockSync(streams));
    tokio::spawn(
        tonic::transport::Server::builder().add_service(service).serve_with_incoming(TcpListenerStream::new(listener)),
    );
    (address, received)
}

/// Starts a server that accepts streams and keeps their connections alive but never responds. Returns its address.
pub async fn start_unresponsive_server() -> String {
    struct Unresponsive;
    #[tonic::async_trait]
    impl NodeSync for Unresponsive {
        type SyncStream = ReceiverStream<Result<ServerMessage, Status>>;

        async fn sync(&self, _: Request<Streaming<AgentMessage>>) -> Result<Response<Self::SyncStream>, Status> {
            std::future::pending().await
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let serving = tonic::transport::Server::builder().add_service(NodeSyncServer::new(Unresponsive));
    tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));
    address
}

/// Waits for an agent to open a stream.
pub async fn accept_stream(streams: &mut mpsc::Receiver<AgentStream>) -> AgentStream {
    tokio::time::timeout(TIMEOUT, streams.recv()).await.expect("timed out waiting for a stream").unwrap()
}
