//! Tests a node's choice between its hub and its region's delegate as the source of the log. The node under test is `m`.

use std::time::Duration;

use meridian_keyspace::Revision;
use meridian_link::NodeName;

use super::{Command, Event, Source, SourceChooser};
use crate::{
    machine::{Assignment, TICK, Term},
    timeouts::SUBSCRIBE_TIMEOUT,
};

struct Harness {
    chooser: SourceChooser,
    now: Duration,
}

fn node(name: &str) -> NodeName {
    NodeName {
        region: "eu".to_owned(),
        name: name.to_owned(),
    }
}

fn assignment(term: u64, delegate: &str) -> Assignment {
    Assignment {
        term: Term::new(term),
        delegate: Some((node(delegate), format!("{delegate}:1"))),
    }
}

fn of(delegate: &str) -> Source {
    Source::Delegate(node(delegate))
}

fn up(source: Source) -> Event {
    Event::StreamUp(source)
}

fn describe(command: Command) -> String {
    match command {
        Command::ConnectDelegate(name, _) => format!("connect {}", name.name),
        Command::DropDelegate => "drop delegate".to_owned(),
        Command::Subscribe(Source::Delegate(name)) => format!("subscribe delegate {name}"),
        Command::Subscribe(source) => format!("subscribe {}", source.label()),
        Command::Complain { term } => format!("complain {term}"),
        Command::DropHub => "drop hub".to_owned(),
    }
}

impl Harness {
    fn new() -> Self {
        Self {
            chooser: SourceChooser::new(node("m"), Duration::ZERO),
            now: Duration::ZERO,
        }
    }

    fn on(&mut self, event: Event) -> Vec<String> {
        let commands = self.chooser.handle(self.now, event);
        commands.into_iter().map(describe).collect()
    }

    /// Advances time, sending `events` before each tick. Returns the commands as `ms: command`.
    fn advance(&mut self, ms: u64, events: &[Event]) -> Vec<String> {
        let started = self.now;
        let mut actions = Vec::new();
        while self.now < started + Duration::from_millis(ms) {
            self.now += TICK;
            for event in events.iter().chain([&Event::Tick]) {
                let at = (self.now - started).as_millis();
                actions.extend(
                    self.on(event.clone())
                        .iter()
                        .map(|what| format!("{at}: {what}")),
                );
            }
        }
        actions
    }
}

const NONE: [&str; 0] = [];

fn hub_beat(head: i64) -> Event {
    Event::HubHeartbeat {
        head: Revision::new(head),
    }
}

fn beat(name: &str, position: i64, received: u64) -> Event {
    Event::DelegateHeartbeat {
        delegate: node(name),
        position: Revision::new(position),
        received,
    }
}

/// Returns a member at revision 5 that reads from `d` in term 1.
fn member() -> Harness {
    let mut harness = Harness::new();
    assert_eq!(harness.on(Event::HubUp), NONE);
    assert_eq!(
        harness.on(Event::Assigned(assignment(1, "d"))),
        ["connect d"]
    );
    assert_eq!(
        harness.on(Event::DelegateUp(node("d"))),
        ["subscribe delegate eu/d"]
    );
    assert_eq!(harness.on(up(of("d"))), NONE);
    let revision = Revision::new(5);
    assert_eq!(harness.on(Event::Advanced { revision }), NONE);
    harness
}

#[test]
fn delegate_subscribes_at_the_hub_and_serves_members() {
    let mut harness = Harness::new();
    harness.on(Event::HubUp);
    assert_eq!(harness.chooser.delegate_term(), None);
    assert_eq!(
        harness.on(Event::Assigned(assignment(2, "m"))),
        ["subscribe hub"]
    );
    assert_eq!(harness.on(up(Source::Hub)), NONE);
    assert_eq!(harness.chooser.delegate_term(), Some(Term::new(2)));
    assert_eq!(harness.advance(3000, &[hub_beat(0)]), NONE);
}

#[test]
fn unassigned_node_subscribes_at_the_hub_after_a_timeout() {
    let mut harness = Harness::new();
    harness.on(Event::HubUp);
    assert_eq!(
        harness.advance(1000, &[hub_beat(0)]),
        ["600: subscribe hub"]
    );
}

#[test]
fn node_subscribes_at_the_hub_if_no_delegate_is_assigned() {
    let mut harness = Harness::new();
    harness.on(Event::HubUp);
    let alone = Assignment {
        term: Term::new(1),
        delegate: None,
    };
    assert_eq!(harness.on(Event::Assigned(alone)), ["subscribe hub"]);
}

#[test]
fn silent_delegate_is_bypassed_and_retried_with_backoff() {
    let mut harness = member();
    let actions = harness.advance(700, &[hub_beat(5)]);
    assert_eq!(
        actions,
        [
            "600: complain 1",
            "600: drop delegate",
            "600: subscribe hub"
        ]
    );
    assert_eq!(harness.on(up(Source::Hub)), NONE);
    let actions = harness.advance(5000, &[hub_beat(5)]);
    let tried = [
        "900: connect d",
        "1500: complain 1",
        "1500: drop delegate",
        "3500: connect d",
        "4100: complain 1",
        "4100: drop delegate",
    ];
    assert_eq!(actions, tried);
}

#[test]
fn stalled_delegate_is_bypassed() {
    let mut harness = member();
    let actions = harness.advance(1000, &[hub_beat(9), beat("d", 9, 0)]);
    assert_eq!(actions, ["850: complain 1", "850: subscribe hub"]);
}

#[test]
fn lag_is_measured_from_the_lower_revision_after_a_restore() {
    let mut harness = member();
    for head in [900, 5] {
        let revision = Revision::new(head);
        assert_eq!(harness.on(Event::Advanced { revision }), NONE);
        let actions = harness.advance(1000, &[hub_beat(head), beat("d", head, 0)]);
        assert_eq!(actions, NONE);
    }
    let actions = harness.advance(1000, &[hub_beat(9), beat("d", 9, 0)]);
    assert_eq!(actions, ["850: complain 1", "850: subscribe hub"]);
}

#[test]
fn delegate_receiving_a_huge_revision_is_kept() {
    let mut harness = member();
    for received in 1..60 {
        assert_eq!(
            harness.advance(50, &[hub_beat(9), beat("d", 5, received)]),
            NONE
        );
    }
    // Now the delegate has the revision, but still sends nothing.
    assert_eq!(
        harness.advance(600, &[hub_beat(9), beat("d", 6, 99)]).len(),
        2
    );
}

#[test]
fn slow_delegate_is_reported_but_kept() {
    let mut harness = member();
    let mut actions = Vec::new();
    for revision in 6..30 {
        let revision = Revision::new(revision);
        actions.extend(harness.on(Event::Advanced { revision }));
        actions.extend(harness.advance(100, &[hub_beat(900), beat("d", 6, 0)]));
    }
    assert_eq!(actions, ["50: complain 1"]);
    assert_eq!(*harness.chooser.source(), of("d"));
}

#[test]
fn idle_log_is_not_a_stall() {
    let mut harness = member();
    assert_eq!(
        harness.advance(10_000, &[hub_beat(5), beat("d", 5, 0)]),
        NONE
    );
}

#[test]
fn old_stream_continues_until_the_new_delegate_is_connected() {
    let mut harness = member();
    assert_eq!(
        harness.on(Event::Assigned(assignment(2, "e"))),
        ["connect e"]
    );
    assert_eq!(*harness.chooser.source(), of("d"));
    assert_eq!(
        harness.on(Event::DelegateUp(node("e"))),
        ["subscribe delegate eu/e"]
    );
    // The new delegate has not received its assignment yet.
    assert_eq!(harness.on(Event::Rejected(of("e"))), NONE);
    let actions = harness.advance(200, &[hub_beat(5), beat("d", 5, 0)]);
    assert_eq!(actions, ["100: subscribe delegate eu/e"]);
    assert_eq!(harness.on(up(of("e"))), NONE);
    assert_eq!(harness.on(Event::DelegateDown(node("d"))), NONE);
}

#[test]
fn terms_are_compared_only_within_one_hub_session() {
    let mut harness = member();
    assert_eq!(harness.on(Event::Assigned(assignment(0, "e"))), NONE);
    assert_eq!(harness.on(Event::HubDown), NONE);
    assert_eq!(harness.on(Event::HubUp), NONE);
    assert_eq!(
        harness.on(Event::Assigned(assignment(0, "e"))),
        ["connect e"]
    );
}

#[test]
fn promoted_member_subscribes_at_the_hub_before_it_disconnects() {
    let mut harness = member();
    assert_eq!(
        harness.on(Event::Assigned(assignment(2, "m"))),
        ["subscribe hub"]
    );
    assert_eq!(*harness.chooser.source(), of("d"));
    assert_eq!(harness.on(up(Source::Hub)), ["drop delegate"]);
}

#[test]
fn delegate_is_kept_when_the_hub_fails() {
    let mut harness = member();
    let actions = harness.advance(3000, &[beat("d", 5, 0)]);
    assert_eq!(actions, ["800: drop hub"]);
    assert_eq!(*harness.chooser.source(), of("d"));
    assert_eq!(harness.on(Event::HubDown), NONE);
}

#[test]
fn partitioned_delegate_adopts_the_gossiped_assignment() {
    let mut harness = Harness::new();
    harness.on(Event::HubUp);
    harness.on(Event::Assigned(assignment(1, "m")));
    harness.on(up(Source::Hub));
    assert_eq!(harness.on(Event::Gossip(assignment(2, "e"))), NONE);
    assert!(harness.chooser.delegate_term().is_some());
    let actions = harness.advance(1000, &[]);
    assert_eq!(actions, ["800: drop hub", "800: connect e"]);
    assert!(harness.chooser.delegate_term().is_none());
}

#[test]
fn gossip_about_a_former_hub_does_not_outrank_the_next_assignment() {
    let mut harness = Harness::new();
    harness.on(Event::HubUp);
    harness.on(Event::Assigned(assignment(1, "m")));
    harness.on(up(Source::Hub));
    harness.on(Event::Gossip(assignment(9, "m")));
    harness.advance(1000, &[hub_beat(0)]);
    assert_eq!(harness.advance(1000, &[]), ["800: drop hub"]);
    assert_eq!(harness.on(Event::Gossip(assignment(2, "e"))), ["connect e"]);
}

#[test]
fn process_pause_does_not_time_out_peers() {
    let mut harness = member();
    harness.advance(1000, &[hub_beat(5), beat("d", 5, 0)]);
    harness.now += Duration::from_secs(30);
    assert_eq!(harness.on(Event::Tick), NONE);
    assert_eq!(harness.advance(1000, &[hub_beat(5), beat("d", 5, 0)]), NONE);
}

#[test]
fn stalled_hub_is_retried_and_then_dropped() {
    let mut harness = Harness::new();
    harness.on(Event::HubUp);
    harness.on(Event::Assigned(assignment(1, "m")));
    harness.on(up(Source::Hub));
    let actions = harness.advance(5200, &[hub_beat(9)]);
    assert_eq!(actions, ["5000: subscribe hub"]);
    harness.on(up(Source::Hub));
    let actions = harness.advance(10_000, &[hub_beat(9)]);
    assert_eq!(actions, ["10000: subscribe hub"]);
    harness.on(up(Source::Hub));
    assert_eq!(harness.advance(20_000, &[hub_beat(9)]), ["20000: drop hub"]);
}

#[test]
fn subscriber_waits_as_long_as_the_hub_may_need() {
    let mut harness = Harness::new();
    harness.on(Event::HubUp);
    harness.on(Event::Assigned(assignment(1, "m")));
    harness.on(Event::Rejected(Source::Hub));
    assert_eq!(harness.advance(100, &[hub_beat(9)]), ["100: subscribe hub"]);
    let limit = (SUBSCRIBE_TIMEOUT - TICK).as_millis() as u64;
    assert_eq!(harness.advance(limit, &[hub_beat(9)]), NONE);
}

#[test]
fn member_reconnects_before_it_bypasses_the_delegate() {
    let mut harness = member();
    assert_eq!(harness.on(Event::DelegateDown(node("d"))), NONE);
    assert_eq!(harness.advance(200, &[hub_beat(5)]), ["100: connect d"]);
    let actions = harness.advance(500, &[hub_beat(5)]);
    assert_eq!(
        actions,
        [
            "400: subscribe hub",
            "400: complain 1",
            "400: drop delegate"
        ]
    );
}
