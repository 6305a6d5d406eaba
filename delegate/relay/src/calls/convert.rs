//! Converts calls, errors and status between the types of the `Home` trait and the messages that travel between a node and its hub.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use meridian_home::{
    Call, CallError, Durability, EndpointStatus, HomeStatus, Method, Outcome, ResponseHeader,
    WatchError, certificate_user,
};
use meridian_keyspace::Revision;
use meridian_link::QuotaExceeded;
use meridian_runtime::{audit::Author, limits::Origin};
use tokio::time::Instant;
use tonic::{Code, metadata::MetadataMap};

use crate::wire::{
    CallHead, Failure, HomeDescription, HomeEndpoint, HomeHeader, MetadataEntry, ResponseBody,
};

const NOT_SENT: i32 = 1;
const REJECTED: i32 = 2;
const UNKNOWN: i32 = 3;

/// A response, with the payload frame that follows [`ResponseBody::Success`].
pub(super) type UnaryResult = Result<(ResponseBody, Option<Bytes>), CallError>;

pub(crate) fn encode_metadata(metadata: &MetadataMap) -> Vec<MetadataEntry> {
    let entry = |(key, value): (&HeaderName, &HeaderValue)| MetadataEntry {
        key: key.as_str().to_owned(),
        value: Bytes::copy_from_slice(value.as_bytes()),
    };
    metadata.as_ref().iter().map(entry).collect()
}

/// Returns `None` if the entries are not valid HTTP headers.
pub(crate) fn decode_metadata(entries: Vec<MetadataEntry>) -> Option<MetadataMap> {
    let mut headers = HeaderMap::try_with_capacity(entries.len()).ok()?;
    for MetadataEntry { key, value } in entries {
        let key = HeaderName::from_bytes(key.as_bytes()).ok()?;
        let value = HeaderValue::from_maybe_shared(value).ok()?;
        headers.try_append(key, value).ok()?;
    }
    // A peer must not name a certificate's user through metadata. The hub sets this key itself, after it has checked the
    // peer's rights.
    headers.remove(certificate_user::KEY);
    Some(MetadataMap::from_headers(headers))
}

impl CallHead {
    pub(super) fn new(method: Method, metadata: &MetadataMap, deadline: Option<Instant>) -> Self {
        // The timeout is rounded up, so that the hub never gives up before the client does.
        let timeout_ms = deadline.map(|deadline| {
            let remaining = deadline.saturating_duration_since(Instant::now());
            u64::try_from(remaining.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
        });
        Self {
            method: method.path().to_owned(),
            metadata: encode_metadata(metadata),
            timeout_ms,
            certificate_user: certificate_user::of(metadata),
            ..Self::default()
        }
    }

    pub(super) fn of(call: &Call) -> Self {
        Self {
            needs_standby: call.durability == Durability::Standby,
            is_ungated: call.is_ungated,
            is_unreplicated: call.is_unreplicated(),
            user: call.origin.user,
            address: call.origin.address,
            connection: call.origin.connection,
            author: (call.author.iter().flat_map(|author| author.fields()))
                .map(str::to_owned)
                .collect(),
            spares_reserved_keys: call.spares_reserved_keys,
            ..Self::new(call.method, &call.metadata, call.deadline)
        }
    }

    pub(super) fn into_call(self, message: Bytes) -> Result<Call, CallError> {
        let Some(method) = Method::from_path(&self.method) else {
            let text = format!("the hub does not support {}; upgrade it", self.method);
            return Err(CallError::new(Code::Unimplemented, text, Outcome::NotSent));
        };
        let invalid =
            || CallError::new(Code::InvalidArgument, "invalid metadata", Outcome::NotSent);
        let remaining = self.timeout_ms.map(Duration::from_millis);
        Ok(Call {
            method,
            metadata: decode_metadata(self.metadata).ok_or_else(invalid)?,
            message,
            deadline: remaining.and_then(|remaining| Instant::now().checked_add(remaining)),
            durability: match self.needs_standby {
                true => Durability::Standby,
                false if self.is_unreplicated => Durability::Unreplicated,
                false => Durability::Home,
            },
            is_ungated: self.is_ungated,
            send_by: None,
            early_reply: None,
            spares_reserved_keys: self.spares_reserved_keys,
            author: if self.author.is_empty() {
                None
            } else {
                let fields = self.author.iter().map(String::as_str);
                Some(Arc::new(Author::from_fields(fields)))
            },
            origin: Origin {
                node: 0,
                user: self.user,
                address: self.address,
                connection: self.connection,
            },
        })
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self {
            code: error.code as i32,
            message: error.message,
            metadata: encode_metadata(&error.metadata),
            outcome: match error.outcome {
                Outcome::NotSent => NOT_SENT,
                Outcome::Rejected => REJECTED,
                Outcome::Unknown => UNKNOWN,
            },
            compacted: None,
        }
    }
}

impl From<Failure> for CallError {
    fn from(failure: Failure) -> Self {
        Self {
            code: Code::from_i32(failure.code),
            message: failure.message,
            metadata: decode_metadata(failure.metadata).unwrap_or_default(),
            outcome: match failure.outcome {
                NOT_SENT => Outcome::NotSent,
                REJECTED => Outcome::Rejected,
                _ => Outcome::Unknown,
            },
        }
    }
}

impl From<WatchError> for Failure {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Call(error) => error.into(),
            WatchError::Compacted { compacted } => Self {
                compacted: Some(compacted.get()),
                ..CallError::new(Code::OutOfRange, error.to_string(), Outcome::Rejected).into()
            },
        }
    }
}

impl From<Failure> for WatchError {
    fn from(failure: Failure) -> Self {
        match failure.compacted.map(Revision::new) {
            Some(compacted) => Self::Compacted { compacted },
            None => Self::Call(failure.into()),
        }
    }
}

impl From<QuotaExceeded> for Failure {
    /// Uses the code `Unavailable`, because clients retry after that code.
    fn from(_: QuotaExceeded) -> Self {
        let text = "meridian: this gateway has too many open streams, or too much unread data, at its hub; retry later";
        CallError::new(Code::Unavailable, text, Outcome::Rejected).into()
    }
}

impl From<ResponseHeader> for HomeHeader {
    fn from(header: ResponseHeader) -> Self {
        Self {
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            raft_term: header.raft_term,
            revision: header.revision.get(),
        }
    }
}

impl From<HomeHeader> for ResponseHeader {
    fn from(header: HomeHeader) -> Self {
        Self {
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            raft_term: header.raft_term,
            revision: Revision::new(header.revision),
        }
    }
}

impl HomeDescription {
    pub(super) fn of(home: &dyn meridian_home::Home) -> Self {
        let status = home.describe();
        let endpoints = status.endpoints.into_iter().map(|endpoint| HomeEndpoint {
            url: endpoint.url,
            version: endpoint.version,
            healthy: endpoint.healthy,
            last_error: endpoint.last_error,
            warning: endpoint.warning,
        });
        Self {
            kind: status.kind,
            replicated: status.replicated,
            version: status.version,
            endpoints: endpoints.collect(),
            alarms: status.alarms.into_iter().map(i32::from).collect(),
            generation: home.generation(),
            failover_timeout_ms: home.failover_timeout().as_millis() as u32,
        }
    }
}

impl From<HomeDescription> for HomeStatus {
    fn from(status: HomeDescription) -> Self {
        let endpoints = status.endpoints.into_iter().map(|endpoint| EndpointStatus {
            url: endpoint.url,
            version: endpoint.version,
            revision: None,
            healthy: endpoint.healthy,
            last_error: endpoint.last_error,
            warning: endpoint.warning,
        });
        let alarms = status.alarms.into_iter();
        Self {
            kind: status.kind,
            replicated: status.replicated,
            version: status.version,
            endpoints: endpoints.collect(),
            alarms: alarms.filter_map(|alarm| alarm.try_into().ok()).collect(),
        }
    }
}
