//! Reads the parts of a Service that the state machine derives from address pools, and removes them from client input.

use fairlead_proto::model::pool::{ADDRESS_ANNOUNCED, ADDRESS_ASSIGNED};
use fairlead_proto::v1::{Condition, Object, Service, object};

fn assigned_condition(service: &Service) -> Option<&Condition> {
    service.status.as_ref()?.conditions.iter().find(|condition| condition.r#type == ADDRESS_ASSIGNED)
}

/// Returns whether the status says that its load balancer addresses are from a pool.
pub(super) fn is_assigned(service: &Service) -> bool {
    assigned_condition(service).is_some_and(|condition| condition.is_true())
}

/// Returns why the Service is waiting for an address, if it is.
pub(super) fn pending_message(service: &Service) -> Option<&str> {
    let pending = assigned_condition(service).filter(|condition| condition.status == "False");
    pending.map(|condition| condition.message.as_str())
}

/// Removes the assignments, which a gRPC client sends back when it updates a Service that it has read.
pub(super) fn clear_assignments(object: &mut Object) {
    if let Some(object::Kind::Service(service)) = &mut object.kind {
        service.assignments.clear();
    }
}

/// Removes what a pool added to the status of a Service that is created from an exported manifest or an old revision.
/// Its address would otherwise count as set by the user, and no node would announce it.
pub(super) fn clear_copied_status(object: &mut Object) {
    let Some(object::Kind::Service(service)) = &mut object.kind else { return };
    let had_address = is_assigned(service);
    let Some(status) = &mut service.status else { return };
    status.conditions.retain(|condition| ![ADDRESS_ASSIGNED, ADDRESS_ANNOUNCED].contains(&condition.r#type.as_str()));
    if had_address {
        status.load_balancer = None;
    }
}
