//! Creates a standby from a snapshot of the home.
//!
//! A bootstrap downloads the snapshot, extends the TTLs of its leases by the hold (see
//! [`crate::leases`]), and restores it with etcd's own tool. It can be killed at any point and run
//! again. It never removes a file that it did not create, or a data directory that etcd has used.

pub(crate) mod bolt;
pub(crate) mod check;
mod create;
mod download;
mod error;
mod plan;
mod restore;
mod rewind;
mod snapshot;
mod state;
mod tool;
mod ttl_editor;

pub use bolt::DatabaseError;
pub use check::{CheckError, CheckedStandby, check};
pub use create::Image;
pub use download::{
    BootstrapProgress, DirectSnapshots, Download, DownloadError, ResumePoint, SnapshotSource,
};
pub use error::{BootstrapError, MemberError};
pub use plan::{BootstrapReport, Plan, SnapshotInfo};
pub use restore::{BootstrapOptions, Commands, Fetch, LocalMembers, Member, shell_command};
pub use rewind::rewind;
pub use snapshot::{ETCD_MINOR_MAX, database_revision, fuzz_database};
pub use tool::{Tool, bundled_program};
pub use ttl_editor::TtlEditor;
