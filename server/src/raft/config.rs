//! Derives openraft's configuration from the server's.

use crate::raft::timing::millis;
use crate::raft::{ConsensusConfig, Timing};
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
        // openraft would let a restarted leader campaign without a pre-vote, which deposes its successor, and even if it
        // has lost data. Fast failover starts that campaign instead.
        enable_leader_restore: Some(false),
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
