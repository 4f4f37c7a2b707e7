//! Derives openraft's configuration from the server's.

use crate::raft::timing::millis;
use crate::raft::{ConsensusConfig, Timing};
use fairlead_proto::mutant::{self, Mutant};
use openraft::SnapshotPolicy;

/// Builds the openraft configuration. Elections are disabled on a rejoining member.
pub(super) fn raft_config(config: &ConsensusConfig, rejoining: bool) -> Result<openraft::Config, String> {
    let rpc_timeout = millis(Timing::of(config).rpc_timeout());
    let raft = openraft::Config {
        cluster_name: "fairlead".into(),
        // openraft uses the first two as RPC deadlines. `timers` sends the heartbeats and starts the elections.
        heartbeat_interval: rpc_timeout,
        election_timeout_min: rpc_timeout + 1,
        election_timeout_max: rpc_timeout + 1 + rpc_timeout / 2,
        enable_heartbeat: false,
        enable_elect: !rejoining,
        enable_pre_vote: Some(true),
        // A leader replicates entries before it has stored them itself. If it restarted without them and resumed its
        // term, it would reuse their log IDs for other entries. It must therefore win an election in a new term, which
        // fast failover starts immediately.
        enable_leader_restore: Some(mutant::is_on(Mutant::LeaderRestore)),
        // Replicate from the start to a member that lost its data. This is safe only because a rejoining member does
        // not vote, and a member with any other data loss fails to start.
        allow_log_reversion: Some(true),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_entries),
        max_in_snapshot_log_to_keep: config.keep_entries,
        purge_batch_size: 256,
        install_snapshot_timeout: 300_000,
        ..openraft::Config::default()
    };
    raft.validate().map_err(|error| error.to_string())
}
