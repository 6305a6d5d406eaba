//! A CA's files: `ca.crt`, `ca.key`, `ca.crl`, and `REGION/NAME.crt` and `.key` for each node.
//!
//! Files are replaced atomically, because nodes reload them. Keys are never readable by other users.

use std::{
    fs::{self, Permissions},
    io::{self, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};

use super::authority::{Authority, PemPair, Subject};

const KEY_MODE: u32 = 0o600;
const CERT_MODE: u32 = 0o644;

/// Enough for a revocation list with 70,000 entries.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// What to do if a file exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfExists {
    Fail,
    Replace,
}

impl IfExists {
    pub(super) fn from_force(force: bool) -> Self {
        if force { Self::Replace } else { Self::Fail }
    }
}

/// The paths for a node's `[link]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeFiles {
    pub(crate) ca: PathBuf,
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
}

pub(crate) struct CaDirectory {
    dir: PathBuf,
    authority: Authority,
}

impl CaDirectory {
    /// Fails if creating a CA and certificates for `nodes` would overwrite a file.
    pub(super) fn check_no_overwrite(
        dir: &Path,
        nodes: &[Subject],
        if_exists: IfExists,
    ) -> Result<()> {
        let nodes = nodes.iter().map(|subject| files_of(dir, subject));
        let all = nodes.flat_map(|files| [files.cert, files.key]);
        refuse_existing([ca(dir), ca_key(dir)].into_iter().chain(all), if_exists)
            .context("cannot create a CA (`meridian pki issue` adds a node to an existing one)")
    }

    pub(crate) fn create(dir: &Path, if_exists: IfExists) -> Result<Self> {
        refuse_existing([ca(dir), ca_key(dir)], if_exists)?;
        let (authority, files) = Authority::create()?;
        write_pair(&ca(dir), &ca_key(dir), &files, if_exists)?;
        let empty = authority.revocation_list(None, None)?;
        write(&crl(dir), &empty, CERT_MODE, IfExists::Replace)?;
        let dir = dir.to_owned();
        Ok(Self { dir, authority })
    }

    pub(crate) fn open(dir: &Path) -> Result<Self> {
        let shown = dir.display();
        let missing = || format!("no CA in {shown} (create one with `meridian pki init`)");
        let files = PemPair {
            cert: read(&ca(dir)).with_context(missing)?,
            key: read(&ca_key(dir)).with_context(missing)?,
        };
        let authority = Authority::open(&files).with_context(|| {
            format!("invalid CA in {shown} (replace it with `meridian pki init --force`)")
        })?;
        let dir = dir.to_owned();
        Ok(Self { dir, authority })
    }

    pub(crate) fn issue(&self, subject: &Subject, if_exists: IfExists) -> Result<NodeFiles> {
        let files = files_of(&self.dir, subject);
        refuse_existing([files.cert.clone(), files.key.clone()], if_exists)?;
        let issued = self.authority.issue(subject)?;
        write_pair(&files.cert, &files.key, &issued, if_exists)?;
        Ok(files)
    }

    /// Returns whether `subject` may access keys that the node's existing certificate excludes.
    pub(super) fn would_widen(&self, subject: &Subject) -> bool {
        let existing = read(&files_of(&self.dir, subject).cert);
        // A missing or damaged certificate must not prevent issuing a new one.
        existing.is_ok_and(|pem| subject.privilege.exceeds_prefixes_of(&pem).unwrap_or(false))
    }

    /// Adds the certificate in the file `certificate` to the revocation list.
    pub(super) fn revoke(&self, certificate: &Path) -> Result<()> {
        // Concurrent runs must not overwrite each other's list. Lock the directory, because the file is replaced.
        let context = || format!("cannot lock {}", self.dir.display());
        let lock = fs::File::open(&self.dir).with_context(context)?;
        lock.lock().with_context(context)?;
        let path = self.crl();
        let previous = path.exists().then(|| read(&path)).transpose()?;
        let list =
            (self.authority).revocation_list(previous.as_deref(), Some(&read(certificate)?))?;
        write(&path, &list, CERT_MODE, IfExists::Replace)
    }

    pub(super) fn crl(&self) -> PathBuf {
        crl(&self.dir)
    }

    pub(super) fn ca(&self) -> PathBuf {
        ca(&self.dir)
    }

    pub(super) fn ca_key(&self) -> PathBuf {
        ca_key(&self.dir)
    }
}

fn ca(dir: &Path) -> PathBuf {
    dir.join("ca.crt")
}

fn crl(dir: &Path) -> PathBuf {
    dir.join("ca.crl")
}

fn ca_key(dir: &Path) -> PathBuf {
    dir.join("ca.key")
}

/// Each region has a subdirectory, so that two nodes never share a file name.
fn files_of(dir: &Path, subject: &Subject) -> NodeFiles {
    let region = dir.join(&subject.node.region);
    let name = &subject.node.name;
    NodeFiles {
        ca: ca(dir),
        cert: region.join(format!("{name}.crt")),
        key: region.join(format!("{name}.key")),
    }
}

fn refuse_existing(paths: impl IntoIterator<Item = PathBuf>, if_exists: IfExists) -> Result<()> {
    let conflicts: Vec<String> = paths
        .into_iter()
        .filter(|path| path.symlink_metadata().is_ok())
        .map(|path| path.display().to_string())
        .collect();
    if conflicts.is_empty() || if_exists == IfExists::Replace {
        return Ok(());
    }
    bail!(
        "files exist: {}; --force overwrites them",
        conflicts.join(", ")
    )
}

fn read(path: &Path) -> Result<String> {
    let context = || format!("read {}", path.display());
    let bytes = fs::metadata(path).with_context(context)?.len();
    if bytes > FILE_BYTES_MAX {
        bail!("{} is too large for a PEM file", path.display());
    }
    fs::read_to_string(path).with_context(context)
}

fn write_pair(cert: &Path, key: &Path, issued: &PemPair, if_exists: IfExists) -> Result<()> {
    if let Some(parent) = cert.parent() {
        fs::create_dir_all(parent)
            .with_context(|| format!("cannot create {}", parent.display()))?;
    }
    write(key, &issued.key, KEY_MODE, if_exists)?;
    write(cert, &issued.cert, CERT_MODE, if_exists)
}

fn write(path: &Path, text: &str, mode: u32, if_exists: IfExists) -> Result<()> {
    let write = || -> io::Result<fs::File> {
        let mut file = tempfile::Builder::new()
            .permissions(Permissions::from_mode(mode))
            .tempfile_in(path.parent().unwrap_or(path))?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        Ok(match if_exists {
            IfExists::Replace => file.persist(path)?,
            IfExists::Fail => file.persist_noclobber(path)?,
        })
    };
    write().with_context(|| format!("cannot write {}", path.display()))?;
    Ok(())
}
