//! The list workload. An append reads the list and writes it back conditionally, retrying with the same request ID
//! until the outcome is known. A read fetches all lists at one revision.

use super::registers::write_answer;
use super::{RunContext, Worker};
use crate::client::{CallError, build_service, list_values};
use crate::history::{Answer, Call};
use crate::random::Random;
use fairlead_proto::v1::{Kind, RequestId, Service};
use std::collections::BTreeMap;
use std::sync::Arc;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::lists::*;

/// The namespace of the lists.
pub const NAMESPACE: &str = "jepsen-lists";
/// Number of lists.
pub const KEYS: u64 = 8;
/// Returns the name of list `number`.
#[must_use]
pub fn name(number: u64) -> String {
    format!("l{number}")
}

/// Maximum number of attempts of one append, after which its outcome is left unknown.
const MAX_ATTEMPTS: u32 = 20;

/// Runs one client until the run stops.
pub async fn run_client(context: Arc<RunContext>, random: Random, number: u8) {
    let mut worker = Worker::new(context, random, number);
    let client_id = format!("jepsen-lists-{}-{number}", worker.random.next_u64());
    let mut sequence = 0;
    while !worker.stage.is_stopped() {
        if worker.random.chance(40) {
            read(&mut worker).await;
        } else {
            let key = name(worker.random.below(KEYS));
            sequence += 1;
            let id = RequestId { client: client_id.clone(), sequence, ..RequestId::default() };
            append(&mut worker, &key, id).await;
        }
    }
}

/// Reads all lists at one revision and records the operation.
pub async fn read(worker: &mut Worker) {
    let called = worker.stage.now();
    let (keys, answer) = match worker.client.list_objects(Kind::Service, NAMESPACE).await {
        Ok((objects, revision)) => {
            let lists: BTreeMap<_, _> =
                objects.iter().map(|object| (object.metadata().name.clone(), list_values(object))).collect();
            ((0..KEYS).map(name).collect(), Answer::Lists { lists, revision })
        }
        Err(failure) => (Vec::new(), failure.into()),
    };
    worker.record(Call::ReadLists(keys), called, answer).await;
}

async fn append(worker: &mut Worker, key: &str, id: RequestId) {
    let value = worker.stage.next_value();
    let called = worker.stage.now();
    let answer = match worker.client.get((NAMESPACE, key)).await {
        Ok((Some(object), _)) => {
            let mut list = list_values(&object);
            list.push(value);
            let text: Vec<String> = list.iter().map(u64::to_string).collect();
            let mut changed = build_service(NAMESPACE, key, &text.join(","), true);
            if let Some(metadata) = &mut changed.metadata {
                metadata.revision = object.metadata().revision;
            }
            write_with_retries(worker, &changed, &id).await
        }
        Ok((None, _)) => Answer::Refused("the list does not exist".to_owned()),
        Err(failure) => failure.into(),
    };
    worker.record(Call::Append(key.to_owned(), value), called, answer).await;
}

/// Retries a write until its outcome is known. The request ID ensures that it is executed at most once on any server.
async fn write_with_retries(worker: &mut Worker, object: &Service, id: &RequestId) -> Answer {
    let mut unknown_reason = None;
    for _ in 0..MAX_ATTEMPTS {
        match worker.client.update(object.clone().into(), Some(id.clone())).await {
            Ok(response) => return write_answer(&response),
            // A rejection before the write was proposed does not rule out that an earlier attempt took effect.
            Err(CallError::Refused(reason)) if unknown_reason.is_none() || reason == "conflict" => {
                return Answer::Refused(reason);
            }
            Err(CallError::Refused(_)) => {}
            Err(CallError::Unknown(reason)) => unknown_reason = Some(reason),
        }
        worker.back_off().await;
        worker.switch_to_random_server();
        if worker.stage.is_stopped() {
            break;
        }
    }
    unknown_reason.map_or_else(|| Answer::Refused("never sent".to_owned()), Answer::Unknown)
}
