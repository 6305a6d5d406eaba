//! Following the log: everything a home does, through kills at any point.

use std::time::Duration;

use meridian_home::cluster::WriteOp;
use meridian_keyspace::LeaseId;

use super::{
    etcd::binaries,
    world::{Side, World, delete, eventually, put, put_with, rules},
};

/// One revision of a busy home: of few keys, so that they are written again and again.
async fn act(home: &Side, step: usize) {
    let key = |n: usize| format!("{}/{}", ["app", "other"][n % 2], n % 23);
    let value = vec![b'v'; fastrand::usize(0..200)];
    let mut ops: Vec<WriteOp> = vec![];
    for n in 0..fastrand::usize(1..12) {
        let key = key(step + 7 * n);
        if ops.iter().any(|op| op.key() == key.as_bytes()) {
            continue;
        }
        ops.push(match fastrand::u8(0..4) {
            0 => delete(&key),
            1 => put_with(&key, &value, 77),
            _ => put(&key, &value),
        });
    }
    home.write(ops).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_killed_at_any_point_goes_on_from_exactly_there() {
    for binary in binaries() {
        let world = World::start(&binary, 1).await;
        world
            .home
            .cluster
            .lease_grant(LeaseId::new(77), 600)
            .await
            .unwrap();
        let rules = rules(&[("app/", "copy/")], &[]);
        let mut config = world.config("one", rules.clone());
        config.limits.ops = 20;
        let mut mirror = world.mirror_with(config.clone());
        for step in 0..1500 {
            act(&world.home, step).await;
            if fastrand::u8(..) < 4 {
                mirror.kill().await;
                mirror = world.mirror_with(config.clone());
            }
            if step % 300 == 299 {
                world.equal(&mirror, &rules, &[]).await;
            }
        }
        world.equal(&mirror, &rules, &[]).await;
        mirror.kill().await;
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_keep_their_leases_and_go_when_those_end_at_the_home() {
    for binary in binaries() {
        let world = World::start(&binary, 1).await;
        let (home, standby) = (&world.home.cluster, &world.standby.cluster);
        home.lease_grant(LeaseId::new(1234), 60).await.unwrap();
        world
            .home
            .write(vec![put_with("app/leased", b"v", 1234)])
            .await;
        let rules = rules(&[("app/", "copy/")], &[]);
        let mirror = world.mirror("one", rules.clone());
        world.equal(&mirror, &rules, &[]).await;
        home.lease_grant(LeaseId::new(5678), 60).await.unwrap();
        world
            .home
            .write(vec![put_with("app/later", b"v", 5678)])
            .await;
        world.equal(&mirror, &rules, &[]).await;
        let lease = standby
            .lease_time_to_live(LeaseId::new(5678), true)
            .await
            .unwrap();
        let lease = lease.unwrap();
        assert_eq!(lease.keys, [b"copy/later".to_vec()]);
        assert!(lease.granted_ttl > 3600);
        for id in [1234, 5678] {
            home.lease_revoke(LeaseId::new(id)).await.unwrap();
        }
        world.equal(&mirror, &rules, &[]).await;
        assert_eq!(world.standby.value("copy/later").await, None);
        eventually("the lease is swept", async || {
            let left = standby.lease_time_to_live(LeaseId::new(5678), false).await;
            left.unwrap().is_none()
        })
        .await;
        mirror.kill().await;
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revision_larger_than_a_request_is_cut_and_all_of_it_arrives() {
    for binary in binaries() {
        let world = World::start(&binary, 1).await;
        let rules = rules(
            &[("", "a/rather/long/prefix/that/makes/requests/larger/")],
            &[],
        );
        let mirror = world.mirror("one", rules.clone());
        // As large as the home takes it, and the standby would not.
        let op = |n: usize| put(&format!("k{n:05}"), &[b'v'; 30]);
        for from in [0, 14_000] {
            world
                .home
                .write((from..from + 14_000).map(op).collect())
                .await;
        }
        world.home.put("largest", &"v".repeat(1_400_000)).await;
        world.equal(&mirror, &rules, &[]).await;
        // One request at the home, 28,000 events here.
        let all = WriteOp::DeleteRange {
            key: "k".into(),
            end: "l".into(),
        };
        world.home.write(vec![all]).await;
        world.equal(&mirror, &rules, &[]).await;
        assert_eq!(world.standby.all().await.len(), 1);
        mirror.kill().await;
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revisions_without_mirrored_keys_move_the_checkpoint_now_and_then() {
    let Some(binary) = binaries().pop() else {
        return;
    };
    let world = World::start(&binary, 1).await;
    let rules = rules(&[("app/", "app/")], &[]);
    let mirror = world.mirror("one", rules.clone());
    world.home.put("app/1", "v").await;
    world.equal(&mirror, &rules, &[]).await;
    let before = world.standby.revision().await;
    for n in 0..50 {
        world.home.put(&format!("other/{n}"), "v").await;
    }
    let now = world.home.revision().await;
    mirror.reaches(now).await;
    assert_eq!(world.standby.revision().await, before);
    eventually("the checkpoint follows", async || {
        world.standby.checkpoint("one").await.unwrap().home_revision == now.get()
    })
    .await;
    assert_eq!(world.standby.revision().await, before.next());
    tokio::time::sleep(Duration::from_millis(10)).await;
    mirror.kill().await;
    world.stop().await;
}
