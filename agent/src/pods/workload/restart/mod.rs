//! Takes a unit or its containers through a restart without losing requests: it waits for their turn, drains them, and
//! keeps the turn until the new copy is in service. The client restarts the program, never the agent.
//!
//! Invariants:
//! - Every wait has a limit, and a copy that was not replaced returns to its Services.
//! - One request at a time is in charge of a workload. A later one inherits its turn.

mod holds;
pub mod protocol;
mod session;
mod subject;
mod turn;

pub(crate) use holds::Holds;

use crate::pods::open_connections::OpenConnections;
use crate::pods::workload::containers::link::EngineLink;
use crate::pods::workload::discovered::Discovered;
use crate::pods::workload::hold::{self, ContainerSelector, HoldContext};
use crate::pods::workload::unit_name::Aliases;
use fairlead_proto::lock::MutexExt as _;
use protocol::{Event, HEARTBEAT_INTERVAL, Purpose, Request, Target, read_line};
use session::{Client, ClientState, Session};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use subject::{Host, Subject};
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use turn::Turn;

/// Maximum number of concurrent requests, which allows one for each workload.
const MAX_CONCURRENT_REQUESTS: usize = 512;
const MAX_QUEUED_EVENTS: usize = 64;
/// How long a client may take to send its request, and the agent to read the sources of workloads.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request waits for its target to become a workload.
const NEW_WORKLOAD_TIMEOUT: Duration = Duration::from_millis(1_500);

/// What restarts need of the agent's other tasks.
#[derive(Clone)]
pub(crate) struct RestartContext {
    pub node: String,
    pub cluster: HoldContext,
    pub discovered: watch::Receiver<Option<Arc<Discovered>>>,
    pub aliases: watch::Receiver<Aliases>,
    pub engines: EngineLink,
    pub holds: Holds,
    pub connections: OpenConnections,
}

impl RestartContext {
    fn with_host<T>(&self, read: impl FnOnce(&Host<'_>) -> T) -> T {
        let discovered = self.discovered.borrow().clone().unwrap_or_default();
        let (inventories, aliases) = (self.engines.inventories.borrow(), self.aliases.borrow());
        read(&Host { desired: &discovered.desired, inventories: &inventories, aliases: &aliases })
    }

    /// Returns what a request is about.
    async fn resolve(&self, request: &Request) -> Result<Subject, String> {
        let mut discovered = self.discovered.clone();
        let has_scanned = discovered.wait_for(|all| all.as_ref().is_some_and(|all| all.has_scanned));
        if !timeout(START_TIMEOUT, has_scanned).await.is_ok_and(|scanned| scanned.is_ok()) {
            return Err("the agent has not read all sources of workloads yet".to_owned());
        }
        if let Target::Any(name) | Target::Container(name) | Target::ComposeProject(name) = &request.target {
            let selectors =
                vec![ContainerSelector::Name(name.clone()), ContainerSelector::ComposeProject(name.clone())];
            hold::rescan(selectors, &self.cluster, &self.engines).await?;
        }
        let may_be_new =
            matches!(request.purpose, Purpose::Deploy(options) | Purpose::Confirm(options) if options.has_command);
        let resolve = || self.with_host(|host| host.resolve(&request.target, may_be_new));
        // `expose` does not wait for the agent to read the file of a unit that is stopped.
        let _ =
            timeout(NEW_WORKLOAD_TIMEOUT, async { while resolve().is_err() && discovered.changed().await.is_ok() {} })
                .await;
        resolve()
    }
}

/// The request that is in charge of a workload.
#[derive(Clone)]
struct Owner {
    purpose: Purpose,
    client: watch::Receiver<ClientState>,
    turn: Arc<Turn>,
    replaced: CancellationToken,
}

/// The owners, by the name of their subject.
#[derive(Default)]
struct Owners(Mutex<BTreeMap<String, Owner>>);

impl Owners {
    /// Puts a request in charge. Fails if the present owner's client is still at work.
    fn claim(&self, name: &str, mut new: Owner) -> Option<Owner> {
        let is_companion = |owner: &Owner| matches!(owner.purpose, Purpose::UnitRestart | Purpose::UnitStop);
        let mut owners = self.0.locked();
        if let Some(old) = owners.get(name) {
            // A unit has one companion, so its earlier request is over.
            let is_over = *old.client.borrow() == ClientState::Gone || (is_companion(old) && is_companion(&new));
            if !is_over {
                return None;
            }
            old.replaced.cancel();
            new.turn = old.turn.clone();
        }
        owners.insert(name.to_owned(), new.clone());
        Some(new)
    }

    fn release(&self, name: &str, owner: &Owner) {
        let mut owners = self.0.locked();
        if !owner.replaced.is_cancelled() {
            owners.remove(name);
        }
    }
}

/// Serves requests at `path` until cancelled. If the socket cannot be created, the agent keeps running without it.
pub(crate) async fn serve(path: PathBuf, context: RestartContext, cancel: CancellationToken) {
    let owners = Arc::new(Owners::default());
    let handle = |stream| serve_connection(stream, context.clone(), owners.clone());
    if let Err(error) = crate::runtime::local_socket::serve(&path, MAX_CONCURRENT_REQUESTS, handle, &cancel).await {
        tracing::warn!(%error, path = %path.display(), "failed to listen on the restart socket; restarts are not drained");
        cancel.cancelled().await;
    }
}

async fn serve_connection(stream: UnixStream, context: RestartContext, owners: Arc<Owners>) {
    let (reader, writer) = stream.into_split();
    let mut reader = BufReader::new(reader);
    // A client that sends no valid request learns of it from the closed connection.
    let Ok(Ok(line)) = timeout(START_TIMEOUT, read_line(&mut reader)).await else { return };
    let Ok(request) = serde_json::from_str::<Request>(&line) else { return };
    let (events, queued_events) = mpsc::channel(MAX_QUEUED_EVENTS);
    let (state_sender, state) = watch::channel(ClientState::Waiting);
    let work = async {
        tokio::select! {
            () = serve_request(&request, Client { events, state }, &context, &owners) => {}
            never = follow_client(reader, state_sender) => match never {},
        }
    };
    tokio::join!(work, write_events(writer, queued_events));
}

async fn serve_request(request: &Request, client: Client, context: &RestartContext, owners: &Owners) {
    let subject = match context.resolve(request).await {
        Ok(subject) => subject,
        Err(message) => return client.fail(message),
    };
    let name = subject.to_string();
    let turn = Arc::new(Turn::new(context.node.clone(), name.clone(), context.cluster.channel.clone()));
    let owner =
        Owner { purpose: request.purpose, client: client.state.clone(), turn, replaced: CancellationToken::new() };
    let Some(owner) = owners.claim(&name, owner) else {
        return match request.purpose {
            // `fairlead restart` is restarting the unit, and has drained it already.
            Purpose::UnitRestart | Purpose::UnitStop => client.send(Event::Drained(Vec::new())),
            Purpose::Deploy(_) | Purpose::Confirm(_) => client.fail(format!("{name} is being restarted already")),
        };
    };
    let session = Session { context, subject, client, turn: &owner.turn };
    tokio::select! {
        biased;
        () = owner.replaced.cancelled() => {}
        () = session.run(request.purpose) => {}
        never = owner.turn.keep() => match never {},
    }
    owners.release(&name, &owner);
}

async fn follow_client(
    mut reader: BufReader<OwnedReadHalf>,
    state: watch::Sender<ClientState>,
) -> std::convert::Infallible {
    while read_line(&mut reader).await.is_ok_and(|line| !line.is_empty()) {
        state.send_replace(ClientState::HasRestarted);
    }
    state.send_replace(ClientState::Gone);
    std::future::pending().await
}

/// Writes the events, and heartbeats between them, until the request or its client has ended.
async fn write_events(mut writer: OwnedWriteHalf, mut events: mpsc::Receiver<Event>) {
    // A client reads nothing while its command runs, so heartbeats would fill the socket's buffer.
    let mut is_client_busy = false;
    loop {
        let event = match timeout(HEARTBEAT_INTERVAL, events.recv()).await {
            Ok(Some(event)) => event,
            Ok(None) => return,
            Err(_) if is_client_busy => continue,
            Err(_) => Event::Heartbeat,
        };
        is_client_busy = matches!(event, Event::Drained(_));
        let Ok(line) = serde_json::to_string(&event) else { return };
        if writer.write_all(format!("{line}\n").as_bytes()).await.is_err() {
            return;
        }
    }
}
