//! Executes the ReportAddresses command: records takeovers, and the results of probing an address.
//!
//! A report counts only for the generation that the node saw, and only from a node in the right role. Any other is
//! ignored, because the node repeats what still holds once its view is current.

use crate::balancer::{self, owners};
use crate::outcome::CommandResult;
use crate::transaction::Transaction;
use crate::{State, hosts};
use fairlead_proto::internal::v1::{Rejection, ReportAddresses};
use fairlead_proto::model::pool::MAX_REPORTED_ADDRESSES;
use fairlead_proto::v1::{AddressAssignment, AddressObservation, AddressReport};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Applies a node's reports, unless a newer stream of the node has replaced the one that carried them.
pub(super) fn report_addresses(
    txn: &mut Transaction<'_>,
    command: &ReportAddresses,
) -> Result<CommandResult, Rejection> {
    hosts::reporting_node(txn.state, &command.node, &command.stream, "addresses")?;
    let mut is_changed = false;
    for report in command.addresses.iter().take(MAX_REPORTED_ADDRESSES) {
        let Some((address, assignment)) = reported_assignment(txn.state, &command.node, report) else { continue };
        txn.put_assignment(address, &assignment);
        if report.observation() == AddressObservation::Unused {
            forget_skips(txn, address);
        }
        is_changed = true;
    }
    Ok(CommandResult::configured(is_changed))
}

/// Returns true if a node's report would change the state.
#[must_use]
pub fn is_news(state: &State, node: &str, report: &AddressReport) -> bool {
    state.is_live(node) && reported_assignment(state, node, report).is_some()
}

/// Returns the reported address with its new assignment, or `None` if the report changes nothing.
fn reported_assignment(state: &State, node: &str, report: &AddressReport) -> Option<(IpAddr, AddressAssignment)> {
    let address = report.ip.parse().ok()?;
    let holders = balancer::holders(state, address);
    let current = owners::current(&holders, address).filter(|current| current.generation == report.generation)?;
    let announcer = state.balancers().announcer(node).filter(|announcer| announcer.takeover)?;
    if current.routed {
        let has_attached = report.observation() == AddressObservation::TakenOver && current.single_owner;
        return (has_attached && announcer.fallbacks).then(|| (address, owners::attached_by(state, current, node)));
    }
    let is_owner = current.nodes == [node];
    let is_backup = current.backups.iter().any(|backup| backup == node);
    let new = match report.observation() {
        // The backup holds the address meanwhile. A silent owner either takes it back, or loses its lease.
        AddressObservation::TakenOver if is_backup && !report.holder_answered => return None,
        AddressObservation::TakenOver if current.successors.iter().any(|successor| successor == node) => {
            owners::taken_over(state, current, &holders, node)
        }
        AddressObservation::Unused if is_owner => {
            AddressAssignment { probing: false, conflict: String::new(), ..current.clone() }
        }
        AddressObservation::InUse if is_owner && is_mac(&report.mac) => {
            AddressAssignment { conflict: report.mac.to_ascii_lowercase(), ..current.clone() }
        }
        _ => return None,
    };
    (new != *current).then_some((address, new))
}

/// Removes an address that has proved to be unused from every list of skipped addresses.
fn forget_skips(txn: &mut Transaction<'_>, unused: IpAddr) {
    let (ip, addresses): (_, BTreeSet<IpAddr>) = (unused.to_string(), txn.state.balancers().skipping(unused).collect());
    for address in addresses {
        let holders = balancer::holders(txn.state, address);
        let Some(mut assignment) = owners::current(&holders, address).cloned() else { continue };
        assignment.skipped.retain(|skipped| skipped.ip != ip);
        txn.put_assignment(address, &assignment);
    }
}

/// Returns true for an Ethernet address such as `02:00:5e:00:53:01`.
fn is_mac(text: &str) -> bool {
    let is_valid = |(index, byte): (usize, u8)| if index % 3 == 2 { byte == b':' } else { byte.is_ascii_hexdigit() };
    text.len() == 17 && text.bytes().enumerate().all(is_valid)
}
