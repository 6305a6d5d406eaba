//! The formats of Go's standard library that are part of Consul's API. The catalog's records use two of them too.

pub(crate) use meridian_catalog::{
    duration::{format_duration, nanos, parse_duration, to_duration},
    regex::compile_regex,
};

/// Parses a boolean like `strconv.ParseBool`.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}
