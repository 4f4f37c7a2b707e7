//! A watcher that keeps a copy of the churn workload's Services, as a controller would. It keeps its stream open, resumes
//! on any server, and starts again only when a server tells it to.

use super::RunContext;
use super::churn::name_and_address;
use super::dns::NAMESPACE;
use crate::client::CALL_TIMEOUT;
use crate::hosts::Host;
use crate::random::Random;
use crate::workload::churn::Services;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{EventType, Kind, WatchRequest, WatchResponse};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tonic::{Code, Status};

const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// A running watcher.
pub(crate) struct Mirror {
    cache: Mutex<Cache>,
    is_offline: watch::Sender<bool>,
}

#[derive(Default)]
struct Cache {
    services: Services,
    /// The revision to resume at; 0 until the initial state is complete.
    revision: u64,
    /// Number of complete initial states.
    starts: u64,
}

impl Cache {
    fn apply(&mut self, event: &WatchResponse) {
        if let Some((name, address)) = event.object.as_ref().and_then(name_and_address) {
            match event.r#type() {
                EventType::Deleted => self.services.remove(&name),
                _ => self.services.insert(name, address),
            };
        }
        self.starts += u64::from(event.initial_events_end);
        if self.revision != 0 || event.initial_events_end {
            self.revision = event.revision;
        }
    }

    /// Returns the request for the next stream, and empties the cache if that starts with the initial state.
    fn next_request(&mut self) -> WatchRequest {
        if self.revision == 0 {
            self.services.clear();
        }
        WatchRequest {
            kind: Kind::Service as i32,
            namespace: NAMESPACE.to_owned(),
            from_revision: self.revision,
            ..WatchRequest::default()
        }
    }
}

impl Mirror {
    /// Starts a watcher, which runs until the run stops.
    pub(crate) fn spawn(context: &Arc<RunContext>, random: Random) -> Arc<Self> {
        let mirror = Arc::new(Self { cache: Mutex::default(), is_offline: watch::Sender::new(false) });
        tokio::spawn(mirror.clone().run(context.clone(), random));
        mirror
    }

    /// Disconnects the watcher, or lets it resume.
    pub(crate) fn set_offline(&self, is_offline: bool) {
        self.is_offline.send_replace(is_offline);
    }

    /// Returns its copy of the Services.
    pub(crate) fn services(&self) -> Services {
        self.cache.locked().services.clone()
    }

    /// Returns how often it has received the initial state.
    pub(crate) fn starts(&self) -> u64 {
        self.cache.locked().starts
    }

    async fn run(self: Arc<Self>, context: Arc<RunContext>, mut random: Random) {
        let servers: Vec<Host> = context.cluster.server_hosts().collect();
        let mut is_offline = self.is_offline.subscribe();
        while let Some(host) = random.choose(&servers).filter(|_| !context.is_stopped()) {
            tokio::select! {
                biased;
                _ = is_offline.wait_for(|is_offline| *is_offline) => {}
                result = self.read_stream(&context, host) => {
                    if result.is_err_and(|status| status.code() == Code::OutOfRange) {
                        self.cache.locked().revision = 0;
                    }
                }
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    async fn read_stream(&self, context: &RunContext, host: Host) -> Result<(), Status> {
        let Ok(Ok(channel)) = tokio::time::timeout(CALL_TIMEOUT, context.cluster.dial(host)).await else {
            return Ok(());
        };
        let (mut client, request) = (ObjectsClient::new(channel), self.cache.locked().next_request());
        let Ok(response) = tokio::time::timeout(CALL_TIMEOUT, client.watch(request)).await else { return Ok(()) };
        let mut stream = response?.into_inner();
        while let Some(event) = stream.message().await? {
            self.cache.locked().apply(&event);
        }
        Ok(())
    }
}
