//! Describes how a change to a Service affected its addresses from pools. Pure.

use crate::api::pool_status::pending_message;
use fairlead_proto::v1::{AddressAssignment, Service};

/// Returns the type, reason and message of the event, or `None` if no address changed its nodes or its state. `old` is
/// `None` for a new Service.
pub(super) fn describe(old: Option<&Service>, new: &Service) -> Option<(&'static str, &'static str, String)> {
    let (before, after) = (old.map_or(&[][..], |old| old.assignments.as_slice()), new.assignments.as_slice());
    if let Some(cause) = pending_message(new).filter(|cause| old.and_then(pending_message) != Some(*cause)) {
        return Some(("Warning", "AddressPending", format!("waiting for an address: {cause}")));
    }
    let added = list(after.iter().filter(|current| find(before, current).is_none()).map(describe_new));
    if let Some(added) = added {
        return Some(("Normal", "AddressAssigned", added));
    }
    let released = before.iter().filter(|previous| find(after, previous).is_none());
    if let Some(released) = list(released.map(|previous| format!("{} returned to pool {}", previous.ip, previous.pool)))
    {
        return Some(("Normal", "AddressReleased", released));
    }
    let pairs = after.iter().filter_map(|current| Some((find(before, current)?, current)));
    if let Some(conflicts) = list(pairs.clone().filter_map(|(previous, current)| describe_conflict(previous, current)))
    {
        return Some(("Warning", "AddressConflict", conflicts));
    }
    let cleared = pairs.clone().filter(|(previous, current)| is_in_doubt(previous) && !is_in_doubt(current));
    let cleared = cleared.map(|(_, current)| describe_move(&AddressAssignment::default(), current));
    let moves: Vec<_> = pairs.filter(|(previous, current)| previous.nodes != current.nodes).collect();
    let Some(message) = list(moves.iter().map(|(previous, current)| describe_move(previous, current))) else {
        return list(cleared).map(|message| ("Normal", "AddressAnnounced", message));
    };
    Some(if moves.iter().any(|(_, current)| current.nodes.is_empty()) {
        ("Warning", "AddressNotAnnounced", message)
    } else if moves.iter().all(|(previous, _)| previous.nodes.is_empty()) {
        let is_probing = moves.iter().any(|(_, current)| current.probing);
        ("Normal", if is_probing { "AddressProbing" } else { "AddressAnnounced" }, message)
    } else {
        ("Normal", "AddressMoved", message)
    })
}

/// Returns true if the servers changed only what no event describes, such as the successors of an address.
pub(super) fn is_bookkeeping(old: &Service, new: &Service) -> bool {
    let differs = |(old, new): (&AddressAssignment, &AddressAssignment)| new.generation != 0 && old != new;
    old.assignments.iter().zip(&new.assignments).any(differs) && describe(Some(old), new).is_none()
}

fn is_in_doubt(assignment: &AddressAssignment) -> bool {
    assignment.probing || !assignment.conflict.is_empty()
}

fn describe_conflict(previous: &AddressAssignment, current: &AddressAssignment) -> Option<String> {
    let AddressAssignment { ip, conflict, nodes, .. } = current;
    let is_new = !conflict.is_empty() && *conflict != previous.conflict;
    is_new.then(|| format!("{ip} is in use by {conflict}, as seen from {}", name_nodes(nodes)))
}

/// Returns the assignment in `assignments` that has the same address as `wanted`.
fn find<'a>(assignments: &'a [AddressAssignment], wanted: &AddressAssignment) -> Option<&'a AddressAssignment> {
    assignments.iter().find(|assignment| assignment.ip == wanted.ip)
}

fn list(parts: impl Iterator<Item = String>) -> Option<String> {
    Some(parts.collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())
}

fn describe_new(assignment: &AddressAssignment) -> String {
    let announcement = match assignment.nodes.as_slice() {
        [] => "but no node can announce it".to_owned(),
        nodes if assignment.probing => format!("to be announced from {} if it is unused", name_nodes(nodes)),
        nodes => format!("announced from {}", name_nodes(nodes)),
    };
    format!("{} assigned from pool {}, {announcement}", assignment.ip, assignment.pool)
}

fn describe_move(previous: &AddressAssignment, current: &AddressAssignment) -> String {
    let ip = &current.ip;
    match (previous.nodes.as_slice(), current.nodes.as_slice()) {
        (from, []) => format!("{ip} left {}, and no other node can announce it", name_nodes(from)),
        ([], to) if current.probing => format!("{ip} is to be announced from {} if it is unused", name_nodes(to)),
        ([], to) => format!("{ip} is announced from {}", name_nodes(to)),
        (from, to) => format!("{ip} moved from {} to {}", name_nodes(from), name_nodes(to)),
    }
}

fn name_nodes(nodes: &[String]) -> String {
    format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, nodes.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{Condition, ServiceStatus};

    fn announced(nodes: &[&str]) -> Service {
        let assignment = AddressAssignment {
            ip: "192.0.2.200".into(),
            pool: "lan".into(),
            nodes: nodes.iter().map(ToString::to_string).collect(),
            ..AddressAssignment::default()
        };
        Service { assignments: vec![assignment], ..Service::default() }
    }

    fn pending() -> Service {
        let condition = Condition {
            r#type: "AddressAssigned".into(),
            status: "False".into(),
            message: "pool lan is full".into(),
            ..Condition::default()
        };
        let status = ServiceStatus { conditions: vec![condition], ..ServiceStatus::default() };
        Service { status: Some(status), ..Service::default() }
    }

    fn changed(service: &Service, change: impl FnOnce(&mut AddressAssignment)) -> Service {
        let mut service = service.clone();
        change(&mut service.assignments[0]);
        service
    }

    #[test]
    fn new_successors_have_no_event() {
        let old = changed(&announced(&["a"]), |assignment| assignment.generation = 7);
        assert!(is_bookkeeping(&old, &changed(&old, |assignment| assignment.successors = vec!["b".into()])));
        assert!(!is_bookkeeping(&old, &changed(&old, |assignment| assignment.nodes = vec!["b".into()])));
        assert!(!is_bookkeeping(&old, &old), "a client changed something else");
    }

    #[test]
    fn describes_each_step_of_an_address() {
        let (plain, on_a, nowhere) = (Service::default(), announced(&["a"]), announced(&[]));
        let probing = changed(&on_a, |assignment| assignment.probing = true);
        let in_use = changed(&probing, |assignment| assignment.conflict = "02:00:00:00:00:01".into());
        for (old, new, expected) in [
            (None, &plain, ""),
            (None, &pending(), "Warning AddressPending waiting for an address: pool lan is full"),
            (Some(&pending()), &pending(), ""),
            (
                Some(&pending()),
                &on_a,
                "Normal AddressAssigned 192.0.2.200 assigned from pool lan, announced from node a",
            ),
            (None, &nowhere, "Normal AddressAssigned 192.0.2.200 assigned from pool lan, but no node can announce it"),
            (Some(&on_a), &on_a, ""),
            (Some(&on_a), &announced(&["b", "c"]), "Normal AddressMoved 192.0.2.200 moved from node a to nodes b, c"),
            (
                Some(&on_a),
                &nowhere,
                "Warning AddressNotAnnounced 192.0.2.200 left node a, and no other node can announce it",
            ),
            (Some(&nowhere), &on_a, "Normal AddressAnnounced 192.0.2.200 is announced from node a"),
            (
                None,
                &probing,
                "Normal AddressAssigned 192.0.2.200 assigned from pool lan, to be announced from node a if it is unused",
            ),
            (
                Some(&nowhere),
                &probing,
                "Normal AddressProbing 192.0.2.200 is to be announced from node a if it is unused",
            ),
            (Some(&probing), &on_a, "Normal AddressAnnounced 192.0.2.200 is announced from node a"),
            (
                Some(&probing),
                &in_use,
                "Warning AddressConflict 192.0.2.200 is in use by 02:00:00:00:00:01, as seen from node a",
            ),
            (Some(&in_use), &in_use, ""),
            (Some(&in_use), &on_a, "Normal AddressAnnounced 192.0.2.200 is announced from node a"),
            (Some(&on_a), &plain, "Normal AddressReleased 192.0.2.200 returned to pool lan"),
        ] {
            let event =
                describe(old, new).map(|(event_type, reason, message)| format!("{event_type} {reason} {message}"));
            assert_eq!(event.unwrap_or_default(), expected);
        }
    }
}
