//! The fixture for the tests of calls: a node, a hub, and a home whose responses the test controls.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering},
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_home::{
    Call, CallError, EndpointStatus, EtcdError, Home, HomeStatus, Method, Outcome, RangeChanges,
    ReadIndex, Replies, Reply, ResponseHeader, StreamCall, WatchError,
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_link::{
    Link, StreamKind, WINDOW_BYTES,
    testing::{CertKind, LinkPair, TestEndpoint, node},
};
use meridian_macros::async_trait;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::calls::{
    client::{CurrentLinks, LinkHome},
    read_index::ReadIndexBatcher,
    server::serve_call,
};

pub(super) const FLOOD_BYTES: usize = 64 << 10;

/// Metadata with a text and a binary value.
pub(super) fn metadata() -> MetadataMap {
    let mut metadata = MetadataMap::new();
    metadata.insert("token", MetadataValue::from_static("secret of a client"));
    metadata.insert_bin("trace-bin", MetadataValue::from_bytes(&[0, 1, 254, 255]));
    metadata
}

pub(super) struct DropCounter(Arc<AtomicUsize>);

impl Drop for DropCounter {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// A home in which puts hang, transactions fail, and other calls echo their request.
pub(super) struct ScriptedHome {
    pub(super) calls: Mutex<Vec<Call>>,
    pub(super) dropped: Arc<AtomicUsize>,
    pub(super) flooded: Arc<AtomicUsize>,
    pub(super) revision: AtomicI64,
    probes: AtomicUsize,
    open: watch::Sender<bool>,
    denies: AtomicBool,
    /// The number of reads that hang before one succeeds.
    pub(super) hangs: AtomicUsize,
}

impl ScriptedHome {
    pub(super) const CLUSTER: u64 = 0xc1;
    pub(super) const GENERATION: u64 = 7;

    fn new() -> Arc<Self> {
        Arc::new(Self {
            calls: Mutex::default(),
            dropped: Arc::default(),
            flooded: Arc::default(),
            revision: AtomicI64::new(1),
            probes: AtomicUsize::new(0),
            open: watch::Sender::new(true),
            denies: AtomicBool::new(false),
            hangs: AtomicUsize::new(0),
        })
    }

    pub(super) fn probes(&self) -> usize {
        self.probes.load(Ordering::SeqCst)
    }

    pub(super) fn hold_probes(&self) {
        self.open.send_replace(false);
    }

    pub(super) fn release_probes(&self) {
        self.open.send_replace(true);
    }

    pub(super) fn deny_probes(&self) {
        self.denies.store(true, Ordering::SeqCst);
    }

    pub(super) fn count(&self, method: Method) -> usize {
        let calls = self.calls.lock();
        calls.iter().filter(|call| call.method == method).count()
    }

    pub(super) fn dropped(&self) -> usize {
        self.dropped.load(Ordering::SeqCst)
    }

    fn refusal() -> CallError {
        let error = EtcdError::USER_EXISTS;
        CallError {
            metadata: metadata(),
            ..CallError::new(error.code(), error.message(), Outcome::Rejected)
        }
    }

    async fn hang(&self) -> ! {
        let _dropped = DropCounter(self.dropped.clone());
        std::future::pending().await
    }
}

#[async_trait]
impl Home for ScriptedHome {
    fn generation(&self) -> u64 {
        Self::GENERATION
    }

    fn describe(&self) -> HomeStatus {
        HomeStatus {
            kind: "etcd".to_owned(),
            replicated: true,
            version: Some("3.9.9".to_owned()),
            alarms: vec![meridian_home::AlarmType::Corrupt],
            endpoints: vec![EndpointStatus {
                url: "http://scripted".to_owned(),
                version: None,
                revision: None,
                healthy: true,
                last_error: None,
                warning: None,
            }],
        }
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        self.calls.lock().push(call.clone());
        match call.method {
            Method::KvPut => self.hang().await,
            Method::KvTxn => Err(Self::refusal()),
            _ => {
                let fewer = |hangs: usize| hangs.checked_sub(1);
                let order = (Ordering::SeqCst, Ordering::SeqCst);
                if self.hangs.try_update(order.0, order.1, fewer).is_ok() {
                    self.hang().await;
                }
                Ok(Reply {
                    metadata: call.metadata,
                    message: call.message,
                })
            }
        }
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        let StreamCall {
            method,
            metadata,
            requests,
        } = call;
        let dropped = DropCounter(self.dropped.clone());
        let messages = match method {
            Method::Watch => requests
                .map(move |request| {
                    let _ = &dropped;
                    Ok(request)
                })
                .boxed(),
            // Sends as fast as possible.
            Method::LeaseKeepAlive | Method::KvRangeStream => {
                let flooded = self.flooded.clone();
                let flood = Bytes::from(vec![7; FLOOD_BYTES]);
                stream::repeat_with(move || {
                    let _ = (&dropped, &requests);
                    flooded.fetch_add(1, Ordering::SeqCst);
                    Ok(flood.clone())
                })
                .boxed()
            }
            Method::ElectionObserve => stream::iter([
                Ok(Bytes::from_static(b"one")),
                Ok(Bytes::from_static(b"two")),
                Err(Self::refusal()),
            ])
            .boxed(),
            _ => return Err(Self::refusal()),
        };
        Ok(Replies { metadata, messages })
    }

    async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.probes.fetch_add(1, Ordering::SeqCst);
        if self.denies.load(Ordering::SeqCst) {
            let error = EtcdError::USER_EMPTY;
            return Err(CallError::new(
                error.code(),
                error.message(),
                Outcome::Rejected,
            ));
        }
        let revision = Revision::new(self.revision.load(Ordering::SeqCst));
        let mut open = self.open.subscribe();
        let _ = open.wait_for(|open| *open).await;
        Ok(ResponseHeader {
            cluster_id: Self::CLUSTER,
            member_id: 2,
            raft_term: 3,
            revision,
        })
    }

    async fn watch_range(
        &self,
        _range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        if from.get() >= 100 {
            return Ok(stream::pending().boxed());
        }
        Err(WatchError::Compacted {
            compacted: from.next(),
        })
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        Ok(true)
    }
}

pub(super) struct Fixture {
    pub(super) scripted: Arc<ScriptedHome>,
    pub(super) home: Arc<LinkHome>,
    pub(super) links: Arc<CurrentLinks>,
    pub(super) batcher: Arc<ReadIndexBatcher>,
    pub(super) pair: LinkPair,
}

pub(super) fn serve_all(
    port: &TestEndpoint,
    link: Link,
    home: Arc<dyn Home>,
    batcher: Arc<ReadIndexBatcher>,
) {
    let tasks = port.tasks.clone();
    port.tasks.spawn("calls", async move {
        while let Some((kind, send, recv)) = link.accept().await {
            let home = home.clone();
            let batcher = batcher.clone();
            tasks.spawn("call", async move {
                let _ = serve_call((kind, send, recv), &*home, &batcher, &Default::default()).await;
            });
        }
    });
}

impl Fixture {
    pub(super) async fn new() -> Self {
        Self::with_window(WINDOW_BYTES).await
    }

    pub(super) async fn with_window(window_bytes: u64) -> Self {
        let scripted = ScriptedHome::new();
        let (pair, links, home, batcher) = connect(scripted.clone(), window_bytes).await;
        Self {
            scripted,
            home,
            links,
            batcher,
            pair,
        }
    }

    pub(super) async fn reconnect(&self) -> Link {
        let LinkPair { hub, node, .. } = &self.pair;
        let link = node.endpoint.connect_hub(&hub.address).await.unwrap();
        let accepted = hub.accept().await;
        serve_all(hub, accepted, self.scripted.clone(), self.batcher.clone());
        link
    }

    /// Connects a member whose delegate is the fixture's node.
    pub(super) async fn member(&self) -> (Arc<LinkHome>, TestEndpoint) {
        let name = node("eu", "gw-2");
        let config = self.pair.authority.issue(&name, CertKind::Member);
        let port = TestEndpoint::open(&config, &name);
        let delegate = &self.pair.node;
        let expected = node("eu", "gw-1");
        let to_delegate = port.endpoint.connect_node(&delegate.address, &expected);
        let to_delegate = to_delegate.await.unwrap();
        let accepted = delegate.accept().await;
        let region = self.home.region_index.clone();
        serve_all(delegate, accepted, self.home.clone(), region);
        let links = Arc::<CurrentLinks>::default();
        *links.delegate.lock() = Some(to_delegate);
        (LinkHome::new(links, &port.tasks), port)
    }

    pub(super) async fn raw(
        &self,
        kind: StreamKind,
    ) -> (meridian_link::SendStream, meridian_link::RecvStream) {
        self.pair.link.open(kind).await.unwrap()
    }
}

pub(super) async fn connect(
    home: Arc<dyn Home>,
    window_bytes: u64,
) -> (
    LinkPair,
    Arc<CurrentLinks>,
    Arc<LinkHome>,
    Arc<ReadIndexBatcher>,
) {
    let pair = LinkPair::with_window(window_bytes).await;
    let batcher = ReadIndexBatcher::for_hub(
        home.clone(),
        ReadIndex::Anonymous,
        || false,
        &pair.hub.tasks,
    );
    serve_all(&pair.hub, pair.accepted.clone(), home, batcher.clone());
    let links = Arc::<CurrentLinks>::default();
    links.hub.send_replace(Some(pair.link.clone()));
    let home = LinkHome::new(links.clone(), &pair.node.tasks);
    (pair, links, home, batcher)
}
