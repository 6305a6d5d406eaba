//! Why a bootstrap ended, and what to do.

use std::{
    io,
    path::{Path, PathBuf},
};

use meridian_home::CallError;
use meridian_keyspace::Revision;

use super::{DatabaseError, MemberError};
use crate::leases::MARKER;

/// Why a bootstrap ended. After every one but [`BootstrapError::Damaged`], what has been downloaded
/// stays, and the next run goes on with it.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The members are not well described.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// A file or directory.
    #[error("cannot use {path}")]
    Io {
        /// Which.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The home cannot be asked.
    #[error("the home cannot be asked; check that it runs and that [home] or [link] lead to it")]
    Home(#[from] CallError),
    /// Another bootstrap works on the file.
    #[error(
        "another bootstrap, or a restore that one has started, is at work on {0}; wait for it, or name another file with --to"
    )]
    Busy(PathBuf),
    /// A file that is not ours.
    #[error(
        "{0} exists and no bootstrap's note is beside it; remove it, or name another with --to"
    )]
    Foreign(PathBuf),
    /// Some members would begin from another file than the others.
    #[error(
        "only some of the members are restored here, and all must begin from the same file: run this once without --data-dir and --only, which fetches it; copy {0} to the machine of each member, and name it there with --snapshot"
    )]
    PartialRestore(PathBuf),
    /// A copied file that is not of this home.
    #[error(
        "{0} is at revision {1}, which the home has not reached: it is no snapshot of this home; fetch one without --snapshot, and copy it to the machine of each member"
    )]
    Ahead(PathBuf, Revision),
    /// A copied file that is not what was copied.
    #[error("{0} is damaged (its SHA-256 differs): copy it again")]
    BadCopy(PathBuf),
    /// A data directory.
    #[error(
        "data directory {0} exists; stop the etcd that uses it and remove it, or name another with --data-dir"
    )]
    Exists(PathBuf),
    /// A data directory that is ours no longer.
    #[error(
        "data directory {0} was made by an earlier run of this, and an etcd has used it since; stop that etcd and remove it, or name another with --data-dir"
    )]
    Used(PathBuf),
    /// The disk is too small.
    #[error(
        "{dir} has {free} bytes free and {wanted} are needed; make room, or name another place with --to or --data-dir"
    )]
    NoSpace {
        /// Where.
        dir: PathBuf,
        /// What is needed.
        wanted: u64,
        /// What is there.
        free: u64,
    },
    /// It was cut too often.
    #[error(
        "the snapshot was cut off again and again: {0}; run it again when the way is better, it goes on"
    )]
    Interrupted(String),
    /// It cannot be had.
    #[error("the snapshot is refused: {0}; once that is mended, run this again")]
    Refused(String),
    /// The hash is another than etcd told.
    #[error(
        "what arrived is not what was sent (its SHA-256 differs); it was removed, run it again"
    )]
    Damaged,
    /// The file is not known.
    #[error(
        "the snapshot cannot be prepared; run this again with --fresh to fetch it anew, and if that does not help, report it with the home's version"
    )]
    Database(#[from] DatabaseError),
    /// A mirror of a standby.
    #[error(
        "the home is itself a standby (its leases have a mirror's hold): promote it first with `meridian mirror promote`, or mirror its own home. If it is none, and logical mirrors alone write into it, an earlier release of them has left the mark of a standby there: once all of them run this release, remove it (etcdctl lease revoke {:x}) and run this again",
        MARKER.get()
    )]
    HomeIsStandby,
    /// A ready file without a marker.
    #[error(
        "the leases in the snapshot's file have no hold: no bootstrap made it, or it was changed since; fetch one with another --to"
    )]
    NoHold,
    /// No tool, or one that does not fit.
    #[error("{0}")]
    Tool(String),
    /// The tool failed.
    #[error("`{command}` failed: {told}")]
    Restore {
        /// As it was run.
        command: String,
        /// The end of what it said.
        told: String,
    },
}

impl BootstrapError {
    pub(super) fn io(path: &Path, source: io::Error) -> Self {
        Self::Io {
            path: path.to_owned(),
            source,
        }
    }
}
