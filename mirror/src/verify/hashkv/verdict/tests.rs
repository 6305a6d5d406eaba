//! Verdicts over members of one version and of two.

use super::*;

#[track_caller]
fn check(members: &[(Side, &str, u32)], expected: HashVerdict) {
    let members: Vec<MemberHash> = members
        .iter()
        .map(|(place, version, hash)| MemberHash {
            place: *place,
            member: "1".to_owned(),
            version: (*version).to_owned(),
            hash: *hash,
            compact_revision: 9,
        })
        .collect();
    assert_eq!(HashVerdict::of(&members), expected);
}

#[test]
fn hashes_of_two_versions_prove_equality_but_no_difference() {
    use Side::{Home, Standby};
    check(
        &[(Home, "3.4.23", 1), (Standby, "3.4.23", 1)],
        HashVerdict::Equal,
    );
    check(
        &[(Home, "3.4.23", 1), (Standby, "3.6.16", 1)],
        HashVerdict::Equal,
    );
    check(
        &[(Home, "3.4.23", 1), (Standby, "3.4.23", 2)],
        HashVerdict::Different,
    );
    check(
        &[(Home, "3.4.23", 1), (Standby, "3.6.16", 2)],
        HashVerdict::Incomparable,
    );
    check(
        &[
            (Home, "3.4.23", 1),
            (Standby, "3.6.16", 2),
            (Standby, "3.6.16", 3),
        ],
        HashVerdict::Different,
    );
    check(&[(Home, "3.4.23", 1)], HashVerdict::OneSided);
}
