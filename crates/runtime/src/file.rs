//! Atomic replacement of state files.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::{Path, absolute},
};

/// Replaces the file at `path` and blocks until the change is on disk.
///
/// After a crash, the file has either its old or its new contents. Concurrent callers, such as a node and a command,
/// take turns at the temporary file `PATH.new`.
pub fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let temporary = path.with_added_extension("new");
    let mut file = open_locked(&temporary)?;
    file.set_len(0)?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    File::open(absolute(path)?.with_file_name("."))?.sync_all()
}

/// Opens or creates a file, and locks it.
fn open_locked(path: &Path) -> io::Result<File> {
    loop {
        let file = File::options().create(true).append(true).open(path)?;
        // Some file systems do not support locks.
        let _ = file.lock();
        // The previous holder of the lock may have renamed the file.
        match fs::metadata(path) {
            Ok(current) if current.ino() == file.metadata()?.ino() => return Ok(file),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_replacements_all_succeed_and_never_mix() {
        let dir = tempfile::tempdir().unwrap();
        let path = &dir.path().join("state");
        let contents = |writer: u8| vec![writer; 1000 * usize::from(writer)];
        std::thread::scope(|scope| {
            for writer in 1..=4 {
                scope.spawn(move || {
                    for _ in 0..100 {
                        replace_file(path, &contents(writer)).unwrap();
                        let found = fs::read(path).unwrap();
                        assert_eq!(found, contents(found[0]));
                    }
                });
            }
        });
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
