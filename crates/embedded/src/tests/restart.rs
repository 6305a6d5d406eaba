//! Acknowledged writes survive a restart.

use meridian_home::ReadIndex;

use super::*;

async fn some_history(f: &Fixture) {
    f.grant(7, 3600).await;
    for n in 0..40 {
        f.put(&format!("k{}", n % 7), &n.to_string()).await;
    }
    f.put_with(pb::PutRequest {
        lease: 7,
        ..put("leased", "1")
    })
    .await;
    f.delete("k3").await;
}

async fn history(f: &Fixture, start: i64) -> Vec<meridian_etcd_api::mvccpb::Event> {
    let (requests, mut replies) = f.stream(Method::Watch).await;
    let requested = (f.revision() - start + 1) as usize;
    requests
        .send(super::watch::create(all().key, all().range_end, start))
        .await
        .unwrap();
    let mut events = Vec::new();
    while events.len() < requested {
        events.extend(next::<pb::WatchResponse>(&mut replies).await.events);
    }
    events
}

/// Simulates a crash by opening a copy of the running home's disk.
fn after_crash(f: &Fixture) -> Fixture {
    Fixture::on(f.disk.backup())
}

#[tokio::test]
async fn acknowledged_writes_survive_a_crash() {
    let f = Fixture::new();
    some_history(&f).await;
    let recovered = after_crash(&f);
    assert_eq!(recovered.everything().await, f.everything().await);
    assert_eq!(history(&recovered, 2).await, history(&f, 2).await);
    assert_eq!(recovered.put("next", "1").await, f.revision() + 1);
}

#[tokio::test]
async fn identity_stays_and_the_term_grows_with_each_start() {
    let f = Fixture::new();
    let before = f.home.read_index(ReadIndex::Anonymous).await.unwrap();
    let f = f.restart().await;
    let after = f.home.read_index(ReadIndex::Anonymous).await.unwrap();
    assert_eq!(
        (after.cluster_id, after.member_id),
        (before.cluster_id, before.member_id)
    );
    assert_eq!(after.raft_term, before.raft_term + 1);
}

#[tokio::test]
async fn leases_and_their_keys_survive_with_their_full_ttl() {
    let f = Fixture::new();
    some_history(&f).await;
    let f = f.restart().await;
    let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    let response: pb::LeaseTimeToLiveResponse =
        f.call(Method::LeaseTimeToLive, request).await.unwrap();
    assert_eq!(
        (response.granted_ttl, response.keys),
        (3600, vec![bytes("leased")])
    );
    let revoke = pb::LeaseRevokeRequest { id: 7 };
    f.call::<pb::LeaseRevokeResponse>(Method::LeaseRevoke, revoke)
        .await
        .unwrap();
    let f = f.restart().await;
    assert_eq!(f.get("leased").await, None);
    f.assert_rejected(Method::LeaseRevoke, revoke, EtcdError::LEASE_NOT_FOUND)
        .await;
}

#[tokio::test]
async fn compaction_keeps_state_and_recent_history_across_restarts() {
    let f = Fixture::new();
    some_history(&f).await;
    let compacted = f.revision() - 5;
    let before = f.everything().await;
    f.compact(compacted).await;
    // The event at the compacted revision has no previous value.
    let recent = history(&f, compacted).await;
    let recovered = after_crash(&f);
    for f in [recovered, f.restart().await] {
        assert_eq!(f.everything().await, before);
        assert_eq!(history(&f, compacted).await, recent);
        let past = pb::RangeRequest {
            revision: compacted - 1,
            ..all()
        };
        f.assert_rejected(Method::KvRange, past, EtcdError::COMPACTED)
            .await;
        let again = pb::CompactionRequest {
            revision: compacted,
            physical: false,
        };
        f.assert_rejected(Method::KvCompact, again, EtcdError::COMPACTED)
            .await;
    }
}

#[tokio::test]
async fn shutdown_completes_accepted_writes() {
    let f = Fixture::new();
    let home = Arc::clone(&f.home);
    let tasks = f.tasks.clone();
    let message: Bytes = put("last", "1").encode_to_vec().into();
    let write = tokio::spawn(async move { home.unary(Call::new(Method::KvPut, message)).await });
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    f.home
        .node
        .committed
        .watermark
        .wait_for(2, deadline)
        .await
        .unwrap();
    assert!(tasks.stop(TIMEOUT).await.is_clean());
    write.await.unwrap().unwrap();
    let late = f
        .call::<pb::PutResponse>(Method::KvPut, put("late", "1"))
        .await
        .unwrap_err();
    assert_eq!(
        (late.outcome, late.message.as_str()),
        (Outcome::NotSent, "etcdserver: server stopped")
    );
}
