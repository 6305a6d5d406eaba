//! Goal: a call over the link is the call that was made, and its fate is told truly. Method: real
//! QUIC on loopback between a node's `LinkHome` and a hub that serves a scripted home, or the
//! embedded one.

mod embedded;
mod fate;
mod streams;
mod world;

use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_home::{Call, CallError, Home, Method, Outcome, ReadIndex};
use meridian_keyspace::Revision;
use tokio::time::timeout;
use tonic::{Code, metadata::MetadataValue};

use self::world::{ScriptedHome, Fixture, eventually, metadata};
use crate::testing::{TIMEOUT, noise};

#[tokio::test]
async fn message_and_metadata_are_unchanged() {
    let fixture = Fixture::new().await;
    let mut sent = metadata();
    sent.append("twice", MetadataValue::from_static("one"));
    sent.append("twice", MetadataValue::from_static("two"));
    for len in [0, 1, 600, 2 << 20] {
        let call = Call {
            metadata: sent.clone(),
            ..Call::new(Method::KvRange, Bytes::from(noise(1, len)))
        };
        let reply = fixture.home.unary(call.clone()).await.unwrap();
        assert_eq!(reply.message, call.message);
        assert_eq!(reply.metadata.as_ref(), sent.as_ref());
        let binary = reply.metadata.get_bin("trace-bin").unwrap();
        assert_eq!(binary.to_bytes().unwrap(), vec![0, 1, 254, 255]);
    }
}

#[tokio::test]
async fn an_error_keeps_its_code_text_and_trailing_metadata() {
    let fixture = Fixture::new().await;
    let call = Call::new(Method::KvTxn, Bytes::new());
    let error = fixture.home.unary(call).await.unwrap_err();
    assert_eq!(error.code, Code::FailedPrecondition);
    assert_eq!(error.message, "etcdserver: user name already exists");
    assert_eq!(error.metadata.as_ref(), metadata().as_ref());
    assert_eq!(error.outcome, Outcome::Rejected);
}

#[tokio::test]
async fn deadline_is_forwarded() {
    let fixture = Fixture::new().await;
    let remaining = Duration::from_secs(9);
    let call = Call {
        deadline: Some(Instant::now() + remaining),
        ..Call::new(Method::KvRange, Bytes::new())
    };
    fixture.home.unary(call).await.unwrap();
    let forwarded = fixture.scripted.calls.lock()[0].deadline.unwrap();
    let forwarded = forwarded.saturating_duration_since(Instant::now());
    assert!(
        forwarded <= remaining && forwarded > remaining - Duration::from_secs(5),
        "{forwarded:?}"
    );
    let call = Call::new(Method::KvRange, Bytes::new());
    fixture.home.unary(call).await.unwrap();
    assert_eq!(fixture.scripted.calls.lock()[1].deadline, None);
}

#[tokio::test]
async fn waiting_read_indexes_share_the_next_probe() {
    let fixture = Fixture::new().await;
    let scripted = fixture.scripted.clone();
    let read_index = || {
        let home = fixture.home.clone();
        tokio::spawn(async move { home.read_index(ReadIndex::Anonymous).await })
    };
    scripted.hold_probes();
    let first = read_index();
    eventually(|| scripted.probes() == 1).await;
    let second = read_index();
    eventually(|| scripted.probes() == 2).await;
    // Two are under way: whoever comes now waits for the third, which is one for all.
    let rest: Vec<_> = (0..50).map(|_| read_index()).collect();
    eventually(|| fixture.batcher.waiting() == 50).await;
    assert_eq!(scripted.probes(), 2);
    scripted
        .revision
        .store(7, std::sync::atomic::Ordering::SeqCst);
    scripted.release_probes();
    for request in rest {
        assert_eq!(request.await.unwrap().unwrap().revision, Revision::new(7));
    }
    first.await.unwrap().unwrap();
    second.await.unwrap().unwrap();
    assert!(scripted.probes() <= 4, "{} probes", scripted.probes());
}

#[tokio::test]
async fn probe_survives_cancellation_of_its_first_caller() {
    let fixture = Fixture::new().await;
    fixture.scripted.hold_probes();
    let home = fixture.home.clone();
    let first = tokio::spawn(async move { home.read_index(ReadIndex::Anonymous).await });
    eventually(|| fixture.scripted.probes() == 1).await;
    first.abort();
    fixture.scripted.release_probes();
    timeout(TIMEOUT, fixture.home.read_index(ReadIndex::Anonymous))
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn node_without_delegate_probes_the_hub() {
    let fixture = Fixture::new().await;
    let header = fixture.home.read_index(ReadIndex::Shared).await.unwrap();
    assert_eq!(header.cluster_id, ScriptedHome::CLUSTER);
}

#[tokio::test]
async fn members_share_the_probes_of_their_delegate() {
    let fixture = Fixture::new().await;
    let (member, _delegate_side) = fixture.member().await;
    let before = fixture.scripted.probes();
    let started = Instant::now();
    let requests = (0..40).map(|_| {
        let member = member.clone();
        tokio::spawn(async move { member.read_index(ReadIndex::Shared).await })
    });
    for request in requests.collect::<Vec<_>>() {
        request.await.unwrap().unwrap();
    }
    let ticks = started.elapsed().as_millis() / super::REGION_PROBE_INTERVAL.as_millis() + 2;
    let probes = (fixture.scripted.probes() - before) as u128;
    assert!(probes <= ticks, "{probes} probes in {ticks} ticks");
}

#[tokio::test]
async fn auth_status_and_description_are_forwarded() {
    let fixture = Fixture::new().await;
    assert!(fixture.home.auth_enabled().await.unwrap());
    eventually(|| fixture.home.describe().version.as_deref() == Some("3.9.9")).await;
    let description = fixture.home.describe();
    assert_eq!(description.kind, "etcd");
    assert_eq!(description.endpoints[0].url, "http://scripted");
}

#[tokio::test]
async fn auth_required_error_is_forwarded() {
    let fixture = Fixture::new().await;
    fixture.scripted.deny_probes();
    let error: CallError = fixture.home.read_index(ReadIndex::Anonymous).await.unwrap_err();
    assert!(error.is_auth_required(), "{error}");
}
