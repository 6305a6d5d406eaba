//! `RangeStream`, which conformance does not call.

use super::*;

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
        pb::RangeRequest {
            sort_target: pb::range_request::SortTarget::Mod.into(),
            limit: 700,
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
