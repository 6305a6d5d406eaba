//! What an operator reads while a new home has its leases promoted.

use meridian_home::CallError;

use super::*;

#[test]
fn nobody_is_told_to_run_again_what_runs_by_itself() {
    let errors = [
        PromoteError::Call(CallError::connection_lost()),
        PromoteError::Limits(CallError::connection_lost()),
        PromoteError::Removed,
        PromoteError::Busy(meridian_keyspace::LeaseId::new(7)),
    ];
    for error in errors {
        let message = unpromoted(&error);
        assert!(message.ends_with("tried again by itself"), "{message}");
        assert!(!message.contains("run this"), "{message}");
    }
}
