//! Goal: a home whose own record is gone, or is another's, neither stops for ever nor leads by it.
//! Method: one site, event by event, and what it commands.

use super::*;

fn at(revision: i64) -> Revision {
    Revision::new(revision)
}

/// The site `a`, home in epoch 1 by the record at revision 5; and that record.
fn leading() -> (Site, Topology) {
    let mut site = Site::new(facts("a"));
    site.apply(Event::Started(0, None));
    site.apply(Event::Read(None, at(4)));
    let first = match &site.apply(Event::PeersAsked)[..] {
        [Command::Write { record, .. }] => record.clone(),
        other => panic!("{other:?}"),
    };
    site.apply(Event::Wrote(Wrote::Taken(at(5))));
    site.apply(Event::Persisted(1));
    let stands = site.apply(Event::Promoted);
    assert_eq!(stands, [Command::Stand(Posture::Leading(first.clone()))]);
    (site, first)
}

fn again(record: &Topology) -> Command {
    Command::Write {
        record: record.at(Phase::Open),
        expect: Revision::ZERO,
        takes: false,
    }
}

#[test]
fn a_home_whose_record_is_deleted_writes_it_again_and_leads_on() {
    let (mut site, first) = leading();
    assert_eq!(site.apply(Event::Read(None, at(9))), [again(&first)]);
    let stands = site.apply(Event::Wrote(Wrote::Taken(at(10))));
    let written = first.at(Phase::Open);
    assert_eq!(stands, [Command::Stand(Posture::Leading(written))]);
}

#[test]
fn a_read_from_before_the_last_write_is_made_again_before_it_is_believed() {
    let (mut site, first) = leading();
    assert_eq!(site.apply(Event::Read(None, at(4))), [Command::Read]);
    let same = Some((first.clone(), at(5)));
    assert_eq!(site.apply(Event::Read(same, at(7))), []);
    // Read twice, it is so: the cluster was restored from before the record.
    assert_eq!(site.apply(Event::Read(None, at(3))), [Command::Read]);
    assert_eq!(site.apply(Event::Read(None, at(3))), [again(&first)]);
}

#[test]
fn a_home_that_reads_a_record_it_has_not_written_stops_before_it_decides() {
    let (mut site, first) = leading();
    let (to, id) = ("b".to_owned(), "another's".to_owned());
    let fenced = first.at(Phase::Fenced {
        to: to.clone(),
        id: id.clone(),
    });
    let undone = Command::Write {
        record: fenced.at(Phase::Open),
        expect: at(9),
        takes: false,
    };
    let read = Event::Read(Some((fenced.clone(), at(9))), at(9));
    let stops = Command::Stand(Posture::Holding(fenced.clone()));
    assert_eq!(site.clone().apply(read), [stops, undone]);
    // Handed over by another hub, it answers what is in flight, and then mirrors.
    let handed = fenced.at(Phase::Handed { to, id });
    let commands = site.apply(Event::Read(Some((handed.clone(), at(9))), at(9)));
    assert!(commands.contains(&Command::Stand(Posture::Holding(handed.clone()))));
    assert_eq!(commands.last(), Some(&Command::Drain));
    assert_eq!(site.apply(Event::Drained(at(9))), [Command::Read]);
    let follows = site.apply(Event::Read(Some((handed, at(9))), at(9)));
    assert_eq!(follows.last(), Some(&Command::StartMirror));
}

#[test]
fn after_a_restart_the_record_that_was_kept_is_written_again_once_peers_were_asked() {
    let (_, first) = leading();
    let mut site = Site::new(facts("a"));
    site.apply(Event::Started(1, Some(first.clone())));
    assert_eq!(site.apply(Event::Read(None, at(9))), []);
    assert_eq!(site.apply(Event::PeersAsked), [again(&first)]);
}

#[test]
fn a_home_without_a_kept_record_takes_the_word_of_others_that_it_is_home() {
    let (_, first) = leading();
    let mut site = Site::new(facts("a"));
    site.apply(Event::Started(1, None));
    assert_eq!(site.apply(Event::Read(None, at(9))), []);
    // Nobody has told in time: it stands by, until somebody does.
    let stands = site.apply(Event::PeersAsked);
    assert_eq!(stands.last(), Some(&Command::StartMirror));
    assert_eq!(
        site.apply(Event::Heard(first.clone())),
        [Command::StopMirror]
    );
    assert_eq!(site.apply(Event::MirrorStopped), [Command::Read]);
    assert_eq!(site.apply(Event::Read(None, at(9))), [again(&first)]);
}

#[test]
fn a_cluster_that_nothing_was_written_to_is_not_the_home() {
    let (_, first) = leading();
    let mut site = Site::new(facts("a"));
    site.apply(Event::Started(1, Some(first.clone())));
    site.apply(Event::PeersAsked);
    let commands = site.apply(Event::Read(None, EMPTY));
    let stands = Command::Stand(Posture::StandingBy(first));
    assert_eq!(commands, [stands, Command::StartMirror]);
}

/// The site `b` with the home handed over to it by `a` at revision 9, and that record.
fn heir() -> (Site, Topology) {
    let (_, first) = leading();
    let (to, id) = ("b".to_owned(), "m".to_owned());
    let mut site = Site::new(facts("b"));
    site.apply(Event::Started(1, Some(first.clone())));
    (site, first.at(Phase::Handed { to, id }))
}

#[test]
fn what_was_handed_over_is_taken_after_a_restart_once_the_others_were_asked() {
    let (mut site, handed) = heir();
    let read = || Event::Read(Some((handed.clone(), at(9))), at(9));
    assert_eq!(site.apply(read()), []);
    assert_eq!(site.stage(), Stage::Asking);
    // The home that gave it away was made to take it back: what is said counts.
    let mut late = site.clone();
    let taken = handed.succeeded("a", at(10), true);
    assert_eq!(late.apply(Event::Heard(taken)).last(), Some(&Command::Read));
    assert_eq!(late.apply(read()).last(), Some(&Command::StartMirror));
    assert_eq!(late.apply(Event::PeersAsked), []);
    // Nobody says so.
    assert_eq!(site.apply(Event::PeersAsked), [Command::StopMirror]);
    assert_eq!(site.apply(Event::MirrorStopped), [Command::Read]);
    let takes = site.apply(read());
    assert!(matches!(&takes[..], [Command::Write { takes: true, .. }]));
}

#[test]
fn what_is_handed_over_to_a_site_that_has_asked_is_taken_at_once() {
    let (mut site, handed) = heir();
    let (_, first) = leading();
    site.apply(Event::PeersAsked);
    let follows = site.apply(Event::Read(Some((first, at(5))), at(8)));
    assert_eq!(follows.last(), Some(&Command::StartMirror));
    let taken = site.apply(Event::Read(Some((handed, at(9))), at(9)));
    assert_eq!(taken, [Command::StopMirror]);
}

#[test]
fn a_site_whose_cluster_is_silent_stands_by_the_home_that_it_knows_of() {
    let (_, first) = leading();
    let stands = |record: &Topology| [Command::Stand(Posture::StandingBy(record.clone()))];
    // By what it has kept.
    let mut site = Site::new(facts("b"));
    site.apply(Event::Started(1, Some(first.clone())));
    assert_eq!(site.apply(Event::ReadFailed), stands(&first));
    assert_eq!(site.apply(Event::ReadFailed), []);
    // Or by what it hears.
    let mut site = Site::new(facts("b"));
    site.apply(Event::Started(1, None));
    assert_eq!(site.apply(Event::ReadFailed), []);
    assert_eq!(site.apply(Event::Heard(first.clone())), stands(&first));
    let follows = site.apply(Event::Read(Some((first.clone(), at(5))), at(8)));
    assert_eq!(follows.last(), Some(&Command::StartMirror));
    // The home itself waits for its cluster.
    let mut home = Site::new(facts("a"));
    home.apply(Event::Started(1, Some(first)));
    assert_eq!(home.apply(Event::ReadFailed), []);
}

#[test]
fn a_home_that_is_told_other_sites_writes_them_into_the_record_once() {
    let (_, first) = leading();
    let mut now = facts("a");
    now.sites.insert("d".to_owned(), vec!["d:7470".to_owned()]);
    let sites = now.sites.clone();
    let mut site = Site::new(now);
    site.apply(Event::Started(1, Some(first.clone())));
    site.apply(Event::PeersAsked);
    let told = match &site.apply(Event::Read(Some((first.clone(), at(5))), at(9)))[..] {
        [Command::Write { record, expect, .. }] if *expect == at(5) => record.clone(),
        other => panic!("{other:?}"),
    };
    assert_eq!((told.epoch, &told.sites), (first.epoch, &sites));
    assert!(told.supersedes(&first), "or nobody would take it in");
    assert_eq!(
        site.apply(Event::Wrote(Wrote::Taken(at(10)))),
        [Command::Promote]
    );
    let stands = site.apply(Event::Promoted);
    assert_eq!(stands, [Command::Stand(Posture::Leading(told))]);
    // Another process of this site, with other sites, is not written against for ever.
    let other = first.at(Phase::Open).at(Phase::Open);
    let stands = site.apply(Event::Read(Some((other.clone(), at(11))), at(11)));
    assert_eq!(
        stands.last(),
        Some(&Command::Stand(Posture::Leading(other)))
    );
}

#[test]
fn a_site_that_follows_begins_its_mirror_by_the_record_of_a_higher_epoch() {
    let (_, first) = leading();
    let mut site = Site::new(facts("c"));
    site.apply(Event::Started(1, Some(first.clone())));
    let follows = site.apply(Event::Read(Some((first.clone(), at(5))), at(9)));
    assert_eq!(follows.last(), Some(&Command::StartMirror));
    let next = first.succeeded("b", at(8), true);
    let commands = site.apply(Event::Heard(next.clone()));
    let stands = Command::Stand(Posture::StandingBy(next.clone()));
    assert_eq!(
        commands,
        [stands, Command::Persist(next), Command::StartMirror]
    );
}

#[test]
fn every_failure_before_the_hand_over_resumes_writes_without_waiting_for_the_cluster() {
    let resumes = |site: &Site| {
        let failures = [
            Event::PauseOver,
            Event::Wrote(Wrote::Unknown),
            Event::Wrote(Wrote::Rejected),
        ];
        failures.map(|event| {
            let commands = site.clone().apply(event);
            matches!(commands.first(), Some(Command::Stand(Posture::Leading(_))))
        })
    };
    let (mut site, _) = leading();
    let (to, id) = ("b".to_owned(), "m".to_owned());
    site.apply(Event::Switchover { to, id });
    assert_eq!(resumes(&site), [true; 3], "while the fence is written");
    site.apply(Event::Wrote(Wrote::Taken(at(6))));
    assert!(resumes(&site)[0], "while draining");
    site.apply(Event::Drained(at(6)));
    site.apply(Event::Mirrored(at(6)));
    assert_eq!(
        resumes(&site),
        [false, false, true],
        "while the hand-over is written"
    );
}
