//! The watch workload, which watches all Services. One watcher stays with each server. The others move between servers
//! and either resume at their last revision or start over.

use super::{RunContext, pools};
use crate::client::{CALL_TIMEOUT, VALUE_ANNOTATION};
use crate::hosts::Host;
use crate::random::Random;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{EventType, Kind, Object, WatchRequest, WatchResponse};
use std::sync::Arc;
use std::time::Duration;
use tonic::Code;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::watchers::*;

/// A watcher reconnects after this long without a message. Bookmarks arrive every ten seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(13);

/// One watch stream and the messages that it delivered.
#[derive(Clone, Debug, Default)]
pub struct WatchSession {
    /// The watcher's number.
    pub watcher: u8,
    /// The server, numbered from 1.
    pub node: u8,
    /// The revision after which events were requested, or `None` to start with the initial state.
    pub from: Option<u64>,
    /// When the watch was requested.
    pub opened: u64,
    /// The messages, in arrival order.
    pub events: Vec<WatchEvent>,
    /// Whether the server reported that the revision was compacted.
    pub compacted: bool,
}

/// One message of a watch stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// Added, modified, deleted or bookmark.
    pub kind: EventType,
    /// `namespace/name` of the Service; empty for bookmarks.
    pub key: String,
    /// Revision of the change.
    pub revision: u64,
    /// Whether this is part of the initial state, including the bookmark that ends it.
    pub initial: bool,
    /// The object's value annotation.
    pub value: String,
    /// The Service's ClusterIPs, its NodePorts as `port N`, and its LoadBalancer addresses as `ingress ADDRESS`.
    pub held: Vec<String>,
    /// The object's UID.
    pub uid: String,
}

/// Runs one watcher until the run stops.
pub async fn run_watcher(context: Arc<RunContext>, mut random: Random, number: u8) {
    let servers = context.cluster.servers.max(1);
    let is_pinned = number < servers;
    // One watcher always starts over, so that initial states are checked too.
    let never_resumes = number == servers;
    let mut host = Host::Server(1 + number % servers);
    let mut resume_from = None;
    while !context.is_stopped() {
        let mut session =
            WatchSession { watcher: number, from: resume_from, opened: context.now(), ..WatchSession::default() };
        if let Host::Server(node) = host {
            session.node = node;
        }
        // Watchers that are not pinned to a server disconnect in mid-stream.
        let max_stay_ms = if never_resumes { 800 } else { 6_500 };
        let leave_after = (!is_pinned).then(|| Duration::from_millis(300 + random.below(max_stay_ms)));
        read_stream(&context, host, &mut session, leave_after).await;
        resume_from = if session.compacted || never_resumes { None } else { resume_point(&session).or(resume_from) };
        context.watched.locked().push(session);
        tokio::time::sleep(Duration::from_millis(30 + random.below(150))).await;
        if !is_pinned {
            host = Host::Server(u8::try_from(1 + random.below(servers.into())).unwrap_or(1));
        }
    }
}

/// Returns the revision at which a session can be resumed, or `None` if it has none, as when its initial state is
/// incomplete.
fn resume_point(session: &WatchSession) -> Option<u64> {
    let has_initial_state =
        session.from.is_some() || session.events.iter().any(|event| event.initial && event.key.is_empty());
    let last = session.events.iter().rev().find(|event| !event.initial || event.key.is_empty());
    last.filter(|_| has_initial_state).map(|event| event.revision)
}

/// Records messages until the stream ends, stays idle too long, or `leave_after` elapses.
async fn read_stream(context: &RunContext, host: Host, session: &mut WatchSession, leave_after: Option<Duration>) {
    let Ok(Ok(channel)) = tokio::time::timeout(CALL_TIMEOUT, context.cluster.dial(host)).await else { return };
    let mut client = ObjectsClient::new(channel).max_decoding_message_size(64 << 20);
    let request = WatchRequest {
        kind: Kind::Service as i32,
        from_revision: session.from.unwrap_or(0),
        ..WatchRequest::default()
    };
    let mut stream = match tokio::time::timeout(CALL_TIMEOUT, client.watch(request)).await {
        Ok(Ok(stream)) => stream.into_inner(),
        Ok(Err(status)) => {
            session.compacted = status.code() == Code::OutOfRange;
            return;
        }
        Err(_) => return,
    };
    let mut initial = session.from.is_none();
    let deadline = tokio::time::Instant::now() + leave_after.unwrap_or(Duration::from_secs(3600));
    while !context.is_stopped() {
        let message = tokio::select! {
            message = tokio::time::timeout(IDLE_TIMEOUT, stream.message()) => message,
            () = tokio::time::sleep_until(deadline) => return,
            () = wait_until_stopped(context) => return,
        };
        match message {
            Ok(Ok(Some(message))) => {
                session.events.push(to_event(&message, initial));
                initial &= !message.initial_events_end;
            }
            Ok(Err(status)) => {
                session.compacted = status.code() == Code::OutOfRange;
                return;
            }
            Ok(Ok(None)) | Err(_) => return,
        }
    }
}

async fn wait_until_stopped(context: &RunContext) {
    while !context.is_stopped() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn to_event(message: &WatchResponse, initial: bool) -> WatchEvent {
    let object = message.object.as_ref();
    let metadata = object.map(Object::metadata);
    WatchEvent {
        kind: message.r#type(),
        key: metadata.map(|meta| format!("{}/{}", meta.namespace, meta.name)).unwrap_or_default(),
        revision: message.revision,
        initial,
        value: metadata.and_then(|meta| meta.annotations.get(VALUE_ANNOTATION).cloned()).unwrap_or_default(),
        held: object.map(allocations).unwrap_or_default(),
        uid: metadata.map(|meta| meta.uid.clone()).unwrap_or_default(),
    }
}

fn allocations(object: &Object) -> Vec<String> {
    let Some(spec) = object.as_service().and_then(|service| service.spec.as_ref()) else { return Vec::new() };
    let addresses = spec.cluster_ips.iter().filter(|address| *address != "None").cloned();
    let ports = spec.ports.iter().filter(|port| port.node_port > 0).map(|port| format!("port {}", port.node_port));
    let ingress = pools::ingress_addresses(object).map(|address| format!("ingress {address}"));
    addresses.chain(ports).chain(ingress).collect()
}
