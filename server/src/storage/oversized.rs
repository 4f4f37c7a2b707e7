//! Migrates a data directory with [oversized](is_oversized) Services, whose endpoints would not fit in memory.
//!
//! Their ports are removed, as `apply` would derive them now. The history holds them too, so it is dropped.

use crate::machine::expansion::{endpoint_weight, is_oversized, remove_ports};
use crate::machine::version::LIMITS_VERSION;
use crate::storage::open::Database;
use crate::storage::{codec, keys, load};
use fairlead_proto::digest::SetDigest;
use fairlead_proto::internal::v1::StateMeta;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Endpoint, Kind};
use prost::Message as _;
use rocksdb::{Direction, IteratorMode, WriteBatch};
use std::collections::{BTreeMap, BTreeSet};

/// Rewrites the state in one batch, if it has such a Service. Damage is left for loading to report.
///
/// # Errors
/// Fails on a RocksDB error.
pub(super) fn migrate(database: &Database) -> Result<(), String> {
    let generation = load::read_meta_u64(database, keys::GENERATION)?.unwrap_or(0);
    let [meta_key, digest_key] = [keys::tag::META, keys::tag::DIGEST].map(|tag| keys::state(generation, tag, &[]));
    let meta = database.get(keys::STATE, &meta_key)?.and_then(|bytes| StateMeta::decode(&*bytes).ok());
    let digest =
        database.get(keys::STATE, &digest_key)?.and_then(|hex| SetDigest::from_hex(str::from_utf8(&hex).ok()?));
    let (Some(meta), Some(mut digest)) = (meta.filter(|meta| meta.machine_version < LIMITS_VERSION), digest) else {
        return Ok(());
    };
    // The greatest weight of an endpoint, and the pods, which have two endpoints each if they are dual-stack.
    let mut sizes: BTreeMap<Key, (u64, BTreeSet<String>)> = BTreeMap::new();
    for_each_endpoint(database, generation, |key, _, endpoint| {
        let (ports, pods) = sizes.entry(key).or_default();
        *ports = endpoint_weight(&endpoint).max(*ports);
        pods.insert(endpoint.pod_name);
    })?;
    sizes.retain(|_, (ports, pods)| is_oversized(*ports, pods.len() as u64));
    if sizes.is_empty() {
        return Ok(());
    }
    let (family, mut batch) = (database.family(keys::STATE)?, WriteBatch::default());
    for_each_endpoint(database, generation, |key, stored_key, mut endpoint| {
        if sizes.contains_key(&key) {
            remove_ports(&key, &mut endpoint, &mut digest);
            batch.put_cf(&family, stored_key, endpoint.encode_to_vec());
        }
    })?;
    batch.delete_range_cf(&family, keys::events(generation, 0), keys::events(generation, u64::MAX));
    batch.put_cf(&family, meta_key, StateMeta { compacted: meta.revision, ..meta }.encode_to_vec());
    batch.put_cf(&family, digest_key, digest.to_hex());
    for key in sizes.keys() {
        tracing::warn!(
            namespace = key.namespace,
            service = key.name,
            "not serving a Service with too many ports times pods"
        );
    }
    database.db.write(batch).map_err(|error| error.to_string())
}

/// Passes `visit` each endpoint of a large Endpoints object, with that object's key and its own key in the database.
fn for_each_endpoint(
    database: &Database,
    generation: u64,
    mut visit: impl FnMut(Key, &[u8], Endpoint),
) -> Result<(), String> {
    let (family, prefix) =
        (database.family(keys::STATE)?, keys::state(generation, keys::tag::OBJECT, &[Kind::Endpoints as u8]));
    for item in database.db.iterator_cf(&family, IteratorMode::From(&prefix, Direction::Forward)) {
        let (stored_key, value) = item.map_err(|error| error.to_string())?;
        let Some(rest) = stored_key.strip_prefix(&*prefix) else { break };
        if let [namespace, name, _address, _pod] = *String::from_utf8_lossy(rest).splitn(4, '\0').collect::<Vec<_>>()
            && let Ok(endpoint) = codec::decode("endpoint", &value)
        {
            visit(Key::new(Kind::Endpoints, namespace, name), &stored_key, endpoint);
        }
    }
    Ok(())
}
