//! Calls the servers with the node's own certificate, which allows only what concerns that node.

use super::LocalNode;
use crate::client::Session;
use crate::client::connect::InterceptedChannel;
use crate::client::failure::Failure;
use crate::client::installation::command_failure;
use crate::client::installation::hosts_client::{OwnIdentity, known_servers};
use crate::client::installation::installed::Installed;
use crate::client::retry::RequestKind;
use fairlead_proto::v1::own_node_client::OwnNodeClient;
use fairlead_proto::v1::workloads_client::WorkloadsClient;
use fairlead_proto::v1::{
    DataplaneResponse, DeletePodRequest, GetTrafficRequest, HostRequest, ListPeersResponse, Object,
    OpenConnectionsQuery, OwnConnectionsRequest, OwnTrafficRequest, SetOwnDrainRequest, TrafficReport,
};
use std::time::Duration;
use tonic::{Response, Status};

type Client = OwnNodeClient<InterceptedChannel>;

/// A connection as this host's node.
pub struct NodeConnection {
    pub name: String,
    /// Most requests are refused to it. It can wait for the nodes to program a revision.
    pub session: Session,
}

impl LocalNode {
    /// Connects as this node. `timeout` replaces the usual limit for each request.
    ///
    /// # Errors
    /// Fails if the node's certificate cannot be read, or it knows no server.
    pub fn connect(&self, timeout: Option<Duration>) -> Result<NodeConnection, Failure> {
        let installed = Installed::read().map_err(command_failure)?;
        let identity = OwnIdentity::node(&installed, &known_servers(&installed)).map_err(command_failure)?;
        let mut servers = identity.ok_or_else(|| Failure::local("this host is no longer a node"))?.servers;
        if let Some(timeout) = timeout {
            servers = servers.with_request_timeout(timeout);
        }
        let session = Session { servers, namespace: self.namespace.clone(), namespace_given: false };
        Ok(NodeConnection { name: self.name.clone(), session })
    }
}

impl NodeConnection {
    /// Returns how all nodes are.
    pub async fn peers(&self) -> Result<ListPeersResponse, Failure> {
        let request = HostRequest { name: self.name.clone() };
        self.call(request, RequestKind::Read, async |mut client, request| client.list_peers(request).await).await
    }

    /// Returns the Node, its pods, and the Services and Endpoints that they concern.
    pub async fn objects(&self) -> Result<Vec<Object>, Failure> {
        let request = HostRequest { name: self.name.clone() };
        let get = async |mut client: Client, request| client.get_own_objects(request).await;
        Ok(self.call(request, RequestKind::Read, get).await?.objects)
    }

    /// Changes the node's drain, and returns the revision at which that is in effect.
    pub async fn set_drain(&self, request: SetOwnDrainRequest) -> Result<u64, Failure> {
        let request = SetOwnDrainRequest { node: self.name.clone(), ..request };
        let set = async |mut client: Client, request| client.set_own_drain(request).await;
        Ok(self.call(request, RequestKind::Sequential, set).await?.revision)
    }

    /// Deletes the pod of one of the node's workloads, and returns the revision of that.
    pub async fn delete_pod(&self, request: DeletePodRequest) -> Result<u64, Failure> {
        let request = DeletePodRequest { node: self.name.clone(), ..request };
        let delete = async |channel: InterceptedChannel, request: DeletePodRequest| {
            WorkloadsClient::new(channel).delete_pod(request).await
        };
        Ok(self.session.servers.send(request, RequestKind::Sequential, delete).await?.revision)
    }

    /// Counts the open connections to pods on this node.
    pub async fn open_connections(&self, query: Option<OpenConnectionsQuery>) -> Result<DataplaneResponse, Failure> {
        let request = OwnConnectionsRequest { node: self.name.clone(), query };
        let count = async |mut client: Client, request| client.count_own_connections(request).await;
        self.call(request, RequestKind::Sequential, count).await
    }

    /// Returns the connections that this node has made or forwarded.
    pub async fn traffic(&self, traffic: GetTrafficRequest) -> Result<TrafficReport, Failure> {
        let request = OwnTrafficRequest { node: self.name.clone(), traffic: Some(traffic) };
        self.call(request, RequestKind::Read, async |mut client, request| client.get_own_traffic(request).await).await
    }

    async fn call<Q: Clone, A>(
        &self,
        request: Q,
        kind: RequestKind,
        call: impl AsyncFn(Client, Q) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        let call = async |channel, request| {
            call(Client::new(channel).max_decoding_message_size(fairlead_proto::MAX_MESSAGE_BYTES), request).await
        };
        match self.session.servers.send(request, kind, call).await {
            Err(failure) if failure.is_unknown_rpc() => {
                Err(Failure::local("the servers are too old to let a node do this; upgrade them, or run this on one"))
            }
            result => result,
        }
    }
}
