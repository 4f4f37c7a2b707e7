//! The allocation workload: creates and deletes Services that take ClusterIPs and NodePorts from small ranges. The
//! watchers record the allocations.

use super::{RunContext, Worker};
use crate::client::{CallError, build_service};
use crate::random::Random;
use std::sync::Arc;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::allocate::*;

/// The namespace of this workload's Services.
pub const NAMESPACE: &str = "jepsen-addresses";
/// A client that owns more Services than this deletes one next.
const MAX_SERVICES: usize = 12;

/// Runs one client until the run stops.
pub async fn run_client(context: Arc<RunContext>, random: Random, number: u8) {
    let mut worker = Worker::new(context.clone(), random, number);
    let mut owned: Vec<String> = Vec::new();
    let mut round = 0_u64;
    while !worker.stage.is_stopped() {
        round += 1;
        let may_write = context.rule_changes.read().await;
        let failure = if owned.len() > MAX_SERVICES || (!owned.is_empty() && worker.random.chance(45)) {
            let index = usize::try_from(worker.random.below(owned.len() as u64)).unwrap_or(0);
            let name = owned.swap_remove(index);
            worker.client.delete((NAMESPACE, &name), None).await.err()
        } else {
            let name = format!("s{number}-{round}");
            let mut object = build_service(NAMESPACE, &name, "0", false);
            if let Some(spec) = &mut object.spec {
                spec.r#type = if worker.random.chance(50) { "NodePort" } else { "ClusterIP" }.to_owned();
            }
            match worker.client.create(object.into(), None).await {
                Ok(_) => {
                    owned.push(name);
                    None
                }
                Err(failure) => {
                    if matches!(failure, CallError::Unknown(_)) {
                        owned.push(name); // It may exist, so delete it later.
                    }
                    Some(failure)
                }
            }
        };
        drop(may_write);
        if failure.is_some() {
            worker.back_off().await;
        } else {
            tokio::time::sleep(std::time::Duration::from_millis(2 + worker.random.below(8))).await;
        }
    }
}
