//! Mutations that keep JSON valid: they change, rename, remove, duplicate and copy values.

use super::mutate::{self, NUMBERS, Random};
use serde_json::{Map, Value};

/// Applies one random mutation to a JSON text. Returns `None` if either input is not JSON.
pub fn mutated(random: &mut Random, input: &[u8], other: &[u8]) -> Option<Vec<u8>> {
    let mut value: Value = serde_json::from_slice(input).ok()?;
    let other: Value = serde_json::from_slice(other).ok()?;
    let at = random.below(size(&value));
    // Usually copy from the same input, so that a patch is likely to refer to fields of its own live object.
    let from = if random.chance(3) { &other } else { &value };
    let copy = nth(from, random.below(size(from))).clone();
    change(random, place(&mut value, at), copy);
    serde_json::to_vec(&value).ok()
}

/// Counts the values in a JSON tree, including the root.
fn size(value: &Value) -> usize {
    1 + match value {
        Value::Array(items) => items.iter().map(size).sum::<usize>(),
        Value::Object(fields) => fields.values().map(size).sum::<usize>(),
        _ => 0,
    }
}

fn nth(value: &Value, mut at: usize) -> &Value {
    let within: Vec<&Value> = match value {
        Value::Array(items) => items.iter().collect(),
        Value::Object(fields) => fields.values().collect(),
        _ => Vec::new(),
    };
    at = match at.checked_sub(1) {
        Some(at) => at,
        None => return value,
    };
    for inner in within {
        match at.checked_sub(size(inner)) {
            Some(rest) => at = rest,
            None => return nth(inner, at),
        }
    }
    value
}

fn place(value: &mut Value, at: usize) -> &mut Value {
    let Some(mut at) = at.checked_sub(1) else { return value };
    let mut step = None;
    let within: Vec<&Value> = match &*value {
        Value::Array(items) => items.iter().collect(),
        Value::Object(fields) => fields.values().collect(),
        _ => Vec::new(),
    };
    for (number, inner) in within.into_iter().enumerate() {
        match at.checked_sub(size(inner)) {
            Some(rest) => at = rest,
            None => {
                step = Some(number);
                break;
            }
        }
    }
    match (value, step) {
        (Value::Array(items), Some(step)) => place(&mut items[step], at),
        (Value::Object(fields), Some(step)) => place(fields.values_mut().nth(step).unwrap(), at),
        (value, _) => value,
    }
}

fn change(random: &mut Random, value: &mut Value, copy: Value) {
    match (random.below(8), &mut *value) {
        (0, Value::Array(items)) => items.insert(random.below(items.len() + 1), copy),
        (1, Value::Array(items)) if !items.is_empty() => drop(items.remove(random.below(items.len()))),
        (2, Value::Array(items)) if !items.is_empty() => {
            let (one, two) = (random.below(items.len()), random.below(items.len()));
            items.swap(one, two);
            items.extend(items.get(one).cloned().filter(|_| random.chance(2)));
        }
        (0 | 1, Value::Object(fields)) if !fields.is_empty() => {
            let name = fields.keys().nth(random.below(fields.len())).unwrap().clone();
            fields.shift_remove(&name);
        }
        (2, Value::Object(fields)) if !fields.is_empty() => {
            let name = fields.keys().nth(random.below(fields.len())).unwrap().clone();
            let renamed: Map<String, Value> = match &copy {
                Value::Object(other) if !other.is_empty() => {
                    let (new, value) = other.iter().nth(random.below(other.len())).unwrap();
                    [(new.clone(), value.clone())].into_iter().collect()
                }
                Value::String(text) => [(text.clone(), fields[&name].clone())].into_iter().collect(),
                other => [(name, other.clone())].into_iter().collect(),
            };
            fields.extend(renamed);
        }
        (3, Value::String(text)) => {
            let mutated = mutate::bytes(random, (text.as_bytes(), copy.to_string().as_bytes()), &[]);
            *text = String::from_utf8_lossy(&mutated).into_owned();
        }
        (3, Value::Number(_)) | (4, _) => {
            let number = NUMBERS[random.below(NUMBERS.len())];
            *value = serde_json::from_str(number).unwrap_or_else(|_| Value::from(number));
        }
        (5, _) => {
            let scalars =
                [Value::Null, false.into(), "".into(), 0.into(), 1.5.into(), Value::Array(vec![]), Map::new().into()];
            *value = scalars[random.below(scalars.len())].clone();
        }
        (6, _) if random.chance(2) => *value = Value::Array(vec![value.take()]),
        (6, _) => *value = [("a".to_owned(), value.take())].into_iter().collect::<Map<_, _>>().into(),
        _ => *value = copy,
    }
}
