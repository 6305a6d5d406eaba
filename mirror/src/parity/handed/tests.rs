//! What may come after which record.

use std::collections::BTreeMap;

use meridian_keyspace::{LeaseId, Revision, record::Fields};

use super::*;

fn phase(to: &str) -> [Phase; 2] {
    let (to, id) = (|| to.to_owned(), || "m1".to_owned());
    [
        Phase::Fenced { to: to(), id: id() },
        Phase::Handed { to: to(), id: id() },
    ]
}

#[test]
fn a_home_that_is_handed_over_is_followed_by_a_later_epoch_alone() {
    let open = Topology::first("us", Revision::new(1), 7, BTreeMap::new());
    let [fenced, handed] = phase("eu").map(|phase| open.with_phase(phase));
    let next = handed.successor("eu", Revision::new(9), false);
    assert!(may_follow(None, None));
    for last in [&open, &fenced, &next] {
        assert!(may_follow(Some(last), None), "{last:?}");
    }
    assert!(!may_follow(Some(&handed), None));
    assert!(!may_follow(Some(&handed), Some(&open)));
    assert!(may_follow(Some(&handed), Some(&next)));
    assert_eq!(to(&handed), Some("eu"));
    assert_eq!(to(&fenced), None);
}

#[test]
fn a_commit_tells_what_its_record_says() {
    let open = Topology::first("us", Revision::new(1), 7, BTreeMap::new());
    let put = |key: &[u8], value: &[u8]| {
        Record::new(Fields {
            key,
            value,
            create_revision: Revision::new(3),
            mod_revision: Revision::new(3),
            version: 1,
            lease: LeaseId::NONE,
        })
    };
    let commit = |records| Commit {
        revision: Revision::new(3),
        records,
    };
    let told = |commit: &Commit| told(commit, &Trust::insecure());
    let both = commit(vec![put(b"a", b"b"), put(KEY, &open.to_bytes())]);
    assert_eq!(told(&both), Some(open));
    assert_eq!(told(&commit(vec![put(KEY, b"no record")])), None);
    let gone = Record::tombstone(KEY, Revision::new(3));
    assert_eq!(told(&commit(vec![gone])), None);
}
