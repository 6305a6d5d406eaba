//! The disk of a simulated machine, in memory. Each change of a file is a step after which the simulation may crash the machine.

use std::{
    io::{self, ErrorKind},
    ops::Bound,
    path::{Path, PathBuf},
};

use super::state::{Env, Host};
use crate::disk::Disk;

pub(super) fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

impl Host {
    /// The file at `path`, or all files below it.
    pub(super) fn tree(&self, path: &str) -> Vec<String> {
        let later = self
            .files
            .range::<str, _>((Bound::Included(path), Bound::Unbounded));
        later
            .map(|(name, _)| name)
            .take_while(|name| name.starts_with(path))
            .filter(|name| matches!(name.as_bytes().get(path.len()), None | Some(b'/')))
            .cloned()
            .collect()
    }
}

impl Disk for Env {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let contents = self.lock()?.hosts[self.host].files.get(text(path)).cloned();
        contents.ok_or(ErrorKind::NotFound.into())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(!self.lock()?.hosts[self.host].tree(text(path)).is_empty())
    }

    fn list(&self, dir: &Path) -> Vec<PathBuf> {
        let files = self.state.lock().hosts[self.host].tree(text(dir));
        files.into_iter().map(PathBuf::from).collect()
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        self.lock().map(drop)
    }

    fn write(&self, path: &Path, contents: &[u8]) -> io::Result<()> {
        self.step(|state| {
            state.hosts[self.host]
                .files
                .insert(text(path).to_owned(), contents.to_vec());
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.step(|state| {
            let host = &mut state.hosts[self.host];
            let moved = host.tree(text(from));
            if moved.is_empty() {
                return Err(ErrorKind::NotFound.into());
            } else if host.tree(text(to)).iter().any(|name| name != text(to)) {
                return Err(ErrorKind::DirectoryNotEmpty.into());
            }
            for name in moved {
                let contents = host.files.remove(&name).unwrap();
                host.files
                    .insert(name.replacen(text(from), text(to), 1), contents);
            }
            Ok(())
        })?
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut files = self.lock()?.hosts[self.host].tree(text(path));
        fastrand::shuffle(&mut files);
        for name in files {
            self.step(|state| state.hosts[self.host].files.remove(&name))?;
        }
        Ok(())
    }
}
