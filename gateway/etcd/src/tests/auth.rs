//! Watches and tokens while authentication is enabled. `FaultyHome` simulates the users.

use meridian_engine::{Epoch, EpochBase, Mode};
use meridian_etcd_api::{EtcdError, etcdserverpb::PutRequest};
use meridian_frontend::Frontend as _;
use tonic::Code;

use super::{
    failover::{RECORD, record},
    harness::{FUTURE_TOKEN, TestGateway, put, with_timeout},
    streams::{WatchStream, watch_key},
};

/// Enables authentication and watches `foo`.
async fn start_watching() -> (TestGateway, WatchStream) {
    let gateway = TestGateway::start().await;
    gateway.upstream.enable_auth();
    gateway.engine.note_auth_enabled();
    gateway.wait_for_mode(Mode::Authorizing).await;
    gateway
        .engine
        .auth()
        .note_login("root", b"secret.1", tokio::time::Instant::now());
    let mut stream = WatchStream::open(&gateway).await;
    stream.create(watch_key("foo")).await;
    assert!(stream.next().await.created);
    (gateway, stream)
}

async fn assert_still_delivers(gateway: &TestGateway, stream: &mut WatchStream) {
    let at = gateway.upstream.put("foo", "x".to_owned()).await.get();
    let received = stream.next().await;
    let received: Vec<_> = received.events.into_iter().filter_map(|e| e.kv).collect();
    assert_eq!(received.len(), 1);
    assert_eq!(received[0].mod_revision, at);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authorized_watch_is_local_and_new_watches_wait_for_the_home() {
    let (gateway, mut stream) = start_watching().await;
    assert_still_delivers(&gateway, &mut stream).await;
    assert_eq!(gateway.frontend.status().figures["watch_streams"], 1);
    let mut kv = gateway.kv().await;
    gateway.upstream.disconnect();
    stream.create(watch_key("bar")).await;
    gateway.upstream.reconnect();
    let created = stream.next().await;
    assert!(created.created && !created.canceled, "{created:?}");
    let written = put(&mut kv, "bar", "1").await.header.unwrap().revision;
    let received = stream.next().await;
    assert_eq!((received.watch_id, received.events.len()), (1, 1));
    assert!(received.header.unwrap().revision >= written);
    assert_still_delivers(&gateway, &mut stream).await;
    drop(stream);
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_watch_gets_the_etcd_cancel_reason() {
    let (gateway, mut stream) = start_watching().await;
    for (error, reason) in [
        (
            EtcdError::PERMISSION_DENIED,
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
        ),
        (
            EtcdError::INVALID_AUTH_TOKEN,
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token",
        ),
    ] {
        gateway.upstream.reject_txns(error);
        stream.create(watch_key("secret")).await;
        let response = stream.next().await;
        assert!(response.created && response.canceled && response.watch_id == -1);
        assert_eq!(response.cancel_reason, reason);
    }
    assert_still_delivers(&gateway, &mut stream).await;
    drop(stream);
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_of_a_former_home_ends_the_stream() {
    let (gateway, mut stream) = start_watching().await;
    let epoch = Epoch::new(2);
    let base = gateway.engine.revision().next();
    gateway.engine.observe_epochs([EpochBase { epoch, base }]);
    gateway.upstream.put(RECORD, record(2, base.get())).await;
    assert_still_delivers(&gateway, &mut stream).await;
    gateway.upstream.reject_txns(EtcdError::INVALID_AUTH_TOKEN);
    stream.create(watch_key("bar")).await;
    let status = stream.failed().await;
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().contains("log in"), "{status:?}");
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_tokens_hold_a_bounded_number_of_calls_at_the_home() {
    let (gateway, stream) = start_watching().await;
    gateway.upstream.reject_txns(EtcdError::INVALID_AUTH_TOKEN);
    let kv = gateway.kv().await;
    let put_with = async |token: &str| {
        let mut request = tonic::Request::new(PutRequest {
            key: "k".into(),
            ..Default::default()
        });
        request
            .metadata_mut()
            .insert("token", token.parse().unwrap());
        kv.clone().put(request).await
    };
    let forged = futures_util::future::join_all((0..600).map(|_| put_with(FUTURE_TOKEN)));
    let valid = async {
        let mut held = gateway.upstream.forged_calls.subscribe();
        held.wait_for(|held| *held >= 512).await.unwrap();
        gateway
            .engine
            .auth()
            .note_login("root", b"valid.2", tokio::time::Instant::now());
        put_with("valid.2").await.unwrap();
        // The gateway's own check of the token adds two calls.
        assert!(*held.borrow() <= 514, "{:?}", *held.borrow());
    };
    tokio::select! {
        responses = forged => panic!("{:?}", responses[0]),
        () = with_timeout(valid) => {}
    }
    drop((kv, stream));
    gateway.stop().await;
}

// A single thread, so that the engine cannot load a new replica before the assertion.
#[tokio::test]
async fn authorizing_gateway_is_not_ready_without_a_replica() {
    let (gateway, stream) = start_watching().await;
    let engine = &gateway.engine;
    with_timeout(async {
        while engine.auth().policy_age().is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    engine.discard_replica();
    let reason = engine.not_ready(std::time::Duration::MAX).unwrap();
    assert!(reason.contains("not complete"), "{reason}");
    drop(stream);
    gateway.stop().await;
}
