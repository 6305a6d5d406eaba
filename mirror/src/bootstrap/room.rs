//! Room on disk.

use std::path::Path;

use super::BootstrapError;

/// Bytes that are free to us where `dir` is.
pub(super) fn free(dir: &Path) -> Result<u64, BootstrapError> {
    let told = rustix::fs::statvfs(dir).map_err(|error| BootstrapError::io(dir, error.into()))?;
    Ok(told.f_bavail.saturating_mul(told.f_frsize))
}

/// Refused when there are fewer.
pub(super) fn ensure(dir: &Path, wanted: u64) -> Result<(), BootstrapError> {
    let free = free(dir)?;
    if free < wanted {
        return Err(BootstrapError::NoSpace {
            dir: dir.to_owned(),
            wanted,
            free,
        });
    }
    Ok(())
}
