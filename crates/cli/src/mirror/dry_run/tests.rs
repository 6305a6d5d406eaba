//! Goal: a person sees what a start would do, deletions above all.

use super::*;

#[test]
fn what_would_be_deleted_is_named() {
    let seen = DryRun {
        home_revision: 9,
        equal: 7,
        deleted: AffectedKeys {
            count: 3,
            first: vec!["app/a".to_owned(), "app/b".to_owned()],
        },
        ..DryRun::default()
    };
    let wanted = "\
it would copy the home's keys at revision 9 first:
  7 keys are equal
  0 keys would be created
  0 keys would be changed
  3 keys would be DELETED
    app/a
    app/b
    and 1 more
  0 bytes would be written";
    assert_eq!(told(&seen), wanted);
}

#[test]
fn a_start_that_would_be_refused_says_why() {
    let seen = DryRun {
        refused: Some("the rules have changed".to_owned()),
        ..DryRun::default()
    };
    assert!(told(&seen).starts_with("it would not begin: the rules have changed\n"));
}
