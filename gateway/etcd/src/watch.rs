//! `Watch.Watch`: serves a stream from the replica if possible, and forwards it otherwise.

mod permissions;
mod session;

use std::{collections::VecDeque, future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use meridian_engine::{
    Mode, Position, Reader,
    auth::{Access, Credential, Identity},
    watch::{WatchId, WatchSpec, WatchStream},
};
use meridian_etcd_api::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request::FilterType,
    watch_request::RequestUnion,
};
use meridian_keyspace::{KeyRange, Revision};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{sleep, timeout};

use self::{
    permissions::{DENIED, PermissionGuard, Verdict, reopen_error},
    session::Session,
};
use crate::{
    auth,
    body::Requests,
    call::{Call, Connection, Reply, StreamResult},
    compaction,
    failure::Failure,
    forward,
    reserved::{self, Overlap, PREFIX, PREFIX_END},
    wire,
};

/// How long a new stream waits for the replica before it is forwarded. A small keyspace loads within
/// this time.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(3);
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How a stream is served.
enum Route {
    /// Locally, while authentication is off.
    Anonymous,
    /// Locally, within this user's permissions.
    User(Identity),
    Forward,
}

pub(crate) async fn open(call: &Call<'_>, requests: Requests) -> StreamResult {
    let route = choose_route(call).await?;
    let is_operator = auth::is_operator(call).await.unwrap_or(false);
    let local = |requests| compaction::before_watches(call, requests).map(|m| decode(m?));
    let (requests, guard) = match route {
        Route::Forward if is_operator => return forward::stream(call, requests).await,
        Route::Forward => return forward_without_reserved_keys(call, requests).await,
        Route::Anonymous => {
            let allowed = local(requests).map_ok(|request| (request, Verdict::Allowed));
            (allowed.boxed(), None)
        }
        Route::User(identity) => (
            permissions::check_requests(call, identity.clone(), local(requests).boxed()),
            Some(PermissionGuard::new(call.frontend(), identity)),
        ),
    };
    let connection = Arc::clone(call.connection);
    let stream = Arc::new(call.engine().open_watch_stream(Some(&connection.account)));
    let author = meridian_runtime::audit::is_enabled().then(|| call.author());
    let reading = apply_requests(
        requests,
        Arc::clone(&stream),
        connection,
        is_operator,
        author,
    );
    let session = Session::new(call, stream, guard, reading.boxed());
    Ok(Reply::local(call.engine(), session.into_frames()))
}

async fn choose_route(call: &Call<'_>) -> Result<Route, Failure> {
    let engine = call.engine();
    let auth = call.engine().auth();
    let is_local = timeout(REPLICA_TIMEOUT, async {
        engine.wait_for_mode_change(Mode::Starting).await;
        if matches!(auth.access(&Identity::Unknown).await, Access::HomeOnly) {
            return false;
        }
        while !engine.is_readable_by(Reader::Authorized) {
            sleep(REPLICA_POLL_INTERVAL).await;
        }
        true
    });
    let is_local = is_local.await;
    let credential = call.credential();
    match (is_local, credential) {
        (Ok(true), _) => {}
        // The replica is readable, but the home did not confirm the permissions in time. Serve the
        // stream locally: `PermissionGuard` withholds its events until the permissions are confirmed.
        (Err(_), _) if auth.policy_age().is_some() && engine.is_readable_by(Reader::Authorized) => {
        }
        (Err(_), Some(Credential::CommonName(_))) => return Err(reopen_error()),
        (Ok(false) | Err(_), _) => return Ok(Route::Forward),
    }
    let _slot = call.throttle().await;
    Ok(match credential {
        None if engine.mode() == Mode::Local => Route::Anonymous,
        None => Route::User(Identity::Unknown),
        Some(Credential::CommonName(name)) => Route::User(Identity::User(name.into())),
        Some(Credential::Token(token)) => match auth.identify(token).await {
            Ok(Identity::Unknown) => Route::Forward,
            Ok(identity) => Route::User(identity),
            Err(error) if error.is_transient() => return Err(reopen_error()),
            // etcd opens the stream, and denies each watch on it.
            Err(_) => Route::User(Identity::Unknown),
        },
    })
}

fn decode(message: Bytes) -> Result<WatchRequest, Failure> {
    let mut request = WatchRequest::decode(message).map_err(Failure::malformed_stream_request)?;
    if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
        // Drop redundant filters, because their memory is not charged to the client.
        let mut filters = vec![FilterType::Noput.into(), FilterType::Nodelete.into()];
        filters.retain(|filter| create.filters.contains(filter));
        create.filters = filters;
        // In etcd, an empty key means the lowest possible one.
        if create.key.is_empty() {
            create.key = Bytes::from_static(&[0]);
        }
    }
    Ok(request)
}

/// Applies requests in order until the client half-closes. Its watches continue after that.
async fn apply_requests(
    mut requests: permissions::CheckedRequests,
    stream: Arc<WatchStream>,
    connection: Arc<Connection>,
    is_operator: bool,
    audited: Option<meridian_runtime::audit::Author>,
) -> Result<(), Failure> {
    while let Some((request, verdict)) = requests.try_next().await? {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                match prepare(&connection, &create, verdict, is_operator) {
                    Ok((spec, floor)) => stream.create(spec, floor).await,
                    Err(reason) => {
                        if let Some(author) = &audited {
                            crate::audit::record_denied_watch(
                                author,
                                &create.key,
                                &create.range_end,
                            );
                        }
                        stream.reject(reason).await
                    }
                }
            }
            Some(RequestUnion::CancelRequest(watch)) => {
                stream.cancel(WatchId(watch.watch_id)).await
            }
            Some(RequestUnion::ProgressRequest(_)) => stream.request_progress(),
            // etcd ignores unknown requests.
            None => {}
        }
    }
    Ok(())
}

/// Builds the spec for a create request, or returns the reason to reject it. A watch without a start
/// revision starts after the returned position.
fn prepare(
    connection: &Connection,
    create: &WatchCreateRequest,
    verdict: Verdict,
    is_operator: bool,
) -> Result<(WatchSpec, Position), String> {
    let engine = connection.engine();
    let epoch = connection.engine().epoch();
    // The floor is the highest revision that this connection has seen. If a failover lost it, use the
    // last surviving revision instead of failing: a watch is canceled only if the loss affects it.
    let floor = connection
        .floor()
        .unwrap_or_else(|lost| lost.diverged_at.base.previous());
    let revision = match verdict {
        Verdict::Allowed => floor,
        Verdict::AllowedAt(position) => floor.max(engine.surviving_revision(position)),
        Verdict::Denied(reason) => return Err(reason),
    };
    let range = KeyRange::from_wire(&create.key, &create.range_end);
    let overlap = if is_operator {
        Overlap::Outside
    } else {
        Overlap::of(&create.key, &create.range_end)
    };
    if overlap == Overlap::Inside || !engine.scope().covers(range.span()) {
        return Err(DENIED.to_owned());
    }
    let spec = WatchSpec {
        id: (create.watch_id != 0).then_some(WatchId(create.watch_id)),
        range,
        excluded: (overlap == Overlap::Spanning).then_some(reserved::SPAN),
        start: Revision::new(create.start_revision),
        puts: !create.filters.contains(&FilterType::Noput.into()),
        deletes: !create.filters.contains(&FilterType::Nodelete.into()),
        progress: create.progress_notify,
        prev_kv: create.prev_kv,
        fragment: create.fragment,
    };
    Ok((spec, Position { epoch, revision }))
}

async fn forward_without_reserved_keys(call: &Call<'_>, requests: Requests) -> StreamResult {
    let filter = Arc::new(Mutex::new(ReservedKeyFilter::default()));
    let shared = Arc::clone(&filter);
    let requests = requests.map(move |message| shared.lock().request(message?));
    let reply = forward::stream(call, requests.boxed()).await?;
    let response = move |frame| ready(filter.lock().response(frame));
    Ok(reply.map(|frames| frames.try_filter_map(response).boxed()))
}

/// Hides the reserved keys on a forwarded stream.
#[derive(Default)]
struct ReservedKeyFilter {
    /// For each pending create request, whether it is denied. Flow control to the home bounds this queue.
    pending: VecDeque<bool>,
    /// The client has received a fragment and waits for the last one.
    in_fragments: bool,
}

impl ReservedKeyFilter {
    fn request(&mut self, message: Bytes) -> Result<Bytes, Failure> {
        let mut request = decode(message)?;
        if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
            let denied = Overlap::of(&create.key, &create.range_end) == Overlap::Inside;
            if denied {
                // Clients match responses to creates by order. So send an empty range, which the home rejects.
                (create.key, create.range_end) = (PREFIX_END.into(), PREFIX.into());
            }
            self.pending.push_back(denied);
        }
        Ok(request.encode_to_vec().into())
    }

    fn response(&mut self, frame: Bytes) -> Result<Option<Bytes>, Failure> {
        let mut response = WatchResponse::decode(frame.slice(wire::PREFIX_BYTES..))
            .map_err(|_| Failure::malformed_response())?;
        if response.created && self.pending.pop_front() == Some(true) {
            DENIED.clone_into(&mut response.cancel_reason);
        }
        if !response.events.is_empty() {
            let events = &mut response.events;
            events.retain(|e| e.kv.as_ref().is_some_and(|kv| !reserved::contains(&kv.key)));
            // Drop a response that has no events left: it would look like a progress notification.
            if response.events.is_empty() && !self.in_fragments {
                return Ok(None);
            }
            self.in_fragments = response.fragment;
        }
        Ok(Some(wire::frame(&response)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_drops_redundant_filters_and_fills_an_empty_key() {
        let create = WatchCreateRequest {
            filters: [1, 7].repeat(1000),
            ..Default::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let decoded = decode(request.encode_to_vec().into()).unwrap();
        let Some(RequestUnion::CreateRequest(create)) = decoded.request_union else {
            panic!("not a create request");
        };
        assert_eq!(create.filters, [1]);
        assert!(create.filters.capacity() < 16);
        assert_eq!(create.key, "\0");
    }
}
