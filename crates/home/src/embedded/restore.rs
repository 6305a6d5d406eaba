//! A second home that begins as a copy of another: the same history, ids of its own.
//!
//! Invariant: what is at the target's place is a whole copy or nothing; an interrupted one is made
//! again. It does not know what the copy is for.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::disk;

/// Why there is no copy.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// A file cannot be read or written.
    #[error("cannot copy {} to {}: {source}; choose another directory", from.display(), to.display())]
    Copy {
        /// From where.
        from: PathBuf,
        /// To where.
        to: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// The copy is no home's file.
    #[error("{} cannot be used: {source}; restore it from a copy or choose another directory", path.display())]
    Storage {
        /// The file.
        path: PathBuf,
        /// What the store says.
        source: Box<redb::Error>,
    },
}

/// Makes a home in the directory `to` that begins as the one in `from` stands, as etcd's snapshot
/// restore does; neither may be open. Where `from` has none, or `to` has one, nothing is done.
///
/// # Errors
/// [`RestoreError`]; `to` has no home then.
pub fn restore(from: &Path, to: &Path) -> Result<(), RestoreError> {
    let (source, target) = (disk::file_in(from), disk::file_in(to));
    if target.exists() || !source.exists() {
        return Ok(());
    }
    let part = target.with_extension("part");
    let failed = |error| RestoreError::Copy {
        from: source.clone(),
        to: target.clone(),
        source: error,
    };
    fs::create_dir_all(to)
        .and_then(|()| fs::copy(&source, &part))
        .map_err(failed)?;
    disk::clear_identity(&part).map_err(|source| RestoreError::Storage {
        path: part.clone(),
        source: Box::new(source),
    })?;
    fs::rename(&part, &target)
        .and_then(|()| fs::File::open(to)?.sync_all())
        .map_err(failed)
}
