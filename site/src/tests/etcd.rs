//! A simulated etcd cluster that can fail, and a hub's connection to it.
//!
//! The cluster is the embedded home, Meridian's in-process implementation of etcd's API. The connection imitates `etcd-client`: its
//! timeouts, its outcomes, its count of connections and its handling of [`Call::send_by`].

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream, stream::BoxStream};
use meridian_embedded::{EmbeddedHome, MemoryDisk};
use meridian_etcd_api::Latency;
use meridian_etcd_client::SEND_DELAY_MAX;
use meridian_home::{
    Call, CallClass, CallError, EtcdError, Home, Inspection, Method, Outcome, RangeChanges,
    ReadIndex, Replies, Reply, ResponseHeader, StreamCall, WatchError,
    cluster::{Cluster, RangeRead, is_compacted, is_future_revision},
};
use meridian_keyspace::{Fingerprint, KeyRange, Revision};
use meridian_macros::async_trait;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use meridian_runtime::{TaskGroup, simulation::Process};
use parking_lot::Mutex;
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    ms,
    network::{Heal, Network, Rules, address},
};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a blocked message is sent again.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);

/// What happens to a unary call instead of its normal handling.
pub(super) enum Interference {
    /// The call arrives this much later.
    Delay(Duration),
    /// The call is not executed, and gets this result.
    Respond(Result<Bytes, CallError>),
    /// The call is not executed, and gets this response after this time.
    RespondAfter(Duration, Bytes),
    /// The call times out at once, but is executed after this time.
    ExecuteLater(Duration),
}

type Interceptor = dyn Fn(&Call) -> Option<Interference> + Send + Sync;

pub(super) struct Etcd {
    name: String,
    pub(super) address: SocketAddr,
    network: Arc<Network>,
    pub(super) disk: Mutex<MemoryDisk>,
    server: watch::Sender<Option<Arc<Server>>>,
    /// Whether the cluster reports that authentication is enabled. It never checks a login.
    pub(super) has_auth: Mutex<bool>,
    outages: Rules<()>,
    stalls: Rules<()>,
    /// The longest extra delay of a call.
    slowdowns: Rules<Duration>,
    interceptors: Rules<Interceptor>,
    /// The member of the hub at this address applies nothing, so its reads wait. It still passes renewals on to the leader.
    pub(super) lagging_members: Rules<IpAddr>,
    /// A watch that starts at or before the revision delivers nothing for that long.
    pub(super) slow_history: Rules<(Revision, Duration)>,
    /// Called when a hub has checked the deadline of a write, and has not sent it yet.
    pub(super) before_sending: Rules<Hook>,
    /// The revisions of writes that a fault has delayed after they had left their hub.
    pub(super) delayed: Mutex<BTreeSet<Revision>>,
    /// Whether the cluster executes the requests of a stream before the hub has read the earlier responses.
    pub(super) works_ahead: Mutex<bool>,
}

/// The cluster between one start and the next crash.
struct Server {
    home: Arc<EmbeddedHome>,
    process: Arc<Process>,
    tasks: TaskGroup,
    stopped: CancellationToken,
}

impl Etcd {
    pub(super) fn start(name: String, region: usize, network: &Arc<Network>) -> Arc<Self> {
        let etcd = Arc::new(Self {
            name,
            address: SocketAddr::new(address(region, 100), 2379),
            network: network.clone(),
            disk: Mutex::new(MemoryDisk::with_full_history()),
            server: watch::Sender::default(),
            has_auth: Mutex::default(),
            outages: Rules::default(),
            stalls: Rules::default(),
            slowdowns: Rules::default(),
            interceptors: Rules::default(),
            lagging_members: Rules::default(),
            slow_history: Rules::default(),
            before_sending: Rules::default(),
            delayed: Mutex::default(),
            works_ahead: Mutex::default(),
        });
        etcd.update();
        etcd
    }

    /// Starts, stops or freezes the server, as the faults require.
    fn update(&self) {
        let is_down = self.outages.find(|()| Some(())).is_some();
        let running = self.server.borrow().clone();
        match running {
            Some(server) if is_down => {
                server.process.kill();
                server.stopped.cancel();
                self.server.send_replace(None);
            }
            Some(server) => server.process.set_frozen(self.is_stalled()),
            None if is_down => {}
            None => {
                let process = Process::new(self.name.clone(), self.address.ip());
                let tasks = TaskGroup::root("etcd");
                process.set_frozen(self.is_stalled());
                let home =
                    process.enter(|| EmbeddedHome::open(&self.disk.lock(), Vec::new(), &tasks));
                self.server.send_replace(Some(Arc::new(Server {
                    home,
                    process,
                    tasks,
                    stopped: CancellationToken::new(),
                })));
            }
        }
    }

    fn is_stalled(&self) -> bool {
        self.stalls.find(|()| Some(())).is_some()
    }

    fn update_during(self: &Arc<Self>, rule: Heal) -> Heal {
        let etcd = self.clone();
        etcd.update();
        Heal::from_iter([rule, Heal::by(move || etcd.update())])
    }

    pub(super) fn crash(self: &Arc<Self>) -> Heal {
        self.update_during(self.outages.add(Arc::new(())))
    }

    /// Keeps connections open, but executes nothing.
    pub(super) fn stall(self: &Arc<Self>) -> Heal {
        self.update_during(self.stalls.add(Arc::new(())))
    }

    /// Delays every call by up to `longest`.
    pub(super) fn slow_down(&self, longest: Duration) -> Heal {
        self.slowdowns.add(Arc::new(longest))
    }

    async fn wait_if_slow(&self) {
        if let Some(longest) = self.slowdowns.find(|longest| Some(*longest)) {
            sleep(longest.mul_f64(fastrand::f64())).await;
        }
    }

    pub(super) fn intercept(
        &self,
        rule: impl Fn(&Call) -> Option<Interference> + Send + Sync + 'static,
    ) -> Heal {
        self.interceptors.add(Arc::new(rule))
    }

    /// A client without delays or faults, while the cluster is up.
    pub(super) fn direct(&self) -> Option<Cluster> {
        Some(Cluster::new(
            self.server.borrow().as_ref()?.home.clone(),
            None,
        ))
    }

    /// Connects the current process.
    pub(super) fn connect(self: &Arc<Self>, tasks: &TaskGroup) -> Arc<Client> {
        let ip = Process::current().expect("a hub is a process").ip;
        let client = Arc::new_cyclic(|this| Client {
            this: this.clone(),
            etcd: self.clone(),
            address: SocketAddr::new(ip, 0),
            connection: watch::Sender::default(),
            connections: AtomicU64::new(0),
            order: Arc::default(),
            tasks: tasks.clone(),
        });
        tasks.spawn_until_stopped("connection", client.clone().stay_connected());
        client
    }
}

type Hook = dyn Fn(&Call) -> Option<()> + Send + Sync;

pub(super) fn is_write(call: &Call) -> bool {
    Inspection::of(call).is_ok_and(|inspection| inspection.class == CallClass::Writes)
}

pub(super) struct Client {
    this: Weak<Self>,
    etcd: Arc<Etcd>,
    address: SocketAddr,
    connection: watch::Sender<Option<Arc<Server>>>,
    connections: AtomicU64,
    /// Keeps the writes of the connection in order.
    order: Arc<tokio::sync::Mutex<()>>,
    tasks: TaskGroup,
}

impl Client {
    fn this(&self) -> Arc<Self> {
        self.this.upgrade().expect("a client exists only in an Arc")
    }

    async fn stay_connected(self: Arc<Self>) {
        loop {
            let server = wait_for_server(&self.etcd.server).await;
            if self.transfer(&server).await.is_ok() {
                self.connections.fetch_add(1, Relaxed);
                self.connection.send_replace(Some(server.clone()));
                server.stopped.cancelled().await;
            }
            self.connection.send_replace(None);
            let _ = wait_for_server(&self.etcd.server).await;
            sleep(ms(fastrand::u64(10..400))).await;
        }
    }

    fn latency(&self) -> Duration {
        self.etcd.network.latency(self.address, self.etcd.address)
    }

    /// Waits until messages can pass in both directions. Fails if the server stops.
    async fn wait_until_open(&self, server: &Server) -> Result<(), CallError> {
        let network = &self.etcd.network;
        let own = self.address;
        let remote = self.etcd.address;
        while !server.stopped.is_cancelled() {
            if !(network.is_cut(own, remote)
                || network.is_cut(remote, own)
                || self.etcd.is_stalled())
            {
                return Ok(());
            }
            sleep(RETRANSMIT_INTERVAL).await;
        }
        Err(CallError::connection_lost())
    }

    /// Waits for a message to pass in either direction.
    async fn transfer(&self, server: &Server) -> Result<(), CallError> {
        sleep(self.latency()).await;
        self.wait_until_open(server).await
    }

    /// Makes a call without side effects, and repeats it if the connection breaks.
    async fn query<T, F: Future<Output = T>>(
        &self,
        limit: Duration,
        call: impl Fn(Arc<EmbeddedHome>) -> F,
    ) -> Result<(T, Arc<Server>), CallError> {
        let mut error = CallError::no_connection();
        let attempts = async {
            loop {
                let server = wait_for_server(&self.connection).await;
                error = CallError::etcd(EtcdError::TIMEOUT, Outcome::Unknown);
                if self.transfer(&server).await.is_ok() {
                    self.etcd.wait_if_slow().await;
                    let response = call(server.home.clone()).await;
                    if self.transfer(&server).await.is_ok() {
                        return (response, server);
                    }
                }
            }
        };
        let result = timeout(limit, attempts).await;
        result.map_err(|_| error)
    }

    /// Passes the items of a stream through the connection.
    fn receive<T: Send + 'static, E: From<CallError> + Send + 'static>(
        &self,
        server: Arc<Server>,
        items: BoxStream<'static, Result<T, E>>,
    ) -> BoxStream<'static, Result<T, E>> {
        let received = stream::try_unfold(
            (self.this(), server, items),
            |(client, server, mut items)| async {
                let item = server.stopped.run_until_cancelled(items.next()).await;
                client.transfer(&server).await?;
                Ok(item
                    .flatten()
                    .transpose()?
                    .map(|item| (item, (client, server, items))))
            },
        );
        received.boxed()
    }

    async fn send(&self, server: Arc<Server>, mut call: Call) -> Result<Reply, CallError> {
        self.etcd.before_sending.find(|hook| hook(&call));
        let (mut sender, response) = oneshot::channel();
        let send_by = call.send_by.take();
        let client = self.this();
        let target = server.clone();
        // This runs in the server's process, and does not depend on the hub any more.
        let execute = move |arrival: Instant| async move {
            let in_order = client.order.lock().await;
            sleep_until(arrival).await;
            let is_open = client.wait_until_open(&target).await.is_ok();
            drop(in_order);
            client.etcd.wait_if_slow().await;
            match client.etcd.interceptors.find(|rule| rule(&call)) {
                _ if !is_open => return,
                None => {}
                Some(Interference::Delay(delay)) => sleep(delay).await,
                Some(Interference::Respond(result)) => return drop(sender.send(result.map(reply))),
                Some(Interference::RespondAfter(delay, message)) => {
                    sleep(delay).await;
                    return drop(sender.send(Ok(reply(message))));
                }
                Some(Interference::ExecuteLater(delay)) => {
                    let timed_out = Err(EtcdError::TIMEOUT.into());
                    let _ = std::mem::replace(&mut sender, oneshot::channel().0).send(timed_out);
                    sleep(delay).await;
                }
            }
            let home = &target.home;
            let revision = async || Some(home.read_index(ReadIndex::Node).await.ok()?.revision);
            let is_delayed = Instant::now() > arrival;
            let may_block = call.method.latency() == Latency::Blocking;
            let before = revision().await;
            let result = tokio::select! {
                result = home.unary(Call { deadline: None, ..call }) => result,
                () = sender.closed(), if may_block => return,
            };
            if let (true, Some(before), Some(after)) = (is_delayed, before, revision().await) {
                client
                    .etcd
                    .delayed
                    .lock()
                    .extend((before.get() + 1..=after.get()).map(Revision::new));
            }
            let _ = sender.send(result);
        };
        // The connection's own task writes to the socket. The process can freeze before that, and the caller cannot
        // take the write back.
        let target = server.clone();
        let latency = self.latency();
        self.tasks.spawn("socket", async move {
            if send_by.is_none_or(|send_by| Instant::now() <= send_by + SEND_DELAY_MAX) {
                target.process.enter(|| {
                    target
                        .tasks
                        .spawn("call", execute(Instant::now() + latency))
                });
            }
        });
        let result = response.await.map_err(|_| CallError::connection_lost())?;
        self.transfer(&server).await?;
        result
    }
}

async fn wait_for_server(server: &watch::Sender<Option<Arc<Server>>>) -> Arc<Server> {
    let mut servers = server.subscribe();
    let found = servers.wait_for(|server| {
        server
            .as_ref()
            .is_some_and(|server| !server.stopped.is_cancelled())
    });
    found.await.unwrap().clone().unwrap()
}

fn reply(message: Bytes) -> Reply {
    let metadata = Default::default();
    Reply { metadata, message }
}

#[async_trait]
impl Home for Client {
    fn generation(&self) -> u64 {
        self.connections()
    }

    fn connections(&self) -> u64 {
        self.connections.load(Relaxed)
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let is_own = |ip: &IpAddr| {
            if *ip == self.address.ip() {
                Some(())
            } else {
                None
            }
        };
        while call.method == Method::KvRange && self.etcd.lagging_members.find(is_own).is_some() {
            sleep(ms(10)).await;
        }
        call.check_sendable()?;
        let limit = match call.deadline {
            Some(deadline) => deadline - Instant::now(),
            None if call.method.latency() == Latency::Blocking => Duration::from_secs(3600),
            None => CALL_TIMEOUT,
        };
        if call.method.is_repeatable() {
            let call = &call;
            let read = |home: Arc<EmbeddedHome>| async move {
                match self.etcd.interceptors.find(|rule| rule(call)) {
                    Some(Interference::Respond(result)) => return result.map(reply),
                    Some(Interference::Delay(delay)) => sleep(delay).await,
                    Some(Interference::RespondAfter(delay, message)) => {
                        sleep(delay).await;
                        return Ok(reply(message));
                    }
                    Some(Interference::ExecuteLater(_)) | None => {}
                }
                home.unary(call.clone()).await
            };
            return self.query(limit, read).await?.0;
        }
        let end = Instant::now() + limit;
        let connect_by = call.send_by.map_or(end, |send_by| send_by.min(end));
        let server = timeout_at(connect_by, wait_for_server(&self.connection)).await;
        let server = server.map_err(|_| CallError::no_connection())?;
        call.check_sendable()?;
        let result = timeout_at(end, self.send(server, call)).await;
        result.map_err(|_| CallError::deadline_exceeded(Outcome::Unknown))?
    }

    async fn stream(&self, mut call: StreamCall) -> Result<Replies, CallError> {
        let server = timeout(CALL_TIMEOUT, wait_for_server(&self.connection)).await;
        let server = server.map_err(|_| CallError::no_connection())?;
        let requests = self.receive::<_, CallError>(server.clone(), call.requests.map(Ok).boxed());
        call.requests = requests
            .filter_map(|request| std::future::ready(request.ok()))
            .boxed();
        let mut replies = server.home.stream(call).await?.messages;
        if *self.etcd.works_ahead.lock() {
            let (sender, buffered) = tokio::sync::mpsc::channel(64);
            let buffered = tokio_stream::wrappers::ReceiverStream::new(buffered);
            let mut replies = std::mem::replace(&mut replies, buffered.boxed());
            server.tasks.spawn("stream", async move {
                while let Some(reply) = replies.next().await
                    && sender.send(reply).await.is_ok()
                {}
            });
        }
        Ok(Replies::new(self.receive(server, replies)))
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.query(READ_INDEX_TIMEOUT, |home| async move {
            home.read_index(kind).await
        })
        .await?
        .0
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.read_index(ReadIndex::Anonymous).await?;
        Ok(*self.etcd.has_auth.lock())
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        let range = &range;
        let open =
            |home: Arc<EmbeddedHome>| async move { home.watch_range(range.clone(), from).await };
        let (changes, server) = self.query(CALL_TIMEOUT, open).await?;
        Ok(self.receive(server, changes?))
    }
}

#[async_trait]
impl Log for Client {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        self.query(CALL_TIMEOUT, |home| async move { home.snapshot().await })
            .await?
            .0
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        let open = |home: Arc<EmbeddedHome>| async move { home.follow(from, None).await };
        let (commits, server) = self.query(CALL_TIMEOUT, open).await?;
        let commits = self.receive(server, commits?);
        let slow = &self.etcd.slow_history;
        let delay = slow.find(|(until, delay)| if from <= *until { Some(*delay) } else { None });
        let Some(delay) = delay else {
            return Ok(commits);
        };
        let delayed = async move {
            sleep(delay).await;
            commits
        };
        Ok(stream::once(delayed).flatten().boxed())
    }

    async fn has_lost(&self, write: &Fingerprint) -> Result<bool, LogError> {
        let read = RangeRead {
            at: Some(write.revision),
            ..RangeRead::of(KeyRange::single(&write.key))
        };
        match Cluster::new(self.this(), None).range(read).await {
            Ok(page) => Ok(!write.matches(page.records.first())),
            Err(error) if is_future_revision(&error) => Ok(true),
            Err(error) if is_compacted(&error) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}
