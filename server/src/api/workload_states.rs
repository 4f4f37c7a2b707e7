//! The `WorkloadStates` gRPC service, which lists the workloads that do not run from the nodes' stored reports.

use crate::api::authz::{self, Verb, readable_namespaces};
use crate::api::cluster::ClusterService;
use crate::api::guard::caller;
use crate::api::status;
use crate::machine::State;
use crate::runtime::time::now_ms;
use fairlead_proto::model::host::stored_report;
use fairlead_proto::model::workload::internal::for_response;
use fairlead_proto::v1::{Consistency, InactiveWorkloads, ListInactiveWorkloadsRequest, workload_states_server};
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl workload_states_server::WorkloadStates for ClusterService {
    async fn list_inactive_workloads(
        &self,
        request: Request<ListInactiveWorkloadsRequest>,
    ) -> Result<Response<InactiveWorkloads>, Status> {
        let identity = caller(&request);
        let request = request.into_inner();
        let local = self.consensus.local_snapshot();
        let namespaces = if request.namespace.is_empty() {
            readable_namespaces(&local.state, &identity)?
        } else {
            authz::authorize(&local.state, &identity, Verb::Read, &request.namespace)?;
            vec![request.namespace.clone()]
        };
        let snapshot = match request.consistency() {
            Consistency::Local => self.consensus.read_stale().await,
            Consistency::Linearizable => self.consensus.read().await,
        };
        let snapshot = snapshot.map_err(|error| status::read_failed(&error))?;
        let mut listed = list(&snapshot.state, &namespaces, now_ms());
        // The omitted workloads can be in any namespace.
        if authz::authorize(&snapshot.state, &identity, Verb::Read, "").is_err() {
            listed.omitted = 0;
        }
        Ok(Response::new(listed))
    }
}

/// Lists the workloads in `namespaces`, or in all if that is empty.
fn list(state: &State, namespaces: &[String], now_ms: u64) -> InactiveWorkloads {
    let mut listed = InactiveWorkloads::default();
    for node in state.nodes() {
        let (Some(metadata), Some(report)) = (&node.metadata, stored_report(node).inactive_workloads) else { continue };
        let is_lost = !state.is_live(&metadata.name);
        listed.omitted = listed.omitted.saturating_add(report.omitted);
        for workload in report.workloads {
            if namespaces.is_empty() || namespaces.contains(&workload.namespace) {
                listed.workloads.push(for_response(workload, &metadata.name, is_lost, now_ms));
            }
        }
    }
    listed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, report};
    use crate::machine::version::withhold_newer_fields;
    use fairlead_proto::v1::{HostReport, InactiveWorkload};

    fn stopped_in(namespaces: &[&str]) -> HostReport {
        let workload = |namespace: &&str| InactiveWorkload {
            namespace: (*namespace).into(),
            name: "shop".into(),
            source: "file".into(),
            manager: "systemd".into(),
            since_ms: 1_000,
            ..InactiveWorkload::default()
        };
        let inactive = InactiveWorkloads { workloads: namespaces.iter().map(workload).collect(), omitted: 0 };
        HostReport { inactive_workloads: Some(inactive), ..HostReport::default() }
    }

    #[test]
    fn workloads_are_listed_by_namespace_and_outlast_the_lease() {
        let mut world = World::newest();
        world.node_up("n1", "192.168.0.1");
        world.run(report("n1", stopped_in(&["team", "other"])));
        assert_eq!(list(world.state(), &[], 0).workloads.len(), 2);
        let of_team = |world: &World| -> Vec<_> {
            let workloads = list(world.state(), &["team".into()], 61_000).workloads;
            workloads.into_iter().map(|workload| (workload.node, workload.node_lost, workload.age_seconds)).collect()
        };
        assert_eq!(of_team(&world), [("n1".to_owned(), false, 60)]);
        world.expire("n1");
        assert_eq!(of_team(&world), [("n1".to_owned(), true, 60)]);
    }

    #[test]
    fn workloads_wait_for_their_machine_version() {
        let mut host = stopped_in(&["team"]);
        assert_eq!(crate::machine::version::required_version(&report("n1", host.clone())), 22);
        assert!(!withhold_newer_fields(&mut host, 22));
        assert!(withhold_newer_fields(&mut host, 21));
        assert_eq!(host, HostReport::default());
    }
}
