//! Between what a home speaks of and what goes over the wire.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use meridian_home::{CallError, HomeStatus, EndpointStatus, ResponseHeader, Outcome, WatchError};
use meridian_keyspace::Revision;
use tonic::{Code, metadata::MetadataMap};

use crate::link::{
    QuotaExceeded,
    wire::{MetadataEntry, Failure, HomeDescription, HomeEndpoint, ReadIndex},
};

/// How a fate is written.
const NOT_SENT: i32 = 1;
const REFUSED: i32 = 2;
const UNKNOWN: i32 = 3;

/// Metadata is not what a header can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the metadata has a key or a value that no header can hold")]
pub(super) struct InvalidMetadata;

pub(super) fn entries(metadata: &MetadataMap) -> Vec<MetadataEntry> {
    let entry = |(key, value): (&HeaderName, &HeaderValue)| MetadataEntry {
        key: key.as_str().to_owned(),
        value: Bytes::copy_from_slice(value.as_bytes()),
    };
    metadata.as_ref().iter().map(entry).collect()
}

pub(super) fn metadata(entries: Vec<MetadataEntry>) -> Result<MetadataMap, InvalidMetadata> {
    let mut headers = HeaderMap::with_capacity(entries.len());
    for MetadataEntry { key, value } in entries {
        let key = HeaderName::from_bytes(key.as_bytes()).map_err(|_| InvalidMetadata)?;
        let value = HeaderValue::from_maybe_shared(value).map_err(|_| InvalidMetadata)?;
        headers.try_append(key, value).map_err(|_| InvalidMetadata)?;
    }
    Ok(MetadataMap::from_headers(headers))
}

pub(super) fn failure(error: &CallError) -> Failure {
    Failure {
        code: error.code as i32,
        message: error.message.clone(),
        metadata: entries(&error.metadata),
        outcome: match error.outcome {
            Outcome::NotSent => NOT_SENT,
            Outcome::Rejected => REFUSED,
            Outcome::Unknown => UNKNOWN,
        },
        compacted: None,
    }
}

pub(super) fn call_error(failure: Failure) -> CallError {
    let Failure {
        code,
        message,
        metadata: entries,
        outcome,
        compacted: _,
    } = failure;
    CallError {
        code: Code::from_i32(code),
        message,
        metadata: metadata(entries).unwrap_or_default(),
        outcome: match outcome {
            NOT_SENT => Outcome::NotSent,
            REFUSED => Outcome::Rejected,
            _ => Outcome::Unknown,
        },
    }
}

pub(super) fn follow_failure(error: &WatchError) -> Failure {
    match error {
        WatchError::Call(error) => failure(error),
        WatchError::Compacted { compacted } => Failure {
            code: Code::OutOfRange as i32,
            message: error.to_string(),
            metadata: Vec::new(),
            outcome: REFUSED,
            compacted: Some(compacted.get()),
        },
    }
}

pub(super) fn follow_error(failure: Failure) -> WatchError {
    match failure.compacted {
        Some(compacted) => WatchError::Compacted {
            compacted: Revision::new(compacted),
        },
        None => call_error(failure).into(),
    }
}

pub(super) fn home_facts(header: ResponseHeader) -> ReadIndex {
    let ResponseHeader {
        cluster_id,
        member_id,
        raft_term,
        revision,
    } = header;
    ReadIndex {
        cluster_id,
        member_id,
        raft_term,
        revision: revision.get(),
    }
}

pub(super) fn header(header: ReadIndex) -> ResponseHeader {
    let ReadIndex {
        cluster_id,
        member_id,
        raft_term,
        revision,
    } = header;
    ResponseHeader {
        cluster_id,
        member_id,
        raft_term,
        revision: Revision::new(revision),
    }
}

pub(super) fn home_description(description: HomeStatus) -> HomeDescription {
    let HomeStatus {
        kind,
        replicated,
        version,
        endpoints,
    } = description;
    let endpoint = |status: EndpointStatus| {
        let EndpointStatus {
            url,
            version,
            healthy,
            last_error,
            warning,
        } = status;
        HomeEndpoint {
            url,
            version,
            healthy,
            last_error,
            warning,
        }
    };
    HomeDescription {
        kind: kind.to_owned(),
        replicated,
        version,
        endpoints: endpoints.into_iter().map(endpoint).collect(),
    }
}

pub(super) fn description(told: HomeDescription) -> HomeStatus {
    let HomeDescription {
        kind,
        replicated,
        version,
        endpoints,
    } = told;
    let status = |endpoint: HomeEndpoint| {
        let HomeEndpoint {
            url,
            version,
            healthy,
            last_error,
            warning,
        } = endpoint;
        EndpointStatus {
            url,
            version,
            healthy,
            last_error,
            warning,
        }
    };
    HomeStatus {
        kind: match kind.as_str() {
            "etcd" => "etcd",
            "embedded" => "embedded",
            _ => "of a kind that this release does not know",
        },
        replicated,
        version,
        endpoints: endpoints.into_iter().map(status).collect(),
    }
}

/// The failure of a stream that exceeds a quota. Clients retry after `Unavailable`.
pub(super) fn over_quota(_: QuotaExceeded) -> Failure {
    let text = "meridian: this gateway has too many or unread streams at its hub; retry later";
    failure(&CallError::new(Code::Unavailable, text, Outcome::Rejected))
}
