//! Runs a check: queries the agents, connects to the endpoints and confirms the quorum, all in parallel.

use super::check::{Check, CheckResult, Observation, Purpose, Tally};
use super::targets::Targets;
use crate::sync::session::Sessions;
use fairlead_proto::host_check::connect_to_endpoints;
use fairlead_proto::v1::{DataplaneAnswer, DataplaneQuery, DataplaneRequest, HostCheckQuery};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// Runs checks on the leader.
#[derive(Clone)]
pub(crate) struct Checker {
    pub(crate) sessions: Arc<Sessions>,
    /// Whether all nodes run on this host, so that their loopback addresses can be probed.
    pub(crate) is_single_host: bool,
}

impl Checker {
    /// Returns the result within [`Check::deadline`], plus the time that a read needs between distant members.
    pub(super) async fn run(&self, check: &Check) -> CheckResult {
        let consensus = &self.sessions.consensus;
        let deadline = Instant::now() + check.deadline() + consensus.read_allowance();
        let targets = match check.purpose {
            Purpose::Owner => Targets::default(),
            _ => Targets::choose(&consensus.local_snapshot().state, &check.node, check.round, self.is_single_host),
        };
        let query = HostCheckQuery {
            addresses: targets.addresses.iter().map(ToString::to_string).collect(),
            endpoints: targets.endpoints.iter().map(ToString::to_string).collect(),
            window_ms: u32::try_from(check.window.as_millis()).unwrap_or(u32::MAX),
            until_accepted: check.purpose == Purpose::Endpoints && !targets.endpoints.is_empty(),
            ..HostCheckQuery::default()
        };
        let mut sources: FuturesUnordered<BoxFuture<'_, Option<Observation>>> = FuturesUnordered::new();
        let own_agent = self.ask(&check.node, HostCheckQuery::default());
        sources.push(own_agent.map(|answer| answer.map(|_| Observation::Agent)).boxed());
        for observer in &check.observers {
            let observe = move |answer: DataplaneAnswer| {
                Observation::Node(observer.clone(), answer.host_check.unwrap_or_default())
            };
            sources.push(self.ask(observer, query.clone()).map(move |answer| answer.map(observe)).boxed());
        }
        let connections = connect_to_endpoints(&targets.endpoints, check.window, query.until_accepted);
        sources.push(connections.map(|answer| Some(Observation::Leader(answer))).boxed());
        // A later confirmation could mean that the leader's own link was down during the window.
        let read = consensus.read_within(check.window);
        sources.push(read.map(|read| Some(read.map_or(Observation::NoQuorum, |_| Observation::Quorum))).boxed());

        let mut tally = Tally::new(check.clone(), !targets.endpoints.is_empty());
        while let Ok(Some(observation)) = timeout_at(deadline, sources.next()).await {
            if let Some(result) = observation.and_then(|observation| tally.record(observation)) {
                return result;
            }
        }
        tally.finish()
    }

    /// Tells the observers of a check that the host is alive. Those that suspect it then use its endpoints again.
    pub(super) async fn refute(self, check: Check) {
        let notice = HostCheckQuery { live_node: check.node.clone(), ..HostCheckQuery::default() };
        let notices = check.observers.iter().map(|observer| self.ask(observer, notice.clone()));
        // An observer that misses the notice repeats its suspicion.
        let _ = tokio::time::timeout(check.deadline(), futures::future::join_all(notices)).await;
    }

    /// Returns a node's first answer through any member. All are asked, because the node may be moving to another
    /// server, and a new leader does not know yet which server holds its stream.
    async fn ask(&self, node: &str, check: HostCheckQuery) -> Option<DataplaneAnswer> {
        let consensus = &self.sessions.consensus;
        let mut requests: FuturesUnordered<BoxFuture<'_, Option<DataplaneAnswer>>> = FuturesUnordered::new();
        let own_id = consensus.status().id;
        for member in consensus.members() {
            if member.id == own_id {
                continue;
            }
            let request = DataplaneRequest {
                node: node.to_owned(),
                host_check: Some(check.clone()),
                ..DataplaneRequest::default()
            };
            let call = async move {
                let mut peer = consensus.peer_client(member.id).await.ok()?;
                peer.dataplane(request).await.ok()?.into_inner().nodes.pop()?.answer
            };
            requests.push(call.boxed());
        }
        let query = DataplaneQuery { host_check: Some(check), ..DataplaneQuery::default() };
        requests.push(self.sessions.links.query_when_connected(node, query).boxed());
        loop {
            if let Some(answer) = requests.next().await? {
                return Some(answer);
            }
        }
    }
}
