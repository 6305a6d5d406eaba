//! What is known of a call that failed, and what is sent again.

use super::*;
use crate::{
    link::{StreamKind, FrameBuffer, wire::CallHead},
    testing::mutate,
};

fn put() -> Call {
    Call::new(Method::KvPut, Bytes::from_static(b"a write"))
}

#[tokio::test]
async fn interrupted_write_has_unknown_outcome_and_is_not_retried() {
    let fixture = Fixture::new().await;
    let home = fixture.home.clone();
    let call = tokio::spawn(async move { home.unary(put()).await });
    eventually(|| fixture.scripted.count(Method::KvPut) == 1).await;
    // There is another link at once, to tempt it.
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
    // The next link works, and the write did not go over it.
    let call = Call::new(Method::KvRange, Bytes::new());
    fixture.home.unary(call).await.unwrap();
    assert_eq!(fixture.scripted.count(Method::KvPut), 1);
    eventually(|| fixture.scripted.dropped() == 1).await;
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
    eventually(|| fixture.scripted.count(Method::KvRange) == 1).await;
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
    fixture.links.hub.send_replace(Some(fixture.reconnect().await));
    timeout(TIMEOUT, waiting).await.unwrap().unwrap().unwrap();
    assert_eq!(fixture.scripted.count(Method::KvPut), 0);
}

#[tokio::test]
async fn call_on_closed_link_fails_as_not_sent() {
    let fixture = Fixture::new().await;
    fixture.pair.link.close("dead");
    let started = Instant::now();
    let error = fixture.home.unary(put()).await.unwrap_err();
    assert_eq!(error.outcome, Outcome::NotSent);
    assert_eq!(error.code, Code::Unavailable);
    assert_eq!(error.message, "there is no connection available");
    assert!(started.elapsed() < Duration::from_secs(10));
    assert_eq!(fixture.scripted.count(Method::KvPut), 0);
}

#[tokio::test]
async fn expired_deadline_cancels_the_call_at_the_home() {
    let fixture = Fixture::new().await;
    let call = Call {
        deadline: Some(Instant::now() + Duration::from_millis(200)),
        ..put()
    };
    let error = fixture.home.unary(call).await.unwrap_err();
    assert_eq!(error.code, Code::DeadlineExceeded);
    assert_eq!(error.message, "etcdserver: context deadline exceeded");
    assert_eq!(error.outcome, Outcome::Unknown);
    eventually(|| fixture.scripted.dropped() == 1).await;
}

#[tokio::test]
async fn dropped_call_is_cancelled_at_the_home() {
    let fixture = Fixture::new().await;
    let home = fixture.home.clone();
    let call = tokio::spawn(async move { home.unary(put()).await });
    eventually(|| fixture.scripted.count(Method::KvPut) == 1).await;
    call.abort();
    eventually(|| fixture.scripted.dropped() == 1).await;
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
    let answer: crate::link::wire::CallResponse = recv.message().await.unwrap();
    let Some(crate::link::wire::answer::Body::Failure(failure)) = answer.body else {
        panic!("it is refused");
    };
    assert_eq!(failure.code, Code::Unimplemented as i32);
    assert_eq!(failure.outcome, 1);
}

#[tokio::test]
async fn garbage_streams_do_not_affect_other_calls() {
    let fixture = Fixture::new().await;
    for kind in StreamKind::ALL {
        let (mut send, mut recv) = fixture.raw(kind).await;
        let mut junk = [Bytes::from(noise(u64::from(kind.byte()), 3_000))];
        // The hub may have given it up already.
        let _ = send.chunks(&mut junk).await;
        let _ = send.open_and_finish().await;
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
        metadata: super::super::convert::entries(&metadata()),
        timeout_ms: Some(5_000),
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
        let kind = [StreamKind::UnaryCall, StreamKind::StreamingCall, StreamKind::FollowRange][number % 3];
        let (mut send, recv) = fixture.raw(kind).await;
        // The hub may have given it up already.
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
