//! What is known about past revisions, and the traits of those who know it.

use meridian_keyspace::{Change, KeyRange, Record, Revision};
use meridian_macros::async_trait;
use meridian_runtime::audit::Author;
use serde::{Deserialize, Serialize};

use crate::budget::{Budget, OverBudget};

/// What is known about a revision besides its events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stamp {
    /// When a node first saw the revision, in milliseconds since 1970.
    #[serde(rename = "time_ms", skip_serializing_if = "Option::is_none")]
    pub time_ms: Option<u64>,
    /// Who made it.
    #[serde(rename = "author", skip_serializing_if = "Option::is_none")]
    pub author: Option<Author>,
    /// If several writes share the revision, the number of the one that `author` has made.
    #[serde(skip)]
    pub write: Option<usize>,
}

/// No revision. A replica stamps it with the present, on the clock that its other times are from.
pub const NOW: Revision = Revision::ZERO;

/// Provides the stamps of revisions.
#[async_trait]
pub trait Stamps: Send + Sync + 'static {
    /// Returns one stamp for each of `revisions`, in the same order. What is unknown is left empty.
    ///
    /// An author is known once the write's response has passed, which can be a few milliseconds after the log
    /// has delivered the revision.
    async fn stamps(&self, revisions: &[Revision]) -> Vec<Stamp>;
}

/// A source of past revisions, such as the home or an archive. It checks no permissions.
#[async_trait]
pub trait Past: Send + Sync + 'static {
    /// Returns the source's name in messages, such as `etcd` or `the archive`.
    fn name(&self) -> &'static str;

    /// Whether each read first rebuilds a state, so that one long read costs less than several short ones.
    fn replays(&self) -> bool {
        false
    }

    /// Returns the intervals that the source can serve, oldest first.
    async fn reach(&self) -> Result<Vec<Reach>, PastError>;

    /// Visits the changes in `range` of the revisions after `after`, up to and including `until`, oldest first.
    /// Events have their previous records. Revisions without an event in `range` are left out. A source that stores
    /// no stamps leaves them empty.
    async fn changes(
        &self,
        range: &KeyRange,
        after: Revision,
        until: Revision,
        budget: &Budget,
        visit: Visitor<'_, (Change, Stamp)>,
    ) -> Result<(), PastError>;

    /// Visits the keys in `range` as they were at `revision`, in key order.
    async fn keys_at(
        &self,
        range: &KeyRange,
        revision: Revision,
        visit: Visitor<'_, Record>,
    ) -> Result<(), PastError>;

    /// Returns the last revision that was made at or before a time, in milliseconds since 1970.
    /// Returns `None` if the source's times do not reach back that far.
    async fn revision_at(&self, time_ms: u64) -> Result<Option<Revision>, PastError>;
}

/// An interval without gaps. A source has the keys at each of its revisions, and the changes after `first`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// The oldest revision.
    pub first: Revision,
    /// The newest revision.
    pub last: Revision,
}

/// Receives what a source reads. An error ends the read.
pub type Visitor<'a, T> = &'a mut (dyn FnMut(T) -> Result<(), PastError> + Send);

/// An error from reading the past.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PastError {
    /// The source does not have this revision.
    #[error("revision {0} is no longer available")]
    OutOfReach(Revision),
    /// The result exceeds the caller's limit.
    #[error(
        "these keys need more memory than this node has left for such requests. Choose a longer prefix or fewer revisions, or use a node with more memory"
    )]
    TooLarge,
    /// The source cannot be read.
    #[error("{0}")]
    Unavailable(String),
}

impl From<OverBudget> for PastError {
    fn from(OverBudget: OverBudget) -> Self {
        Self::TooLarge
    }
}
