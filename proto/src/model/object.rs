//! Accessors that work on an [`Object`] of any kind, generated from the table in [`kinds`](crate::model::kinds).

use crate::model::Key;
use crate::model::kinds::stored_kinds;
use crate::v1::{self, Kind, Object, ObjectMeta, input, object};
use std::fmt;
use std::sync::Arc;

/// A shared, immutable object.
pub type ObjectRef = Arc<Object>;

static NO_METADATA: ObjectMeta = ObjectMeta {
    name: String::new(),
    generate_name: String::new(),
    namespace: String::new(),
    uid: String::new(),
    revision: 0,
    generation: 0,
    creation_timestamp: String::new(),
    deletion_timestamp: String::new(),
    deletion_grace_period_seconds: None,
    labels: std::collections::BTreeMap::new(),
    annotations: std::collections::BTreeMap::new(),
    finalizers: Vec::new(),
    owner_references: Vec::new(),
    last_applied: String::new(),
    managed_fields: String::new(),
};

/// The message of each kind, under the kind's name.
mod message {
    // This takes precedence over `v1::RoleBinding`, which belongs to Fairlead's own access control.
    pub use crate::v1::RbacRoleBinding as RoleBinding;
    pub use crate::v1::*;
}

macro_rules! impl_object_accessors {
    ($($kind:ident, $($schema:ident)::+ { $($fields:tt)* })*) => {
        impl Object {
            /// Returns the object's kind, or [`Kind::Unspecified`] for an empty message.
            #[must_use]
            pub fn object_kind(&self) -> Kind {
                match &self.kind {
                    None => Kind::Unspecified,
                    $(Some(object::Kind::$kind(_)) => Kind::$kind,)*
                }
            }

            /// Returns the object's metadata, or empty metadata if it has none.
            #[must_use]
            pub fn metadata(&self) -> &ObjectMeta {
                match &self.kind {
                    None => None,
                    $(Some(object::Kind::$kind(inner)) => inner.metadata.as_ref(),)*
                }
                .unwrap_or(&NO_METADATA)
            }

            /// Returns the object's metadata, creating it if necessary. Returns `None` for an empty message.
            pub fn metadata_mut(&mut self) -> Option<&mut ObjectMeta> {
                let metadata = match self.kind.as_mut()? {
                    $(object::Kind::$kind(inner) => &mut inner.metadata,)*
                };
                Some(metadata.get_or_insert_default())
            }

            /// Returns the fields that Fairlead stores but does not interpret, as a JSON overlay. Empty if there are none.
            #[must_use]
            pub fn extra_json(&self) -> &str {
                match &self.kind {
                    None => "",
                    $(Some(object::Kind::$kind(inner)) => &inner.extra_json,)*
                }
            }

            /// Sets the overlay that [`Self::extra_json`] returns. Does nothing for an empty message.
            pub fn set_extra_json(&mut self, overlay: String) {
                match &mut self.kind {
                    None => {}
                    $(Some(object::Kind::$kind(inner)) => inner.extra_json = overlay,)*
                }
            }
        }

        $(
            impl From<message::$kind> for Object {
                fn from(inner: message::$kind) -> Self {
                    Self { kind: Some(object::Kind::$kind(inner)) }
                }
            }
        )*
    };
}
stored_kinds!(impl_object_accessors);

macro_rules! impl_downcasts {
    ($($accessor:ident: $kind:ident,)*) => {
        impl Object {
            $(
                #[doc = concat!("Returns the ", stringify!($kind), ", or `None` for an object of another kind.")]
                #[must_use]
                pub fn $accessor(&self) -> Option<&message::$kind> {
                    if let Some(object::Kind::$kind(inner)) = &self.kind { Some(inner) } else { None }
                }
            )*
        }
    };
}
impl_downcasts! {
    as_namespace: Namespace,
    as_node: Node,
    as_pod: Pod,
    as_service: Service,
    as_endpoints: Endpoints,
    as_event: Event,
    as_slice: EndpointSlice,
    as_address_pool: AddressPool,
    as_deployment: Deployment,
    as_stateful_set: StatefulSet,
    as_daemon_set: DaemonSet,
    as_config_map: ConfigMap,
    as_secret: Secret,
    as_lease: Lease,
    as_ingress: Ingress,
    as_ingress_class: IngressClass,
}

impl Object {
    /// Returns the key that identifies the object.
    #[must_use]
    pub fn key(&self) -> Key {
        let metadata = self.metadata();
        Key::new(self.object_kind(), metadata.namespace.clone(), metadata.name.clone())
    }
}

/// Prints only the identity. The annotations and `last_applied` can repeat the values.
impl fmt::Debug for v1::Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let metadata = self.metadata.as_ref().unwrap_or(&NO_METADATA);
        f.debug_struct("Secret")
            .field("namespace", &metadata.namespace)
            .field("name", &metadata.name)
            .field("revision", &metadata.revision)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for v1::Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Input").field("form", &self.form).finish()
    }
}

/// Omits the text of a manifest, which may be a Secret.
impl fmt::Debug for input::Form {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Object(object) => f.debug_tuple("Object").field(object).finish(),
            Self::ManifestJson(text) => write!(f, "ManifestJson({} bytes)", text.len()),
        }
    }
}
