//! Starts a home and a gateway in this process.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::{StreamExt, stream};
use meridian_embedded::{EmbeddedHome, MemoryDisk};
use meridian_engine::{Engine, EngineConfig, Mode};
use meridian_etcd_api::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, TxnRequest, kv_client::KvClient,
};
use meridian_home::cluster::Cluster;
use meridian_home::{
    Call, CallError, EtcdError, Home, HomeStatus, Method, Outcome, RangeChanges, ReadIndex,
    Replies, Reply, ResponseHeader, StreamCall, WatchError,
    cluster::{AuthPolicy, PolicyRequest, PolicyUser},
};
use meridian_keyspace::{KeyRange, Record, Revision};
use meridian_macros::async_trait;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use meridian_runtime::{TaskGroup, accept};
use prost::Message;
use tokio::sync::watch;
use tonic::{Code, transport::Channel};

use crate::{FrontendConfig, FrontendHandle, admission::ReadRequest, serve};

pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) const NODE: &str = "gate-1";

pub(super) const ADVERTISED: &str = "http://gate.example:2379";

/// A token with a future raft index. Like etcd, the home does not respond to a put that has it.
pub(super) const FUTURE_TOKEN: &str = "forged.999999999";

pub(super) struct TestGateway {
    pub(super) address: SocketAddr,
    pub(super) engine: Arc<Engine>,
    pub(super) frontend: FrontendHandle,
    pub(super) upstream: Arc<FaultyHome>,
    tasks: TaskGroup,
}

impl TestGateway {
    /// Starts a gateway and waits until its replica serves.
    pub(super) async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    pub(super) async fn start_with(configure: impl FnOnce(&mut EngineConfig)) -> Self {
        let tasks = TaskGroup::root("test");
        let urls = vec!["http://home.example:2379".to_owned()];
        let home = EmbeddedHome::open(&MemoryDisk::default(), urls, &tasks);
        let upstream = Arc::new(FaultyHome {
            home,
            disconnected: AtomicBool::new(false),
            log_stalled: Arc::default(),
            replacement: parking_lot::Mutex::new(None),
            hung: watch::Sender::new(None),
            forged_calls: watch::Sender::new(0),
            auth: AtomicBool::new(false),
            lagging_member: parking_lot::Mutex::new(None),
            txn_error: parking_lot::Mutex::new(None),
            has_range_stream: AtomicBool::new(true),
            after_next_range: parking_lot::Mutex::new(None),
            next_range_error: parking_lot::Mutex::new(None),
            watch_error: parking_lot::Mutex::new(None),
            read_indexes: watch::Sender::new(0),
            log_ended: watch::Sender::new(()),
        });
        let home: Arc<dyn Home> = upstream.clone();
        let mut config = EngineConfig::new(NODE, "test");
        config.trust = meridian_engine::Trust::insecure();
        config.no_leader_after = Duration::from_millis(300);
        config.probe_interval = Duration::from_millis(50);
        configure(&mut config);
        let log = upstream.clone();
        let engine = Engine::start(config, home, log, &tasks);
        let listener = accept::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let config = FrontendConfig {
            limiter: meridian_runtime::limits::Limiter::new(Default::default()),
            listener,
            tls: None,
            browsers: Default::default(),
            advertise: vec![ADVERTISED.to_owned()],
            api: crate::ApiConfig::default(),
        };
        let frontend = serve(config, engine.clone(), &tasks);
        let gateway = Self {
            address,
            engine,
            frontend,
            upstream,
            tasks,
        };
        gateway.wait_for_mode(Mode::Local).await;
        gateway
    }

    pub(super) async fn wait_for_mode(&self, mode: Mode) {
        with_timeout(self.engine.wait_for_mode(mode)).await;
    }

    /// A new connection.
    pub(super) async fn channel(&self) -> Channel {
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", self.address));
        endpoint.unwrap().connect().await.unwrap()
    }

    pub(super) async fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel().await)
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX)
    }

    /// Stops everything in order; the test fails if something had to be aborted.
    pub(super) async fn stop(self) {
        let Self {
            frontend, tasks, ..
        } = self;
        let report = frontend.0.server.drain(TIMEOUT).await;
        assert!(report.is_clean(), "{report:?}");
        let report = tasks.stop(TIMEOUT).await;
        assert!(report.is_clean(), "{report:?}");
    }
}

pub(super) async fn put(kv: &mut KvClient<Channel>, key: &str, value: &str) -> PutResponse {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    kv.put(request).await.unwrap().into_inner()
}

pub(super) fn get(key: &str) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

pub(super) async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future)
        .await
        .expect("timed out")
}

/// The embedded home, with switchable faults.
pub(super) struct FaultyHome {
    home: Arc<EmbeddedHome>,
    disconnected: AtomicBool,
    log_stalled: Arc<AtomicBool>,
    /// New log streams deliver this record in place of what its revision wrote, as after a failover.
    pub(super) replacement: parking_lot::Mutex<Option<Record>>,
    /// While `Some`, new streams hang and are counted here.
    hung: watch::Sender<Option<usize>>,
    /// How many puts and transactions with [`FUTURE_TOKEN`] have arrived.
    pub(super) forged_calls: watch::Sender<usize>,
    auth: AtomicBool,
    lagging_member: parking_lot::Mutex<Option<Arc<dyn Home>>>,
    txn_error: parking_lot::Mutex<Option<EtcdError>>,
    /// False imitates etcd before 3.7.
    pub(super) has_range_stream: AtomicBool,
    /// Runs after the home has executed the next linearizable `Range`, and before the gateway gets the response.
    pub(super) after_next_range: parking_lot::Mutex<Option<BoxFuture<'static, ()>>>,
    /// The next linearizable `Range` fails with this error.
    pub(super) next_range_error: parking_lot::Mutex<Option<CallError>>,
    /// While `Some`, the watches that the gateway starts for itself fail with this error.
    pub(super) watch_error: parking_lot::Mutex<Option<CallError>>,
    /// How many read indexes the home has returned.
    pub(super) read_indexes: watch::Sender<usize>,
    log_ended: watch::Sender<()>,
}

impl FaultyHome {
    /// Writes directly to the home.
    pub(super) async fn put(&self, key: &str, value: String) -> Revision {
        let request = PutRequest {
            key: key.to_owned().into(),
            value: value.into(),
            ..Default::default()
        };
        let call = Call::new(Method::KvPut, request.encode_to_vec().into());
        let reply = self.home.unary(call).await.unwrap();
        let response = PutResponse::decode(reply.message).unwrap();
        Revision::new(response.header.unwrap().revision)
    }

    /// Compacts the home directly.
    pub(super) async fn compact(&self, revision: Revision) {
        let cluster = Cluster::new(self.home.clone(), None);
        cluster.compact(revision, false).await.unwrap();
    }

    pub(super) fn enable_auth(&self) {
        self.auth.store(true, Ordering::SeqCst);
    }

    /// Rejects all transactions from now on, including permission checks.
    pub(super) fn reject_txns(&self, txn_error: EtcdError) {
        *self.txn_error.lock() = Some(txn_error);
    }

    /// From now on the log delivers nothing, while calls still work.
    pub(super) fn stall_log(&self) {
        self.log_stalled.store(true, Ordering::SeqCst);
    }

    /// Ends the open streams of the log, and lets new ones deliver.
    pub(super) fn restart_log(&self) {
        self.log_ended.send_replace(());
        self.log_stalled.store(false, Ordering::SeqCst);
    }

    /// From now on, serializable reads reach `member`.
    pub(super) fn send_serializable_reads_to(&self, member: Arc<dyn Home>) {
        *self.lagging_member.lock() = Some(member);
    }

    fn member_for(&self, method: Method, message: &[u8]) -> Arc<dyn Home> {
        let is_serializable = match method {
            Method::KvRange | Method::KvRangeStream => {
                RangeRequest::decode(message).is_ok_and(|range| range.serializable)
            }
            Method::KvTxn => TxnRequest::decode(message).is_ok_and(|txn| txn.is_serializable()),
            _ => false,
        };
        let lagging = if is_serializable {
            self.lagging_member.lock().clone()
        } else {
            None
        };
        lagging.unwrap_or_else(|| self.home.clone())
    }

    pub(super) fn disconnect(&self) {
        self.disconnected.store(true, Ordering::SeqCst);
    }

    pub(super) fn reconnect(&self) {
        self.disconnected.store(false, Ordering::SeqCst);
    }

    pub(super) fn hang_streams(&self) {
        self.hung.send_replace(Some(0));
    }

    pub(super) async fn wait_for_hung_streams(&self, streams: usize) {
        let mut hung = self.hung.subscribe();
        with_timeout(hung.wait_for(|hung| hung.is_some_and(|hung| hung >= streams)))
            .await
            .unwrap();
    }

    fn streams_hang(&self) -> bool {
        self.hung.borrow().is_some()
    }

    fn check(&self) -> Result<(), CallError> {
        if self.disconnected.load(Ordering::SeqCst) {
            return Err(CallError::new(
                Code::Unavailable,
                "disconnected",
                Outcome::NotSent,
            ));
        }
        Ok(())
    }
}

#[async_trait]
impl Home for FaultyHome {
    fn describe(&self) -> HomeStatus {
        match self.check() {
            Ok(()) => self.home.describe(),
            Err(_) => HomeStatus::default(),
        }
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        self.check()?;
        if matches!(call.method, Method::KvPut | Method::KvTxn)
            && call
                .metadata
                .get("token")
                .is_some_and(|token| token == FUTURE_TOKEN)
        {
            self.forged_calls
                .send_modify(|forged_calls| *forged_calls += 1);
            std::future::pending::<()>().await;
        }
        let txn_error = *self.txn_error.lock();
        if let Some(txn_error) = txn_error
            && call.method == Method::KvTxn
        {
            return Err(CallError::rejected(txn_error.into()));
        }
        let is_linearizable_range = call.method == Method::KvRange
            && RangeRequest::decode(&call.message[..]).is_ok_and(|range| !range.serializable);
        if is_linearizable_range && let Some(error) = self.next_range_error.lock().take() {
            return Err(error);
        }
        let member = self.member_for(call.method, &call.message);
        let result = member.unary(call).await;
        let hook = self
            .after_next_range
            .lock()
            .take_if(|_| is_linearizable_range);
        OptionFuture::from(hook).await;
        result
    }

    async fn stream(&self, mut call: StreamCall) -> Result<Replies, CallError> {
        self.check()?;
        if self.streams_hang() {
            self.hung
                .send_modify(|hung| *hung = hung.map(|hung| hung + 1));
            std::future::pending::<()>().await;
        }
        if call.method == Method::KvRangeStream {
            if !self.has_range_stream.load(Ordering::SeqCst) {
                let unknown = tonic::Status::unimplemented("unknown method RangeStream");
                return Err(CallError::rejected(unknown));
            }
            let request = call.requests.next().await.unwrap();
            let member = self.member_for(call.method, &request);
            call.requests = stream::iter([request]).boxed();
            return member.stream(call).await;
        }
        self.home.stream(call).await
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.check()?;
        let index = self.home.read_index(kind).await;
        self.read_indexes.send_modify(|count| *count += 1);
        index
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        self.check()?;
        if let Some(error) = self.watch_error.lock().clone() {
            return Err(error.into());
        }
        self.home.watch_range(range, from).await
    }

    async fn auth_policy(&self, _: PolicyRequest) -> Result<AuthPolicy, CallError> {
        self.check()?;
        let root = PolicyUser {
            name: "root".to_owned(),
            roles: vec!["root".to_owned()],
        };
        // With a token TTL of zero, the home authorizes every watch.
        Ok(AuthPolicy {
            version: 1,
            users: vec![root],
            ..Default::default()
        })
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.check()?;
        Ok(self.auth.load(Ordering::SeqCst))
    }
}

#[async_trait]
impl Log for FaultyHome {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        self.check()?;
        self.home.snapshot().await
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        self.check()?;
        let stalled = Arc::clone(&self.log_stalled);
        let commits = self.home.follow(from, None).await?;
        let replacement = self.replacement.lock().clone();
        let commits = futures_util::TryStreamExt::map_ok(commits, move |mut batch| {
            for commit in &mut batch {
                if let Some(record) = &replacement
                    && record.mod_revision() == commit.revision
                {
                    commit.records = vec![record.clone()];
                }
            }
            batch
        });
        let mut ended = self.log_ended.subscribe();
        let commits = commits.take_until(async move { ended.changed().await });
        Ok(Box::pin(StreamExt::filter(commits, move |_| {
            std::future::ready(!stalled.load(Ordering::SeqCst))
        })))
    }
}
