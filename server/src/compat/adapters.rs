//! The released DNS API, which took the state machine's types where [`fairlead_server_dns`] takes a zone.

use crate::dns::{ReplicatedZone, changes};
use crate::machine::{Snapshot, State};
use fairlead_proto::lock::MutexExt as _;
use fairlead_server_dns::answer::{Answer, Query};
use fairlead_server_dns::compat::message;
use fairlead_server_dns::message::{Question, UnavailableReason};
use fairlead_server_dns::zone::Zone;
use fairlead_server_dns::{Config, DnsError, Listeners, Options, ReadFailed, Role, SharedZone, ZoneData, ZoneSource};
use futures::future::BoxFuture;
use hickory_proto::op::ResponseCode;
use std::sync::{Arc, Mutex};
use tokio_util::sync::CancellationToken;

pub type ReadFn = Arc<dyn Fn() -> BoxFuture<'static, Result<Arc<Snapshot>, ReadFailed>> + Send + Sync>;
pub type LocalFn = Arc<dyn Fn() -> Option<Arc<Snapshot>> + Send + Sync>;

#[derive(Clone, Copy, Debug)]
pub enum View<'a> {
    Fresh(&'a State),
    Stale(&'a State),
    Nothing(UnavailableReason),
}

pub struct Server(fairlead_server_dns::Server);

impl Server {
    pub fn open(config: &Config, read: ReadFn, local: LocalFn) -> Result<Self, DnsError> {
        let listeners = Listeners::open(config.listen, Role::Server)?;
        let zone = ReplicatedZone::new(Zone::new(&config.zone, config.ttl_seconds)?);
        let source = Arc::new(FunctionSource { zone, read, local });
        Ok(Self(fairlead_server_dns::Server::new(listeners, config, Options::default(), source)))
    }

    pub async fn serve(self, cancel: CancellationToken) -> Result<(), DnsError> {
        self.0.serve(cancel).await
    }
}

struct FunctionSource {
    zone: Arc<ReplicatedZone>,
    read: ReadFn,
    local: LocalFn,
}

impl ZoneSource for FunctionSource {
    fn zone(&self) -> &SharedZone {
        self.zone.data()
    }

    fn confirm(&self) -> BoxFuture<'_, Result<(), ReadFailed>> {
        Box::pin(async move {
            if let Some(snapshot) = (self.local)() {
                self.zone.advance(snapshot, "").await;
            }
            self.zone.advance((self.read)().await?, "").await;
            Ok(())
        })
    }
}

pub fn answer(zone: &Zone, state: &State, query: &Query) -> Answer {
    fairlead_server_dns::message::answer(&zone_data(zone, state), query)
}

pub fn reply(zone: &Zone, question: &Question, view: View<'_>) -> (Vec<u8>, ResponseCode) {
    match view {
        View::Fresh(state) => message::reply(question, message::View::Fresh(&zone_data(zone, state))),
        View::Stale(state) => message::reply(question, message::View::Stale(&zone_data(zone, state))),
        View::Nothing(reason) => message::reply(question, message::View::Nothing(reason)),
    }
}

/// Builds the zone of a state. The last one is kept, because callers ask many questions about the same state.
fn zone_data(zone: &Zone, state: &State) -> Arc<ZoneData> {
    static LAST: Mutex<Option<(String, Arc<ZoneData>)>> = Mutex::new(None);
    let key = format!("{} {} {}", zone.apex, zone.ttl_seconds, state.digest_hex());
    let mut last = LAST.locked();
    last.take_if(|(last_key, _)| *last_key != key);
    last.get_or_insert_with(|| (key, Arc::new(changes::build(zone, state, "")))).1.clone()
}
