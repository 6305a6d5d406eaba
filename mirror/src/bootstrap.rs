//! A standby's beginning: a snapshot of the home, its leases given their hold, restored by etcd's own
//! tool; and the check that a standby is a restore of this home.
//!
//! Invariants: nothing is called done that a kill could have left half; what is there and not noted as
//! ours, or was used since, is refused by name, never removed. A standby that the check lets through has at its own
//! revision what the home had. It knows no link and prints nothing.

mod check;
mod contents;
mod database;
mod error;
mod fetch;
mod plan;
mod restore;
mod restored;
mod room;
mod sample;
mod sink;
mod source;
mod state;
mod tool;

pub use check::{Difference, CheckError, Side, CheckedStandby, check};
pub use database::DatabaseError;
pub use error::BootstrapError;
pub use fetch::SnapshotInfo;
pub use plan::{Bootstrapped, Fetch, Plan, BootstrapOptions};
pub use restore::{Commands, LocalMembers, Member, MemberError};
pub(crate) use restore::drill_restore_arguments;
pub use restore::shell_command;
pub use source::{DownloadError, Download, ResumePoint, SnapshotSource, DirectSnapshots};
pub use tool::Tool;

/// Hears how far a bootstrap is. Bytes are told often: about every 32 KiB.
pub trait Progress: Send + Sync {
    /// What is being done now.
    fn step(&self, what: &str);
    /// Something worth knowing.
    fn note(&self, what: &str);
    /// Bytes of the snapshot that are here, and of the whole.
    fn bytes(&self, here: u64, whole: u64);
}

/// Reads an etcd database file, for `fuzz/`.
#[doc(hidden)]
pub fn fuzz_database(file: std::fs::File) {
    let _ = contents::look(file);
}
