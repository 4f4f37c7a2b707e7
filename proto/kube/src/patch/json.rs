//! JSON patch (RFC 6902) with JSON pointers (RFC 6901). Operations are applied in order and atomically.
//!
//! It deviates from the RFC where Kubernetes clients rely on evanphx/json-patch v4:
//! - `replace` of a missing map field adds the field.
//! - `test` of a missing field against null succeeds.
//! - Index -1 is the last item.
//!
//! Unlike that library, it follows the RFC in rejecting a `copy` from a missing path, an `add` or `replace` without a
//! value, and indexes such as `01`.
//!
//! A patch is limited by [`MAX_OPERATIONS`], [`MAX_COPIED_BYTES`], [`MAX_STEPS`] and [`MAX_DEPTH`].

use super::key::same;
use super::{MAX_COPIED, MAX_DEPTH, MAX_OPERATIONS, MAX_STEPS, Refused, text};
use serde_json::{Map, Value};

/// Returns a copy of `live` with the operations applied.
pub(super) fn apply(live: &Value, operations: &[Value]) -> Result<Value, Refused> {
    if operations.len() > MAX_OPERATIONS {
        let got = operations.len();
        let message = format!("The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {got}");
        return Err(Refused::too_large(&message));
    }
    let operations = operations.iter().map(Operation::of).collect::<Result<Vec<_>, _>>()?;
    let mut run = Run { root: live.clone(), copied: 0, steps: 0 };
    for (at, operation) in operations.iter().enumerate() {
        run.apply(operation).map_err(|cause| Refused::rejected(format!("operation {at}: {cause}")))?;
    }
    Ok(run.root)
}

/// A parsed operation. As in Kubernetes, missing members are reported only when it is applied.
struct Operation<'a> {
    op: &'a str,
    path: Option<&'a str>,
    from: Option<&'a str>,
    value: Option<&'a Value>,
}

impl<'a> Operation<'a> {
    fn of(value: &'a Value) -> Result<Self, Refused> {
        let Value::Object(fields) = value else {
            return Err(undecodable(value, "value of type handlers.jsonPatchOp"));
        };
        let word = |name: &str| match fields.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(string)) => Ok(Some(string.as_str())),
            Some(other) => Err(undecodable(other, &format!("struct field jsonPatchOp.{name} of type string"))),
        };
        let op = word("op")?.unwrap_or("unknown");
        Ok(Self { op, path: word("path")?, from: word("from")?, value: fields.get("value") })
    }

    fn path(&self) -> Result<Vec<String>, String> {
        pointer(self.path.ok_or("\"path\" is required")?)
    }

    fn from(&self) -> Result<Vec<String>, String> {
        pointer(self.from.ok_or("\"from\" is required")?)
    }

    fn value(&self) -> Result<Value, String> {
        self.value.cloned().ok_or_else(|| "\"value\" is required".to_owned())
    }
}

/// Returns a decoding error worded like Go's JSON decoder, to match Kubernetes.
fn undecodable(got: &Value, into: &str) -> Refused {
    Refused::malformed(format!("error decoding patch: json: cannot unmarshal {} into Go {into}", text::kind(got)))
}

/// Splits a JSON pointer into unescaped tokens (RFC 6901, section 4).
fn pointer(path: &str) -> Result<Vec<String>, String> {
    if path.is_empty() {
        return Ok(Vec::new());
    }
    let steps = path.strip_prefix('/').ok_or_else(|| format!("JSON pointer {path:?} must start with a slash"))?;
    let unescape = |step: &str| {
        // Every `~` must start `~0` or `~1`.
        let escapes = step.matches("~0").count() + step.matches("~1").count();
        if step.matches('~').count() != escapes {
            return Err(format!("JSON pointer {path:?} has an invalid escape; ~ must be followed by 0 or 1"));
        }
        Ok(step.replace("~1", "/").replace("~0", "~"))
    };
    steps.split('/').map(unescape).collect()
}

/// Parses an RFC 6901 list index, which has no leading zeros, or a negative index that counts back from `end`.
fn number(step: &str, end: usize) -> Option<usize> {
    let digits = step.strip_prefix('-').unwrap_or(step);
    let zero_first = digits.starts_with('0') && step != "0";
    if zero_first || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number = digits.parse::<usize>().ok()?;
    if digits.len() < step.len() { end.checked_sub(number) } else { Some(number) }
}

/// Resolves `token` to the index of an existing item.
fn index(step: &str, items: &[Value]) -> Option<usize> {
    number(step, items.len()).filter(|at| *at < items.len())
}

fn missing(path: &[String]) -> String {
    format!("path {:?} does not exist", path.iter().fold(String::new(), |path, step| path + "/" + step))
}

fn child<'v>(value: &'v Value, step: &str) -> Option<&'v Value> {
    match value {
        Value::Object(fields) => fields.get(step),
        Value::Array(items) => items.get(index(step, items)?),
        _ => None,
    }
}

fn find<'v>(root: &'v Value, path: &[String]) -> Option<&'v Value> {
    path.iter().try_fold(root, |value, step| child(value, step))
}

fn find_mut<'v>(root: &'v mut Value, path: &[String]) -> Option<&'v mut Value> {
    path.iter().try_fold(root, |value, step| match value {
        Value::Object(fields) => fields.get_mut(step),
        Value::Array(items) => index(step, items).and_then(|at| items.get_mut(at)),
        _ => None,
    })
}

/// The map or list that contains an operation's target, with the last token of the path.
enum Inside<'v> {
    Map(&'v mut Map<String, Value>, &'v str),
    List(&'v mut Vec<Value>, &'v str),
}

fn inside<'v>(root: &'v mut Value, path: &'v [String]) -> Result<Inside<'v>, String> {
    let (last, above) = path.split_last().ok_or("the operation cannot target the document root")?;
    match find_mut(root, above) {
        Some(Value::Object(fields)) => Ok(Inside::Map(fields, last)),
        Some(Value::Array(items)) => Ok(Inside::List(items, last)),
        _ => Err(missing(above)),
    }
}

/// Charges `steps` against [`MAX_STEPS`]. Call it before doing the work.
fn pay(paid: &mut u64, steps: usize) -> Result<(), String> {
    *paid = paid.saturating_add(steps as u64);
    if *paid > MAX_STEPS { Err(format!("the patch takes more than {MAX_STEPS} steps")) } else { Ok(()) }
}

/// The state of a JSON patch while it is being applied.
struct Run {
    root: Value,
    copied: u64,
    steps: u64,
}

impl Run {
    fn apply(&mut self, operation: &Operation<'_>) -> Result<(), String> {
        match operation.op {
            "add" => self.add(&operation.path()?, operation.value()?),
            "remove" => self.take(&operation.path()?).map(drop),
            "replace" => self.replace(&operation.path()?, operation.value()?),
            "move" => {
                let (from, path) = (operation.from()?, operation.path()?);
                let value = self.take(&from)?;
                self.add(&path, value)
            }
            "copy" => {
                let (from, path) = (operation.from()?, operation.path()?);
                let value = find(&self.root, &from).ok_or_else(|| missing(&from))?;
                self.copied = self.copied.saturating_add(bytes(value));
                if self.copied > MAX_COPIED {
                    return Err(format!(
                        "copy operations add {} bytes, which exceeds the limit of {MAX_COPIED}",
                        self.copied
                    ));
                }
                let value = value.clone();
                self.add(&path, value)
            }
            "test" => self.test(&operation.path()?, operation.value.unwrap_or(&Value::Null)),
            other => Err(format!("unknown op {other:?}")),
        }
    }

    /// Checks that `value` can be inserted at `depth` without exceeding [`MAX_DEPTH`], and charges for its size.
    fn weigh(&mut self, value: &Value, above: usize) -> Result<(), String> {
        let size = match value {
            Value::Array(items) => items.len(),
            Value::Object(fields) => fields.len(),
            _ => return Ok(()),
        };
        if above >= MAX_DEPTH {
            return Err(format!("the result nests more than {MAX_DEPTH} levels deep"));
        }
        pay(&mut self.steps, size)?;
        match value {
            Value::Array(items) => items.iter().try_for_each(|value| self.weigh(value, above + 1)),
            Value::Object(fields) => fields.values().try_for_each(|value| self.weigh(value, above + 1)),
            _ => Ok(()),
        }
    }

    fn add(&mut self, path: &[String], value: Value) -> Result<(), String> {
        self.weigh(&value, path.len())?;
        if path.is_empty() {
            self.root = value;
            return Ok(());
        }
        match inside(&mut self.root, path)? {
            Inside::Map(fields, name) => drop(fields.insert(name.to_owned(), value)),
            Inside::List(items, step) => {
                let at = place_of(step, items)?;
                pay(&mut self.steps, items.len().saturating_sub(at))?;
                items.insert(at, value);
            }
        }
        Ok(())
    }

    fn take(&mut self, path: &[String]) -> Result<Value, String> {
        let taken = match inside(&mut self.root, path)? {
            Inside::Map(fields, name) => {
                pay(&mut self.steps, fields.len())?;
                fields.shift_remove(name)
            }
            Inside::List(items, step) => {
                let at = index(step, items).ok_or_else(|| missing(path))?;
                pay(&mut self.steps, items.len().saturating_sub(at))?;
                Some(items.remove(at))
            }
        };
        taken.ok_or_else(|| missing(path))
    }

    fn replace(&mut self, path: &[String], value: Value) -> Result<(), String> {
        self.weigh(&value, path.len())?;
        let place = match find_mut(&mut self.root, path) {
            Some(place) => place,
            // Kubernetes' library requires only the parent map to exist, not the field.
            None => match inside(&mut self.root, path)? {
                Inside::Map(fields, name) => fields.entry(name).or_insert(Value::Null),
                Inside::List(..) => return Err(missing(path)),
            },
        };
        *place = value;
        Ok(())
    }

    fn test(&mut self, path: &[String], value: &Value) -> Result<(), String> {
        let found = match (find(&self.root, path), path.split_last()) {
            (Some(found), _) => found,
            (None, Some((_, above))) if find(&self.root, above).is_some_and(Value::is_object) => &Value::Null,
            _ => return Err(missing(path)),
        };
        if same(found, value) {
            Ok(())
        } else {
            Err(format!("test failed: found {}, expected {}", text::of(found), text::of(value)))
        }
    }
}

/// Resolves `token` to the index at which `add` inserts: before an existing item, or at the end.
fn place_of(step: &str, items: &[Value]) -> Result<usize, String> {
    let at = if step == "-" { Some(items.len()) } else { number(step, items.len() + 1) };
    at.filter(|at| *at <= items.len())
        .ok_or_else(|| format!("{step:?} is not a valid index for a list of length {}", items.len()))
}

/// Returns the length in bytes of a value's JSON encoding.
fn bytes(value: &Value) -> u64 {
    value.to_string().len() as u64
}

#[cfg(test)]
mod tests;
