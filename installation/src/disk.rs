//! The file operations of this crate, behind the `Disk` trait, so that tests can use a disk in memory and crash after any change.

use std::{
    fmt::Debug,
    fs::{self, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use tokio::runtime::{Handle, RuntimeFlavor};

/// A file system. All methods block. Writes, renames and removals are durable when they return.
pub(crate) trait Disk: Debug + Send + Sync {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Returns the entries of a directory, or none if it cannot be read.
    fn list(&self, dir: &Path) -> Vec<PathBuf>;

    /// Creates a directory and its parents, for their owner only.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Creates or replaces a file atomically.
    fn write(&self, path: &Path, contents: &[u8]) -> io::Result<()>;

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file or a directory, if it exists. A crash can leave a part of a directory.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Like [`Self::write`], but does nothing if the file already has these contents.
    fn update(&self, path: &Path, contents: &[u8]) -> io::Result<()> {
        match self.read(path) {
            Ok(old) if old == contents => Ok(()),
            _ => self.write(path, contents),
        }
    }

    fn read_text(&self, path: &Path) -> io::Result<String> {
        String::from_utf8(self.read(path)?).map_err(io::Error::other)
    }
}

/// The machine's own file system.
#[derive(Debug)]
pub(crate) struct LocalDisk;

impl Disk for LocalDisk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn list(&self, dir: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
    }

    fn write(&self, path: &Path, contents: &[u8]) -> io::Result<()> {
        meridian_runtime::replace_file(path, contents)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)?;
        sync_parent(to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        match path.is_dir() {
            true => fs::remove_dir_all(path)?,
            false if path.exists() => fs::remove_file(path)?,
            false => return Ok(()),
        }
        sync_parent(path)
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.with_file_name("."))?.sync_all()
}

/// Runs file operations without delaying the runtime's other tasks.
///
/// The thread that starts the etcd members must not call this. The runtime may then replace that thread, and the kernel
/// kills etcd when the thread that has started it ends.
pub(crate) fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => work(),
        _ => tokio::task::block_in_place(work),
    }
}
