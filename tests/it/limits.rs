//! `[gateway.limits]` on a running gateway. Hostile clients use 127.0.1.x, the normal one 127.0.0.1.

mod peer;

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use hickory_proto::{
    op::{Edns, Message, Query, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata::A},
};
use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        RangeRequest, RequestOp, WatchCreateRequest, WatchRequest, watch_request::RequestUnion,
    },
    v3electionpb::LeaderRequest,
};
use meridian_tests::{
    client::Client,
    cluster::Cluster,
    consul::ConsulGateway,
    gateway::GatewayPlan,
    plain_http,
    release::Release,
    request,
    wait::{TIMEOUT, eventually, within},
    watching::{self, WatchStream},
};
use peer::{StalledClient, connect, framed, http, status};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UdpSocket,
};

use crate::watchers::{memory, resident};

const TOO_MANY: &str = "8 etcdserver: too many requests";
const MIB: usize = 1 << 20;

struct Fixture {
    node: ConsulGateway,
    client: Client,
    home: Cluster,
}

impl Fixture {
    /// Starts a gateway with `(name, per_client, total)` limits and further lines of configuration.
    async fn start(limits: &[(&str, usize, usize)], lines: &str) -> Result<Self> {
        let home = Cluster::single(Release::newest()?).await?;
        let mut plan = GatewayPlan::new(home.endpoints());
        for (name, per_client, total) in limits {
            plan.tables +=
                &format!("[gateway.limits.{name}]\nper_client = {per_client}\ntotal = {total}\n");
        }
        let node = ConsulGateway::start(&plan, lines).await?;
        Ok(Self {
            client: node.gateway.connect()?,
            node,
            home,
        })
    }

    async fn stalled(&self, client: u8) -> Result<StalledClient> {
        StalledClient::connect(client, self.node.gateway.client).await
    }

    /// Writes `count` values of 1 MiB and returns the request that lists them.
    async fn fill(&self, count: usize) -> Result<RangeRequest> {
        for n in 0..count {
            self.client
                .put(request::put(format!("big/{n}"), vec![b'v'; MIB]))
                .await?;
        }
        Ok(request::list(&Bytes::from("big/")))
    }

    /// Waits until the sum of `meridian_client_limit_{metric}` for limits that start with `limit` is `expected`.
    async fn await_metric(
        &self,
        metric: &str,
        limit: &str,
        expected: impl Fn(f64) -> bool,
    ) -> Result<()> {
        let name = format!("meridian_client_limit_{metric}");
        let label = format!("limit=\"{limit}");
        eventually(TIMEOUT, "a limiter metric", || async {
            let page = plain_http::get(self.node.gateway.admin, "/metrics").await?;
            let lines = std::str::from_utf8(&page.body)?.lines();
            let samples = lines.filter(|line| line.starts_with(&name) && line.contains(&label));
            let sum: f64 = samples
                .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
                .sum();
            ensure!(expected(sum), "{name} of {limit} is {sum}");
            anyhow::Ok(())
        })
        .await
    }

    async fn serves_a_normal_client(&self) -> Result<()> {
        let client = self.node.gateway.connect()?;
        let (mut watch, _) = WatchStream::start(&client, watching::of_key("normal")).await?;
        // Several times, to use every connection to the home.
        for _ in 0..8 {
            client.write("normal", vec![b'v'; 20_000]).await?;
            ensure!(client.range(request::get("normal")).await?.kvs.len() == 1);
            watch.events(1).await?;
        }
        self.node.consul.get("/v1/catalog/services").await?;
        Ok(())
    }

    async fn releases_everything(&self) -> Result<()> {
        for limit in [
            "streams",
            "home_streams",
            "watches",
            "request_bytes",
            "response_bytes",
            "event_bytes",
            "downloads",
            "rejected",
        ] {
            self.await_metric("used", limit, |used| used == 0.0).await?;
        }
        Ok(())
    }
}

/// The most memory that a process has had, in bytes.
fn peak(pid: u32) -> Result<usize> {
    memory(pid, "VmHWM:")
}

fn create(watch: WatchCreateRequest) -> Bytes {
    framed(&WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(watch)),
    })
}

fn dns_query(name: &str) -> Result<Vec<u8>> {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name)?, RecordType::A));
    let mut edns = Edns::new();
    edns.set_max_payload(u16::MAX);
    message.set_edns(edns);
    Ok(message.to_vec()?)
}

async fn dns_over_tcp(client: u8, fixture: &Fixture, name: &str) -> Result<Message> {
    let mut stream = connect(client, fixture.node.dns).await?;
    let query = dns_query(name)?;
    stream.write_u16(query.len() as u16).await?;
    stream.write_all(&query).await?;
    let mut response = vec![
        0;
        within(TIMEOUT, "a DNS response", stream.read_u16())
            .await??
            .into()
    ];
    stream.read_exact(&mut response).await?;
    Ok(Message::from_vec(&response)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_protocol_reports_too_many_requests_to_the_client_over_its_limit() -> Result<()> {
    let limits = [
        ("connections", 8, 100),
        ("streams", 16, 100),
        ("watches", 4, 100),
        ("home_streams", 2, 100),
    ];
    let fixture = Fixture::start(&limits, "").await?;
    let etcd = fixture.node.gateway.client;
    let consul = fixture.node.consul.address;

    let idle = try_join_all((0..8).map(|_| connect(1, etcd))).await?;
    let mut ninth = fixture.stalled(1).await?;
    ninth
        .send(1, Method::KvRange, &framed(&request::get("k")), true)
        .await?;
    assert_eq!(ninth.errors().await?, [TOO_MANY]);
    let refused = dns_over_tcp(1, &fixture, "consul.").await?;
    assert_eq!(refused.metadata.response_code, ResponseCode::Refused);

    let mut streams = fixture.stalled(2).await?;
    streams
        .send(18, Method::KvRange, &framed(&request::get("k")), true)
        .await?;
    assert_eq!(streams.errors().await?, [TOO_MANY; 2]);
    for (client, expected) in [(1, 429), (2, 429), (3, 200)] {
        for (to, line) in [(etcd, "GET /version"), (consul, "GET /v1/status/leader")] {
            assert_eq!(
                status(&mut http(client, to, line, "", 0).await?).await?,
                expected
            );
        }
    }

    let mut observers = fixture.stalled(4).await?;
    observers
        .send(
            3,
            Method::ElectionObserve,
            &framed(&LeaderRequest { name: "e".into() }),
            true,
        )
        .await?;
    fixture
        .await_metric("rejections", "home_streams", |count| count == 1.0)
        .await?;
    fixture.serves_a_normal_client().await?;

    fixture
        .await_metric("used", "watches", |used| used == 0.0)
        .await?;
    let mut watches = WatchStream::open(&fixture.client);
    watches.create(watching::of_key("k".repeat(2000)));
    assert_eq!(watches.next().await?.cancel_reason, TOO_MANY[2..]);
    for _ in 0..4 {
        watches.create_and_confirm(watching::of_key("k")).await?;
    }
    watches.create(watching::of_key("k"));
    assert_eq!(watches.next().await?.cancel_reason, TOO_MANY[2..]);
    assert_eq!(
        plain_http::get(consul, "/v1/kv/k?index=999999")
            .await?
            .status,
        429
    );

    drop((idle, ninth, streams, observers, watches));
    fixture.releases_everything().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defaults_admit_1000_connections_with_10000_watch_streams_from_one_address() -> Result<()> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    let mut fixture = Fixture::start(&[], "").await?;
    let mut clients = Vec::new();
    for _ in 0..1000 {
        let mut client = fixture.stalled(1).await?;
        client
            .send(10, Method::Watch, &create(watching::of_key("k")), false)
            .await?;
        ensure!(client.errors().await?.is_empty());
        clients.push(client);
    }
    fixture
        .await_metric("used", "watches", |used| used == 10_000.0)
        .await?;
    let bytes = resident(fixture.node.gateway.process().id())?;
    println!("resident {} MiB", bytes / MIB);
    ensure!(bytes <= 1000 * (256 << 10) + 10_000 * (66 << 10));
    Ok(())
}

/// These clients request more than 5 GiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_clients_stay_within_the_documented_memory_bound() -> Result<()> {
    let limits = [
        ("connections", 64, 128),
        ("streams", 512, 1024),
        ("watches", 1024, 4096),
        ("request_bytes", 16 * MIB, 32 * MIB),
        ("response_bytes", 16 * MIB, 64 * MIB),
        ("event_bytes", 16 * MIB, 16 * MIB),
    ];
    // The formula of docs/reference/limits.md, in the same order.
    let weights = [256 << 10, 64 << 10, 2 << 10, 3, 3, 3];
    let bound: usize = limits
        .iter()
        .zip(weights)
        .map(|(limit, weight)| limit.2 * weight)
        .sum();
    let mut fixture = Fixture::start(&limits, "").await?;
    let etcd = fixture.node.gateway.client;
    let consul = fixture.node.consul.address;
    let list = fixture.fill(8).await?;
    fixture
        .node
        .consul
        .put("/v1/kv/big", &"v".repeat(500_000))
        .await?;
    fixture.serves_a_normal_client().await?;
    let pid = fixture.node.gateway.process().id();
    let before = resident(pid)?;

    // Small requests with huge responses, and requests that grow when they are decoded.
    let repeated =
        |range: &RangeRequest, times| request::txn(vec![request::op_range(range.clone()); times]);
    let mut amplifier = fixture.stalled(1).await?;
    for txn in [
        repeated(
            &RangeRequest {
                limit: 64,
                ..list.clone()
            },
            128,
        ),
        request::txn(vec![RequestOp::default(); 700_000]),
    ] {
        amplifier
            .send(1, Method::KvTxn, &framed(&txn), true)
            .await?;
        assert_eq!(amplifier.errors().await?, [TOO_MANY]);
    }
    amplifier
        .send(1, Method::KvTxn, &framed(&repeated(&list, 3)), true)
        .await?;
    ensure!(
        amplifier
            .errors()
            .await?
            .concat()
            .contains("its response was dropped")
    );
    let objects = format!("[{}0]", r#"{"a":0},"#.repeat(200_000));
    let trees = format!("[{}]", [r#"{"KV":{"Verb":"get-tree"}}"#; 128].join(","));
    for (to, line, body) in [
        (etcd, "POST /v3/kv/txn", &objects),
        (consul, "PUT /v1/catalog/register", &objects),
        (consul, "PUT /v1/txn", &trees),
    ] {
        assert_eq!(
            status(&mut http(1, to, line, body, 0).await?).await?,
            429,
            "{line}"
        );
    }

    // Requests that are never finished, and requests on streams whose responses are never read.
    let half = framed(&request::put("k", vec![0; MIB + 1000])).slice(..MIB);
    let mut clients = vec![amplifier];
    let mut sockets = Vec::new();
    for client in 2..5 {
        let mut sender = fixture.stalled(client).await?;
        sender.send(20, Method::KvPut, &half, false).await?;
        sender.send(20, Method::Watch, &half, false).await?;
        sender
            .send(1, Method::LeaseKeepAlive, &vec![0; MIB].into(), false)
            .await?;
        clients.push(sender);
        for (to, line) in [(etcd, "POST /v3/kv/put"), (consul, "PUT /v1/kv/k")].repeat(8) {
            sockets.push(http(client, to, line, &" ".repeat(MIB), 1).await?);
        }
    }
    fixture
        .await_metric("rejections", "request_bytes", |count| count > 130.0)
        .await?;

    // Unread events, history, ranges and values.
    let history = WatchCreateRequest {
        start_revision: 1,
        range_end: list.range_end.clone(),
        ..watching::of_key("big/")
    };
    for client in 5..9 {
        let mut reader = fixture.stalled(client).await?;
        reader
            .send(20, Method::Watch, &create(watching::of_key("big/0")), false)
            .await?;
        reader.errors().await?;
        fixture
            .await_metric("used", "watches", |used| {
                used >= f64::from(client - 4) * 20.0
            })
            .await?;
        clients.push(reader);
    }
    let home = Client::connect(&fixture.home.endpoint(0))?;
    home.write("big/0", vec![b'v'; MIB]).await?;
    fixture
        .await_metric("used", "event_bytes", |used| used > (8 * MIB) as f64)
        .await?;
    for reader in &mut clients[4..] {
        reader
            .send(40, Method::Watch, &create(history.clone()), false)
            .await?;
        reader
            .send(100, Method::KvRange, &framed(&list), true)
            .await?;
        reader
            .send(100, Method::KvRange, &framed(&request::get("big/1")), true)
            .await?;
    }
    for reader in &mut clients[4..] {
        let errors = reader.errors().await?;
        ensure!(
            errors.len() > 150 && errors.iter().all(|error| error == TOO_MANY),
            "{errors:?}"
        );
    }
    fixture.serves_a_normal_client().await?;

    let grown = peak(pid)?.saturating_sub(before);
    println!("peak growth {} MiB, bound {} MiB", grown / MIB, bound / MIB);
    ensure!(grown <= bound);
    drop((clients, sockets));
    fixture.releases_everything().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_reads_succeed_while_other_clients_stall_streams_from_the_home() -> Result<()> {
    let fixture = Fixture::start(&[("response_bytes", 16 * MIB, 256 * MIB)], "").await?;
    let list = fixture.fill(24).await?;
    let mut snapshots = fixture.stalled(1).await?;
    snapshots
        .send(9, Method::MaintenanceSnapshot, &framed(&()), true)
        .await?;
    assert_eq!(snapshots.errors().await?, [TOO_MANY]);

    // Each of these is larger than the client's whole limit.
    for response in try_join_all((0..3).map(|_| fixture.client.range(list.clone()))).await? {
        assert_eq!(response.kvs.len(), 24);
    }
    // So are these events together: the streams pause and lose nothing.
    let start = || WatchStream::start(&fixture.client, watching::of_key("big/0"));
    let mut watches = try_join_all((0..40).map(|_| start())).await?;
    fixture.fill(1).await?;
    try_join_all(watches.iter_mut().map(|(watch, _)| watch.events(1))).await?;
    // And so is the history, which comes from the home in one message.
    let history = WatchCreateRequest {
        start_revision: 1,
        range_end: list.range_end,
        ..watching::of_key("big/")
    };
    let replay = || async {
        WatchStream::start(&fixture.node.gateway.connect()?, history.clone())
            .await?
            .0
            .events(25)
            .await
    };
    tokio::try_join!(replay(), replay())?;
    fixture.serves_a_normal_client().await?;
    drop((snapshots, watches));
    fixture.releases_everything().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_response_that_does_not_fit_is_never_built() -> Result<()> {
    // The protobuf message fits, and its base64 does not.
    let mut fixture = Fixture::start(&[("response_bytes", 16 * MIB, 64 * MIB)], "").await?;
    let list = fixture.fill(48).await?;
    let pid = fixture.node.gateway.process().id();
    let before = peak(pid)?;
    let request = r#"{"key": "YmlnLw==", "range_end": "YmlnMA=="}"#;
    let response = plain_http::post(fixture.node.gateway.client, "/v3/kv/range", request).await?;
    assert_eq!(response.status, 429);
    let grown = (peak(pid)? - before) / MIB;
    println!("peak growth {grown} MiB");
    // The message, and the smaller buffers that it has outgrown.
    ensure!(grown < 3 * 48, "{grown} MiB");
    assert_eq!(fixture.client.range(list).await?.kvs.len(), 48);
    Ok(())
}

/// These inputs would take very long at quadratic cost, or overflow an unbounded recursion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pathological_requests_are_answered() -> Result<()> {
    let fixture = Fixture::start(&[], "").await?;
    let etcd = fixture.node.gateway.client;
    let consul = fixture.node.consul.address;

    let watch = format!(
        r#"{{"x":"{}","create_request":{{"key":"aw=="}}}}"#,
        r#"}\"\\"#.repeat(400_000)
    );
    let mut request =
        format!("POST /v3/watch HTTP/1.1\r\nHost: {etcd}\r\nTransfer-Encoding: chunked\r\n\r\n");
    for chunk in watch.as_bytes().chunks(23) {
        request += &format!("{:x}\r\n{}\r\n", chunk.len(), std::str::from_utf8(chunk)?);
    }
    let mut stream = connect(1, etcd).await?;
    within(
        TIMEOUT,
        "the request is read",
        stream.write_all(request.as_bytes()),
    )
    .await??;
    assert_eq!(status(&mut stream).await?, 200);

    let nested = "[".repeat(100_000);
    let filter = format!("GET /v1/catalog/nodes?filter={}", "(".repeat(20_000));
    for (to, line) in [
        (etcd, "POST /v3/kv/txn"),
        (consul, "PUT /v1/txn"),
        (consul, &filter),
    ] {
        assert_eq!(
            status(&mut http(1, to, line, &nested, 0).await?).await?,
            400
        );
    }
    for (depth, accepted) in [(45, true), (120, false)] {
        let txn = (0..depth).fold(request::txn(Vec::new()), |inner, _| {
            request::txn(vec![request::op_txn(inner)])
        });
        assert_eq!(fixture.client.txn(txn).await.is_ok(), accepted);
    }

    fixture.node.consul.put("/v1/kv/k", "").await?;
    let index = fixture.node.consul.index("/v1/kv/k").await?;
    let mut waiting = http(
        1,
        consul,
        &format!("GET /v1/kv/k?keys&index={index}"),
        "",
        0,
    )
    .await?;
    fixture
        .await_metric("used", "watches", |used| used == 2.0)
        .await?;
    Client::connect(&fixture.home.endpoint(0))?
        .put(request::put(
            format!("meridian/v1/consul/dc/eu/{}", "k".repeat(MIB)),
            "",
        ))
        .await?;
    assert_eq!(status(&mut waiting).await?, 200);
    fixture.serves_a_normal_client().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dns_over_udp_is_small_and_rate_limited() -> Result<()> {
    let recursor = UdpSocket::bind("127.0.0.1:0").await?;
    let lines = format!(
        "recursors = [\"{}\"]\n[gateway.limits]\ndns_responses_per_second = 2",
        recursor.local_addr()?
    );
    let fixture = Fixture::start(&[], &lines).await?;
    for n in 0..100 {
        let node =
            format!(r#"{{"Node":"n{n}","Address":"127.0.9.{n}","Service":{{"Service":"web"}}}}"#);
        fixture
            .node
            .consul
            .put("/v1/catalog/register", &node)
            .await?;
    }
    let socket = UdpSocket::bind("127.0.1.1:0").await?;
    socket.connect(fixture.node.dns).await?;
    let exchange = async |name| {
        socket.send(&dns_query(name)?).await?;
        let mut packet = [0; 8192];
        let length = within(TIMEOUT, "a DNS response", socket.recv(&mut packet)).await??;
        ensure!(length <= 1232, "{length} bytes");
        anyhow::Ok((length, Message::from_vec(&packet[..length])?))
    };

    let recurse = async {
        let mut packet = [0; 512];
        let (length, from) = within(
            TIMEOUT,
            "a forwarded query",
            recursor.recv_from(&mut packet),
        )
        .await??;
        let mut response = Message::from_vec(&packet[..length])?.into_response();
        let name = response.queries[0].name().clone();
        response.add_answers(vec![
            Record::from_rdata(
                name,
                0,
                RData::A(A::new(192, 0, 2, 1))
            );
            200
        ]);
        anyhow::Ok(recursor.send_to(&response.to_vec()?, from).await?)
    };
    let ((_, forwarded), _) = tokio::try_join!(exchange("example.org."), recurse)?;
    ensure!(forwarded.metadata.truncation);

    let name = "web.service.consul.";
    let started = std::time::Instant::now();
    let mut full = 0;
    for _ in 0..100 {
        let (length, response) = exchange(name).await?;
        ensure!(response.metadata.truncation);
        full += u32::from(length > dns_query(name)?.len());
    }
    ensure!(
        full >= 2 && Duration::from_millis(500) * (full - 2) <= started.elapsed(),
        "{full} full responses"
    );
    assert_eq!(exchange("n1.node.consul.").await?.1.answers.len(), 1);
    assert_eq!(dns_over_tcp(1, &fixture, name).await?.answers.len(), 100);

    // Localhost has no rate limit, and a client that waits for each response causes no backlog, however fast it is.
    let socket = std::net::UdpSocket::bind("127.0.0.1:0")?;
    let query = dns_query(name)?;
    socket.connect(fixture.node.dns)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    for n in 0..2000 {
        socket.send(&query)?;
        let length = socket.recv(&mut [0; 1232])?;
        ensure!(length > query.len(), "query {n} got no answers");
    }
    Ok(())
}
