//! The address pool workload: clients create, delete and change the type of the same few LoadBalancer Services, which
//! together need more addresses than the pool has. The watchers record the addresses at every revision, and the clients
//! record lists, which also show who is pending.

use super::{RunContext, Worker};
use crate::client::{CallError, build_service};
use crate::hosts::{POOL_SIZE, pool_address};
use crate::random::Random;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::{AddressPool, AddressPoolSpec, Kind, Object, ObjectMeta};
use std::sync::Arc;
use std::time::Duration;

/// The namespace of this workload's Services.
pub const NAMESPACE: &str = "jepsen-pools";
/// Number of Service names. On average, about as many of them are LoadBalancers as the pool has addresses.
const NAMES: u64 = 10;
const CLIENTS: u8 = 3;
/// Minimum number of writes that each client attempts once the pool exists, which in an upgrade is after the faults.
const MIN_ROUNDS: u32 = 20;
const LOAD_BALANCER: &str = "LoadBalancer";
const CLUSTER_IP: &str = "ClusterIP";

/// This workload's Services according to one linearizable list that began after the pool was created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolSnapshot {
    /// The revision of the list.
    pub revision: u64,
    /// The Services.
    pub services: Vec<PoolUser>,
}

/// One Service in a [`PoolSnapshot`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolUser {
    /// Its name.
    pub name: String,
    /// Its UID, followed by the addresses that it has skipped, and its generation. They are equal in two lists only if
    /// no client changed its type in between, and no other host answered for its new address.
    pub version: (String, i64),
    /// Whether its type is LoadBalancer.
    pub is_load_balancer: bool,
    /// The addresses in its status, which users see.
    pub ingress: Vec<String>,
    /// The addresses in its assignments, which agents announce.
    pub assigned: Vec<String>,
    /// The reason of its `AddressAssigned` condition, if that is false.
    pub pending_reason: Option<String>,
}

/// Runs the clients until the faults have ended. Then exhausts the pool, and frees addresses until nobody is pending.
pub async fn run(context: Arc<RunContext>, mut random: Random) {
    let clients: Vec<Worker> = (0..CLIENTS).map(|number| Worker::new(context.clone(), random.fork(), number)).collect();
    futures::future::join_all(clients.into_iter().map(run_client)).await;
    let mut worker = Worker::new(context.clone(), random, 1);
    for name in (0..NAMES).map(service_name) {
        while !context.is_stopped() {
            if create(&mut worker, service(&name, LOAD_BALANCER)).await
                && worker.client.update(service(&name, LOAD_BALANCER), None).await.is_ok()
            {
                break;
            }
            worker.back_off().await;
        }
    }
    let mut deletes = false;
    while !context.is_stopped() {
        let Some(services) = record_snapshot(&mut worker).await else { continue };
        let is_pending = |user: &PoolUser| user.is_load_balancer && user.ingress.is_empty();
        let holder = services.iter().find(|user| user.is_load_balancer && !user.ingress.is_empty());
        let Some(holder) = holder.filter(|_| services.iter().any(is_pending)) else { return };
        let released = if deletes {
            worker.client.delete((NAMESPACE, &holder.name), None).await
        } else {
            worker.client.update(service(&holder.name, CLUSTER_IP), None).await
        };
        match released {
            Ok(_) => deletes = !deletes,
            Err(_) => worker.back_off().await,
        }
    }
}

async fn run_client(mut worker: Worker) {
    let (mut has_pool, mut rounds) = (false, 0);
    while !(worker.stage.is_stopped() || worker.stage.have_faults_ended() && rounds >= MIN_ROUNDS) {
        // Servers refuse the pool until all of them are upgraded. The Services that exist by then must get addresses.
        has_pool = has_pool || create(&mut worker, pool()).await;
        let name = service_name(worker.random.below(NAMES));
        let written = match worker.random.below(100) {
            0..40 => worker.client.create(service(&name, LOAD_BALANCER), None).await,
            40..65 => worker.client.delete((NAMESPACE, &name), None).await,
            65..83 => worker.client.update(service(&name, LOAD_BALANCER), None).await,
            _ => worker.client.update(service(&name, CLUSTER_IP), None).await,
        };
        rounds += u32::from(has_pool);
        if written.is_err() {
            worker.back_off().await;
        } else if has_pool {
            record_snapshot(&mut worker).await;
        }
        tokio::time::sleep(Duration::from_millis(2 + worker.random.below(20))).await;
    }
}

/// Creates an object, and returns whether it is known to exist.
pub(crate) async fn create(worker: &mut Worker, object: Object) -> bool {
    match worker.client.create(object, None).await {
        Ok(_) => true,
        Err(CallError::Refused(reason)) => reason.starts_with("AlreadyExists"),
        Err(CallError::Unknown(_)) => false,
    }
}

/// Returns the pool of all [`pool_address`]es.
pub(crate) fn pool() -> Object {
    let metadata = ObjectMeta { name: "lan".to_owned(), ..ObjectMeta::default() };
    let addresses = vec![format!("{}-{}", pool_address(0), pool_address(POOL_SIZE - 1))];
    let spec = AddressPoolSpec { addresses, ..AddressPoolSpec::default() };
    AddressPool { metadata: Some(metadata), spec: Some(spec), ..AddressPool::default() }.into()
}

fn service_name(number: u64) -> String {
    format!("lb{number}")
}

fn service(name: &str, service_type: &str) -> Object {
    let mut service = build_service(NAMESPACE, name, "0", false);
    let spec = service.spec.get_or_insert_default();
    service_type.clone_into(&mut spec.r#type);
    // The allocation workload may have used up the NodePorts.
    spec.allocate_load_balancer_node_ports = (service_type == LOAD_BALANCER).then_some(false);
    service.into()
}

/// Lists the Services and records them. Backs off and returns `None` if the list fails.
async fn record_snapshot(worker: &mut Worker) -> Option<Vec<PoolUser>> {
    let Ok((objects, revision)) = worker.client.list_objects(Kind::Service, NAMESPACE).await else {
        worker.back_off().await;
        return None;
    };
    let services: Vec<PoolUser> = objects.iter().filter_map(to_user).collect();
    worker.stage.pool_snapshots.locked().push(PoolSnapshot { revision, services: services.clone() });
    Some(services)
}

fn to_user(object: &Object) -> Option<PoolUser> {
    let (metadata, service) = (object.metadata(), object.as_service()?);
    let mut conditions = service.status.iter().flat_map(|status| &status.conditions);
    let pending = conditions.find(|condition| condition.r#type == "AddressAssigned" && condition.status == "False");
    // A released agent with a stale view may still answer for an address that is assigned again, like a foreign machine.
    let skipped = service.assignments.iter().flat_map(|assignment| &assignment.skipped);
    let identity = skipped.fold(metadata.uid.clone(), |identity, skipped| format!("{identity} {}", skipped.ip));
    Some(PoolUser {
        name: metadata.name.clone(),
        version: (identity, metadata.generation),
        is_load_balancer: service.spec.as_ref()?.r#type == LOAD_BALANCER,
        ingress: ingress_addresses(object).collect(),
        assigned: service.assignments.iter().map(|assignment| assignment.ip.clone()).collect(),
        pending_reason: pending.map(|condition| condition.reason.clone()),
    })
}

/// Returns the addresses in a Service's `status.loadBalancer.ingress`.
pub(super) fn ingress_addresses(object: &Object) -> impl Iterator<Item = String> + '_ {
    let status = object.as_service().and_then(|service| service.status.as_ref()?.load_balancer.as_ref());
    status.into_iter().flat_map(|status| &status.ingress).map(|ingress| ingress.ip.clone())
}
