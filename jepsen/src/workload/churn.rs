//! The churn workload: creates and deletes Services, across procedures that may lose writes.
//!
//! Names are never reused and a Service lives for seconds, so a later write does not hide a change that a copy missed.

use super::Worker;
use super::dns::NAMESPACE;
use super::registers::write_answer;
use crate::client::{Client, build_service};
use crate::history::{Answer, Call};
use anyhow::anyhow;
use fairlead_proto::v1::{Kind, Object};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// With this many Services, the next write is a deletion. The Service range has room for three times as many.
const MAX_SERVICES: usize = 40;
const WRITE_INTERVAL: Duration = Duration::from_millis(60);

/// The ClusterIP of each Service, by name.
pub(crate) type Services = BTreeMap<String, IpAddr>;

/// What the workload has written. It holds the lock during each write, so taking the lock pauses it.
#[derive(Default)]
pub(crate) struct Written {
    /// The names that it has tried to create.
    pub(crate) names: BTreeSet<String>,
    /// Those whose creation was acknowledged, and that it has not tried to delete.
    pub(crate) acknowledged: BTreeSet<String>,
}

/// Writes through random servers until the run stops.
pub(crate) async fn run(mut worker: Worker, written: Arc<Mutex<Written>>) {
    while !worker.stage.is_stopped() {
        if let Ok(services) = list(&mut worker.client, NAMESPACE).await {
            write(&mut worker, &services, &mut *written.lock().await).await;
            tokio::time::sleep(WRITE_INTERVAL).await;
            if worker.random.chance(90) {
                continue;
            }
        }
        worker.switch_to_random_server();
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

async fn write(worker: &mut Worker, services: &Services, written: &mut Written) {
    let values: Vec<u64> = services.keys().filter_map(|name| name.strip_prefix('s')?.parse().ok()).collect();
    let deleted = worker.random.choose(&values).filter(|_| values.len() >= MAX_SERVICES);
    let value = deleted.unwrap_or_else(|| worker.stage.next_value());
    let (name, called) = (format!("s{value}"), worker.stage.now());
    if deleted.is_some() {
        written.acknowledged.remove(&name);
        let result = worker.client.delete((NAMESPACE, &name), None).await;
        let answer = result.map_or_else(Answer::from, |response| Answer::Done { revision: response.revision });
        return worker.record(Call::Remove(value), called, answer).await;
    }
    written.names.insert(name.clone());
    let result = worker.client.create(build_service(NAMESPACE, &name, "", false).into(), None).await;
    written.acknowledged.extend(result.is_ok().then_some(name));
    let answer = result.map_or_else(Answer::from, |response| write_answer(&response));
    worker.record(Call::Add(value), called, answer).await;
}

/// Lists the Services that have a ClusterIP in `namespace`, or in all namespaces if it is empty.
pub(crate) async fn list(client: &mut Client, namespace: &str) -> anyhow::Result<Services> {
    let listed = client.list_objects(Kind::Service, namespace).await;
    let (objects, _) = listed.map_err(|error| anyhow!("cannot list at {}: {error:?}", client.host.name()))?;
    Ok(objects.iter().filter_map(name_and_address).collect())
}

/// Returns a Service's name and ClusterIP.
pub(super) fn name_and_address(object: &Object) -> Option<(String, IpAddr)> {
    Some((object.metadata().name.clone(), object.as_service()?.spec.as_ref()?.cluster_ip.parse().ok()?))
}
