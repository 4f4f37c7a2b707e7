//! A format-independent description of the API's paths and operations, from which the v2 and v3 documents are built.
//!
//! Invariant: an operation is listed if and only if its verb is in the table of kinds.
//!
//! The parameters follow Kubernetes' API concepts ("resource URIs", "dry run", "field validation"). kubectl detects
//! server features by looking for `dryRun`, `fieldValidation` and the patch content types on a kind's PATCH operation.

use super::definitions::{META, list_definition};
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
    Options,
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
    pub(super) codes: &'static [&'static str],
    /// The definition name of the response body.
    pub(super) answer: String,
}

/// An API path and its operations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Path {
    /// The path, with `{namespace}` and `{name}` placeholders.
    pub(super) template: String,
    /// The kind served at this path.
    pub(super) kind: &'static Kind,
    /// One operation per HTTP method; never empty.
    pub(super) operations: Vec<Operation>,
}

/// The supported patch content types (RFC 6902, RFC 7386 and Kubernetes' own).
pub(super) const PATCHES: &[&str] = &[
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
const GRACE: Parameter =
    ("gracePeriodSeconds", "integer", "Seconds to wait before deleting the object. 0 deletes it immediately.");
const ORPHAN: Parameter =
    ("orphanDependents", "boolean", "Deprecated: use propagationPolicy. If true, dependent objects are not deleted.");
const PROPAGATION: Parameter =
    ("propagationPolicy", "string", "How dependent objects are deleted: Orphan, Background or Foreground.");
const LABELS: Parameter =
    ("labelSelector", "string", "Restricts the request to objects that match this label selector.");
const FIELDS: Parameter =
    ("fieldSelector", "string", "Restricts the request to objects that match this field selector.");
const LIMIT: Parameter =
    ("limit", "integer", "Maximum number of objects per response. Use continue to fetch the rest.");
const CONTINUE: Parameter =
    ("continue", "string", "Continue token from a previous list response, used to fetch the next page.");
const VERSION: Parameter = ("resourceVersion", "string", "Resource version to read at, or to start watching from.");
const VERSION_MATCH: Parameter =
    ("resourceVersionMatch", "string", "How resourceVersion is matched: NotOlderThan or Exact.");
const TIMEOUT: Parameter =
    ("timeoutSeconds", "integer", "Timeout of the list or watch in seconds, regardless of activity.");
const INITIAL: Parameter =
    ("sendInitialEvents", "boolean", "If true, a watch starts with an event for each existing object.");
const BOOKMARKS: Parameter = ("allowWatchBookmarks", "boolean", "If true, a watch may send BOOKMARK events.");
const WATCH: Parameter = ("watch", "boolean", "If true, stream change events instead of returning a list.");

/// Returns all paths, sorted by template.
pub(super) fn all() -> Vec<Path> {
    let mut all: Vec<_> = kinds().iter().flat_map(of).filter(|path| !path.operations.is_empty()).collect();
    all.sort_by(|a, b| a.template.cmp(&b.template));
    all
}

fn of(kind: &'static Kind) -> Vec<Path> {
    let root = if kind.group.is_empty() { "/api".to_owned() } else { format!("/apis/{}", kind.group) };
    let root = format!("{root}/{}", kind.version);
    let plural = kind.plural;
    let objects =
        if kind.namespaced { format!("{root}/namespaces/{{namespace}}/{plural}") } else { format!("{root}/{plural}") };
    let object = format!("{objects}/{{name}}");
    let at = |template: String, asked: Vec<Option<Operation>>| Path {
        template,
        kind,
        operations: asked.into_iter().flatten().collect(),
    };
    let mut paths = Vec::new();
    if kind.namespaced {
        paths.push(at(format!("{root}/{plural}"), vec![list(kind, Scope::AllNamespaces)]));
    }
    paths.push(at(objects, vec![list(kind, Scope::Own), create(kind), delete_all(kind)]));
    let whole = Target { kind, part: "", verbs: kind.verbs };
    paths.push(at(object.clone(), vec![whole.get(), whole.put(), whole.delete(), whole.patch()]));
    for part in kind.subresources {
        let target = Target { kind, part: part.name, verbs: part.verbs };
        paths.push(at(format!("{object}/{}", part.name), vec![target.get(), target.put(), target.patch()]));
    }
    paths
}

enum Scope {
    /// The kind's own collection: one namespace, or the cluster for a cluster-scoped kind.
    Own,
    AllNamespaces,
}

fn list(kind: &Kind, scope: Scope) -> Option<Operation> {
    let over = matches!(scope, Scope::AllNamespaces);
    let id = if over { id_of(("list", ""), kind, "ForAllNamespaces") } else { id("list", kind, "") };
    kind.can("list").then(|| Operation {
        method: "get",
        action: "list",
        id,
        summary: format!("Lists or watches {}.", kind.plural),
        query: vec![BOOKMARKS, CONTINUE, FIELDS, LABELS, LIMIT, VERSION, VERSION_MATCH, INITIAL, TIMEOUT, WATCH],
        body: Body::None,
        codes: &["200"],
        answer: list_definition(kind),
    })
}

fn create(kind: &Kind) -> Option<Operation> {
    kind.can("create").then(|| Operation {
        method: "post",
        action: "post",
        id: id("create", kind, ""),
        summary: format!("Creates one {}.", kind.singular),
        query: vec![DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION],
        body: Body::Object(kind.definition.to_owned()),
        codes: &["200", "201", "202"],
        answer: kind.definition.to_owned(),
    })
}

fn delete_all(kind: &Kind) -> Option<Operation> {
    kind.can("deletecollection").then(|| Operation {
        method: "delete",
        action: "deletecollection",
        id: id_of(("delete", if kind.namespaced { "CollectionNamespaced" } else { "Collection" }), kind, ""),
        summary: format!("Deletes the {} that match the selectors.", kind.plural),
        query: vec![
            CONTINUE,
            DRY_RUN,
            FIELDS,
            GRACE,
            LABELS,
            LIMIT,
            ORPHAN,
            PROPAGATION,
            VERSION,
            VERSION_MATCH,
            INITIAL,
            TIMEOUT,
        ],
        body: Body::Options,
        codes: &["200"],
        answer: format!("{META}Status"),
    })
}

/// The target of an operation: a single object or one of its subresources.
struct Target {
    kind: &'static Kind,
    part: &'static str,
    verbs: &'static [&'static str],
}

impl Target {
    fn can(&self, verb: &str) -> bool {
        self.verbs.contains(&verb)
    }

    /// Describes the target, as in "one service" or "the status of one service".
    fn named(&self) -> String {
        let one = format!("one {}", self.kind.singular);
        if self.part.is_empty() { one } else { format!("the {} of {one}", self.part) }
    }

    fn get(&self) -> Option<Operation> {
        self.can("get").then(|| Operation {
            method: "get",
            action: "get",
            id: id("read", self.kind, self.part),
            summary: format!("Reads {}.", self.named()),
            query: Vec::new(),
            body: Body::None,
            codes: &["200"],
            answer: self.kind.definition.to_owned(),
        })
    }

    fn put(&self) -> Option<Operation> {
        self.can("update").then(|| Operation {
            method: "put",
            action: "put",
            id: id("replace", self.kind, self.part),
            summary: format!("Replaces {}.", self.named()),
            query: vec![DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION],
            body: Body::Object(self.kind.definition.to_owned()),
            codes: &["200", "201"],
            answer: self.kind.definition.to_owned(),
        })
    }

    fn patch(&self) -> Option<Operation> {
        self.can("patch").then(|| Operation {
            method: "patch",
            action: "patch",
            id: id("patch", self.kind, self.part),
            summary: format!("Patches {}, or applies a configuration to it.", self.named()),
            query: vec![DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION, FORCE],
            body: Body::Patch,
            codes: &["200", "201"],
            answer: self.kind.definition.to_owned(),
        })
    }

    fn delete(&self) -> Option<Operation> {
        self.can("delete").then(|| Operation {
            method: "delete",
            action: "delete",
            id: id("delete", self.kind, self.part),
            summary: format!("Deletes {}.", self.named()),
            query: vec![DRY_RUN, GRACE, ORPHAN, PROPAGATION],
            body: Body::Options,
            codes: &["200", "202"],
            answer: format!("{META}Status"),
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
fn id(verb: &str, kind: &Kind, part: &str) -> String {
    id_of((verb, if kind.namespaced { "Namespaced" } else { "" }), kind, part)
}

/// Builds an operation ID with an explicit scope and suffix, such as `listCoreV1ServiceForAllNamespaces` or
/// `deleteCoreV1CollectionNamespacedService`.
fn id_of((verb, scope): (&str, &str), kind: &Kind, part: &str) -> String {
    let group = capital(short_group(kind));
    format!("{verb}{group}{}{scope}{}{}", capital(kind.version), kind.kind, capital(part))
}

fn capital(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(letters).collect()
}
