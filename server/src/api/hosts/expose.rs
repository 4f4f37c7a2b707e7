//! Lets a node look up, create and change the Services of `fairlead expose`.
//!
//! Invariant: a node creates only ClusterIP Services of one fixed form, and only where a namespace allows it. It changes
//! only their ports, opens none to the outside, and removes none that another host uses.

use super::HostsService;
use crate::api::admission::{self, Admitted};
use crate::api::status;
use crate::machine::State;
use crate::pki::Identity;
use fairlead_proto::convert::is_dns1123_label;
use fairlead_proto::internal::v1::{Delete, command, put, rejection};
use fairlead_proto::model::host::stored_report;
use fairlead_proto::model::{Key, exposed};
use fairlead_proto::v1::{
    ExposeChange, ExposeRequest, ExposeResponse, Kind, NodeProgress, Object, Service, ServicePort, ServiceSpec,
    WriteOptions, object,
};
use serde_json::json;
use tonic::Status;

/// The annotation that names the node that created a Service.
const CREATOR: &str = "workload.fairlead.io/exposed-by";
/// Maximum number of Services that one node creates in a namespace.
const MAX_SERVICES_PER_NODE: usize = 32;
/// Maximum number of ports up to which a node extends a Service.
const MAX_PORTS: usize = 16;

impl HostsService {
    pub(super) async fn expose_for(
        &self,
        identity: &Identity,
        node: &str,
        request: &ExposeRequest,
    ) -> Result<ExposeResponse, Status> {
        if !is_dns1123_label(&request.namespace) || !is_dns1123_label(&request.name) {
            return Err(status::bad_request("the namespace and the name must be DNS-1123 labels"));
        }
        let key = Key::new(Kind::Service, request.namespace.as_str(), request.name.as_str());
        let state = self.access.read_state().await?;
        let found = self.find(&state, &key, node).await?;
        let result = match (state.get(&key), request.change()) {
            _ if request.port == 0 => return Ok(found),
            (Some(_), ExposeChange::None) | (None, ExposeChange::RemovePort) => return Ok(found),
            (None, _) => self.create(&state, identity, node, request).await,
            (Some(live), _) => self.change_ports(&state, identity, &live, request, &found.unused_ports).await,
        };
        if let Some(audit) = &self.access.audit {
            audit.record_object(identity, "Expose", &key, false, result.as_ref().copied());
        }
        result?;
        self.find(&self.access.read_state().await?, &key, node).await
    }

    async fn create(
        &self,
        state: &State,
        identity: &Identity,
        node: &str,
        request: &ExposeRequest,
    ) -> Result<u64, Status> {
        if *identity != Identity::Unsecured {
            check_namespace(state, &request.namespace)?;
            check_count(state, &request.namespace, node)?;
        }
        let mut manifest = exposed::service(&request.namespace, &request.name, request.port, &request.protocol);
        manifest["metadata"]["annotations"] = json!({CREATOR: node});
        let options = WriteOptions::default();
        let admitted = admission::decode_value(manifest, &options).map_err(status::admission_failed)?;
        let outcome = self.objects.create_unauthorized(identity, &admitted, &options).await?;
        // Another host may have exposed the same name at the same time.
        match outcome.rejection.filter(|rejection| rejection.code() != rejection::Code::AlreadyExists) {
            Some(rejection) => Err(status::rejected(rejection, outcome.revision)),
            None => Ok(outcome.revision),
        }
    }

    /// Adds or removes the request's port.
    async fn change_ports(
        &self,
        state: &State,
        identity: &Identity,
        live: &Object,
        request: &ExposeRequest,
        unused: &[ServicePort],
    ) -> Result<u64, Status> {
        if *identity != Identity::Unsecured {
            check_namespace(state, &request.namespace)?;
        }
        let mut service = live.as_service().cloned().unwrap_or_default();
        let spec = service.spec.get_or_insert_default();
        change_spec(spec, request, unused)?;
        let revision = live.metadata().revision;
        let command = if spec.ports.is_empty() {
            let key = Some(live.key().to_wire());
            command::Kind::Delete(Delete { key, expect_revision: revision, ..Delete::default() })
        } else {
            let object = Object { kind: Some(object::Kind::Service(service)) };
            let changed = Admitted { object, manifest: None, warnings: Vec::new() };
            let mut put = admission::update(&changed, live, false).map_err(status::admission_failed)?;
            put.precondition = Some(put::Precondition::ExpectRevision(revision));
            command::Kind::Put(put)
        };
        let proposal = self.access.writer.propose_for(identity, None, command).await;
        let outcome = proposal.map_err(|error| status::proposal_failed(&error))?;
        match outcome.rejection {
            Some(rejection) => Err(status::rejected(rejection, outcome.revision)),
            None => Ok(outcome.revision),
        }
    }

    async fn find(&self, state: &State, key: &Key, node: &str) -> Result<ExposeResponse, Status> {
        let mut response = describe(state, key, node)?;
        // A stopped unit or a removed container has no pod, so only its node's reports show that it exists.
        if !response.unused_ports.is_empty() {
            let overview = self.access.nodes.overview().await;
            let mut others = overview.nodes.iter().filter(|other| other.name != node);
            if !overview.known || others.any(may_have_stopped_unit) || has_inactive_copy(state, key, node) {
                response.unused_ports.clear();
            }
        }
        Ok(response)
    }
}

fn may_have_stopped_unit(node: &NodeProgress) -> bool {
    !node.live || node.workloads.as_ref().is_some_and(|report| report.stopped > 0)
}

/// Returns whether a node other than `node` has exposed a program in the Service that does not run.
fn has_inactive_copy(state: &State, service: &Key, node: &str) -> bool {
    let others = state.nodes().filter(|other| other.metadata.as_ref().is_some_and(|metadata| metadata.name != node));
    let mut inactive =
        others.filter_map(|other| stored_report(other).inactive_workloads).flat_map(|report| report.workloads);
    inactive.any(|copy| copy.namespace == service.namespace && copy.labels.get(exposed::LABEL) == Some(&service.name))
}

fn change_spec(spec: &mut ServiceSpec, request: &ExposeRequest, unused: &[ServicePort]) -> Result<(), Status> {
    let denied = |reason: &str| {
        Err(Status::permission_denied(format!("{reason}; run the command on a server, or pass a user's --config")))
    };
    if spec.r#type != "ClusterIP" || !spec.external_ips.is_empty() {
        return denied("a node may not change the ports of a Service that is reachable from outside the cluster");
    }
    let port = i32::try_from(request.port).map_err(|_| status::bad_request("the port must be from 1 to 65535"))?;
    if request.change() == ExposeChange::AddPort {
        if spec.ports.len() >= MAX_PORTS {
            return denied(&format!("a node may give a Service at most {MAX_PORTS} ports"));
        }
        exposed::add_port(spec, port, &request.protocol);
        return Ok(());
    }
    if exposed::find_port(spec, port, &request.protocol).is_some_and(|found| !unused.contains(found)) {
        return Err(Status::failed_precondition(format!("port {port} may still be in use on another host")));
    }
    exposed::remove_port(spec, port, &request.protocol);
    Ok(())
}

fn check_namespace(state: &State, namespace: &str) -> Result<(), Status> {
    let (key, (label, allowed)) = (Key::new(Kind::Namespace, "", namespace), exposed::NAMESPACE_LABEL);
    let object = state.get(&key).ok_or_else(|| status::not_found(&key, state.revision()))?;
    if object.metadata().labels.get(label).is_none_or(|value| value != allowed) {
        return Err(Status::permission_denied(format!(
            "nodes may not create Services in namespace {namespace}; pass a user's --config, or allow it with \
             `fairlead label namespace {namespace} {label}={allowed}`"
        )));
    }
    Ok(())
}

fn check_count(state: &State, namespace: &str, node: &str) -> Result<(), Status> {
    let services = state.list(Kind::Service, namespace);
    let own = services.filter(|service| service.metadata().annotations.get(CREATOR).is_some_and(|name| name == node));
    if own.count() >= MAX_SERVICES_PER_NODE {
        return Err(Status::permission_denied(format!(
            "a node may create at most {MAX_SERVICES_PER_NODE} Services in a namespace; pass a user's --config"
        )));
    }
    Ok(())
}

/// Returns the Service and the node's part in it. Every port without an endpoint counts as unused.
fn describe(state: &State, key: &Key, node: &str) -> Result<ExposeResponse, Status> {
    let mut response = ExposeResponse { revision: state.revision(), ..ExposeResponse::default() };
    let object = state.get(key);
    let Some(service) = object.as_ref().and_then(|object| object.as_service()) else { return Ok(response) };
    let Some(spec) = service.spec.as_ref().filter(|spec| spec.selector.get(exposed::LABEL) == Some(&key.name)) else {
        return Err(Status::already_exists(format!(
            "service {} already exists and was not created by `fairlead expose port` or `unit`; choose another --name",
            key.path()
        )));
    };
    response.unused_ports.clone_from(&spec.ports);
    let record = state.get(&Key::new(Kind::Endpoints, key.namespace.as_str(), key.name.as_str()));
    let endpoints = record.iter().filter_map(|record| record.as_endpoints()).flat_map(|record| &record.endpoints);
    for endpoint in endpoints.filter(|endpoint| !endpoint.terminating) {
        response.unused_ports.retain(|port| endpoint.ports.iter().all(|served| served.name != port.name));
        if endpoint.node_name != node {
            continue;
        }
        response.own_ports.extend_from_slice(&endpoint.ports);
        if endpoint.ready || endpoint.is_backup() {
            response.ready = true;
            response.ready_ports.extend_from_slice(&endpoint.ports);
        }
    }
    response.service =
        Some(Service { spec: service.spec.clone(), status: service.status.clone(), ..Service::default() });
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(kind: &str) -> ServiceSpec {
        let port = ServicePort { port: 80, protocol: "TCP".into(), ..ServicePort::default() };
        ServiceSpec { r#type: kind.into(), ports: vec![port], ..ServiceSpec::default() }
    }

    fn request(change: ExposeChange, port: u32) -> ExposeRequest {
        ExposeRequest { port, protocol: "TCP".into(), change: change.into(), ..ExposeRequest::default() }
    }

    #[test]
    fn node_adds_ports_only_inside_the_cluster_and_up_to_the_limit() {
        let add = |spec: &mut ServiceSpec, port| change_spec(spec, &request(ExposeChange::AddPort, port), &[]);
        let mut plain = spec("ClusterIP");
        add(&mut plain, 443).unwrap();
        assert_eq!(plain.ports.iter().map(|port| &port.name).collect::<Vec<_>>(), ["tcp-80", "tcp-443"]);
        assert_eq!((1000..1100).filter(|port| add(&mut plain, *port).is_ok()).count(), MAX_PORTS - 2);
        let external = ServiceSpec { external_ips: vec!["192.0.2.1".into()], ..spec("ClusterIP") };
        for mut public in [spec("NodePort"), spec("LoadBalancer"), external] {
            assert_eq!(add(&mut public, 22).unwrap_err().code(), tonic::Code::PermissionDenied);
        }
    }

    #[test]
    fn node_removes_only_an_unused_port() {
        let (mut spec, remove) = (spec("ClusterIP"), request(ExposeChange::RemovePort, 80));
        assert!(change_spec(&mut spec, &remove, &[]).is_err());
        let unused = spec.ports.clone();
        change_spec(&mut spec, &remove, &unused).unwrap();
        assert_eq!(spec.ports, []);
    }
}
