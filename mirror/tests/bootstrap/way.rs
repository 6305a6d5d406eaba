//! A way that cuts, and one that damages.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_mirror::bootstrap::{DownloadError, Download, ResumePoint, SnapshotSource};

use super::*;

/// Serves a file by offset, and ends each stream after some bytes.
struct Cutting {
    whole: Bytes,
    bytes_each: usize,
    opened: AtomicUsize,
    sent: AtomicU64,
    /// Once so many streams were opened, the id is known no longer.
    forgets_after: usize,
}

#[async_trait::async_trait]
impl SnapshotSource for Cutting {
    async fn open(&self, rest: Option<ResumePoint>) -> Result<Download, DownloadError> {
        let opened = self.opened.fetch_add(1, Ordering::Relaxed);
        let id = 1 + (opened >= self.forgets_after) as u64;
        let offset = rest
            .filter(|rest| rest.id == id)
            .map_or(0, |rest| rest.offset);
        let from = offset as usize;
        let to = self.whole.len().min(from + self.bytes_each);
        self.sent.fetch_add((to - from) as u64, Ordering::Relaxed);
        let part = self.whole.slice(from..to);
        let parts: Vec<Result<Bytes, DownloadError>> = part
            .chunks(10_000)
            .map(|chunk| Ok(Bytes::copy_from_slice(chunk)))
            .collect();
        Ok(Download {
            id: Some(id),
            offset,
            size: self.whole.len() as u64,
            bytes: stream::iter(parts).boxed(),
        })
    }
}

struct World {
    dir: tempfile::TempDir,
    release: Release,
    home: Running,
    calls: Calls,
    whole: Bytes,
}

impl World {
    async fn new() -> Option<Self> {
        let release = releases().pop()?;
        let (dir, home, calls) = begun(&release).await;
        large::fill(&home, dir.path(), 4);
        let mut whole = Vec::new();
        let mut parts = calls.cluster.snapshot().await.unwrap();
        while let Some(part) = parts.next().await.unwrap() {
            whole.extend_from_slice(&part.bytes);
        }
        Some(Self {
            dir,
            release,
            home,
            calls,
            whole: whole.into(),
        })
    }

    async fn run(&self, snapshots: &Cutting) -> Result<Bootstrapped, BootstrapError> {
        let wanted = wanted(self.dir.path(), &self.release, &members(1));
        let plan = wanted.plan(&self.calls.cluster).await?;
        plan.run(snapshots, &Told).await
    }
}

fn cutting(whole: &Bytes, bytes_each: usize, forgets_after: usize) -> Cutting {
    Cutting {
        whole: whole.clone(),
        bytes_each,
        opened: AtomicUsize::new(0),
        sent: AtomicU64::new(0),
        forgets_after,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_goes_on_where_it_was_cut() {
    let Some(world) = World::new().await else {
        return;
    };
    let snapshots = cutting(&world.whole, 1_000_001, usize::MAX);
    let done = world.run(&snapshots).await.unwrap();
    assert_eq!(done.ready.revision, Revision::new(5));
    assert!(snapshots.opened.load(Ordering::Relaxed) > 3);
    let sent = snapshots.sent.load(Ordering::Relaxed);
    assert!(
        sent < world.whole.len() as u64 + 1000,
        "nothing is sent twice"
    );
    world.calls.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_whose_begin_is_forgotten_begins_anew() {
    let Some(world) = World::new().await else {
        return;
    };
    let done = world.run(&cutting(&world.whole, 1_500_000, 2)).await;
    assert_eq!(done.unwrap().ready.revision, Revision::new(5));
    world.calls.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_bytes_are_not_restored() {
    let Some(world) = World::new().await else {
        return;
    };
    let mut damaged = world.whole.to_vec();
    damaged[2_000_000] ^= 1;
    let snapshots = cutting(&damaged.into(), usize::MAX / 2, usize::MAX);
    let refused = world.run(&snapshots).await.unwrap_err();
    assert!(matches!(refused, BootstrapError::Damaged), "{refused:?}");
    assert!(!world.dir.path().join("standby").exists());
    // It is begun anew, and is well.
    let snapshots = cutting(&world.whole, usize::MAX / 2, usize::MAX);
    world.run(&snapshots).await.unwrap();
    world.calls.stop().await;
}

/// Breaks off after so many streams.
struct Ending<'a>(&'a Cutting, usize);

#[async_trait::async_trait]
impl SnapshotSource for Ending<'_> {
    async fn open(&self, rest: Option<ResumePoint>) -> Result<Download, DownloadError> {
        match self.0.opened.load(Ordering::Relaxed) < self.1 {
            true => self.0.open(rest).await,
            false => Err(DownloadError::Refused("it is enough".to_owned())),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_download_goes_on_if_it_was_not_left_alone_for_long() {
    let Some(world) = World::new().await else {
        return;
    };
    let snapshots = cutting(&world.whole, 1_000_001, usize::MAX);
    let begins = async |opened| {
        let wanted = wanted(world.dir.path(), &world.release, &members(1));
        let plan = wanted.plan(&world.calls.cluster).await.unwrap();
        let ended = plan.run(&Ending(&snapshots, opened), &Told).await;
        assert!(
            matches!(ended, Err(BootstrapError::Refused(_))),
            "{ended:?}"
        );
    };
    begins(2).await;
    let note = world.dir.path().join("home.db.part.json");
    let mut told: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&note).unwrap()).unwrap();
    told["begun_unix"] = 1.into();
    std::fs::write(&note, told.to_string()).unwrap();
    begins(3).await;
    let sent = || snapshots.sent.load(Ordering::Relaxed);
    assert_eq!(sent(), 3 * 1_000_001, "nothing is sent twice");
    let before = std::time::SystemTime::now() - Duration::from_secs(2 * 3600);
    for path in [note, world.dir.path().join("home.db.part")] {
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.set_modified(before).unwrap();
    }
    world.run(&snapshots).await.unwrap();
    assert!(
        sent() >= 3 * 1_000_001 + world.whole.len() as u64,
        "it begins anew"
    );
    world.calls.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_download_is_not_resumed_after_the_home_has_moved() {
    let Some(world) = World::new().await else {
        return;
    };
    let plan = async || {
        let wanted = wanted(world.dir.path(), &world.release, &members(1));
        wanted.plan(&world.calls.cluster).await.unwrap()
    };
    let snapshots = cutting(&world.whole, 1_000_001, usize::MAX);
    world
        .home
        .ctl(&["put", "meridian/v1/topology", r#"{"epoch":1}"#]);
    plan()
        .await
        .run(&Ending(&snapshots, 1), &Told)
        .await
        .unwrap_err();
    assert!(plan().await.resume_note.is_some());
    world
        .home
        .ctl(&["put", "meridian/v1/topology", r#"{"epoch":2}"#]);
    assert!(plan().await.resume_note.is_none());
    world.calls.stop().await;
}
