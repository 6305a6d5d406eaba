//! Tests calls from a node's [`LinkHome`] through a hub to a scripted or embedded home, over QUIC on loopback.
//!
//! The tests check that messages and errors pass unchanged, and that a write is never repeated after a link has failed.

mod fixture;
mod streams;

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_home::{Call, CallError, Home, Method, Outcome, ReadIndex};
use meridian_keyspace::{KeyRange, Revision};
use meridian_link::{
    FrameBuffer, StreamKind, WINDOW_BYTES,
    testing::{TIMEOUT, eventually, mutate, noise, stream_kinds},
};
use meridian_runtime::TaskGroup;
use tokio::time::{Instant, timeout};
use tonic::{Code, metadata::MetadataValue};

use self::fixture::{Fixture, ScriptedHome, connect, metadata};
use super::{convert, read_index::REGION_PROBE_INTERVAL};
use crate::{
    testing::put_key,
    wire::{CallHead, CallResponse, ResponseBody},
};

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
    eventually("the probe is sent", || scripted.probes() == 1).await;
    let second = read_index();
    eventually("the probe is sent", || scripted.probes() == 2).await;
    // Two probes are in flight, so all further requests share the third.
    let rest: Vec<_> = (0..50).map(|_| read_index()).collect();
    eventually("all requests wait", || fixture.batcher.waiting() == 50).await;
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
    eventually("the probe is sent", || fixture.scripted.probes() == 1).await;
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
    let ticks = started.elapsed().as_millis() / REGION_PROBE_INTERVAL.as_millis() + 2;
    let probes = (fixture.scripted.probes() - before) as u128;
    assert!(probes <= ticks, "{probes} probes in {ticks} ticks");
}

#[tokio::test]
async fn auth_status_and_description_are_forwarded() {
    let fixture = Fixture::new().await;
    assert!(fixture.home.auth_enabled().await.unwrap());
    eventually("the status arrives", || {
        fixture.home.describe().version.as_deref() == Some("3.9.9")
    })
    .await;
    let description = fixture.home.describe();
    assert_eq!(description.kind, "etcd");
    assert_eq!(description.alarms, fixture.scripted.describe().alarms);
    assert_eq!(description.endpoints[0].url, "http://scripted");
}

#[tokio::test]
async fn auth_required_error_is_forwarded() {
    let fixture = Fixture::new().await;
    fixture.scripted.deny_probes();
    let error: CallError = fixture
        .home
        .read_index(ReadIndex::Anonymous)
        .await
        .unwrap_err();
    assert!(error.is_auth_required(), "{error}");
}

fn put() -> Call {
    Call::new(Method::KvPut, Bytes::from_static(b"a write"))
}

#[tokio::test]
async fn interrupted_write_has_unknown_outcome_and_is_not_retried() {
    let fixture = Fixture::new().await;
    let home = fixture.home.clone();
    let call = tokio::spawn(async move { home.unary(put()).await });
    eventually("the call reaches the home", || {
        fixture.scripted.count(Method::KvPut) == 1
    })
    .await;
    // Another link is available, so a retry would be possible.
    let next = fixture.reconnect().await;
    fixture.links.hub.send_replace(Some(next));
    fixture.pair.accepted.close("cut");
    let error = timeout(TIMEOUT, call).await.unwrap().unwrap().unwrap_err();
    assert_eq!(error.outcome, Outcome::Unknown);
    assert_eq!(error.code, Code::Unavailable);
    assert_eq!(
        error.message,
        "etcdserver: request timed out, possibly due to connection lost"
    );
    let call = Call::new(Method::KvRange, Bytes::new());
    fixture.home.unary(call).await.unwrap();
    assert_eq!(fixture.scripted.count(Method::KvPut), 1);
    eventually("the call is cancelled", || fixture.scripted.dropped() == 1).await;
}

#[tokio::test]
async fn node_reports_the_generation_of_its_hub() {
    let fixture = Fixture::new().await;
    eventually("the node receives the generation", || {
        fixture.home.generation() == ScriptedHome::GENERATION
    })
    .await;
}

#[tokio::test]
async fn interrupted_read_is_retried() {
    let fixture = Fixture::new().await;
    fixture
        .scripted
        .hangs
        .store(1, std::sync::atomic::Ordering::SeqCst);
    let home = fixture.home.clone();
    let read = Call::new(Method::KvRange, Bytes::from_static(b"a read"));
    let call = tokio::spawn(async move { home.unary(read).await });
    eventually("the call reaches the home", || {
        fixture.scripted.count(Method::KvRange) == 1
    })
    .await;
    let next = fixture.reconnect().await;
    fixture.links.hub.send_replace(Some(next));
    fixture.pair.accepted.close("cut");
    let reply = timeout(TIMEOUT, call).await.unwrap().unwrap().unwrap();
    assert_eq!(reply.message, "a read");
    assert_eq!(fixture.scripted.count(Method::KvRange), 2);
}

#[tokio::test]
async fn call_waits_for_a_link_and_fails_as_not_sent() {
    let fixture = Fixture::new().await;
    fixture.links.hub.send_replace(None);
    let call = Call {
        deadline: Some(Instant::now() + Duration::from_millis(100)),
        ..put()
    };
    let error = fixture.home.unary(call).await.unwrap_err();
    assert_eq!(error.outcome, Outcome::NotSent);
    assert_eq!(error.code, Code::DeadlineExceeded);

    let home = fixture.home.clone();
    let read = Call::new(Method::KvRange, Bytes::new());
    let waiting = tokio::spawn(async move { home.unary(read).await });
    fixture
        .links
        .hub
        .send_replace(Some(fixture.reconnect().await));
    timeout(TIMEOUT, waiting).await.unwrap().unwrap().unwrap();
    assert_eq!(fixture.scripted.count(Method::KvPut), 0);
}

#[tokio::test]
async fn call_on_closed_link_fails_as_not_sent() {
    let fixture = Fixture::new().await;
    fixture.pair.link.close("dead");
    tokio::time::pause();
    let error = fixture.home.unary(put()).await.unwrap_err();
    assert_eq!(error.outcome, Outcome::NotSent);
    assert_eq!(error.code, Code::Unavailable);
    assert_eq!(error.message, "there is no connection available");
    assert_eq!(fixture.scripted.count(Method::KvPut), 0);
}

#[tokio::test]
async fn expired_deadline_cancels_the_call_at_the_home() {
    let fixture = Fixture::new().await;
    let call = Call {
        deadline: Some(Instant::now() + Duration::from_secs(2)),
        ..put()
    };
    let error = fixture.home.unary(call).await.unwrap_err();
    assert_eq!(error.code, Code::DeadlineExceeded);
    assert_eq!(error.message, "etcdserver: context deadline exceeded");
    assert_eq!(error.outcome, Outcome::Unknown);
    eventually("the call is cancelled", || fixture.scripted.dropped() == 1).await;
}

#[tokio::test]
async fn dropped_call_is_cancelled_at_the_home() {
    let fixture = Fixture::new().await;
    let home = fixture.home.clone();
    let call = tokio::spawn(async move { home.unary(put()).await });
    eventually("the call reaches the home", || {
        fixture.scripted.count(Method::KvPut) == 1
    })
    .await;
    call.abort();
    eventually("the call is cancelled", || fixture.scripted.dropped() == 1).await;
}

#[tokio::test]
async fn unknown_method_fails_as_not_sent() {
    let fixture = Fixture::new().await;
    let (mut send, mut recv) = fixture.raw(StreamKind::UnaryCall).await;
    let head = CallHead {
        method: "/etcdserverpb.KV/Later".to_owned(),
        ..CallHead::default()
    };
    send.message(&head).await.unwrap();
    send.frame(Bytes::new()).await.unwrap();
    let response: CallResponse = recv.message().await.unwrap();
    let Some(ResponseBody::Failure(failure)) = response.body else {
        panic!("the call succeeded");
    };
    assert_eq!(failure.code, Code::Unimplemented as i32);
    assert_eq!(failure.outcome, 1);
}

#[tokio::test]
async fn garbage_streams_do_not_affect_other_calls() {
    let fixture = Fixture::new().await;
    for kind in stream_kinds() {
        let (mut send, mut recv) = fixture.raw(kind).await;
        let mut junk = [Bytes::from(noise(kind as u64, 3_000))];
        // The hub may already have reset the stream.
        let _ = send.chunks(&mut junk).await;
        send.finish();
        let end = async { while let Ok(Some(_)) = recv.chunk().await {} };
        timeout(TIMEOUT, end).await.unwrap();
    }
    let call = Call::new(Method::KvRange, Bytes::new());
    fixture.home.unary(call).await.unwrap();
}

#[tokio::test]
async fn mutated_calls_do_not_affect_other_calls() {
    let fixture = Fixture::new().await;
    let head = CallHead {
        method: Method::Watch.path().to_owned(),
        metadata: convert::encode_metadata(&metadata()),
        timeout_ms: Some(5_000),
        ..CallHead::default()
    };
    let frames = |tag: &[u8]| -> Vec<u8> {
        let tagged = Bytes::from([tag, b"\x12key".as_slice()].concat());
        let parts = FrameBuffer::new()
            .message(&head)
            .frame(tagged.clone())
            .frame(tagged);
        parts.into_chunks().concat()
    };
    let seeds = [
        frames(&[]),
        frames(&[0]),
        frames(&[1]),
        frames(&[2]),
        frames(&[3]),
    ];
    let mut streams = Vec::new();
    mutate(&seeds, 300, |bytes| {
        streams.push(Bytes::copy_from_slice(bytes))
    });
    for (number, bytes) in streams.into_iter().enumerate() {
        let kind = [
            StreamKind::UnaryCall,
            StreamKind::StreamingCall,
            StreamKind::WatchRange,
        ][number % 3];
        let (mut send, recv) = fixture.raw(kind).await;
        let _ = send.chunks(&mut [bytes]).await;
        send.finish();
        drop(recv);
    }
    let call = Call::new(Method::KvRange, Bytes::new());
    timeout(TIMEOUT, fixture.home.unary(call))
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn range_changes_are_forwarded() {
    let embedded = meridian_embedded::EmbeddedHome::start(&TaskGroup::root("home"));
    let (_pair, _, home, _) = connect(embedded, WINDOW_BYTES).await;
    let from = home
        .read_index(ReadIndex::Anonymous)
        .await
        .unwrap()
        .revision
        .next();
    put_key(&*home, "a", "1").await;
    put_key(&*home, "x", "outside the range").await;
    let range = KeyRange::from_wire(b"a", b"b");
    let mut changes = home.watch_range(range, from).await.unwrap();
    put_key(&*home, "a", "2").await;
    let until = home
        .read_index(ReadIndex::Anonymous)
        .await
        .unwrap()
        .revision;
    let mut events = Vec::new();
    let mut complete_to = Revision::ZERO;
    while complete_to < until {
        let step = timeout(TIMEOUT, changes.next()).await.unwrap();
        let step = step.unwrap().unwrap();
        complete_to = step.complete_to;
        events.extend(step.changes.into_iter().flat_map(|change| change.events));
    }
    let values: Vec<&[u8]> = events.iter().map(|e| e.record.fields().value).collect();
    assert_eq!(values, [b"1", b"2"]);
    let previous = events[1].previous.as_ref().unwrap();
    assert_eq!(previous.fields().value, b"1");
}
