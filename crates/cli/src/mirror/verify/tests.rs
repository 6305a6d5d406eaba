//! Reports as text: what is proven stands first, every difference has its line.

use meridian_mirror::verify::{Counts, Difference, Fault, HashVerdict, MemberHash, Side};

use super::*;

fn equal() -> Report {
    Report {
        home_revision: 42,
        standby_revision: 42,
        home_newest: 45,
        home_keys: 3,
        standby_keys: 3,
        home_digest: "ab".to_owned(),
        standby_digest: "ab".to_owned(),
        counts: Counts::default(),
        differences: Vec::new(),
        auth: AuthComparison::Compared {
            home_users: 2,
            standby_users: 2,
            drift: Vec::new(),
        },
        hashkv: HashComparison::NotAsked,
        began_again: 0,
        seconds: 0.25,
    }
}

#[test]
fn an_equal_standby_is_said_to_be_equal() {
    let expected = "\
equal: 3 keys at revision 42
home     3 keys at revision 42, sha256 ab
standby  3 keys at revision 42, sha256 ab
users and roles are the same (2 users); passwords cannot be read
took 0.2 s
";
    assert_eq!(text(&equal()), expected);
    assert!(matches!(outcome(&equal()), Exit::Success));
}

#[test]
fn differences_drift_and_hashes_have_their_lines() {
    let member = |place, hash| MemberHash {
        place,
        member: "1f".to_owned(),
        version: "3.6.16".to_owned(),
        hash,
        compact_revision: 41,
    };
    let report = Report {
        counts: Counts {
            keys: 2,
            missing: 2,
            ..Counts::default()
        },
        differences: vec![Difference {
            key: "a".to_owned(),
            standby_key: None,
            faults: vec![Fault::Missing { mod_revision: 7 }],
        }],
        auth: AuthComparison::Compared {
            home_users: 1,
            standby_users: 0,
            drift: vec!["user ann is on the home alone".to_owned()],
        },
        hashkv: HashComparison::Compared(HashReport {
            revision: 42,
            compacted: 41,
            members: vec![member(Side::Home, 5), member(Side::Standby, 6)],
            silent: Vec::new(),
            home_members: 1,
            standby_members: 1,
            verdict: HashVerdict::Different,
            commands: vec!["etcdctl endpoint hashkv --rev=42".to_owned()],
        }),
        began_again: 1,
        ..equal()
    };
    let expected = "\
DIFFERENT: 2 keys of 3 at revision 42: 2 missing on the standby; HashKV at revision 42: DIFFERENT \
on members of the same version (1 of 1 members of the home, 1 of 1 of the standby)
home     3 keys at revision 42, sha256 ab
standby  3 keys at revision 42, sha256 ab
  a: missing on the standby (written at 7)
  and 1 more keys
users and roles differ; they are not mirrored, so make them equal by hand:
  user ann is on the home alone
  home     member 1f               etcd 3.6.16   hash 5 (compacted at 41)
  standby  member 1f               etcd 3.6.16   hash 6 (compacted at 41)
the same with etcd's own tool, until either cluster is compacted further:
  etcdctl endpoint hashkv --rev=42
took 0.2 s; begun again 1 times, as history was compacted
";
    assert_eq!(text(&report), expected);
    assert!(matches!(outcome(&report), Exit::Failure));
}
