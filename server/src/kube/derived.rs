//! Writes to objects that the servers derive, which clients cannot change.
//!
//! In Kubernetes, a controller restores such an object as soon as a client changes or deletes it. Here the object is
//! left untouched, and the client gets the response it would have got if the write had succeeded and then been
//! reverted.

use crate::api::authz::Verb;
use crate::api::status;
use crate::api::watch::events;
use crate::kube::{RestApi, view};
use crate::machine::Snapshot;
use crate::machine::slices::SERVICE_LABEL;
use crate::pki::Identity;
use fairlead_proto::internal::v1::Rejection;
use fairlead_proto::manifest;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::Kind;
use serde_json::Value;
use std::sync::Arc;
use tonic::{Code, Status};

/// An object that the servers derive from other state.
pub(super) struct DerivedObject {
    /// The decoded object.
    pub object: ObjectRef,
    /// The object as the REST API returns it.
    pub rendered: Value,
    /// Explains what the object is derived from, for the warning to a client that tries to change it.
    pub source: String,
}

/// Returns the derived object at `key`, if there is one. Pure.
pub(super) fn lookup(snapshot: &Snapshot, key: &Key) -> Option<DerivedObject> {
    let record = |name: &str| snapshot.state.get(&Key::new(Kind::Endpoints, &key.namespace, name));
    match key.kind {
        Kind::Event if !snapshot.state.has(key) => {
            let object = events::find_event(snapshot, key)?;
            let source = "it is generated from the cluster's change history".to_owned();
            Some(DerivedObject { rendered: view::render(&object), object, source })
        }
        Kind::EndpointSlice => {
            let rendered = view::find_derived_slice(&snapshot.state, key)?;
            let name = rendered["metadata"]["labels"][SERVICE_LABEL].as_str()?;
            let object = Arc::new(manifest::decode(&rendered).ok()?.object);
            let is_derived = record(name)?.as_endpoints()?.derived;
            let source =
                if is_derived { selector_source(name) } else { format!("it is derived from endpoints {name:?}") };
            Some(DerivedObject { object, rendered, source })
        }
        Kind::Endpoints => {
            let object = record(&key.name)?;
            let source = match object.as_endpoints()? {
                record if record.derived => selector_source(&key.name),
                record if record.from_slices => "it is derived from endpointslices".to_owned(),
                _ => return None,
            };
            Some(DerivedObject { rendered: view::render(&object), object, source })
        }
        _ => None,
    }
}

fn selector_source(service: &str) -> String {
    format!("it is derived from the selector of service {service:?}")
}

/// Checks a write's preconditions, such as UID and revision, against an object.
type Precondition<'a> = &'a (dyn Fn(&ObjectRef) -> Result<(), Rejection> + Send + Sync);

impl RestApi {
    /// Treats a rejected write to a derived object as if it had succeeded and been reverted, and returns the unchanged
    /// object.
    ///
    /// # Errors
    /// Returns `rejection` if the write was rejected for another reason, `NotFound` if there is no such object, or the
    /// precondition's error if it fails.
    pub(super) async fn treat_as_reverted(
        &self,
        identity: &Identity,
        key: &Key,
        rejection: Status,
        precondition: Precondition<'_>,
    ) -> Result<DerivedObject, Status> {
        let may_be_derived = matches!(rejection.code(), Code::PermissionDenied | Code::NotFound);
        if !may_be_derived || self.objects.authorize(identity, Verb::Write, key).is_err() {
            return Err(rejection);
        }
        let snapshot = self.consensus.read().await.map_err(|error| status::read_failed(&error))?;
        let revision = snapshot.state.revision();
        let Some(derived) = lookup(&snapshot, key) else {
            // Writes to names reserved for rendered slices are rejected even if no such slice exists.
            let exists = snapshot.state.has(key);
            return Err(if exists { rejection } else { status::not_found(key, revision) });
        };
        precondition(&derived.object).map_err(|mismatch| status::rejected(mismatch, revision))?;
        Ok(derived)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, key, put_with, service_with, slice};
    use fairlead_proto::v1::{Endpoints, ObjectMeta};

    #[test]
    fn distinguishes_derived_from_client_written_objects() {
        let mut world = World::newest();
        let with_selector = |spec: &mut fairlead_proto::v1::ServiceSpec| {
            spec.selector = [("app".to_owned(), "web".to_owned())].into();
        };
        let without_selector = |spec: &mut fairlead_proto::v1::ServiceSpec| spec.selector.clear();
        world.run(put_with(service_with("web", with_selector).into(), None));
        world.run(put_with(service_with("db", without_selector).into(), None));
        world.run(put_with(service_with("vm", without_selector).into(), None));
        let metadata = ObjectMeta { name: "db".into(), namespace: "default".into(), ..ObjectMeta::default() };
        world.run(put_with(Endpoints { metadata: Some(metadata), ..Endpoints::default() }.into(), None));
        world.run(put_with(slice("vm-1", "vm", &["192.0.2.1"]).into(), None));
        let source = |kind: Kind, name: &str| lookup(&world.snapshot, &key(kind, name)).map(|derived| derived.source);
        let web_source = Some(r#"it is derived from the selector of service "web""#.to_owned());
        assert_eq!(source(Kind::Endpoints, "web"), web_source);
        assert_eq!(source(Kind::Endpoints, "db"), None);
        assert_eq!(source(Kind::Endpoints, "vm").as_deref(), Some("it is derived from endpointslices"));
        assert_eq!(source(Kind::EndpointSlice, "vm-1"), None);
        assert_eq!(source(Kind::Service, "web"), None);
        let slice_name = |name: &str| {
            let record = world.get(Kind::Endpoints, name).unwrap();
            let slices = view::View::Slices.render(&record);
            slices[0]["metadata"]["name"].as_str().unwrap().to_owned()
        };
        assert_eq!(source(Kind::EndpointSlice, &slice_name("web")), web_source);
        assert_eq!(
            source(Kind::EndpointSlice, &slice_name("db")).as_deref(),
            Some(r#"it is derived from endpoints "db""#)
        );
        let events = events::events(&world.snapshot, world.snapshot.state.revision());
        for event in events.filter(|event| event.metadata().namespace == "default") {
            let derived = lookup(&world.snapshot, &event.key()).unwrap();
            assert_eq!(derived.object, event);
        }
    }
}
