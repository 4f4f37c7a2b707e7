//! Event validation, following the core/v1 rules in pkg/apis/core/validation/events.go. The additional events.k8s.io
//! rules apply only to that API.

use crate::model::{DEFAULT_NAMESPACE, Invalid};
use crate::v1::Event;

/// Maximum message length in bytes. This is Kubernetes' limit for events.k8s.io notes, applied here to both APIs.
const MAX_MESSAGE_BYTES: usize = 1_024;

/// Validates the involved object's namespace and the message length.
pub fn validate(event: &Event, problems: &mut Vec<Invalid>) {
    let involved = event.involved_object.clone().unwrap_or_default();
    let event_namespace = event.metadata.as_ref().map(|metadata| metadata.namespace.as_str()).unwrap_or_default();
    // Events about cluster-scoped objects belong in the default namespace or in kube-system.
    let namespace_matches = if involved.namespace.is_empty() {
        [DEFAULT_NAMESPACE, "kube-system"].contains(&event_namespace)
    } else {
        involved.namespace == event_namespace
    };
    if !namespace_matches {
        let detail = "does not match event.namespace";
        problems.push(Invalid::invalid("involvedObject.namespace", &involved.namespace, detail));
    }
    if event.message.len() > MAX_MESSAGE_BYTES {
        problems.push(Invalid::too_long("message", MAX_MESSAGE_BYTES));
    }
}
