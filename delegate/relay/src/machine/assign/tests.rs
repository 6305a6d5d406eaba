//! Tests the hub's choice of each region's delegate (the node that relays the log there), with one scenario for each rule.

use super::*;
use crate::machine::TICK;

struct Harness {
    assigner: Assigner,
    now: Duration,
    links: u64,
}

fn node(name: &str) -> NodeName {
    NodeName {
        region: "eu".to_owned(),
        name: name.to_owned(),
    }
}

impl Harness {
    fn new() -> Self {
        let assigner = Assigner::new(Term::new(10), Duration::ZERO);
        Self {
            assigner,
            now: Duration::ZERO,
            links: 0,
        }
    }

    /// Returns the announcements as `recipient <- delegate @ term`.
    fn on(&mut self, event: Event) -> Vec<String> {
        let describe = |(to, assignment): (NodeName, Assignment)| {
            let delegate = assignment
                .delegate_name()
                .map_or("hub", |name| name.name.as_str());
            format!("{} <- {delegate} @ {}", to.name, assignment.term)
        };
        let commands = self.assigner.handle(self.now, event);
        commands.into_iter().map(describe).collect()
    }

    fn join(&mut self, name: &str, position: i64, current_delegate: Option<&str>) -> Vec<String> {
        self.links += 1;
        self.on(Event::Joined {
            node: node(name),
            link: LinkId(self.links),
            relay: Some(format!("{name}:1")),
            position: Revision::new(position),
            current_delegate: current_delegate.map(node),
        })
    }

    fn join_without_relay(&mut self, name: &str) -> Vec<String> {
        self.links += 1;
        self.on(Event::Joined {
            node: node(name),
            link: LinkId(self.links),
            relay: None,
            position: Revision::ZERO,
            current_delegate: None,
        })
    }

    fn leave(&mut self, name: &str, link: u64) -> Vec<String> {
        self.on(Event::Left {
            node: node(name),
            link: LinkId(link),
        })
    }

    fn complain(&mut self, name: &str, term: u64) -> Vec<String> {
        self.on(Event::Complained {
            node: node(name),
            term: Term::new(term),
        })
    }

    /// Advances time, with heartbeats from these nodes at these revisions.
    fn advance(&mut self, length: Duration, heartbeats: &[(&str, i64)]) -> Vec<String> {
        let end = self.now + length;
        let mut sent = Vec::new();
        while self.now < end {
            self.now += TICK;
            for (name, position) in heartbeats {
                sent.extend(self.on(Event::Heartbeat {
                    node: node(name),
                    position: Revision::new(*position),
                }));
            }
            sent.extend(self.on(Event::Tick));
        }
        sent
    }

    fn head(&mut self, revision: i64) {
        let revision = Revision::new(revision);
        assert!(self.on(Event::Head { revision }).is_empty());
    }
}

const SECOND: Duration = Duration::from_secs(1);
const NONE: [&str; 0] = [];

/// Returns a region in which `a` is the delegate at term 10, and `b` and `c` are its members.
fn three_nodes() -> Harness {
    let mut harness = Harness::new();
    assert_eq!(harness.join("a", 5, None), ["a <- a @ 10"]);
    assert_eq!(harness.join("b", 5, None), ["b <- a @ 10"]);
    assert_eq!(harness.join("c", 5, None), ["c <- a @ 10"]);
    harness
}

#[test]
fn first_capable_node_becomes_and_stays_delegate() {
    let mut harness = Harness::new();
    assert_eq!(harness.join_without_relay("x"), ["x <- hub @ 10"]);
    assert_eq!(harness.join("b", 5, None), ["b <- b @ 11", "x <- b @ 11"]);
    assert_eq!(harness.join("a", 9, None), ["a <- b @ 11"]);
    assert_eq!(
        harness.advance(SECOND * 5, &[("a", 9), ("b", 9), ("x", 9)]),
        NONE
    );
}

#[test]
fn stopping_node_does_not_become_the_delegate() {
    let mut harness = three_nodes();
    assert_eq!(harness.on(Event::Stopping { node: node("b") }), NONE);
    assert_eq!(harness.on(Event::Preferred { node: node("b") }), NONE);
    assert_eq!(
        harness.advance(SECOND, &[("a", 5), ("b", 9), ("c", 5)]),
        NONE
    );
    assert_eq!(harness.leave("a", 1), ["b <- c @ 11", "c <- c @ 11"]);
    assert_eq!(harness.leave("c", 3), ["b <- hub @ 12"]);
}

#[test]
fn regions_are_independent() {
    let mut harness = three_nodes();
    let ap = NodeName {
        region: "ap".to_owned(),
        name: "a".to_owned(),
    };
    let joined = Event::Joined {
        node: ap,
        link: LinkId(9),
        relay: Some("a:1".to_owned()),
        position: Revision::ZERO,
        current_delegate: None,
    };
    assert_eq!(harness.on(joined), ["a <- a @ 11"]);
    let delegate = harness.assigner.assignment("eu").expect("named").clone();
    assert_eq!(delegate.delegate_name(), Some(&node("a")));
}

#[test]
fn a_delegate_whose_link_ends_is_replaced_at_once() {
    let mut harness = three_nodes();
    assert_eq!(harness.leave("a", 1), ["b <- b @ 11", "c <- b @ 11"]);
    // The former delegate returns as a member.
    assert_eq!(harness.join("a", 9, None), ["a <- b @ 11"]);
}

#[test]
fn closing_a_replaced_link_keeps_the_delegate() {
    let mut harness = three_nodes();
    assert_eq!(harness.join("a", 5, Some("a")), ["a <- a @ 10"]);
    assert_eq!(harness.leave("a", 1), NONE);
    assert_eq!(harness.leave("a", 4), ["b <- b @ 11", "c <- b @ 11"]);
}

#[test]
fn restarted_delegate_is_replaced() {
    let mut harness = three_nodes();
    let sent = ["a <- b @ 11", "b <- b @ 11", "c <- b @ 11"];
    assert_eq!(harness.join("a", 0, None), sent);
}

#[test]
fn a_silent_delegate_is_replaced_unless_all_are_silent() {
    let mut harness = three_nodes();
    let sent = harness.advance(SECOND, &[("b", 5), ("c", 5)]);
    assert_eq!(sent, ["a <- b @ 11", "b <- b @ 11", "c <- b @ 11"]);
    // If the whole region is cut off, there is no better candidate.
    assert_eq!(harness.advance(SECOND * 3, &[]), NONE);
}

#[test]
fn hub_pause_does_not_time_out_nodes() {
    let mut harness = three_nodes();
    harness.advance(SECOND, &[("a", 5), ("b", 5), ("c", 5)]);
    harness.now += SECOND * 30;
    // After the pause, one heartbeat is processed before the tick.
    let heartbeats = Event::Heartbeat {
        node: node("b"),
        position: Revision::new(5),
    };
    assert_eq!(harness.on(heartbeats), NONE);
    assert_eq!(harness.on(Event::Tick), NONE);
    assert_eq!(
        harness.advance(SECOND, &[("a", 5), ("b", 5), ("c", 5)]),
        NONE
    );
}

#[test]
fn lagging_delegate_is_replaced_by_a_node_ahead_of_it() {
    let mut harness = three_nodes();
    let at_5 = [("a", 5), ("b", 5), ("c", 5)];
    harness.advance(SECOND, &at_5);
    harness.head(100);
    // No member complains, so the WAN itself may be slow.
    assert_eq!(harness.advance(SECOND * 3, &at_5), NONE);
    let sent = harness.advance(SECOND, &[("b", 5), ("c", 80), ("a", 6)]);
    assert_eq!(sent, ["a <- c @ 11", "b <- c @ 11", "c <- c @ 11"]);
}

#[test]
fn lagging_delegate_is_replaced_after_one_complaint() {
    let mut harness = three_nodes();
    let at_5 = [("a", 5), ("b", 5), ("c", 5)];
    harness.advance(SECOND, &at_5);
    assert_eq!(harness.complain("c", 10), NONE);
    harness.head(100);
    let sent = harness.advance(SECOND * 2, &at_5);
    assert_eq!(sent, ["a <- b @ 11", "b <- b @ 11", "c <- b @ 11"]);
}

#[test]
fn majority_of_complaints_replaces_a_live_delegate() {
    let mut harness = three_nodes();
    assert_eq!(harness.complain("b", 10), NONE);
    assert_eq!(harness.complain("b", 10), NONE);
    assert_eq!(harness.complain("c", 9), NONE, "an old term");
    let sent = ["a <- b @ 11", "b <- b @ 11", "c <- b @ 11"];
    assert_eq!(harness.complain("c", 10), sent);
    // `a` is penalised, so `c` is next.
    assert_eq!(harness.complain("a", 11), NONE);
    let sent = ["a <- c @ 12", "b <- c @ 12", "c <- c @ 12"];
    assert_eq!(harness.complain("c", 11), sent);
}

#[test]
fn single_member_must_complain_twice() {
    let mut harness = Harness::new();
    harness.join("a", 5, None);
    harness.join("b", 5, None);
    assert_eq!(harness.complain("b", 10), NONE);
    assert_eq!(harness.complain("b", 10), NONE);
    harness.advance(SECOND, &[("a", 5), ("b", 5)]);
    assert_eq!(harness.complain("b", 10), ["a <- b @ 11", "b <- b @ 11"]);
    // The nodes cannot reach each other. The penalty prevents flapping.
    harness.complain("a", 11);
    harness.advance(SECOND * 2, &[("a", 5), ("b", 5)]);
    assert_eq!(harness.complain("a", 11), NONE);
    let sent = harness.advance(SECOND * 3, &[("a", 5), ("b", 5)]);
    assert_eq!(sent, ["a <- a @ 12", "b <- a @ 12"]);
}

#[test]
fn a_node_that_flaps_is_penalised_longer_each_time() {
    let mut region = Region::default();
    let mut now = Duration::ZERO;
    for seconds in [5, 10, 20, 40, 60, 60] {
        region.slot = DelegateSlot::Taken(node("a"));
        region.vacate(now);
        now += SECOND * seconds;
        assert!(region.is_penalised(now - TICK, &node("a")));
        assert!(!region.is_penalised(now, &node("a")));
    }
    region.reconcile(now + PENALTY_MAX, None, &mut Term::default());
    assert!(region.penalties.is_empty());
}

#[test]
fn region_keeps_its_delegate_when_it_changes_hubs() {
    let mut harness = Harness::new();
    assert_eq!(harness.join("b", 5, Some("a")), NONE);
    assert_eq!(harness.join("c", 5, Some("a")), NONE);
    harness.advance(SECOND / 5, &[]);
    let sent = ["a <- a @ 10", "b <- a @ 10", "c <- a @ 10"];
    assert_eq!(harness.join("a", 5, Some("a")), sent);
}

#[test]
fn reservation_for_absent_delegate_expires() {
    let mut harness = Harness::new();
    assert_eq!(harness.join("b", 5, Some("a")), NONE);
    let sent = harness.advance(SECOND, &[("b", 5)]);
    assert_eq!(sent, ["b <- b @ 10"]);
}

#[test]
fn hub_becomes_the_delegate_again_after_its_penalty() {
    let mut harness = Harness::new();
    harness.join("site", 5, None);
    harness.on(Event::Preferred { node: node("site") });
    harness.join("gw", 5, None);
    assert_eq!(harness.advance(SECOND, &[("gw", 5)])[0], "gw <- gw @ 11");
    let both = [("gw", 5), ("site", 5)];
    assert!(harness.advance(SECOND, &both).is_empty());
    assert_eq!(
        harness.advance(PENALTY_MIN, &both),
        ["gw <- site @ 12", "site <- site @ 12"]
    );
}
