//! Tests the lost tail file against an embedded home.

use std::sync::Arc;

use bytes::Bytes;
use meridian_home::{
    cluster::{Cluster, WriteOp},
    embedded::{EmbeddedConfig, EmbeddedHome},
};
use meridian_keyspace::LeaseId;
use meridian_runtime::TaskGroup;
use tempfile::TempDir;

use super::*;

/// More than a page of revisions, the first of which is lost.
const WRITES: usize = PAGE_REVISIONS + 20;

async fn cluster(dir: &Path, tasks: &TaskGroup) -> (Cluster, Revision, Revision) {
    let config = EmbeddedConfig {
        dir: dir.join("home"),
        name: "m".to_owned(),
        client_urls: Vec::new(),
    };
    let home: Arc<_> = EmbeddedHome::open(config, tasks).unwrap();
    let cluster = Cluster::new(home, None);
    let mut revisions = Vec::new();
    for n in 0..WRITES {
        let put = WriteOp::Put {
            key: Bytes::from_static(b"key\xff"),
            value: format!("{n}").into(),
            lease: LeaseId::NONE,
        };
        let facts = cluster.transact(&[], &[put]).await.unwrap().header;
        revisions.push(facts.revision);
    }
    (cluster, revisions[0], revisions[WRITES - 1])
}

async fn read(start: &Cursor) -> Vec<LostRevision> {
    let mut kept = FileReader::open(start.clone()).await.unwrap().unwrap();
    let mut all = Vec::new();
    while let Some(page) = kept.next().await.unwrap() {
        all.extend(page);
    }
    all
}

#[tokio::test]
async fn the_file_is_bounded_and_is_continued_after_a_torn_write() {
    let dir = TempDir::new().unwrap();
    let tasks = TaskGroup::root("kept");
    let (cluster, base, last) = cluster(dir.path(), &tasks).await;
    let start = Cursor::start(dir.path(), base);
    let mut end = start.clone().seek_end().await.unwrap();
    end.append(&cluster, last, 1).await.unwrap();
    let full = end.append(&cluster, last, 1).await;
    assert!(matches!(full, Err(LostTailError::TooLarge(_))), "{full:?}");
    let torn = std::fs::read_to_string(&start.path).unwrap() + "{\"revis";
    std::fs::write(&start.path, torn).unwrap();
    assert_eq!(read(&start).await.len(), 1);

    let mut end = start.clone().seek_end().await.unwrap();
    end.append(&cluster, last, FILE_BYTES_MAX).await.unwrap();
    let all = read(&start).await;
    assert_eq!(all.len(), WRITES);
    assert_eq!(all[WRITES - 1].revision, last.get());
    let second = &all[1].keys[0];
    assert_eq!(second.key, b"key\xff");
    assert_eq!(second.old_value.as_deref(), Some(b"0".as_slice()));
    assert_eq!(second.new_value.as_deref(), Some(b"1".as_slice()));
    drop(cluster);
    tasks.stop(std::time::Duration::from_secs(10)).await;
}
