//! Finds what would keep a host from joining, before it has changed anything.

use super::{HostsService, node_addresses};
use crate::api::access::{is_expired, join_tokens};
use crate::api::status;
use crate::machine::State;
use crate::runtime::time::{now_ms, rfc3339};
use fairlead_proto::convert::is_dns1123_subdomain;
use fairlead_proto::tls::probe_tcp;
use fairlead_proto::token::JoinToken;
use fairlead_proto::v1::{PreflightRequest, PreflightResponse};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tonic::Status;

/// Maximum number of ports that one request has tested.
const MAX_PORTS: usize = 4;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

impl HostsService {
    pub(super) async fn check_joiner(&self, request: &PreflightRequest) -> Result<PreflightResponse, Status> {
        let state = self.access.read_state().await?;
        if let Some(problem) = token_problem(&state, request, now_ms()) {
            return Err(Status::failed_precondition(problem));
        }
        let address: IpAddr = request.address.parse().map_err(|_| status::bad_request("the address must be an IP"))?;
        if !is_dns1123_subdomain(&request.name) {
            return Err(status::bad_request("the name must be a DNS-1123 subdomain"));
        }
        // Only a server's token, which grants everything anyway, makes this server open connections.
        if request.ports.len() > if request.role == "server" { MAX_PORTS } else { 0 } {
            return Err(status::bad_request(format!("only a server may have ports tested, and at most {MAX_PORTS}")));
        }
        let is_live = self.access.has_recent_heartbeat(&state, &request.name).await;
        if let Some(problem) = identity_problem(&state, request, address, is_live) {
            return Err(Status::already_exists(problem));
        }
        let tests = request.ports.iter().map(|&port| async move {
            let target = SocketAddr::new(address, u16::try_from(port).unwrap_or(0)).to_string();
            let is_open = matches!(tokio::time::timeout(CONNECT_TIMEOUT, probe_tcp(&target)).await, Ok(Ok(())));
            (!is_open).then_some(port)
        });
        let closed_ports = futures::future::join_all(tests).await.into_iter().flatten().collect();
        Ok(PreflightResponse { cluster: Some(self.describe_cluster(&state, &request.name).await), closed_ports })
    }
}

/// Gives the exact reason only to a caller that knows the token's secret.
fn token_problem(state: &State, request: &PreflightRequest, now_ms: u64) -> Option<String> {
    let role_flag = if request.role == "server" { " --role server" } else { "" };
    let remedy = format!("on a server, run `fairlead token create{role_flag} --print-join-command`");
    let found = join_tokens(state).find(|token| token.id == request.token_id);
    Some(match found.filter(|token| JoinToken::matches(&token.id, &request.token_secret, &token.secret_hash)) {
        None => format!("the join token is unknown: it has expired, was deleted or was for a single use; {remedy}"),
        Some(token) if is_expired(token, now_ms) => {
            format!("the join token expired at {}; {remedy}", rfc3339(token.expires_at_ms))
        }
        Some(token) if token.role == request.role => return None,
        Some(token) if token.role == "server" => {
            format!("the join token is for servers; add --role server, or {remedy}")
        }
        Some(_) => format!("the join token is for nodes, not for servers; {remedy}"),
    })
}

/// Returns why the host's name or address is taken. A host that was reinstalled may take over its former Node.
fn identity_problem(state: &State, request: &PreflightRequest, address: IpAddr, is_live: bool) -> Option<String> {
    let name = &request.name;
    let has_address = |node: &str| node_addresses(state, node).any(|own| own == address);
    let is_at_address = |peer: &str| peer.parse::<SocketAddr>().is_ok_and(|peer| peer.ip() == address);
    let mut members = state.members().filter(|member| member.name == *name || is_at_address(&member.peer_address));
    if let Some(member) = members.next() {
        let (other, peer) = (&member.name, &member.peer_address);
        let flag = if other == name { "--name" } else { "--address" };
        return Some(format!(
            "a server named {other} already exists at {peer}; choose another {flag}, or if that server is gone, run \
             `fairlead member remove {other}` on another one"
        ));
    }
    if !request.is_node && state.node(name).is_some() && (is_live || !has_address(name)) {
        return Some(format!(
            "a node named {name} already exists; choose another --name, or if that host is gone, run `fairlead delete \
             node {name}` on a server"
        ));
    }
    let other = state.leases().find(|lease| !lease.expired && lease.node != *name && has_address(&lease.node))?.node;
    Some(format!(
        "node {other} already has the address {address}; choose another --address, or if that host is gone, run \
         `fairlead delete node {other}` on a server"
    ))
}
