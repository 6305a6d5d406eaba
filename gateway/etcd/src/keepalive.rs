//! `Lease.LeaseKeepAlive`: one answer for each request, in order, each confirmed by the home.
//!
//! Half-closing finishes the answers outstanding and ends well, as with etcd.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_engine::{Engine, Mode};
use meridian_etcd_api::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, ResponseHeader,
};
use meridian_keyspace::{LeaseId, Revision};
use meridian_runtime::limits::{Charge, LimitExceeded, Resource};
use prost::Message;
use tonic::Code;

use crate::{
    body::Frames,
    call::{Call, ServedBy},
    failure::Failure,
    stream::{self as streams, ReplyStream, Requests, Until},
    wire,
};

/// Renewals of one stream that wait for the home at one time; further requests are not read until
/// one is answered. A client with 10,000 leases renews them within its TTL/3 at any round trip.
const IN_FLIGHT_MAX: usize = 256;

/// Memory of a renewal that waits for the home.
const RENEWAL_BYTES: usize = 1024;

/// Opens the stream.
///
/// # Errors
/// When it is carried home and the home refuses.
pub(crate) async fn open(call: &Call<'_>, requests: Requests) -> Result<ReplyStream, Failure> {
    if call.engine().mode() != Mode::Local {
        return streams::tunnel(call, requests).await;
    }
    let engine = Arc::clone(call.engine());
    let connection = Arc::clone(call.connection);
    let account = Arc::clone(&connection.account);
    let answers = requests
        .map(move |request| {
            let charge = account.charge(Resource::RequestBytes, RENEWAL_BYTES);
            renew(Arc::clone(&engine), request, charge)
        })
        .buffered(IN_FLIGHT_MAX)
        .map(move |answer| {
            let (revision, frame) = answer?;
            connection.raise_floor(revision);
            Ok(frame)
        });
    let frames: Frames = Box::pin(answers);
    let ending = streams::ending(call.connection, call.options.leader);
    let frames = Box::pin(Until {
        frames: Some(frames),
        ending,
    });
    Ok(ReplyStream {
        frames,
        served_by: ServedBy::Local {
            staleness: call.engine().staleness(),
        },
    })
}

async fn renew(
    engine: Arc<Engine>,
    request: Result<Bytes, Failure>,
    charge: Result<Charge, LimitExceeded>,
) -> Result<(Revision, Bytes), Failure> {
    let _charge = charge?;
    let request = LeaseKeepAliveRequest::decode(request?).map_err(|error| unmarshal(&error))?;
    let renewal = engine.keepalives().renew(LeaseId::new(request.id)).await?;
    let header = ResponseHeader {
        cluster_id: renewal.header.cluster_id,
        member_id: engine.header().member_id,
        revision: renewal.header.revision.get(),
        raft_term: engine.observe_term(renewal.header.raft_term),
    };
    let answer = LeaseKeepAliveResponse {
        header: Some(header),
        id: request.id,
        ttl: renewal.ttl,
    };
    Ok((renewal.header.revision, wire::framed(&answer)))
}

/// grpc-go's words for a broken message of a stream.
pub(crate) fn unmarshal(error: &prost::DecodeError) -> Failure {
    let mut failure = Failure::unmarshal(error);
    failure.message = failure
        .message
        .replace(
            "grpc: error unmarshalling request:",
            "grpc: failed to unmarshal the received message:",
        )
        .into();
    failure.code = Code::Internal;
    failure
}
