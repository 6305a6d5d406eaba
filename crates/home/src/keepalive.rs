//! Encodes and decodes the messages of a lease keepalive stream.

use bytes::Bytes;
use meridian_etcd_api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use meridian_keyspace::LeaseId;
use prost::Message;
use tonic::Code;

use crate::{CallError, Outcome, ResponseHeader};

/// A keepalive response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// The lease.
    pub lease: LeaseId,
    /// The new TTL in seconds, or zero if the lease does not exist.
    pub ttl: i64,
    /// The response header. etcd fills it in before it renews the lease.
    pub header: ResponseHeader,
}

/// Encodes a request.
pub fn encode_request(lease: LeaseId) -> Bytes {
    LeaseKeepAliveRequest { id: lease.get() }
        .encode_to_vec()
        .into()
}

/// Decodes a request.
pub fn decode_request(message: &[u8]) -> Result<LeaseId, CallError> {
    let invalid = |error| {
        CallError::new(
            Code::InvalidArgument,
            format!("keepalive request: {error}"),
            Outcome::Rejected,
        )
    };
    Ok(LeaseId::new(
        LeaseKeepAliveRequest::decode(message).map_err(invalid)?.id,
    ))
}

/// Encodes a response.
pub fn encode_response(&Renewal { lease, ttl, header }: &Renewal) -> Bytes {
    LeaseKeepAliveResponse {
        header: header.to_etcd(),
        id: lease.get(),
        ttl,
    }
    .encode_to_vec()
    .into()
}

/// Decodes a response.
pub fn decode_response(message: &[u8]) -> Result<Renewal, CallError> {
    let invalid = |error| {
        CallError::new(
            Code::Internal,
            format!("keepalive response: {error}"),
            Outcome::Unknown,
        )
    };
    let LeaseKeepAliveResponse { header, id, ttl } = Message::decode(message).map_err(invalid)?;
    Ok(Renewal {
        lease: LeaseId::new(id),
        ttl,
        header: ResponseHeader::from_etcd(header),
    })
}
