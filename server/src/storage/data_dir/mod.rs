//! What restore, recovery and repair share: each turns a state into the data directory of a forked cluster.

pub(crate) mod cluster_file;
mod replacement;
mod replay;

pub(super) use replacement::Replacement;
pub(crate) use replacement::finish_interrupted;
pub(super) use replay::{Replayed, replay};

use crate::machine::Snapshot;
use crate::storage::raft_types::{LogId, MemberAddress, Membership, SnapshotMeta, StoredMembership};
use crate::storage::{Identity, codec, keys, open, snapshot};
use fairlead_proto::internal::v1 as wire;
use prost::Message as _;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// The least amount by which a recovery or a repair raises the revision.
pub(super) const REVISION_BUMP: u64 = 1_000_000_000;

/// Returns whether the data directory has a member's database, even if an interrupted repair has moved it aside.
pub(crate) fn has_database(data_dir: &Path) -> bool {
    data_dir.join("db").join("CURRENT").exists() || data_dir.join(open::REPAIR_MARKER).exists()
}

/// Writes the files from which a member starts with the state `forked`: a Raft snapshot, which it installs then, and a
/// database without a log or a state. `last` is the last entry of the old log.
pub(super) fn populate(
    dir: &Path,
    identity: &Identity,
    forked: &Snapshot,
    last: Option<LogId>,
    voters: BTreeMap<u64, MemberAddress>,
) -> io::Result<()> {
    let last = last.as_ref().map(codec::encode_log_id).unwrap_or_default();
    let (term, index) = (last.term.max(1), last.index.max(1));
    let last = Some(codec::decode_log_id(&wire::LogId { term, node_id: 0, index }));
    let membership = Membership::new(vec![voters.keys().copied().collect()], voters).map_err(io::Error::other)?;
    let meta = SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, membership) };
    // Both contain the CA keys.
    for name in ["db", "snapshot"] {
        fs::DirBuilder::new().mode(0o700).create(dir.join(name))?;
    }
    snapshot::write(File::create(dir.join("snapshot/current"))?, &meta, forked)?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir.join("pki"))?;
    cluster_file::save(dir, &identity.founding)?;
    let database = open::open_database(dir).map_err(io::Error::other)?;
    open::write_identity(&database, dir, identity).map_err(io::Error::other)?;
    // Start from the old log's term, so that the new cluster's elections use later terms.
    let vote = wire::Vote { term, node_id: 0, committed: false };
    let mut batch = rocksdb::WriteBatch::default();
    batch.put_cf(&database.family(keys::META).map_err(io::Error::other)?, keys::VOTE, vote.encode_to_vec());
    open::write_synced(&database, batch)
}
