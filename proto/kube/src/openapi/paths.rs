//! A format-independent description of the API's paths and operations, from which the v2 and v3 documents are built.
//!
//! Invariant: an operation is listed if and only if its verb is in the table of kinds.
//!
//! The parameters follow Kubernetes' API concepts ("resource URIs", "dry run", "field validation"). kubectl detects
//! server features by looking for `dryRun`, `fieldValidation` and the patch content types on a kind's PATCH operation.

use super::definitions::{META_V1_PREFIX, list_definition_name};
use crate::kinds::{Kind, kinds};

/// A query parameter: name, type (`string`, `integer` or `boolean`) and description.
pub(super) type Parameter = (&'static str, &'static str, &'static str);

/// The type of a request body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Body {
    /// No body.
    None,
    /// An object with the named definition.
    Object(String),
    /// An optional `DeleteOptions`.
    DeleteOptions,
    /// A patch.
    Patch,
}

/// An operation on a [`Path`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Operation {
    /// The HTTP method, in lower case as in OpenAPI.
    pub(super) method: &'static str,
    /// `x-kubernetes-action`.
    pub(super) action: &'static str,
    /// The unique `operationId`.
    pub(super) id: String,
    /// The description shown to users.
    pub(super) summary: String,
    /// The query parameters.
    pub(super) query: Vec<Parameter>,
    /// The request body.
    pub(super) body: Body,
    /// The HTTP status codes of successful responses.
    pub(super) success_codes: &'static [&'static str],
    /// The definition name of the response body.
    pub(super) response_definition: String,
}

/// An API path and its operations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Path {
    /// The path, with `{namespace}` and `{name}` placeholders.
    pub(super) template: String,
    /// The kind served at this path.
    pub(super) kind: &'static Kind,
    /// The kind of the objects that the operations read and write. It differs from `kind` for `scale`.
    pub(super) content: &'static Kind,
    /// One operation per HTTP method; never empty.
    pub(super) operations: Vec<Operation>,
}

/// The supported patch content types (RFC 6902, RFC 7386 and Kubernetes' own).
pub(super) const PATCH_CONTENT_TYPES: &[&str] = &[
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];

const DRY_RUN: Parameter = ("dryRun", "string", "Set to All to validate the request without saving any changes.");
const FIELD_MANAGER: Parameter =
    ("fieldManager", "string", "Name of the manager that owns the fields set by this request.");
const FIELD_VALIDATION: Parameter =
    ("fieldValidation", "string", "How to handle unknown and duplicate fields: Ignore, Warn or Strict.");
const FORCE: Parameter =
    ("force", "boolean", "Take ownership of fields that other managers own. Only valid for apply patches.");
const GRACE_PERIOD_SECONDS: Parameter =
    ("gracePeriodSeconds", "integer", "Seconds to wait before deleting the object. 0 deletes it immediately.");
const ORPHAN_DEPENDENTS: Parameter =
    ("orphanDependents", "boolean", "Deprecated: use propagationPolicy. If true, dependent objects are not deleted.");
const PROPAGATION_POLICY: Parameter =
    ("propagationPolicy", "string", "How dependent objects are deleted: Orphan, Background or Foreground.");
const LABEL_SELECTOR: Parameter =
    ("labelSelector", "string", "Restricts the request to objects that match this label selector.");
const FIELD_SELECTOR: Parameter =
    ("fieldSelector", "string", "Restricts the request to objects that match this field selector.");
const LIMIT: Parameter =
    ("limit", "integer", "Maximum number of objects per response. Use continue to fetch the rest.");
const CONTINUE: Parameter =
    ("continue", "string", "Continue token from a previous list response, used to fetch the next page.");
const RESOURCE_VERSION: Parameter =
    ("resourceVersion", "string", "Resource version to read at, or to start watching from.");
const RESOURCE_VERSION_MATCH: Parameter =
    ("resourceVersionMatch", "string", "How resourceVersion is matched: NotOlderThan or Exact.");
const TIMEOUT: Parameter =
    ("timeoutSeconds", "integer", "Timeout of the list or watch in seconds, regardless of activity.");
const SEND_INITIAL_EVENTS: Parameter =
    ("sendInitialEvents", "boolean", "If true, a watch starts with an event for each existing object.");
const ALLOW_WATCH_BOOKMARKS: Parameter =
    ("allowWatchBookmarks", "boolean", "If true, a watch may send BOOKMARK events.");
const WATCH: Parameter = ("watch", "boolean", "If true, stream change events instead of returning a list.");

/// Returns all paths, sorted by template.
pub(super) fn all() -> Vec<Path> {
    let mut paths: Vec<_> =
        kinds().iter().flat_map(paths_for_kind).filter(|path| !path.operations.is_empty()).collect();
    paths.sort_by(|a, b| a.template.cmp(&b.template));
    paths
}

fn paths_for_kind(kind: &'static Kind) -> Vec<Path> {
    let root = if kind.group.is_empty() { "/api".to_owned() } else { format!("/apis/{}", kind.group) };
    let root = format!("{root}/{}", kind.version);
    let plural = kind.plural;
    let collection =
        if kind.namespaced { format!("{root}/namespaces/{{namespace}}/{plural}") } else { format!("{root}/{plural}") };
    let object = format!("{collection}/{{name}}");
    let new_path = |template: String, operations: Vec<Option<Operation>>| Path {
        template,
        kind,
        content: kind,
        operations: operations.into_iter().flatten().collect(),
    };
    let mut paths = Vec::new();
    if kind.namespaced {
        paths.push(new_path(format!("{root}/{plural}"), vec![list(kind, Scope::AllNamespaces)]));
    }
    paths.push(new_path(collection, vec![list(kind, Scope::Collection), create(kind), delete_collection(kind)]));
    let main_resource = Target { kind, subresource: "", verbs: kind.verbs };
    paths.push(new_path(
        object.clone(),
        vec![main_resource.get(), main_resource.put(), main_resource.delete(), main_resource.patch()],
    ));
    for subresource in kind.subresources {
        let target = Target { kind, subresource: subresource.name, verbs: subresource.verbs };
        let path = new_path(format!("{object}/{}", subresource.name), vec![target.get(), target.put(), target.patch()]);
        paths.push(Path { content: kind.at_subresource(subresource.name), ..path });
    }
    paths
}

enum Scope {
    /// The kind's own collection: one namespace, or the cluster for a cluster-scoped kind.
    Collection,
    AllNamespaces,
}

fn list(kind: &Kind, scope: Scope) -> Option<Operation> {
    let all_namespaces = matches!(scope, Scope::AllNamespaces);
    let id = if all_namespaces {
        scoped_operation_id("list", "", kind, "ForAllNamespaces")
    } else {
        operation_id("list", kind, "")
    };
    kind.can("list").then(|| Operation {
        method: "get",
        action: "list",
        id,
        summary: format!("Lists or watches {}.", kind.plural),
        query: vec![
            ALLOW_WATCH_BOOKMARKS,
            CONTINUE,
            FIELD_SELECTOR,
            LABEL_SELECTOR,
            LIMIT,
            RESOURCE_VERSION,
            RESOURCE_VERSION_MATCH,
            SEND_INITIAL_EVENTS,
            TIMEOUT,
            WATCH,
        ],
        body: Body::None,
        success_codes: &["200"],
        response_definition: list_definition_name(kind),
    })
}

fn create(kind: &Kind) -> Option<Operation> {
    kind.can("create").then(|| Operation {
        method: "post",
        action: "post",
        id: operation_id("create", kind, ""),
        summary: format!("Creates one {}.", kind.singular),
        query: vec![DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION],
        body: Body::Object(kind.definition.to_owned()),
        success_codes: &["200", "201", "202"],
        response_definition: kind.definition.to_owned(),
    })
}

fn delete_collection(kind: &Kind) -> Option<Operation> {
    kind.can("deletecollection").then(|| Operation {
        method: "delete",
        action: "deletecollection",
        id: scoped_operation_id(
            "delete",
            if kind.namespaced { "CollectionNamespaced" } else { "Collection" },
            kind,
            "",
        ),
        summary: format!("Deletes the {} that match the selectors.", kind.plural),
        query: vec![
            CONTINUE,
            DRY_RUN,
            FIELD_SELECTOR,
            GRACE_PERIOD_SECONDS,
            LABEL_SELECTOR,
            LIMIT,
            ORPHAN_DEPENDENTS,
            PROPAGATION_POLICY,
            RESOURCE_VERSION,
            RESOURCE_VERSION_MATCH,
            SEND_INITIAL_EVENTS,
            TIMEOUT,
        ],
        body: Body::DeleteOptions,
        success_codes: &["200"],
        response_definition: format!("{META_V1_PREFIX}Status"),
    })
}

/// The target of an operation: a single object or one of its subresources.
struct Target {
    kind: &'static Kind,
    subresource: &'static str,
    verbs: &'static [&'static str],
}

impl Target {
    fn supports(&self, verb: &str) -> bool {
        self.verbs.contains(&verb)
    }

    fn definition(&self) -> String {
        self.kind.at_subresource(self.subresource).definition.to_owned()
    }

    /// Describes the target, as in "one service" or "the status of one service".
    fn describe(&self) -> String {
        let object = format!("one {}", self.kind.singular);
        if self.subresource.is_empty() { object } else { format!("the {} of {object}", self.subresource) }
    }

    fn get(&self) -> Option<Operation> {
        self.supports("get").then(|| Operation {
            method: "get",
            action: "get",
            id: operation_id("read", self.kind, self.subresource),
            summary: format!("Reads {}.", self.describe()),
            query: Vec::new(),
            body: Body::None,
            success_codes: &["200"],
            response_definition: self.definition(),
        })
    }

    fn put(&self) -> Option<Operation> {
        self.supports("update").then(|| Operation {
            method: "put",
            action: "put",
            id: operation_id("replace", self.kind, self.subresource),
            summary: format!("Replaces {}.", self.describe()),
            query: vec![DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION],
            body: Body::Object(self.definition()),
            success_codes: &["200", "201"],
            response_definition: self.definition(),
        })
    }

    fn patch(&self) -> Option<Operation> {
        self.supports("patch").then(|| Operation {
            method: "patch",
            action: "patch",
            id: operation_id("patch", self.kind, self.subresource),
            summary: format!("Patches {}, or applies a configuration to it.", self.describe()),
            query: vec![DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION, FORCE],
            body: Body::Patch,
            success_codes: &["200", "201"],
            response_definition: self.definition(),
        })
    }

    fn delete(&self) -> Option<Operation> {
        self.supports("delete").then(|| Operation {
            method: "delete",
            action: "delete",
            id: operation_id("delete", self.kind, self.subresource),
            summary: format!("Deletes {}.", self.describe()),
            query: vec![DRY_RUN, GRACE_PERIOD_SECONDS, ORPHAN_DEPENDENTS, PROPAGATION_POLICY],
            body: Body::DeleteOptions,
            success_codes: &["200", "202"],
            response_definition: format!("{META_V1_PREFIX}Status"),
        })
    }
}

/// Returns the tag by which generated clients group a kind's operations, such as `core_v1` or `discovery_v1`.
pub(super) fn tag(kind: &Kind) -> String {
    format!("{}_{}", short_group(kind), kind.version)
}

fn short_group(kind: &Kind) -> &'static str {
    if kind.group.is_empty() { "core" } else { kind.group.split('.').next().unwrap_or_default() }
}

/// Builds an operation ID such as `listCoreV1NamespacedService` or `patchCoreV1NamespacedServiceStatus`.
fn operation_id(verb: &str, kind: &Kind, subresource: &str) -> String {
    scoped_operation_id(verb, if kind.namespaced { "Namespaced" } else { "" }, kind, subresource)
}

/// Builds an operation ID with an explicit scope and suffix, such as `listCoreV1ServiceForAllNamespaces` or
/// `deleteCoreV1CollectionNamespacedService`.
fn scoped_operation_id(verb: &str, scope: &str, kind: &Kind, suffix: &str) -> String {
    let group = capitalize(short_group(kind));
    format!("{verb}{group}{}{scope}{}{}", capitalize(kind.version), kind.kind, capitalize(suffix))
}

fn capitalize(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(letters).collect()
}
