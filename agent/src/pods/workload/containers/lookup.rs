//! Tells `fairlead expose container` what the agent sees of a container, which need not be a workload yet.
//!
//! The command asks the agent and not the engine, because only the agent knows which sockets it uses and may open. The
//! request and the response are each one line of JSON on the socket of hold requests.

use super::client::{EngineClient, EngineError};
use super::link::{EngineLink, Inventories};
use super::permission;
use super::responses::EngineInfo;
use crate::pods::workload::bindings::{self, Location};
use crate::pods::workload::container::{self, Container};
use crate::pods::workload::spec::Port;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// How long the agent waits for fresh scans, which show whether it has been given access meanwhile.
const SCAN_WAIT: Duration = Duration::from_secs(3);
/// Time limit of a whole lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of published ports in a response.
const MAX_PORTS: usize = 4_096;
const MAX_RESPONSE_BYTES: u64 = 1 << 20;
/// Maximum number of other containers that an error names.
const MAX_NAMED: usize = 10;

/// What the agent sees of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundContainer {
    /// Whether it has a process. Otherwise its addresses and ports are unknown.
    pub is_running: bool,
    /// How other hosts reach it.
    pub reach: Reach,
}

/// How other hosts reach a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reach {
    /// At the node's address.
    HostNetwork,
    /// At this address of its own.
    PodNetwork(IpAddr),
    /// At these ports of the host.
    Published(Vec<ReachablePort>),
}

/// A port that is published on an address other than loopback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachablePort {
    /// The port inside the container.
    pub inside: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The host's port.
    pub outside: u16,
    /// The host's address, unless it is the node's.
    pub address: Option<IpAddr>,
}

impl FoundContainer {
    /// Asks the agent that listens at `socket` for the container with this name.
    ///
    /// # Errors
    /// Fails if the agent does not answer, has no access to an engine or finds no such container.
    pub async fn request(socket: &Path, name: &str) -> io::Result<Self> {
        let request = serde_json::to_string(&LookupRequest { find_container: name.to_owned() })?;
        let exchange = async {
            let mut stream = UnixStream::connect(socket).await?;
            stream.write_all(format!("{request}\n").as_bytes()).await?;
            let mut response = String::new();
            stream.take(MAX_RESPONSE_BYTES).read_to_string(&mut response).await?;
            io::Result::Ok(response)
        };
        let response = timeout(LOOKUP_TIMEOUT, exchange).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let response = response.map_err(|error| {
            let socket = socket.display();
            io::Error::other(format!(
                "cannot ask the agent at {socket}: {error}; see `systemctl status fairlead-agent`"
            ))
        })?;
        if response.is_empty() {
            return Err(io::Error::other(
                "the agent is older than this command; run `systemctl restart fairlead-agent`",
            ));
        }
        serde_json::from_str::<Result<Self, String>>(&response)?.map_err(io::Error::other)
    }

    fn new(found: &Container) -> Self {
        let pod_addresses = found.labels.get(container::POD_ADDRESSES);
        let reach = match pod_addresses.and_then(|list| list.split(',').next()?.parse().ok()) {
            _ if found.host_network => Reach::HostNetwork,
            Some(address) => Reach::PodNetwork(address),
            None => Reach::Published(reachable_ports(found)),
        };
        Self { is_running: container::has_process(&found.status), reach }
    }
}

/// Returns each port as a pod with only that port would have it.
fn reachable_ports(found: &Container) -> Vec<ReachablePort> {
    let inner: BTreeSet<_> = found.published.iter().map(|binding| (binding.inside, &binding.protocol)).collect();
    let locate = |(inside, protocol): (u16, &String)| {
        let declared = Port { port: inside, protocol: protocol.clone(), ..Port::default() };
        let (location, ports) = bindings::choose_location(&found.published, &[declared]).ok()?;
        let address = match location {
            Location::Address(address) => Some(address),
            Location::Node(_) => None,
        };
        Some(ReachablePort { inside, protocol: protocol.clone(), outside: ports.first()?.published, address })
    };
    inner.into_iter().take(MAX_PORTS).filter_map(locate).collect()
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::pods::workload) struct LookupRequest {
    find_container: String,
}

impl LookupRequest {
    /// Serves the request and writes the response to `stream`.
    pub async fn serve(&self, mut stream: UnixStream, link: &EngineLink) {
        let Ok(result) = timeout(LOOKUP_TIMEOUT, self.find(link)).await else { return };
        // This fails only if the client has stopped waiting.
        let _ = stream.write_all(format!("{}\n", serde_json::json!(result)).as_bytes()).await;
    }

    async fn find(&self, link: &EngineLink) -> Result<FoundContainer, String> {
        let name = &self.find_container;
        let inventories = scan_again(link).await;
        let (mut others, mut failures) = (Vec::new(), Vec::new());
        let mut stopped = None;
        for (socket, inventory) in &inventories {
            // Connecting to an engine that the scan could not reach might start it.
            if let Some(error) = &inventory.error {
                failures.push(error.clone());
                continue;
            }
            match find_behind(socket, name, &mut others).await {
                Ok(Some(found)) if found.is_running => return Ok(found),
                Ok(found) => stopped = stopped.or(found),
                Err(error) => failures.push(error.to_string()),
            }
        }
        stopped.ok_or_else(|| describe_absence(name, &inventories, &others, &failures))
    }
}

async fn scan_again(link: &EngineLink) -> Inventories {
    let mut receiver = link.inventories.subscribe();
    let mut number = 0;
    link.requests.send_modify(|requests| {
        requests.latest += 1;
        number = requests.latest;
    });
    let mut has_scanned = link.has_scanned.subscribe();
    let all_answered = async {
        // The link owns both senders, so neither wait can fail.
        let _ = has_scanned.wait_for(|has_scanned| *has_scanned).await;
        let _ = receiver.wait_for(|all| all.values().all(|inventory| inventory.request >= number)).await;
    };
    // An engine that hangs must not hide the containers of the others.
    let _ = timeout(SCAN_WAIT, all_answered).await;
    link.inventories.borrow().clone()
}

/// Looks behind one socket, and adds the names of the other running containers to `others`.
async fn find_behind(
    socket: &Path,
    name: &str,
    others: &mut Vec<String>,
) -> Result<Option<FoundContainer>, EngineError> {
    let client = EngineClient::new(socket.to_owned(), None).negotiate(permission::path_to_use(socket)).await?;
    let list = client.list_all().await?;
    let Some(summary) = list.iter().find(|summary| summary.name() == name) else {
        let running = list.iter().filter(|summary| container::has_process(&summary.state));
        others.extend(running.map(|summary| summary.name().to_owned()));
        return Ok(None);
    };
    let engine = EngineInfo::new(&client.optional_json("/info").await?);
    let inspected = client.inspect(&summary.id).await?;
    Ok(Some(FoundContainer::new(&summary.to_container(&inspected, &engine))))
}

fn describe_absence(name: &str, inventories: &Inventories, others: &[String], failures: &[String]) -> String {
    if let Some((socket, _)) = inventories.iter().find(|(_, inventory)| inventory.is_denied) {
        return format!(
            "the agent may not open {}, so it cannot see {name}; {}, which gives the agent root access, and repeat \
             this command",
            socket.display(),
            permission::remedy(socket)
        );
    }
    if inventories.is_empty() {
        return "the agent uses no container engine; change container-socket in /etc/fairlead/agent.toml".to_owned();
    }
    if failures.len() == inventories.len() {
        return format!(
            "the agent reaches no container engine ({}); start Docker, or for Podman run `systemctl enable --now \
             fairlead-podman.socket`",
            failures.join("; ")
        );
    }
    let mut message = format!("there is no container named {name}");
    if !others.is_empty() {
        message = format!("{message}; these run: {}", others[..others.len().min(MAX_NAMED)].join(", "));
    }
    if !failures.is_empty() {
        message = format!("{message} (not searched: {})", failures.join("; "));
    }
    message
}

#[cfg(test)]
mod tests {
    use super::super::link::Inventory;
    use super::*;

    #[test]
    fn absence_names_its_cause() {
        let docker = |is_denied| [("/run/docker.sock".into(), Inventory { is_denied, ..Inventory::default() })].into();
        let (others, failures) = (["db".to_owned()], ["refused".to_owned()]);
        for (message, expected) in [
            (describe_absence("shop", &docker(true), &[], &failures), "usermod --append --groups docker"),
            (describe_absence("shop", &docker(false), &[], &failures), "reaches no container engine (refused)"),
            (describe_absence("shop", &docker(false), &others, &[]), "no container named shop; these run: db"),
            (describe_absence("shop", &Inventories::new(), &[], &[]), "container-socket"),
        ] {
            assert!(message.contains(expected), "{message}");
        }
    }
}
