//! Writes to objects that the servers derive, which clients cannot change.
//!
//! In Kubernetes, a controller restores such an object as soon as a client changes or deletes it. Here the object is
//! left untouched, and the client gets the response it would have got if the write had succeeded and then been
//! reverted.

use crate::api::authz::Verb;
use crate::api::status;
use crate::api::watch::events;
use crate::kube::{Kube, view};
use crate::machine::Snapshot;
use crate::pki::Identity;
use fairlead_proto::internal::v1::Rejection;
use fairlead_proto::manifest;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::Kind;
use serde_json::Value;
use std::sync::Arc;
use tonic::{Code, Status};

/// An object that the servers derive from other state.
pub(super) struct Derived {
    /// The decoded object.
    pub object: ObjectRef,
    /// The object as the REST API returns it.
    pub shown: Value,
    /// Explains what the object is derived from, for the warning to a client that tries to change it.
    pub source: String,
}

/// Returns the derived object at `key`, if there is one. Pure.
pub(super) fn at(snapshot: &Snapshot, key: &Key) -> Option<Derived> {
    let record = |name: &str| snapshot.state.get(&Key::new(Kind::Endpoints, &key.namespace, name));
    match key.kind {
        Kind::Event if !snapshot.state.has(key) => {
            let object = events::named(snapshot, key)?;
            let source = "it is generated from the cluster's change history".to_owned();
            Some(Derived { shown: view::render(&object), object, source })
        }
        Kind::EndpointSlice => {
            let shown = view::rendered_slice(&snapshot.state, key)?;
            let name = manifest::record_of_slice(&key.name)?;
            let object = Arc::new(manifest::decode(&shown).ok()?.object);
            let is_derived = record(name)?.as_endpoints()?.derived;
            let source = if is_derived { of_selector(name) } else { format!("it is derived from endpoints {name:?}") };
            Some(Derived { object, shown, source })
        }
        Kind::Endpoints => {
            let object = record(&key.name)?;
            let source = match object.as_endpoints()? {
                record if record.derived => of_selector(&key.name),
                record if record.from_slices => "it is derived from endpointslices".to_owned(),
                _ => return None,
            };
            Some(Derived { shown: view::render(&object), object, source })
        }
        _ => None,
    }
}

fn of_selector(service: &str) -> String {
    format!("it is derived from the selector of service {service:?}")
}

/// Checks a write's preconditions, such as UID and revision, against an object.
type Expectation<'a> = &'a (dyn Fn(&ObjectRef) -> Result<(), Rejection> + Send + Sync);

impl Kube {
    /// Treats a rejected write to a derived object as if it had succeeded and been reverted, and returns the unchanged
    /// object.
    ///
    /// # Errors
    /// Returns `rejection` if the write was rejected for another reason, `NotFound` if there is no such object, or the
    /// precondition's error if it fails.
    pub(super) async fn undone(
        &self,
        who: &Identity,
        key: &Key,
        (refused, expectation): (Status, Expectation<'_>),
    ) -> Result<Derived, Status> {
        let is_guarded = matches!(refused.code(), Code::PermissionDenied | Code::NotFound);
        if !is_guarded || self.objects.may(who, (Verb::Write, key)).is_err() {
            return Err(refused);
        }
        let snapshot = self.consensus.read().await.map_err(|error| status::unreadable(&error))?;
        let revision = snapshot.state.revision();
        let Some(derived) = at(&snapshot, key) else {
            // Writes to names reserved for rendered slices are rejected even if no such slice exists.
            let is_there = snapshot.state.has(key);
            return Err(if is_there { refused } else { status::not_found(key, revision) });
        };
        expectation(&derived.object).map_err(|why| status::rejected(why, revision))?;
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
        let selecting = |spec: &mut fairlead_proto::v1::ServiceSpec| {
            spec.selector = [("app".to_owned(), "web".to_owned())].into();
        };
        let bare = |spec: &mut fairlead_proto::v1::ServiceSpec| spec.selector.clear();
        world.run(put_with(service_with("web", selecting).into(), None));
        world.run(put_with(service_with("db", bare).into(), None));
        world.run(put_with(service_with("vm", bare).into(), None));
        let metadata = ObjectMeta { name: "db".into(), namespace: "default".into(), ..ObjectMeta::default() };
        world.run(put_with(Endpoints { metadata: Some(metadata), ..Endpoints::default() }.into(), None));
        world.run(put_with(slice("vm-1", "vm", &["192.0.2.1"]).into(), None));
        let source = |kind: Kind, name: &str| at(&world.snapshot, &key(kind, name)).map(|derived| derived.source);
        let of_web = Some(r#"it is derived from the selector of service "web""#.to_owned());
        assert_eq!(source(Kind::Endpoints, "web"), of_web);
        assert_eq!(source(Kind::Endpoints, "db"), None);
        assert_eq!(source(Kind::Endpoints, "vm").as_deref(), Some("it is derived from endpointslices"));
        assert_eq!(source(Kind::EndpointSlice, "vm-1"), None);
        assert_eq!(source(Kind::Service, "web"), None);
        let rendered = |name: &str| {
            let record = world.get(Kind::Endpoints, name).unwrap();
            let slices = view::View::Slices.render(&record);
            slices[0]["metadata"]["name"].as_str().unwrap().to_owned()
        };
        assert_eq!(source(Kind::EndpointSlice, &rendered("web")), of_web);
        assert_eq!(
            source(Kind::EndpointSlice, &rendered("db")).as_deref(),
            Some(r#"it is derived from endpoints "db""#)
        );
        let events = events::events(&world.snapshot, world.snapshot.state.revision());
        for event in events.filter(|event| event.metadata().namespace == "default") {
            let derived = at(&world.snapshot, &event.key()).unwrap();
            assert_eq!(derived.object, event);
        }
    }
}
