//! The archive of snapshots and of the log, and restores from it (decisions 0030 and 0038).
//!
//! An archive is one chain of numbered objects under `log/`. An archiver appends to it with a conditional put, so
//! any number of them can run. Snapshots and users are under `data/`, and count once the chain refers to them.

/// Runs a statement while a test has planted the bug. Other builds contain nothing of it.
macro_rules! planted {
    ($bug:ident, $statement:stmt) => {
        #[cfg(test)]
        if $crate::simulation::Bug::$bug.is_planted() {
            $statement
        }
    };
}

mod archiver;
mod catalog;
mod clock;
mod format;
mod later;
mod owner;
mod past;
mod polls;
mod replay;
mod restore;
mod retention;
mod session;
#[cfg(test)]
mod simulation;
mod source;
mod status;
mod store;
mod timeline;
mod upkeep;

pub use archiver::Archiver;
pub use catalog::{Archive, Window};
pub use format::TestRestore;
pub use later::LaterStep;
pub use restore::{AUTH_BUMP, Plan, Target};
pub use source::{Owner, Source};
pub use status::{ArchiveStatus, format_time};
pub use store::{ArchiveError, Store, fuzz};
