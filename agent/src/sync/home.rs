//! Spreads the agents over the servers again, after a restart of each has driven them to the others.
//!
//! The nodes take the members in turn, in the order of their names, which gives each its home. An agent that has lost a
//! stream returns there once that server is ready. One that never has stays where it is.

use crate::cluster::view::shared::SharedView;
use crate::sync::certificate::NodeCertificate;
use fairlead_proto::tls::SERVER_NAME;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

/// The pause before each look at the home server, in seconds. It varies, so that the agents do not all move at once.
const PAUSE_S: Range<f64> = 10.0..30.0;
/// The pause doubles with each move that did not last, this many times at most.
const MAX_DOUBLINGS: u32 = 7;
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The name under which a server reports that it can serve writes.
const READINESS: &str = "readiness";

/// What an agent needs to find its home.
pub(super) struct Home {
    pub node: String,
    pub members: Vec<String>,
    pub shared: Arc<SharedView>,
    pub certificate: Arc<NodeCertificate>,
}

impl Home {
    /// Returns the home server once it is ready, unless that is `current`.
    pub(super) async fn wait_until_ready(self, current: String, failed_moves: u32) -> String {
        loop {
            let pause = Duration::from_secs_f64(rand::random_range(PAUSE_S));
            sleep(pause * (1 << failed_moves.min(MAX_DOUBLINGS))).await;
            let rank = self.shared.with_view(|view| view.nodes.keys().filter(|name| **name < self.node).count());
            let Some(home) = choose(&self.members, rank).filter(|home| *home != current) else {
                return std::future::pending().await;
            };
            if timeout(CHECK_TIMEOUT, self.is_ready(&home)).await == Ok(Some(true)) {
                return home;
            }
        }
    }

    async fn is_ready(&self, server: &str) -> Option<bool> {
        let endpoint = Endpoint::from_shared(format!("http://{server}")).ok()?;
        let channel = self.certificate.current_transport().ok()?.connect(endpoint, SERVER_NAME).await.ok()?;
        let response = HealthClient::new(channel).check(HealthCheckRequest { service: READINESS.into() }).await.ok()?;
        Some(response.get_ref().status() == ServingStatus::Serving)
    }
}

/// Returns the home of the node that has `rank` others before it. Pure.
fn choose(members: &[String], rank: usize) -> Option<String> {
    let mut sorted = members.to_vec();
    sorted.sort();
    (sorted.len() > 1).then(|| sorted.swap_remove(rank % sorted.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_take_the_members_in_turn_unless_there_is_only_one() {
        let members = ["b:1", "c:1", "a:1"].map(str::to_owned);
        let homes: Vec<String> = (0..4).filter_map(|rank| choose(&members, rank)).collect();
        assert_eq!(homes, ["a:1", "b:1", "c:1", "a:1"]);
        assert_eq!(choose(&members[..1], 0), None);
    }
}
