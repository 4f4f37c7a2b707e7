//! The CLI's resource types: the stored kinds of [`fairlead_proto::model::kinds`], found by any name that kubectl accepts.
//!
//! Most EndpointSlices are rendered from Endpoints; users can also create their own. Events are rendered from the
//! history and are read-only.

use crate::client::failure::Failure;
use fairlead_proto::model::kinds::KindInfo;
use fairlead_proto::v1::Kind;
use std::ops::Deref;
use std::sync::LazyLock;

/// A resource type. Dereferences to its [`KindInfo`].
#[derive(Debug, PartialEq, Eq)]
pub struct Resource {
    /// The stored kind.
    pub kind: Kind,
}

#[cfg(test)]
/// The Namespace resource type.
pub static NAMESPACES: Resource = Resource { kind: Kind::Namespace };
/// The Node resource type.
pub static NODES: Resource = Resource { kind: Kind::Node };
/// The Pod resource type.
pub static PODS: Resource = Resource { kind: Kind::Pod };
/// The Service resource type.
pub static SERVICES: Resource = Resource { kind: Kind::Service };
/// The Endpoints resource type.
pub static ENDPOINTS: Resource = Resource { kind: Kind::Endpoints };
/// The EndpointSlice resource type.
pub static SLICES: Resource = Resource { kind: Kind::EndpointSlice };
/// The Event resource type.
pub static EVENTS: Resource = Resource { kind: Kind::Event };

/// Every resource type, in the order of `api-resources`.
pub static ALL: LazyLock<[Resource; Kind::ALL.len()]> = LazyLock::new(|| {
    let mut resources = Kind::ALL.map(|kind| Resource { kind });
    resources.sort_by_key(|resource| (resource.group, resource.plural));
    resources
});

/// Returns true for `host` and `hosts`, which stand for nodes wherever a kind is expected.
pub fn is_host_word(word: &str) -> bool {
    word.eq_ignore_ascii_case("host") || word.eq_ignore_ascii_case("hosts")
}

impl Deref for Resource {
    type Target = KindInfo;

    fn deref(&self) -> &KindInfo {
        self.kind.info()
    }
}

impl Resource {
    /// Finds a resource type by its plural, singular, short or kind name, in any case, with or without its group.
    ///
    /// # Errors
    /// Returns kubectl's message for an unknown name.
    pub fn parse(name: &str) -> Result<&'static Self, Failure> {
        if is_host_word(name) {
            return Ok(&NODES);
        }
        let lower = name.to_lowercase();
        let found = ALL.iter().find(|resource| {
            let bare = match resource.group {
                "" => &lower,
                group => lower.strip_suffix(group).and_then(|head| head.strip_suffix('.')).unwrap_or(&lower),
            };
            let version = resource.api_version.rsplit('/').next().unwrap_or_default();
            let bare = bare.strip_suffix(version).and_then(|head| head.strip_suffix('.')).unwrap_or(bare);
            let names = [resource.plural, resource.singular, resource.short_name()];
            !bare.is_empty() && (names.contains(&bare) || resource.short_names.contains(&bare))
        });
        found.ok_or_else(|| Failure::local(format!("the server doesn't have a resource type {name:?}")))
    }

    /// Returns the resource type of a stored kind.
    pub fn from_kind(kind: Kind) -> &'static Self {
        ALL.iter().find(|resource| resource.kind == kind).unwrap_or(&EVENTS)
    }

    /// Returns the abbreviation. Kubernetes has none for EndpointSlices; the CLI accepts `eps`.
    pub fn short_name(&self) -> &'static str {
        if self.kind == Kind::EndpointSlice { "eps" } else { self.short_names.first().copied().unwrap_or_default() }
    }

    /// Returns the `apiVersion`, such as `v1` or `discovery.k8s.io/v1`.
    pub fn api_version(&self) -> String {
        self.kind.api_version().to_owned()
    }

    /// Returns the part of `TYPE/NAME` before the slash, such as `service` or `endpointslice.discovery.k8s.io`.
    pub fn prefix(&self) -> String {
        self.kind.qualified(self.singular)
    }

    /// Returns true if objects of this type belong to a namespace.
    pub fn is_namespaced(&self) -> bool {
        self.kind.is_namespaced()
    }

    /// Returns true if the CLI can write objects of this type.
    pub fn is_stored(&self) -> bool {
        self.kind != Kind::Event
    }

    /// Returns the resource type from which further objects of this type are rendered.
    pub fn rendered_from(&self) -> Option<&'static Self> {
        (self.kind == Kind::EndpointSlice).then_some(&ENDPOINTS)
    }

    /// Returns the supported verbs, separated by commas.
    pub fn verbs(&self) -> &'static str {
        if self.is_stored() { "create,delete,get,list,update,watch" } else { "list,watch" }
    }

    /// Checks that objects of this type can be written.
    ///
    /// # Errors
    /// Fails for events, which are read-only.
    pub fn must_be_stored(&'static self) -> Result<&'static Self, Failure> {
        if self.is_stored() {
            return Ok(self);
        }
        Err(Failure::local("events are read-only; list them with `fairlead events`"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_name_that_kubectl_accepts() {
        for (name, expect) in [
            ("svc", "services"),
            ("Service", "services"),
            ("services.v1", "services"),
            ("po", "pods"),
            ("eps", "endpointslices"),
            ("endpointslices.discovery.k8s.io", "endpointslices"),
            ("endpointslices.v1.discovery.k8s.io", "endpointslices"),
            ("pools", "addresspools"),
            ("addresspool.fairlead.io", "addresspools"),
            ("Deploy", "deployments"),
            ("statefulsets.v1.apps", "statefulsets"),
            ("hpa.v2.autoscaling", "horizontalpodautoscalers"),
            ("ep", "endpoints"),
            ("ev", "events"),
            ("no", "nodes"),
            ("host", "nodes"),
            ("Hosts", "nodes"),
            ("ns", "namespaces"),
        ] {
            assert_eq!(Resource::parse(name).unwrap().plural, expect, "{name}");
        }
        assert_eq!(
            Resource::parse("Job").unwrap_err().text(),
            "error: the server doesn't have a resource type \"Job\""
        );
        for kind in Kind::ALL {
            assert_eq!(Resource::from_kind(kind).kind, kind);
            assert_eq!(Resource::from_kind(kind).must_be_stored().is_ok(), kind != Kind::Event, "{kind:?}");
        }
        assert_eq!(SLICES.prefix(), "endpointslice.discovery.k8s.io");
    }
}
