//! Warns of paths that work for a command, but not in the sandbox of `deploy/package/meridian.service`.

use std::path::{Path, PathBuf};

use meridian_admin::client::DEFAULT_DIR;
use meridian_installation::Directory;

use crate::command::show_warning;

/// `ProtectHome`.
const HIDDEN: [&str; 3] = ["/home", "/root", "/run/user"];
/// `PrivateTmp`.
const PRIVATE: [&str; 2] = ["/tmp", "/var/tmp"];
/// `ReadWritePaths` and `StateDirectory`.
const WRITABLE: [&str; 4] = ["/mnt", "/srv", "/var/backups", DEFAULT_DIR];

/// Warns if the service of `dir` would not find `program`.
pub(super) fn check_program(dir: &Directory, program: &Path) {
    let target = program.canonicalize().ok();
    let mut paths = target.as_deref().into_iter().chain([program]);
    if is_service(dir) && paths.any(|path| is_below(path, &HIDDEN) || is_below(path, &PRIVATE)) {
        show_warning(&format!(
            "the systemd service cannot see {}. Move etcd and its tools to /opt or /usr/local/bin, and set etcd.binary in {}",
            program.display(),
            dir.path(Directory::CONFIG).display()
        ));
    }
}

/// Warns if the service of `dir` could not write the archive at `url`, or would lose it.
pub(super) fn check_archive(dir: &Directory, url: &str) {
    check_archive_lasts(dir, url);
    if let Some(path) = directory_of(url)
        && is_service(dir)
        && !is_below(&path, &WRITABLE)
        && !is_below(&path, &PRIVATE)
    {
        show_warning(&format!(
            "by default, the systemd service cannot write to {}. Set archive.url to a directory below /mnt, /srv or /var/backups",
            path.display()
        ));
    }
}

/// Warns if the service of `dir` would lose the archive at `url`. Its own trial write succeeds there.
pub(crate) fn check_archive_lasts(dir: &Directory, url: &str) {
    if let Some(path) = directory_of(url)
        && is_service(dir)
        && is_below(&path, &PRIVATE)
    {
        show_warning(&format!(
            "systemd deletes the service's {} whenever it stops. Set archive.url to a directory below /mnt, /srv or /var/backups",
            path.display()
        ));
    }
}

fn directory_of(url: &str) -> Option<PathBuf> {
    let path = Path::new(url.strip_prefix("file://")?);
    Some(path.canonicalize().unwrap_or_else(|_| path.to_owned()))
}

/// The second test is that of `sd_booted(3)`. The container image uses the same directory without systemd.
fn is_service(dir: &Directory) -> bool {
    dir.path("") == Path::new(DEFAULT_DIR) && Path::new("/run/systemd/system").is_dir()
}

fn is_below(path: &Path, roots: &[&str]) -> bool {
    roots.iter().any(|root| path.starts_with(root))
}
