//! Finds out what a parameter does, by sending a request with and without it to equal states.

use serde_json::Value;

/// What a parameter or a field does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The response or the state afterwards differs from that without the parameter.
    Applied,
    /// The request fails, and the error names the parameter.
    Refused,
    None,
}

/// What a client sees of one request.
#[derive(Debug, PartialEq, Eq)]
pub struct Trial {
    /// The response, if the server has refused the request.
    pub refusal: Option<String>,
    /// The response, and those of later reads, from [`Trial::normalize`].
    pub results: Vec<Value>,
}

impl Trial {
    /// Parses `body`, without the trial's `name` and the fields that differ between any two trials.
    pub fn normalize(body: &[u8], name: &str, varying: &[&str]) -> Value {
        let text = String::from_utf8_lossy(body).replace(name, "NAME");
        let mut value = serde_json::from_str(&text).unwrap_or(Value::String(text));
        make_comparable(&mut value, varying);
        value
    }

    /// Returns the effect of `parameter`, or `None` if the request has failed without naming it.
    pub fn effect_of(&self, parameter: &str, without: &Self) -> Option<Effect> {
        match &self.refusal {
            Some(error) => error.contains(parameter).then_some(Effect::Refused),
            None if self.results == without.results => Some(Effect::None),
            None => Some(Effect::Applied),
        }
    }
}

fn make_comparable(value: &mut Value, names: &[&str]) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !names.contains(&name.as_str()));
            (fields.values_mut()).for_each(|field| make_comparable(field, names));
        }
        Value::Array(items) => {
            items
                .iter_mut()
                .for_each(|item| make_comparable(item, names));
            // The order of a list can depend on the trial's name.
            items.sort_by_cached_key(Value::to_string);
        }
        _ => {}
    }
}
