//! The `Hosts` gRPC service, with which a host checks that it can join, leaves the cluster, and exposes a local port.
//!
//! Invariant: a node or member acts only on itself. Its name comes from its certificate.

mod expose;
mod leave;
mod own_node;
mod preflight;

use crate::api::access::AccessService;
use crate::api::cluster::ClusterService;
use crate::api::guard::caller;
use crate::api::objects::ObjectsService;
use crate::cluster::own_status;
use crate::machine::State;
use crate::pki::Identity;
use crate::runtime::time::now_ms;
use fairlead_proto::v1::{
    ClusterDescription, ExposeRequest, ExposeResponse, HostChanged, HostRequest, MemberDescription, PreflightRequest,
    PreflightResponse, hosts_server,
};
use std::collections::BTreeMap;
use std::net::IpAddr;
use tonic::{Request, Response, Status};

/// Implements the `Hosts` and `OwnNode` gRPC services.
#[derive(Clone)]
pub(crate) struct HostsService {
    pub access: AccessService,
    pub objects: ObjectsService,
    pub cluster: ClusterService,
    pub cluster_domain: String,
}

impl HostsService {
    async fn describe_cluster(&self, state: &State, name: &str) -> ClusterDescription {
        let (consensus, own) = (&self.access.consensus, &own_status(&self.access.consensus, &self.access.nodes));
        let voters = &consensus.status().voters;
        // A member that is joining is only in the state, and one that was just restored only in Raft's membership.
        let members = consensus.members().into_iter().chain(state.members().cloned());
        let members: BTreeMap<_, _> = members.map(|member| (member.name.clone(), member)).collect();
        let members = members.into_values().map(|member| async move {
            let status =
                if member.id == own.id { Some(own.clone()) } else { consensus.fetch_member_status(member.id).await };
            MemberDescription {
                name: member.name,
                grpc_address: member.grpc_address,
                peer_address: member.peer_address,
                voter: voters.contains(&member.id),
                reachable: status.is_some(),
                dns_address: status.map(|status| status.dns_address).unwrap_or_default(),
            }
        });
        ClusterDescription {
            members: futures::future::join_all(members).await,
            cluster_id: state.settings().cluster_id.clone(),
            cluster_domain: self.cluster_domain.clone(),
            service_cidr: state.settings().service_cidr.clone(),
            server: own.name.clone(),
            clock_ms: now_ms(),
            name: name.to_owned(),
            node_addresses: node_addresses(state, name).map(|address| address.to_string()).collect(),
        }
    }

    fn audit(
        &self,
        identity: &Identity,
        rpc: &str,
        target: &str,
        result: Result<u64, Status>,
    ) -> Result<Response<HostChanged>, Status> {
        if let Some(audit) = &self.access.audit {
            audit.record_outcome(identity, rpc, target, result.as_ref().copied());
        }
        result.map(|revision| Response::new(HostChanged { revision }))
    }
}

#[tonic::async_trait]
impl hosts_server::Hosts for HostsService {
    async fn preflight(&self, request: Request<PreflightRequest>) -> Result<Response<PreflightResponse>, Status> {
        self.check_joiner(request.get_ref()).await.map(Response::new)
    }

    async fn describe(&self, request: Request<HostRequest>) -> Result<Response<ClusterDescription>, Status> {
        let name = own_name(&caller(&request), &request.get_ref().name)?;
        let state = self.access.read_state().await?;
        Ok(Response::new(self.describe_cluster(&state, &name).await))
    }

    async fn drain_node(&self, request: Request<HostRequest>) -> Result<Response<HostChanged>, Status> {
        let identity = caller(&request);
        let name = own_name(&identity, &request.get_ref().name)?;
        self.audit(&identity, "DrainNode", &format!("nodes/{name}"), self.mark_drained(&identity, &name).await)
    }

    async fn delete_node(&self, request: Request<HostRequest>) -> Result<Response<HostChanged>, Status> {
        let identity = caller(&request);
        let name = own_name(&identity, &request.get_ref().name)?;
        self.audit(&identity, "DeleteNode", &format!("nodes/{name}"), self.delete_with_pods(&identity, &name).await)
    }

    async fn remove_member(&self, request: Request<HostRequest>) -> Result<Response<HostChanged>, Status> {
        let identity = caller(&request);
        let name = own_name(&identity, &request.get_ref().name)?;
        self.audit(&identity, "RemoveMember", &format!("member {name:?}"), self.remove_if_member(&name).await)
    }

    async fn expose(&self, request: Request<ExposeRequest>) -> Result<Response<ExposeResponse>, Status> {
        let identity = caller(&request);
        let node = own_name(&identity, &request.get_ref().node)?;
        self.expose_for(&identity, &node, request.get_ref()).await.map(Response::new)
    }
}

/// Returns the name of the calling node or member.
fn own_name(identity: &Identity, claimed: &str) -> Result<String, Status> {
    match identity {
        Identity::Node(name) | Identity::Member(name) => Ok(name.clone()),
        Identity::Unsecured => Ok(claimed.to_owned()),
        _ => Err(Status::permission_denied(format!("{identity} is neither a node nor a member"))),
    }
}

fn node_addresses<'a>(state: &'a State, name: &str) -> impl Iterator<Item = IpAddr> + use<'a> {
    let status = state.node(name).and_then(|node| node.status.as_ref());
    status.into_iter().flat_map(|status| &status.addresses).filter_map(|entry| entry.address.parse().ok())
}
