//! Hides the reserved keys on a watch stream that the home serves.

use std::{collections::VecDeque, future::ready, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use meridian_etcd_api::etcdserverpb::{WatchResponse, watch_request::RequestUnion};
use parking_lot::Mutex;
use prost::Message;

use super::{Overlap, PREFIX, PREFIX_END, contains, is_operator};
use crate::{
    call::Call,
    failure::Failure,
    stream::{self, ReplyStream, Requests},
    wire,
};

/// The reason with which etcd cancels a watch that the client may not have.
pub(crate) const DENIED: &str =
    "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// For each unanswered create request, whether it is denied. Flow control towards the home bounds the queue.
type Pending = Arc<Mutex<VecDeque<bool>>>;

/// Forwards a watch stream to the home.
pub(crate) async fn tunnel(call: &Call<'_>, requests: Requests) -> Result<ReplyStream, Failure> {
    if is_operator(call).await.unwrap_or(false) {
        return stream::tunnel(call, requests).await;
    }
    let pending = Pending::default();
    let mut filter = ResponseFilter {
        pending: Arc::clone(&pending),
        in_fragments: false,
    };
    let requests = requests.map(move |message| check_request(message?, &pending));
    let ReplyStream { frames, served_by } = stream::tunnel(call, requests.boxed()).await?;
    let frames = Box::pin(frames.try_filter_map(move |frame| ready(filter.apply(&frame))));
    Ok(ReplyStream { frames, served_by })
}

fn check_request(message: Bytes, pending: &Pending) -> Result<Bytes, Failure> {
    let mut request = crate::watch::decode(Ok(message))?;
    if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
        let denied = Overlap::of(&create.key, &create.range_end) == Overlap::Inside;
        if denied {
            // Clients match responses to creates by order. The home rejects an empty range in its turn.
            (create.key, create.range_end) = (PREFIX_END.into(), PREFIX.into());
        }
        pending.lock().push_back(denied);
    }
    Ok(request.encode_to_vec().into())
}

struct ResponseFilter {
    pending: Pending,
    /// The client has received a fragment and waits for the last one.
    in_fragments: bool,
}

impl ResponseFilter {
    fn apply(&mut self, frame: &Bytes) -> Result<Option<Bytes>, Failure> {
        let mut response = WatchResponse::decode(frame.slice(wire::PREFIX_BYTES..))
            .map_err(|_| Failure::malformed_response())?;
        if response.created && self.pending.lock().pop_front() == Some(true) {
            DENIED.clone_into(&mut response.cancel_reason);
        }
        if !response.events.is_empty() {
            response
                .events
                .retain(|event| event.kv.as_ref().is_some_and(|kv| !contains(&kv.key)));
            // Without events it would look like a progress notification.
            if response.events.is_empty() && !self.in_fragments {
                return Ok(None);
            }
            self.in_fragments = response.fragment;
        }
        Ok(Some(wire::framed(&response)))
    }
}
