//! Sets of field paths and their JSON encoding, `FieldsV1`.
//!
//! A path is a sequence of elements:
//! - `f:name` selects a field.
//! - `k:{"port":80}` selects the list item with these keys.
//! - `v:"x"` selects the list item with this value.
//! - `i:0` selects the list item at this index.
//!
//! Invariants: a set round-trips through JSON; elements are serialized in order (`.`, fields, keys, values, indexes);
//! no child set is empty.

use std::cmp::Ordering;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::ControlFlow;

use serde_json::{Map, Value};

use super::MAX_DEPTH;

/// Maximum length of the JSON text in a `FieldsV1` key, which is parsed as a document of its own.
const MAX_KEY_BYTES: usize = 64 * 1024;

/// A JSON number that compares by value, so that 80 equals 80.0.
#[derive(Clone, Copy, Debug)]
pub enum Number {
    /// An integer that fits in `i64` or `u64`.
    Int(i128),
    /// Any other number. Never NaN, and never an integer that fits in 64 bits.
    Float(f64),
}

impl Number {
    /// Converts a JSON number, normalizing integral floats to [`Number::Int`].
    #[must_use]
    pub fn from_json(number: &serde_json::Number) -> Self {
        const LOW: f64 = i64::MIN as f64;
        const HIGH: f64 = u64::MAX as f64;
        if let Some(int) = number.as_i64() {
            return Self::Int(int.into());
        }
        if let Some(int) = number.as_u64() {
            return Self::Int(int.into());
        }
        let float = number.as_f64().unwrap_or_default();
        // `HIGH` rounds up to 2^64, which does not fit in `u64`, so the range excludes it.
        if float.fract() == 0.0 && (LOW..HIGH).contains(&float) { Self::Int(float as i128) } else { Self::Float(float) }
    }

    fn to_json(self) -> Value {
        match self {
            Self::Int(int) => match (i64::try_from(int), u64::try_from(int)) {
                (Ok(int), _) => int.into(),
                (_, Ok(int)) => int.into(),
                _ => Value::Null,
            },
            Self::Float(float) => serde_json::Number::from_f64(float).map_or(Value::Null, Value::Number),
        }
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Int(a), Self::Int(b)) => a.cmp(b),
            (Self::Float(a), Self::Float(b)) => a.total_cmp(b),
            // A float is fractional or beyond 64 bits, so rounding the integer cannot change which is greater.
            (Self::Int(a), Self::Float(b)) => (*a as f64).total_cmp(b).then(Ordering::Less),
            (Self::Float(_), Self::Int(_)) => other.cmp(self).reverse(),
        }
    }
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Number {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Number {}

/// A JSON value other than an object or a list, ordered as in structured-merge-diff.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scalar {
    /// A number.
    Number(Number),
    /// A string.
    String(String),
    /// A boolean.
    Bool(bool),
    /// JSON null.
    Null,
}

impl Scalar {
    /// Converts a JSON value. Returns `None` for an object or a list.
    #[must_use]
    pub fn from_json(value: &Value) -> Option<Self> {
        match value {
            Value::Null => Some(Self::Null),
            Value::Bool(flag) => Some(Self::Bool(*flag)),
            Value::Number(number) => Some(Self::Number(Number::from_json(number))),
            Value::String(text) => Some(Self::String(text.clone())),
            Value::Array(_) | Value::Object(_) => None,
        }
    }

    /// Converts the scalar to JSON.
    #[must_use]
    pub fn to_json(&self) -> Value {
        match self {
            Self::Null => Value::Null,
            Self::Bool(flag) => Value::Bool(*flag),
            Self::Number(number) => number.to_json(),
            Self::String(text) => Value::String(text.clone()),
        }
    }
}

impl fmt::Display for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::String(text) => write!(f, "{text:?}"),
            other => write!(f, "{}", other.to_json()),
        }
    }
}

/// One element of a [`FieldPath`], ordered like structured-merge-diff's type of the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathElement {
    /// A field of an object.
    Field(String),
    /// The list item whose key fields have these values. The keys are sorted by name.
    Key(Vec<(String, Scalar)>),
    /// The list item with this value.
    Value(Scalar),
    /// The list item at this index.
    Index(i64),
}

impl PathElement {
    /// Returns the element that selects the field `name`.
    #[must_use]
    pub fn field(name: &str) -> Self {
        Self::Field(name.to_owned())
    }

    /// Parses a `FieldsV1` key. Returns `None` for an unknown prefix, which a later version may define and callers
    /// should skip.
    ///
    /// # Errors
    /// Returns an error if the key is malformed.
    pub fn parse(text: &str) -> Result<Option<Self>, String> {
        if text.len() < 2 {
            return Err(format!("fieldsV1 key must have at least 2 characters: {text:?}"));
        }
        let Some((kind, rest)) = text.split_once(':').filter(|(kind, _)| kind.len() == 1) else {
            return Err(format!("fieldsV1 key must have a colon after its first character: {text:?}"));
        };
        let invalid = || format!("invalid fieldsV1 key: {text:?}");
        match kind {
            "f" => Ok(Some(Self::field(rest))),
            "v" | "k" if rest.len() > MAX_KEY_BYTES => {
                Err(format!("a fieldsV1 key is longer than {MAX_KEY_BYTES} bytes"))
            }
            "v" => {
                let value: Value = serde_json::from_str(rest).map_err(|_| invalid())?;
                Scalar::from_json(&value).map(|scalar| Some(Self::Value(scalar))).ok_or_else(invalid)
            }
            "k" => {
                let keys: Map<String, Value> = serde_json::from_str(rest).map_err(|_| invalid())?;
                let scalar = |(name, value): (&String, &Value)| Some((name.clone(), Scalar::from_json(value)?));
                let mut keys = keys.iter().map(scalar).collect::<Option<Vec<_>>>().ok_or_else(invalid)?;
                keys.sort();
                Ok(Some(Self::Key(keys)))
            }
            "i" => rest.parse().map(|index| Some(Self::Index(index))).map_err(|_| invalid()),
            _ => Ok(None),
        }
    }

    /// Renders the element as a `FieldsV1` key. List keys become compact JSON, sorted by name.
    #[must_use]
    pub fn render(&self) -> String {
        match self {
            Self::Field(name) => ["f:", name].concat(),
            Self::Key(keys) => {
                let fields = keys.iter().map(|(name, value)| (name.clone(), value.to_json())).collect();
                format!("k:{}", Value::Object(fields))
            }
            Self::Value(value) => format!("v:{}", value.to_json()),
            Self::Index(index) => format!("i:{index}"),
        }
    }
}

impl fmt::Display for PathElement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(name) => write!(f, ".{name}"),
            Self::Key(keys) => {
                let keys: Vec<String> = keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
                write!(f, "[{}]", keys.join(","))
            }
            Self::Value(value) => write!(f, "[={value}]"),
            Self::Index(index) => write!(f, "[{index}]"),
        }
    }
}

/// The path to a field, displayed as in Kubernetes' errors: `.spec.ports[port=80,protocol="TCP"].targetPort`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FieldPath(pub Vec<PathElement>);

impl fmt::Display for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|element| write!(f, "{element}"))
    }
}

/// A set of field paths, stored as a trie. Containing a field does not imply containing its parents or children.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet {
    pub(super) members: BTreeSet<PathElement>,
    pub(super) children: BTreeMap<PathElement, FieldSet>,
}

impl FieldSet {
    /// Returns `true` if the set contains no fields.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.members.is_empty() && self.children.is_empty()
    }

    /// Inserts a field, but not its parents. An empty path is ignored, because the object's root cannot be owned.
    pub fn insert(&mut self, path: &[PathElement]) {
        match path {
            [] => {}
            [last] => drop(self.members.insert(last.clone())),
            [first, rest @ ..] => self.children.entry(first.clone()).or_default().insert(rest),
        }
    }

    /// Returns `true` if the set contains the field at `path`.
    #[must_use]
    pub fn contains(&self, path: &[PathElement]) -> bool {
        match path {
            [] => false,
            [last] => self.members.contains(last),
            [first, rest @ ..] => self.children.get(first).is_some_and(|child| child.contains(rest)),
        }
    }

    /// Inserts `child` as the subtree under `element`, unless it is empty.
    pub(super) fn insert_child(&mut self, element: PathElement, child: Self) {
        if !child.is_empty() {
            self.children.insert(element, child);
        }
    }

    /// Returns the fields that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut union = self.clone();
        union.insert_all(other.clone());
        union
    }

    /// Adds the fields of `other`.
    pub(super) fn insert_all(&mut self, other: Self) {
        self.members.extend(other.members);
        for (element, child) in other.children {
            match self.children.entry(element) {
                Entry::Vacant(vacant) => _ = vacant.insert(child),
                Entry::Occupied(mut own_child) => own_child.get_mut().insert_all(child),
            }
        }
    }

    /// Returns the fields that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let mut intersection =
            Self { members: self.members.intersection(&other.members).cloned().collect(), ..Self::default() };
        for (element, child) in &self.children {
            if let Some(other_child) = other.children.get(element) {
                intersection.insert_child(element.clone(), child.intersection(other_child));
            }
        }
        intersection
    }

    /// Returns the fields that are in `self` but not in `other`. Subtracting a field does not subtract its children.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let mut difference = self.clone();
        difference.remove_all(other);
        difference
    }

    /// Removes the fields of `other`, but not their children.
    pub(super) fn remove_all(&mut self, other: &Self) {
        self.members.retain(|element| !other.members.contains(element));
        self.children.retain(|element, child| {
            other.children.get(element).iter().for_each(|other_child| child.remove_all(other_child));
            !child.is_empty()
        });
    }

    /// Removes the given top-level fields and all their descendants.
    pub(super) fn without_top_level(mut self, names: &[&str]) -> Self {
        let is_excluded =
            |element: &PathElement| matches!(element, PathElement::Field(name) if names.contains(&name.as_str()));
        self.members.retain(|element| !is_excluded(element));
        self.children.retain(|element, _| !is_excluded(element));
        self
    }

    /// Returns the fields that have no descendants in this set.
    #[must_use]
    pub fn leaves(&self) -> Self {
        let is_leaf = |element: &&PathElement| !self.children.contains_key(element);
        Self {
            members: self.members.iter().filter(is_leaf).cloned().collect(),
            children: self.children.iter().map(|(element, child)| (element.clone(), child.leaves())).collect(),
        }
    }

    /// Returns all paths in the set. The members of each level come first, in order, followed by their descendants.
    #[must_use]
    pub fn paths(&self) -> Vec<FieldPath> {
        let mut out = Vec::new();
        let _ = self.visit_paths(&mut Vec::new(), &mut |path| {
            out.push(path);
            ControlFlow::Continue(())
        });
        out
    }

    /// Passes each of [`Self::paths`], appended to `prefix`, to `visit` until it breaks.
    pub(super) fn visit_paths<'a>(
        &'a self,
        prefix: &mut Vec<&'a PathElement>,
        visit: &mut impl FnMut(FieldPath) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        for element in &self.members {
            visit(FieldPath(prefix.iter().copied().chain([element]).cloned().collect()))?;
        }
        for (element, child) in &self.children {
            prefix.push(element);
            child.visit_paths(prefix, visit)?;
            prefix.pop();
        }
        ControlFlow::Continue(())
    }

    /// Parses a `FieldsV1` value.
    ///
    /// # Errors
    /// Returns an error if the value is malformed or nested deeper than [`MAX_DEPTH`].
    pub fn from_json(fields: &Value) -> Result<Self, String> {
        Ok(Self::parse_subtree(fields, MAX_DEPTH)?.0)
    }

    /// Parses a subtree. Also returns whether the subtree's root is itself a member.
    fn parse_subtree(fields: &Value, remaining_depth: usize) -> Result<(Self, bool), String> {
        let Value::Object(fields) = fields else { return Err("fieldsV1 must contain only objects".to_owned()) };
        let Some(remaining_depth) = remaining_depth.checked_sub(1) else {
            return Err("fieldsV1 is nested too deeply".to_owned());
        };
        let mut set = Self::default();
        let mut is_member = false;
        for (key, subtree) in fields {
            if key == "." {
                is_member = true;
                continue;
            }
            let Some(element) = PathElement::parse(key)? else { continue };
            let (child, child_is_member) = Self::parse_subtree(subtree, remaining_depth)?;
            if child_is_member {
                set.members.insert(element.clone());
            }
            set.insert_child(element, child);
        }
        is_member |= set.is_empty();
        Ok((set, is_member))
    }

    /// Serializes the set as `FieldsV1`.
    #[must_use]
    pub fn to_json(&self) -> Value {
        Value::Object(self.render_subtree(false))
    }

    fn render_subtree(&self, is_member: bool) -> Map<String, Value> {
        let mut out = Map::new();
        if is_member && !self.is_empty() {
            out.insert(".".to_owned(), Value::Object(Map::new()));
        }
        let elements: BTreeSet<&PathElement> = self.members.iter().chain(self.children.keys()).collect();
        for element in elements {
            let subtree = self.children.get(element).map(|child| child.render_subtree(self.members.contains(element)));
            out.insert(element.render(), Value::Object(subtree.unwrap_or_default()));
        }
        out
    }
}
