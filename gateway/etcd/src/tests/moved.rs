//! Goal: what clients see of a home that has moved: positions refused by name, watches told, the epoch in
//! every answer. Method: the engine is told of the move, and the log then has the topology record in
//! place of the lost revision.

use meridian_engine::{Engine, Epoch, Era};
use meridian_etcd_api::etcdserverpb::{RangeResponse, WatchCreateRequest, kv_client::KvClient};
use meridian_keyspace::{Record, Revision, record::Fields};
use tonic::{Code, Response, Status, transport::Channel};

use super::{
    streams::Stream,
    world::{World, get, put, soon},
};

pub(super) const RECORD: &str = "meridian/v1/topology";

pub(super) fn record(epoch: u64, base: i64) -> String {
    format!(
        r#"{{"v":1,"epoch":{epoch},"base":{base},"home":"ap","cluster_id":1,"phase":"open","succession":[],"sites":{{}}}}"#
    )
}

async fn knows(engine: &Engine, epoch: u64) {
    let mut epochs = engine.epochs();
    let known = epochs.wait_for(|known| *known >= Epoch::new(epoch));
    soon(known).await.expect("the engine is there");
}

/// A gateway whose home is of epoch 1.
async fn settled() -> World {
    let world = World::start().await;
    world.way.put(RECORD, record(1, 2)).await;
    knows(&world.engine, 1).await;
    world
}

/// The home moves: `lost` is the first revision that is another's now.
async fn moves(world: &World, lost: i64) -> i64 {
    let base = Revision::new(lost);
    let epoch = Epoch::new(2);
    *world.way.replacement.lock() = Some(Record::new(Fields {
        key: RECORD.as_bytes(),
        value: record(2, lost).as_bytes(),
        create_revision: Revision::new(2),
        mod_revision: base,
        version: 2,
        ..Fields::default()
    }));
    world.engine.succession_is([Era { epoch, base }]);
    let at = world.way.put("after", "the move".to_owned()).await;
    let there = async {
        while world.engine.revision() < at || world.engine.mode() != meridian_engine::Mode::Local {
            tokio::task::yield_now().await;
        }
    };
    soon(there).await;
    at.get()
}

async fn read(
    kv: &mut KvClient<Channel>,
    token: Option<&str>,
    serializable: bool,
) -> Result<Response<RangeResponse>, Status> {
    let mut request = get("foo");
    request.serializable = serializable;
    let mut request = tonic::Request::new(request);
    if let Some(token) = token {
        let token = token.parse().expect("it is text");
        request
            .metadata_mut()
            .insert("meridian-min-revision", token);
    }
    soon(kv.range(request)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_carry_the_epoch_once_there_is_one() {
    let world = World::start().await;
    let mut kv = world.kv().await;
    let answer = read(&mut kv, None, false).await.unwrap();
    assert!(!answer.metadata().contains_key("meridian-epoch"));
    world.way.put(RECORD, record(1, 2)).await;
    knows(&world.engine, 1).await;
    for serializable in [false, true] {
        let answer = read(&mut kv, None, serializable).await.unwrap();
        assert_eq!(answer.metadata().get("meridian-epoch").unwrap(), "1");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_position_in_a_lost_tail_is_refused_and_every_other_served() {
    let world = settled().await;
    let mut kv = world.kv().await;
    let kept = put(&mut kv, "foo", "1").await.header.unwrap().revision;
    let lost = put(&mut kv, "foo", "lost").await.header.unwrap().revision;
    let now = moves(&world, lost).await;
    let mut kv = world.kv().await;
    for good in [format!("1:{kept}"), format!("2:{now}"), now.to_string()] {
        let answer = read(&mut kv, Some(&good), false).await;
        assert!(answer.is_ok(), "{good}: {answer:?}");
    }
    let refused = read(&mut kv, Some(&format!("1:{lost}")), false).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let names = [format!("revision {lost} of epoch 1"), "epoch 2".to_owned()];
    for named in names {
        assert!(refused.message().contains(&named), "{}", refused.message());
    }
    for wrong in ["1:", ":5", "1:-5", "-1:5", "1:2:3"] {
        let refused = read(&mut kv, Some(wrong), false).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{wrong}");
        assert!(refused.message().contains("EPOCH:REVISION"));
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_has_seen_what_is_lost_is_told_once_and_reads_on() {
    let world = settled().await;
    let (mut saw, mut other) = (world.kv().await, world.kv().await);
    let kept = put(&mut other, "foo", "1").await.header.unwrap().revision;
    let lost = put(&mut saw, "foo", "lost").await.header.unwrap().revision;
    assert!(kept < lost);
    moves(&world, lost).await;
    // A linearizable read promises the home's newest, and gives it.
    assert!(read(&mut saw, None, false).await.is_ok());
    let refused = read(&mut saw, None, true).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains(&lost.to_string()));
    assert!(read(&mut saw, None, true).await.is_ok(), "it was told");
    assert!(read(&mut other, None, true).await.is_ok(), "it saw nothing");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_delivered_what_is_lost_is_canceled_as_if_compacted_and_says_why() {
    let world = settled().await;
    let mut kv = world.kv().await;
    let mut stream = Stream::open(&world).await;
    for key in ["foo", "quiet"] {
        let create = WatchCreateRequest {
            key: key.to_owned().into(),
            ..Default::default()
        };
        stream.create(create).await;
        assert!(stream.next().await.created);
    }
    let lost = put(&mut kv, "foo", "lost").await.header.unwrap().revision;
    let seen = stream.next().await;
    assert_eq!(seen.events[0].kv.as_ref().unwrap().mod_revision, lost);
    moves(&world, lost).await;
    let told = stream.next().await;
    assert!(told.canceled, "{told:?}");
    assert_eq!((told.watch_id, told.compact_revision), (0, lost));
    let why = &told.cancel_reason;
    assert!(why.contains("epoch 2") && why.contains("lost"), "{why}");
    put(&mut kv, "quiet", "1").await;
    let event = stream.next().await;
    assert_eq!((event.watch_id, event.events.len()), (1, 1), "it goes on");
    drop(stream);
    world.stop().await;
}
