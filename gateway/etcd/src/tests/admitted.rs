//! Goal: watches while the home has authentication enabled: it admits each, and what it has admitted goes on.
//! Method: the way to the home says who may, since the embedded one keeps no users.

use meridian_engine::{Epoch, Era, Mode};
use meridian_etcd_api::{EtcdError, etcdserverpb::PutRequest};
use tonic::Code;

use super::{
    moved::{RECORD, record},
    streams::{Stream, on},
    world::{FUTURE_TOKEN, World, put, soon},
};

/// A gateway whose home has users, and a watch of `foo`.
async fn watched() -> (World, Stream) {
    let world = World::start().await;
    world.way.enable_auth();
    world.engine.note_auth_changed();
    world.reaches(Mode::Forwarding).await;
    world
        .engine
        .note_login("root", b"secret.1", std::time::Instant::now());
    let mut stream = Stream::open(&world).await;
    stream.create(on("foo")).await;
    assert!(stream.next().await.created);
    (world, stream)
}

/// `foo` is written, and the watch told.
async fn goes_on(world: &World, stream: &mut Stream) {
    let at = world.way.put("foo", "x".to_owned()).await.get();
    let seen = stream.next().await;
    let seen: Vec<_> = seen.events.into_iter().filter_map(|e| e.kv).collect();
    assert_eq!(seen.len(), 1);
    assert_eq!(seen[0].mod_revision, at);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_admitted_watch_is_served_here_and_the_next_waits_for_a_home_that_is_away() {
    let (world, mut stream) = watched().await;
    goes_on(&world, &mut stream).await;
    assert_eq!(world.door.status().watch_streams, 1);
    let mut kv = world.kv().await;
    world.way.cut();
    stream.create(on("bar")).await;
    world.way.mend();
    let created = stream.next().await;
    assert!(created.created && !created.canceled, "{created:?}");
    let written = put(&mut kv, "bar", "1").await.header.unwrap().revision;
    let seen = stream.next().await;
    assert_eq!((seen.watch_id, seen.events.len()), (1, 1));
    assert!(seen.header.unwrap().revision >= written);
    goes_on(&world, &mut stream).await;
    drop(stream);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_home_does_not_admit_is_refused_as_by_etcd() {
    let (world, mut stream) = watched().await;
    for (refusal, told) in [
        (
            EtcdError::PERMISSION_DENIED,
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
        ),
        (
            EtcdError::INVALID_AUTH_TOKEN,
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token",
        ),
    ] {
        world.way.refuse(refusal);
        stream.create(on("secret")).await;
        let answer = stream.next().await;
        assert!(answer.created && answer.canceled && answer.watch_id == -1);
        assert_eq!(answer.cancel_reason, told);
    }
    goes_on(&world, &mut stream).await;
    drop(stream);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_of_the_home_that_was_ends_the_stream_so_that_its_client_logs_in() {
    let (world, mut stream) = watched().await;
    let (epoch, base) = (Epoch::new(2), world.engine.revision().next());
    world.engine.succession_is([Era { epoch, base }]);
    world.way.put(RECORD, record(2, base.get())).await;
    goes_on(&world, &mut stream).await;
    world.way.refuse(EtcdError::INVALID_AUTH_TOKEN);
    stream.create(on("bar")).await;
    let status = stream.failed().await;
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().contains("log in"), "{status:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_tokens_hold_a_bounded_number_of_calls_at_the_home() {
    let (world, stream) = watched().await;
    world.way.refuse(EtcdError::INVALID_AUTH_TOKEN);
    let kv = world.kv().await;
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
        let mut held = world.way.held.subscribe();
        held.wait_for(|held| *held >= 512).await.unwrap();
        world
            .engine
            .note_login("root", b"valid.2", std::time::Instant::now());
        put_with("valid.2").await.unwrap();
        assert_eq!(*held.borrow(), 512);
    };
    tokio::select! {
        responses = forged => panic!("{:?}", responses[0]),
        () = soon(valid) => {}
    }
    drop((kv, stream));
    world.stop().await;
}
