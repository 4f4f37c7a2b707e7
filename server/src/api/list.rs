//! List selection and pagination over a [`Snapshot`]. Performs no IO.
//!
//! All pages of a list show the same revision: a later page uses the history to undo the changes made since the first
//! page. If the history no longer reaches back that far, the list fails with `Expired` rather than mixing revisions.

use crate::api::watch::events;
use crate::machine::{Held, Snapshot, State};
use fairlead_proto::model::selector::{FieldSelector, LabelSelector};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Kind, ListRequest, ListResponse};
use std::collections::BTreeMap;

/// Maximum length of a label or field selector, in bytes.
const MAX_SELECTOR: usize = 16 * 1024;

/// The objects that a list or watch selects.
#[derive(Clone)]
pub struct Selection {
    /// The kind of object.
    pub kind: Kind,
    /// The namespace, or empty for all namespaces.
    pub namespace: String,
    /// The object name, or empty for all names.
    pub name: String,
    /// The label selector.
    pub labels: LabelSelector,
    /// The field selector.
    pub fields: FieldSelector,
    /// Whether to exclude Endpoints objects that exist only because of EndpointSlices.
    pub beyond_slices: bool,
    /// Selects only objects written after this revision, which hides earlier namespaces of the same name.
    pub since: u64,
}

/// Why a list request failed.
#[derive(Debug, PartialEq, Eq)]
pub enum Unlisted {
    /// The request is malformed.
    BadRequest(String),
    /// The requested revision is no longer in the history.
    Compacted {
        /// The requested revision.
        asked: u64,
        /// The oldest revision that can still be listed.
        oldest: u64,
    },
    /// The requested revision is newer than the snapshot.
    Future {
        /// The revision from the continue token or the request.
        asked: u64,
        /// The snapshot's revision.
        current: u64,
    },
}

impl Selection {
    /// Creates a selection from a label selector and a field selector.
    ///
    /// # Errors
    /// Fails if `kind` is unspecified or a selector is invalid. Selector errors use the Kubernetes wording.
    pub fn parse(kind: Kind, namespace: &str, selectors: (&str, &str)) -> Result<Self, Unlisted> {
        if kind == Kind::Unspecified {
            return Err(Unlisted::BadRequest("a kind is required".into()));
        }
        bounded(selectors)?;
        let labels = LabelSelector::parse(selectors.0)
            .map_err(|problem| Unlisted::BadRequest(format!("unable to parse requirement: {problem}")))?;
        let fields = FieldSelector::parse(kind, selectors.1).map_err(Unlisted::BadRequest)?;
        let namespace = if kind.is_namespaced() { namespace.to_owned() } else { String::new() };
        Ok(Self { kind, namespace, name: String::new(), labels, fields, beyond_slices: false, since: 0 })
    }

    /// Returns whether `object` is selected.
    #[must_use]
    pub fn matches(&self, object: &ObjectRef) -> bool {
        let metadata = object.metadata();
        object.object_kind() == self.kind
            && (self.namespace.is_empty() || metadata.namespace == self.namespace)
            && (self.name.is_empty() || metadata.name == self.name)
            && self.labels.matches(&metadata.labels)
            && self.fields.matches(object)
            && metadata.revision > self.since
            && !(self.beyond_slices && object.as_endpoints().is_some_and(|record| record.from_slices))
    }

    /// Returns the objects after key `after` that might match, in key order. Objects that cannot match are skipped
    /// without being decoded.
    pub fn candidates<'a>(
        &'a self,
        state: &'a State,
        after: Option<&Key>,
    ) -> impl Iterator<Item = (&'a Key, Held<'a>)> + use<'a> {
        let texts: Vec<&str> = self.labels.texts().chain(self.fields.texts()).collect();
        let are = state.held_after(self.kind, &self.namespace, after);
        let named = are.filter(|(key, _)| self.name.is_empty() || key.name == self.name);
        named.filter(move |(_, held)| held.may_have(&texts))
    }

    /// Returns whether this selects every object of its kind and namespace.
    fn is_whole(&self) -> bool {
        let unselective = self.labels == LabelSelector::default() && self.fields == FieldSelector::default();
        unselective && self.name.is_empty() && !self.beyond_slices
    }
}

/// Checks the lengths of a label selector and a field selector.
///
/// # Errors
/// Fails if either is too long.
pub fn bounded((labels, fields): (&str, &str)) -> Result<(), Unlisted> {
    if labels.len() > MAX_SELECTOR || fields.len() > MAX_SELECTOR {
        return Err(Unlisted::BadRequest(format!("a selector must be at most {MAX_SELECTOR} bytes")));
    }
    Ok(())
}

/// Which page of a list to return, and at which revision.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// Maximum number of objects, or 0 for no limit.
    pub limit: u32,
    /// The continue token from the previous page, or empty for the first page.
    pub token: String,
    /// The revision to list at, or `None` for the latest. A revision in the continue token takes precedence.
    pub at: Option<u64>,
}

/// One page of a list.
#[derive(Debug)]
pub struct Listed {
    /// The objects, ordered by namespace and name.
    pub items: Vec<ObjectRef>,
    /// The revision that the page shows.
    pub revision: u64,
    /// The continue token for the next page, or empty on the last page.
    pub token: String,
    /// The number of objects on later pages.
    pub remaining: u64,
}

/// Returns one page as a gRPC response.
///
/// # Errors
/// See [`ListError`].
pub fn list(snapshot: &Snapshot, request: &ListRequest, since: u64) -> Result<ListResponse, Unlisted> {
    let selectors = (request.label_selector.as_str(), request.field_selector.as_str());
    let selection = Selection { since, ..Selection::parse(request.kind(), &request.namespace, selectors)? };
    let listed =
        page(snapshot, &[selection], &Page { limit: request.limit, token: request.continue_token.clone(), at: None })?;
    let items = listed.items.iter().map(|object| (**object).clone()).collect();
    Ok(ListResponse { items, revision: listed.revision, continue_token: listed.token, remaining: listed.remaining })
}

/// Returns one page of the merged results of `selections`, which can be of different kinds.
///
/// # Errors
/// See [`ListError`].
pub fn page(snapshot: &Snapshot, selections: &[Selection], page: &Page) -> Result<Listed, Unlisted> {
    let token = if page.token.is_empty() { None } else { Some(Token::parse(&page.token)?) };
    if token.as_ref().is_some_and(|token| !selections.iter().any(|selection| token.is_of(selection))) {
        return Err(Token::invalid());
    }
    let newest = snapshot.state.revision();
    // A token with revision 0 continues from the current state.
    let revision = token.as_ref().map(|token| token.revision).filter(|revision| *revision > 0).or(page.at);
    let revision = revision.unwrap_or(newest);
    if revision > newest {
        return Err(Unlisted::Future { asked: revision, current: newest });
    }
    let since = selections.iter().map(|selection| selection.since).max().unwrap_or_default();
    if revision < since {
        return Err(Unlisted::Compacted { asked: revision, oldest: since });
    }
    let undone = undo(snapshot, revision)?;
    let mut taken = Taken { items: Vec::new(), remaining: 0, limit: page.limit as usize };
    let events = selections.iter().any(|selection| selection.kind == Kind::Event);
    if let ([selection], false) = (selections, events) {
        // Common case: a single kind needs no merging, so the candidates need not be collected.
        one_kind(snapshot, (selection, token.as_ref().map(|token| &token.after)), (undone, &mut taken));
    } else {
        let mut others: BTreeMap<Place, ObjectRef> =
            undone.iter().filter_map(|(key, old)| Some((place(key), old.clone()?))).collect();
        if events {
            others.extend(events::events(snapshot, revision).map(|event| (place(&event.key()), event)));
        }
        let are = selections.iter().flat_map(|selection| selection.candidates(&snapshot.state, None));
        let are = are.filter(|(key, _)| !undone.contains_key(key)).map(|(key, held)| (place(key), held));
        let mut candidates: BTreeMap<Place, Held<'_>> = are.collect();
        candidates.extend(others.iter().map(|(place, object)| (place.clone(), Held::Whole(object))));
        let after = token.as_ref().map(|token| place(&token.after));
        for (_, held) in candidates.iter().filter(|(place, _)| after.as_ref().is_none_or(|after| *place > after)) {
            let object = held.object();
            if selections.iter().any(|selection| selection.matches(&object)) {
                taken.take(|| object);
            }
        }
    }
    let Taken { items, remaining, .. } = taken;
    let token = match items.last() {
        Some(last) if remaining > 0 => Token { revision, after: last.key() }.render(),
        _ => String::new(),
    };
    Ok(Listed { items, revision, token, remaining })
}

/// An object's sort key in a list: namespace, name, kind.
type Place = (String, String, Kind);

fn place(key: &Key) -> Place {
    (key.namespace.clone(), key.name.clone(), key.kind)
}

/// Returns the revision in a continue token, or 0 if the token is empty or accepts any revision. Another server may
/// have issued the token at a revision that this one has not reached.
///
/// # Errors
/// Fails if the token is malformed.
pub fn begun_at(token: &str) -> Result<u64, Unlisted> {
    if token.is_empty() { Ok(0) } else { Token::parse(token).map(|token| token.revision) }
}

/// Returns a token that continues from the same position but at the current revision, so the list as a whole is not
/// consistent. Returns `None` if `token` is malformed.
#[must_use]
pub fn inconsistent(token: &str) -> Option<String> {
    Token::parse(token).ok().map(|token| Token { revision: 0, ..token }.render())
}

/// Collects the objects of one page.
struct Taken {
    items: Vec<ObjectRef>,
    remaining: u64,
    /// Maximum number of objects, or 0 for no limit.
    limit: usize,
}

impl Taken {
    /// Adds the next selected object, or only counts it if the page is full.
    fn take(&mut self, object: impl FnOnce() -> ObjectRef) {
        if self.limit == 0 || self.items.len() < self.limit {
            self.items.push(object());
        } else {
            self.remaining += 1;
        }
    }
}

/// Fills a page from a single selection, starting after key `after`. Objects in `overrides` replace their current
/// versions. Only objects that might match are decoded.
fn one_kind(
    snapshot: &Snapshot,
    (selection, after): (&Selection, Option<&Key>),
    (undone, taken): (BTreeMap<Key, Option<ObjectRef>>, &mut Taken),
) {
    let is_past = |key: &Key| key.kind == selection.kind && after.is_none_or(|after| key > after);
    let were = undone.iter().filter(|(key, _)| is_past(key)).filter_map(|(key, old)| Some((key, old.as_ref()?)));
    let mut were = were.filter(|(_, old)| selection.matches(old)).peekable();
    for (key, held) in selection.candidates(&snapshot.state, after).filter(|(key, _)| !undone.contains_key(key)) {
        while let Some((_, old)) = were.next_if(|(old_key, _)| *old_key < key) {
            taken.take(|| old.clone());
        }
        if selection.is_whole() {
            taken.take(|| held.object());
        } else {
            let object = held.object();
            if selection.matches(&object) {
                taken.take(|| object);
            }
        }
    }
    were.for_each(|(_, old)| taken.take(|| old.clone()));
}

/// Returns the value at `revision` of every object that has changed since. `None` means that it did not exist.
fn undo(snapshot: &Snapshot, revision: u64) -> Result<BTreeMap<Key, Option<ObjectRef>>, Unlisted> {
    let mut undone = BTreeMap::new();
    if revision >= snapshot.state.revision() {
        return Ok(undone);
    }
    let changes = snapshot
        .history
        .after(revision)
        .map_err(|compacted| Unlisted::Compacted { asked: revision, oldest: compacted.oldest })?;
    for change in changes {
        undone.entry(change.key.clone()).or_insert_with(|| change.old.clone());
    }
    Ok(undone)
}

/// The position of the next page, encoded as `revision:kind:namespace/name`. Opaque to clients.
struct Token {
    revision: u64,
    after: Key,
}

impl Token {
    fn render(&self) -> String {
        format!("{}:{}:{}/{}", self.revision, self.after.kind as i32, self.after.namespace, self.after.name)
    }

    fn invalid() -> Unlisted {
        Unlisted::BadRequest("continue key is not valid: restart the list without it".into())
    }

    /// Returns whether a list of `selection` could have issued this token.
    fn is_of(&self, selection: &Selection) -> bool {
        self.after.kind == selection.kind
            && (selection.namespace.is_empty() || self.after.namespace == selection.namespace)
    }

    fn parse(text: &str) -> Result<Self, Unlisted> {
        let bad = Self::invalid;
        let mut parts = text.splitn(3, ':');
        let revision = parts.next().and_then(|part| part.parse().ok()).ok_or_else(bad)?;
        let kind: i32 = parts.next().and_then(|part| part.parse().ok()).ok_or_else(bad)?;
        let kind = Kind::try_from(kind).map_err(|_| bad())?;
        let (namespace, name) = parts.next().and_then(|path| path.split_once('/')).ok_or_else(bad)?;
        Ok(Self { revision, after: Key::new(kind, namespace, name) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, put_with, service};

    #[test]
    fn continue_token_rejects_other_lists_and_future_revisions() {
        let mut world = World::new();
        for name in ["a", "b"] {
            world.run(put_with(service(name).into(), None));
        }
        let newest = world.snapshot.state.revision();
        let services = Selection::parse(Kind::Service, "default", ("", "")).unwrap();
        let next = |token: &str| {
            let asked = Page { limit: 1, token: token.to_owned(), at: None };
            page(&world.snapshot, std::slice::from_ref(&services), &asked)
        };
        let token = next("").unwrap().token;
        assert_eq!((begun_at(&token), begun_at("")), (Ok(newest), Ok(0)));
        assert_eq!(next(&token).unwrap().items[0].metadata().name, "b");
        let (_, place) = token.split_once(':').unwrap();
        let later = format!("{}:{place}", newest + 1);
        assert_eq!(next(&later).unwrap_err(), Unlisted::Future { asked: newest + 1, current: newest });
        let of =
            |kind: Kind, namespace: &str| Token { revision: newest, after: Key::new(kind, namespace, "a") }.render();
        for forged in ["x", "1:2", &of(Kind::Pod, "default"), &of(Kind::Service, "other")] {
            assert!(matches!(next(forged), Err(Unlisted::BadRequest(_))), "{forged}");
        }
    }
}
