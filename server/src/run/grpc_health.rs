//! The `grpc.health.v1.Health` service.
//!
//! The server and its services are `SERVING` while the member has its data and a working disk, with or without a quorum.
//! Clients and load balancers stop using a server that is not, and one without a quorum still reports its status and
//! serves stale reads. The name `readiness` is `SERVING` only while the member's state says that it serves.

use crate::api::objects::ObjectsService;
use crate::raft::Consensus;
use crate::raft::health::is_serving;
use crate::runtime::beat;
use crate::sync::service::NodeSyncService;
use fairlead_proto::v1::objects_server::ObjectsServer;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::server::NamedService;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::{HealthReporter, HealthService};

/// The service name that is `SERVING` only while the member can serve writes.
const READINESS: &str = "readiness";
/// How often the statuses are updated.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the health service, and keeps its statuses current until cancelled.
pub(super) async fn service(consensus: Consensus, cancel: CancellationToken) -> HealthServer<impl Health> {
    let reporter = HealthReporter::new();
    let mut reported = current(&consensus);
    report(&reporter, reported).await;
    let service = HealthServer::new(HealthService::from_health_reporter(reporter.clone()));
    tokio::spawn(async move {
        while cancel.run_until_cancelled(beat::sleep(UPDATE_INTERVAL)).await.is_some() {
            let current = current(&consensus);
            // Every report is sent to the watchers, even if it changes nothing.
            if current != reported {
                report(&reporter, current).await;
                reported = current;
            }
        }
    });
    service
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unavailable,
    Serving,
    Ready,
}

fn current(consensus: &Consensus) -> Stage {
    let health = consensus.health();
    if !health.has_complete_data() || health.storage_fault().is_some() {
        Stage::Unavailable
    } else if is_serving(health.state()) {
        Stage::Ready
    } else {
        Stage::Serving
    }
}

async fn report(reporter: &HealthReporter, stage: Stage) {
    let status = |is_up| if is_up { ServingStatus::Serving } else { ServingStatus::NotServing };
    for name in ["", <ObjectsServer<ObjectsService> as NamedService>::NAME, <NodeSyncService as NamedService>::NAME] {
        reporter.set_service_status(name, status(stage != Stage::Unavailable)).await;
    }
    reporter.set_service_status(READINESS, status(stage == Stage::Ready)).await;
}
