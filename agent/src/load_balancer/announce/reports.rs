//! Tells the servers, the log and the metrics what happens to this node's addresses.

use crate::cluster::server_link::ServerLink;
use crate::failover_timers::ownership::REPEAT_REPORT_INTERVAL;
use crate::load_balancer::announce::addresses::Transition;
use crate::load_balancer::announce::ownership::{Cause, Observation, Ownership, State};
use crate::load_balancer::announce::responder::{Observed, Responder};
use crate::load_balancer::announce::segment::SegmentId;
use crate::packet::format_mac;
use crate::plan::Family;
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::{AddressObservation, AddressReport, AddressReports};
use std::collections::BTreeSet;
use std::time::Duration;

/// Minimum time between two messages, so that addresses that move together are reported together.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of addresses in a message. The rest follow once the view reflects those.
const MAX_ADDRESSES: usize = 256;
/// Every result of [`state_label`].
const STATE_LABELS: [&str; 5] = ["owner", "unconfirmed", "yielded", "standby", "handing_over"];

/// The schedule of the reports to the servers.
#[derive(Default)]
pub struct Reports {
    due: Option<Duration>,
    /// The earliest time of the next message.
    not_before: Duration,
}

impl Reports {
    /// Returns when [`Self::send`] has work next.
    pub fn due(&self) -> Option<Duration> {
        self.due
    }

    /// Makes a report due as soon as possible, because the observations may have changed.
    pub fn hasten(&mut self) {
        self.due = Some(self.not_before);
    }

    /// Sends the responder's observations if they are due.
    pub fn send(&mut self, now: Duration, responder: &Responder, link: &ServerLink) {
        if self.due.is_none_or(|due| due > now) {
            return;
        }
        // This includes the observations that the responder holds back while the link is down. They keep the timer
        // running, and are sent when the link returns.
        let has_observations = responder.ownerships().any(|ownership| ownership.observation().is_some());
        if !has_observations {
            self.due = None;
            return;
        }
        self.not_before = now + MIN_REPORT_INTERVAL;
        self.due = Some(now + REPEAT_REPORT_INTERVAL);
        let addresses: Vec<AddressReport> = responder.observations(now).take(MAX_ADDRESSES).map(to_report).collect();
        if !addresses.is_empty() {
            link.send(Kind::Addresses(AddressReports { addresses }));
        }
    }
}

fn to_report(observed: Observed) -> AddressReport {
    let mut report = AddressReport {
        ip: observed.ip.to_string(),
        generation: observed.generation,
        holder_answered: observed.has_displaced_primary,
        ..Default::default()
    };
    match observed.observation {
        Observation::TakenOver => report.set_observation(AddressObservation::TakenOver),
        Observation::Unused => report.set_observation(AddressObservation::Unused),
        Observation::InUse(mac) => {
            report.set_observation(AddressObservation::InUse);
            report.mac = format_mac(mac);
        }
    }
    report
}

/// Makes the counters appear before their first event.
pub fn register_metrics() {
    for kind in ["reply", "announcement", "probe"] {
        metrics::counter!("fairlead_agent_address_packets_total", "type" => kind).increment(0);
    }
    let causes = [Cause::HostSilent, Cause::Unanswered, Cause::HolderUnfit, Cause::PathFailed, Cause::LinkSilent];
    for reason in causes.into_iter().filter_map(Cause::takeover_label) {
        metrics::counter!("fairlead_agent_address_takeovers_total", "reason" => reason).increment(0);
    }
    metrics::counter!("fairlead_agent_address_conflicts_total").increment(0);
}

/// Publishes the number of Layer2 addresses in each state.
pub fn publish_counts(responder: &Responder) {
    // A state without addresses is published too, or its gauge would keep the last count.
    for label in STATE_LABELS {
        let count = responder.ownerships().filter(|ownership| state_label(ownership) == label).count();
        publish_count(label, count);
    }
}

fn state_label(ownership: &Ownership) -> &'static str {
    match ownership.state() {
        State::Holding if ownership.is_settled() => "owner",
        State::Holding | State::Probing(_) | State::Unused => "unconfirmed",
        State::Conflict(_) => "yielded",
        State::Standby if ownership.role().is_owner() => "yielded",
        State::Standby | State::Released => "standby",
        State::HandingOver => "handing_over",
    }
}

/// Publishes the number of addresses in one state.
pub fn publish_count(state: &'static str, count: usize) {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    metrics::gauge!("fairlead_agent_addresses", "state" => state).set(count);
}

/// Logs and counts a change of state.
pub fn log_transition(transition: Transition) {
    let Transition { address, from, to } = transition;
    match (from, to) {
        (_, State::Holding) => {
            if let State::Probing(cause) = from
                && let Some(reason) = cause.takeover_label()
            {
                metrics::counter!("fairlead_agent_address_takeovers_total", "reason" => reason).increment(1);
                tracing::warn!(%address, reason, "taking over LoadBalancer address");
            } else {
                tracing::info!(%address, "answering for LoadBalancer address");
            }
        }
        (_, State::Conflict(mac)) => {
            metrics::counter!("fairlead_agent_address_conflicts_total").increment(1);
            let mac = format_mac(mac);
            tracing::warn!(%address, mac, "another host claims this LoadBalancer address; not answering while it does");
        }
        // An orderly move goes through `HandingOver`.
        (State::Holding, State::Standby) => {
            metrics::counter!("fairlead_agent_address_conflicts_total").increment(1);
            tracing::warn!(%address, "another node has taken over this LoadBalancer address");
        }
        (State::Holding | State::HandingOver, State::Released | State::Standby) => {
            tracing::info!(%address, "stopped answering for LoadBalancer address");
        }
        _ => tracing::debug!(%address, ?from, ?to, "LoadBalancer address changed state"),
    }
}

/// Logs the segments that have become isolated since `before`, or have recovered.
pub fn log_isolation(before: &BTreeSet<SegmentId>, responder: &Responder) {
    for segment in before.symmetric_difference(responder.isolated()) {
        let interface = responder.interfaces().name(segment.interface);
        let family = match segment.family {
            Family::V4 => "IPv4",
            Family::V6 => "IPv6",
        };
        if before.contains(segment) {
            tracing::info!(interface, family, "the interface is no longer isolated");
        } else {
            tracing::warn!(interface, family, "no neighbor responds; leaving LoadBalancer addresses to other nodes");
        }
    }
}
