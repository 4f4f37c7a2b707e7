//! Decides whether a change can alter the DNS zone, while its objects are decoded anyway.
//!
//! Invariant: every field that the server's `dns::changes` reads is compared here.

use crate::derive::is_finished;
use crate::same_spec::same_spec;
use fairlead_proto::v1::{Kind, Node, Object, Pod};

/// Returns false if a change from `old` to `new` certainly leaves the zone as it is.
pub(super) fn affects_dns(kind: Kind, old: Option<&Object>, new: Option<&Object>) -> bool {
    if !matches!(kind, Kind::Namespace | Kind::Node | Kind::Pod | Kind::Service | Kind::Endpoints) {
        return false;
    }
    let Some((old, new)) = old.zip(new) else { return true };
    match kind {
        // The zone holds only its name.
        Kind::Namespace => false,
        Kind::Node => old.as_node().map(node_fields) != new.as_node().map(node_fields),
        Kind::Pod => old.as_pod().map(pod_fields) != new.as_pod().map(pod_fields),
        Kind::Service => !old.as_service().zip(new.as_service()).is_some_and(|(old, new)| same_spec(old, new)),
        _ => true,
    }
}

fn node_fields(node: &Node) -> impl PartialEq + '_ {
    (&node.spec, node.status.as_ref().map(|status| &status.addresses))
}

fn pod_fields(pod: &Pod) -> impl PartialEq + '_ {
    (is_finished(pod), pod.status.as_ref().map(|status| (&status.pod_ip, &status.pod_ips)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{event, labels, pod, service, service_with};

    fn is_marked(old: impl Into<Object>, new: impl Into<Object>) -> bool {
        let (old, new) = (old.into(), new.into());
        affects_dns(old.object_kind(), Some(&old), Some(&new))
    }

    #[test]
    fn service_is_marked_for_its_spec_but_not_for_its_labels() {
        let mut labelled = service("web");
        labelled.metadata.get_or_insert_default().labels = labels(&[("tier", "front")]);
        assert!(!is_marked(service("web"), labelled));
        assert!(is_marked(service("web"), service_with("web", |spec| spec.ports[0].port += 1)));
    }

    #[test]
    fn pod_is_marked_for_its_address_and_its_end() {
        let running = || pod("web-1", "web", "10.244.1.1");
        let mut finished = running();
        finished.status.get_or_insert_default().phase = "Failed".into();
        assert!(is_marked(running(), finished));
        assert!(is_marked(running(), pod("web-1", "web", "10.244.1.2")));
        assert!(!is_marked(running(), pod("web-1", "other", "10.244.1.1")));
    }

    #[test]
    fn creation_and_deletion_are_marked_only_for_kinds_in_the_zone() {
        let (service, event) = (Object::from(service("web")), Object::from(event("web.1")));
        assert!(affects_dns(Kind::Service, None, Some(&service)));
        assert!(affects_dns(Kind::Service, Some(&service), None));
        assert!(!affects_dns(Kind::Event, None, Some(&event)));
    }
}
