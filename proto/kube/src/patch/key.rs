//! Comparable keys for scalars, and semantic equality of JSON values.
//!
//! Invariant: numbers are compared by exact value, so 80 equals 80.0 and nothing is rounded (RFC 6902, 4.6).

use serde_json::{Number, Value};
use std::fmt;

/// A scalar that is compared and ordered by value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    Bool(bool),
    Integer(i128),
    /// The bits of a number that is fractional or too large for `Integer`.
    Float(u64),
    Text(String),
}

impl Key {
    /// Converts a scalar. Returns `None` for null, a list or a map.
    pub(super) fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Bool(value) => Some(Self::Bool(*value)),
            Value::Number(value) => Some(Self::from_number(value)),
            Value::String(value) => Some(Self::Text(value.clone())),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        }
    }

    fn from_number(number: &Number) -> Self {
        if let Some(integer) = number.as_i128() {
            return Self::Integer(integer);
        }
        let float = number.as_f64().unwrap_or_default();
        // The cast is exact for every integral float below 2^126.
        if float.fract() == 0.0 && float.abs() < 2_f64.powi(126) {
            Self::Integer(float as i128)
        } else {
            Self::Float(float.to_bits())
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bool(value) => value.fmt(f),
            Self::Integer(value) => value.fmt(f),
            Self::Float(bits) => f64::from_bits(*bits).fmt(f),
            Self::Text(value) => f.write_str(value),
        }
    }
}

/// Returns `true` if two values are equal, comparing numbers by value and ignoring field order.
pub(super) fn semantically_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(left), Value::Number(right)) => Key::from_number(left) == Key::from_number(right),
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(left, right)| semantically_equal(left, right))
        }
        (Value::Object(left), Value::Object(right)) => {
            left.len() == right.len()
                && left.iter().all(|(name, left)| right.get(name).is_some_and(|right| semantically_equal(left, right)))
        }
        _ => left == right,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn compares_numbers_by_exact_value() {
        assert!(semantically_equal(&json!(80), &json!(80.0)));
        assert!(semantically_equal(&json!(0), &json!(-0.0)));
        assert!(semantically_equal(&json!(1e300), &json!(1e300)));
        assert!(!semantically_equal(&json!(9_007_199_254_740_993_u64), &json!(9_007_199_254_740_992.0)));
        assert!(!semantically_equal(&json!(u64::MAX), &json!(-1)));
        assert!(!semantically_equal(&json!(1), &json!("1")));
    }

    #[test]
    fn ignores_field_order_but_not_item_order() {
        assert!(semantically_equal(&json!({"a": 1, "b": [1.0]}), &json!({"b": [1], "a": 1})));
        assert!(!semantically_equal(&json!({"a": 1}), &json!({"a": 1, "b": null})));
        assert!(!semantically_equal(&json!([1, 2]), &json!([2, 1])));
    }
}
