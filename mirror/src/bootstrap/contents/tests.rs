//! The edit of the leases.

use std::collections::BTreeMap;

use super::*;
use crate::{bootstrap::database::tests::empty, leases::LOGICAL_MARKER};

const HOUR: i64 = 3600;

/// A database with these leases (id, TTL), as etcd would have stored them.
fn database(leases: &BTreeMap<i64, i64>) -> File {
    let mut database = Database::open(empty()).unwrap();
    let mut builder = Builder::new(&database, database.end());
    let mut entries: Vec<Entry> = leases.iter().map(|(id, ttl)| entry(*id, *ttl)).collect();
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    for entry in entries {
        builder.push(entry).unwrap();
    }
    let (bucket, next) = builder.finish().unwrap();
    let added = Entry::bucket(LEASE_BUCKET, bucket, None);
    let (root, end) = replace(&database, &database.root(), added, next).unwrap();
    database.commit(root, end).unwrap();
    database.into_file()
}

fn leases_of(file: File) -> BTreeMap<i64, i64> {
    let database = Database::open(file).unwrap();
    let bucket = database
        .root()
        .get(&database, LEASE_BUCKET)
        .unwrap()
        .unwrap();
    let (mut found, mut keys) = (BTreeMap::new(), Vec::new());
    let all = bucket.as_bucket().unwrap().each(&database, |entry| {
        let lease = stored(&entry)?;
        keys.push(entry.key);
        found.insert(lease.id, lease.ttl);
        Ok::<(), DatabaseError>(())
    });
    all.unwrap();
    assert!(keys.is_sorted(), "in the order of their bytes");
    found
}

fn some(count: i64) -> BTreeMap<i64, i64> {
    let mut random = fastrand::Rng::with_seed(7);
    let lease = |i| (random.i64(1..), 5 + i % 86_400);
    (0..count).map(lease).collect()
}

#[test]
fn every_lease_gets_the_hold_and_the_marker_takes_its_place() {
    let hold = Hold::of_seconds(HOUR);
    let mut all = vec![some(0), some(1), some(3_000), some(40_000)];
    all.push(BTreeMap::from([(1, 5), (i64::MAX, 9_000_000_000)]));
    all.push(BTreeMap::from([
        (MARKER.get() - 1, 1),
        (MARKER.get() + 1, 1),
    ]));
    // A home into which a logical mirror copies is no standby by that.
    all.push(BTreeMap::from([(LOGICAL_MARKER.get(), marker_ttl(hold))]));
    for leases in all {
        let (file, before) = look(database(&leases)).unwrap();
        assert_eq!((before.leases, before.hold), (leases.len() as u64, None));
        let (file, after) = look(hold_leases(file, hold).unwrap()).unwrap();
        assert_eq!((after.leases, after.hold), (before.leases, Some(hold)));
        assert_eq!(after.revision, before.revision);
        let mut wanted: BTreeMap<i64, i64> = leases
            .iter()
            .map(|(id, ttl)| (*id, standby_ttl(*ttl, hold)))
            .collect();
        wanted.insert(MARKER.get(), marker_ttl(hold));
        assert!(leases_of(file) == wanted);
    }
}

#[test]
fn a_database_that_never_had_leases_gets_the_marker() {
    let hold = Hold::of_seconds(5);
    let (file, contents) = look(hold_leases(empty(), hold).unwrap()).unwrap();
    assert_eq!((contents.leases, contents.hold), (0, Some(hold)));
    assert_eq!(contents.revision, Revision::new(1));
    assert_eq!(leases_of(file).len(), 1);
}

#[test]
fn what_is_no_database_is_told() {
    let mut file = tempfile::tempfile().unwrap();
    std::io::Write::write_all(&mut file, &[7; 20_000]).unwrap();
    let error = look(file).unwrap_err();
    assert!(matches!(error, DatabaseError::Unknown(_)), "{error}");
}
