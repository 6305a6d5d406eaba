//! What an operator is told.

use tonic::Code;

use super::*;

fn refused(code: Code, told: &str) -> CallError {
    CallError::new(code, told, Outcome::Rejected)
}

#[test]
fn what_an_operator_must_change_is_named() {
    let cases = [
        (EtcdError::REQUEST_TOO_LARGE, "--max-request-bytes=2162688"),
        (EtcdError::TOO_MANY_OPS, "--max-txn-ops=128"),
        (EtcdError::NO_SPACE, "--quota-backend-bytes"),
        (EtcdError::PERMISSION_DENIED, "meridian/v1/mirror/"),
        (EtcdError::USER_EMPTY, "meridian/v1/mirror/"),
    ];
    for (error, wanted) in cases {
        let trouble = Trouble::of(&refused(error.code(), error.message()), 2 * 1024 * 1024);
        assert!(
            matches!(trouble.state(), (State::Blocked, told) if told.contains(wanted)),
            "{trouble:?}"
        );
    }
    let grpc = "grpc: received message larger than max (3000000 vs. 2097152)";
    let trouble = Trouble::of(&refused(Code::ResourceExhausted, grpc), 3_000_000);
    assert!(matches!(trouble, Trouble::TooLarge(_)));
}

#[test]
fn anything_else_passes_by_itself() {
    let away = Trouble::of(&CallError::no_connection(), 0);
    assert!(matches!(away, Trouble::Away(_)));
    let lease = EtcdError::LEASE_NOT_FOUND;
    let gone = Trouble::of(&refused(lease.code(), lease.message()), 0);
    assert_eq!(gone, Trouble::LeaseGone);
}

#[test]
fn only_what_never_left_is_known_not_to_be_there() {
    assert!(!is_open(&CallError::no_connection()));
    assert!(is_open(&CallError::connection_lost()));
    assert!(is_open(&refused(
        Code::Unavailable,
        "etcdserver: request timed out"
    )));
}
