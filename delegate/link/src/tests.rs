//! Tests links over real QUIC on loopback: which certificates are accepted, how streams behave, and the limits on each peer.

use std::{fs, sync::Arc, time::Duration};

use bytes::Bytes;
use rcgen::SanType;
use tokio::{sync::Semaphore, time::timeout};

use super::*;
use crate::testing::{
    Authority, CertKind, LinkPair, LogCapture, TIMEOUT, TestEndpoint, eventually, node, noise,
    stream_kinds,
};

#[derive(Clone, PartialEq, prost::Message)]
struct Sample {
    #[prost(message, optional, tag = "1")]
    name: Option<NodeName>,
    #[prost(uint64, tag = "2")]
    number: u64,
}

#[tokio::test]
async fn endpoint_requires_a_certificate_with_its_own_name() {
    let authority = Authority::new();
    let config = authority.issue(&node("eu", "gw-1"), CertKind::Member);
    for claimed in [node("us", "gw-1"), node("eu", "gw-2")] {
        let tasks = meridian_runtime::TaskGroup::root("test");
        let error = Endpoint::open(None, &config, &claimed, &tasks)
            .err()
            .unwrap();
        let text = error.to_string();
        assert!(text.contains("is the certificate of eu/gw-1"), "{text}");
        assert!(text.contains(&claimed.to_string()), "{text}");
    }
}

#[tokio::test]
async fn unexpected_node_is_rejected() {
    let pair = LinkPair::new().await;
    let member = node("eu", "gw-2");
    let config = pair.authority.issue(&member, CertKind::Member);
    let port = TestEndpoint::open(&config, &member);
    let expected = node("eu", "gw-3");
    let error = pair
        .node
        .endpoint
        .connect_node(&port.address, &expected)
        .await
        .unwrap_err();
    std::assert_matches!(error, LinkError::OtherNode(found) if found == member);
    let made = pair.node.endpoint.connect_node(&port.address, &member);
    assert_eq!(*made.await.unwrap().peer(), member);
}

#[tokio::test]
async fn link_beyond_the_limit_is_closed() {
    let pair = LinkPair::new().await;
    let slots = LinkSlots(Arc::new(Semaphore::new(1)));
    let serve = |link: Link| async move { drop(link.closed().await) };
    slots.spawn(&pair.hub.tasks, pair.accepted.clone(), serve);
    let second = pair
        .node
        .endpoint
        .connect_hub(&pair.hub.address)
        .await
        .unwrap();
    slots.spawn(&pair.hub.tasks, pair.hub.accept().await, serve);
    let reason = timeout(TIMEOUT, second.closed()).await.unwrap().to_string();
    assert!(reason.contains("use another hub"), "{reason}");
    assert!(!pair.link.is_closed());
    pair.link.close("done");
    eventually("the slot is free", || slots.0.available_permits() == 1).await;
}

/// Asserts that the handshake fails with a TLS error. Returns the warnings of both ends.
async fn rejection_log(listening: &LinkConfig, dialling: &LinkConfig) -> String {
    let (logged, _guard) = LogCapture::begin();
    let hub = TestEndpoint::open(listening, &node("us", "hub-1"));
    let member = TestEndpoint::open(dialling, &node("eu", "gw-1"));
    let error = match member.endpoint.connect_hub(&hub.address).await {
        Err(error) => error,
        Ok(link) => timeout(TIMEOUT, link.closed()).await.unwrap().into(),
    };
    assert!(
        matches!(error, LinkError::Handshake(CloseReason::Tls(_))),
        "{error}"
    );
    logged.text()
}

#[tokio::test]
async fn unknown_authority_is_rejected_and_logged() {
    let ours = Authority::new();
    let theirs = Authority::new();
    let hub = ours.issue(&node("us", "hub-1"), CertKind::Hub);
    let stranger = theirs.issue(&node("eu", "gw-1"), CertKind::Member);
    let log = rejection_log(&hub, &stranger).await;
    assert!(log.contains("unknown authority"), "{log}");
    assert!(log.contains("meridian://us/hub-1"), "{log}");

    // Now the node trusts the hub, but the hub does not trust the node.
    fs::write(&stranger.ca, ours.pem()).unwrap();
    let log = rejection_log(&hub, &stranger).await;
    assert!(log.contains("unknown authority"), "{log}");
    assert!(log.contains("meridian://eu/gw-1"), "{log}");
    assert_eq!(log.lines().count(), 1, "{log}");
}

#[tokio::test]
async fn expired_certificate_is_rejected_and_logged() {
    let authority = Authority::new();
    let hub = authority.issue(&node("us", "hub-1"), CertKind::Hub);
    let expired = authority.issue_expired(&node("eu", "gw-1"), CertKind::Member);
    let log = rejection_log(&hub, &expired).await;
    assert!(log.contains("expired at 2024-01-01T00:00:00Z"), "{log}");
    assert!(log.contains("meridian://eu/gw-1"), "{log}");
    assert_eq!(log.lines().count(), 1, "{log}");

    let expired_hub = authority.issue_expired(&node("us", "hub-1"), CertKind::Hub);
    let member = authority.issue(&node("eu", "gw-1"), CertKind::Member);
    let log = rejection_log(&expired_hub, &member).await;
    assert!(log.contains("expired at"), "{log}");
    assert!(log.contains("meridian://us/hub-1"), "{log}");
}

#[tokio::test]
async fn hub_without_the_hub_right_is_rejected() {
    let authority = Authority::new();
    let no_hub = authority.issue(&node("us", "hub-1"), CertKind::Member);
    let member = authority.issue(&node("eu", "gw-1"), CertKind::Member);
    let log = rejection_log(&no_hub, &member).await;
    assert!(log.contains("not for hub.meridian.internal"), "{log}");
}

#[tokio::test]
async fn certificate_with_two_names_is_rejected() {
    let authority = Authority::new();
    let me = node("eu", "gw-1");
    let config = authority.issue_with(&me, CertKind::Member, |params| {
        let second = SanType::URI("meridian://us/gw-1".try_into().unwrap());
        params.subject_alt_names.push(second);
    });
    let tasks = meridian_runtime::TaskGroup::root("test");
    let error = Endpoint::open(None, &config, &me, &tasks).err().unwrap();
    assert!(error.to_string().contains("more than one URI"), "{error}");
}

#[tokio::test]
async fn certificates_are_reloaded() {
    let old = Authority::new();
    let new = Authority::new();
    let hub_name = node("us", "hub-1");
    let me = node("eu", "gw-1");
    let hub_files = old.issue(&hub_name, CertKind::Hub);
    let files = old.issue(&me, CertKind::Member);
    let hub = TestEndpoint::open(&hub_files, &hub_name);
    let member = TestEndpoint::open(&files, &me);
    let link = member.endpoint.connect_hub(&hub.address).await.unwrap();

    let renewed = new.issue(&hub_name, CertKind::Hub);
    for (from, to) in [
        (&renewed.ca, &hub_files.ca),
        (&renewed.key, &hub_files.key),
        (&renewed.cert, &hub_files.cert),
    ] {
        fs::copy(from, to).unwrap();
    }
    // The node does not trust the hub's new authority yet.
    retry_until(
        async || match member.endpoint.connect_hub(&hub.address).await {
            Ok(link) => timeout(Duration::from_millis(300), link.closed())
                .await
                .is_ok(),
            Err(_) => true,
        },
    )
    .await;
    let renewed = new.issue(&me, CertKind::Member);
    for (from, to) in [
        (&renewed.ca, &files.ca),
        (&renewed.key, &files.key),
        (&renewed.cert, &files.cert),
    ] {
        fs::copy(from, to).unwrap();
    }
    retry_until(
        async || match member.endpoint.connect_hub(&hub.address).await {
            Ok(link) => timeout(Duration::from_millis(300), link.closed())
                .await
                .is_err(),
            Err(_) => false,
        },
    )
    .await;
    assert!(!link.is_closed(), "existing links stay open");
}

async fn retry_until(mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, polling).await.unwrap();
}

#[tokio::test]
async fn messages_frames_and_bytes_arrive_as_they_were_sent() {
    let pair = LinkPair::new().await;
    let (mut send, mut answers) = pair.link.open(StreamKind::UnaryCall).await.unwrap();
    let sample = Sample {
        name: Some(node("eu", "gw-1")),
        number: 7,
    };
    let large = Bytes::from(noise(1, 3 << 20));
    send.message(&sample).await.unwrap();
    let (kind, mut back, mut recv) = pair.accepted.accept().await.unwrap();
    assert_eq!(kind, StreamKind::UnaryCall);
    let sending = async {
        send.frame(large.clone()).await.unwrap();
        send.frame(Bytes::new()).await.unwrap();
        send.chunks(&mut [Bytes::from_static(b"unframed")])
            .await
            .unwrap();
        send.finish();
    };
    let receiving = async {
        assert_eq!(recv.message::<Sample>().await.unwrap(), sample);
        assert_eq!(recv.frame().await.unwrap().unwrap(), large);
        assert_eq!(recv.frame().await.unwrap().unwrap(), Bytes::new());
        let mut rest = Vec::new();
        while let Some(chunk) = recv.chunk().await.unwrap() {
            rest.extend_from_slice(&chunk);
        }
        assert_eq!(rest, b"unframed");
    };
    tokio::join!(sending, receiving);
    back.message(&sample).await.unwrap();
    assert_eq!(answers.message::<Sample>().await.unwrap(), sample);
}

#[tokio::test]
async fn dropped_stream_is_reset() {
    let pair = LinkPair::new().await;
    let (mut send, recv) = pair.link.open(StreamKind::Log).await.unwrap();
    send.chunks(&mut [Bytes::from_static(b"half")])
        .await
        .unwrap();
    let (_, back, mut peer) = pair.accepted.accept().await.unwrap();
    let stopped = back.stopped();
    drop((send, recv));
    let end = async {
        loop {
            match peer.chunk().await {
                Ok(Some(_)) => {}
                end => return end,
            }
        }
    };
    let end = timeout(TIMEOUT, end).await.unwrap();
    std::assert_matches!(end, Err(StreamError::Reset(_)));
    let stopped = timeout(TIMEOUT, stopped).await.unwrap();
    assert!(matches!(stopped, StreamError::Reset(_)), "{stopped}");
}

#[tokio::test]
async fn oversized_frame_is_rejected() {
    let pair = LinkPair::new().await;
    let (mut send, _recv) = pair.link.open(StreamKind::Control).await.unwrap();
    send.frame(Bytes::from(vec![0; 300 << 10])).await.unwrap();
    let (_, _back, mut recv) = pair.accepted.accept().await.unwrap();
    let error = recv.message::<Sample>().await.unwrap_err();
    assert!(
        matches!(error, StreamError::Frame(FrameError::TooLarge { .. })),
        "{error}"
    );
}

#[tokio::test]
async fn message_within_times_out() {
    let pair = LinkPair::new().await;
    let (mut send, _recv) = pair.link.open(StreamKind::Control).await.unwrap();
    send.chunks(&mut []).await.unwrap();
    let (_, _back, mut recv) = pair.accepted.accept().await.unwrap();
    let limit = Duration::from_millis(20);
    let error = recv.message_within::<Sample>(limit).await.unwrap_err();
    assert!(matches!(error, StreamError::Timeout(_)), "{error}");
}

#[tokio::test]
async fn both_ends_report_the_close_reason() {
    let pair = LinkPair::new().await;
    pair.accepted.close("replaced");
    let closed = timeout(TIMEOUT, pair.link.closed()).await.unwrap();
    assert_eq!(closed, CloseReason::Remote("replaced".to_owned()));
    assert_eq!(pair.accepted.closed().await, CloseReason::Local);
    assert!(pair.link.open(StreamKind::Control).await.is_err());
    assert!(pair.accepted.accept().await.is_none());
}

#[tokio::test]
async fn a_stopping_node_closes_its_links() {
    let pair = LinkPair::new().await;
    let report = pair.hub.tasks.stop(TIMEOUT).await;
    assert!(report.is_clean(), "{report:?}");
    let closed = timeout(TIMEOUT, pair.link.closed()).await.unwrap();
    assert_eq!(
        closed,
        CloseReason::Remote("the node is stopping".to_owned())
    );
    assert!(pair.hub.endpoint.accept().await.is_none());
}

#[tokio::test]
async fn unresponsive_address_does_not_hide_the_next_one() {
    let pair = LinkPair::new().await;
    let unresponsive = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let remotes = [
        unresponsive.local_addr().unwrap(),
        pair.hub.address.parse().unwrap(),
    ];
    let endpoint = &pair.node.endpoint;
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    let dialing = endpoint
        .dialler
        .over_any_flow(remotes.into(), route::Service::Hub, deadline);
    let link = dialing.await.unwrap();
    assert_eq!(*link.peer(), node("us", "hub-1"));
}

#[tokio::test]
async fn one_address_cannot_hold_all_handshakes() {
    use tokio::{net::UdpSocket, sync::mpsc, task::JoinSet};
    /// The bits of a packet's first byte that mark a Retry (RFC 9000, section 17.2.5).
    const RETRY: u8 = 0xB0;
    let pair = LinkPair::new().await;
    let (started, mut handshakes) = mpsc::channel(1);
    let mut stranger = JoinSet::new();
    for _ in 0..endpoint::HANDSHAKES_MAX {
        // This UDP relay has another source address. It passes the address validation, and then drops the hub's packets.
        let front = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let back = UdpSocket::bind("127.0.0.2:0").await.unwrap();
        back.connect(&pair.hub.address).await.unwrap();
        let relay = front.local_addr().unwrap();
        let started = started.clone();
        stranger.spawn(async move {
            let packet = &mut [0; 2048];
            let (_, client) = front.peek_from(packet).await.unwrap();
            loop {
                let reply = &mut [0; 2048];
                tokio::select! {
                    Ok(length) = front.recv(packet) => drop(back.send(&packet[..length]).await),
                    Ok(length) = back.recv(reply) => match reply[0] & RETRY {
                        RETRY => drop(front.send_to(&reply[..length], client).await),
                        _ => return started.send(()).await.unwrap(),
                    },
                }
            }
        });
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        let dialler = &pair.node.endpoint.dialler;
        let dial = dialler.over_any_flow(vec![relay], route::Service::Hub, deadline);
        tokio::select! {
            result = dial => panic!("{result:?}"),
            _ = handshakes.recv() => {}
        }
    }
    let endpoint = &pair.node.endpoint;
    endpoint.connect_hub(&pair.hub.address).await.unwrap();
}

#[tokio::test]
async fn dial_times_out() {
    let pair = LinkPair::new().await;
    let unresponsive = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = unresponsive.local_addr().unwrap().to_string();
    tokio::time::pause();
    let error = pair.node.endpoint.connect_hub(&address).await.unwrap_err();
    assert!(matches!(error, LinkError::Timeout), "{error}");
    let error = pair.node.endpoint.connect_hub("no port").await.unwrap_err();
    assert!(matches!(error, LinkError::Resolve { .. }), "{error}");
}

#[tokio::test]
async fn unread_log_is_bounded_and_does_not_block_other_streams() {
    const WINDOW: u64 = 256 << 10;
    let pair = LinkPair::with_window(WINDOW).await;
    let (mut subscribe, log) = pair.link.open(StreamKind::Log).await.unwrap();
    subscribe.chunks(&mut []).await.unwrap();
    let (_, mut log_out, _in) = pair.accepted.accept().await.unwrap();
    // Write until flow control blocks.
    let mut written = 0;
    let block = Bytes::from(noise(2, 16 << 10));
    while timeout(
        Duration::from_millis(500),
        log_out.chunks(&mut [block.clone()]),
    )
    .await
    .is_ok()
    {
        written += block.len() as u64;
        assert!(written <= 2 * WINDOW, "{written} bytes were taken");
    }
    for number in 0..50 {
        let (mut send, _recv) = pair.link.open(StreamKind::Control).await.unwrap();
        let sample = Sample { name: None, number };
        send.message(&sample).await.unwrap();
        let (_, mut back, mut recv) = timeout(TIMEOUT, pair.accepted.accept())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(recv.message::<Sample>().await.unwrap(), sample);
        back.message(&sample).await.unwrap();
    }
    drop(log);
}

#[tokio::test]
async fn one_certificate_cannot_take_all_links_subscriptions_or_snapshots() {
    let pair = LinkPair::new().await;
    for (kind, limit) in [
        (StreamKind::Log, quota::SUBSCRIPTIONS_MAX),
        (StreamKind::Snapshot, quota::SNAPSHOTS_MAX),
    ] {
        let mut open = Vec::new();
        for _ in 0..limit {
            let (mut send, recv) = pair.link.open(kind).await.unwrap();
            send.chunks(&mut []).await.unwrap();
            open.push((send, recv, pair.accepted.accept().await.unwrap()));
        }
        let (mut send, mut recv) = pair.link.open(kind).await.unwrap();
        send.chunks(&mut []).await.unwrap();
        tokio::select! {
            _ = pair.accepted.accept() => panic!("{kind:?}: accepted more than {limit}"),
            reply = timeout(TIMEOUT, recv.chunk()) => assert!(reply.unwrap().is_err()),
        }
    }
    let connect =
        async |port: &TestEndpoint| port.endpoint.connect_hub(&pair.hub.address).await.unwrap();
    let mut links = Vec::new();
    for _ in 1..quota::LINKS_MAX {
        links.push((connect(&pair.node).await, pair.hub.accept().await));
    }
    let excess = connect(&pair.node).await;
    timeout(TIMEOUT, excess.closed()).await.unwrap();
    let name = node("eu", "gw-2");
    let second_node = TestEndpoint::open(&pair.authority.issue(&name, CertKind::Member), &name);
    let _link = connect(&second_node).await;
    assert_eq!(*pair.hub.accept().await.peer(), name);
}

#[tokio::test]
async fn no_stream_accepts_a_request_of_a_gigabyte() {
    let pair = LinkPair::new().await;
    for kind in stream_kinds() {
        let (mut send, _recv) = pair.link.open(kind).await.unwrap();
        let length = Bytes::from_static(&[0x80, 0x80, 0x80, 0x80, 0x04]);
        send.chunks(&mut [length]).await.unwrap();
        let (_, _back, mut recv) = pair.accepted.accept().await.unwrap();
        let error = timeout(TIMEOUT, recv.frame()).await.unwrap().unwrap_err();
        assert!(
            matches!(error, StreamError::Frame(FrameError::TooLarge { .. })),
            "{kind:?}: {error}"
        );
    }
}

#[tokio::test]
async fn unread_responses_and_incomplete_requests_share_a_quota() {
    let pair = LinkPair::with_window(256 << 10).await;
    let call = async |bytes: usize| {
        let (mut send, recv) = pair.link.open(StreamKind::UnaryCall).await.unwrap();
        send.frame(vec![0; bytes].into()).await.unwrap();
        let (_, response, mut request) = pair.accepted.accept().await.unwrap();
        (request.frame().await, response, recv)
    };
    let (_, mut response, _unread) = call(1).await;
    let huge = response.frame(vec![0; 100 << 20].into());
    assert!(futures_util::FutureExt::now_or_never(huge).is_none());
    std::assert_matches!(call(200 << 10).await.0, Err(StreamError::Quota(_)));
    assert!(call(100).await.0.is_ok(), "small calls still pass");
    drop(response);
    assert!(call(200 << 10).await.0.is_ok());
}

#[test]
fn stream_kind_numbers_are_stable() {
    let golden = [
        (StreamKind::Control, 1),
        (StreamKind::Log, 2),
        (StreamKind::Snapshot, 3),
        (StreamKind::UnaryCall, 4),
        (StreamKind::StreamingCall, 5),
        (StreamKind::ReadIndex, 6),
        (StreamKind::RegionReadIndex, 7),
        (StreamKind::WatchRange, 8),
        (StreamKind::Describe, 9),
        (StreamKind::AuthEnabled, 10),
        (StreamKind::Status, 11),
        (StreamKind::StatusAll, 12),
        (StreamKind::Spool, 13),
        (StreamKind::Instance, 14),
        (StreamKind::NodeReadIndex, 20),
        (StreamKind::AuthPolicy, 21),
        (StreamKind::Site, 22),
        (StreamKind::Neighbour, 23),
        (StreamKind::Channel, 24),
        (StreamKind::Tunnel, 25),
        (StreamKind::Sibling, 31),
        (StreamKind::Stamps, 40),
        (StreamKind::Floors, 41),
        (StreamKind::NodeFloors, 42),
        (StreamKind::History, 43),
    ];
    let kinds: Vec<_> = stream_kinds().map(|kind| (kind, kind as u8)).collect();
    assert_eq!(kinds, golden);
}
