//! Support for synchronous mode: its request metadata, and helpers that find out which revision or lease change
//! a standby must store before a response is released.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_etcd_api::{
    Method, Service,
    etcdserverpb::{LeaseGrantResponse, LeaseRevokeRequest, RangeRequest, RangeResponse},
    fields::header_revision,
};
use meridian_keyspace::{KeyRange, LeaseId, Revision};
use meridian_macros::async_trait;
use prost::Message;
use tokio::time::Instant;

use crate::{
    api::{Home, HomeStatus, RangeChanges, ReadIndex, WatchError},
    call::{Call, CallError, Durability, Replies, Reply, ResponseHeader, StreamCall, decode},
};

/// The request metadata and HTTP header with which a client selects a write's [`Durability`].
pub const DURABILITY: &str = "meridian-durability";

const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(4);

/// Parses a value of [`DURABILITY`].
pub fn parse(value: &[u8]) -> Option<Durability> {
    match value {
        b"home" => Some(Durability::Home),
        b"standby" => Some(Durability::Standby),
        _ => None,
    }
}

/// Whether a standby can confirm the effect of a write with this method.
pub fn is_mirrored(method: Method) -> bool {
    method != Method::KvCompact
        && !matches!(method.service(), Service::Cluster | Service::Maintenance)
}

/// Returns the highest revision that a response depends on. `None` if the header's revision may be too low:
/// etcd fills in some headers before it executes the request.
pub fn revealed_revision(method: Method, response: &[u8]) -> Option<Revision> {
    match (method.service(), method) {
        (Service::Lease | Service::Lock | Service::Election, _)
        | (_, Method::KvRangeStream | Method::MaintenanceSnapshot) => None,
        _ => Some(header_revision(response).unwrap_or_default()),
    }
}

/// The grant or revocation of a lease. The log contains neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseChange {
    /// The lease.
    pub id: LeaseId,
    /// The granted TTL in seconds, or `None` if the lease was revoked.
    pub ttl: Option<i64>,
}

impl LeaseChange {
    /// Returns the change that a successful call has made, if any.
    pub fn of(method: Method, request: &[u8], response: &[u8]) -> Option<Self> {
        let (id, ttl) = match method {
            Method::LeaseGrant => LeaseGrantResponse::decode(response)
                .ok()
                .map(|granted| (granted.id, Some(granted.ttl)))?,
            Method::LeaseRevoke => (LeaseRevokeRequest::decode(request).ok()?.id, None),
            _ => return None,
        };
        Some(Self {
            id: LeaseId::new(id),
            ttl,
        })
    }
}

/// A [`Home`] that sets [`Call::is_ungated`] for unary calls and read indexes. A site's mirror needs it. Otherwise the
/// hub would hold back the responses until that same mirror has stored their revisions.
pub struct UngatedHome(pub Arc<dyn Home>);

#[async_trait]
impl Home for UngatedHome {
    fn generation(&self) -> u64 {
        self.0.generation()
    }

    fn failover_timeout(&self) -> std::time::Duration {
        self.0.failover_timeout()
    }

    fn describe(&self) -> HomeStatus {
        self.0.describe()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        self.0
            .unary(Call {
                is_ungated: true,
                ..call
            })
            .await
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.0.stream(call).await
    }

    /// Sends an anonymous range request instead, because [`Home::read_index`] is always gated.
    async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
        let request = RangeRequest {
            key: Bytes::from_static(&[0]),
            count_only: true,
            ..RangeRequest::default()
        };
        let call = Call {
            deadline: Some(Instant::now() + READ_INDEX_TIMEOUT),
            ..Call::encode(Method::KvRange, &request)
        };
        let response: RangeResponse = decode(self.unary(call).await?.message)?;
        Ok(ResponseHeader::from_etcd(response.header))
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        self.0.watch_range(range, from).await
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.0.auth_enabled().await
    }
}
