//! Limits what a namespace may store: its ResourceQuotas, and its share of the cluster's Events and EndpointSlices.
//!
//! Invariants:
//! - A write that increases no count is never rejected, even if the namespace is above a limit.
//! - The status of a ResourceQuota is written in the same entry as the change that it counts.

use crate::state::ObjectUsage;
use crate::version::{LIMITS_VERSION, record_version};
use crate::{Change, State, outcome};
use fairlead_proto::convert::record::quota::{self, Counted, Limit};
use fairlead_proto::internal::v1::Rejection;
use fairlead_proto::model::{Invalid, Key};
use fairlead_proto::v1::{Kind, Object};
use std::sync::Arc;

/// Maximum number of stored Events in a namespace. Before [`LIMITS_VERSION`], the maximum for the cluster.
const MAX_EVENTS: u64 = 8_192;
/// How many Events nodes can write when no namespace has room for another.
const NODE_EVENT_RESERVE: u64 = 2_048;
/// Like [`MAX_EVENTS`], for client-written EndpointSlices.
const MAX_SLICES: u64 = 16_384;
/// Maximum number of ResourceQuotas in a namespace. A write that changes a count may update all of them.
const MAX_QUOTAS: u64 = 16;

/// Checks that a new object fits. `by` is the author of the entry.
pub(super) fn check_create(state: &State, key: &Key, object: &Object, by: &str) -> Result<(), Rejection> {
    let own = state.used(&key.namespace, Counted::Objects(key.kind));
    let count = Count { own, total: state.count_of(key.kind) as u64, version: state.machine_version() };
    match key.kind {
        // A node's Events are stored in the default namespace, whose users must not be able to crowd them out.
        Kind::Event if by.starts_with("node:") => {
            return count.reached_by_nodes().map_or(Ok(()), |limit| Err(too_many_events(key, limit)));
        }
        Kind::Event => count.reached(MAX_EVENTS).map_or(Ok(()), |limit| Err(too_many_events(key, limit)))?,
        Kind::EndpointSlice => count.reached(MAX_SLICES).map_or(Ok(()), |limit| Err(too_many(key, limit)))?,
        Kind::ResourceQuota if own >= MAX_QUOTAS => return Err(too_many(key, Reached::Namespace(MAX_QUOTAS))),
        _ => {}
    }
    check_resource_quotas(state, key, None, object)
}

/// Checks that replacing `old` with `new` exceeds no ResourceQuota of the namespace.
pub(super) fn check_resource_quotas(
    state: &State,
    key: &Key,
    old: Option<&Object>,
    new: &Object,
) -> Result<(), Rejection> {
    let (old, new) = (ObjectUsage::of(old), ObjectUsage::of(Some(new)));
    if old == new {
        return Ok(());
    }
    let requested = |limit: &Limit| new.amount(limit.counted).saturating_sub(old.amount(limit.counted));
    let used = |limit: &Limit| state.used(&key.namespace, limit.counted);
    for object in state.list(Kind::ResourceQuota, &key.namespace) {
        let mut exceeded = quota::limits(&object);
        exceeded.retain(|limit| requested(limit) > 0 && used(limit) + requested(limit) > limit.hard);
        if !exceeded.is_empty() {
            let message = format!(
                "exceeded quota: {}, requested: {}, used: {}, limited: {}",
                object.metadata().name,
                format_amounts(&exceeded, requested),
                format_amounts(&exceeded, used),
                format_amounts(&exceeded, |limit| limit.hard),
            );
            return Err(outcome::forbidden(key, &message));
        }
    }
    Ok(())
}

fn format_amounts(limits: &[Limit], amount: impl Fn(&Limit) -> u64) -> String {
    limits.iter().map(|limit| format!("{}={}", limit.key, amount(limit))).collect::<Vec<_>>().join(",")
}

/// Gives a ResourceQuota the status that it must have once it is stored.
pub(super) fn set_status(state: &State, object: &mut Object) {
    let key = object.key();
    let added = ObjectUsage::of((!state.has(&key)).then_some(&*object));
    quota::set_status(object, |counted| {
        is_counted(state, counted).then(|| state.used(&key.namespace, counted) + added.amount(counted))
    });
}

/// Returns false for a kind that is not stored yet. An older member would leave it out of the status.
pub(crate) fn is_counted(state: &State, counted: Counted) -> bool {
    let Counted::Objects(kind) = counted else { return true };
    record_version(kind).is_none_or(|version| version <= state.machine_version())
}

/// Returns true if a change may have outdated the status of a ResourceQuota in its namespace.
pub(super) fn outdates_status(state: &State, change: &Change) -> bool {
    state.count_of(Kind::ResourceQuota) > 0
        && ObjectUsage::of(change.old.as_deref()) != ObjectUsage::of(change.new.as_deref())
}

/// Returns the ResourceQuotas of a namespace, each with an up-to-date status.
pub(super) fn with_current_status(state: &State, namespace: &str) -> Vec<Object> {
    let mut quotas: Vec<Object> = state.list(Kind::ResourceQuota, namespace).map(Arc::unwrap_or_clone).collect();
    for object in &mut quotas {
        set_status(state, object);
    }
    quotas
}

/// How many objects of a kind with a built-in limit exist.
#[derive(Clone, Copy)]
struct Count {
    /// In the namespace of the new object.
    own: u64,
    /// In the cluster.
    total: u64,
    /// The active machine version.
    version: u32,
}

/// A built-in limit that leaves no room for another object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reached {
    Cluster(u64),
    Namespace(u64),
}

impl Count {
    /// The cluster has room for twice `max`, and a namespace may take half of what the others leave. So one namespace
    /// can hold `max` objects, and however many it holds, there is room for the next namespace.
    fn reached(self, max: u64) -> Option<Reached> {
        if self.version < LIMITS_VERSION {
            return (self.total >= max).then_some(Reached::Cluster(max));
        }
        let share = (2 * max).saturating_sub(self.total - self.own).div_ceil(2);
        (self.own >= share).then_some(Reached::Namespace(share))
    }

    fn reached_by_nodes(self) -> Option<Reached> {
        let max = if self.version < LIMITS_VERSION { MAX_EVENTS } else { 2 * MAX_EVENTS + NODE_EVENT_RESERVE };
        (self.total >= max).then_some(Reached::Cluster(max))
    }
}

impl Reached {
    fn describe(self, objects: &str, key: &Key) -> String {
        match self {
            Self::Cluster(max) => format!("the limit of {max} {objects} is reached"),
            Self::Namespace(max) => format!("the limit of {max} {objects} is reached in namespace {}", key.namespace),
        }
    }
}

fn too_many_events(key: &Key, limit: Reached) -> Rejection {
    let hint = "events expire one hour after their last occurrence; retry later or delete some";
    outcome::exhausted(key, &limit.describe("events", key), Invalid::forbidden("metadata.name", hint).to_wire())
}

fn too_many(key: &Key, limit: Reached) -> Rejection {
    let reached = limit.describe(&format!("{}s", key.kind.title()), key);
    outcome::forbidden(key, &format!("{reached}; delete some first"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_namespace_leaves_room_for_the_next_and_for_nodes() {
        let mut count = Count { own: 0, total: 0, version: LIMITS_VERSION };
        let mut shares = Vec::new();
        for _ in 0..16 {
            count.own = 0;
            while count.reached(MAX_EVENTS).is_none() {
                (count.own, count.total) = (count.own + 1, count.total + 1);
            }
            shares.push(count.own);
        }
        assert_eq!(shares[..3], [MAX_EVENTS, MAX_EVENTS / 2, MAX_EVENTS / 4]);
        assert_eq!((count.total, count.reached_by_nodes()), (2 * MAX_EVENTS, None));
        count.total += NODE_EVENT_RESERVE;
        assert_eq!(count.reached_by_nodes(), Some(Reached::Cluster(count.total)));
    }

    #[test]
    fn older_versions_have_one_limit_for_the_cluster() {
        let count = Count { own: 0, total: MAX_EVENTS, version: LIMITS_VERSION - 1 };
        assert_eq!([count.reached(MAX_EVENTS), count.reached_by_nodes()], [Some(Reached::Cluster(MAX_EVENTS)); 2]);
    }
}
