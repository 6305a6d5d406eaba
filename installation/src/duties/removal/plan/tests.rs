//! Tests the plan that removes a machine from an installation: its checks and the order of its steps, with scripted answers.

use super::*;
use crate::record::tests::machine;

/// Returns three machines in the home `us`, one machine in `eu`, and a witness. The last three machines run the arbiter's members.
fn record() -> Arc<Record> {
    let mut record = Record {
        first: "us".to_owned(),
        uses_arbiter_cluster: true,
        ..Record::default()
    };
    for (index, region) in ["us", "us", "us", "eu", "ap"].into_iter().enumerate() {
        let role = if index < 4 { Role::Site } else { Role::Witness };
        let mut new = machine(region, &format!("m{index}"), role);
        new.state.has_started = true;
        new.state.in_arbiter = index >= 2;
        record.machines.push(new);
    }
    Arc::new(record)
}

/// Returns the plan of the first machine's hub.
fn plan(record: &Arc<Record>, request: Request, commit: Commit, home: &str) -> Planner {
    Planner::new(Arc::new(Case {
        request,
        commit,
        me: record.machines[0].clone(),
        record: record.clone(),
        home: Some(home.to_owned()),
    }))
}

fn leave(record: &Arc<Record>, index: usize, commit: Commit) -> Planner {
    let request = Request::Leave(record.machines[index].clone());
    plan(record, request, commit, "us")
}

fn remove(record: &Arc<Record>, index: usize, is_stolen: bool) -> Planner {
    let key = record.machines[index].key.clone();
    let request = Request::Remove {
        caller: record.machines[1].clone(),
        removals: vec![Removal { key, is_stolen }],
    };
    plan(record, request, Commit::Normal, "us")
}

/// Returns the steps that follow `answer`, until the plan needs another answer or the result of a change.
#[track_caller]
fn steps(planner: &mut Planner, mut answer: Option<Answer>) -> Vec<Step> {
    let mut steps = Vec::new();
    while !matches!(steps.last(), Some(Step::Store(_))) {
        match planner.next(answer.take().as_ref()) {
            Next::Do(step) => steps.push(step),
            Next::Idle => break,
            unexpected => panic!("{unexpected:?}"),
        }
    }
    steps
}

#[track_caller]
fn end(planner: &mut Planner, answer: Option<Answer>) -> End {
    match planner.next(answer.as_ref()) {
        Next::End(end) => end,
        unexpected => panic!("{unexpected:?}"),
    }
}

fn member(kind: Kind, machine: &Machine) -> MemberInfo {
    MemberInfo {
        id: 1,
        name: machine.member_name(),
        peer_urls: Vec::new(),
        client_urls: vec![format!("https://{}", machine.client_address(kind))],
        is_learner: false,
    }
}

fn members(kind: Kind, machines: &[Machine]) -> Vec<MemberInfo> {
    machines
        .iter()
        .map(|machine| member(kind, machine))
        .collect()
}

fn quorum(kind: Kind, voters: &[Machine], others: usize) -> Option<Answer> {
    let view = View {
        cluster_id: 1,
        member_id: 1,
        members: members(kind, voters),
    };
    Some(Answer::Quorum(kind, Some(Quorum { view, others })))
}

fn voters(machines: &[Machine], respond: bool) -> Option<Answer> {
    let answers = machines.iter().map(|voter| (voter.clone(), respond));
    Some(Answer::Voters(answers.collect()))
}

fn standby(machine: &Machine, has_quorum: bool) -> Option<Answer> {
    let outlook = Outlook {
        has_quorum,
        ..Outlook::default()
    };
    Some(Answer::Standbys(vec![(machine.clone(), Some(outlook))]))
}

fn silent(machines: &[Machine]) -> Option<Answer> {
    let keys = machines.iter().map(|holder| holder.key.clone());
    Some(Answer::SilentSeats(keys.collect()))
}

#[test]
fn hub_that_leaves_hands_over_and_loses_its_deciding_member_before_the_record_changes() {
    let record = record();
    let site = &record.machines[..2];
    let mut planner = leave(&record, 0, Commit::Normal);
    assert_eq!(
        steps(&mut planner, None),
        [Step::Start(Call::ListHomeMembers)]
    );
    assert_eq!(
        steps(
            &mut planner,
            Some(Answer::HomeMembers(members(Kind::Site, site)))
        ),
        [Step::Start(Call::ProbeVoters(site[1..].to_vec()))]
    );
    assert_eq!(
        steps(&mut planner, voters(&site[1..], true)),
        [Step::Store(Commit::DryRun)]
    );
    planner.stored(Ok(Record::default()));
    assert_eq!(
        steps(&mut planner, None),
        [
            Step::HandOver,
            Step::Start(Call::FindQuorum(Kind::Site, site[0].clone().into()))
        ]
    );
    assert_eq!(
        steps(&mut planner, quorum(Kind::Site, site, 1)),
        [Step::Start(Call::RemoveMember(member(
            Kind::Site,
            &site[0]
        )))]
    );
    assert_eq!(
        steps(&mut planner, Some(Answer::MemberRemoved(Ok(())))),
        [Step::Store(Commit::Normal)]
    );
    planner.stored(Ok(Record::default()));
    assert!(end(&mut planner, None).is_ok());
}

#[test]
fn member_stays_in_a_cluster_that_has_a_quorum_without_it() {
    let record = record();
    let mut planner = leave(&record, 4, Commit::Normal);
    steps(&mut planner, None);
    steps(&mut planner, silent(&[]));
    planner.stored(Ok(Record::default()));
    steps(&mut planner, None);
    assert_eq!(
        steps(
            &mut planner,
            quorum(Kind::Arbiter, &record.machines[2..], 2)
        ),
        [Step::Store(Commit::Normal)]
    );
}

#[test]
fn dry_run_and_failed_trial_end_before_anything_changes() {
    let record = record();
    for (commit, trial) in [
        (Commit::DryRun, Ok(Record::default())),
        (Commit::Normal, Err(Refusal::Removed)),
    ] {
        let mut planner = leave(&record, 4, commit);
        steps(&mut planner, None);
        assert_eq!(
            steps(&mut planner, silent(&[])),
            [Step::Store(Commit::DryRun)]
        );
        planner.stored(trial);
        assert_eq!(end(&mut planner, None).is_ok(), commit == Commit::DryRun);
    }
}

#[test]
fn both_checks_must_pass_and_the_first_obstacle_refuses() {
    let record = record();
    let site = &record.machines[..3];
    let begin = || {
        let mut planner = remove(&record, 2, false);
        assert_eq!(
            steps(&mut planner, None),
            [Call::ListHomeMembers, Call::FindSilentSeats].map(Step::Start)
        );
        steps(
            &mut planner,
            Some(Answer::HomeMembers(members(Kind::Site, site))),
        );
        planner
    };
    let mut planner = begin();
    assert!(steps(&mut planner, voters(&site[..2], true)).is_empty());
    assert_eq!(
        steps(&mut planner, silent(&[])),
        [Step::Store(Commit::DryRun)]
    );

    let refusal = end(&mut begin(), voters(&site[..2], false)).unwrap_err();
    assert!(
        refusal
            .to_string()
            .contains("the home would have no majority"),
        "{refusal}"
    );
}

#[test]
fn hub_removes_neither_itself_nor_the_last_hub_of_the_home() {
    let record = record();
    let refusal = end(&mut remove(&record, 0, true), None).unwrap_err();
    assert!(matches!(refusal, Refusal::Unavailable(_)), "{refusal}");
    let request = Request::Leave(record.machines[3].clone());
    let refusal = end(&mut plan(&record, request, Commit::Normal, "eu"), None).unwrap_err();
    assert!(
        refusal.to_string().contains("the last hub of the home"),
        "{refusal}"
    );
}

#[test]
fn voter_of_the_arbiter_stays_while_another_seat_is_silent() {
    let record = record();
    let holder = &record.machines[2];
    let standby_hub = &record.machines[3];
    let begin = || {
        let mut planner = remove(&record, 4, false);
        steps(&mut planner, None);
        assert_eq!(
            steps(&mut planner, silent(&record.machines[2..3])),
            [Step::Start(Call::AskStandbys(vec![standby_hub.clone()]))]
        );
        planner
    };
    let refusal = end(&mut begin(), standby(standby_hub, false)).unwrap_err();
    assert!(
        refusal.to_string().contains("all writes would stop"),
        "{refusal}"
    );
    for responds in [false, true] {
        let mut planner = begin();
        assert_eq!(
            steps(&mut planner, standby(standby_hub, true)),
            [Step::Start(Call::ProbeHolder(holder.clone().into()))]
        );
        let answer = Answer::Holder(holder.clone().into(), responds);
        let refusal = end(&mut planner, Some(answer)).unwrap_err();
        // If the silent holder's node responds, its member is still joining, so a later attempt may succeed.
        assert_eq!(matches!(refusal, Refusal::Unavailable(_)), responds);
    }
}

#[test]
fn only_voter_of_the_arbiter_cannot_leave_but_can_be_removed() {
    let record = record();
    let mut leaving = leave(&record, 4, Commit::Normal);
    let mut removed = remove(&record, 4, false);
    for planner in [&mut leaving, &mut removed] {
        steps(planner, None);
        steps(planner, silent(&record.machines[2..4]));
    }
    let works = || standby(&record.machines[3], true);
    let refusal = end(&mut leaving, works()).unwrap_err();
    assert!(
        refusal.to_string().contains("only working member"),
        "{refusal}"
    );
    assert_eq!(steps(&mut removed, works()), [Step::Store(Commit::DryRun)]);
}

#[test]
fn thief_cannot_prevent_its_removal_through_the_arbiter() {
    let record = record();
    let failure = || Some(Answer::MemberRemoved(Err("no quorum".to_owned())));
    let remove_member = |planner: &mut Planner| {
        planner.stored(Ok(Record::default()));
        steps(planner, None);
        steps(planner, quorum(Kind::Arbiter, &record.machines[2..4], 1));
    };
    let mut stolen = remove(&record, 3, true);
    assert_eq!(steps(&mut stolen, None), [Step::Store(Commit::DryRun)]);
    remove_member(&mut stolen);
    assert_eq!(
        steps(&mut stolen, failure()),
        [
            Step::AbandonCalls("no quorum".to_owned()),
            Step::Store(Commit::Normal)
        ]
    );

    let mut retired = remove(&record, 3, false);
    steps(&mut retired, None);
    steps(&mut retired, silent(&[]));
    remove_member(&mut retired);
    std::assert_matches!(end(&mut retired, failure()), Err(Refusal::Unavailable(_)));
}
