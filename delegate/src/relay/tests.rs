//! Goal: a reader of the relay is never shown another log's revisions as the next ones of its own, and
//! is woken by each change. Method: a relay filled by hand.

use std::sync::Arc;

use super::*;
use crate::testing::log::{at, batches, commit_of, commits, encoder, numbers, rev};

const LARGE: usize = 64 << 20;

fn filled(revisions: std::ops::RangeInclusive<i64>) -> Arc<Relay> {
    let relay = Relay::new(LARGE);
    relay.position(ClusterId(1), at(revisions.start() - 1));
    for batch in batches(&mut encoder(1, 4 << 20), revisions) {
        relay.push(batch, None).unwrap();
    }
    relay
}

fn read(relay: &Relay, cursor: &mut ReadCursor) -> Result<Vec<i64>, CursorError> {
    let mut batches = Vec::new();
    relay.read(cursor, LARGE, &mut batches)?;
    Ok(batches.iter().map(|batch| batch.first().get()).collect())
}

#[test]
fn cursor_continues_after_new_batches() {
    let relay = filled(11..=15);
    let mut cursor = relay.seek(rev(11), None).unwrap();
    assert_eq!(read(&relay, &mut cursor), Ok(vec![11, 12, 13, 14, 15]));
    assert_eq!(read(&relay, &mut cursor), Ok(vec![]));
    let mut more = encoder(2, 4 << 20);
    for batch in batches(&mut more, 16..=17) {
        assert_eq!(relay.push(batch, None), Ok(Pushed::Next));
    }
    assert_eq!(read(&relay, &mut cursor), Ok(vec![16, 17]));
    assert_eq!(relay.at(), Some(at(17)));
}

#[test]
fn eviction_is_distinguished_from_reset() {
    let relay = Relay::new(1 << 10);
    relay.position(ClusterId(1), at(10));
    let mut encoder = encoder(1, 1);
    for batch in batches(&mut encoder, 11..=12) {
        relay.push(batch, None).unwrap();
    }
    let mut cursor = relay.seek(rev(11), None).unwrap();
    for batch in batches(&mut encoder, 13..=60) {
        relay.push(batch, None).unwrap();
    }
    assert_eq!(read(&relay, &mut cursor), Err(CursorError::Evicted));
    let mut cursor = relay.seek(rev(60), None).unwrap();
    relay.position(ClusterId(2), at(59));
    assert_eq!(read(&relay, &mut cursor), Err(CursorError::Reset));
    assert_ne!(cursor.generation(), relay.generation());
    relay.reset();
    assert_eq!(
        relay.seek(rev(60), None).err(),
        Some(SeekError::Unpositioned)
    );
}

#[test]
fn reader_can_join_an_empty_window() {
    let relay = Relay::new(LARGE);
    assert!(relay.join(rev(11)).is_none(), "it stands nowhere");
    relay.position(ClusterId(1), at(10));
    assert!(relay.join(rev(10)).is_none() && relay.join(rev(12)).is_none());
    assert!(!relay.take_group_request());
    let mut cursor = relay.join(rev(11)).unwrap();
    assert!(relay.take_group_request());
    assert_eq!(read(&relay, &mut cursor), Ok(vec![]));
    for batch in batches(&mut encoder(1, 4 << 20), 11..=12) {
        relay.push(batch, None).unwrap();
    }
    assert_eq!(read(&relay, &mut cursor), Ok(vec![11, 12]));
    let mut cursor = relay.join(rev(13)).unwrap();
    assert_eq!(read(&relay, &mut cursor), Ok(vec![]));
}

#[test]
fn cache_serves_only_the_current_generation() {
    let relay = Relay::new(LARGE);
    let fill = |cluster_id, value: &[u8]| {
        relay.position(ClusterId(cluster_id), at(10));
        let commits = vec![commit_of(11, value)];
        let batch = encoder(cluster_id, 4 << 20).encode(&commits);
        relay.push(batch, Some(commits.into())).unwrap();
        relay.generation()
    };
    let first = fill(1, b"of one home");
    assert_eq!(
        relay.cached(first, rev(11)).unwrap()[0].records[0]
            .fields()
            .value,
        b"of one home"
    );
    let second = fill(2, b"of another");
    assert_eq!(relay.cached(first, rev(11)), None);
    assert_eq!(
        relay.cached(second, rev(11)).unwrap()[0].records[0]
            .fields()
            .value,
        b"of another"
    );
    assert_eq!(relay.cached(second, rev(12)), None);
}

#[test]
fn cache_evicts_by_size() {
    let mut cache = CommitCache::default();
    for first in (1..=40).step_by(2) {
        cache.push(commits(first..=first + 1).into(), 1 << 20);
    }
    let cached: Vec<i64> = (1..=40)
        .filter_map(|first| cache.get(rev(first)))
        .map(|commits| numbers(&commits)[0])
        .collect();
    assert_eq!(cached, (9..=39).step_by(2).collect::<Vec<_>>());
    cache.push(Arc::new([]), 5);
    cache.clear();
    assert_eq!(cache.get(rev(39)), None);
}

#[tokio::test]
async fn every_change_wakes_readers() {
    let relay = Relay::new(LARGE);
    let mut changes = relay.changes();
    let mut woken = |what: &str| {
        assert!(changes.has_changed().unwrap(), "{what}");
        changes.mark_unchanged();
    };
    relay.position(ClusterId(1), at(10));
    woken("positioned");
    relay
        .push(batches(&mut encoder(1, 1), 11..=11).remove(0), None)
        .unwrap();
    woken("pushed");
    relay.reset();
    woken("emptied");
    assert!(relay.position_if_empty(ClusterId(1), at(20)));
    woken("positioned anew");
    assert!(!relay.position_if_empty(ClusterId(1), at(30)));
    assert_eq!(relay.at(), Some(at(20)));
}

#[test]
fn cluster_id_changes_only_while_the_window_is_empty() {
    let relay = Relay::new(LARGE);
    relay.set_cluster_id_if_empty(ClusterId(3));
    assert_eq!(relay.cluster_id(), ClusterId(3));
    relay.position(ClusterId(4), at(1));
    relay.set_cluster_id_if_empty(ClusterId(5));
    assert_eq!(relay.cluster_id(), ClusterId(4));
    assert!(ClusterId(0).matches(ClusterId(4)) && ClusterId(4).matches(ClusterId(0)));
    assert!(!ClusterId(3).matches(ClusterId(4)));
}
