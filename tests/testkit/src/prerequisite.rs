//! What a test does when the machine lacks something that it needs.

use std::{env, fs::File, io::Write, thread};

use anyhow::Result;

/// The variable that names the file in which skipped tests are listed. Each line has the test, what it needs and
/// the error, separated by tabs.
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
        Err(error) if is_ci() => return Err(error.context(format!("needs {what}"))),
        Err(error) => format!("{error:#}").replace(['\n', '\t'], " "),
    };
    let line = format!(
        "{}\t{what}\t{error}\n",
        thread::current().name().unwrap_or("?")
    );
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
