//! A proof outlives the process that made it.

use meridian_keyspace::Revision;
use tempfile::TempDir;

use super::*;
use crate::status::VerifyVerdict;

#[tokio::test]
async fn a_proof_is_told_after_a_restart_and_a_newer_one_instead() {
    let dir = TempDir::new().unwrap();
    let proof = Proof::open(dir.path());
    assert_eq!(proof.last(), None);
    proof.keep().await;
    proof
        .board()
        .record_verification(Revision::new(7), 0, VerifyVerdict::Equal, "equal");
    let first = proof.last().unwrap();
    assert_eq!(first.revision, 7);
    proof.keep().await;
    let again = Proof::open(dir.path());
    assert_eq!(again.last(), Some(first));
    let differs = VerifyVerdict::Different;
    again
        .board()
        .record_verification(Revision::new(9), 1, differs, "1 key differs");
    again.keep().await;
    let newest = Proof::open(dir.path()).last().unwrap();
    assert_eq!((newest.revision, newest.differences), (9, 1));
    std::fs::write(dir.path().join(FILE), b"{").unwrap();
    assert_eq!(Proof::open(dir.path()).last(), None);
}

#[tokio::test]
async fn a_verification_that_fails_forgets_no_difference_not_even_one_from_before_a_restart() {
    let dir = TempDir::new().unwrap();
    let proof = Proof::open(dir.path());
    let differs = VerifyVerdict::Different;
    proof
        .board()
        .record_verification(Revision::new(9), 12, differs, "12 keys differ");
    proof.keep().await;
    let again = Proof::open(dir.path());
    for reason in ["the home is silent", "no answer"] {
        again.board().record_failed_verification(reason);
        let last = again.last().unwrap();
        assert_eq!((last.revision, last.differences), (9, 12));
        assert_eq!(last.verdict, differs);
        assert_eq!(
            last.result,
            format!("DIFFERENT at revision 9; nothing was proven since: {reason}")
        );
    }
    let equal = VerifyVerdict::Equal;
    again.board().record_verification(Revision::new(10), 0, equal, "equal");
    assert_eq!(again.last().unwrap().verdict, equal);
}

#[tokio::test]
async fn a_verification_does_not_apply_to_a_rebuilt_cluster() {
    for verdict in [VerifyVerdict::Equal, VerifyVerdict::Different] {
        let dir = TempDir::new().unwrap();
        let proof = Proof::open(dir.path());
        proof.board().set_standby_id(u64::MAX);
        proof.board().record_verification(Revision::new(7), 0, verdict, "");
        proof.keep().await;
        for (id, applies) in [(u64::MAX, true), (2, false), (2, false)] {
            let restarted = Proof::open(dir.path());
            restarted.board().set_standby_id(id);
            assert_eq!(restarted.last().is_some(), applies);
            restarted.keep().await;
        }
    }
}
