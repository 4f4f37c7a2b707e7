//! A mock gRPC server with canned objects and injectable failures, and helpers that run the real binary against it.

use fairlead_proto::model::Key;
use fairlead_proto::v1::objects_server::{Objects, ObjectsServer};
use fairlead_proto::v1::*;
use prost::Message as _;
use std::collections::{BTreeMap, VecDeque};
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Code, Request, Response, Status};

/// How the mock responds to a call.
#[derive(Clone, Debug)]
pub enum Reaction {
    /// Responds normally.
    Respond,
    /// Returns an error with [`Problem`] details.
    Reject(Code, Problem),
    /// Returns an error without details, as a broken connection does.
    Disconnect,
    /// Never responds.
    Hang,
}

/// A [`Mock`]'s canned data, queued reactions and recorded requests.
#[derive(Default)]
pub struct MockState {
    /// The stored objects.
    pub objects: BTreeMap<Key, Object>,
    /// Reactions to the next writes. When the queue is empty, writes succeed.
    pub write_reactions: VecDeque<Reaction>,
    /// Reactions to the next reads. When the queue is empty, reads succeed.
    pub read_reactions: VecDeque<Reaction>,
    /// The options, including the request ID, of each write received.
    pub write_options: Vec<WriteOptions>,
    /// The input of each create, apply and update received.
    pub inputs: Vec<Input>,
    /// The delete requests received.
    pub deletes: Vec<DeleteRequest>,
    /// The `min_revision` of each read received.
    pub min_revisions: Vec<u64>,
    /// The list requests received.
    pub lists: Vec<ListRequest>,
    /// The `from_revision` of each watch received.
    pub watch_revisions: Vec<u64>,
    /// Events for the next watches. Each stream ends after its events. When the queue is empty, new streams stay open
    /// and idle.
    pub streams: VecDeque<Vec<WatchResponse>>,
    /// The effect reported for deletes. Defaults to [`WriteEffect::Deleted`].
    pub delete_effect: Option<WriteEffect>,
    /// The response to `Status`.
    pub status: StatusResponse,
    /// The response to `WaitProgrammed`.
    pub programmed: WaitProgrammedResponse,
    /// The events returned by `History`.
    pub history: Vec<HistoryEvent>,
    /// The response to `Dataplane` and `Reach`. If `None`, they fail as if the node were not connected.
    pub dataplane: Option<DataplaneResponse>,
    /// The `Dataplane` and `Reach` requests received.
    pub dataplane_requests: Vec<DataplaneRequest>,
    revision: u64,
}

/// A running mock server.
#[derive(Clone)]
pub struct Mock {
    /// The state shared between the server and the test.
    pub state: Arc<Mutex<MockState>>,
    /// The listening address, as `host:port`.
    pub address: String,
}

impl Mock {
    /// Starts a mock on a free loopback port.
    pub async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let state = Arc::new(Mutex::new(MockState { revision: 41, ..MockState::default() }));
        let mock = Self { state, address };
        let router = tonic::transport::Server::builder()
            .add_service(ObjectsServer::new(mock.clone()))
            .add_service(cluster_server::ClusterServer::new(mock.clone()));
        tokio::spawn(router.serve_with_incoming(TcpListenerStream::new(listener)));
        mock
    }

    /// Adds the objects described by `manifests`.
    pub fn with_objects(self, manifests: &[serde_json::Value]) -> Self {
        for manifest in manifests {
            let object = fairlead_proto::manifest::decode(manifest).unwrap().object;
            self.state.lock().unwrap().objects.insert(object.key(), object);
        }
        self
    }

    /// Queues reactions for the next writes.
    pub fn queue_write_reactions(&self, reactions: &[Reaction]) {
        self.state.lock().unwrap().write_reactions.extend(reactions.iter().cloned());
    }

    async fn react(&self, reaction: Option<Reaction>) -> Result<(), Status> {
        match reaction.unwrap_or(Reaction::Respond) {
            Reaction::Respond => Ok(()),
            Reaction::Reject(code, problem) => {
                Err(Status::with_details(code, "see the detail", problem.encode_to_vec().into()))
            }
            Reaction::Disconnect => Err(Status::new(Code::Unavailable, "connection reset")),
            Reaction::Hang => std::future::pending().await,
        }
    }

    async fn write(
        &self,
        input: Option<Input>,
        options: Option<WriteOptions>,
        effect: WriteEffect,
    ) -> Result<Response<ObjectResponse>, Status> {
        let options = options.unwrap_or_default();
        let reaction = {
            let mut state = self.state.lock().unwrap();
            state.write_options.push(options.clone());
            state.inputs.extend(input.clone());
            state.write_reactions.pop_front()
        };
        self.react(reaction).await?;
        let mut object = match input.and_then(|input| input.form) {
            Some(input::Form::Object(object)) => object,
            Some(input::Form::ManifestJson(text)) => {
                let value = serde_json::from_str(&text).unwrap();
                fairlead_proto::manifest::decode(&value).unwrap().object
            }
            None => return Err(Status::invalid_argument("no input")),
        };
        let mut state = self.state.lock().unwrap();
        state.revision += 1;
        let revision = state.revision;
        if let Some(metadata) = object.metadata_mut() {
            metadata.revision = revision;
            if metadata.namespace.is_empty() {
                metadata.namespace = options.default_namespace;
            }
        }
        state.objects.insert(object.key(), object.clone());
        Ok(Response::new(ObjectResponse {
            object: Some(object),
            revision,
            effect: effect as i32,
            warnings: vec!["mind this".into()],
            ..ObjectResponse::default()
        }))
    }

    async fn read(&self, min_revision: u64) -> Result<u64, Status> {
        let reaction = {
            let mut state = self.state.lock().unwrap();
            state.min_revisions.push(min_revision);
            state.read_reactions.pop_front()
        };
        self.react(reaction).await?;
        Ok(self.state.lock().unwrap().revision)
    }
}

#[tonic::async_trait]
impl Objects for Mock {
    type WatchStream = ReceiverStream<Result<WatchResponse, Status>>;

    async fn create(&self, request: Request<CreateRequest>) -> Result<Response<ObjectResponse>, Status> {
        let request = request.into_inner();
        self.write(request.input, request.options, WriteEffect::Created).await
    }

    async fn apply(&self, request: Request<ApplyRequest>) -> Result<Response<ObjectResponse>, Status> {
        let request = request.into_inner();
        self.write(request.input, request.options, WriteEffect::Configured).await
    }

    async fn update(&self, request: Request<UpdateRequest>) -> Result<Response<ObjectResponse>, Status> {
        let request = request.into_inner();
        self.write(request.input, request.options, WriteEffect::Configured).await
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<ObjectResponse>, Status> {
        let request = request.into_inner();
        let key = Key::from_wire(request.key.as_ref().unwrap());
        let (reaction, effect) = {
            let mut state = self.state.lock().unwrap();
            state.write_options.extend(request.options.clone());
            state.deletes.push(request);
            (state.write_reactions.pop_front(), state.delete_effect)
        };
        self.react(reaction).await?;
        let mut state = self.state.lock().unwrap();
        let object = state.objects.remove(&key).ok_or_else(|| not_found(&key))?;
        let effect = effect.unwrap_or(WriteEffect::Deleted) as i32;
        Ok(Response::new(ObjectResponse { object: Some(object), revision: 50, effect, ..ObjectResponse::default() }))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<ObjectResponse>, Status> {
        let request = request.into_inner();
        let revision = self.read(request.min_revision).await?;
        let key = Key::from_wire(request.key.as_ref().unwrap());
        let object = self.state.lock().unwrap().objects.get(&key).cloned().ok_or_else(|| not_found(&key))?;
        Ok(Response::new(ObjectResponse { object: Some(object), revision, ..ObjectResponse::default() }))
    }

    async fn revisions(&self, _: Request<RevisionsRequest>) -> Result<Response<RevisionsResponse>, Status> {
        Err(Status::unimplemented("the mock does not keep revision history"))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let request = request.into_inner();
        let revision = self.read(request.min_revision).await?;
        let mut state = self.state.lock().unwrap();
        let matching = state.objects.iter().filter(|(key, _)| {
            key.kind == request.kind() && (request.namespace.is_empty() || key.namespace == request.namespace)
        });
        let skipped: usize = request.continue_token.parse().unwrap_or(0);
        let matching: Vec<Object> = matching.skip(skipped).map(|(_, object)| object.clone()).collect();
        let page_len = if request.limit == 0 { matching.len() } else { matching.len().min(request.limit as usize) };
        let continue_token = if page_len < matching.len() { (skipped + page_len).to_string() } else { String::new() };
        state.lists.push(request);
        Ok(Response::new(ListResponse { items: matching[..page_len].to_vec(), revision, continue_token, remaining: 0 }))
    }

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (sender, stream) = mpsc::channel(16);
        let events = {
            let mut state = self.state.lock().unwrap();
            state.watch_revisions.push(request.into_inner().from_revision);
            state.streams.pop_front()
        };
        tokio::spawn(async move {
            let stay_open = events.is_none();
            for event in events.into_iter().flatten() {
                let _ = sender.send(Ok(event)).await;
            }
            if stay_open {
                sender.closed().await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

#[tonic::async_trait]
impl cluster_server::Cluster for Mock {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(self.state.lock().unwrap().status.clone()))
    }

    async fn wait_programmed(
        &self,
        _: Request<WaitProgrammedRequest>,
    ) -> Result<Response<WaitProgrammedResponse>, Status> {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        Ok(Response::new(self.state.lock().unwrap().programmed.clone()))
    }

    async fn dataplane(&self, request: Request<DataplaneRequest>) -> Result<Response<DataplaneResponse>, Status> {
        let mut state = self.state.lock().unwrap();
        state.dataplane_requests.push(request.into_inner());
        let response = state.dataplane.clone().map(Response::new);
        response.ok_or_else(|| Status::not_found("node \"x\" is not connected to any server"))
    }

    async fn reach(&self, request: Request<DataplaneRequest>) -> Result<Response<DataplaneResponse>, Status> {
        self.dataplane(request).await
    }

    async fn history(&self, _: Request<HistoryRequest>) -> Result<Response<HistoryResponse>, Status> {
        Ok(Response::new(HistoryResponse { events: self.state.lock().unwrap().history.clone(), revision: 9 }))
    }
}

fn not_found(key: &Key) -> Status {
    let problem = Problem {
        reason: "NotFound".into(),
        message: format!("{key} not found"),
        key: Some(key.to_wire()),
        ..Problem::default()
    };
    Status::with_details(Code::NotFound, "see the detail", problem.encode_to_vec().into())
}

/// The exit code and output of one CLI invocation.
#[derive(Debug)]
pub struct CliOutput {
    /// Exit code.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// Runs the binary with `--insecure` against `servers`.
pub async fn fairlead(servers: &[&Mock], args: &[&str], stdin: &str) -> CliOutput {
    let addresses: Vec<&str> = servers.iter().map(|mock| mock.address.as_str()).collect();
    let mut full_args = vec!["--insecure".to_owned(), "--server".to_owned(), addresses.join(",")];
    full_args.extend(args.iter().map(|&arg| arg.to_owned()));
    run(full_args, stdin.to_owned()).await
}

/// Runs the binary with exactly `args`, ignoring any client settings in the environment.
pub async fn run(args: Vec<String>, stdin: String) -> CliOutput {
    tokio::task::spawn_blocking(move || {
        use std::io::Write as _;
        let mut command = Command::new(env!("CARGO_BIN_EXE_fairlead"));
        for name in ["FAIRLEAD_CONFIG", "FAIRLEAD_SERVER", "FAIRLEAD_INSECURE"] {
            command.env_remove(name);
        }
        let mut child =
            command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let _ = child.stdin.take().unwrap().write_all(stdin.as_bytes());
        let Output { status, stdout, stderr } = child.wait_with_output().unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        CliOutput { code: status.code().unwrap_or(-1), stdout: text(stdout), stderr: text(stderr) }
    })
    .await
    .unwrap()
}
