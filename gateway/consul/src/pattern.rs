//! Compiles the regular expressions of filters and query templates within fixed limits.
//!
//! As in Go, the classes `\w`, `\d` and `\s` are ASCII only.

use regex_lite::{Regex, RegexBuilder};

const SOURCE_BYTES_MAX: usize = 1024;
const COMPILED_BYTES_MAX: usize = 32 << 10;

/// A search needs memory for every group in every state.
const GROUPS_MAX: usize = 32;

pub(crate) fn compile(source: &str) -> Result<Regex, String> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(format!(
            "the expression is longer than {SOURCE_BYTES_MAX} bytes"
        ));
    }
    let regex = RegexBuilder::new(source)
        .size_limit(COMPILED_BYTES_MAX)
        .build()
        .map_err(|error| error.to_string())?;
    if regex.captures_len() > GROUPS_MAX + 1 {
        return Err(format!("the expression has more than {GROUPS_MAX} groups"));
    }
    Ok(regex)
}
