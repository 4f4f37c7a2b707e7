//! How the cluster of a run detects failed nodes.

/// The settings that differ between scenarios. By default, the leader checks a silent node's host, and the node that
/// the node failure workload stops has a short lease.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Detection {
    /// That node has the other nodes' grace period of 40 s instead of 3 s.
    pub(crate) equal_leases: bool,
    /// The servers remove a node's endpoints when its lease expires, without checking its host.
    pub(crate) lease_only: bool,
}

impl Detection {
    /// Returns the servers' flags. The default needs none, so that earlier releases start too.
    pub(crate) fn server_args(self) -> &'static [&'static str] {
        if self.lease_only { &["--node-failure-detection", "lease"] } else { &[] }
    }
}
