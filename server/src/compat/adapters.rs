//! The released DNS API, which took the state machine's types where [`fairlead_server_dns`] takes a [`ZoneSource`].

use crate::dns::zone_source;
use crate::machine::{Snapshot, State};
use fairlead_server_dns::answer::{Answer, Query};
use fairlead_server_dns::message::{self, Question, UnavailableReason};
use fairlead_server_dns::zone::Zone;
use fairlead_server_dns::{Config, DnsError, ReadFailed, ZoneSource};
use futures::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use hickory_proto::op::ResponseCode;
use std::sync::Arc;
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
        let read: fairlead_server_dns::ReadFn = Arc::new(move || read().map_ok(zone_source).boxed());
        fairlead_server_dns::Server::open(config, read, Arc::new(move || local().map(zone_source))).map(Self)
    }

    pub async fn serve(self, cancel: CancellationToken) -> Result<(), DnsError> {
        self.0.serve(cancel).await
    }
}

pub fn answer(zone: &Zone, state: &State, query: &Query) -> Answer {
    fairlead_server_dns::answer::answer(zone, source(state).as_ref(), query)
}

pub fn reply(zone: &Zone, question: &Question, view: View<'_>) -> (Vec<u8>, ResponseCode) {
    match view {
        View::Fresh(state) => message::reply(zone, question, message::View::Fresh(source(state).as_ref())),
        View::Stale(state) => message::reply(zone, question, message::View::Stale(source(state).as_ref())),
        View::Nothing(reason) => message::reply(zone, question, message::View::Nothing(reason)),
    }
}

fn source(state: &State) -> Arc<dyn ZoneSource> {
    zone_source(Arc::new(Snapshot { state: state.clone(), ..Snapshot::default() }))
}
