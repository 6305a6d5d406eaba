//! The history of keys, and undo (decision 0031).
//!
//! A [`Job`] answers one [`protocol::HistoryRequest`] of an operator or a developer. It reads past revisions from a list of [`Past`]
//! sources, and shows them under the names of a [`Space`]: etcd's keys, or those of another protocol.
//! Its caller checks the permission to read. Writes are ordinary calls, which etcd checks.
//! For a developer, the job also applies [`Permissions`] to each name.

mod budget;
mod choice;
mod content;
mod etcd;
mod job;
mod look;
mod past;
mod permissions;
mod point;
pub mod protocol;
mod shared;
mod space;
mod timelines;
mod undo;
mod versions;

pub use budget::{Budget, ITEM_BYTES, OverBudget, Room};
pub use etcd::{
    CHANGED_MEANWHILE, Claim, EtcdKeys, EtcdPast, Prefixed, RESERVED, write_guarded,
    write_with_versions,
};
pub use job::{Items, Job};
pub use look::history;
pub use meridian_runtime::audit::Author;
pub use past::{NOW, Past, PastError, Reach, Stamp, Stamps, Visitor};
pub use permissions::{Operation, Permissions};
pub use point::{Point, format_revisions, format_time};
pub use shared::{Manifest, recent_stamps};
pub use space::{
    Decoder, Edit, Error, Item, LockState, Ownership, Selection, Space, Tree, TreeEntry, Written,
};
pub use undo::undo;
pub use versions::{Former, Versions};
