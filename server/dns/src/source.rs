//! The interface between a DNS server and the task that keeps its zone current.

use crate::data::ZoneData;
use fairlead_proto::lock::ignore_poison;
use futures::future::BoxFuture;
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

/// The error of a failed linearizable read.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ReadFailed(pub String);

/// Provides the zone that a server answers from.
pub trait ZoneSource: Send + Sync {
    /// Returns the zone. Its content must only move forward.
    fn zone(&self) -> &SharedZone;

    /// Completes once the zone includes every write that was acknowledged before the call.
    fn confirm(&self) -> BoxFuture<'_, Result<(), ReadFailed>>;

    /// Completes when [`Self::confirm`] is worth trying again after it has failed.
    fn ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// A zone that one task updates and others read. The lock must not be held across an `await`.
#[derive(Debug)]
pub struct SharedZone(RwLock<ZoneData>);

impl SharedZone {
    /// Wraps a zone.
    #[must_use]
    pub fn new(data: ZoneData) -> Self {
        Self(RwLock::new(data))
    }

    /// Locks the zone for reading.
    pub fn read(&self) -> RwLockReadGuard<'_, ZoneData> {
        ignore_poison(self.0.read())
    }

    /// Locks the zone for an update.
    pub fn write(&self) -> RwLockWriteGuard<'_, ZoneData> {
        ignore_poison(self.0.write())
    }

    /// Returns the zone.
    #[must_use]
    pub fn into_inner(self) -> ZoneData {
        ignore_poison(self.0.into_inner())
    }

    /// Replaces the zone. The old one is freed after the lock is released.
    pub fn replace(&self, data: ZoneData) {
        let old = std::mem::replace(&mut *self.write(), data);
        drop(old);
    }
}
