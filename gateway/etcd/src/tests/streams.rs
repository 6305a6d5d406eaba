//! Watches, keepalives, health.

use meridian_engine::Mode;
use meridian_etcd_api::{
    EtcdError,
    etcdserverpb::{
        CompactionRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
        WatchRequest, WatchResponse, lease_client::LeaseClient, request_op::Request,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
};
use meridian_frontend::Frontend as _;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming, metadata::MetadataValue};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use super::harness::{TestGateway, put, with_timeout};

/// One client watch stream.
pub(super) struct WatchStream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl WatchStream {
    pub(super) async fn open(gateway: &TestGateway) -> Self {
        Self::open_with(gateway, false).await.unwrap()
    }

    async fn open_with(gateway: &TestGateway, hasleader: bool) -> Result<Self, Status> {
        let channel = gateway.channel().await;
        let (requests, sent) = mpsc::channel(64);
        let mut request = tonic::Request::new(ReceiverStream::new(sent));
        // Ignored unless a test enables authentication.
        let token = MetadataValue::from_static("secret.1");
        request.metadata_mut().insert("token", token);
        if hasleader {
            request
                .metadata_mut()
                .insert("hasleader", MetadataValue::from_static("true"));
        }
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let responses = client.watch(request).await?.into_inner();
        Ok(Self {
            requests,
            responses,
        })
    }

    pub(super) async fn create(&self, create: WatchCreateRequest) {
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        self.requests.send(request).await.unwrap();
    }

    pub(super) async fn next(&mut self) -> WatchResponse {
        with_timeout(self.responses.message())
            .await
            .unwrap()
            .unwrap()
    }

    pub(super) async fn failed(&mut self) -> Status {
        with_timeout(self.responses.message())
            .await
            .expect_err("the stream fails")
    }
}

pub(super) fn watch_key(key: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_watch_errors_match_etcd() {
    let gateway = TestGateway::start().await;
    let mut kv = gateway.kv().await;
    for n in 0..6 {
        put(&mut kv, "foo", &n.to_string()).await;
    }
    kv.compact(CompactionRequest {
        revision: 5,
        physical: false,
    })
    .await
    .unwrap();
    let mut stream = WatchStream::open(&gateway).await;
    stream
        .create(WatchCreateRequest {
            watch_id: 7,
            ..watch_key("foo")
        })
        .await;
    assert_eq!(stream.next().await.watch_id, 7);
    let rejected = [
        (
            WatchCreateRequest {
                watch_id: 7,
                ..watch_key("foo")
            },
            "mvcc: duplicate watch ID provided on the WatchStream",
        ),
        (
            WatchCreateRequest {
                range_end: "a".into(),
                ..watch_key("foo")
            },
            "mvcc: watcher range is empty",
        ),
        (
            WatchCreateRequest {
                start_revision: -1,
                ..watch_key("foo")
            },
            EtcdError::COMPACTED.message(),
        ),
    ];
    for (create, reason) in rejected {
        stream.create(create).await;
        let response = stream.next().await;
        assert!(response.created && response.canceled && response.watch_id == -1);
        assert_eq!(response.cancel_reason, reason);
    }
    stream
        .create(WatchCreateRequest {
            start_revision: 2,
            ..watch_key("foo")
        })
        .await;
    assert!(stream.next().await.created);
    let canceled = stream.next().await;
    assert!(canceled.canceled && canceled.compact_revision == 5);
    assert_eq!(canceled.header.unwrap().revision, 0);
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_revisions_are_fragmented_only_on_request() {
    let gateway = TestGateway::start().await;
    let mut kv = gateway.kv().await;
    let mut unfragmented = WatchStream::open(&gateway).await;
    let mut split = WatchStream::open(&gateway).await;
    let range = WatchCreateRequest {
        range_end: vec![0].into(),
        ..watch_key("a")
    };
    unfragmented.create(range.clone()).await;
    split
        .create(WatchCreateRequest {
            fragment: true,
            prev_kv: true,
            ..range
        })
        .await;
    unfragmented.next().await;
    split.next().await;
    // Two commits of 1.3 MB; with the records they replace, the second is beyond 2 MiB.
    for round in 0..2 {
        let puts = (0..100).map(|n| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: format!("k{n:03}").into(),
                value: vec![round; 13_000].into(),
                ..Default::default()
            })),
        });
        kv.txn(TxnRequest {
            success: puts.collect(),
            ..Default::default()
        })
        .await
        .unwrap();
        assert_eq!(unfragmented.next().await.events.len(), 100);
        let first = split.next().await;
        assert_eq!(first.fragment, round == 1);
        if first.fragment {
            let second = split.next().await;
            assert!(!second.fragment);
            assert_eq!(first.events.len() + second.events.len(), 100);
        }
    }
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_loss_ends_only_streams_that_require_a_leader() {
    let gateway = TestGateway::start().await;
    let mut plain = WatchStream::open(&gateway).await;
    plain.create(watch_key("foo")).await;
    plain.next().await;
    let mut requires_leader = WatchStream::open_with(&gateway, true).await.unwrap();
    requires_leader.create(watch_key("foo")).await;
    requires_leader.next().await;
    gateway.upstream.disconnect();
    let status = requires_leader.failed().await;
    assert_eq!(
        (status.code(), status.message()),
        (Code::Unavailable, "etcdserver: no leader")
    );
    let refused = WatchStream::open_with(&gateway, true).await.err().unwrap();
    assert_eq!(refused.message(), "etcdserver: no leader");
    gateway.upstream.reconnect();
    let mut kv = gateway.kv().await;
    put(&mut kv, "foo", "1").await;
    assert_eq!(plain.next().await.events.len(), 1);
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enabling_auth_ends_anonymous_watches() {
    let gateway = TestGateway::start().await;
    let mut stream = WatchStream::open(&gateway).await;
    stream.create(watch_key("foo")).await;
    stream.next().await;
    gateway.upstream.enable_auth();
    gateway.engine.note_auth_enabled();
    let status = stream.failed().await;
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().contains("authentication"), "{status:?}");
    // An anonymous read is now forwarded, and a new watch needs a token.
    let mut kv = gateway.kv().await;
    let request = RangeRequest {
        key: "foo".into(),
        serializable: true,
        ..Default::default()
    };
    let response = kv.range(request).await.unwrap();
    assert_eq!(
        response.metadata().get("meridian-served-by").unwrap(),
        "home"
    );
    gateway
        .engine
        .auth()
        .note_login("root", b"secret.1", tokio::time::Instant::now());
    let mut stream = WatchStream::open(&gateway).await;
    stream.create(watch_key("foo")).await;
    assert!(stream.next().await.created);
    put(&mut kv, "foo", "1").await;
    assert_eq!(stream.next().await.events.len(), 1);
    drop(stream);
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_ends_streams_as_unavailable() {
    let gateway = TestGateway::start().await;
    let mut stream = WatchStream::open(&gateway).await;
    stream.create(watch_key("foo")).await;
    stream.next().await;
    assert_eq!(gateway.frontend.status().figures["watch_streams"], 1);
    let reader = gateway.frontend.clone();
    let (status, ()) = tokio::join!(stream.failed(), gateway.stop());
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(reader.status().figures["watch_streams"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_does_not_wait_for_an_unresponsive_home() {
    let gateway = TestGateway::start().await;
    gateway.upstream.enable_auth();
    gateway.engine.note_auth_enabled();
    gateway.wait_for_mode(Mode::Authorizing).await;
    gateway.upstream.hang_streams();
    let mut lease = LeaseClient::new(gateway.channel().await);
    let upstream = gateway.upstream.clone();
    let renewing = async {
        let requests = tokio_stream::once(Default::default());
        lease
            .lease_keep_alive(requests)
            .await?
            .into_inner()
            .message()
            .await
    };
    let stopping = async {
        upstream.wait_for_hung_streams(1).await;
        gateway.stop().await;
    };
    let (renewal, ()) = tokio::join!(with_timeout(renewing), stopping);
    let refused = renewal.err().map(|status| status.code());
    assert_eq!(refused, Some(Code::Unavailable));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_ends_a_stream_whose_first_message_never_comes() {
    let gateway = TestGateway::start().await;
    let mut socket = TcpStream::connect(gateway.address).await.unwrap();
    let head = "POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{";
    socket.write_all(head.as_bytes()).await.unwrap();
    let mut health = HealthClient::new(gateway.channel().await);
    health.check(HealthCheckRequest::default()).await.unwrap();
    let watching = tokio::spawn(async move { health.watch(HealthCheckRequest::default()).await });
    let mut statuses = with_timeout(watching).await.unwrap().unwrap().into_inner();
    assert_eq!(
        with_timeout(statuses.message())
            .await
            .unwrap()
            .unwrap()
            .status,
        1
    );
    let mut text = String::new();
    let reading = socket.read_to_string(&mut text);
    let (read, ()) = tokio::join!(with_timeout(reading), gateway.stop());
    read.unwrap();
    assert!(text.contains("etcdserver: server stopped"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_service_covers_only_the_whole_server() {
    let gateway = TestGateway::start().await;
    let mut health = HealthClient::new(gateway.channel().await);
    let response = health
        .check(HealthCheckRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response.status, 1);
    let unknown = HealthCheckRequest {
        service: "nope".to_owned(),
    };
    let status = health.check(unknown.clone()).await.unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::NotFound, "unknown service")
    );
    let mut watch = health.watch(unknown).await.unwrap().into_inner();
    assert_eq!(
        with_timeout(watch.message()).await.unwrap().unwrap().status,
        3
    );
    drop(watch);
    gateway.stop().await;
}
