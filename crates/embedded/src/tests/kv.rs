//! The KV service's responses and errors.

use pb::{
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};
use tonic::Code;

use super::*;

#[tokio::test]
async fn put_get_and_delete_match_etcd() {
    let f = Fixture::new();
    assert_eq!(f.revision(), 1, "an empty etcd is at revision 1");
    assert_eq!(f.put("a", "1").await, 2);
    let again = f
        .put_with(pb::PutRequest {
            prev_kv: true,
            ..put("a", "2")
        })
        .await;
    let previous = again.prev_kv.unwrap();
    assert_eq!(
        (previous.value, previous.version, previous.mod_revision),
        (bytes("1"), 1, 2)
    );

    let range = f.range(one("a")).await;
    let kv = &range.kvs[0];
    assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (2, 3, 2));
    assert_eq!((range.count, range.more), (1, false));
    let header = range.header.unwrap();
    assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term >= 2);
    assert_eq!(header.revision, 3);

    assert_eq!(
        f.delete("nothing").await.header.unwrap().revision,
        3,
        "a no-op creates no revision"
    );
    let deleted = f.delete("a").await;
    assert_eq!((deleted.deleted, deleted.header.unwrap().revision), (1, 4));
    assert_eq!(f.get("a").await, None);
    let past = pb::RangeRequest {
        revision: 2,
        ..one("a")
    };
    let past = f.range(past).await;
    assert_eq!(
        (past.kvs[0].value.clone(), past.header.unwrap().revision),
        (bytes("1"), 4)
    );
}

#[tokio::test]
async fn range_options_match_etcd() {
    let f = Fixture::new();
    for key in ["b", "a", "c"] {
        f.put(key, key).await;
    }
    let keys = |response: &pb::RangeResponse| -> String {
        response
            .kvs
            .iter()
            .map(|kv| std::str::from_utf8(&kv.key).unwrap())
            .collect()
    };
    let two = f.range(pb::RangeRequest { limit: 2, ..all() }).await;
    assert_eq!((keys(&two).as_str(), two.more, two.count), ("ab", true, 3));
    let by_creation = pb::RangeRequest {
        sort_target: 2,
        sort_order: 2,
        ..all()
    };
    assert_eq!(keys(&f.range(by_creation).await), "cab");
    let recent = f
        .range(pb::RangeRequest {
            min_mod_revision: 4,
            ..all()
        })
        .await;
    assert_eq!((keys(&recent).as_str(), recent.count), ("c", 3));
    let names = f
        .range(pb::RangeRequest {
            keys_only: true,
            ..all()
        })
        .await;
    assert!(
        names
            .kvs
            .iter()
            .all(|kv| kv.value.is_empty() && kv.version == 1)
    );
    let count = f
        .range(pb::RangeRequest {
            count_only: true,
            ..all()
        })
        .await;
    assert_eq!((count.kvs.len(), count.count), (0, 3));
}

#[tokio::test]
async fn txn_returns_one_response_per_operation() {
    let f = Fixture::new();
    f.put("a", "1").await;
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Value.into(),
        key: bytes("a"),
        target_union: Some(TargetUnion::Value(bytes("1"))),
        ..Default::default()
    };
    let nested = pb::TxnRequest {
        success: vec![put_op("n", "1")],
        ..Default::default()
    };
    let txn = pb::TxnRequest {
        compare: vec![compare],
        success: vec![
            put_op("b", "2"),
            request_op(Request::RequestRange(pb::RangeRequest {
                keys_only: true,
                ..all()
            })),
            request_op(Request::RequestTxn(nested)),
        ],
        failure: Vec::new(),
    };
    let done: pb::TxnResponse = f.call(Method::KvTxn, txn).await.unwrap();
    assert!(done.succeeded);
    assert_eq!(done.header.unwrap().revision, 3);
    let answers: Vec<Response> = done
        .responses
        .into_iter()
        .filter_map(|op| op.response)
        .collect();
    let [
        Response::ResponsePut(put),
        Response::ResponseRange(range),
        Response::ResponseTxn(nested),
    ] = &answers[..]
    else {
        panic!("{answers:?}")
    };
    assert_eq!(
        put.header.unwrap(),
        pb::ResponseHeader {
            revision: 3,
            ..Default::default()
        }
    );
    assert_eq!(range.kvs.len(), 2);
    assert!(range.kvs.iter().all(|kv| kv.value.is_empty()));
    assert!(nested.succeeded && nested.header == Some(pb::ResponseHeader::default()));
}

#[tokio::test]
async fn read_only_txn_creates_no_revision() {
    let f = Fixture::new();
    let txn = pb::TxnRequest {
        success: vec![request_op(Request::RequestRange(one("a")))],
        ..Default::default()
    };
    let done: pb::TxnResponse = f.call(Method::KvTxn, txn).await.unwrap();
    assert_eq!((done.succeeded, done.header.unwrap().revision), (true, 1));
}

#[tokio::test]
async fn compaction_matches_etcd() {
    let f = Fixture::new();
    for value in ["1", "2", "3"] {
        f.put("a", value).await;
    }
    let compact = |revision| pb::CompactionRequest {
        revision,
        physical: false,
    };
    f.assert_rejected(Method::KvCompact, compact(9), EtcdError::FUTURE_REVISION)
        .await;
    f.assert_rejected(Method::KvCompact, compact(-1), EtcdError::COMPACTED)
        .await;
    let done: pb::CompactionResponse = f.call(Method::KvCompact, compact(3)).await.unwrap();
    assert_eq!(done.header.unwrap().revision, 4);
    f.assert_rejected(Method::KvCompact, compact(3), EtcdError::COMPACTED)
        .await;
    let at = |revision| pb::RangeRequest {
        revision,
        ..one("a")
    };
    f.assert_rejected(Method::KvRange, at(2), EtcdError::COMPACTED)
        .await;
    assert_eq!(f.range(at(3)).await.kvs[0].value, bytes("2"));
}

#[tokio::test]
async fn merged_range_stream_equals_range() {
    let f = Fixture::new();
    let ops = |chunk: usize| (0..128).map(move |n| put_op(&format!("k{chunk:02}{n:03}"), "v"));
    for chunk in 0..12 {
        let txn = pb::TxnRequest {
            success: ops(chunk).collect(),
            ..Default::default()
        };
        f.call::<pb::TxnResponse>(Method::KvTxn, txn).await.unwrap();
    }
    for request in [
        all(),
        pb::RangeRequest {
            limit: 700,
            keys_only: true,
            ..all()
        },
        pb::RangeRequest {
            count_only: true,
            ..all()
        },
        one("k00000"),
        one("none"),
    ] {
        let expected = f.range(request.clone()).await;
        let (requests, mut replies) = f.stream_of(Method::KvRangeStream, request).await;
        drop(requests);
        f.put("k11127", "written during the stream").await;
        let mut merged = pb::RangeResponse::default();
        use futures_util::StreamExt;
        while let Some(message) = replies.messages.next().await {
            let part = pb::RangeStreamResponse::decode(message.unwrap()).unwrap();
            merged
                .merge(&part.range_response.unwrap().encode_to_vec()[..])
                .unwrap();
        }
        assert_eq!(merged, expected);
    }
}

#[tokio::test]
async fn range_stream_continues_past_many_deleted_keys() {
    use futures_util::StreamExt;
    let f = Fixture::new();
    for chunk in 0..6 {
        let ops = (0..128).map(|n| put_op(&format!("k{chunk}{n:03}"), "v"));
        let txn = pb::TxnRequest {
            success: ops.collect(),
            ..Default::default()
        };
        f.call::<pb::TxnResponse>(Method::KvTxn, txn).await.unwrap();
    }
    let delete = pb::DeleteRangeRequest {
        key: bytes("k"),
        range_end: bytes("l"),
        ..Default::default()
    };
    f.call::<pb::DeleteRangeResponse>(Method::KvDeleteRange, delete)
        .await
        .unwrap();
    f.put("z", "v").await;
    let (requests, mut replies) = f.stream_of(Method::KvRangeStream, all()).await;
    drop(requests);
    let first = replies.messages.next().await.unwrap().unwrap();
    let first = pb::RangeStreamResponse::decode(first).unwrap();
    assert_eq!(first.range_response, Some(f.range(all()).await));
}

#[tokio::test]
async fn invalid_requests_get_etcds_errors() {
    let f = Fixture::new();
    f.put("a", "1").await;
    let txn = |success: Vec<pb::RequestOp>| pb::TxnRequest {
        success,
        ..Default::default()
    };
    f.assert_rejected(Method::KvPut, put("", "1"), EtcdError::EMPTY_KEY)
        .await;
    f.assert_rejected(Method::KvRange, one(""), EtcdError::EMPTY_KEY)
        .await;
    let unsortable = pb::RangeRequest {
        sort_target: 9,
        ..one("a")
    };
    f.assert_rejected(Method::KvRange, unsortable, EtcdError::INVALID_SORT_OPTION)
        .await;
    let future = pb::RangeRequest {
        revision: 99,
        ..one("a")
    };
    f.assert_rejected(Method::KvRange, future, EtcdError::FUTURE_REVISION)
        .await;
    let twice = txn(vec![put_op("k", "1"), put_op("k", "2")]);
    f.assert_rejected(Method::KvTxn, twice, EtcdError::DUPLICATE_KEY)
        .await;
    f.assert_rejected(
        Method::KvTxn,
        txn(vec![put_op("k", "1"); 129]),
        EtcdError::TOO_MANY_OPS,
    )
    .await;
    let empty = txn(vec![pb::RequestOp { request: None }]);
    f.assert_rejected(Method::KvTxn, empty, EtcdError::KEY_NOT_FOUND)
        .await;
    let dead = pb::PutRequest {
        lease: 77,
        ..put("k", "1")
    };
    f.assert_rejected(Method::KvPut, dead, EtcdError::LEASE_NOT_FOUND)
        .await;
    let missing = pb::PutRequest {
        key: bytes("new"),
        ignore_value: true,
        ..Default::default()
    };
    f.assert_rejected(Method::KvPut, missing, EtcdError::KEY_NOT_FOUND)
        .await;
    let given = pb::PutRequest {
        ignore_value: true,
        ..put("a", "1")
    };
    f.assert_rejected(Method::KvPut, given, EtcdError::VALUE_PROVIDED)
        .await;
    let large = put("k", &"v".repeat(1_600_000));
    f.assert_rejected(Method::KvPut, large, EtcdError::REQUEST_TOO_LARGE)
        .await;
    let huge = f
        .call::<pb::PutResponse>(Method::KvPut, put("k", &"v".repeat(2_200_000)))
        .await;
    let huge = huge.unwrap_err();
    assert_eq!(huge.code, Code::ResourceExhausted);
    assert!(
        huge.message
            .starts_with("grpc: received message larger than max (22000"),
        "{huge}"
    );
    let garbage = f
        .home
        .unary(Call::new(Method::KvPut, Bytes::from_static(&[0xff])))
        .await;
    assert_eq!(garbage.unwrap_err().code, Code::Internal);
    assert_eq!(f.revision(), 2, "nothing changed");
}

#[tokio::test]
async fn put_checks_the_lease_first_and_txn_the_key() {
    let f = Fixture::new();
    let both_wrong = pb::PutRequest {
        lease: 77,
        ignore_value: true,
        ..put("missing", "")
    };
    f.assert_rejected(
        Method::KvPut,
        both_wrong.clone(),
        EtcdError::LEASE_NOT_FOUND,
    )
    .await;
    let txn = pb::TxnRequest {
        success: vec![request_op(pb::request_op::Request::RequestPut(both_wrong))],
        ..Default::default()
    };
    f.assert_rejected(Method::KvTxn, txn, EtcdError::KEY_NOT_FOUND)
        .await;
    assert_eq!(f.revision(), 1, "nothing changed");
}
