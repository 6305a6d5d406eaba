//! A client that sends the most expensive requests that its limits allow. `docs/reference/limits.md` has a row for each.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::join_all, stream};
use hickory_proto::{
    op::{Message as DnsMessage, Query},
    rr::RecordType,
};
use meridian_etcd_api::{Method, authpb, etcdserverpb as pb, v3lockpb};
use meridian_gateway_zookeeper::{
    client::Client as ZooKeeper,
    proto::{Acl, ClientRequest, ConnectRequest, NewNode, Operations},
};
use meridian_testkit::Identity;
use prost::Message;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    sync::oneshot,
    time::{sleep, timeout},
};

use crate::{
    client::{Client, as_root},
    consul::Consul,
    nacos::{self, Nacos},
    plain_http, request,
    tls_proxy::TlsProxies,
    users,
};

const SMALL: Bytes = Bytes::from_static(b"hostile/small/");
const LARGE: &str = "hostile/large";
const LEASE: i64 = 0x4057;
const BATCH: usize = 64;
const USER: &str = "hostile";

pub const MANAGEMENT_TOKEN: &str = "management-token";

/// A Consul token with a thousand rules.
const HOSTILE_TOKEN: &str = "40574057-4057-4057-4057-405740574057";

/// How long a connection holds what it was given.
const HOLD_TIME: Duration = Duration::from_secs(3);

/// The ports of one gateway, or of etcd alone.
#[derive(Clone, Debug)]
pub struct Target {
    pub etcd: SocketAddr,
    /// Whether gRPC clients log in as root.
    pub logs_in: bool,
    pub consul: Option<Consul>,
    pub dns: Option<SocketAddr>,
    pub zookeeper: Option<SocketAddr>,
    pub nacos: Option<Nacos>,
    /// A hub's TCP port.
    pub join: Option<SocketAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Etcd,
    /// etcd with authentication enabled. The attacker has at most the login from [`add_user`].
    EtcdLogin,
    Consul,
    /// Consul with ACLs, where [`MANAGEMENT_TOKEN`] is configured. The attacker does not have it.
    ConsulAcl,
    Dns,
    ZooKeeper,
    /// ZooKeeper with SASL. The attacker has no valid credentials.
    ZooKeeperSasl,
    Nacos,
    /// The port at which machines join. The attacker has no token.
    Join,
}

/// One kind of request, repeated `in_flight` times at once on each of `connections`.
#[derive(Clone, Debug)]
pub struct Attack {
    pub name: &'static str,
    pub protocol: Protocol,
    pub connections: usize,
    pub in_flight: usize,
    action: Action,
}

#[derive(Clone, Debug)]
enum Action {
    Call(Method, Bytes),
    /// Sends a call with this metadata.
    CallWith(&'static str, &'static str, Method, Bytes),
    /// Posts JSON to the etcd port on a new connection. `RANDOM` is replaced with a number.
    Json(&'static str, String),
    /// The first connection rewrites keys, and the others open watches of them.
    Watches,
    Renewals,
    /// Logs in without the role `root`, and attaches more and more keys to one lease.
    LeasedPuts,
    Consul(http::Method, String, String),
    Dns,
    ZooKeeper(ClientRequest),
    ZooKeeperWatches,
    /// Repeats a request on one connection.
    Nacos(&'static str, Value),
    /// The first connection changes a large service, and the others subscribe to it.
    NacosPushes,
    /// Opens a WebSocket at this path, sends these bytes, and reads.
    WebSocket(&'static str, Bytes),
    /// Sends this response to a challenge of DIGEST-MD5.
    Sasl(Bytes),
    /// Sends these bytes to the join port, and reads.
    Join(Bytes),
}

/// Returns all attacks.
pub fn attacks() -> Vec<Attack> {
    use Protocol::{
        Consul, ConsulAcl, Dns, Etcd, EtcdLogin, Join, Nacos, ZooKeeper, ZooKeeperSasl,
    };
    fn call(method: Method, message: impl Message) -> Action {
        Action::Call(method, message.encode_to_vec().into())
    }
    let list = pb::RangeRequest {
        serializable: true,
        ..request::list(&SMALL)
    };
    let filtered = pb::RangeRequest {
        min_mod_revision: i64::MAX,
        ..list.clone()
    };
    let sorted = pb::RangeRequest {
        sort_order: 2,
        sort_target: 4,
        limit: 1,
        ..list
    };
    let reads = |count| vec![request::op_range(request::get(LARGE)); count];
    let with_write = |mut operations: Vec<_>| {
        operations.push(request::op_put("hostile/mark", ""));
        request::txn(operations)
    };
    let scan = request::txn(vec![request::op_range(filtered.clone())]);
    let rewrite = pb::PutRequest {
        ignore_value: true,
        ..request::put(LARGE, "")
    };
    let lock = v3lockpb::LockRequest {
        name: "hostile/small".into(),
        lease: LEASE,
    };
    let login = pb::AuthenticateRequest {
        name: "root".into(),
        password: "guess".into(),
    };
    let base64 = |key: &[u8]| BASE64_STANDARD.encode(key);
    let json_list = json!({"key": base64(&SMALL), "range_end": base64(&filtered.range_end), "serializable": true});
    let guess = json!({"name": "root", "password": "guessRANDOM"});
    let get = |path: String| Action::Consul(http::Method::GET, path, String::new());
    let filter = vec!["Service.Port==1"; 200].join("+or+");
    let trees = json!(vec![
        json!({"KV": {"Verb": "get-tree", "Key": "hostile/"}});
        8
    ])
    .to_string();
    let children = ClientRequest::GetChildren {
        path: "/hostile".into(),
        watch: false,
    };
    let multi = ClientRequest::MultiRead {
        operations: Operations(vec![children.clone(); 1000]),
    };
    let set = ClientRequest::SetData {
        path: "/hostile".into(),
        data: Some(vec![0; 100_000].into()),
        version: -1,
    };
    let watch = json!({"create_request": {"key": base64(b"hostile/none")}}).to_string();
    let watch = [&frame_header(watch.len())[..], watch.as_bytes()].concat();
    let denied = json!(vec![
        json!({"KV": {"Verb": "set", "Key": "x".repeat(500)}});
        64
    ]);
    let directives: String = (0..7_000).map(|n| format!("a{n}=b,")).collect();
    let join = json!({"signature": vec![0; 60_000]}).to_string() + "\n";
    let to_nacos = |kind, name, fields| Action::Nacos(kind, nacos::named(name, fields));
    let instances: Vec<_> = (0..1000)
        .map(|port| json!({"ip": "10.0.0.1", "port": port}))
        .collect();
    let batch = json!({"type": "batchRegisterInstance", "instances": instances});
    let configs: Vec<_> = (0..3000)
        .map(|n| json!({"dataId": n.to_string()}))
        .collect();
    let rows = [
        (
            "point-reads",
            Etcd,
            16,
            1200,
            call(Method::KvRange, request::get("hostile/mark")),
        ),
        (
            "filtered-ranges",
            Etcd,
            16,
            1000,
            call(Method::KvRange, filtered),
        ),
        ("sorted-ranges", Etcd, 200, 1, call(Method::KvRange, sorted)),
        (
            "json-lists",
            Etcd,
            32,
            1,
            Action::Json("/v3/kv/range", json_list.to_string()),
        ),
        (
            "local-transactions",
            Etcd,
            12,
            1,
            call(Method::KvTxn, request::txn(reads(100))),
        ),
        (
            "repeated-reads",
            Etcd,
            12,
            1,
            call(Method::KvTxn, with_write(reads(100))),
        ),
        (
            "large-transactions",
            Etcd,
            32,
            1,
            call(Method::KvTxn, with_write(reads(30))),
        ),
        (
            "scanning-transactions",
            Etcd,
            16,
            16,
            call(Method::KvTxn, scan.clone()),
        ),
        (
            "cancelled-transactions",
            Etcd,
            16,
            16,
            Action::CallWith(
                "grpc-timeout",
                "20m",
                Method::KvTxn,
                scan.encode_to_vec().into(),
            ),
        ),
        (
            "small-writes",
            Etcd,
            16,
            1000,
            call(Method::KvPut, request::put("hostile/mark", "x")),
        ),
        ("large-writes", Etcd, 16, 4, call(Method::KvPut, rewrite)),
        ("locks", Etcd, 16, 16, call(Method::LockLock, lock)),
        (
            "lease-keys",
            Etcd,
            16,
            16,
            call(
                Method::LeaseTimeToLive,
                pb::LeaseTimeToLiveRequest {
                    id: LEASE,
                    keys: true,
                },
            ),
        ),
        ("renewals", Etcd, 16, 4, Action::Renewals),
        ("hashes", Etcd, 16, 16, call(Method::MaintenanceHashKv, ())),
        ("watches", Etcd, 5, 1, Action::Watches),
        (
            "logins",
            EtcdLogin,
            4,
            500,
            call(Method::AuthAuthenticate, login),
        ),
        (
            "json-logins",
            EtcdLogin,
            200,
            1,
            Action::Json("/v3/auth/authenticate", guess.to_string()),
        ),
        ("leased-puts", EtcdLogin, 4, 1, Action::LeasedPuts),
        (
            "forged-tokens",
            EtcdLogin,
            16,
            100,
            Action::CallWith(
                "token",
                "forged.999999999",
                Method::KvTxn,
                scan.encode_to_vec().into(),
            ),
        ),
        (
            "consul-lists",
            Consul,
            64,
            1,
            get("/v1/kv/hostile/?recurse&stale".into()),
        ),
        (
            "consul-filters",
            Consul,
            64,
            1,
            get(format!("/v1/health/service/hostile?stale&filter={filter}")),
        ),
        (
            "consul-transactions",
            Consul,
            16,
            1,
            Action::Consul(http::Method::PUT, "/v1/txn?stale".into(), trees),
        ),
        ("dns", Dns, 16, 16, Action::Dns),
        (
            "zookeeper-lists",
            ZooKeeper,
            64,
            1,
            Action::ZooKeeper(children),
        ),
        (
            "zookeeper-multi-reads",
            ZooKeeper,
            16,
            1,
            Action::ZooKeeper(multi),
        ),
        ("zookeeper-writes", ZooKeeper, 16, 1, Action::ZooKeeper(set)),
        (
            "zookeeper-watches",
            ZooKeeper,
            500,
            1,
            Action::ZooKeeperWatches,
        ),
        (
            "websocket-headers",
            Etcd,
            1000,
            1,
            Action::WebSocket("/v3/kv/put", frame_header(2 << 20).into()),
        ),
        (
            "websocket-messages",
            Etcd,
            32,
            1,
            Action::WebSocket("/v3/watch", watch.repeat(10_000).into()),
        ),
        (
            "acl-lists",
            ConsulAcl,
            64,
            1,
            get(format!(
                "/v1/kv/hostile/?recurse&stale&token={HOSTILE_TOKEN}"
            )),
        ),
        (
            "acl-guesses",
            ConsulAcl,
            200,
            1,
            get("/v1/kv/hostile/1?token=RANDOM".into()),
        ),
        (
            "audit-denials",
            ConsulAcl,
            64,
            1,
            Action::Consul(http::Method::PUT, "/v1/txn".into(), denied.to_string()),
        ),
        (
            "sasl-logins",
            ZooKeeperSasl,
            200,
            1,
            Action::Sasl(directives.into()),
        ),
        (
            "nacos-queries",
            Nacos,
            64,
            1,
            to_nacos("ServiceQueryRequest", "hostile", json!({})),
        ),
        (
            "nacos-configs",
            Nacos,
            64,
            1,
            to_nacos("ConfigQueryRequest", "hostile", json!({})),
        ),
        (
            "nacos-batches",
            Nacos,
            16,
            1,
            to_nacos("BatchInstanceRequest", "batch", batch),
        ),
        (
            "nacos-listeners",
            Nacos,
            16,
            1,
            to_nacos(
                "ConfigBatchListenRequest",
                "",
                json!({"configListenContexts": configs}),
            ),
        ),
        ("nacos-pushes", Nacos, 500, 1, Action::NacosPushes),
        ("join-requests", Join, 200, 1, Action::Join(join.into())),
        (
            "join-connections",
            Join,
            1000,
            1,
            Action::Join("{\"key\"".into()),
        ),
    ];
    let attack = |(name, protocol, connections, in_flight, action)| Attack {
        name,
        protocol,
        connections,
        in_flight,
        action,
    };
    rows.map(attack).into()
}

impl Target {
    /// Stores what the attacks of `protocol` read: `keys` keys for etcd, and fewer for the others.
    pub async fn fill(&self, protocol: Protocol, keys: usize) -> Result<()> {
        let batches = |count: usize| (0..count).step_by(BATCH).map(|first| first..first + BATCH);
        match protocol {
            Protocol::Etcd | Protocol::EtcdLogin => {
                let client = self.connect()?;
                // The lease exists if this is not the first attack.
                let _ = client
                    .lease_grant(pb::LeaseGrantRequest {
                        id: LEASE,
                        ttl: 86_400,
                    })
                    .await;
                client.write(LARGE, vec![b'x'; 1 << 20]).await?;
                for batch in batches(keys) {
                    client.txn(small_puts(batch, LEASE)).await?;
                }
            }
            Protocol::ZooKeeperSasl | Protocol::Join => {}
            Protocol::Nacos => {
                // Consul's instances need no connection.
                Box::pin(self.fill(Protocol::Consul, keys)).await?;
                self.connect_nacos()
                    .await?
                    .publish("hostile", &"x\n".repeat(500_000))
                    .await?;
            }
            Protocol::ConsulAcl => {
                let consul = self.consul.context("no Consul port")?;
                let put = async |path: &str, body: Value| {
                    consul
                        .put(
                            &format!("/v1/{path}?token={MANAGEMENT_TOKEN}"),
                            &body.to_string(),
                        )
                        .await
                };
                for batch in batches(keys / 4) {
                    put("txn", consul_sets(batch)).await?;
                }
                let rule = |n| format!("key_prefix \"hostile/{n}\" {{ policy = \"read\" }}\n");
                put(
                    "acl/policy",
                    json!({"Name": "hostile", "Rules": (0..1000).map(rule).collect::<String>()}),
                )
                .await?;
                put(
                    "acl/token",
                    json!({"SecretID": HOSTILE_TOKEN, "Policies": [{"Name": "hostile"}]}),
                )
                .await?;
            }
            Protocol::Consul | Protocol::Dns => {
                let consul = self.consul.context("no Consul port")?;
                for batch in batches(keys / 4) {
                    consul
                        .put("/v1/txn", &consul_sets(batch).to_string())
                        .await?;
                }
                let register = |n: usize| async move {
                    let address = format!("10.0.{}.{}", n / 256, n % 256);
                    let body = json!({"Node": format!("hostile-{n}"), "Address": address, "Service": {"Service": "hostile", "Port": 80}});
                    consul
                        .put("/v1/catalog/register", &body.to_string())
                        .await
                        .map(drop)
                };
                stream::iter(0..keys / 8)
                    .map(register)
                    .buffer_unordered(16)
                    .try_collect::<()>()
                    .await?;
            }
            Protocol::ZooKeeper => {
                let paths = (0..keys / 4).map(|n| format!("/hostile/{n}"));
                let creates: Vec<_> = ["/hostile".to_owned()]
                    .into_iter()
                    .chain(paths)
                    .map(create)
                    .collect();
                self.open_session().await?.pipeline(&creates).await?;
            }
        }
        Ok(())
    }

    /// Returns a target for clients without TLS, if the etcd port and the join port of this one need `credentials`.
    pub async fn through(
        &self,
        proxies: &mut TlsProxies,
        credentials: Option<(PathBuf, Identity)>,
    ) -> Result<Self> {
        let mut target = self.clone();
        if let Some((ca, identity)) = credentials {
            for port in target.join.iter_mut().chain([&mut target.etcd]) {
                *port = proxies.add(*port, &ca, Some(&identity)).await?;
            }
        }
        Ok(target)
    }

    pub fn connect(&self) -> Result<Client> {
        let url = format!("http://{}", self.etcd);
        Client::connect(&if self.logs_in { as_root(&url) } else { url })
    }

    pub async fn open_session(&self) -> Result<ZooKeeper> {
        open_session(self.zookeeper.context("no ZooKeeper port")?).await
    }

    pub async fn connect_nacos(&self) -> Result<nacos::Connection> {
        self.nacos.context("no Nacos port")?.connect().await
    }

    /// Asks for the A records of `name` over UDP. Returns whether the response is complete.
    pub async fn resolve(&self, name: &str) -> Result<bool> {
        let socket = UdpSocket::bind("0.0.0.0:0").await?;
        let mut query = DnsMessage::query();
        let mut header = [0; 12];
        query.add_query(Query::query(name.parse()?, RecordType::A));
        socket
            .send_to(&query.to_vec()?, self.dns.context("no DNS port")?)
            .await?;
        timeout(Duration::from_secs(1), socket.recv(&mut header)).await??;
        Ok(header[2] & 2 == 0)
    }
}

/// An attack in progress. Dropping it ends the attack.
pub struct Attacker {
    served: Arc<AtomicU64>,
    _stop: oneshot::Sender<()>,
}

impl Attacker {
    /// How many of its requests have succeeded.
    pub fn served(&self) -> u64 {
        self.served.load(Relaxed)
    }
}

impl Attack {
    /// Starts the attack on a thread with a low priority, because a real attacker has its own machine. It continues
    /// whatever the responses are.
    pub fn start(self, target: Target) -> Result<Attacker> {
        self.start_with_tls(target, None)
    }

    /// Like [`Self::start`]. With a CA and a certificate, that thread also adds TLS for the etcd port and the join port.
    pub fn start_with_tls(
        self,
        target: Target,
        credentials: Option<(PathBuf, Identity)>,
    ) -> Result<Attacker> {
        let (_stop, stopped) = oneshot::channel();
        let served = Arc::<AtomicU64>::default();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let counter = served.clone();
        std::thread::spawn(move || {
            let _ = crate::linux::set_thread_niceness(10);
            let attack = async {
                let mut proxies = TlsProxies::default();
                let target = target.through(&mut proxies, credentials).await?;
                self.run(&target, &counter).await
            };
            runtime.block_on(async {
                tokio::select! {
                    result = attack => result.expect("the target's address is valid"),
                    _ = stopped => {}
                }
            });
        });
        Ok(Attacker { served, _stop })
    }

    async fn run(&self, target: &Target, served: &AtomicU64) -> Result<()> {
        let clients = (0..self.connections)
            .map(|_| target.connect())
            .collect::<Result<Vec<_>>>()?;
        let repeat = async |(number, client)| loop {
            match self.attempt(target, number, client, served).await {
                Ok(()) => _ = served.fetch_add(1, Relaxed),
                // The attacker shares its machine with the victim, so it must not just spin on cheap refusals.
                Err(_) => sleep(Duration::from_millis(self.in_flight.min(500) as u64)).await,
            }
        };
        let attempts = clients
            .iter()
            .enumerate()
            .flat_map(|client| std::iter::repeat_n(client, self.in_flight));
        join_all(attempts.map(repeat)).await;
        Ok(())
    }

    async fn attempt(
        &self,
        target: &Target,
        number: usize,
        client: &Client,
        served: &AtomicU64,
    ) -> Result<()> {
        match &self.action {
            Action::Call(method, message) => {
                drop(client.unary_bytes(method.path(), message.clone()).await?)
            }
            Action::CallWith(key, value, method, message) => {
                client
                    .with(key, value)?
                    .unary_bytes(method.path(), message.clone())
                    .await?;
            }
            Action::Json(path, body) => {
                let body = body.replace("RANDOM", &fastrand::u64(..).to_string());
                ensure!(
                    plain_http::post(target.etcd, path, body)
                        .await?
                        .status
                        .is_success()
                );
            }
            Action::LeasedPuts => {
                let client = users::login(client, USER).await?;
                let lease = client.grant(60).await?;
                let write = async |n| {
                    let puts = small_puts(n * BATCH..(n + 1) * BATCH, lease);
                    served.fetch_add(client.txn(puts).await.is_ok().into(), Relaxed);
                };
                join_all((number * 100..).take(100).map(write)).await;
            }
            Action::Watches if number == 0 => {
                let nested =
                    (0..20).map(|n| request::op_txn(small_puts(n * BATCH..(n + 1) * BATCH, 0)));
                client.txn(request::txn(nested.collect())).await?;
            }
            Action::Watches => {
                let mut stream = client.stream_bytes(Method::Watch.path());
                for n in 0..60_000 {
                    let key = SMALL;
                    let range_end = format!("hostile/t{number}-{n}").into();
                    let filters = vec![pb::watch_create_request::FilterType::Noput.into()];
                    let create = pb::WatchCreateRequest {
                        key,
                        range_end,
                        filters,
                        ..Default::default()
                    };
                    let request_union =
                        Some(pb::watch_request::RequestUnion::CreateRequest(create));
                    stream.send(pb::WatchRequest { request_union }.encode_to_vec().into());
                }
                while stream.next().await.is_ok() {}
            }
            Action::Renewals => {
                let mut stream = client.stream_bytes(Method::LeaseKeepAlive.path());
                let renewal = Bytes::from(pb::LeaseKeepAliveRequest { id: LEASE }.encode_to_vec());
                (0..256).for_each(|_| stream.send(renewal.clone()));
                loop {
                    stream.next().await?;
                    stream.send(renewal.clone());
                    served.fetch_add(1, Relaxed);
                }
            }
            Action::Consul(method, path, body) => {
                let consul = target.consul.context("no Consul port")?;
                let path = path.replace("RANDOM", &fastrand::u64(..).to_string());
                ensure!(
                    consul
                        .request(method.clone(), &path, body)
                        .await?
                        .status
                        .is_success()
                );
            }
            Action::Nacos(kind, fields) => {
                let connection = target.connect_nacos().await?;
                loop {
                    let response = connection.exchange(kind, fields).await?;
                    ensure!(response.starts_with(br#"{"resultCode":200"#));
                    served.fetch_add(1, Relaxed);
                }
            }
            Action::NacosPushes if number == 0 => {
                target
                    .connect_nacos()
                    .await?
                    .register("hostile", fastrand::u16(..))
                    .await?
            }
            Action::NacosPushes => {
                let mut connection = target.connect_nacos().await?;
                let fields = nacos::named("hostile", json!({"subscribe": true}));
                let response = connection
                    .exchange("SubscribeServiceRequest", &fields)
                    .await?;
                ensure!(response.starts_with(br#"{"resultCode":200"#));
                loop {
                    connection.next_push().await?;
                    served.fetch_add(1, Relaxed);
                }
            }
            Action::WebSocket(path, bytes) => {
                let mut socket = TcpStream::connect(target.etcd).await?;
                tokio_tungstenite::client_async(format!("ws://{}{path}", target.etcd), &mut socket)
                    .await?;
                send_and_drain(socket, bytes).await?;
            }
            Action::Sasl(response) => {
                let steps =
                    [Bytes::new(), response.clone()].map(|token| ClientRequest::Sasl { token });
                target.open_session().await?.pipeline(&steps).await?;
            }
            Action::Join(bytes) => {
                let socket = TcpStream::connect(target.join.context("no join port")?).await?;
                send_and_drain(socket, bytes).await?;
            }
            Action::Dns => ensure!(target.resolve("hostile.service.consul.").await?),
            Action::ZooKeeper(request) => {
                let mut session = target.open_session().await?;
                loop {
                    let responses = session.pipeline(&vec![request.clone(); 16]).await?;
                    served.fetch_add(
                        responses
                            .iter()
                            .filter(|response| response.header.error == 0)
                            .count() as u64,
                        Relaxed,
                    );
                }
            }
            Action::ZooKeeperWatches if number == 0 => {
                let set = |n| ClientRequest::SetData {
                    path: format!("/hostile/{n}"),
                    data: None,
                    version: -1,
                };
                let operations = Operations((0..4000).map(set).collect());
                target
                    .open_session()
                    .await?
                    .call(ClientRequest::Multi { operations })
                    .await?;
            }
            Action::ZooKeeperWatches => {
                let mut session = target.open_session().await?;
                session
                    .call(ClientRequest::AddWatch {
                        path: "/hostile".into(),
                        mode: 1,
                    })
                    .await?;
                // Reading the events would take more of the machine than sending them.
                sleep(HOLD_TIME).await;
            }
        }
        Ok(())
    }
}

/// Starts a WebSocket message. Its mask is zero.
fn frame_header(length: usize) -> Vec<u8> {
    [&[0x81, 0xff][..], &(length as u64).to_be_bytes(), &[0; 4]].concat()
}

/// Ends when the server closes the connection or falls silent.
async fn send_and_drain(mut socket: TcpStream, bytes: &[u8]) -> Result<()> {
    let (mut reader, mut writer) = socket.split();
    let drain = async {
        let mut buffer = vec![0; 16 << 10];
        while let Ok(Ok(1..)) = timeout(HOLD_TIME, reader.read(&mut buffer)).await {}
    };
    Ok(tokio::join!(writer.write_all(bytes), drain).0?)
}

fn consul_sets(numbers: std::ops::Range<usize>) -> Value {
    numbers
        .map(|n| json!({"KV": {"Verb": "set", "Key": format!("hostile/{n}")}}))
        .collect()
}

fn small_puts(numbers: std::ops::Range<usize>, lease: i64) -> pb::TxnRequest {
    let put = |n| pb::PutRequest {
        lease,
        ..request::put(
            format!("hostile/small/{n:07}"),
            fastrand::u128(..).to_string(),
        )
    };
    request::txn(numbers.map(put).map(request::op_put_request).collect())
}

/// Adds the attacker's etcd user, who may write only the attacker's keys.
pub async fn add_user(admin: &Client) -> Result<()> {
    users::add_reader(admin, USER, &[]).await?;
    let grant = pb::AuthRoleGrantPermissionRequest {
        name: USER.to_owned(),
        perm: Some(authpb::Permission {
            perm_type: authpb::permission::Type::Readwrite.into(),
            key: SMALL,
            range_end: request::list(&SMALL).range_end,
        }),
    };
    admin.role_grant_permission(grant).await?;
    Ok(())
}

/// Opens a ZooKeeper session.
pub async fn open_session(address: SocketAddr) -> Result<ZooKeeper> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let request = ConnectRequest {
        timeout_ms: 30_000,
        password: vec![0; 16].into(),
        ..Default::default()
    };
    Ok(ZooKeeper::connect(stream, request, false).await?)
}

/// Creates a persistent znode that everyone may use.
pub fn create(path: String) -> ClientRequest {
    ClientRequest::Create {
        node: NewNode {
            path,
            data: None,
            acl: Acl::world(Acl::ALL),
            flags: 0,
        },
    }
}
