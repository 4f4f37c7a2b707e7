//! Acts on broken [links](super::links): raises the `peer-link` alarm on the member that cannot dial, and moves
//! leadership away from a member that voters cannot dial.

use crate::raft::Consensus;
use crate::raft::links::{BrokenChecks, Link, Links};
use fairlead_proto::internal::v1::PingResponse;
use tokio::time::sleep;

/// Number of checks per [link timeout](super::Timing::link_timeout).
const CHECKS_PER_TIMEOUT: u32 = 20;

impl Consensus {
    /// Returns what this member tells the members that ping it.
    pub(super) fn link_report(&self) -> PingResponse {
        let (reachable, unreachable) = self.inner.peers.reachability();
        PingResponse { reachable, unreachable, disk_stalled: self.is_stalled(), may_lead: self.may_lead() }
    }

    /// Returns whether member `id` reported a stalled disk in its last response to a ping.
    pub(super) fn is_member_stalled(&self, id: u64) -> bool {
        self.links().reports.get(&id).is_some_and(|report| report.disk_stalled)
    }

    fn links(&self) -> Links {
        let mut links = self.inner.peers.links();
        links.reports.insert(self.inner.id, self.link_report());
        links
    }

    /// Watches the links, forever.
    pub(super) async fn watch_links(&self) {
        let mut checks = BrokenChecks::default();
        loop {
            sleep(self.timing().link_timeout() / CHECKS_PER_TIMEOUT).await;
            let links = self.links();
            let broken = checks.lasting(links.broken(), CHECKS_PER_TIMEOUT);
            self.alarms().set("peer-link", self.describe_outbound(&broken));
            if broken.iter().any(|(_, to)| *to == self.inner.id)
                && self.is_leader_with_quorum(self.timing().election_timeout())
                && let Some(successor) = links.better_leader(&self.status().voters)
            {
                tracing::warn!(
                    successor,
                    "other members cannot reach this leader's peer port; transferring leadership"
                );
                if let Err(error) = self.transfer_leadership(successor).await {
                    // The successor may well lead by now, and be unable to tell this member.
                    tracing::debug!(%error, "the leadership transfer was not confirmed");
                }
            }
        }
    }

    /// Names the links from this member among `broken`, if there are any.
    fn describe_outbound(&self, broken: &[Link]) -> Option<String> {
        let members = self.inner.peers.members();
        let targets = broken.iter().filter(|(from, _)| *from == self.inner.id).filter_map(|(_, to)| members.get(to));
        let targets: Vec<_> = targets.map(|member| format!("{} at {}", member.name, member.peer_address)).collect();
        (!targets.is_empty()).then(|| {
            format!(
                "{} cannot reach the running member {}; check the firewalls and routes between them",
                self.inner.name,
                targets.join(" or ")
            )
        })
    }
}
