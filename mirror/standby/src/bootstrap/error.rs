//! The errors of a bootstrap, which creates a standby from a snapshot of the home.
//!
//! `meridian mirror bootstrap` prints them to the operator, so each message also says what to do next.

use std::{
    io,
    path::{Path, PathBuf},
};

use meridian_advice::Advice;
use meridian_home::CallError;
use meridian_keyspace::Revision;

use super::bolt::DatabaseError;
use crate::leases::hold::MARKER;

/// A bootstrap failed. The next run resumes the download, unless it was damaged.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum BootstrapError {
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error("cannot access {path}")]
    Io { path: PathBuf, source: io::Error },
    #[error("cannot reach the home. Check that it is running, and run `{doctor}`", doctor = Advice::Doctor)]
    Home(#[from] CallError),
    #[error(
        "{0} is in use by another bootstrap or its restore. Wait for it, or choose \
             another file with --to"
    )]
    Busy(PathBuf),
    #[error("{0}")]
    State(String),
    #[error(
        "{0} exists and was not created by a bootstrap. Remove it, or choose another file with --to"
    )]
    Foreign(PathBuf),
    #[error(
        "all members must be restored from the same snapshot. First run this without \
             --data-dir and --only. Then copy {0} to each member's machine and pass it \
             with --snapshot"
    )]
    PartialRestore(PathBuf),
    #[error(
        "{0} is not a snapshot of this home, which has not reached revision {1}. Run \
             this without --snapshot, and copy the new file to each member's machine"
    )]
    Ahead(PathBuf, Revision),
    #[error("{0} is damaged: its SHA-256 does not match. Copy it again")]
    BadCopy(PathBuf),
    #[error(
        "data directory {0} exists. Stop the etcd that uses it and remove it, or \
             choose another with --data-dir"
    )]
    Exists(PathBuf),
    #[error(
        "data directory {0} has been used by etcd since the last bootstrap. Stop \
             that etcd and remove the directory, or choose another with --data-dir"
    )]
    Used(PathBuf),
    #[error(
        "{dir} has {free} bytes free, but {needed} are needed. Free some space, or \
             choose another location with --to or --data-dir"
    )]
    NoSpace {
        dir: PathBuf,
        needed: u64,
        free: u64,
    },
    #[error("the download failed repeatedly: {0}. Run this again to resume it")]
    Interrupted(String),
    #[error("the snapshot request was refused: {0}")]
    Refused(String),
    #[error("the download was damaged (wrong SHA-256) and was deleted. Run this again")]
    Damaged,
    #[error(
        "cannot prepare the snapshot. Run this again with --fresh. If that fails \
             too, report a bug and include the home's etcd version"
    )]
    Database(#[from] DatabaseError),
    #[error(
        "the home is itself a standby. Run `{mirror_promote}` on it, or \
             mirror its home instead. If only logical mirrors write to it, an older \
             release has left a marker lease there: upgrade those mirrors, then revoke \
             the lease (etcdctl lease revoke {MARKER})", mirror_promote = Advice::MirrorPromote
    )]
    HomeIsStandby,
    #[error(
        "the snapshot's leases have no hold, so a bootstrap did not prepare this \
             file. Fetch a new one with a different --to"
    )]
    NoHold,
    #[error("{0}")]
    Tool(String),
    #[error("`{command}` failed: {output}")]
    Restore { command: String, output: String },
}

/// The list of members is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum MemberError {
    #[error("invalid member \"{0}\". Use name=http://host:port, with the member's peer URL")]
    Malformed(String),
    #[error("no members given. Add each with --member name=http://host:port")]
    None,
    #[error("member \"{0}\" has the same name or URL as another member")]
    Duplicate(String),
    #[error("member \"{0}\" is not listed in --member")]
    Unknown(String),
}

pub(super) type Result<T, E = BootstrapError> = std::result::Result<T, E>;

pub(super) fn io_error(path: &Path) -> impl Fn(io::Error) -> BootstrapError {
    move |source| BootstrapError::Io {
        path: path.to_owned(),
        source,
    }
}
