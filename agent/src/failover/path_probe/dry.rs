//! The tests that reach no endpoint: confirms that dry probes fail, and that this means something.
//!
//! Invariant: while dry probes pass, nothing here sends a SYN to an endpoint.

use super::answering::Answerer;
use super::endpoints::Size;
use super::kind::ProbeKind;
use super::neighbor::{self, Answer};
use super::prober::{Depth, Prober, Step, Tested};
use super::target::{EthernetSegment, Key, Plan, Scope};
use super::verdict::{self, Fault, Finding, LARGE_BURST, Tally};
use crate::failover_timers::path::{FRESH, GRACE};
use crate::packet::Mac;
use crate::plan::Family;
use futures::future::join_all;
use std::net::IpAddr;
use std::time::Instant;

impl Prober {
    /// Returns the node that answers the dry probes of a path.
    pub fn answerer(&self, key: &Key) -> Answerer {
        let node = key.scope.node().unwrap_or(&self.facts.node_name);
        Answerer { node: node.to_owned(), family: Family::from_ip(key.address.ip()) }
    }

    /// Returns whether the node of a path is to get no dry probes for now.
    pub fn is_paused(&self, key: &Key) -> bool {
        self.answering.borrow().is_paused(&self.answerer(key), Instant::now())
    }

    /// Confirms a failure after a sample, sent `at` that time, of which no dry probe was answered.
    ///
    /// Meanwhile one real probe goes the same way. If it passes, the node serves clients and only its answers are lost,
    /// as on a host whose firewall denies outgoing traffic. If the path is blocked, it reaches no endpoint.
    pub async fn confirm_blockage(&self, key: &Key, plan: &Plan, at: Instant) -> Tested {
        let confirmation = async {
            tokio::time::sleep_until((at + GRACE).into()).await;
            self.confirm(key, Depth::AsNeeded, ProbeKind::Dry).await
        };
        let real = self.sample(key, plan, 1, neighbor::MAX_AGE, ProbeKind::Real);
        let (tested, real) = futures::join!(confirmation, real);
        let has_failed_totally = matches!(&tested.finding, Some(Finding::Failed(fault)) if fault.is_total);
        if has_failed_totally && real.is_ok_and(|tally| tally.accepted > 0) {
            self.pause(key);
            return Tested { finding: Some(Finding::Passed), ..tested };
        }
        tested
    }

    /// Sends the dry bursts of a confirmation, and judges the last one. A large burst sets `sent_at` when it begins.
    pub async fn judge_dry(&self, key: &Key, plan: &Plan, depth: Depth, sent_at: &mut Instant) -> Step<Finding> {
        let mut tally = Tally::default();
        let mut needs_large_burst = depth == Depth::Large;
        if !needs_large_burst {
            tally = self.sample(key, plan, plan.backends.burst_size(), FRESH, ProbeKind::Dry).await?;
            let is_conclusive = tally.has_certain_failures() || !tally.is_suspicious(plan.backends);
            needs_large_burst = !is_conclusive && depth != Depth::Small;
        }
        if needs_large_burst && !self.is_paused(key) {
            // The semaphore is never closed, so this is always a permit.
            let _permit = self.large_bursts.acquire().await;
            *sent_at = Instant::now();
            tally = self.sample(key, plan, LARGE_BURST, FRESH, ProbeKind::Dry).await?;
        }
        if self.is_paused(key) {
            return Err(Finding::NotTested("the node does not answer dry probes".to_owned()));
        }
        let finding = verdict::judge_dry(tally, plan.backends);
        if matches!(finding, Finding::Failed(_)) && key.scope.is_takeover() {
            self.check_takeover_would_help(key, plan).await?;
        }
        Ok(finding)
    }

    /// Fails unless there is evidence that this node would serve an address better than its holder does.
    async fn check_takeover_would_help(&self, key: &Key, plan: &Plan) -> Step<()> {
        let has_passed_before = self.passed_addresses.borrow().contains(&key.address.ip());
        if !has_passed_before && self.fails_through_other_successors(key, plan).await {
            // A filter that admits only the clients' addresses, for example, drops the probes at every node.
            self.pause(key);
            return Err(Finding::NotTested("probes fail through every node".to_owned()));
        }
        let questions = plan.controls.iter().map(|endpoint| self.endpoints.accepted_size(*endpoint, Size::Small));
        if join_all(questions).await.iter().all(Option::is_none) {
            return Err(Finding::Failed(Fault::without_endpoints()));
        }
        Ok(())
    }

    /// Returns whether there are other successors on the segment, and the path fails through all of them too. Every
    /// node translates the address, so they can be probed like its holder.
    async fn fails_through_other_successors(&self, key: &Key, plan: &Plan) -> bool {
        let Some(segment) = &plan.segment else { return false };
        let is_other = |name: &&String| **name != self.facts.node_name && Some(name.as_str()) != key.scope.node();
        let mut has_failed = false;
        for name in segment.successors.iter().filter(is_other) {
            let Some(mac) = self.resolve_node(name, segment).await else { continue };
            let through_other = Key { scope: Scope::Takeover(name.clone()), ..key.clone() };
            match self.through_path(&through_other, plan, Some(mac), 1, ProbeKind::Dry).await {
                Ok(tally) if tally.accepted > 0 => return false,
                Ok(_) => has_failed = true,
                // A probe that was not sent is no evidence.
                Err(_) => {}
            }
        }
        has_failed
    }

    /// Returns the Ethernet address of a node on a segment, if it is there and answers.
    async fn resolve_node(&self, name: &str, segment: &EthernetSegment) -> Option<Mac> {
        let addresses = self.shared.with_view(|view| Some(view.nodes.get(name)?.addresses.clone()))?;
        let is_on_segment = |ip: &IpAddr| {
            ip.is_ipv4() == segment.address.is_ipv4() && self.interfaces.borrow().is_on_link(segment.interface, *ip)
        };
        let address = addresses.iter().filter_map(|text| text.parse().ok()).find(is_on_segment)?;
        let of_node = EthernetSegment { address, holder: None, may_have_several: true, ..segment.clone() };
        match self.neighbors.resolve(&of_node, name, FRESH).await {
            Answer::One(holder) => Some(holder.mac),
            Answer::Nobody | Answer::Several(..) | Answer::Unknown(_) => None,
        }
    }

    fn pause(&self, key: &Key) {
        self.answering.borrow_mut().pause(&self.answerer(key), Instant::now());
    }
}
