//! The DNS workload: creates and deletes Services and immediately resolves their names on random servers and agents.
//! A query sent after an acknowledgement must reflect the write, unless the answer is marked stale.

use super::{RunContext, Worker};
use crate::client::{CallError, build_service};
use crate::hosts::Host;
use crate::random::Random;
use fairlead_proto::lock::MutexExt as _;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::rr::{Name, RData, RecordType};
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

/// The namespace of this workload's Services.
pub const NAMESPACE: &str = "jepsen-names";
/// A client that owns more Services than this deletes one next.
const MAX_SERVICES: usize = 6;
/// Maximum number of unanswered queries from one client to agents.
const MAX_AGENT_QUERIES: usize = 32;
const QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The lifetime of a Service's DNS name. Names are never reused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameLifetime {
    /// Name of the Service.
    pub name: String,
    /// Its ClusterIP.
    pub address: IpAddr,
    /// When its creation was acknowledged.
    pub created: u64,
    /// When its deletion was requested, or [`u64::MAX`] if it was not.
    pub removing: u64,
    /// When its deletion was acknowledged, or [`u64::MAX`] if it was not.
    pub removed: u64,
}

/// One DNS query and its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lookup {
    /// Name of the Service.
    pub name: String,
    /// The server or agent that was queried, numbered from 1.
    pub node: u8,
    /// When the query was sent.
    pub asked: u64,
    /// When the answer arrived or the query failed.
    pub answered: u64,
    /// The answer.
    pub said: DnsAnswer,
    /// Whether the answer was marked stale (RFC 8914).
    pub stale: bool,
}

/// The result of a DNS query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DnsAnswer {
    /// The addresses in the answer.
    Addresses(Vec<IpAddr>),
    /// The name does not exist (NXDOMAIN) or has no address.
    Nothing,
    /// The server returned an error, such as SERVFAIL.
    Failure,
    /// No valid answer arrived in time.
    Silence,
}

/// Runs one client until the run stops. It resolves each name after creating it and after deleting it.
pub async fn run_client(context: Arc<RunContext>, random: Random, number: u8) {
    let mut worker = Worker::new(context.clone(), random, number);
    let mut owned: Vec<NameLifetime> = Vec::new();
    let mut agent_queries = JoinSet::new();
    let mut round = 0_u64;
    while !context.is_stopped() {
        round += 1;
        if owned.len() > MAX_SERVICES || (!owned.is_empty() && worker.random.chance(30)) {
            let mut record = owned.swap_remove(0);
            record.removing = context.now();
            match worker.client.delete((NAMESPACE, &record.name), None).await {
                Ok(_) => {
                    record.removed = context.now();
                    resolve_on_random_hosts(&mut worker, &mut agent_queries, &record.name).await;
                    context.records.locked().push(record);
                }
                // The Service may or may not exist now, so stop querying it.
                Err(CallError::Unknown(_)) => context.records.locked().push(record),
                Err(CallError::Refused(_)) => {
                    record.removing = u64::MAX;
                    owned.push(record);
                    worker.back_off().await;
                }
            }
        } else {
            let name = format!("d{number}-{round}");
            match worker.client.create(build_service(NAMESPACE, &name, "0", false).into(), None).await {
                Ok(response) => {
                    let created = context.now();
                    let spec = response.object.as_ref().and_then(|object| object.as_service()?.spec.as_ref());
                    if let Some(address) = spec.and_then(|spec| spec.cluster_ip.parse().ok()) {
                        let (removing, removed) = (u64::MAX, u64::MAX);
                        owned.push(NameLifetime { name: name.clone(), address, created, removing, removed });
                        resolve_on_random_hosts(&mut worker, &mut agent_queries, &name).await;
                    }
                }
                Err(_) => worker.back_off().await,
            }
        }
        if let Some(record) = owned.last() {
            let name = record.name.clone();
            resolve_on_random_hosts(&mut worker, &mut agent_queries, &name).await;
        }
        tokio::time::sleep(Duration::from_millis(2 + worker.random.below(10))).await;
    }
    context.records.locked().extend(owned);
    agent_queries.join_all().await;
}

/// Resolves the name of every Service that still exists on `host`, a server or an agent.
pub async fn resolve_all(worker: &mut Worker, host: Host) {
    let records = worker.stage.records.locked().clone();
    let mut queries = JoinSet::new();
    for record in records.into_iter().filter(|record| record.removing == u64::MAX) {
        let id = random_id(worker);
        queries.spawn(resolve_and_record(worker.stage.clone(), host, record.name, id));
    }
    queries.join_all().await;
}

/// Resolves `name` on one agent and one server. Only the server is awaited, so that an unresponsive agent does not
/// slow down the client.
async fn resolve_on_random_hosts(worker: &mut Worker, agent_queries: &mut JoinSet<()>, name: &str) {
    while agent_queries.try_join_next().is_some() {}
    let (agents, id) = (worker.stage.cluster.dns_agents(), random_id(worker));
    if let Some(agent) = worker.random.pick(&agents).filter(|_| agent_queries.len() < MAX_AGENT_QUERIES) {
        agent_queries.spawn(resolve_and_record(worker.stage.clone(), *agent, name.to_owned(), id));
    }
    let number = u8::try_from(1 + worker.random.below(worker.stage.cluster.servers.into())).unwrap_or(1);
    resolve_and_record(worker.stage.clone(), Host::Server(number), name.to_owned(), id).await;
}

fn random_id(worker: &mut Worker) -> u16 {
    u16::try_from(worker.random.below(65_536)).unwrap_or(0)
}

async fn resolve_and_record(context: Arc<RunContext>, host: Host, name: String, id: u16) {
    let (node, lookups) = match host {
        Host::Server(number) => (number, &context.lookups),
        Host::Agent(number) => (number, &context.agent_lookups),
        Host::Client => return,
    };
    let asked = context.now();
    let (said, stale) = resolve(host, &name, id).await.unwrap_or((DnsAnswer::Silence, false));
    let answered = context.now();
    lookups.locked().push(Lookup { name, node, asked, answered, said, stale });
}

/// Queries a host over UDP for a Service's A record. Returns the answer and whether it is marked stale.
pub async fn resolve(host: Host, name: &str, id: u16) -> Option<(DnsAnswer, bool)> {
    let name = Name::from_str(&format!("{name}.{NAMESPACE}.svc.cluster.local.")).ok()?;
    let mut query = Message::new(id, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(name, RecordType::A));
    let mut edns = Edns::new();
    edns.set_max_payload(1232);
    query.edns = Some(edns);
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await.ok()?;
    socket.connect((host.address(), 53)).await.ok()?;
    socket.send(&query.to_vec().ok()?).await.ok()?;
    let mut buffer = [0; 4096];
    loop {
        let length = tokio::time::timeout(QUERY_TIMEOUT, socket.recv(&mut buffer)).await.ok()?.ok()?;
        let answer = Message::from_vec(buffer.get(..length)?).ok()?;
        if answer.metadata.id != id {
            continue;
        }
        let stale = is_stale(&answer);
        let addresses: Vec<IpAddr> = answer.answers.iter().filter_map(|record| record_address(&record.data)).collect();
        let result = match answer.metadata.response_code {
            ResponseCode::NoError if !addresses.is_empty() => DnsAnswer::Addresses(addresses),
            ResponseCode::NXDomain | ResponseCode::NoError => DnsAnswer::Nothing,
            _ => DnsAnswer::Failure,
        };
        return Some((result, stale));
    }
}

pub(super) fn record_address(data: &RData) -> Option<IpAddr> {
    match data {
        RData::A(address) => Some(IpAddr::V4(address.0)),
        _ => None,
    }
}

/// Extended DNS errors (RFC 8914) 3, "Stale Answer", and 19, "Stale NXDOMAIN Answer".
const STALE_ERROR_CODES: [u16; 2] = [3, 19];

fn is_stale(answer: &Message) -> bool {
    let options = answer.edns.as_ref().map(|edns| edns.options());
    let Some(EdnsOption::Unknown(_, bytes)) = options.and_then(|options| options.get(EdnsCode::Unknown(15))) else {
        return false;
    };
    bytes.first_chunk().is_some_and(|code| STALE_ERROR_CODES.contains(&u16::from_be_bytes(*code)))
}
