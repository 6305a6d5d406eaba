//! Forwards calls to the home. Responses get this gateway's member id and raft term.
//!
//! A call is sent at most once, whatever its outcome.

use std::{future::ready, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_engine::{Engine, Epoch, KeepAlives, Mode, Position};
use meridian_etcd_api::{
    EtcdError, Latency, Method, Service,
    etcdserverpb::{self, LeaseKeepAliveRequest, LeaseKeepAliveResponse},
    fields::{Fields, Value, header_revision},
};
use meridian_home::{self as home, Outcome, ResponseHeader, StreamCall};
use meridian_keyspace::{LeaseId, Revision};
use meridian_runtime::limits::{self, Resource, ResponseKind};
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, metadata::MetadataMap};

use crate::{
    body::{Frames, Requests},
    call::{Call, Connection, Reply, StreamResult, UnaryResult},
    failure::{Failure, forwarded_headers},
    limits::{read_ahead, response_dropped},
    metadata::{self, ServedBy},
    wire::{self, ResponseBuilder},
};

/// Renewals in flight per stream. Enough to renew 10,000 leases in 40 round trips.
const RENEWALS_MAX: usize = 256;

/// Memory of a renewal in flight.
const RENEWAL_BYTES: usize = 1024;

/// How long a response from a new home waits for that home's topology record, which the same hub sends.
const EPOCH_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) async fn unary(call: &Call<'_>, message: Bytes) -> UnaryResult {
    let reply = call.with_deadline(pin!(send(call, message))).await??;
    Ok(finish(call, reply).await)
}

/// Revokes a lease if a hub finds that it has no reserved keys. Returns `None` if nothing was sent for that reason.
pub(crate) async fn revoke_unreserved(call: &Call<'_>, message: Bytes) -> Option<UnaryResult> {
    let request = home::Call {
        spares_reserved_keys: true,
        ..home_call(call, message)
    };
    let sending = async {
        let _permit = call.throttle().await;
        call.engine().home().unary(request).await
    };
    Some(match call.with_deadline(sending).await {
        Ok(Ok(reply)) => Ok(finish(call, reply).await),
        Ok(Err(error))
            if (error.code, error.outcome) == (Code::Unimplemented, Outcome::NotSent) =>
        {
            return None;
        }
        Ok(Err(error)) => Err(error.into()),
        Err(failure) => Err(failure),
    })
}

async fn send(call: &Call<'_>, message: Bytes) -> Result<home::Reply, Failure> {
    let _permits = match call.method.latency() {
        Latency::Blocking => (limits::charge_current(Resource::HomeStreams)?, None),
        Latency::Normal | Latency::Long => (None, call.throttle().await),
    };
    let kind = match call.method {
        Method::KvTxn => ResponseKind::Other,
        _ => ResponseKind::Range,
    };
    let response = call.engine().home().unary(home_call(call, message));
    match limits::meter_upstream(kind, response).await {
        // etcd takes such a certificate for a user without roles.
        Ok(Err(error))
            if error.is(EtcdError::USER_EMPTY)
                && call.certificate_user() == Some("")
                && call.method.service() == Service::Kv =>
        {
            Err(EtcdError::PERMISSION_DENIED.into())
        }
        Ok(result) => Ok(result?),
        Err(exceeded) => Err(response_dropped(call.method, exceeded)),
    }
}

pub(crate) fn home_call(call: &Call<'_>, message: Bytes) -> home::Call {
    home::Call {
        metadata: call.home_metadata(),
        deadline: call.options.deadline,
        durability: if call.method.is_write() {
            call.options.durability
        } else {
            home::Durability::Home
        },
        author: call.method.is_write().then(|| Arc::new(call.author())),
        ..home::Call::new(call.method, message)
    }
}

/// Converts the home's reply. For a write, it first waits until the replica has applied it.
pub(crate) async fn finish(call: &Call<'_>, reply: home::Reply) -> Reply {
    let engine = call.engine();
    let epoch = epoch_of(call.engine(), &reply.metadata).await;
    if call.method.is_write()
        && let Some(revision) = header_revision(&reply.message)
    {
        let revision = engine.surviving_revision(Position { epoch, revision });
        engine.acknowledge(revision, call.options.deadline).await;
    }
    // Again, because without a hub the epoch comes from the replica, which may have entered it during that wait.
    let epoch = epoch_of(engine, &reply.metadata).await;
    Reply {
        body: frame_response(call.connection, epoch, &reply.message),
        served_by: served_by_home(reply.metadata, Some(epoch)),
    }
}

/// Returns the epoch of a response that has just arrived from the home. A response without one comes directly
/// from etcd, whose log the replica follows.
pub(crate) async fn epoch_of(engine: &Engine, metadata: &MetadataMap) -> Epoch {
    let Some(epoch) = home::epoch_of(metadata) else {
        return engine.state_epoch();
    };
    if epoch > engine.epoch() {
        // Until the engine has the record, a connection would attribute the revision to the previous epoch.
        let revision = Revision::ZERO;
        let deadline = Instant::now() + EPOCH_TIMEOUT;
        let _ = Box::pin(engine.check_position(Position { epoch, revision }, Some(deadline))).await;
    }
    epoch
}

fn served_by_home(metadata: MetadataMap, epoch: Option<Epoch>) -> ServedBy {
    let mut headers = forwarded_headers(metadata);
    match epoch.filter(|epoch| *epoch > Epoch::ZERO) {
        Some(epoch) => headers.insert(metadata::EPOCH, epoch.get().into()),
        None => headers.remove(metadata::EPOCH),
    };
    ServedBy::Home(headers)
}

pub(crate) async fn stream(call: &Call<'_>, requests: Requests) -> StreamResult {
    let method = call.method;
    let resource = match method {
        Method::MaintenanceSnapshot | Method::KvRangeStream => Resource::Downloads,
        _ => Resource::HomeStreams,
    };
    let charge = call.connection.account.charge(resource, 1)?;
    let opening = call.engine().home().stream(StreamCall {
        method,
        metadata: call.home_metadata(),
        // A malformed request half-closes the stream.
        requests: requests.scan((), |(), request| ready(request.ok())).boxed(),
    });
    let replies = call.with_deadline(opening).await??;
    // A move ends all these streams. Without a hub it ends none.
    let epoch = match method {
        Method::Watch | Method::ElectionObserve => home::epoch_of(&replies.metadata),
        _ => Some(epoch_of(call.engine(), &replies.metadata).await),
    };
    let connection = Arc::clone(call.connection);
    let frames = replies.messages.map(move |message| {
        let _held_until_the_stream_ends = &charge;
        let epoch = epoch.unwrap_or_else(|| connection.engine().state_epoch());
        if method != Method::KvRangeStream {
            return Ok(frame_response(&connection, epoch, &message?));
        }
        let inner = frame_response(
            &connection,
            epoch,
            Fields(&message?).bytes(1).unwrap_or_default(),
        );
        Ok(wire::frame_range_chunk(&inner[wire::PREFIX_BYTES..]))
    });
    let frames = match resource {
        // A download can be larger than memory, so it is read only as fast as the client reads.
        Resource::Downloads => frames.boxed(),
        _ => read_ahead(call, Resource::EventBytes, frames.boxed()),
    };
    Ok(Reply {
        body: until_interrupted(call, frames),
        served_by: served_by_home(replies.metadata, epoch),
    })
}

/// Handles `LeaseKeepAlive` over the engine's streams. Responses keep the order of the requests.
pub(crate) async fn keep_alive(call: &Call<'_>, requests: Requests) -> StreamResult {
    let requests: Requests = if call.frontend().api.expose_reserved_keys {
        requests
    } else {
        Box::pin(requests.map(|request| check_renewal(request?)))
    };
    // The shared streams carry no credentials.
    let mut own = None;
    let mut charge = None;
    if call.engine().mode() != Mode::Local {
        charge = Some(call.connection.account.charge(Resource::HomeStreams, 1)?);
        let metadata = call.home_metadata();
        own = Some(Arc::new(call.engine().keepalives().with_metadata(metadata)));
    }
    let connection = Arc::clone(call.connection);
    let renewals = requests.map(move |request| {
        let _held_until_the_stream_ends = &charge;
        renew(Arc::clone(&connection), own.clone(), request)
    });
    let frames = until_interrupted(call, renewals.buffered(RENEWALS_MAX).boxed());
    Ok(Reply::local(call.engine(), frames))
}

/// Denies the renewal of a hub election's lease, so that a client cannot keep a dead hub elected.
/// Re-encodes any other request, so that the home cannot parse it differently.
fn check_renewal(message: Bytes) -> Result<Bytes, Failure> {
    let request =
        LeaseKeepAliveRequest::decode(message).map_err(Failure::malformed_stream_request)?;
    if LeaseId::new(request.id).is_hub_election() {
        Err(meridian_etcd_api::EtcdError::PERMISSION_DENIED.into())
    } else {
        Ok(request.encode_to_vec().into())
    }
}

async fn renew(
    client: Arc<Connection>,
    own: Option<Arc<KeepAlives>>,
    request: Result<Bytes, Failure>,
) -> Result<Bytes, Failure> {
    let _charge = client
        .account
        .charge(Resource::RequestBytes, RENEWAL_BYTES)?;
    let LeaseKeepAliveRequest { id } =
        Message::decode(request?).map_err(Failure::malformed_stream_request)?;

    // The response has no epoch. With one that is too early, the floor rises less, but never to a lost revision.
    let epoch = client.engine().state_epoch();
    let renewal = own
        .as_deref()
        .unwrap_or(client.engine().keepalives())
        .renew(LeaseId::new(id), client.account.origin())
        .await?;
    let response = LeaseKeepAliveResponse {
        header: None,
        id,
        ttl: renewal.ttl,
    };
    let header = rewrite_header(&client, epoch, renewal.header);
    Ok(wire::frame_with_header(&header, &response))
}

fn until_interrupted(call: &Call<'_>, frames: Frames) -> Frames {
    let state = (frames, Box::pin(call.interrupted()));
    Box::pin(stream::try_unfold(state, async |(mut frames, mut stop)| {
        tokio::select! {
            biased;
            failure = &mut stop => Err(failure),
            frame = frames.next() => Ok(frame.transpose()?.map(|frame| (frame, (frames, stop)))),
        }
    }))
}

/// Wraps the home's response in a gRPC frame, and puts this gateway's member id and raft term into
/// its header. This relies on etcd encoding the header as the first field.
fn frame_response(connection: &Connection, epoch: Epoch, message: &[u8]) -> Bytes {
    let mut fields = Fields(message);
    if let Some((1, Value::Bytes(header))) = fields.next()
        && let Ok(header) = etcdserverpb::ResponseHeader::decode(header)
        && header.member_id != 0
    {
        let header = ResponseHeader::from_etcd(Some(header));
        return ResponseBuilder::from_body(fields.0)
            .finish(&rewrite_header(connection, epoch, header));
    }
    wire::frame_bytes(message)
}

fn rewrite_header(
    connection: &Connection,
    epoch: Epoch,
    mut header: ResponseHeader,
) -> ResponseHeader {
    connection.raise_floor(epoch, header.revision);
    header.member_id = connection.engine().header().member_id;
    header.raft_term = connection.engine().observe_term(header.raft_term);
    header
}
