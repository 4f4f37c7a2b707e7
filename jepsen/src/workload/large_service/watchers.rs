//! The watchers of the large Service: of its Endpoints object through gRPC, and of its EndpointSlices through the
//! Kubernetes API. They move between servers and resume where they left off, so an event that is lost stays lost.

use super::slices::{self, Expired};
use super::{EndpointsVersion, NAMESPACE, SERVICE, backends_of};
use crate::hosts::Host;
use crate::random::Random;
use crate::workload::RunContext;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{EventType, Kind, WatchRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};

const WATCHERS_PER_KIND: u8 = 2;
const RECONNECT_DELAY: Duration = Duration::from_millis(150);

/// Starts the watchers and returns their names. They end when the run stops.
pub(super) fn spawn(context: &Arc<RunContext>, random: &mut Random) -> Vec<String> {
    let mut names = Vec::new();
    for number in 1..=WATCHERS_PER_KIND {
        let (endpoints, slices) = (format!("Endpoints watcher {number}"), format!("EndpointSlice watcher {number}"));
        tokio::spawn(watch_endpoints(context.clone(), random.fork(), endpoints.clone()));
        tokio::spawn(watch_slices(context.clone(), random.fork(), slices.clone()));
        names.extend([endpoints, slices]);
    }
    names
}

/// Waits briefly, then returns the server for a watcher's next stream and how long to stay there.
async fn next_visit(context: &RunContext, random: &mut Random) -> (Host, Duration) {
    tokio::time::sleep(RECONNECT_DELAY).await;
    let number = u8::try_from(1 + random.below(context.cluster.servers.into())).unwrap_or(1);
    (Host::Server(number), Duration::from_millis(500 + random.below(4_000)))
}

async fn watch_slices(context: Arc<RunContext>, mut random: Random, name: String) {
    let publish = |slices: &slices::Slices| {
        context.large_service.locked().watchers.insert(name.clone(), slices.backends());
    };
    let mut listed = None;
    while !context.is_stopped() {
        let (host, stay) = next_visit(&context, &mut random).await;
        if listed.is_none() {
            listed = slices::list(&context.cluster, host).await.ok().inspect(publish);
        }
        let Some(current) = &mut listed else { continue };
        let ended = timeout(stay, slices::watch(&context.cluster, host, current, publish)).await;
        if matches!(ended, Ok(Err(error)) if error.is::<Expired>()) {
            listed = None;
        }
    }
}

async fn watch_endpoints(context: Arc<RunContext>, mut random: Random, name: String) {
    let mut current = None;
    while !context.is_stopped() {
        let (host, stay) = next_visit(&context, &mut random).await;
        let ended = timeout(stay, read_endpoints(&context, host, &name, &mut current)).await;
        if matches!(ended, Ok(Err(error)) if error.downcast_ref().map(Status::code) == Some(Code::OutOfRange)) {
            context.large_service.locked().versions.extend(current.take());
        }
    }
}

/// Keeps `current` up to date, and records each version when the next one replaces it.
async fn read_endpoints(
    context: &RunContext,
    host: Host,
    name: &str,
    current: &mut Option<EndpointsVersion>,
) -> anyhow::Result<()> {
    let request = WatchRequest {
        kind: Kind::Endpoints as i32,
        namespace: NAMESPACE.to_owned(),
        name: SERVICE.to_owned(),
        from_revision: current.as_ref().map_or(0, |version| version.until),
        ..WatchRequest::default()
    };
    let mut stream = ObjectsClient::new(context.cluster.dial(host).await?).watch(request).await?.into_inner();
    // The initial state can be resumed only after its bookmark: the object's own revision may be compacted already.
    let mut initial = current.is_none().then_some(None);
    while let Some(message) = stream.message().await? {
        let (source, revision) = (format!("{name} at {}", host.name()), message.revision);
        let version = message.object.as_ref().map(|object| {
            let backends = if message.r#type() == EventType::Deleted { Vec::new() } else { backends_of(object) };
            EndpointsVersion { source, from: revision, until: revision, backends }
        });
        let mut observed = context.large_service.locked();
        match (version, &mut initial) {
            (Some(version), Some(pending)) => *pending = Some(version),
            (Some(version), None) => {
                let replaced = current.replace(version);
                observed
                    .versions
                    .extend(replaced.map(|old| EndpointsVersion { until: revision.saturating_sub(1), ..old }));
            }
            (None, _) => {
                if message.initial_events_end {
                    *current = initial.take().flatten();
                }
                if let Some(version) = current {
                    version.until = version.until.max(revision);
                }
            }
        }
        if let Some(version) = current {
            observed.watchers.insert(name.to_owned(), version.backends.clone());
        }
    }
    Ok(())
}
