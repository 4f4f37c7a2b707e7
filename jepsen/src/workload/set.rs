//! The set workload: adds and removes members, each of which is a Service, and lists them all at one revision.

use super::registers::write_answer;
use super::{Actor, Stage};
use crate::client::service;
use crate::history::{Answer, Call};
use crate::random::Random;
use fairlead_proto::v1::Kind;
use std::sync::Arc;

/// The namespace of the set's members.
pub const SPACE: &str = "jepsen-set";
/// A client that owns more members than this removes one instead of adding another.
const KEPT: usize = 60;

/// Runs one client until the run stops.
pub async fn client(stage: Arc<Stage>, random: Random, number: u8) {
    let mut actor = Actor::new(stage, random, number);
    let mut mine = Vec::new();
    while !actor.stage.is_stopped() {
        if actor.random.chance(12) {
            read(&mut actor).await;
        } else if mine.len() > KEPT || (!mine.is_empty() && actor.random.chance(30)) {
            let place = usize::try_from(actor.random.below(mine.len() as u64)).unwrap_or(0);
            let value = mine.swap_remove(place);
            remove(&mut actor, value).await;
        } else {
            let value = actor.stage.value();
            if add(&mut actor, value).await {
                mine.push(value);
            }
        }
    }
}

async fn add(actor: &mut Actor, value: u64) -> bool {
    let called = actor.stage.now();
    let object = service((SPACE, &format!("m{value}")), &value.to_string(), true);
    let answer = match actor.client.create(object.into(), None).await {
        Ok(answer) => write_answer(&answer),
        Err(failed) => failed.into(),
    };
    let added = matches!(answer, Answer::Done { .. });
    actor.note((Call::Add(value), called), answer).await;
    added
}

async fn remove(actor: &mut Actor, value: u64) {
    let called = actor.stage.now();
    let answer = match actor.client.delete((SPACE, &format!("m{value}")), None).await {
        Ok(answer) => Answer::Done { revision: answer.revision },
        Err(failed) => failed.into(),
    };
    actor.note((Call::Remove(value), called), answer).await;
}

/// Reads the whole set and records the operation.
pub async fn read(actor: &mut Actor) {
    let called = actor.stage.now();
    let answer = match actor.client.list((Kind::Service, SPACE)).await {
        Ok((objects, revision)) => {
            let mut members: Vec<u64> =
                objects.iter().filter_map(|object| object.metadata().name.strip_prefix('m')?.parse().ok()).collect();
            members.sort_unstable();
            Answer::Set { members, revision }
        }
        Err(failed) => failed.into(),
    };
    actor.note((Call::ReadSet, called), answer).await;
}
