//! The DNS workload: creates and deletes Services and immediately resolves their names on random servers. A query sent
//! after an acknowledgement must reflect the write, unless the answer is marked stale.

use super::{RunContext, Worker};
use crate::client::{CallError, build_service};
use crate::cluster::lock;
use crate::hosts::Host;
use crate::random::Random;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::rr::{Name, RData, RecordType};
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;

/// The namespace of this workload's Services.
pub const NAMESPACE: &str = "jepsen-names";
/// A client that owns more Services than this deletes one next.
const MAX_SERVICES: usize = 6;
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
    /// The server that was queried, numbered from 1.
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
    let mut round = 0_u64;
    while !context.is_stopped() {
        round += 1;
        if owned.len() > MAX_SERVICES || (!owned.is_empty() && worker.random.chance(30)) {
            let mut record = owned.swap_remove(0);
            record.removing = context.now();
            match worker.client.delete((NAMESPACE, &record.name), None).await {
                Ok(_) => {
                    record.removed = context.now();
                    resolve_on_random_server(&mut worker, &record.name).await;
                    lock(&context.records).push(record);
                }
                // The Service may or may not exist now, so stop querying it.
                Err(CallError::Unknown(_)) => lock(&context.records).push(record),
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
                        resolve_on_random_server(&mut worker, &name).await;
                    }
                }
                Err(_) => worker.back_off().await,
            }
        }
        if let Some(record) = owned.last() {
            let name = record.name.clone();
            resolve_on_random_server(&mut worker, &name).await;
        }
        tokio::time::sleep(Duration::from_millis(2 + worker.random.below(10))).await;
    }
    lock(&context.records).extend(owned);
}

/// Resolves the name of every Service that still exists on `server`.
pub async fn resolve_all(worker: &mut Worker, server: Host) {
    let records = lock(&worker.stage.records).clone();
    for record in records.iter().filter(|record| record.removing == u64::MAX) {
        resolve_and_record(worker, server, &record.name).await;
    }
}

async fn resolve_on_random_server(worker: &mut Worker, name: &str) {
    let number = u8::try_from(1 + worker.random.below(worker.stage.cluster.servers.into())).unwrap_or(1);
    resolve_and_record(worker, Host::Server(number), name).await;
}

async fn resolve_and_record(worker: &mut Worker, server: Host, name: &str) {
    let Host::Server(number) = server else { return };
    let id = u16::try_from(worker.random.below(65_536)).unwrap_or(0);
    let asked = worker.stage.now();
    let (said, stale) = resolve(server, name, id).await.unwrap_or((DnsAnswer::Silence, false));
    let answered = worker.stage.now();
    lock(&worker.stage.lookups).push(Lookup { name: name.to_owned(), node: number, asked, answered, said, stale });
}

/// Queries a server over UDP for a Service's A record. Returns the answer and whether it is marked stale.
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

fn record_address(data: &RData) -> Option<IpAddr> {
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
