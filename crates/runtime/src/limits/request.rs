//! Accounting for one request.
//!
//! [`serve`] keeps the request's charges in a task-local variable, so code at any depth of a handler
//! can declare the memory that it is about to use. Outside a request, such as in the node's own calls
//! to the home, these functions do nothing and succeed.

use std::{
    cell::RefCell,
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use http::{HeaderMap, HeaderValue, Request, Response, Version, header};
use http_body_util::Full;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Sleep;

use super::{Account, Charge, LimitExceeded, Origin, Resource};

/// A request or response up to this size counts only towards [`Resource::Streams`]. Small calls
/// therefore still work when the byte limits are reached.
const INCLUDED_BYTES: usize = 4 << 10;

/// Memory of a parsed header, query parameter or queued message, besides its text.
const ITEM_BYTES: usize = 128;

/// Memory of a parsed JSON object: one B-tree node, and the structure it is converted to.
const JSON_OBJECT_BYTES: usize = 1024;

/// Responses from the home up to this size may use the client's whole limit. Larger reads may use only
/// half of it (see [`ResponseKind`]), which leaves room for the responses to writes.
const ORDINARY_RESPONSE_BYTES: usize = 4 << 20;

/// How long a large read waits for its client to read earlier responses.
const SLOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Memory of a queued frame besides its payload.
const FRAME_BYTES: usize = 512;

/// Streams pause when unread responses fill this many quarters of their client's limit.
const STREAM_QUARTERS: usize = 3;

/// A paused stream checks again after a delay that doubles between these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(1);

tokio::task_local! {
    static CURRENT: RefCell<Usage>;
}

/// What one request holds until its response is written.
#[derive(Debug)]
struct Usage {
    stream: Charge,
    request_bytes: usize,
    upstream_bytes: usize,
    request: Option<Box<Charge>>,
    response: Option<Box<Charge>>,
}

/// Decides how much of its client's limit a response may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseKind {
    /// A response that is already built. It may use the whole limit, or else the client's oversize slot,
    /// which exempts one response at a time from that limit.
    Complete,
    /// A range that is being read. It may use half of the limit, or else the oversize slot.
    Range,
    /// Any other response that is being built. It may use half of the limit. It never gets the oversize
    /// slot, because a small transaction can read the same data many times and produce a huge response.
    Other,
}

impl Usage {
    fn new(stream: Charge) -> Self {
        Self {
            stream,
            request_bytes: 0,
            upstream_bytes: 0,
            request: None,
            response: None,
        }
    }

    fn admit<B>(account: &Arc<Account>, request: &Request<B>) -> Result<Self, LimitExceeded> {
        if let Some(exceeded) = account.rejected {
            return Err(exceeded);
        }
        let mut usage = Self::new(account.charge(Resource::Streams, 1)?);
        let uri = request.uri();
        let mut bytes = uri.path().len() + uri.authority().map_or(0, |host| host.as_str().len());
        for (name, value) in request.headers() {
            bytes += name.as_str().len() + value.len() + ITEM_BYTES;
        }
        if let Some(query) = uri.query() {
            bytes += query.len() + query.split('&').count() * ITEM_BYTES;
        }
        usage.add_request_bytes(bytes)?;
        Ok(usage)
    }

    fn add_request_bytes(&mut self, bytes: usize) -> Result<(), LimitExceeded> {
        self.request_bytes = self.request_bytes.saturating_add(bytes);
        if self.request_bytes <= INCLUDED_BYTES {
            return Ok(());
        }
        let account = &self.stream.account;
        let new = || Box::new(account.empty_charge(Resource::RequestBytes));
        let resized = self
            .request
            .get_or_insert_with(new)
            .resize(self.request_bytes);
        resized.map_err(|exceeded| account.client.report(exceeded))
    }

    fn reserve_response(&mut self, bytes: usize, kind: ResponseKind) -> Result<(), LimitExceeded> {
        if bytes <= INCLUDED_BYTES {
            return Ok(());
        }
        let account = &self.stream.account;
        let new = || Box::new(account.empty_charge(Resource::ResponseBytes));
        let charge = self.response.get_or_insert_with(new);
        let bytes = bytes.max(charge.amount);
        let quarters = if kind == ResponseKind::Complete { 4 } else { 2 };
        let mut resized = charge.resize_within(bytes, quarters);
        if resized.is_err()
            && kind != ResponseKind::Other
            && let Ok(slot) = Arc::clone(&account.client.oversize_slot).try_acquire_owned()
        {
            charge.move_to_slot(slot);
            resized = charge.resize(bytes);
        }
        resized.map_err(|exceeded| {
            self.response = None;
            account.client.report(exceeded)
        })
    }
}

fn with_current_usage<T>(apply: impl FnOnce(&mut Usage) -> T) -> Option<T> {
    CURRENT
        .try_with(|usage| apply(&mut usage.borrow_mut()))
        .ok()
}

/// Runs `handle` for a request within its client's limits, or responds with `reject`.
///
/// The decision is made before the future is polled, so rejected requests do not pile up in the
/// scheduler.
///
/// # Errors
/// If the finished response or the rejection itself exceeds a limit. The connection is then closed.
pub fn serve<I, B, F, H>(
    account: &Arc<Account>,
    request: Request<I>,
    reject: fn(&Request<I>, LimitExceeded) -> Response<B>,
    handle: H,
) -> impl Future<Output = Result<Response<MeteredBody<B>>, LimitExceeded>> + use<I, B, F, H>
where
    B: ResponseBody,
    F: Future<Output = Response<B>>,
    H: FnOnce(Request<I>) -> F,
{
    let version = request.version();
    let admitted = match Usage::admit(account, &request) {
        Ok(usage) => Ok((usage, request)),
        Err(exceeded) => Err(Box::new(
            account
                .charge(Resource::RejectedStreams, 1)
                .inspect_err(|_| account.evicted.notify_one())
                .and_then(|charge| finish(reject(&request, exceeded), Usage::new(charge), version)),
        )),
    };
    async move {
        let mut handler = pin!(match admitted {
            Ok((usage, request)) => CURRENT.scope(RefCell::new(usage), handle(request)),
            Err(rejection) => return *rejection,
        });
        let response = handler.as_mut().await;
        let usage = handler.take_value().expect("the value is taken once");
        finish(response, usage.into_inner(), version)
    }
}

fn finish<B: ResponseBody>(
    response: Response<B>,
    mut usage: Usage,
    version: Version,
) -> Result<Response<MeteredBody<B>>, LimitExceeded> {
    let bytes = response.body().buffered_bytes().unwrap_or(0);
    let reserved = usage.reserve_response(bytes, ResponseKind::Complete);
    reserved.inspect_err(|_| usage.stream.account.evicted.notify_one())?;
    Ok(MeteredBody::wrap(response, usage, version))
}

/// Reads one message of a stream, accounted for as a separate request. The message stays
/// charged to `resource` until its last clone is dropped.
///
/// # Errors
/// The error of `read`, or the limit that the message exceeds.
pub async fn read_message<E: From<LimitExceeded>>(
    account: &Arc<Account>,
    resource: Resource,
    read: impl Future<Output = Option<Result<Bytes, E>>>,
) -> Option<Result<Bytes, E>> {
    let usage = Usage::new(account.empty_charge(Resource::Streams));
    let read = CURRENT.scope(
        RefCell::new(usage),
        meter_upstream(ResponseKind::Range, read),
    );
    let message = read
        .await
        .unwrap_or_else(|exceeded| Some(Err(exceeded.into())))?;
    Some(message.and_then(|message| {
        let charge = account.charge(resource, message.len() + 2 * ITEM_BYTES)?;
        Ok(GuardedBytes::copy(&message, charge))
    }))
}

/// Runs a read of watch history from the home, accounted for as a request. It waits while the
/// client already has the maximum number of history reads in progress.
pub async fn run_history_read(account: Option<Arc<Account>>, read: impl Future<Output = ()>) {
    let Some(account) = account else {
        return read.await;
    };
    let _permit = account.client.history_reads.acquire().await;
    let usage = Usage::new(account.empty_charge(Resource::Streams));
    CURRENT.scope(RefCell::new(usage), read).await;
}

/// Runs `work` as a request of a client that has come through no frontend, so that quotas and fair shares apply to it.
pub async fn run_for_client(account: &Arc<Account>, work: impl Future<Output = ()>) {
    let usage = Usage::new(account.empty_charge(Resource::Streams));
    CURRENT.scope(RefCell::new(usage), work).await;
}

/// Adds memory that the current request holds until its response is written.
pub fn add_request_bytes(bytes: usize) -> Result<(), LimitExceeded> {
    with_current_usage(|usage| usage.add_request_bytes(bytes)).unwrap_or(Ok(()))
}

/// Charges the current request for the estimated memory of `text` parsed as JSON, which can be 100 times
/// the length of `text`.
pub fn add_json_tree(text: &[u8]) -> Result<(), LimitExceeded> {
    let cost = |byte: &u8| match byte {
        b'{' => JSON_OBJECT_BYTES,
        b'[' | b',' => ITEM_BYTES,
        _ => 1,
    };
    add_request_bytes(text.iter().map(cost).sum())
}

/// Takes one unit of a resource for the client of the current request.
pub fn charge_current(resource: Resource) -> Result<Option<Charge>, LimitExceeded> {
    with_current_usage(|usage| usage.stream.account.charge(resource, 1)).transpose()
}

/// Returns whose request this is. Outside a request, the work is the node's own.
pub fn current_origin() -> Origin {
    with_current_usage(|usage| usage.stream.account.origin()).unwrap_or_default()
}

/// Declares that the current request's response takes at least `bytes`.
///
/// # Errors
/// The limit that this would exceed. The reservation is then released, so drop the partial response.
pub fn reserve_response(bytes: usize, kind: ResponseKind) -> Result<(), LimitExceeded> {
    if bytes <= INCLUDED_BYTES {
        return Ok(());
    }
    with_current_usage(|usage| usage.reserve_response(bytes, kind)).unwrap_or(Ok(()))
}

/// Queues for the client's oversize slot after [`reserve_response`] failed. Returns whether the
/// request got the slot in time and can try again.
pub async fn wait_for_oversize_slot() -> bool {
    let Some(account) = with_current_usage(|usage| Arc::clone(&usage.stream.account)) else {
        return false;
    };
    let slot = Arc::clone(&account.client.oversize_slot).acquire_owned();
    let Ok(Ok(slot)) = tokio::time::timeout(SLOT_TIMEOUT, slot).await else {
        return false;
    };
    let mut charge = account.empty_charge(Resource::ResponseBytes);
    charge.move_to_slot(slot);
    with_current_usage(|usage| usage.response = Some(Box::new(charge))).is_some()
}

/// Counts `bytes` that have arrived from the home for the current request. [`meter_upstream`] reserves memory
/// for them.
pub fn note_upstream_bytes(bytes: usize) {
    with_current_usage(|usage| usage.upstream_bytes = usage.upstream_bytes.saturating_add(bytes));
}

/// Awaits a call to the home, and reserves memory for the response as it arrives.
///
/// # Errors
/// The response outgrew a limit. The call is cancelled, but the home has executed it.
pub async fn meter_upstream<T>(
    kind: ResponseKind,
    call: impl Future<Output = T>,
) -> Result<T, LimitExceeded> {
    let mut call = pin!(call);
    with_current_usage(|usage| usage.upstream_bytes = 0);
    poll_fn(|cx| {
        let polled = call.as_mut().poll(cx);
        let bytes = with_current_usage(|usage| usage.upstream_bytes).unwrap_or(0);
        let kind = if bytes <= ORDINARY_RESPONSE_BYTES {
            ResponseKind::Complete
        } else {
            kind
        };
        if kind == ResponseKind::Other {
            // Release the oversize slot if the response took it while it counted as `Complete`.
            with_current_usage(|usage| {
                usage
                    .response
                    .take_if(|charge| charge.oversize_slot.is_some())
            });
        }
        match reserve_response(bytes, kind) {
            Ok(()) => polled.map(Ok),
            Err(exceeded) => Poll::Ready(Err(exceeded)),
        }
    })
    .await
}

/// A response body that [`serve`] can account for.
pub trait ResponseBody: Body<Data = Bytes> + Unpin {
    /// The size of a body that is one buffer; `None` for a stream.
    fn buffered_bytes(&self) -> Option<usize>;
}

impl ResponseBody for Full<Bytes> {
    fn buffered_bytes(&self) -> Option<usize> {
        usize::try_from(self.size_hint().lower()).ok()
    }
}

/// A response body that stays charged to the client until it is written to the socket.
///
/// hyper drops a body as soon as it has queued the last frame, so the frames carry the charges.
#[derive(Debug)]
pub struct MeteredBody<B> {
    body: B,
    /// The request's charges. They are moved into the body's last frame.
    usage: Option<Usage>,
    streaming: bool,
    pause: Option<(Pin<Box<Sleep>>, Duration)>,
}

/// Bytes of a [`MeteredBody`], with their charge.
#[derive(Debug)]
pub struct Chunk {
    bytes: Bytes,
    _usage: Option<Usage>,
    _charge: Option<Charge>,
}

impl Chunk {
    fn new(bytes: Bytes, usage: Option<Usage>, charge: Option<Charge>) -> Self {
        Self {
            bytes,
            _usage: usage,
            _charge: charge,
        }
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}

impl<B: ResponseBody> MeteredBody<B> {
    fn wrap(mut response: Response<B>, usage: Usage, version: Version) -> Response<Self> {
        let mut usage = Some(usage);
        if version == Version::HTTP_2 && response.body().is_end_stream() {
            attach_to_headers(response.headers_mut(), usage.take());
        }
        response.map(|body| Self {
            streaming: body.buffered_bytes().is_none(),
            body,
            usage,
            pause: None,
        })
    }

    fn poll_stream(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, B::Error>>> {
        let Some(usage) = &self.usage else {
            return Poll::Ready(None);
        };
        let mut charge = usage.stream.account.empty_charge(Resource::ResponseBytes);
        while charge.check(0, STREAM_QUARTERS).is_err() {
            let mut delay = PAUSE_MIN;
            if let Some((sleep, last)) = &mut self.pause {
                ready!(sleep.as_mut().poll(cx));
                delay = PAUSE_MAX.min(*last * 2);
            }
            self.pause = Some((Box::pin(tokio::time::sleep(delay)), delay));
        }
        self.pause = None;
        let Some(mut frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)?) else {
            let last = Chunk::new(Bytes::new(), self.usage.take(), None);
            return Poll::Ready(Some(Ok(Frame::data(last))));
        };
        if let Some(trailers) = frame.trailers_mut() {
            attach_to_headers(trailers, self.usage.take());
        }
        Poll::Ready(Some(Ok(frame.map_data(|bytes| {
            charge.set(bytes.len() + FRAME_BYTES);
            Chunk::new(bytes, None, Some(charge))
        }))))
    }
}

impl<B: ResponseBody> Body for MeteredBody<B> {
    type Data = Chunk;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, B::Error>>> {
        let this = self.get_mut();
        if this.streaming {
            return this.poll_stream(cx);
        }
        let frame = Pin::new(&mut this.body).poll_frame(cx);
        frame.map_ok(|frame| frame.map_data(|bytes| Chunk::new(bytes, this.usage.take(), None)))
    }

    fn is_end_stream(&self) -> bool {
        if self.streaming {
            self.usage.is_none()
        } else {
            self.body.is_end_stream()
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Keeps `usage` alive until a header frame is encoded, by storing it in the buffer of one header value.
fn attach_to_headers(headers: &mut HeaderMap, usage: Option<Usage>) {
    if headers.is_empty() {
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    if let Some(value) = headers.values_mut().next()
        && let Ok(owned) =
            HeaderValue::from_maybe_shared(GuardedBytes::copy(value.as_bytes(), usage))
    {
        *value = owned;
        // Otherwise the HPACK table would keep the value, and the charge with it.
        value.set_sensitive(true);
    }
}

/// A buffer that keeps a guard alive.
struct GuardedBytes<T> {
    bytes: Box<[u8]>,
    _guard: T,
}

impl<T: Send + 'static> GuardedBytes<T> {
    fn copy(bytes: &[u8], guard: T) -> Bytes {
        Bytes::from_owner(Self {
            bytes: bytes.into(),
            _guard: guard,
        })
    }
}

impl<T> AsRef<[u8]> for GuardedBytes<T> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
