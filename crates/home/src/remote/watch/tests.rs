//! What the end of a watch says.

use super::*;

#[test]
fn cancel_reason_maps_to_an_error() {
    let compacted = WatchBatch {
        compacted: Revision::new(9),
        ..WatchBatch::default()
    };
    assert!(
        matches!(canceled(&compacted), WatchError::Compacted { compacted } if compacted.get() == 9)
    );
    let no_leader = WatchBatch {
        cancel_reason: "etcdserver: no leader".into(),
        ..WatchBatch::default()
    };
    let WatchError::Call(error) = canceled(&no_leader) else {
        panic!("not a call error")
    };
    assert_eq!((error.code, error.outcome), (Code::Unavailable, Outcome::Rejected));
}

/// Else a login would be held for good that the home has forgotten, and its log come to nobody.
#[test]
fn rejected_token_is_recognized_in_a_cancel_reason() {
    let refused = WatchBatch {
        cancel_reason: "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
            .into(),
        ..WatchBatch::default()
    };
    let WatchError::Call(error) = canceled(&refused) else {
        panic!("not a call error")
    };
    assert_eq!(error.code, Code::Unauthenticated);
    assert!(crate::cluster::is_token_rejected(&error) && error.is_auth_required());
}
