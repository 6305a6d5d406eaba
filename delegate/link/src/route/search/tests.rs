//! Tests the state machine that chooses a path to a machine. Each test runs searches against a scripted or random network,
//! and checks which attempts start, when they start, and the outcome. All times are in milliseconds.

use std::{io, time::Duration};

use fastrand::Rng;

use super::*;
use crate::{stream::CloseReason, testing::node};

const CONNECT: Operation = Operation::Connect(Via::Direct);
const TUNNEL: Operation = Operation::Connect(Via::Tunnel);
const ANY_DETOUR: Operation = Operation::Connect(Via::AnyDetour);
const DETOUR_0: Operation = Operation::Connect(Via::Detour(0));
const DETOUR_1: Operation = Operation::Connect(Via::Detour(1));
const OVER_UDP: Operation = Operation::Handshake(Attempt::Udp);
const OVER_TCP: Operation = Operation::Handshake(DIRECT);
const OVER_DETOUR_0: Operation = Operation::Handshake(Attempt::Tcp(Via::Detour(0)));

/// The I/O that an action starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Connect(Via),
    Handshake(Attempt),
}

/// How the network responds to an operation, and after how long.
enum Response {
    Silence,
    /// A connection is accepted on this path.
    Accepts(u64, Path),
    /// A connection fails.
    Fails(u64, RouteFailure),
    /// A handshake succeeds.
    Completes(u64),
    /// A handshake fails.
    Breaks(u64, LinkError),
}

use Response::{Accepts, Breaks, Completes, Fails, Silence};

/// What a search has done. A connection or a link is represented by its path.
#[derive(Debug)]
struct Run {
    started: Vec<(u64, Operation)>,
    /// The results that the search has received: when, for what, and whether it was a success.
    results: Vec<(u64, Operation, bool)>,
    ended: u64,
    outcome: Outcome<Path, Path>,
}

impl Run {
    fn path(&self) -> Option<Path> {
        match &self.outcome {
            Outcome::Connection(Ok(path)) | Outcome::Link(Ok(path)) => Some(path.clone()),
            Outcome::Connection(Err(_)) | Outcome::Link(Err(_)) | Outcome::NoBetterPath => None,
        }
    }

    fn error(&self) -> String {
        match &self.outcome {
            Outcome::Connection(Err(error)) => error.to_string(),
            Outcome::Link(Err(error)) => error.to_string(),
            outcome => panic!("{outcome:?}"),
        }
    }

    fn times_of(&self, wanted: Operation) -> Vec<u64> {
        let matching = (self.started.iter()).filter(|(_, operation)| *operation == wanted);
        matching.map(|(at, _)| *at).collect()
    }
}

/// A machine that runs one search after the other.
struct Machine {
    destination: Destination,
    history: History,
    now: Instant,
}

impl Machine {
    /// The destination has its own address, and there are two detours.
    fn new(service: Service) -> Self {
        Self {
            destination: Destination {
                name: node("us", "hub-1"),
                service,
                address: "hub:7470".to_owned(),
                backends: None,
                detours: 2,
                has_tunnel: false,
            },
            history: History::default(),
            now: Instant::now(),
        }
    }

    /// The destination is one of three machines behind a load balancer, and there are no detours.
    fn with_balancer(service: Service) -> Self {
        let mut machine = Self::new(service);
        machine.destination.backends = Some(3);
        machine.destination.detours = 0;
        machine
    }

    /// Gives the `responses` to the operations in the order of their start. All later operations get none.
    fn script(&mut self, goal: Goal, responses: impl IntoIterator<Item = Response>) -> Run {
        let mut responses = responses.into_iter();
        self.search(goal, |_| responses.next().unwrap_or(Silence))
    }

    fn search(&mut self, goal: Goal, mut network: impl FnMut(Operation) -> Response) -> Run {
        let start = self.now;
        let mut search: Search<Path, Path> =
            Search::new(goal, self.destination.clone(), start, &mut self.history);
        let mut pending: Vec<(Instant, Operation, Event<Path, Path>)> = Vec::new();
        let mut started = Vec::new();
        let mut results = Vec::new();
        loop {
            let elapsed = (self.now - start).as_millis() as u64;
            let (operation, carrier) = match search.next_action() {
                Some(Action::Connect(via)) => (Operation::Connect(via), None),
                Some(Action::Handshake(Handshake::Udp)) => (OVER_UDP, Some(Path::Udp)),
                Some(Action::Handshake(Handshake::Tcp(via, path))) => {
                    (Operation::Handshake(Attempt::Tcp(via)), Some(path))
                }
                Some(Action::Cancel(attempt)) => {
                    pending.retain(|(_, operation, _)| attempt_of(*operation) != attempt);
                    continue;
                }
                Some(Action::Finish(outcome)) => {
                    assert!(search.next_action().is_none() && search.wake_at().is_none());
                    return Run {
                        started,
                        results,
                        ended: elapsed,
                        outcome,
                    };
                }
                None => {
                    pending.sort_by_key(|(at, ..)| *at);
                    let timer = search.wake_at();
                    assert!(timer.is_none_or(|timer| timer >= self.now));
                    let event = if let Some((at, ..)) = pending.first()
                        && timer.is_none_or(|timer| *at <= timer)
                    {
                        let (at, operation, event) = pending.remove(0);
                        let is_success = matches!(
                            event,
                            Event::Connection(_, Ok(_)) | Event::Handshake(_, Ok(_))
                        );
                        results.push(((at - start).as_millis() as u64, operation, is_success));
                        self.now = at;
                        event
                    } else {
                        self.now = timer.expect("the search waits for a result or a timer");
                        Event::Timer
                    };
                    search.handle(event, self.now, &mut self.history);
                    continue;
                }
            };
            started.push((elapsed, operation));
            if let Some((delay, event)) = event_for(operation, carrier, network(operation)) {
                pending.push((self.now + Duration::from_millis(delay), operation, event));
            }
        }
    }
}

fn attempt_of(operation: Operation) -> Attempt {
    match operation {
        Operation::Connect(via) => Attempt::Tcp(via),
        Operation::Handshake(attempt) => attempt,
    }
}

fn event_for(
    operation: Operation,
    carrier: Option<Path>,
    response: Response,
) -> Option<(u64, Event<Path, Path>)> {
    let found = |path: Path| Found {
        path: path.clone(),
        value: path,
    };
    Some(match (operation, response) {
        (_, Silence) => return None,
        (Operation::Connect(via), Accepts(delay, path)) => {
            (delay, Event::Connection(via, Ok(found(path))))
        }
        (Operation::Connect(via), Fails(delay, failure)) => {
            (delay, Event::Connection(via, Err(failure)))
        }
        (Operation::Handshake(attempt), Completes(delay)) => (
            delay,
            Event::Handshake(attempt, Ok(found(carrier.unwrap()))),
        ),
        (Operation::Handshake(attempt), Breaks(delay, error)) => {
            (delay, Event::Handshake(attempt, Err(error)))
        }
        _ => panic!("the script has the wrong kind of response for {operation:?}"),
    })
}

fn link(current: Option<Path>) -> Goal {
    let udp = UdpStatus::default();
    Goal::Link { current, udp }
}

fn detour() -> Path {
    Path::Detour("eu".to_owned())
}

fn refused() -> RouteFailure {
    io::Error::from(io::ErrorKind::ConnectionRefused).into()
}

fn bad_certificate() -> LinkError {
    CloseReason::Tls("bad certificate".to_owned()).into()
}

#[test]
fn link_tries_nothing_else_if_udp_works() {
    let run = Machine::new(Service::Hub).script(link(None), [Completes(220)]);
    assert_eq!(run.started, [(0, OVER_UDP)]);
    assert_eq!(run.path(), Some(Path::Udp));
}

#[test]
fn link_tries_udp_then_tcp_then_each_detour() {
    let run = Machine::new(Service::Hub).script(link(None), []);
    let expected = [
        (0, OVER_UDP),
        (300, CONNECT),
        (1000, DETOUR_0),
        (1300, DETOUR_1),
    ];
    assert_eq!(run.started, expected);
    assert_eq!(run.ended, 3000);
    assert_eq!(run.error(), "TCP hub:7470: no response");
}

#[test]
fn tcp_starts_at_once_where_udp_is_unlikely_to_work() {
    let udp = UdpStatus {
        is_avoided: false,
        has_needed_tcp: true,
    };
    let run = Machine::new(Service::Hub).script(Goal::Link { current: None, udp }, []);
    assert_eq!(run.times_of(CONNECT), [0]);
    let run = Machine::with_balancer(Service::Hub).script(link(None), []);
    assert_eq!(run.times_of(CONNECT)[0], 0);
}

#[test]
fn avoided_udp_is_a_last_resort_and_never_a_better_path() {
    let udp = UdpStatus {
        is_avoided: true,
        has_needed_tcp: true,
    };
    let run = Machine::new(Service::Hub).script(Goal::Link { current: None, udp }, []);
    assert_eq!(run.times_of(OVER_UDP), [1500]);
    let current = Some(Path::Tcp);
    let run = Machine::new(Service::Hub).script(Goal::Link { current, udp }, []);
    assert!(run.started.is_empty());
    std::assert_matches!(run.outcome, Outcome::NoBetterPath);
}

#[test]
fn detours_start_early_until_a_direct_path_has_worked_again() {
    let mut machine = Machine::new(Service::Hub);
    let responses = [Silence, Silence, Accepts(100, detour()), Completes(100)];
    assert_eq!(machine.script(link(None), responses).path(), Some(detour()));
    assert_eq!(machine.script(link(None), []).times_of(DETOUR_0), [300]);
    machine.script(link(None), [Completes(100)]);
    assert_eq!(machine.script(link(None), []).times_of(DETOUR_0), [1000]);
}

#[test]
fn busy_peer_gets_a_handshake_through_a_detour_only_later() {
    let responses = [
        Silence,
        Accepts(10, Path::Tcp),
        Silence,
        Accepts(100, detour()),
    ];
    let run = Machine::new(Service::Hub).script(link(None), responses);
    assert_eq!(run.times_of(OVER_TCP), [310]);
    assert_eq!(run.times_of(OVER_DETOUR_0), [2600]);
    assert_eq!(run.error(), "no response within 3s");
}

#[test]
fn connection_on_the_current_path_is_not_a_better_path() {
    let responses = || {
        [
            Silence,
            Accepts(10, Path::Sibling),
            Fails(10, refused()),
            Fails(10, refused()),
            Completes(10),
        ]
    };
    let run = Machine::with_balancer(Service::Hub).script(link(Some(Path::Sibling)), responses());
    assert!(run.times_of(OVER_TCP).is_empty());
    std::assert_matches!(run.outcome, Outcome::NoBetterPath);
    let run = Machine::with_balancer(Service::Hub).script(link(Some(detour())), responses());
    assert_eq!(run.path(), Some(Path::Sibling));
}

#[test]
fn refused_handshake_is_final_unless_a_balancer_has_chosen_the_peer() {
    let run = Machine::new(Service::Hub).script(link(None), [Breaks(10, bad_certificate())]);
    assert_eq!((run.ended, &*run.error()), (10, "bad certificate"));
    let run =
        Machine::with_balancer(Service::Hub).search(link(None), |operation| match operation {
            OVER_UDP => Breaks(10, bad_certificate()),
            CONNECT => Accepts(20, Path::Tcp),
            _ => Completes(20),
        });
    assert_eq!(run.path(), Some(Path::Tcp));
}

#[test]
fn failure_of_a_detour_neither_ends_the_search_nor_hides_the_direct_error() {
    let run = Machine::new(Service::Hub).search(link(None), |operation| match operation {
        OVER_UDP => Breaks(3000, LinkError::Timeout),
        CONNECT => Fails(10, RouteFailure::NoMachine),
        Operation::Connect(_) => Accepts(10, detour()),
        Operation::Handshake(_) => Breaks(10, bad_certificate()),
    });
    assert_eq!(run.ended, 3000);
    assert!(run.error().contains("no machine"), "{run:?}");
}

#[test]
fn interrupted_handshake_is_repeated_once_and_only_through_a_balancer() {
    let network = |operation| match operation {
        CONNECT => Accepts(10, Path::Tcp),
        OVER_TCP => Breaks(10, LinkError::Interrupted),
        _ => Silence,
    };
    let run = Machine::with_balancer(Service::Hub).search(link(None), network);
    assert_eq!(run.times_of(OVER_TCP), [10, 30]);
    assert_eq!(run.error(), LinkError::Interrupted.to_string());
    let run = Machine::with_balancer(Service::Hub).search(link(Some(detour())), network);
    assert_eq!(run.times_of(OVER_TCP), [10]);
    let run = Machine::new(Service::Hub).search(link(None), network);
    assert_eq!(run.times_of(OVER_TCP), [310]);
}

#[test]
fn stream_tries_the_tunnel_before_the_detours() {
    let mut machine = Machine::new(Service::Installation);
    machine.destination.has_tunnel = true;
    let responses = [
        Silence,
        Fails(50, RouteFailure::Unreachable),
        Silence,
        Accepts(400, detour()),
    ];
    let run = machine.script(Goal::Stream, responses);
    let expected = [
        (0, CONNECT),
        (1000, TUNNEL),
        (2050, DETOUR_0),
        (2350, DETOUR_1),
    ];
    assert_eq!(run.started, expected);
    assert_eq!(run.path(), Some(detour()));
}

#[test]
fn stream_to_a_node_that_does_not_run_fails_at_once() {
    let responses = [Fails(10, RouteFailure::NotRunning)];
    let run = Machine::new(Service::Installation).script(Goal::Stream, responses);
    assert_eq!(run.ended, 10);
    assert_eq!(run.error(), "TCP hub:7470: the node does not run");
}

#[test]
fn refused_stream_gets_one_short_indirect_attempt() {
    let mut machine = Machine::new(Service::Installation);
    let run = machine.script(Goal::Stream, [Fails(10, refused())]);
    assert_eq!(run.started, [(0, CONNECT), (10, ANY_DETOUR)]);
    assert_eq!(run.ended, 1010);
    assert!(run.error().contains("refused"), "{run:?}");
    let run = machine.script(Goal::Stream, [Fails(10, refused()), Accepts(10, detour())]);
    assert_eq!(run.path(), Some(detour()));

    machine.destination.has_tunnel = true;
    let responses = [Fails(10, refused()), Fails(10, RouteFailure::Unreachable)];
    let run = machine.script(Goal::Stream, responses);
    assert_eq!(run.started, [(0, CONNECT), (10, TUNNEL)]);
    assert_eq!(run.ended, 20);
}

#[test]
fn first_round_through_a_balancer_is_wider_for_connections_that_last() {
    for (service, width) in [
        (Service::Ping, 1),
        (Service::Installation, 1),
        (Service::Hub, 3),
        (Service::ArbiterPeer, 6),
    ] {
        let run = Machine::with_balancer(service).script(Goal::Direct, []);
        let expected = [vec![0; width], vec![300, 600, 900]].concat();
        assert_eq!(run.times_of(CONNECT), expected, "{service:?}");
        assert_eq!(run.ended, 2500);
    }
}

#[test]
fn restarting_balancer_gets_each_round_at_its_time() {
    let run = Machine::with_balancer(Service::Ping).search(Goal::Direct, |_| Fails(1, refused()));
    assert_eq!(run.times_of(CONNECT), [0, 300, 600, 900]);
    assert_eq!(run.ended, 901);
    assert!(run.error().contains("refused"), "{run:?}");
}

#[test]
fn connection_through_a_sibling_waits_briefly_for_a_direct_one() {
    for (delay, ended, path) in [(115, 115, Path::Tcp), (125, 120, Path::Sibling)] {
        let responses = [Accepts(100, Path::Sibling), Accepts(delay, Path::Tcp)];
        let run = Machine::with_balancer(Service::Hub).script(Goal::Direct, responses);
        assert_eq!((run.ended, run.path()), (ended, Some(path)));
    }
}

#[test]
fn silent_machine_gets_one_connection_until_it_replies() {
    let mut machine = Machine::with_balancer(Service::Hub);
    machine.script(Goal::Direct, []);
    assert_eq!(machine.script(Goal::Direct, []).started, [(0, CONNECT)]);
    let run = machine.script(Goal::Direct, [Accepts(10, Path::Sibling)]);
    assert_eq!((run.ended, run.path()), (10, Some(Path::Sibling)));
    assert_eq!(machine.script(Goal::Direct, []).started.len(), 6);
}

#[test]
fn arbiter_tries_to_replace_the_sibling_of_a_machine_that_was_silent() {
    for (next, ended, path) in [
        (Accepts(10, Path::Tcp), 20, Path::Tcp),
        (Fails(10, RouteFailure::NotRunning), 20, Path::Sibling),
        (Silence, 610, Path::Sibling),
    ] {
        let mut machine = Machine::with_balancer(Service::ArbiterPeer);
        machine.script(Goal::Direct, []);
        let run = machine.script(Goal::Direct, [Accepts(10, Path::Sibling), next]);
        assert_eq!((run.ended, run.path()), (ended, Some(path)));
    }
}

#[test]
fn seeded_searches_keep_their_limits_and_use_the_first_success() {
    let services = [
        Service::Hub,
        Service::Relay,
        Service::Installation,
        Service::ArbiterPeer,
    ];
    for seed in 0..5000 {
        let mut random = Rng::with_seed(seed);
        let service = random.choice(services).unwrap();
        let backends = random.choice([None, None, Some(1), Some(3)]).unwrap();
        let mut machine = Machine::new(service);
        machine.destination.backends = backends;
        // The later searches start with the history of the earlier ones.
        for _ in 0..4 {
            let goal = random_goal(&mut random);
            machine.destination.has_tunnel = service == Service::Installation && random.bool();
            machine.destination.detours = 0;
            if goal.takes_detours(service) {
                machine.destination.detours = random.usize(..=4);
            }
            let run = machine.search(goal.clone(), |operation| {
                random_response(&mut random, operation, backends.is_some())
            });
            if let Some(rule) = broken_rule(&goal, &machine.destination, &run) {
                panic!(
                    "seed {seed}: {rule}\n{goal:?}\n{:?}\n{run:?}",
                    machine.destination
                );
            }
        }
    }
}

fn random_goal(random: &mut Rng) -> Goal {
    let udp = UdpStatus {
        is_avoided: random.bool(),
        has_needed_tcp: random.bool(),
    };
    let current = random.choice([Path::Tcp, Path::Sibling, detour()]);
    match random.u8(..4) {
        0 => Goal::Direct,
        1 => Goal::Stream,
        2 => Goal::Link { current: None, udp },
        _ => Goal::Link { current, udp },
    }
}

fn random_response(random: &mut Rng, operation: Operation, has_balancer: bool) -> Response {
    let delay_max = random.choice([30, 500, 3000]).unwrap();
    let delay = random.u64(..delay_max);
    match (operation, random.u8(..8)) {
        (CONNECT | Operation::Handshake(_), 0..3) => Silence,
        (CONNECT, 3) if has_balancer => Accepts(delay, Path::Sibling),
        (CONNECT, 3 | 4) => Accepts(delay, Path::Tcp),
        // The driver ends a detour after this time, and the link's idle timeout ends a tunnel.
        (Operation::Connect(_), 0..3) => Fails(5000, RouteFailure::Timeout),
        (Operation::Connect(_), 3 | 4) => Accepts(delay, detour()),
        (Operation::Connect(_), 5) => Fails(delay, refused()),
        (Operation::Connect(_), 6) => Fails(delay, RouteFailure::NotRunning),
        (Operation::Connect(_), _) => Fails(delay, RouteFailure::Unreachable),
        (Operation::Handshake(_), 3 | 4) => Completes(delay),
        (Operation::Handshake(_), 5) => Breaks(delay, bad_certificate()),
        (Operation::Handshake(_), _) => Breaks(delay, LinkError::Interrupted),
    }
}

/// Returns the first rule that `run` breaks.
fn broken_rule(goal: &Goal, destination: &Destination, run: &Run) -> Option<&'static str> {
    let (time_max, current) = match goal {
        Goal::Direct => (2500, None),
        // In the worst case, a tunnel times out, and then the last of four detours times out.
        Goal::Stream => (1000 + 5000 + 1900 + 5000, None),
        Goal::Link { current, .. } => (3000, current.clone()),
    };
    let is_link = matches!(goal, Goal::Link { .. });
    let has_fitting_outcome = match &run.outcome {
        Outcome::Connection(_) => !is_link,
        Outcome::Link(Ok(path)) => is_link && current.as_ref().is_none_or(|current| path < current),
        Outcome::Link(Err(_)) => is_link && current.is_none(),
        Outcome::NoBetterPath => current.is_some(),
    };
    let is_allowed = |(at, operation): &(u64, Operation)| match operation {
        Operation::Handshake(_) => is_link,
        Operation::Connect(Via::Direct) => true,
        Operation::Connect(Via::Detour(index)) => {
            *index < destination.detours && *at >= 300 * (1 + *index as u64)
        }
        Operation::Connect(Via::AnyDetour) => !is_link && destination.detours > 0,
        Operation::Connect(Via::Tunnel) => matches!(goal, Goal::Stream) && destination.has_tunnel,
    };
    // Other successes need not end the search: a direct connection may wait for a better connection, and a link's
    // connection still needs its handshake.
    let ends_search = |operation: Operation| match operation {
        Operation::Handshake(_) => true,
        Operation::Connect(via) => !is_link && via != Via::Direct,
    };
    let uses_first_success = run.results.iter().all(|(at, operation, is_success)| {
        !is_success || !ends_search(*operation) || *at == run.ended && run.path().is_some()
    });
    let has_success = run.results.iter().any(|(_, operation, is_success)| {
        *is_success && matches!(operation, Operation::Handshake(_)) == is_link
    });
    // A direct attempt has one connection to a silent machine and then four rounds. A link may repeat it once.
    let connections_max = destination
        .backends
        .map_or(1, |backends| 2 * (1 + 2 * backends + 3));
    let rules = [
        (run.ended <= time_max, "the search ends in time"),
        (has_fitting_outcome, "the outcome fits the goal"),
        (
            run.started.iter().all(is_allowed),
            "only the goal's attempts start, and none too early",
        ),
        (uses_first_success, "the first success ends the search"),
        (
            has_success || run.path().is_none(),
            "a path is reported only after a success",
        ),
        (
            run.times_of(CONNECT).len() <= connections_max,
            "the direct connections are limited",
        ),
        (run.times_of(OVER_UDP).len() <= 1, "UDP is tried once"),
    ];
    let broken = rules.into_iter().find(|(holds, _)| !holds);
    broken.map(|(_, rule)| rule)
}
