//! Limits the memory that writes in flight hold. A received request counts against its identity's bytes, and only a few
//! large ones are decoded at a time, because the decoded form is many times as large.

use super::ObjectsService;
use crate::api::list_limit::{ListLimiter, ListPermit};
use crate::machine::Packed;
use crate::pki::Identity;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::Key;
use fairlead_proto::v1::Kind;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

/// Requests up to this many bytes are limited only by their number.
const SMALL_WRITE_BYTES: usize = 32 * 1024;
/// The same for v1 Endpoints, in which each address gets a copy of the ports.
const SMALL_ENDPOINTS_BYTES: usize = 2 * 1024;
/// Maximum bytes in the larger requests of one identity.
const MAX_RECEIVED_BYTES: usize = 128 << 20;

/// Tracks the large writes of all identities.
#[derive(Clone, Default)]
pub(super) struct WriteLimiter {
    turns: ListLimiter,
    received: Arc<Mutex<HashMap<Identity, usize>>>,
}

/// The received bytes of one request. They count against its identity until this is dropped.
pub(crate) struct ReceivedBytes {
    by_identity: Arc<Mutex<HashMap<Identity, usize>>>,
    identity: Identity,
    total: usize,
    counted: usize,
}

impl ReceivedBytes {
    /// Adds `bytes`. Returns `false` if the identity is at its limit.
    pub(crate) fn try_add(&mut self, bytes: usize) -> bool {
        self.total += bytes;
        if self.total <= SMALL_WRITE_BYTES {
            return true;
        }
        let mut by_identity = self.by_identity.locked();
        let used = by_identity.entry(self.identity.clone()).or_default();
        *used += self.total - self.counted;
        self.counted = self.total;
        *used <= MAX_RECEIVED_BYTES
    }
}

impl Drop for ReceivedBytes {
    fn drop(&mut self) {
        if self.counted == 0 {
            return;
        }
        let mut by_identity = self.by_identity.locked();
        match by_identity.get_mut(&self.identity) {
            Some(used) if *used > self.counted => *used -= self.counted,
            _ => _ = by_identity.remove(&self.identity),
        }
    }
}

impl WriteLimiter {
    fn receive(&self, identity: &Identity) -> ReceivedBytes {
        ReceivedBytes { by_identity: self.received.clone(), identity: identity.principal(), total: 0, counted: 0 }
    }
}

impl ObjectsService {
    /// Starts to count the bytes of a request from `identity`.
    pub(crate) fn receive(&self, identity: &Identity) -> ReceivedBytes {
        self.write_limiter.receive(identity)
    }

    /// Waits for a permit if the request and the stored object at `key` are large together.
    pub(crate) async fn acquire_write_permit(
        &self,
        identity: &Identity,
        key: &Key,
        bytes: usize,
    ) -> Option<ListPermit> {
        let stored_bytes = self.consensus.local_snapshot().state.packed(key).map_or(0, Packed::size_bytes);
        let expands = key.kind == Kind::Endpoints && bytes > SMALL_ENDPOINTS_BYTES;
        if bytes + stored_bytes <= SMALL_WRITE_BYTES && !expands {
            return None;
        }
        self.write_limiter.turns.acquire(identity).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_requests_of_one_identity_do_not_block_small_ones_or_others() {
        let limiter = WriteLimiter::default();
        let (greedy, other) = (Identity::user("greedy", Vec::new()), Identity::user("other", Vec::new()));
        let mut held = limiter.receive(&greedy);
        assert!(held.try_add(MAX_RECEIVED_BYTES));
        assert!(!limiter.receive(&greedy).try_add(1 << 20));
        assert!(limiter.receive(&greedy).try_add(SMALL_WRITE_BYTES) && limiter.receive(&other).try_add(1 << 20));
        drop(held);
        assert!(limiter.received.lock().unwrap().is_empty());
    }
}
