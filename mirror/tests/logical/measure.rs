//! How fast: revisions folded per second, and what etcd likes its folds to be.

use std::{sync::Arc, time::Instant};

use futures_util::StreamExt;
use meridian_keyspace::{Commit, Revision};
use meridian_mirror::{Source, logical::Limits};

use super::{
    etcd::binaries,
    world::{Recorded, World, put, rules},
};

/// Revisions written before the mirror is started.
const REVISIONS: usize = 64_000;
const WRITERS: usize = 64;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn revisions_per_second_by_size_of_the_fold() {
    for binary in binaries() {
        let world = Arc::new(World::start(&binary, 1).await);
        let all = rules(&[("app/", "copy/")], &[]);
        // The mirror knows this place and is then down.
        let mirror = world.mirror("one", all.clone());
        mirror.reaches(world.home.revision().await).await;
        mirror.kill().await;
        let start = Instant::now();
        let writer = |w: usize| {
            let world = world.clone();
            tokio::spawn(async move {
                for n in 0..REVISIONS / WRITERS {
                    let key = format!("app/{:08}", w * REVISIONS + n);
                    world.home.write(vec![put(&key, &[b'v'; 100])]).await;
                }
            })
        };
        let writers: Vec<_> = (0..WRITERS).map(writer).collect();
        for writer in writers {
            writer.await.unwrap();
        }
        let ceiling = REVISIONS as f64 / start.elapsed().as_secs_f64();
        println!("{}: plain puts {ceiling:.0}/s", binary.display());
        let commits = recorded(&world).await;
        let from = world.standby.checkpoint("one").await.unwrap();
        for ops in [128, 512, 2048, 4096, 8192, 16_384] {
            // Back to the same place: the same revisions are folded again.
            let value = from.value();
            let key = String::from_utf8(meridian_mirror::reserved::checkpoint("one")).unwrap();
            world.standby.write(vec![put(&key, &value)]).await;
            let mut config = world.config("one", all.clone());
            config.limits = Limits {
                ops,
                ..Limits::default()
            };
            let before = world.standby.revision().await.get();
            let start = Instant::now();
            let source = Source {
                trust: meridian_revlog::topology::Trust::insecure(),
                log: Arc::new(Recorded(commits.clone())),
                ..world.source()
            };
            let mirror = world.mirror_from(config, source);
            mirror.reaches(world.home.revision().await).await;
            let took = start.elapsed().as_secs_f64();
            let folds = world.standby.revision().await.get() - before;
            let rate = REVISIONS as f64 / took;
            println!(
                "  folds of up to {ops}: {rate:.0} revisions/s ({:.1} x), {folds} folds, {:.1} ms each",
                rate / ceiling,
                took * 1000.0 / folds as f64
            );
            mirror.kill().await;
        }
    }
}

/// The home's whole log.
async fn recorded(world: &World) -> Vec<Commit> {
    let now = world.home.revision().await;
    let mut log = world.source().log.follow(Revision::new(2), None).await.unwrap();
    let mut commits: Vec<Commit> = vec![];
    while commits.last().is_none_or(|last| last.revision < now) {
        commits.extend(log.next().await.unwrap().unwrap());
    }
    commits
}
