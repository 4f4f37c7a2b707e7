//! Acts on broken [links](super::links): raises the `peer-link` alarm on the member that cannot dial or replicate, and
//! moves leadership away from a member that has too few working links, or that cannot commit.

use crate::raft::Consensus;
use crate::raft::peers::links::{BrokenChecks, Link, Links};
use crate::raft::replication::progress::{Blockage, ReplicationProgress};
use crate::runtime::beat;
use fairlead_proto::internal::v1::peer_health_client::PeerHealthClient;
use fairlead_proto::internal::v1::{PingRequest, PingResponse};
use std::time::Duration;

/// Number of checks per [link timeout](crate::raft::Timing::link_timeout).
const CHECKS_PER_TIMEOUT: u32 = 20;

impl Consensus {
    /// Returns what this member tells the members that ping it.
    pub(in crate::raft) fn link_report(&self) -> PingResponse {
        let (reachable, unreachable) = self.inner.peers.reachability();
        let linked = self.inner.peers.links().linked_electors(&reachable);
        let health = self.health();
        PingResponse {
            reachable,
            unreachable,
            linked,
            state: health.state().into(),
            disk_slow: health.is_disk_slow(),
            disk_stalled: self.is_stalled(),
            may_lead: self.may_lead(),
            rejoining: self.is_rejoining(),
            ..PingResponse::default()
        }
    }

    /// Returns whether member `id` would accept leadership, by its last response to a ping.
    pub(in crate::raft) fn may_member_lead(&self, id: u64) -> bool {
        self.links().reports.get(&id).is_some_and(|report| report.may_lead)
    }

    /// Returns whether large messages have not reached the leader for a long time.
    pub(crate) fn is_leader_link_blocked(&self) -> bool {
        let leader = *self.inner.leader.borrow();
        leader.and_then(|leader| self.inner.peers.data_link(leader)).is_some_and(|link| link.is_blocked())
    }

    /// Returns whether member `id` reported a stalled disk in its last response to a ping.
    pub(in crate::raft) fn is_member_stalled(&self, id: u64) -> bool {
        self.links().reports.get(&id).is_some_and(|report| report.disk_stalled)
    }

    /// Returns whether member `id` reported a slow or stalled disk in its last response to a ping.
    pub(in crate::raft) fn is_member_slow(&self, id: u64) -> bool {
        self.links().has_slow_disk(id)
    }

    /// Returns whether every member answered its last ping.
    pub(crate) fn reaches_all_members(&self) -> bool {
        self.link_report().unreachable.is_empty()
    }

    fn links(&self) -> Links {
        let mut links = self.inner.peers.links();
        links.reports.insert(self.inner.id, self.link_report());
        links
    }

    /// Watches the links, forever.
    pub(in crate::raft) async fn watch_links(&self) {
        let mut checks = BrokenChecks::default();
        let mut progress = ReplicationProgress::default();
        // For how long this leader has lacked a linked quorum while another voter had one.
        let mut replaceable_for = Duration::ZERO;
        let timing = self.timing();
        let period = timing.link_timeout() / CHECKS_PER_TIMEOUT;
        loop {
            beat::sleep(period).await;
            // Counting periods leaves out the time for which this process was paused.
            self.observe_replication(&mut progress, period);
            let voter_sets = self.voter_sets();
            let mut links = self.links();
            if self.follows_another() || links.has_linked_quorum(&voter_sets) {
                replaceable_for = Duration::ZERO;
            } else if self.is_leader_with_quorum(timing.rpc_timeout()) {
                // A leader that has lost its quorum too is replaced by an ordinary election.
                self.add_reports_from_data_connections(&mut links, period + self.round_trip()).await;
                if links.can_be_replaced(&voter_sets) {
                    replaceable_for += period;
                }
            }
            let broken = checks.lasting(links.broken(), CHECKS_PER_TIMEOUT);
            let stalled =
                self.blockage(&progress, timing.link_timeout()).map(|blockage| self.describe_blockage(&blockage));
            self.alarms().set("peer-link", stalled.or_else(|| self.describe_outbound(&broken)));

            if let Some(reason) = self.reason_to_step_down(&progress, replaceable_for) {
                tracing::warn!("{reason}; stepping down");
                self.step_down().await;
                progress = ReplicationProgress::default();
                replaceable_for = Duration::ZERO;
                continue;
            }
            // A successor needs the last entry.
            let can_transfer = self.blockage(&progress, timing.election_timeout()).is_none();
            if can_transfer && broken.iter().any(|(_, to)| *to == self.inner.id) {
                self.transfer_to_better_leader().await;
            }
        }
    }

    /// Returns why this leader should step down, if its fault has lasted and the others could do better.
    fn reason_to_step_down(&self, progress: &ReplicationProgress, replaceable_for: Duration) -> Option<&'static str> {
        let limit = self.timing().step_down_timeout();
        if self.blockage(progress, limit).is_some_and(|blockage| blockage.can_be_replaced) {
            return Some("this leader's heartbeats reach a quorum, but its writes do not");
        }
        (replaceable_for >= limit).then_some("this leader's links to a quorum are broken, but those of the others work")
    }

    /// Hands over to a member that answers pings and has more working links, if there is one.
    async fn transfer_to_better_leader(&self) {
        if self.is_leader_with_quorum(self.timing().election_timeout())
            && let Some(successor) = self.links().better_leader(&self.status().voters)
            && self.is_transfer_promising(successor)
        {
            tracing::warn!(successor, "other members cannot reach this leader's peer port; transferring leadership");
            if let Err(error) = self.transfer_leadership(successor).await {
                // The successor may well lead by now, and be unable to tell this member.
                tracing::debug!(%error, "the leadership transfer was not confirmed");
            }
        }
    }

    /// Adds the reports of the followers that acknowledge entries but answer no ping. Waits for at most `limit`.
    ///
    /// Such a follower is left with one old data connection, because the handshake of a new one has large packets.
    async fn add_reports_from_data_connections(&self, links: &mut Links, limit: Duration) {
        let mut followers = self.inner.peers.other_ids();
        followers.retain(|id| !links.reports.contains_key(id));
        followers.retain(|id| self.has_responded_within(*id, self.timing().rpc_timeout()));
        let ask = async |id: u64| Some((id, self.ping_on_data_connection(id, limit).await?));
        let reports = futures::future::join_all(followers.into_iter().map(ask)).await;
        links.reports.extend(reports.into_iter().flatten());
    }

    async fn ping_on_data_connection(&self, id: u64, limit: Duration) -> Option<PingResponse> {
        let peers = &self.inner.peers;
        let mut client = PeerHealthClient::new(peers.data_connection(id)?.channel);
        let request = PingRequest { header: Some(peers.header(id)), ..PingRequest::default() };
        let response = tokio::time::timeout(limit, client.ping(request)).await.ok()?;
        response.ok().map(tonic::Response::into_inner)
    }

    /// Names the links that hold up all writes, although heartbeats pass.
    fn describe_blockage(&self, blockage: &Blockage) -> String {
        let members = self.inner.peers.members();
        let names: Vec<&str> = blockage.stuck.iter().filter_map(|id| Some(members.get(id)?.name.as_str())).collect();
        if blockage.stuck.iter().all(|id| self.is_member_slow(*id)) {
            return format!(
                "writes are late or time out, because the disks of {} take seconds for each",
                names.join(" and ")
            );
        }
        format!(
            "no write succeeds, because the link from {} to {} carries heartbeats but has not delivered the next \
             write; check its bandwidth and its MTU, and the disks",
            self.inner.name,
            names.join(" and ")
        )
    }

    /// Names the links from this member among `broken`, if there are any.
    fn describe_outbound(&self, broken: &[Link]) -> Option<String> {
        let members = self.inner.peers.members();
        let ids = broken.iter().filter(|(from, _)| *from == self.inner.id).map(|(_, to)| *to);
        let advice = if ids.clone().any(|id| self.inner.peers.answers_pings(id)) {
            "small packets arrive but large ones do not, so check the MTU"
        } else if ids.clone().any(|id| self.has_responded_within(id, self.timing().rpc_timeout())) {
            "an old connection works but new ones do not, so check the MTU and the firewalls"
        } else {
            "check the firewalls and routes"
        };
        let targets = ids.filter_map(|id| members.get(&id));
        let targets: Vec<_> = targets.map(|member| format!("{} at {}", member.name, member.peer_address)).collect();
        (!targets.is_empty()).then(|| {
            format!(
                "{} cannot reach the running member {}; {advice} between them",
                self.inner.name,
                targets.join(" or ")
            )
        })
    }
}
