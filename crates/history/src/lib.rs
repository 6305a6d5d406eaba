//! Browsing and editing keys, their history, and undo (decision 0031).
//!
//! A [`Job`] answers one [`protocol::HistoryRequest`] of an operator or a developer. It reads past revisions from a list of [`Past`]
//! sources, and shows them under the names of a [`Space`]: etcd's keys, or those of another protocol.
//! Its caller checks the permission to read. Writes are ordinary calls, which etcd checks.
//! For a developer, the job also applies [`Permissions`] to each name.

mod budget;
mod choice;
mod content;
mod edit;
mod etcd;
mod folders;
mod job;
mod look;
mod owners;
mod past;
mod permissions;
mod point;
pub mod protocol;
mod search;
mod shared;
mod space;
mod timelines;
mod undo;
mod versions;

pub use budget::{Budget, ITEM_BYTES, OverBudget, Room};
pub use etcd::{Claim, EtcdKeys, EtcdPast, Prefixed, RESERVED, write_guarded, write_with_versions};
pub use job::Job;
pub use meridian_runtime::audit::Author;
pub use past::{NOW, Past, PastError, Reach, Stamp, Stamps, Visitor};
pub use permissions::{Operation, Permissions};
pub use point::Point;
pub use shared::Manifest;
pub use space::{
    Decoder, Edit, Error, Item, Ownership, Selection, Space, Tree, TreeEntry, Written,
};
pub use versions::{Former, Versions};

/// Answers a request. Returns its last line, which the caller sends.
pub async fn run(job: &Job<'_>, command: &protocol::Command) -> Result<protocol::Line, Error> {
    match command {
        protocol::Command::List { after } => folders::list(job, after).await,
        protocol::Command::Search { text } => search::run(job, text).await,
        protocol::Command::Export => search::export(job).await,
        protocol::Command::History { since, until } => {
            look::history(job, since.as_deref(), until.as_deref()).await
        }
        protocol::Command::Undo(request) => undo::run(job, request).await,
        protocol::Command::Get => edit::get(job).await,
        protocol::Command::Write(request) => edit::write(job, request).await,
        protocol::Command::Owners => owners::list(job).await,
        protocol::Command::Titles | protocol::Command::Listeners => Err(Error::Other(
            "names: these have neither titles nor listeners".to_owned(),
        )),
        protocol::Command::Catalog(_) | protocol::Command::Instance(_) => Err(Error::Other(
            "names: only services have a catalog".to_owned(),
        )),
    }
}
