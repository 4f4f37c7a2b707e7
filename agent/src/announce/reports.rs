//! Tells the servers, the log and the metrics what happens to this node's addresses.

use crate::announce::addresses::Transition;
use crate::announce::ownership::{Cause, Observation, State};
use crate::announce::packet::Mac;
use crate::announce::responder::Responder;
use crate::announce::standby::SegmentId;
use crate::server_link::ServerLink;
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::{AddressObservation, AddressReport, AddressReports};
use std::collections::BTreeSet;
use std::time::Duration;

/// Minimum time between two messages, and the interval at which one is repeated until the view reflects it.
const INTERVALS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(500));
/// Maximum number of addresses in a message. The rest follow once the view reflects those.
const MAX_ADDRESSES: usize = 256;

/// The schedule of the reports to the servers.
#[derive(Default)]
pub struct Reports {
    due: Option<Duration>,
    not_before: Duration,
}

impl Reports {
    /// Returns when [`Self::send`] has work next.
    pub fn due(&self) -> Option<Duration> {
        self.due
    }

    /// Sends the responder's observations if they are due, or soon if they may have changed.
    pub fn send(&mut self, now: Duration, has_changed: bool, responder: &Responder, link: &ServerLink) {
        if has_changed {
            self.due = Some(self.not_before);
        }
        if self.due.take_if(|due| *due <= now).is_none()
            || responder.ownerships().all(|own| own.observation().is_none())
        {
            return;
        }
        (self.not_before, self.due) = (now + INTERVALS.0, Some(now + INTERVALS.1));
        let reports = responder.observations(now).take(MAX_ADDRESSES).map(|(ip, generation, observation)| {
            let (observation, mac) = match observation {
                Observation::TakenOver => (AddressObservation::TakenOver, String::new()),
                Observation::Unused => (AddressObservation::Unused, String::new()),
                Observation::InUse(mac) => (AddressObservation::InUse, format_mac(mac)),
            };
            AddressReport { ip: ip.to_string(), generation, observation: observation.into(), mac }
        });
        let addresses: Vec<AddressReport> = reports.collect();
        if !addresses.is_empty() {
            link.send(Kind::Addresses(AddressReports { addresses }));
        }
    }
}

fn format_mac(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Makes the counters appear before their first event.
pub fn register_metrics() {
    for kind in ["reply", "announcement", "probe"] {
        metrics::counter!("fairlead_agent_address_packets_total", "type" => kind).increment(0);
    }
    let causes = [Cause::HostSilent, Cause::Unanswered, Cause::HolderUnfit, Cause::PathFailed];
    for reason in causes.into_iter().filter_map(Cause::takeover_label) {
        metrics::counter!("fairlead_agent_address_takeovers_total", "reason" => reason).increment(0);
    }
    metrics::counter!("fairlead_agent_address_conflicts_total").increment(0);
}

/// Publishes the number of Layer2 addresses in each state.
pub fn publish_counts(responder: &Responder) {
    let labels: Vec<&str> = Vec::from_iter(responder.ownerships().map(|ownership| match ownership.state() {
        State::Holding if ownership.is_settled() => "owner",
        State::Holding | State::Probing(_) | State::Unused => "unconfirmed",
        State::Conflict(_) => "yielded",
        State::Standby if ownership.role().is_owner() => "yielded",
        State::Standby | State::Released => "standby",
        State::HandingOver => "handing_over",
    }));
    for state in ["owner", "unconfirmed", "yielded", "standby", "handing_over"] {
        publish_count(state, labels.iter().filter(|label| **label == state).count());
    }
}

/// Publishes the number of addresses in one state.
pub fn publish_count(state: &'static str, count: usize) {
    metrics::gauge!("fairlead_agent_addresses", "state" => state).set(u32::try_from(count).unwrap_or(u32::MAX));
}

/// Logs and counts a change of state.
pub fn log_transition(&Transition { address, from, to }: &Transition) {
    let takeover = if let State::Probing(cause) = from { cause.takeover_label() } else { None };
    match (from, to, takeover) {
        (_, State::Holding, Some(reason)) => {
            metrics::counter!("fairlead_agent_address_takeovers_total", "reason" => reason).increment(1);
            tracing::warn!(%address, reason, "taking over LoadBalancer address");
        }
        (_, State::Holding, None) => tracing::info!(%address, "answering for LoadBalancer address"),
        (_, State::Conflict(mac), _) => {
            metrics::counter!("fairlead_agent_address_conflicts_total").increment(1);
            let mac = format_mac(mac);
            tracing::warn!(%address, mac, "another host claims this LoadBalancer address; not answering while it does");
        }
        (State::Holding, State::Standby, _) => {
            metrics::counter!("fairlead_agent_address_conflicts_total").increment(1);
            tracing::warn!(%address, "another node has taken over this LoadBalancer address");
        }
        (State::Holding | State::HandingOver, State::Released | State::Standby, _) => {
            tracing::info!(%address, "stopped answering for LoadBalancer address");
        }
        _ => tracing::debug!(%address, ?from, ?to, "LoadBalancer address changed state"),
    }
}

/// Logs the segments that have become isolated since `before`, or have recovered.
pub fn log_isolation(before: &BTreeSet<SegmentId>, responder: &Responder) {
    for id @ (index, is_ipv6) in before.symmetric_difference(responder.isolated()) {
        let (interface, family) = (responder.interfaces().name(*index), if *is_ipv6 { "IPv6" } else { "IPv4" });
        if before.contains(id) {
            tracing::info!(interface, family, "the interface is no longer isolated");
        } else {
            tracing::warn!(interface, family, "no neighbor responds; leaving LoadBalancer addresses to other nodes");
        }
    }
}
