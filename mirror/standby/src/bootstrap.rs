//! Creates a standby cluster from a snapshot of the home, so that a mirror can continue from the snapshot's revision.
//!
//! 1. `plan` checks the home, the disk and what an earlier run has left.
//! 2. `download` fetches the snapshot and verifies its checksum.
//! 3. `snapshot` adds the *hold* to the TTL of every lease in the file: extra time, so that no lease expires on the standby while
//!    the mirror is down (see [`crate::leases`]).
//! 4. `restore` creates the members' data directories with etcd's own tool, or prints the commands that do so.
//!
//! A bootstrap can be killed at any point and run again. It never removes a file that it did not create, or a data directory that
//! etcd has used.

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
