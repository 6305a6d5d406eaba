//! What a test does when the machine lacks something that it needs.

use std::{env, fs::File, io::Write, thread};

use anyhow::Result;

/// The variable that names the file in which skipped tests are listed, one per line.
pub const SKIPPED_FILE_VARIABLE: &str = "MERIDIAN_SKIPPED_FILE";

/// Whether this is a CI run, in which nothing may be skipped.
pub fn is_ci() -> bool {
    env::var_os("CI").is_some_and(|value| value == "true")
}

/// Returns the prerequisite that was `found`. If it is missing, fails in CI. Elsewhere, reports the test as
/// skipped and returns `None`, and the test must return.
pub fn require<T>(what: &str, found: Result<T>) -> Result<Option<T>> {
    let error = match found {
        Ok(found) => return Ok(Some(found)),
        Err(error) => error.context(format!("needs {what}")),
    };
    if is_ci() {
        return Err(error);
    }
    let reason = format!("{error:#}").replace('\n', " ");
    let line = format!("{}: {reason}\n", thread::current().name().unwrap_or("?"));
    match env::var_os(SKIPPED_FILE_VARIABLE) {
        Some(path) => File::options()
            .append(true)
            .open(path)?
            .write_all(line.as_bytes())?,
        // The test harness would hide `eprintln!`, because the test passes.
        None => write!(std::io::stderr(), "SKIPPED {line}")?,
    }
    Ok(None)
}
