//! Tests the state machine that decides whether a site is the home or a standby.
//!
//! Each test applies events to one site's machine, and compares the commands that it returns.

use super::*;

fn config(name: &str) -> MachineConfig {
    let hubs = |name: &str| (name.to_owned(), vec![format!("{name}:0")]);
    MachineConfig {
        region: name.to_owned(),
        configured_home: "a".to_owned(),
        cluster_id: 7,
        sites: ["a", "b", "c"].map(hubs).into(),
    }
}

fn at(revision: i64) -> Revision {
    Revision::new(revision)
}

/// Returns site `a` as the home of epoch 1, and its record, written at revision 5.
fn leading() -> (Machine, Topology) {
    let mut site = Machine::new(config("a"));
    site.apply(Event::Started(Epoch::ZERO, None));
    site.apply(Event::Read(None, at(4)));
    let first = match &site.apply(Event::PeersQueried)[..] {
        [Command::Write { record, .. }] => record.clone(),
        other => panic!("{other:?}"),
    };
    site.apply(Event::WriteFinished(WriteOutcome::Applied(at(5))));
    site.apply(Event::Persisted(Epoch::FIRST));
    let set_role = site.apply(Event::Promoted);
    assert_eq!(set_role, [Command::SetRole(Role::Leading(first.clone()))]);
    (site, first)
}

fn rewrite(record: &Topology) -> Command {
    Command::Write {
        record: record.with_phase(Phase::Open),
        expect: Revision::ZERO,
        takes_over: false,
    }
}

#[test]
fn stale_read_is_repeated_once() {
    let (mut site, first) = leading();
    assert_eq!(site.apply(Event::Read(None, at(4))), [Command::Read]);
    let same = Some((first.clone(), at(5)));
    assert_eq!(site.apply(Event::Read(same, at(7))), []);
    // Two stale reads in a row mean that etcd was restored.
    assert_eq!(site.apply(Event::Read(None, at(3))), [Command::Read]);
    assert_eq!(site.apply(Event::Read(None, at(3))), [rewrite(&first)]);
}

#[test]
fn home_pauses_when_it_finds_a_foreign_record() {
    let (mut site, first) = leading();
    let to = "b".to_owned();
    let id = "another's".to_owned();
    let fenced = first.with_phase(Phase::Fenced {
        to: to.clone(),
        id: id.clone(),
    });
    let rollback = Command::Write {
        record: fenced.with_phase(Phase::Open),
        expect: at(9),
        takes_over: false,
    };
    let read = Event::Read(Some((fenced.clone(), at(9))), at(9));
    let stops = Command::SetRole(Role::Paused(fenced.clone()));
    assert_eq!(site.clone().apply(read), [stops, rollback]);
    // After a hand-over by another hub, the site drains and then mirrors.
    let handed = fenced.with_phase(Phase::HandedOver { to, id });
    let commands = site.apply(Event::Read(Some((handed.clone(), at(9))), at(9)));
    assert!(commands.contains(&Command::SetRole(Role::Paused(handed.clone()))));
    assert_eq!(commands.last(), Some(&Command::Drain));
    assert_eq!(site.apply(Event::Drained(at(9))), [Command::Read]);
    let follows = site.apply(Event::Read(Some((handed, at(9))), at(9)));
    assert_eq!(follows.last(), Some(&Command::StartMirror));
}

#[test]
fn second_demotion_restarts_the_drain() {
    let (mut site, first) = leading();
    let second = first.successor("b", at(9), true);
    let third = second.successor("c", at(10), true);
    for record in [second, third] {
        let commands = site.apply(Event::PeerRecord(record));
        assert_eq!(commands.last(), Some(&Command::Drain));
    }
    assert_eq!(site.apply(Event::Drained(at(9))), [Command::Read]);
}

#[test]
fn saved_record_is_rewritten_only_after_querying_peers() {
    let (_, first) = leading();
    let mut site = Machine::new(config("a"));
    site.apply(Event::Started(Epoch::FIRST, Some(first.clone())));
    assert_eq!(site.apply(Event::Read(None, at(9))), []);
    assert_eq!(site.apply(Event::PeersQueried), [rewrite(&first)]);
}

#[test]
fn home_recovers_its_record_from_peers() {
    let (_, first) = leading();
    let mut site = Machine::new(config("a"));
    site.apply(Event::Started(Epoch::FIRST, None));
    assert_eq!(site.apply(Event::Read(None, at(9))), []);
    // No peer responded in time, so the site is a standby until a peer responds.
    let set_role = site.apply(Event::PeersQueried);
    assert_eq!(set_role.last(), Some(&Command::StartMirror));
    assert_eq!(
        site.apply(Event::PeerRecord(first.clone())),
        [Command::StopMirror]
    );
    assert_eq!(site.apply(Event::MirrorStopped), [Command::Read]);
    assert_eq!(site.apply(Event::Read(None, at(9))), [rewrite(&first)]);
}

#[test]
fn empty_cluster_does_not_replace_the_home() {
    let (_, first) = leading();
    let mut site = Machine::new(config("a"));
    site.apply(Event::Started(Epoch::FIRST, Some(first.clone())));
    site.apply(Event::PeersQueried);
    let commands = site.apply(Event::Read(None, EMPTY_REVISION));
    let set_role = Command::SetRole(Role::Standby(first));
    assert_eq!(commands, [set_role, Command::StartMirror]);
}

/// Returns site `b`, and the record that hands over to it.
fn successor() -> (Machine, Topology) {
    let (_, first) = leading();
    let to = "b".to_owned();
    let id = "m".to_owned();
    let mut site = Machine::new(config("b"));
    site.apply(Event::Started(Epoch::FIRST, Some(first.clone())));
    (site, first.with_phase(Phase::HandedOver { to, id }))
}

#[test]
fn restarted_successor_queries_peers_before_taking_over() {
    let (mut site, handed) = successor();
    let read = || Event::Read(Some((handed.clone(), at(9))), at(9));
    assert_eq!(site.apply(read()), []);
    assert_eq!(site.stage(), Stage::QueryingPeers);
    // The former home has failed over to itself in the meantime.
    let mut late = site.clone();
    let taken = handed.successor("a", at(10), true);
    assert_eq!(
        late.apply(Event::PeerRecord(taken)).last(),
        Some(&Command::Read)
    );
    assert_eq!(late.apply(read()).last(), Some(&Command::StartMirror));
    assert_eq!(late.apply(Event::PeersQueried), []);
    // No peer reports a newer epoch.
    assert_eq!(site.apply(Event::PeersQueried), [Command::StopMirror]);
    assert_eq!(site.apply(Event::MirrorStopped), [Command::Read]);
    let takes = site.apply(read());
    std::assert_matches!(
        &takes[..],
        [Command::Write {
            takes_over: true,
            ..
        }]
    );
}

#[test]
fn running_successor_takes_over_immediately() {
    let (mut site, handed) = successor();
    let (_, first) = leading();
    site.apply(Event::PeersQueried);
    let follows = site.apply(Event::Read(Some((first, at(5))), at(8)));
    assert_eq!(follows.last(), Some(&Command::StartMirror));
    let taken = site.apply(Event::Read(Some((handed, at(9))), at(9)));
    assert_eq!(taken, [Command::StopMirror]);
}

#[test]
fn site_follows_the_known_home_while_its_etcd_is_down() {
    let (_, first) = leading();
    let set_role = |record: &Topology| [Command::SetRole(Role::Standby(record.clone()))];
    // The site learns of the home from its state file.
    let mut site = Machine::new(config("b"));
    site.apply(Event::Started(Epoch::FIRST, Some(first.clone())));
    assert_eq!(site.apply(Event::ReadFailed), set_role(&first));
    assert_eq!(site.apply(Event::ReadFailed), []);
    // The site learns of the home from a peer.
    let mut site = Machine::new(config("b"));
    site.apply(Event::Started(Epoch::FIRST, None));
    assert_eq!(site.apply(Event::ReadFailed), []);
    assert_eq!(
        site.apply(Event::PeerRecord(first.clone())),
        set_role(&first)
    );
    let follows = site.apply(Event::Read(Some((first.clone(), at(5))), at(8)));
    assert_eq!(follows.last(), Some(&Command::StartMirror));
    // The home itself waits for its cluster.
    let mut home = Machine::new(config("a"));
    home.apply(Event::Started(Epoch::FIRST, Some(first)));
    assert_eq!(home.apply(Event::ReadFailed), []);
}

#[test]
fn changed_site_list_is_written_once() {
    let (_, first) = leading();
    let mut now = config("a");
    now.sites.insert("d".to_owned(), vec!["d:7470".to_owned()]);
    let sites = now.sites.clone();
    let mut site = Machine::new(now);
    site.apply(Event::Started(Epoch::FIRST, Some(first.clone())));
    site.apply(Event::PeersQueried);
    let written = match &site.apply(Event::Read(Some((first.clone(), at(5))), at(9)))[..] {
        [Command::Write { record, expect, .. }] if *expect == at(5) => record.clone(),
        other => panic!("{other:?}"),
    };
    assert_eq!((written.epoch, &written.sites), (first.epoch, &sites));
    assert!(written.supersedes(&first));
    assert_eq!(
        site.apply(Event::WriteFinished(WriteOutcome::Applied(at(10)))),
        [Command::Promote]
    );
    let set_role = site.apply(Event::Promoted);
    assert_eq!(set_role, [Command::SetRole(Role::Leading(written))]);
    // A different list from another hub of this site is not overwritten again.
    let foreign = first.with_phase(Phase::Open).with_phase(Phase::Open);
    let set_role = site.apply(Event::Read(Some((foreign.clone(), at(11))), at(11)));
    assert_eq!(
        set_role.last(),
        Some(&Command::SetRole(Role::Leading(foreign)))
    );
}

#[test]
fn standby_restarts_its_mirror_for_a_newer_epoch() {
    let (_, first) = leading();
    let mut site = Machine::new(config("c"));
    site.apply(Event::Started(Epoch::FIRST, Some(first.clone())));
    let follows = site.apply(Event::Read(Some((first.clone(), at(5))), at(9)));
    assert_eq!(follows.last(), Some(&Command::StartMirror));
    let next = first.successor("b", at(8), true);
    let commands = site.apply(Event::PeerRecord(next.clone()));
    let set_role = Command::SetRole(Role::Standby(next.clone()));
    assert_eq!(
        commands,
        [set_role, Command::Persist(next), Command::StartMirror]
    );
}

#[test]
fn every_failure_before_the_hand_over_resumes_writes_without_waiting_for_the_cluster() {
    let resumes = |site: &Machine| {
        let failures = [
            Event::SwitchoverAborted,
            Event::WriteFinished(WriteOutcome::Unknown),
            Event::WriteFinished(WriteOutcome::Rejected),
        ];
        failures.map(|event| {
            let commands = site.clone().apply(event);
            matches!(commands.first(), Some(Command::SetRole(Role::Leading(_))))
        })
    };
    let (mut site, _) = leading();
    let to = "b".to_owned();
    let id = "m".to_owned();
    site.apply(Event::Switchover { to, id });
    assert_eq!(resumes(&site), [true; 3], "while the fence is written");
    site.apply(Event::WriteFinished(WriteOutcome::Applied(at(6))));
    assert!(resumes(&site)[0], "while draining");
    site.apply(Event::Drained(at(6)));
    site.apply(Event::Mirrored(at(6)));
    assert_eq!(
        resumes(&site),
        [false, false, true],
        "while the hand-over is written"
    );
}
