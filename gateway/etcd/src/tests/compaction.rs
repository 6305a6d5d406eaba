//! Linearizable reads of a revision that the home has compacted, while the replica still has it.

use std::sync::Arc;

use meridian_etcd_api::{
    EtcdError,
    etcdserverpb::{RangeRequest, ResponseHeader, TxnRequest, request_op::Request},
};
use meridian_home::{CallError, Outcome};
use meridian_keyspace::Revision;
use tonic::{Code, Status};

use super::{
    harness::{TestGateway, get, with_timeout},
    kv::{assert_error, merged_stream},
};

/// The calls that can read an old revision.
#[derive(Clone, Copy, Debug)]
enum Method {
    Range,
    RangeStream,
    Txn,
}

const METHODS: [Method; 3] = [Method::Range, Method::RangeStream, Method::Txn];

async fn read_at(
    gateway: &TestGateway,
    method: Method,
    revision: Revision,
) -> Result<Option<ResponseHeader>, Status> {
    let mut kv = gateway.kv().await;
    let read = RangeRequest {
        revision: revision.get(),
        ..get("k")
    };
    Ok(match method {
        Method::Range => kv.range(read).await?.into_inner().header,
        Method::RangeStream => merged_stream(&mut kv, read).await?.header,
        Method::Txn => {
            let txn = TxnRequest {
                success: vec![Request::RequestRange(read).into()],
                ..Default::default()
            };
            kv.txn(txn).await?.into_inner().header
        }
    })
}

/// Starts a gateway whose periodic check goes to the second gateway's home, and so finds no compaction.
async fn start_without_periodic_check() -> [TestGateway; 2] {
    let gateway = TestGateway::start().await;
    let other = TestGateway::start().await;
    let member = other.upstream.clone();
    gateway.upstream.send_serializable_reads_to(member);
    [gateway, other]
}

/// Returns a revision that the replica has, and that the home has compacted.
async fn compact_unnoticed(gateway: &TestGateway) -> Revision {
    let old = gateway.upstream.put("k", "old".into()).await;
    let new = gateway.upstream.put("k", "new".into()).await;
    gateway.engine.acknowledge(new, None).await;
    gateway.upstream.compact(new).await;
    old
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_that_overlaps_a_compaction_reports_no_revision_from_after_it() {
    let gateway = TestGateway::start().await;
    for method in METHODS {
        let old = gateway.upstream.put("k", "old".into()).await;
        let compacted = gateway.upstream.put("k", "new".into()).await;
        // The compaction comes just after the gateway's check, and the replica then gets a later revision.
        let home = gateway.upstream.clone();
        let engine = gateway.engine.clone();
        let compacting = async move {
            home.compact(compacted).await;
            let later = home.put("k", "newer".into()).await;
            engine.acknowledge(later, None).await;
        };
        *gateway.upstream.after_next_range.lock() = Some(Box::pin(compacting));
        match read_at(&gateway, method, old).await {
            Ok(header) => assert_eq!(header.unwrap().revision, compacted.get(), "{method:?}"),
            error => assert_error(error, EtcdError::COMPACTED),
        }
    }
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacted_revision_is_refused_however_the_check_fails() {
    let [gateway, other] = start_without_periodic_check().await;
    let home = &gateway.upstream;
    // The check is a read, and then a watch that asks for the compacted revision.
    for (step, injected) in [
        ("read", &home.next_range_error),
        ("watch", &home.watch_error),
    ] {
        // These are all of gRPC's codes for errors.
        for code in (1..=16).map(Code::from_i32) {
            for method in METHODS {
                let old = compact_unnoticed(&gateway).await;
                *injected.lock() = Some(CallError::new(code, "injected", Outcome::Rejected));
                let result = read_at(&gateway, method, old).await;
                assert!(result.is_err(), "{method:?}, whose {step} got {code:?}");
                assert_error(result, EtcdError::COMPACTED);
            }
        }
    }
    gateway.stop().await;
    other.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacted_revision_is_refused_if_the_replica_is_rebuilt_during_the_check() {
    let [gateway, other] = start_without_periodic_check().await;
    for method in METHODS {
        let old = compact_unnoticed(&gateway).await;
        let home = gateway.upstream.clone();
        let engine = gateway.engine.clone();
        let rebuilding = async move {
            // Meanwhile the read gets its read index, and with it a view of the first replica.
            let mut indexes = home.read_indexes.subscribe();
            let enough = *indexes.borrow() + 3;
            indexes.wait_for(|count| *count >= enough).await.unwrap();

            let first = engine.replica().unwrap();
            home.stall_log();
            home.put("k", "missed".into()).await;
            home.compact(home.put("k", "newest".into()).await).await;
            home.restart_log();
            while engine.replica().is_none_or(|now| Arc::ptr_eq(&now, &first)) {
                indexes.changed().await.unwrap();
            }
        };
        *gateway.upstream.after_next_range.lock() = Some(Box::pin(rebuilding));
        let result = with_timeout(read_at(&gateway, method, old)).await;
        assert_error(result, EtcdError::COMPACTED);
    }
    gateway.stop().await;
    other.stop().await;
}
