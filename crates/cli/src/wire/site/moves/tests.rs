//! Goal: what a command asks for is what the node reads; whatever else is told what it is not.

use std::time::Duration;

use super::{Asked, loss};

fn round(asked: &Asked) {
    assert_eq!(asked.query().parse::<Asked>().as_ref(), Ok(asked));
}

#[test]
fn a_query_says_what_was_asked_for() {
    round(&Asked::LostTail);
    round(&Asked::Switchover {
        to: "eu".to_owned(),
        max_pause: Some(Duration::from_millis(2_500)),
        allow_direct_writes: true,
        dry_run: true,
    });
    for word in ["1000revs", "30s", "1000revs,30s", "30s,1rev", "any"] {
        round(&Asked::Failover {
            to: "ap".to_owned(),
            accept_loss: Some(loss::parse(word).unwrap()),
            force: word == "any",
            dry_run: false,
        });
    }
}

#[test]
fn what_is_no_move_is_told() {
    for (query, told) in [
        ("", "is no move"),
        ("switchover", "to= names no region"),
        ("failover&to=eu&accept_loss=some", "some"),
        ("failover&to=eu&accept_loss=1revs,2revs", "1000revs,30s"),
        ("switchover&to=eu&max_pause=soon", "max_pause"),
        ("switchover&to=eu&fast", "is no option"),
    ] {
        let error = query.parse::<Asked>().unwrap_err();
        assert!(error.contains(told), "{query}: {error}");
    }
}
