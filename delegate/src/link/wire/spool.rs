//! Messages that open the home's database file.

use super::MetadataEntry;

/// Asks for the home's database, or for the rest of one. The bytes follow the answer, as they are.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SpoolRequest {
    /// Which was begun; zero: none.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Bytes of it that have arrived.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// The credentials of who asks, for the home.
    #[prost(message, repeated, tag = "3")]
    pub metadata: Vec<MetadataEntry>,
}

/// Bytes follow.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SpoolHead {
    /// Which.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// From where: zero if it is another than was asked for.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// Bytes of the whole.
    #[prost(uint64, tag = "3")]
    pub size: u64,
}

/// Nothing follows.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SpoolRejection {
    /// Why, and what to do.
    #[prost(string, tag = "1")]
    pub reason: String,
    /// Whether asking again may help.
    #[prost(bool, tag = "2")]
    pub retryable: bool,
}

/// The answer to [`SpoolRequest`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SpoolReply {
    /// What it says; none if this release does not know it.
    #[prost(oneof = "spool_reply::Body", tags = "1, 2")]
    pub body: Option<spool_reply::Body>,
}

/// The kinds of [`SpoolReply`].
pub mod spool_reply {
    /// What the answer says.
    #[derive(Clone, PartialEq, Eq, prost::Oneof)]
    pub enum Body {
        /// Bytes follow.
        #[prost(message, tag = "1")]
        Head(super::SpoolHead),
        /// Nothing follows.
        #[prost(message, tag = "2")]
        Refused(super::SpoolRejection),
    }
}
