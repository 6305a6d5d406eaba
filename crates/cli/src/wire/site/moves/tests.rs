//! Goal: what a command asks for is what the node reads; whatever else is told what it is not.

use std::time::Duration;

use super::{MoveQuery, loss};

fn assert_round_trip(request: &MoveQuery) {
    assert_eq!(request.query().parse::<MoveQuery>().as_ref(), Ok(request));
}

#[test]
fn query_round_trips() {
    assert_round_trip(&MoveQuery::LostTail);
    assert_round_trip(&MoveQuery::Switchover {
        to: "eu".to_owned(),
        max_pause: Some(Duration::from_millis(2_500)),
        allow_direct_writes: true,
        dry_run: true,
    });
    for word in ["1000revs", "30s", "1000revs,30s", "30s,1rev", "any"] {
        assert_round_trip(&MoveQuery::Failover {
            to: "ap".to_owned(),
            accept_loss: Some(loss::parse(word).unwrap()),
            force: word == "any",
            dry_run: false,
        });
    }
}

#[test]
fn invalid_queries_are_rejected() {
    for (query, expected) in [
        ("", "is no move"),
        ("switchover", "to= names no region"),
        ("failover&to=eu&accept_loss=some", "some"),
        ("failover&to=eu&accept_loss=1revs,2revs", "1000revs,30s"),
        ("switchover&to=eu&max_pause=soon", "max_pause"),
        ("switchover&to=eu&fast", "is no option"),
    ] {
        let error = query.parse::<MoveQuery>().unwrap_err();
        assert!(error.contains(expected), "{query}: {error}");
    }
}
