//! Evaluates a parsed JSONPath template on a value.
//!
//! A missing field yields no result. An invalid operation, such as an index out of bounds or a filter on a string, is
//! an error. Intermediate results and output are charged to a fixed budget, which bounds the cost of any template.

use super::{Op, Part, Slice, Step, format_result};
use serde_json::Value;
use std::borrow::Cow;
use std::cmp::Ordering;

/// The budget for evaluating one template. Each intermediate result and each 64 bytes of output cost one unit.
const EVALUATION_BUDGET: usize = 2_000_000;

type Results<'v> = Vec<Cow<'v, Value>>;

/// Renders `parts` for `value` and appends the output to `text`.
pub fn render(parts: &[Part], value: &Value, text: &mut String) -> Result<(), String> {
    Evaluator { remaining_budget: EVALUATION_BUDGET }.render_parts(parts, value, text)
}

/// Returns the values that the path `steps` selects from `value`.
pub fn evaluate_path<'v>(steps: &[Step], value: &'v Value) -> Result<Results<'v>, String> {
    Evaluator { remaining_budget: EVALUATION_BUDGET }.apply_steps(steps, vec![Cow::Borrowed(value)])
}

struct Evaluator {
    remaining_budget: usize,
}

impl Evaluator {
    fn render_parts(&mut self, parts: &[Part], value: &Value, text: &mut String) -> Result<(), String> {
        for part in parts {
            match part {
                Part::Text(literal) => {
                    self.spend(literal.len() / 64 + 1)?;
                    text.push_str(literal);
                }
                Part::Path(steps) => {
                    let mut results = Vec::new();
                    for result in self.apply_steps(steps, vec![Cow::Borrowed(value)])? {
                        let printed = format_result(&result);
                        self.spend(printed.len() / 64)?;
                        results.push(printed);
                    }
                    self.spend(text.len() / 64)?;
                    text.push_str(&results.join(" "));
                }
                Part::Range(steps, body) => {
                    for result in self.apply_steps(steps, vec![Cow::Borrowed(value)])? {
                        self.render_parts(body, &result, text)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Deducts `cost` from the budget, and fails if the budget is exhausted.
    fn spend(&mut self, cost: usize) -> Result<(), String> {
        self.remaining_budget = self.remaining_budget.checked_sub(cost).ok_or("the template has too many results")?;
        Ok(())
    }

    fn apply_steps<'v>(&mut self, steps: &[Step], input: Results<'v>) -> Result<Results<'v>, String> {
        let mut current = input;
        for step in steps {
            current = self.apply_step(step, current)?;
            self.spend(current.len() + 1)?;
        }
        Ok(current)
    }

    fn apply_step<'v>(&mut self, step: &Step, input: Results<'v>) -> Result<Results<'v>, String> {
        match step {
            Step::Field(name) => {
                Ok(input.iter().filter_map(|value| borrowed(value)?.get(name.as_str()).map(Cow::Borrowed)).collect())
            }
            Step::Wildcard => Ok(input.iter().flat_map(children).map(Cow::Borrowed).collect()),
            Step::Recursive => {
                let mut output = Vec::new();
                for value in &input {
                    if let Some(value) = borrowed(value) {
                        self.descend(value, &mut output)?;
                    }
                }
                Ok(output)
            }
            Step::Slice(slice) => {
                let mut output = Vec::new();
                for value in input.iter().filter(|value| !value.is_null()) {
                    let list = borrowed(value)
                        .and_then(Value::as_array)
                        .ok_or_else(|| format!("{} is not array or slice", type_name(value)))?;
                    output.extend(apply_slice(slice, list)?);
                }
                Ok(output)
            }
            Step::Union(paths) => {
                let mut output = Vec::new();
                for path in paths {
                    output.extend(self.apply_steps(path, input.clone())?);
                }
                Ok(output)
            }
            Step::Filter(left, condition) => self.apply_filter(left, condition.as_ref(), input),
            Step::Literal(value @ Value::String(_)) => Ok(vec![Cow::Owned(value.clone())]),
            Step::Literal(value) => Ok(input.iter().map(|_| Cow::Owned(value.clone())).collect()),
        }
    }

    /// Collects `value` and its descendants for `..`, keeping only non-empty arrays, objects and strings.
    fn descend<'v>(&mut self, value: &'v Value, output: &mut Results<'v>) -> Result<(), String> {
        let is_non_empty = match value {
            Value::Array(list) => !list.is_empty(),
            Value::Object(map) => !map.is_empty(),
            Value::String(text) => !text.is_empty(),
            _ => false,
        };
        if is_non_empty {
            self.spend(1)?;
            output.push(Cow::Borrowed(value));
            for child in children(&Cow::Borrowed(value)) {
                self.descend(child, output)?;
            }
        }
        Ok(())
    }

    fn apply_filter<'v>(
        &mut self,
        left: &[Step],
        comparison: Option<&(Op, Vec<Step>)>,
        input: Results<'v>,
    ) -> Result<Results<'v>, String> {
        let mut output = Vec::new();
        for value in &input {
            let Some(list) = borrowed(value).and_then(Value::as_array) else {
                return Err(format!("{} is not array or slice and cannot be filtered", format_result(value)));
            };
            for element in list {
                if self.matches_filter(left, comparison, element)? {
                    output.push(Cow::Borrowed(element));
                }
            }
        }
        Ok(output)
    }

    fn matches_filter(
        &mut self,
        left: &[Step],
        comparison: Option<&(Op, Vec<Step>)>,
        value: &Value,
    ) -> Result<bool, String> {
        let left_values = self.apply_steps(left, vec![Cow::Borrowed(value)]);
        let Some((operator, right)) = comparison else {
            return Ok(left_values.is_ok_and(|values| !values.is_empty()));
        };
        let left_values = left_values?;
        let right_values = self.apply_steps(right, vec![Cow::Borrowed(value)])?;
        match (left_values.as_slice(), right_values.as_slice()) {
            ([], _) | (_, []) => Ok(false),
            ([left], [right]) => compare(*operator, left, right),
            _ => Err("can only compare one element at a time".to_owned()),
        }
    }
}

/// Returns the value if it is part of the input, or `None` for a template literal, which has no children.
fn borrowed<'v>(value: &Cow<'v, Value>) -> Option<&'v Value> {
    match value {
        Cow::Borrowed(value) => Some(value),
        Cow::Owned(_) => None,
    }
}

fn children<'v>(value: &Cow<'v, Value>) -> Vec<&'v Value> {
    match borrowed(value) {
        Some(Value::Array(list)) => list.iter().collect(),
        Some(Value::Object(map)) => map.values().collect(),
        _ => Vec::new(),
    }
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "list",
        Value::Object(_) => "map",
    }
}

fn apply_slice<'v>(slice: &Slice, list: &'v [Value]) -> Result<Results<'v>, String> {
    let length = i64::try_from(list.len()).unwrap_or(i64::MAX);
    let from_end = |index: i64| if index < 0 { index.saturating_add(length) } else { index };
    let from = from_end(slice.from.unwrap_or(0));
    let to = match slice.to {
        _ if slice.is_index => from.saturating_add(1),
        Some(index) => from_end(index),
        None => length,
    };
    if from == to {
        return Ok(Vec::new());
    }
    if from < 0 || from >= length {
        return Err(format!("array index out of bounds: index {from}, length {length}"));
    }
    if to < 0 || to > length {
        return Err(format!("array index out of bounds: index {}, length {length}", to.saturating_sub(1)));
    }
    if from > to {
        return Err(format!("starting index {from} is greater than ending index {to}"));
    }
    let step = usize::try_from(slice.step.unwrap_or(1)).ok().filter(|&step| step > 0).ok_or("step must be > 0")?;
    let (from, to) = (usize::try_from(from).unwrap_or(0), usize::try_from(to).unwrap_or(0));
    Ok(list.get(from..to).unwrap_or_default().iter().step_by(step).map(Cow::Borrowed).collect())
}

fn compare(operator: Op, left: &Value, right: &Value) -> Result<bool, String> {
    let order = match (left, right) {
        (Value::Number(left), Value::Number(right)) => match (left.as_i64(), right.as_i64()) {
            (Some(left), Some(right)) => Some(left.cmp(&right)),
            _ => left.as_f64().unwrap_or(f64::NAN).partial_cmp(&right.as_f64().unwrap_or(f64::NAN)),
        },
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) if matches!(operator, Op::Equal | Op::NotEqual) => {
            Some(left.cmp(right))
        }
        (Value::Bool(_), Value::Bool(_))
        | (Value::Array(_) | Value::Object(_) | Value::Null, _)
        | (_, Value::Array(_) | Value::Object(_) | Value::Null) => {
            return Err("invalid type for comparison".to_owned());
        }
        _ => return Err("incompatible types for comparison".to_owned()),
    };
    Ok(match operator {
        Op::Less => order == Some(Ordering::Less),
        Op::LessOrEqual => matches!(order, Some(Ordering::Less | Ordering::Equal)),
        Op::Equal => order == Some(Ordering::Equal),
        Op::NotEqual => order != Some(Ordering::Equal),
        Op::GreaterOrEqual => matches!(order, Some(Ordering::Greater | Ordering::Equal)),
        Op::Greater => order == Some(Ordering::Greater),
    })
}
