//! Atomic replacement of state files.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, absolute},
};

/// Replaces the file at `path` and blocks until the change is on disk.
///
/// After a crash, the file has either its old or its new contents. Callers must not replace the same file
/// concurrently, because they would share the temporary file `PATH.new`.
pub fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let temporary = path.with_added_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    File::open(absolute(path)?.with_file_name("."))?.sync_all()
}
