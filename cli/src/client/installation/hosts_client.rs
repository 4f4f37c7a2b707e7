//! Calls the `Hosts` service with the credentials of this host's agent or server.

use super::installed::{Installed, Settings};
use super::layout::GRPC_PORT;
use super::request_error;
use crate::client::config::{self, Overrides};
use crate::client::connect::{InterceptedChannel, ServerPool};
use crate::client::failure::Failure;
use crate::client::retry::RequestKind;
use crate::options::read_small_file;
use anyhow::Context as _;
use fairlead_proto::tls::{self, Credentials, Transport};
use fairlead_proto::v1::hosts_client::HostsClient;
use fairlead_proto::v1::restarts_client::RestartsClient;
use fairlead_proto::v1::{ClusterDescription, ExposeRequest, ExposeResponse, HostChanged, HostRequest, Problem};
use fairlead_proto::v1::{TurnUpdate, UpdateTurnRequest};
use fairlead_server::api::authz::UNKNOWN_RPC_CAUSE;
use std::time::Duration;
use tonic::{Response, Status};

/// Timeout for a request, including retries. It outlasts an election.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

pub type Client = HostsClient<InterceptedChannel>;

/// A connection as this host's node or member.
pub struct OwnIdentity {
    pub name: String,
    pub servers: ServerPool,
}

impl OwnIdentity {
    /// Connects as the node, or returns `None` if the agent has never joined.
    pub fn node(installed: &Installed, servers: &[String]) -> anyhow::Result<Option<Self>> {
        Self::new(&installed.agent, "ca.pem", servers)
    }

    /// Connects as the member, or returns `None` if the server has never joined.
    pub fn member(installed: &Installed, servers: &[String]) -> anyhow::Result<Option<Self>> {
        Self::new(&installed.server, "pki/client-ca.pem", servers)
    }

    fn new(settings: &Settings, ca_file: &str, servers: &[String]) -> anyhow::Result<Option<Self>> {
        if !settings.has_joined() {
            return Ok(None);
        }
        let read = |name: &str| {
            let path = settings.data_dir().join(name);
            read_small_file(&path).with_context(|| format!("failed to read {}", path.display()))
        };
        let transport = if settings.is_insecure() {
            Transport::plain()
        } else {
            let pem = read(settings.daemon.certificate)?;
            Transport::tls(tls::client_config(&Credentials { ca: read(ca_file)?, certificate: pem.clone(), key: pem })?)
        };
        anyhow::ensure!(!servers.is_empty(), "this host knows no server");
        Ok(Some(Self { name: settings.name()?, servers: ServerPool::new(servers, transport, None, REQUEST_TIMEOUT) }))
    }

    pub async fn describe(&self) -> anyhow::Result<ClusterDescription> {
        self.call(RequestKind::Read, async |mut client, request| client.describe(request).await).await
    }

    pub async fn drain_node(&self) -> anyhow::Result<HostChanged> {
        self.call(RequestKind::Sequential, async |mut client, request| client.drain_node(request).await).await
    }

    pub async fn delete_node(&self) -> anyhow::Result<HostChanged> {
        self.call(RequestKind::Sequential, async |mut client, request| client.delete_node(request).await).await
    }

    pub async fn remove_member(&self) -> anyhow::Result<HostChanged> {
        self.call(RequestKind::Sequential, async |mut client, request| client.remove_member(request).await).await
    }

    pub async fn expose(&self, request: ExposeRequest) -> anyhow::Result<ExposeResponse> {
        self.send_expose(request).await.map_err(hosts_error)
    }

    pub async fn send_expose(&self, request: ExposeRequest) -> Result<ExposeResponse, Failure> {
        let call = async |channel, request| Client::new(channel).expose(request).await;
        let request = ExposeRequest { node: self.name.clone(), ..request };
        self.servers.send(request, RequestKind::Sequential, call).await
    }

    /// Keeps a failed restart on this node from blocking the other copies of a Service.
    pub async fn withdraw_failed_restarts(&self, namespace: &str, service: &str) -> Result<(), Failure> {
        let request = UpdateTurnRequest {
            node: self.name.clone(),
            workload: service.to_owned(),
            services: vec![format!("{namespace}/{service}")],
            update: TurnUpdate::Withdrawn.into(),
            ..UpdateTurnRequest::default()
        };
        let call = async |channel, request| RestartsClient::new(channel).update_turn(request).await;
        match self.servers.send(request, RequestKind::Sequential, call).await {
            // Older servers record no failures.
            Err(Failure::Server(problem)) if is_unknown_rpc(&problem) => Ok(()),
            result => result.map(drop),
        }
    }

    async fn call<A>(
        &self,
        kind: RequestKind,
        call: impl AsyncFn(Client, HostRequest) -> Result<Response<A>, Status>,
    ) -> anyhow::Result<A> {
        let call = async |channel, request| call(Client::new(channel), request).await;
        self.servers.send(HostRequest { name: self.name.clone() }, kind, call).await.map_err(hosts_error)
    }
}

/// Like [`request_error`]. An older server denies the calls that it does not know.
pub fn hosts_error(failure: Failure) -> anyhow::Error {
    let is_unknown = matches!(&failure, Failure::Server(problem) if is_unknown_rpc(problem));
    let error = request_error(failure);
    if is_unknown { error.context("the servers may be older than this program; upgrade them first") } else { error }
}

/// Returns whether a server rejected a call because it does not know the RPC.
fn is_unknown_rpc(problem: &Problem) -> bool {
    if problem.reason == "MethodNotAllowed" {
        return true;
    }
    if problem.causes.is_empty() {
        return old_server_denies_hosts_rpc(&problem.message);
    }
    problem.causes.iter().any(|cause| cause.reason == UNKNOWN_RPC_CAUSE)
}

/// Servers up to 0.3.0 give no cause. They name the RPC, whether it is unknown or only forbidden.
fn old_server_denies_hosts_rpc(message: &str) -> bool {
    message.contains("fairlead.v1.Hosts/")
}

/// Returns every server that this host's daemons know of.
pub fn known_servers(installed: &Installed) -> Vec<String> {
    let saved =
        fairlead_agent::view::store::read_cluster(&installed.agent.data_dir()).ok().flatten().unwrap_or_default();
    let admin = config::read(&installed.server.data_dir().join("admin.yaml")).ok();
    let admin = admin.and_then(|file| config::resolve(&Overrides::default(), Some(&file)).ok());
    let configured = [installed.agent.get("server"), installed.server.get("join")];
    let configured = configured.iter().flatten().flat_map(|list| list.split(',')).map(str::to_owned);
    let mut servers = Vec::new();
    for server in saved.servers.into_iter().chain(admin.into_iter().flat_map(|target| target.servers)).chain(configured)
    {
        if !servers.contains(&server) {
            servers.push(server);
        }
    }
    if servers.is_empty() && installed.server.has_data() {
        servers.push(format!("127.0.0.1:{GRPC_PORT}"));
    }
    servers
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::FieldProblem;

    fn advises_upgrade(message: &str, cause: Option<&str>) -> bool {
        let cause = cause.map(|reason| FieldProblem { reason: reason.into(), ..FieldProblem::default() });
        let causes = cause.into_iter().collect();
        let problem = Problem { reason: "Forbidden".into(), message: message.into(), causes, ..Problem::default() };
        hosts_error(Failure::Server(Box::new(problem))).to_string().contains("upgrade them first")
    }

    #[test]
    fn upgrade_advice_follows_the_cause() {
        assert!(advises_upgrade("other words", Some(UNKNOWN_RPC_CAUSE)));
        assert!(!advises_upgrade("user:a is not allowed to call fairlead.v1.Hosts/Expose", Some("RpcForbidden")));
    }

    #[test]
    fn upgrade_advice_follows_the_words_of_released_servers() {
        assert!(advises_upgrade("node:n1 may not call fairlead.v1.Hosts/Describe", None));
        assert!(advises_upgrade("node:n1 is not allowed to call fairlead.v1.Hosts/Describe", None));
        assert!(!advises_upgrade("user:a does not have the admin role cluster-wide", None));
    }
}
