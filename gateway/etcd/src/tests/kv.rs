//! Reads, writes and transactions.

use std::sync::atomic::Ordering;

use meridian_etcd_api::{
    EtcdError,
    etcdserverpb::{
        Compare, DeleteRangeRequest, MemberListRequest, PutRequest, RangeRequest, RangeResponse,
        RequestOp, TxnRequest,
        cluster_client::ClusterClient,
        compare::{CompareTarget, TargetUnion},
        kv_client::KvClient,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
};
use meridian_keyspace::Revision;
use prost::Message;
use tonic::{Code, Status, metadata::MetadataValue, transport::Channel};

use super::harness::{ADVERTISED, NODE, TestGateway, get, put, with_timeout};

fn all() -> RangeRequest {
    RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..Default::default()
    }
}

fn serializable(request: RangeRequest) -> RangeRequest {
    RangeRequest {
        serializable: true,
        ..request
    }
}

pub(super) fn assert_error(result: Result<impl Sized, Status>, error: EtcdError) {
    let status = result.err().unwrap();
    assert_eq!(
        (status.code(), status.message()),
        (error.code(), error.message())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_range_matches_range_stream() {
    let gateway = TestGateway::start().await;
    let mut kv = gateway.kv().await;
    let value = "x".repeat(1000);
    for n in 0..30 {
        let puts = (0..100).map(|m| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: format!("k{n:02}{m:02}").into(),
                value: value.clone().into(),
                ..Default::default()
            })),
        });
        kv.txn(TxnRequest {
            success: puts.collect(),
            ..Default::default()
        })
        .await
        .unwrap();
    }
    let response = kv.range(all()).await.unwrap().into_inner();
    assert_eq!((response.count, response.kvs.len()), (3000, 3000));
    assert!(response.kvs.is_sorted_by(|a, b| a.key < b.key));
    let mut stream = kv.range_stream(all()).await.unwrap().into_inner();
    let mut merged = Vec::new();
    let mut count = 0;
    while let Some(chunk) = stream.message().await.unwrap() {
        let chunk = chunk.range_response.unwrap();
        count += chunk.count;
        merged.extend(chunk.kvs);
    }
    assert_eq!((count, merged), (3000, response.kvs));
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_are_forwarded() {
    let gateway = TestGateway::start().await;
    let mut kv = gateway.kv().await;
    put(&mut kv, "foo", "1").await;
    let request = PutRequest {
        key: "foo".into(),
        prev_kv: true,
        ..Default::default()
    };
    let response = kv.put(request).await.unwrap();
    assert_eq!(
        response.metadata().get("meridian-served-by").unwrap(),
        "home"
    );
    assert_eq!(&response.into_inner().prev_kv.unwrap().value[..], b"1");
    let request = PutRequest {
        key: "foo".into(),
        lease: 77,
        ..Default::default()
    };
    assert_error(kv.put(request).await, EtcdError::LEASE_NOT_FOUND);
    assert_error(kv.put(PutRequest::default()).await, EtcdError::EMPTY_KEY);
    let request = DeleteRangeRequest {
        key: "foo".into(),
        ..Default::default()
    };
    assert_eq!(
        kv.delete_range(request).await.unwrap().into_inner().deleted,
        1
    );
    let large = PutRequest {
        key: "foo".into(),
        value: vec![0; 3 << 20].into(),
        ..Default::default()
    };
    let status = kv.put(large).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(
        status
            .message()
            .starts_with("grpc: received message larger than max (")
    );
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_that_would_crash_etcd_is_rejected() {
    let gateway = TestGateway::start().await;
    let mut kv = gateway.kv().await;
    let written = put(&mut kv, "k", "v").await.header.unwrap().revision;
    let op = |request| RequestOp {
        request: Some(request),
    };
    let delete = op(Request::RequestDeleteRange(DeleteRangeRequest {
        key: "a".into(),
        range_end: vec![0].into(),
        ..Default::default()
    }));
    let keep = |key: &'static str| {
        op(Request::RequestPut(PutRequest {
            key: key.into(),
            ignore_value: true,
            ..Default::default()
        }))
    };
    let of = |success| TxnRequest {
        success,
        ..Default::default()
    };
    let crashing = of(vec![delete.clone(), keep("k")]);
    assert_error(kv.txn(crashing).await, EtcdError::DUPLICATE_KEY);
    // Errors that etcd detects itself take precedence.
    let crashing = of(vec![delete.clone(), keep("k"), keep("")]);
    assert_error(kv.txn(crashing).await, EtcdError::EMPTY_KEY);
    let harmless = of(vec![keep("k"), delete]);
    let response = kv.txn(harmless).await.unwrap().into_inner();
    assert_eq!(response.header.unwrap().revision, written + 1);
    assert_eq!(response.responses.len(), 2);
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_transactions_are_served_locally() {
    let gateway = TestGateway::start().await;
    let mut kv = gateway.kv().await;
    put(&mut kv, "foo", "1").await;
    let range = RequestOp {
        request: Some(Request::RequestRange(get("foo"))),
    };
    let compare = Compare {
        target: CompareTarget::Version.into(),
        key: "foo".into(),
        target_union: Some(TargetUnion::Version(1)),
        ..Default::default()
    };
    let nested = TxnRequest {
        success: vec![range.clone()],
        ..Default::default()
    };
    let nested = RequestOp {
        request: Some(Request::RequestTxn(nested)),
    };
    let txn = TxnRequest {
        compare: vec![compare],
        success: vec![range, nested],
        ..Default::default()
    };
    let response = kv.txn(txn).await.unwrap();
    assert_eq!(
        response.metadata().get("meridian-served-by").unwrap(),
        "local"
    );
    let response = response.into_inner();
    assert!(response.succeeded);
    let Some(Response::ResponseRange(range)) = &response.responses[0].response else {
        panic!("{response:?}")
    };
    let header = range.header.unwrap();
    assert_eq!((header.cluster_id, header.revision, range.count), (0, 2, 1));
    let Some(Response::ResponseTxn(nested)) = &response.responses[1].response else {
        panic!("{response:?}")
    };
    assert_eq!(nested.header.unwrap().revision, 0);

    let empty = TxnRequest::default();
    assert!(kv.txn(empty).await.unwrap().into_inner().succeeded);
    let broken = TxnRequest {
        success: vec![RequestOp::default()],
        ..Default::default()
    };
    assert_error(kv.txn(broken).await, EtcdError::KEY_NOT_FOUND);
    let many = TxnRequest {
        success: vec![
            RequestOp {
                request: Some(Request::RequestRange(get("k")))
            };
            129
        ],
        ..Default::default()
    };
    assert_error(kv.txn(many).await, EtcdError::TOO_MANY_OPS);
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_list_is_this_gateway() {
    let gateway = TestGateway::start().await;
    let mut cluster = ClusterClient::new(gateway.channel().await);
    let list = cluster
        .member_list(MemberListRequest::default())
        .await
        .unwrap()
        .into_inner();
    let header = list.header.unwrap();
    assert!(header.cluster_id != 0 && header.revision == 0);
    assert_eq!(list.members.len(), 1);
    let member = &list.members[0];
    assert_eq!((member.id, member.name.as_str()), (header.member_id, NODE));
    assert_eq!(member.client_ur_ls, [ADVERTISED]);
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serializable_reads_work_while_the_home_is_unreachable() {
    let gateway = TestGateway::start().await;
    let mut kv = gateway.kv().await;
    put(&mut kv, "foo", "1").await;
    gateway.upstream.disconnect();
    let response = kv
        .range(serializable(get("foo")))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response.count, 1);
    assert_eq!(
        kv.range(get("foo")).await.unwrap_err().code(),
        Code::Unavailable
    );
    assert_eq!(
        kv.put(PutRequest {
            key: "a".into(),
            ..Default::default()
        })
        .await
        .unwrap_err()
        .code(),
        Code::Unavailable
    );
    with_timeout(gateway.engine.leader_lost()).await;
    let mut request = tonic::Request::new(serializable(get("foo")));
    request
        .metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
    assert_error(kv.range(request).await, EtcdError::NO_LEADER);
    let mut request = tonic::Request::new(get("foo"));
    request.set_timeout(std::time::Duration::from_nanos(1));
    let status = kv.range(request).await.unwrap_err();
    assert!(
        matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled),
        "{status:?}"
    );
    gateway.upstream.reconnect();
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_replica_hides_an_acknowledged_write_only_while_the_home_is_unreachable() {
    let gateway = TestGateway::start().await;
    gateway.upstream.stall_log();
    put(&mut gateway.kv().await, "k", "v").await;
    let mut read = get("k");
    read.serializable = true;
    let found = gateway.kv().await.range(read.clone()).await.unwrap();
    assert_eq!(found.get_ref().count, 1);
    gateway.upstream.disconnect();
    let found = gateway.kv().await.range(read).await.unwrap();
    assert_eq!(found.get_ref().count, 0);
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_replica_does_not_make_a_read_ignore_its_min_revision() {
    let gateway = TestGateway::start().await;
    gateway.upstream.stall_log();
    let mut kv = gateway.kv().await;
    let written = put(&mut kv, "k", "v").await.header.unwrap().revision;
    fn at_least<T>(revision: i64, staleness: Option<&str>, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert("meridian-min-revision", revision.into());
        if let Some(age) = staleness {
            metadata.insert("meridian-max-staleness", age.parse().unwrap());
        }
        request
    }
    let txn = TxnRequest {
        success: vec![Request::RequestRange(get("k")).into()],
        ..Default::default()
    };
    // The home cannot serve a revision that does not exist yet.
    for (min, expected) in [(written, None), (written + 1, Some(Code::Unavailable))] {
        for staleness in [None, Some("1ms")] {
            let range = kv.range(at_least(min, staleness, get("k"))).await;
            assert_eq!(range.err().map(|status| status.code()), expected);
        }
        let stream = kv.range_stream(at_least(min, None, get("k"))).await;
        assert_eq!(stream.err().map(|status| status.code()), expected);
        let txn = kv.txn(at_least(min, None, txn.clone())).await;
        assert_eq!(txn.err().map(|status| status.code()), expected);
    }
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_member_does_not_hide_a_write_that_the_connection_has_seen() {
    let gateway = TestGateway::start_with(|config| config.history.revisions = 1).await;
    let lagging = TestGateway::start().await;
    let old = lagging.upstream.put("k", "old".into()).await;
    for value in ["old", "1", "2", "3", "4"] {
        gateway.upstream.put("k", value.into()).await;
    }
    gateway
        .upstream
        .send_serializable_reads_to(lagging.upstream.clone());
    let mut kv = gateway.kv().await;
    let seen = kv.range(get("k")).await.unwrap().into_inner().header;
    // The replica has evicted both revisions, so the gateway forwards the reads. The member lacks the second.
    for revision in [old.get(), old.get() + 1] {
        let read = RangeRequest {
            revision,
            serializable: true,
            ..get("k")
        };
        let txn = TxnRequest {
            success: vec![Request::RequestRange(read.clone()).into()],
            ..Default::default()
        };
        let mut chunks = kv.range_stream(read.clone()).await.unwrap().into_inner();
        let chunk = chunks.message().await.unwrap().unwrap();
        let headers = [
            kv.range(read).await.unwrap().into_inner().header,
            kv.txn(txn).await.unwrap().into_inner().header,
            chunk.range_response.unwrap().header,
        ];
        assert_eq!(
            headers.map(|header| header.unwrap().revision),
            [seen.unwrap().revision; 3]
        );
    }
    gateway.stop().await;
    lagging.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_older_than_local_history_are_forwarded() {
    let gateway = TestGateway::start_with(|config| config.history.revisions = 1).await;
    let mut kv = gateway.kv().await;
    let revision = put(&mut kv, "foo", "old").await.header.unwrap().revision;
    for _ in 0..3 {
        put(&mut kv, "foo", "new").await;
    }
    let old = |request| RangeRequest {
        revision,
        ..request
    };
    let txn = TxnRequest {
        success: vec![Request::RequestRange(old(get("foo"))).into()],
        ..Default::default()
    };
    let range = kv.range(old(get("foo"))).await.unwrap();
    assert_eq!(range.get_ref().kvs[0].value, "old");
    for metadata in [
        range.into_parts().0,
        kv.txn(txn).await.unwrap().into_parts().0,
        kv.range_stream(old(all())).await.unwrap().into_parts().0,
    ] {
        assert_eq!(metadata.get("meridian-served-by").unwrap(), "home");
    }
    gateway.stop().await;
}

/// Merges the chunks of a `RangeStream`.
pub(super) async fn merged_stream(
    kv: &mut KvClient<Channel>,
    request: RangeRequest,
) -> Result<RangeResponse, Status> {
    let mut chunks = kv.range_stream(request).await?.into_inner();
    let mut merged = RangeResponse::default();
    while let Some(chunk) = chunks.message().await? {
        let encoded = chunk.range_response.unwrap().encode_to_vec();
        merged.merge(&encoded[..]).unwrap();
    }
    Ok(merged)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn range_stream_equals_range_for_every_option_revision_and_home() {
    let gateway = TestGateway::start_with(|config| config.history.revisions = 1).await;
    let mut kv = gateway.kv().await;
    let mut newest = 0;
    for n in 0..150 {
        let written = put(&mut kv, &format!("n/{}", n % 100), &n.to_string()).await;
        newest = written.header.unwrap().revision;
    }
    gateway.upstream.compact(Revision::new(10)).await;
    let prefix = RangeRequest {
        range_end: "n0".into(),
        ..get("n/")
    };
    let options: [fn(&mut RangeRequest); 8] = [
        |_| {},
        |read| read.limit = 70,
        |read| read.keys_only = true,
        |read| read.count_only = true,
        |read| read.serializable = true,
        |read| read.sort_order = SortOrder::Ascend.into(),
        |read| read.sort_target = SortTarget::Mod.into(),
        |read| {
            read.sort_target = SortTarget::Value.into();
            read.limit = 70;
        },
    ];
    for has_range_stream in [true, false] {
        let home = &gateway.upstream;
        home.has_range_stream
            .store(has_range_stream, Ordering::SeqCst);
        for keys in [get("n/1"), get("none"), prefix.clone(), all()] {
            // The current one, a compacted one, one that only the home has, a local one, and a future one.
            for revision in [0, -1, 5, 120, newest, newest + 1] {
                for option in options {
                    let mut read = RangeRequest {
                        revision,
                        ..keys.clone()
                    };
                    option(&mut read);
                    let describe = |status: Status| (status.code(), status.message().to_owned());
                    let range = kv
                        .range(read.clone())
                        .await
                        .map(|response| response.into_inner());
                    let stream = merged_stream(&mut kv, read.clone()).await;
                    assert_eq!(
                        stream.map_err(describe),
                        range.map_err(describe),
                        "{read:?}"
                    );
                }
            }
        }
    }
    gateway.stop().await;
}
