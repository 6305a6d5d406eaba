//! What clients see of a failover.

use meridian_engine::{Engine, Epoch, EpochBase};
use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        RangeRequest, RangeResponse, RequestOp, TxnRequest, WatchCreateRequest,
        kv_client::KvClient, request_op::Request,
    },
};
use meridian_keyspace::{Record, Revision, record::Fields};
use meridian_runtime::limits::Limiter;
use prost::Message;
use tonic::{Code, Response, Status, transport::Channel};

use super::{
    harness::{TestGateway, get, put, with_timeout},
    streams::WatchStream,
};
use crate::call::Connection;

pub(super) const RECORD: &str = "meridian/v1/topology";

pub(super) fn record(epoch: u64, base: i64) -> String {
    format!(
        r#"{{"v":1,"epoch":{epoch},"base":{base},"home":"ap","cluster_id":1,"phase":"open","succession":[],"sites":{{}}}}"#
    )
}

async fn wait_for_epoch(engine: &Engine, epoch: u64) {
    let mut records = engine.topology();
    let known = records.wait_for(|record| {
        record
            .as_ref()
            .is_some_and(|r| r.epoch >= Epoch::new(epoch))
    });
    with_timeout(known).await.unwrap();
}

async fn start_in_epoch_one() -> TestGateway {
    let gateway = TestGateway::start().await;
    gateway.upstream.put(RECORD, record(1, 2)).await;
    wait_for_epoch(&gateway.engine, 1).await;
    gateway
}

/// Announces epoch 2, and puts its topology record in the log in place of revision `lost`.
async fn fail_over(gateway: &TestGateway, lost: i64) -> i64 {
    let base = Revision::new(lost);
    let epoch = Epoch::new(2);
    *gateway.upstream.replacement.lock() = Some(Record::new(Fields {
        key: RECORD.as_bytes(),
        value: record(2, lost).as_bytes(),
        create_revision: Revision::new(2),
        mod_revision: base,
        version: 2,
        ..Fields::default()
    }));
    gateway.engine.observe_epochs([EpochBase { epoch, base }]);
    let at = gateway.upstream.put("after", "the move".to_owned()).await;
    let caught_up = async {
        while gateway.engine.revision() < at
            || gateway.engine.mode() != meridian_engine::Mode::Local
        {
            tokio::task::yield_now().await;
        }
    };
    with_timeout(caught_up).await;
    at.get()
}

async fn read(
    kv: &mut KvClient<Channel>,
    token: Option<&str>,
    serializable: bool,
) -> Result<Response<RangeResponse>, Status> {
    let mut request = get("foo");
    request.serializable = serializable;
    let mut request = tonic::Request::new(request);
    if let Some(token) = token {
        let token = token.parse().unwrap();
        request
            .metadata_mut()
            .insert("meridian-min-revision", token);
    }
    with_timeout(kv.range(request)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_carry_a_nonzero_epoch() {
    let gateway = TestGateway::start().await;
    let mut kv = gateway.kv().await;
    let response = read(&mut kv, None, false).await.unwrap();
    assert!(!response.metadata().contains_key("meridian-epoch"));
    gateway.upstream.put(RECORD, record(1, 2)).await;
    wait_for_epoch(&gateway.engine, 1).await;
    for serializable in [false, true] {
        let response = read(&mut kv, None, serializable).await.unwrap();
        assert_eq!(response.metadata().get("meridian-epoch").unwrap(), "1");
    }
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_that_spans_a_failover_has_the_position_that_it_read() {
    let gateway = start_in_epoch_one().await;
    let mut kv = gateway.kv().await;
    let lost = gateway.upstream.put("foo", "lost".to_owned()).await.get();
    // Each call has reached the gateway in epoch 1, and gets its message in epoch 2.
    let range = RangeRequest {
        range_end: "fop".into(),
        ..get("foo")
    };
    let op = RequestOp {
        request: Some(Request::RequestRange(get("foo"))),
    };
    let txn = TxnRequest {
        success: vec![op],
        ..Default::default()
    };
    let calls = [
        (Method::KvRange, get("foo").encode_to_vec()),
        (Method::KvRange, range.encode_to_vec()),
        (Method::KvRangeStream, range.encode_to_vec()),
        (Method::KvTxn, txn.encode_to_vec()),
        (Method::KvDeleteRange, get("absent").encode_to_vec()),
    ];
    let tcp = tokio::net::TcpStream::connect(gateway.address)
        .await
        .unwrap();
    let (mut client, connection) = h2::client::handshake(tcp).await.unwrap();
    tokio::spawn(connection);
    let mut open = |method: Method| {
        let request = http::Request::post(format!("http://gateway{}", method.path()));
        let request = request.header("content-type", "application/grpc").body(());
        client.send_request(request.unwrap(), false).unwrap()
    };
    let calls = calls.map(|(method, message)| (method, message, open(method)));
    // This response shows that the gateway has started the calls before it.
    let (watch, _requests) = open(Method::Watch);
    let watch = with_timeout(watch).await.unwrap();
    assert_eq!(watch.headers().get("meridian-epoch"), None);
    let now = fail_over(&gateway, lost).await;
    for (method, message, (response, mut requests)) in calls {
        requests
            .send_data(crate::wire::frame_bytes(&message), true)
            .unwrap();
        let response = with_timeout(response).await.unwrap();
        assert_eq!(response.headers()["meridian-epoch"], "2", "{method:?}");
    }
    read(&mut kv, Some(&format!("2:{now}")), false)
        .await
        .unwrap();
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_lost_positions_are_rejected() {
    let gateway = start_in_epoch_one().await;
    let mut kv = gateway.kv().await;
    let kept = put(&mut kv, "foo", "1").await.header.unwrap().revision;
    let lost = put(&mut kv, "foo", "lost").await.header.unwrap().revision;
    let now = fail_over(&gateway, lost).await;
    let mut kv = gateway.kv().await;
    for good in [format!("1:{kept}"), format!("2:{now}"), now.to_string()] {
        let response = read(&mut kv, Some(&good), false).await;
        assert!(response.is_ok(), "{good}: {response:?}");
    }
    let refused = read(&mut kv, Some(&format!("1:{lost}")), false).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let names = [format!("revision {lost} of epoch 1"), "epoch 2".to_owned()];
    for named in names {
        assert!(refused.message().contains(&named), "{}", refused.message());
    }
    for wrong in ["1:", ":5", "1:-5", "-1:5", "1:2:3"] {
        let refused = read(&mut kv, Some(wrong), false).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{wrong}");
        assert!(refused.message().contains("EPOCH:REVISION"));
    }
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_that_read_a_lost_revision_gets_one_error() {
    let gateway = start_in_epoch_one().await;
    let mut affected = gateway.kv().await;
    let mut other = gateway.kv().await;
    let kept = put(&mut other, "foo", "1").await.header.unwrap().revision;
    let lost = put(&mut affected, "foo", "lost")
        .await
        .header
        .unwrap()
        .revision;
    assert!(kept < lost);
    fail_over(&gateway, lost).await;
    // A linearizable read does not depend on what the connection has seen.
    assert!(read(&mut affected, None, false).await.is_ok());
    let refused = read(&mut affected, None, true).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains(&lost.to_string()));
    assert!(
        read(&mut affected, None, true).await.is_ok(),
        "only one error"
    );
    assert!(read(&mut other, None, true).await.is_ok(), "unaffected");
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_that_delivered_a_lost_revision_is_canceled_as_compacted() {
    let gateway = start_in_epoch_one().await;
    let mut kv = gateway.kv().await;
    let mut stream = WatchStream::open(&gateway).await;
    for key in ["foo", "quiet"] {
        let create = WatchCreateRequest {
            key: key.to_owned().into(),
            ..Default::default()
        };
        stream.create(create).await;
        assert!(stream.next().await.created);
    }
    let lost = put(&mut kv, "foo", "lost").await.header.unwrap().revision;
    let received = stream.next().await;
    assert_eq!(received.events[0].kv.as_ref().unwrap().mod_revision, lost);
    fail_over(&gateway, lost).await;
    let canceled = stream.next().await;
    assert!(canceled.canceled, "{canceled:?}");
    assert_eq!((canceled.watch_id, canceled.compact_revision), (0, lost));
    let why = &canceled.cancel_reason;
    assert!(why.contains("epoch 2") && why.contains("lost"), "{why}");
    put(&mut kv, "quiet", "1").await;
    let event = stream.next().await;
    assert_eq!((event.watch_id, event.events.len()), (1, 1));
    drop(stream);
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_revision_sent_after_a_failover_does_not_become_the_floor() {
    let gateway = start_in_epoch_one().await;
    let account = Limiter::new(Default::default()).account(gateway.address.ip());
    let connection = Connection::new(gateway.frontend.0.clone(), account, None);
    let lost = gateway.upstream.put("foo", "lost".to_owned()).await;
    let epoch = Epoch::new(2);
    let base = lost;
    gateway.engine.observe_epochs([EpochBase { epoch, base }]);
    connection.raise_floor(Epoch::FIRST, lost);
    assert_eq!(connection.floor(), Ok(base.previous()));
    connection.raise_floor(epoch, base);
    assert_eq!(connection.floor(), Ok(base));
    gateway.stop().await;
}
