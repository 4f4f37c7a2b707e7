//! The register workload: unconditional writes, compare-and-set writes and linearizable reads, on any server.

use super::{RunContext, Worker};
use crate::client::{build_service, register_value};
use crate::history::{Answer, Call};
use crate::random::Random;
use fairlead_proto::v1::{Object, ObjectResponse};
use std::sync::Arc;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::registers::*;

/// The namespace of the registers.
pub const NAMESPACE: &str = "jepsen-registers";
/// Number of registers.
pub const KEYS: u64 = 120;

/// Returns the name of register `number`.
#[must_use]
pub fn name(number: u64) -> String {
    format!("r{number}")
}

/// Converts a read response to an [`Answer`].
#[must_use]
pub fn read_answer(object: Option<&Object>, revision: u64) -> Answer {
    let value = object.and_then(|object| Some((register_value(object)?, object.metadata().revision)));
    Answer::Value { value, revision }
}

/// Converts a write response to an [`Answer`]. Uses the response's revision, because after a retry the returned object
/// may be newer than the write.
#[must_use]
pub fn write_answer(response: &ObjectResponse) -> Answer {
    Answer::Done { revision: response.revision }
}

/// Runs one client until the run stops.
pub async fn run_client(context: Arc<RunContext>, random: Random, number: u8) {
    let mut worker = Worker::new(context, random, number);
    while !worker.stage.is_stopped() {
        let key = name(worker.random.below(KEYS));
        match worker.random.below(100) {
            0..50 => drop(read(&mut worker, &key).await),
            50..80 => write(&mut worker, &key).await,
            _ => cas(&mut worker, &key).await,
        }
    }
}

/// Reads a register and records the operation. Returns its value and the revision that wrote it.
pub async fn read(worker: &mut Worker, key: &str) -> Option<(u64, u64)> {
    let called = worker.stage.now();
    let answer = match worker.client.get((NAMESPACE, key)).await {
        Ok((object, revision)) => read_answer(object.as_ref(), revision),
        Err(failure) => failure.into(),
    };
    let current = if let Answer::Value { value, .. } = &answer { *value } else { None };
    worker.record(Call::Read(key.to_owned()), called, answer).await;
    current
}

async fn write(worker: &mut Worker, key: &str) {
    let value = worker.stage.next_value();
    let called = worker.stage.now();
    let object = build_service(NAMESPACE, key, &value.to_string(), true);
    let answer = match worker.client.update(object.into(), None).await {
        Ok(response) => write_answer(&response),
        Err(failure) => failure.into(),
    };
    worker.record(Call::Write(key.to_owned(), value), called, answer).await;
}

async fn cas(worker: &mut Worker, key: &str) {
    let Some((from, revision)) = read(worker, key).await else { return };
    let to = worker.stage.next_value();
    let called = worker.stage.now();
    let mut object = build_service(NAMESPACE, key, &to.to_string(), true);
    if let Some(metadata) = &mut object.metadata {
        metadata.revision = revision;
    }
    let answer = match worker.client.update(object.into(), None).await {
        Ok(response) => write_answer(&response),
        Err(failure) => failure.into(),
    };
    worker.record(Call::Cas { key: key.to_owned(), from, revision, to }, called, answer).await;
}
