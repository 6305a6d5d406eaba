//! Tests streaming calls between a node and its hub: order, errors, cancellation, and the limits on unread data.

use std::sync::atomic::Ordering;

use futures_util::stream;
use meridian_home::{Replies, StreamCall, WatchError};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{fixture::FLOOD_BYTES, *};

fn call(
    method: Method,
    requests: impl futures_util::Stream<Item = Bytes> + Send + 'static,
) -> StreamCall {
    StreamCall {
        method,
        metadata: metadata(),
        requests: requests.boxed(),
    }
}

#[tokio::test]
async fn stream_forwards_messages_in_both_directions() {
    let fixture = Fixture::new().await;
    let (requests, receiver) = mpsc::channel(4);
    let opened = fixture
        .home
        .stream(call(Method::Watch, ReceiverStream::new(receiver)));
    let Replies {
        metadata: initial,
        mut messages,
    } = opened.await.unwrap();
    assert_eq!(initial.as_ref(), metadata().as_ref());
    for len in [0, 1, 5_000, 3 << 20] {
        let request = Bytes::from(noise(2, len));
        requests.send(request.clone()).await.unwrap();
        let reply = timeout(TIMEOUT, messages.next()).await.unwrap();
        assert_eq!(reply.unwrap().unwrap(), request);
    }
    drop(requests);
    assert!(timeout(TIMEOUT, messages.next()).await.unwrap().is_none());
}

#[tokio::test]
async fn stream_transfers_more_than_its_initial_credit() {
    let fixture = Fixture::new().await;
    let total = 40;
    let requests = stream::iter((0..total).map(|seed| Bytes::from(noise(seed, 200 << 10))));
    let opened = fixture.home.stream(call(Method::Watch, requests)).await;
    let replies: Vec<_> = timeout(TIMEOUT, opened.unwrap().messages.collect())
        .await
        .unwrap();
    assert_eq!(replies.len() as u64, total);
    for (seed, reply) in (0..).zip(replies) {
        assert_eq!(reply.unwrap(), noise(seed, 200 << 10));
    }
}

#[tokio::test]
async fn an_error_after_messages_is_the_last_item() {
    let fixture = Fixture::new().await;
    let opened = fixture
        .home
        .stream(call(Method::ElectionObserve, stream::pending()));
    let items: Vec<_> = timeout(TIMEOUT, opened.await.unwrap().messages.collect())
        .await
        .unwrap();
    assert_eq!(items.len(), 3);
    assert_eq!(*items[1].as_ref().unwrap(), "two");
    let error = items[2].as_ref().unwrap_err();
    assert_eq!(error.code, Code::FailedPrecondition);
    assert_eq!(error.metadata.as_ref(), metadata().as_ref());
    assert_eq!(error.outcome, Outcome::Rejected);
}

#[tokio::test]
async fn rejected_stream_returns_the_error() {
    let fixture = Fixture::new().await;
    let opened = fixture
        .home
        .stream(call(Method::MaintenanceSnapshot, stream::empty()));
    let error = timeout(TIMEOUT, opened)
        .await
        .unwrap()
        .map(drop)
        .unwrap_err();
    assert_eq!(error.message, "etcdserver: user name already exists");
}

#[tokio::test]
async fn dropped_stream_is_cancelled_at_the_home() {
    let fixture = Fixture::new().await;
    let opened = fixture.home.stream(call(Method::Watch, stream::pending()));
    let replies = opened.await.unwrap();
    drop(replies);
    eventually("the call is cancelled", || fixture.scripted.dropped() == 1).await;
}

#[tokio::test]
async fn interrupted_stream_fails_with_connection_lost() {
    let fixture = Fixture::new().await;
    let opened = fixture.home.stream(call(Method::Watch, stream::pending()));
    let mut messages = opened.await.unwrap().messages;
    fixture.pair.accepted.close("cut");
    let error = timeout(TIMEOUT, messages.next()).await.unwrap();
    let error = error.unwrap().unwrap_err();
    assert_eq!(error.outcome, Outcome::Unknown);
    assert_eq!(error.code, Code::Unavailable);
    assert!(messages.next().await.is_none());
    eventually("the call is cancelled", || fixture.scripted.dropped() == 1).await;
}

#[tokio::test]
async fn unread_streams_are_bounded_and_do_not_block_other_calls() {
    // The unread data exceeds the link's total window.
    const STREAMS: usize = 20;
    let fixture = Fixture::with_window(1 << 20).await;
    let mut unread = Vec::new();
    for _ in 0..STREAMS {
        let opened = fixture
            .home
            .stream(call(Method::KvRangeStream, stream::pending()));
        unread.push(timeout(TIMEOUT, opened).await.unwrap().unwrap());
    }
    let per_stream = (1 << 20) / FLOOD_BYTES + 2;
    let full = (1 << 20) / FLOOD_BYTES;
    eventually("the credit is used up", || {
        fixture.scripted.flooded.load(Ordering::SeqCst) >= STREAMS * full
    })
    .await;
    for _ in 0..20 {
        let read = Call::new(Method::KvRange, Bytes::from_static(b"passes"));
        timeout(TIMEOUT, fixture.home.unary(read))
            .await
            .unwrap()
            .unwrap();
        timeout(TIMEOUT, fixture.home.read_index(ReadIndex::Anonymous))
            .await
            .unwrap()
            .unwrap();
    }
    let flooded = fixture.scripted.flooded.load(Ordering::SeqCst);
    assert!(flooded <= STREAMS * per_stream, "{flooded} unread messages");
    // Reading resumes the stream.
    let mut messages = unread.pop().unwrap().messages;
    for _ in 0..3 * full {
        let message = timeout(TIMEOUT, messages.next()).await.unwrap().unwrap();
        assert_eq!(message.unwrap().len(), FLOOD_BYTES);
    }
}

#[tokio::test]
async fn compacted_range_reports_the_compaction_revision() {
    let fixture = Fixture::new().await;
    let range = KeyRange::from_wire(b"a", b"b");
    let followed = fixture.home.watch_range(range, Revision::new(5)).await;
    let error = followed.map(drop).unwrap_err();
    std::assert_matches!(error, WatchError::Compacted { compacted } if compacted.get() == 6);
}

/// Keepalive streams share the hub's connection to etcd with the calls of all nodes. So the hub reads etcd's responses even if the
/// node does not, and cancels the call when the unread responses exceed the node's quota. The fixture's etcd floods this stream.
#[tokio::test]
async fn an_unread_stream_on_a_shared_connection_is_read_and_then_cancelled() {
    let fixture = Fixture::new().await;
    let open = |method| {
        fixture
            .home
            .stream(call(method, stream::iter([Bytes::from_static(b"x")])))
    };
    let _unread = open(Method::LeaseKeepAlive).await.unwrap();
    eventually("the call is cancelled", || fixture.scripted.dropped() == 1).await;
    let mut watch = open(Method::Watch).await.unwrap().messages;
    assert_eq!(watch.next().await.unwrap().unwrap(), "x");
}

#[tokio::test]
async fn a_write_cannot_be_held_open_as_a_stream() {
    let fixture = Fixture::new().await;
    for method in [Method::KvPut, Method::KvTxn, Method::LeaseGrant] {
        let opened = fixture.home.stream(call(method, stream::pending())).await;
        assert_eq!(opened.map(drop).unwrap_err().code, Code::Unimplemented);
    }
}

/// The limits of 48 and 128 are `DOWNLOADS_MAX` and `HISTORY_WATCHES_MAX` in the link crate's `quota.rs`.
#[tokio::test]
async fn a_peer_gets_a_limited_number_of_connections_to_etcd() {
    let fixture = Fixture::new().await;
    let download = || {
        fixture
            .home
            .stream(call(Method::KvRangeStream, stream::pending()))
    };
    let mut open = Vec::new();
    let error = loop {
        match download().await {
            Ok(replies) => open.push(replies),
            Err(error) => break error,
        }
        assert!(open.len() <= 48);
    };
    assert!(error.message.contains("too many"), "{error}");
    open.pop();
    eventually("the call is cancelled", || fixture.scripted.dropped() == 1).await;
    download().await.unwrap();

    let mut open = Vec::new();
    let range = KeyRange::from_wire(b"a", b"b");
    while let Ok(changes) = fixture
        .home
        .watch_range(range.clone(), Revision::new(100))
        .await
    {
        open.push(changes);
        assert!(open.len() <= 128);
    }
    assert_eq!(open.len(), 128);
}
