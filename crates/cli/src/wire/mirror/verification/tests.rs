//! Goal: what is asked for is what is understood.

use meridian_keyspace::Revision;
use meridian_mirror::status::{Mode, VerifyVerdict};

use super::*;

#[test]
fn query_round_trips() {
    for request in [
        VerifyRequest::default(),
        VerifyRequest {
            hashkv: true,
            continuous: false,
        },
        VerifyRequest {
            hashkv: false,
            continuous: true,
        },
    ] {
        assert_eq!(request.query().parse(), Ok(request));
    }
}

#[test]
fn invalid_queries_are_rejected() {
    let both = "hashkv&continuous".parse::<VerifyRequest>().unwrap_err();
    assert!(both.contains("cannot be continuous"), "{both}");
    let other = "hash".parse::<VerifyRequest>().unwrap_err();
    assert!(
        other.contains("unknown option"),
        "{other}"
    );
}

#[test]
fn inconclusive_run_replaces_an_equal_result() {
    let status = StatusTracker::new("m", Mode::Parity);
    status.record_verification(Revision::new(7), 0, VerifyVerdict::Equal, "equal");
    let (standby, home) = (Revision::new(9), Revision::new(8));
    record_result(&status, &Err(VerifyError::StandbyAhead { standby, home }));
    let last = status.status().last_verify.unwrap();
    assert_eq!((last.revision, last.verdict), (0, VerifyVerdict::Unproven));
    assert!(
        last.result.contains("the standby is at revision 9"),
        "{last:?}"
    );
}

#[test]
fn inconclusive_run_keeps_known_differences() {
    let status = StatusTracker::new("m", Mode::Parity);
    let differs = VerifyVerdict::Different;
    status.record_verification(Revision::new(7), 12, differs, "12 keys differ");
    let (standby, home) = (Revision::new(9), Revision::new(8));
    record_result(&status, &Err(VerifyError::StandbyAhead { standby, home }));
    let last = status.status().last_verify.unwrap();
    assert_eq!((last.revision, last.differences), (7, 12));
    assert_eq!(last.verdict, differs);
    assert!(last.result.starts_with("DIFFERENT"), "{last:?}");
}
