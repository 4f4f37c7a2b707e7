//! The set workload: adds and removes members, each of which is a Service, and lists them all at one revision.

use super::registers::write_answer;
use super::{RunContext, Worker};
use crate::client::build_service;
use crate::history::{Answer, Call};
use crate::random::Random;
use fairlead_proto::v1::Kind;
use std::sync::Arc;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::set::*;

/// The namespace of the set's members.
pub const NAMESPACE: &str = "jepsen-set";
/// A client that owns more members than this removes one instead of adding another.
const MAX_MEMBERS: usize = 60;

/// Runs one client until the run stops.
pub async fn run_client(context: Arc<RunContext>, random: Random, number: u8) {
    let mut worker = Worker::new(context, random, number);
    let mut owned = Vec::new();
    while !worker.stage.is_stopped() {
        if worker.random.chance(12) {
            read(&mut worker).await;
        } else if owned.len() > MAX_MEMBERS || (!owned.is_empty() && worker.random.chance(30)) {
            let index = usize::try_from(worker.random.below(owned.len() as u64)).unwrap_or(0);
            let value = owned.swap_remove(index);
            remove(&mut worker, value).await;
        } else {
            let value = worker.stage.next_value();
            if add(&mut worker, value).await {
                owned.push(value);
            }
        }
    }
}

async fn add(worker: &mut Worker, value: u64) -> bool {
    let called = worker.stage.now();
    let object = build_service(NAMESPACE, &format!("m{value}"), &value.to_string(), true);
    let answer = match worker.client.create(object.into(), None).await {
        Ok(response) => write_answer(&response),
        Err(failure) => failure.into(),
    };
    let added = matches!(answer, Answer::Done { .. });
    worker.record(Call::Add(value), called, answer).await;
    added
}

async fn remove(worker: &mut Worker, value: u64) {
    let called = worker.stage.now();
    let answer = match worker.client.delete((NAMESPACE, &format!("m{value}")), None).await {
        Ok(response) => Answer::Done { revision: response.revision },
        Err(failure) => failure.into(),
    };
    worker.record(Call::Remove(value), called, answer).await;
}

/// Reads the whole set and records the operation.
pub async fn read(worker: &mut Worker) {
    let called = worker.stage.now();
    let answer = match worker.client.list_objects(Kind::Service, NAMESPACE).await {
        Ok((objects, revision)) => {
            let mut members: Vec<u64> =
                objects.iter().filter_map(|object| object.metadata().name.strip_prefix('m')?.parse().ok()).collect();
            members.sort_unstable();
            Answer::Set { members, revision }
        }
        Err(failure) => failure.into(),
    };
    worker.record(Call::ReadSet, called, answer).await;
}
