//! etcd's texts and what they mean.

use tonic::Code;

use super::*;

fn refused(code: Code, text: &str) -> CallError {
    CallError::new(code, text, Outcome::Rejected)
}

#[test]
fn each_of_etcds_texts_is_read() {
    let cases = [
        (
            Code::InvalidArgument,
            "etcdserver: request is too large",
            Refusal::TooLarge,
        ),
        (
            Code::ResourceExhausted,
            "grpc: received message larger than max (2 vs. 1)",
            Refusal::TooLarge,
        ),
        (
            Code::InvalidArgument,
            "etcdserver: too many operations in txn request",
            Refusal::TooManyOps,
        ),
        (
            Code::InvalidArgument,
            "etcdserver: duplicate key given in txn request",
            Refusal::Clash,
        ),
        (
            Code::ResourceExhausted,
            "etcdserver: mvcc: database space exceeded",
            Refusal::NoSpace,
        ),
        (
            Code::NotFound,
            "etcdserver: requested lease not found",
            Refusal::LeaseMissing,
        ),
        (
            Code::PermissionDenied,
            "etcdserver: permission denied",
            Refusal::Denied,
        ),
        (
            Code::Unavailable,
            "etcdserver: leader changed",
            Refusal::Member,
        ),
    ];
    for (code, text, meant) in cases {
        assert_eq!(Refusal::of(&refused(code, text)), meant, "{text}");
    }
}

#[test]
fn what_was_not_answered_is_the_members_fault() {
    let lost = CallError::connection_lost();
    assert_eq!(Refusal::of(&lost), Refusal::Member);
}
