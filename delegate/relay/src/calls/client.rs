//! The node's end of calls: [`LinkHome`] implements `Home` by sending each call to the hub, the node next to the home cluster.
//!
//! A call waits for a link to a hub, opens a stream, and waits for the response. What happens after a failure depends on
//! how far the call got:
//!
//! - If no stream could be opened, the call fails as not sent.
//! - If the hub reports that it has not sent the call to etcd, the call may go to the next hub.
//! - If the link breaks after the stream was opened, the outcome is unknown. Only a call without side effects is repeated,
//!   because a write may already have been executed.
//!
//! In synchronous mode, the hub may send the response to a write early, before clients may see its revision. The node then
//! holds the response back until that revision is released (see `receive`).

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use meridian_home::{
    Call, CallError, EtcdError, Floors, Home, HomeStatus, Outcome, RangeChanges, RangeProgress,
    ReadIndex, Replies, Reply, ResponseHeader, StampRequest, StampResponse, StreamCall, WatchError,
    authority::HubState,
    call::decode,
    cluster::{AuthPolicy, PolicyRequest},
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_link::{FrameBuffer, Link, RecvStream, SendStream, StreamError, StreamKind, task};
use meridian_macros::async_trait;
use meridian_revlog::decode_changes;
use meridian_runtime::{TaskGroup, Watermark};
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    convert::{
        UnaryResult, {self},
    },
    duplex,
    read_index::{REGION_PROBE_INTERVAL, ReadIndexBatcher},
};
use crate::{
    relay::Relay,
    timeouts::{AUTH_STATUS_TIMEOUT, READ_INDEX_TIMEOUT},
    wire::{CallHead, CallResponse, HomeDescription, HomeEndpoint, ResponseBody, WatchRangeHead},
};

/// Maximum time to wait for a link. After a single failure, a node normally reconnects within 2 s.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);

const DESCRIBE_INTERVAL: Duration = Duration::from_secs(3);

/// A node that has reached no hub of any site for this long is cut off, so a failover would not help it.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node holds back an early response while it waits for its own log. This is longer than a hub holds back a response.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// Attempts for a request without side effects.
const ATTEMPTS_MAX: u32 = 3;

/// Supplies the links that calls use.
#[async_trait]
pub(crate) trait LinkProvider: Send + Sync + 'static {
    /// Waits for an open link to a hub.
    async fn hub(&self) -> Link;

    /// Waits until the hub in this process serves as the home. There is then no other hub to connect to.
    async fn wait_until_own_hub_leads(&self) {
        std::future::pending().await
    }

    /// Waits until [`Self::hub`] no longer returns this link.
    async fn wait_until_replaced(&self, link: &Link);

    /// The link to the region's delegate, if that is another node.
    fn delegate(&self) -> Option<Link> {
        None
    }

    /// Whether no hub responds, not even the hub of a standby site.
    fn is_cut_off(&self) -> bool {
        false
    }

    /// Returns the id of the log's history, and the last revision of it that clients may see. See [`Relay::visible`].
    fn visible(&self) -> Option<(u64, Arc<Watermark>)> {
        None
    }
}

/// A node's current links. They may already be closed.
#[derive(Default)]
pub(crate) struct CurrentLinks {
    pub(crate) hub: watch::Sender<Option<Link>>,
    /// The state of the hub in this process, if there is one.
    pub(crate) own_hub: Option<watch::Receiver<HubState>>,
    pub(crate) delegate: Mutex<Option<Link>>,
    pub(crate) relay: Option<Arc<Relay>>,
    /// When the node last had a session with a hub, or was last declined by a hub that is not the home's.
    pub(crate) last_hub_contact: Mutex<Option<Instant>>,
}

impl CurrentLinks {
    pub(crate) fn is_current(&self, link: &Link) -> bool {
        is_link(&self.hub.borrow(), link)
    }
}

fn is_link(hub: &Option<Link>, link: &Link) -> bool {
    hub.as_ref().is_some_and(|hub| hub.is_same(link))
}

#[async_trait]
impl LinkProvider for CurrentLinks {
    async fn hub(&self) -> Link {
        let mut changes = self.hub.subscribe();
        loop {
            let link = changes.borrow_and_update().clone();
            match link {
                Some(link) if !link.is_closed() => return link,
                _ => drop(changes.changed().await),
            }
        }
    }

    async fn wait_until_own_hub_leads(&self) {
        if let Some(mut state) = self.own_hub.clone()
            && state
                .wait_for(|state| state.authority.leads())
                .await
                .is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    async fn wait_until_replaced(&self, link: &Link) {
        let _ = self
            .hub
            .subscribe()
            .wait_for(|hub| !is_link(hub, link))
            .await;
    }

    fn delegate(&self) -> Option<Link> {
        self.delegate.lock().clone()
    }

    fn is_cut_off(&self) -> bool {
        let last = *self.last_hub_contact.lock();
        last.is_none_or(|at| at.elapsed() > CUT_OFF_TIMEOUT)
    }

    fn visible(&self) -> Option<(u64, Arc<Watermark>)> {
        self.relay.as_ref()?.visible()
    }
}

/// The home, reached through a hub.
pub(crate) struct LinkHome {
    client: Client,
    /// Combines periodic read index requests. The whole region shares this batcher while this node is the delegate.
    pub(crate) region_index: Arc<ReadIndexBatcher>,
    status: Mutex<HomeStatus>,
    /// The [`Home::generation`] that the hub last reported.
    generation: AtomicU64,
    /// The [`Home::failover_timeout`] that the hub last reported.
    failover_timeout_ms: AtomicU32,
    tasks: TaskGroup,
}

impl LinkHome {
    pub(crate) fn new(links: Arc<dyn LinkProvider>, tasks: &TaskGroup) -> Arc<Self> {
        let client = Client(links);
        let tasks = tasks.child("calls");
        let prober = client.clone();
        let probe = move || {
            let client = prober.clone();
            async move { client.read_index(StreamKind::ReadIndex).await }.boxed()
        };
        let initial_status = HomeDescription {
            kind: "etcd".to_owned(),
            endpoints: vec![HomeEndpoint {
                url: "hub".to_owned(),
                last_error: Some("the hub has not been reached yet".to_owned()),
                ..HomeEndpoint::default()
            }],
            ..HomeDescription::default()
        };
        let home = Arc::new(Self {
            client,
            region_index: ReadIndexBatcher::for_region(Box::new(probe), &tasks),
            status: Mutex::new(initial_status.into()),
            generation: AtomicU64::new(0),
            failover_timeout_ms: AtomicU32::new(0),
            tasks,
        });
        task::spawn_permanent(&home.tasks, "home status", home.clone().refresh_status());
        home
    }

    async fn refresh_status(self: Arc<Self>) {
        loop {
            let started = Instant::now();
            match self.client.query(StreamKind::Describe, LINK_TIMEOUT).await {
                Ok(ResponseBody::Description(status)) => {
                    self.generation.store(status.generation, Ordering::Relaxed);
                    self.failover_timeout_ms
                        .store(status.failover_timeout_ms, Ordering::Relaxed);
                    let known = &mut *self.status.lock();
                    // A hub that has just started may not have the version yet, and clients cannot start without one.
                    let version = status.version.clone().or(known.version.take());
                    *known = HomeStatus {
                        version,
                        ..status.into()
                    };
                }
                unexpected => {
                    let problem = unexpected
                        .err()
                        .unwrap_or_else(CallError::connection_lost)
                        .message;
                    for endpoint in &mut self.status.lock().endpoints {
                        endpoint.healthy = false;
                        endpoint.last_error =
                            Some(format!("the hub did not report its state: {problem}"));
                    }
                }
            }
            let is_healthy = self.status.lock().endpoints.iter().all(|e| e.healthy);
            // The interval includes the query's duration. After a timeout the next query therefore starts at
            // once, and clears the error as soon as a hub is connected.
            let interval = DESCRIBE_INTERVAL / if is_healthy { 1 } else { 3 };
            sleep(interval.saturating_sub(started.elapsed())).await;
        }
    }

    /// Uses the delegate's read index, or this node's if there is no working link to a delegate.
    async fn region_read_index(&self) -> Result<ResponseHeader, CallError> {
        if let Some(delegate) = self.client.0.delegate() {
            let request =
                async { receive(delegate.query(StreamKind::RegionReadIndex).await?, None).await };
            match timeout(READ_INDEX_TIMEOUT + REGION_PROBE_INTERVAL, request).await {
                Ok(Ok(response)) => return into_header(response?.0),
                Ok(Err(_)) => {}
                Err(_) => return Err(CallError::etcd(EtcdError::TIMEOUT, Outcome::Unknown)),
            }
        }
        self.region_index.read_index().await
    }
}

#[async_trait]
impl Home for LinkHome {
    fn describe(&self) -> HomeStatus {
        self.status.lock().clone()
    }

    fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    fn failover_timeout(&self) -> Duration {
        if self.client.0.is_cut_off() {
            Duration::ZERO
        } else {
            Duration::from_millis(self.failover_timeout_ms.load(Ordering::Relaxed).into())
        }
    }

    async fn unary(&self, mut call: Call) -> Result<Reply, CallError> {
        let _span = call.start_span("call hub");
        // Only a write accepts an early response. The hub needs the id of this node's log history for that.
        let visible = if call.method.is_write() {
            self.client.0.visible()
        } else {
            None
        };
        let (history, visible) = visible.unzip();
        let frames = || {
            let head = CallHead {
                history: history.unwrap_or(0),
                ..CallHead::of(&call)
            };
            FrameBuffer::new()
                .message(&head)
                .frame(call.message.clone())
        };
        let kind = StreamKind::UnaryCall;
        let is_repeatable = call.method.is_repeatable();
        match self
            .client
            .request(
                kind,
                call.deadline,
                is_repeatable,
                frames,
                visible.as_deref(),
            )
            .await?
        {
            (ResponseBody::Success(success), Some(message)) => Ok(Reply {
                metadata: convert::decode_metadata(success.metadata).unwrap_or_default(),
                message,
            }),
            _ => Err(CallError::connection_lost()),
        }
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        let (_, send, recv) = self.client.open(StreamKind::StreamingCall, None).await?;
        let head = CallHead::new(call.method, &call.metadata, None);
        let (success, messages) =
            duplex::call(send, recv, &head, call.requests, &self.tasks).await?;
        Ok(Replies {
            metadata: convert::decode_metadata(success.metadata).unwrap_or_default(),
            messages: messages.map(|message| Ok(message?)).boxed(),
        })
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        match kind {
            ReadIndex::Anonymous => self.client.read_index(StreamKind::ReadIndex).await,
            ReadIndex::Node => self.client.read_index(StreamKind::NodeReadIndex).await,
            ReadIndex::Shared => self.region_read_index().await,
        }
    }

    async fn floors(&self, kind: ReadIndex) -> Result<Floors, CallError> {
        let kind = match kind {
            ReadIndex::Anonymous | ReadIndex::Shared => StreamKind::Floors,
            ReadIndex::Node => StreamKind::NodeFloors,
        };
        let deadline = Some(Instant::now() + READ_INDEX_TIMEOUT);
        let request = self
            .client
            .request(kind, deadline, false, FrameBuffer::new, None);
        decode(request.await?.1.ok_or_else(CallError::connection_lost)?)
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        let (_, send, recv) = self.client.open(StreamKind::WatchRange, None).await?;
        let (key, range_end) = range.to_wire();
        let head = WatchRangeHead {
            key: Bytes::copy_from_slice(key),
            range_end: Bytes::copy_from_slice(range_end),
            from: from.get(),
        };
        let requests = stream::empty().boxed();
        let (_, messages) = duplex::call(send, recv, &head, requests, &self.tasks).await?;
        let decoded = messages.map(|message| match decode_changes(&message?) {
            Ok((changes, complete_to)) => Ok(RangeProgress {
                changes,
                complete_to,
            }),
            Err(_) => Err(CallError::connection_lost().into()),
        });
        Ok(decoded.boxed())
    }

    /// Has no timeout and no retries: the caller provides both.
    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        let frames = || FrameBuffer::new().message(&request);
        let (_, payload) = self
            .client
            .request(StreamKind::AuthPolicy, None, false, frames, None)
            .await?;
        let policy = payload.and_then(|payload| AuthPolicy::decode(payload).ok());
        policy.ok_or_else(CallError::connection_lost)
    }

    /// Has no timeout: the caller provides it.
    async fn stamps(&self, request: &StampRequest) -> StampResponse {
        let frames = || FrameBuffer::new().message(request);
        let response = self
            .client
            .request(StreamKind::Stamps, None, false, frames, None)
            .await;
        let stamps = response
            .ok()
            .and_then(|(_, payload)| StampResponse::decode(payload?).ok());
        stamps.unwrap_or_default()
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        match self
            .client
            .query(StreamKind::AuthEnabled, AUTH_STATUS_TIMEOUT)
            .await?
        {
            ResponseBody::AuthStatus(status) => Ok(status.enabled),
            _ => Err(CallError::connection_lost()),
        }
    }
}

#[derive(Clone)]
struct Client(Arc<dyn LinkProvider>);

impl Client {
    /// Opens a stream to the hub. On error, nothing was sent.
    async fn open(
        &self,
        kind: StreamKind,
        deadline: Option<Instant>,
    ) -> Result<(Link, SendStream, RecvStream), CallError> {
        let opening = async {
            loop {
                let link = tokio::select! {
                    biased;
                    link = self.0.hub() => link,
                    () = async { self.0.wait_until_own_hub_leads().await } => return Err(CallError::no_connection()),
                };
                // Opening fails only if the link has just closed. The loop then waits for the next link.
                if let Ok((send, recv)) = link.open(kind).await {
                    return Ok((link, send, recv));
                }
            }
        };
        wait_before_sending(LINK_TIMEOUT, deadline, opening).await?
    }

    /// Sends a request and waits for its response. Repeats the request at the next hub where that is safe.
    async fn request(
        &self,
        kind: StreamKind,
        deadline: Option<Instant>,
        is_repeatable: bool,
        frames: impl Fn() -> FrameBuffer,
        visible: Option<&Watermark>,
    ) -> UnaryResult {
        let timed_out = |_| match kind {
            StreamKind::UnaryCall => CallError::deadline_exceeded(Outcome::Unknown),
            _ => CallError::etcd(EtcdError::TIMEOUT, Outcome::Unknown),
        };
        let mut attempts = 0;
        let started = Instant::now();
        loop {
            let (link, mut send, recv) = self.open(kind, deadline).await?;
            attempts += 1;
            let exchange = async {
                send.frames(frames()).await?;
                send.finish();
                receive(recv, visible).await
            };
            let result = match deadline {
                None => exchange.await,
                Some(deadline) => timeout_at(deadline, exchange).await.map_err(timed_out)?,
            };
            match result {
                // The hub did not send the call to etcd, so it is safe to send the call to the next hub. Wait for the link
                // to be replaced, because a stopping hub's notice can arrive after this response.
                Ok(Err(error)) if error.outcome == Outcome::NotSent => {
                    let limit = if error.is_no_connection() {
                        LINK_TIMEOUT.saturating_sub(started.elapsed())
                    } else {
                        Duration::ZERO
                    };
                    let replaced =
                        wait_before_sending(limit, deadline, self.0.wait_until_replaced(&link))
                            .await;
                    if replaced.is_err()
                        || deadline.is_some_and(|deadline| deadline <= Instant::now())
                    {
                        return Err(error);
                    }
                }
                Ok(response) => return response,
                Err(_) if is_repeatable && attempts < ATTEMPTS_MAX => {}
                Err(_) => return Err(CallError::connection_lost()),
            }
        }
    }

    /// Sends a request that has no body and no side effects.
    async fn query(&self, kind: StreamKind, limit: Duration) -> Result<ResponseBody, CallError> {
        let deadline = Some(Instant::now() + limit);
        Ok(self
            .request(kind, deadline, true, FrameBuffer::new, None)
            .await?
            .0)
    }

    async fn read_index(&self, kind: StreamKind) -> Result<ResponseHeader, CallError> {
        into_header(self.query(kind, READ_INDEX_TIMEOUT).await?)
    }
}

/// Waits for `ready`, up to `limit` or the call's `deadline`. On timeout, the call fails as not sent.
async fn wait_before_sending<T>(
    limit: Duration,
    deadline: Option<Instant>,
    ready: impl Future<Output = T>,
) -> Result<T, CallError> {
    let limit = Instant::now() + limit;
    let deadline = deadline.filter(|deadline| *deadline <= limit);
    let result = timeout_at(deadline.unwrap_or(limit), ready).await;
    result.map_err(|_| match deadline {
        Some(_) => CallError::deadline_exceeded(Outcome::NotSent),
        None => CallError::no_connection(),
    })
}

/// Reads the response to a unary call.
///
/// The hub may send a response early, together with the unreleased revision that it depends on. Such a response is returned
/// only when `visible` has reached that revision, or when the hub confirms the response in a second message.
async fn receive(
    mut recv: RecvStream,
    visible: Option<&Watermark>,
) -> Result<UnaryResult, StreamError> {
    let response: CallResponse = recv.message().await?;
    let result = match response.body.ok_or(StreamError::Ended)? {
        ResponseBody::Failure(failure) => Err(failure.into()),
        ResponseBody::Success(success) => {
            let payload = recv.frame().await?;
            if success.unreleased != 0 {
                let visible = visible.ok_or(StreamError::Ended)?;
                let until = Instant::now() + RELEASE_TIMEOUT;
                tokio::select! {
                    biased;
                    Ok(_) = visible.wait_for(success.unreleased, until) => {}
                    last = recv.message::<CallResponse>() => match last?.body {
                        Some(ResponseBody::Success(_)) => {}
                        Some(ResponseBody::Failure(failure)) => return Ok(Err(failure.into())),
                        _ => return Err(StreamError::Ended),
                    },
                }
            }
            Ok((ResponseBody::Success(success), payload))
        }
        body => Ok((body, None)),
    };
    recv.consume_end();
    Ok(result)
}

fn into_header(body: ResponseBody) -> Result<ResponseHeader, CallError> {
    match body {
        ResponseBody::Header(header) => Ok(header.into()),
        _ => Err(CallError::connection_lost()),
    }
}
