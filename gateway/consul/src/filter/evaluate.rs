//! Evaluation of a checked filter over one object.
//!
//! Invariant: total: a field that is absent or null is one that is empty and equal to nothing.

use serde_json::Value;

use super::schema::{Bound, Test};

/// Whether an object is what the expression asks for.
pub(super) fn matches(bound: &Bound, object: &Value) -> bool {
    match bound {
        Bound::Or(parts) => parts.iter().any(|part| matches(part, object)),
        Bound::And(parts) => parts.iter().all(|part| matches(part, object)),
        Bound::Not(inner) => !matches(inner, object),
        Bound::Test {
            path,
            test,
            keyed,
            negated,
        } => {
            let asked = Asked {
                test,
                keyed: *keyed,
                negated: *negated,
            };
            asked.at(path, object)
        }
    }
}

#[derive(Clone, Copy)]
struct Asked<'a> {
    test: &'a Test,
    keyed: bool,
    negated: bool,
}

impl Asked<'_> {
    /// Walks to the field. In a list of objects, one that satisfies the comparison is enough.
    fn at(self, path: &[String], value: &Value) -> bool {
        let Some((first, rest)) = path.split_first() else {
            return self.judge(value);
        };
        match value {
            Value::Object(fields) => match fields.get(first) {
                Some(found) => self.at(rest, found),
                None => self.judge(&Value::Null),
            },
            Value::Array(elements) => elements.iter().any(|element| self.at(path, element)),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                self.judge(&Value::Null)
            }
        }
    }

    /// A field that an object leaves out has its zero; a key that a map does not have equals nothing.
    fn judge(self, value: &Value) -> bool {
        let holds = match (value, self.keyed) {
            (Value::Null, false) => holds_of_zero(self.test),
            (value, _) => holds(self.test, value),
        };
        holds != self.negated
    }
}

fn holds_of_zero(test: &Test) -> bool {
    match test {
        Test::Text(wanted) => wanted.is_empty(),
        Test::Number(wanted) => *wanted == 0,
        Test::Bool(wanted) => !*wanted,
        Test::Contains(_) | Test::ContainsNumber(_) => false,
        Test::Empty => true,
        Test::Matches(pattern) => pattern.is_match(""),
    }
}

fn holds(test: &Test, value: &Value) -> bool {
    match test {
        Test::Text(wanted) => match value {
            Value::String(text) => text == wanted,
            _ => false,
        },
        Test::Number(wanted) => value.as_i64() == Some(*wanted),
        Test::Bool(wanted) => value.as_bool().unwrap_or(false) == *wanted,
        Test::Contains(wanted) => match value {
            Value::String(text) => text.contains(wanted.as_str()),
            Value::Array(elements) => elements
                .iter()
                .any(|element| element.as_str() == Some(wanted.as_str())),
            Value::Object(fields) => fields.contains_key(wanted),
            Value::Null | Value::Bool(_) | Value::Number(_) => false,
        },
        Test::ContainsNumber(wanted) => value
            .as_array()
            .is_some_and(|elements| elements.iter().any(|one| one.as_i64() == Some(*wanted))),
        Test::Empty => match value {
            Value::Null => true,
            Value::String(text) => text.is_empty(),
            Value::Array(elements) => elements.is_empty(),
            Value::Object(fields) => fields.is_empty(),
            Value::Bool(_) | Value::Number(_) => false,
        },
        Test::Matches(pattern) => value.as_str().is_some_and(|text| pattern.is_match(text)),
    }
}
