//! Goal: the newest survivor is named, nothing is said of a cluster that serves, and the commands
//! are those that etcd takes. Method: surveys made by hand.

use super::*;

fn state(member_id: u64, committed: u64, revision: i64) -> MemberState {
    MemberState {
        cluster_id: 7,
        member_id,
        version: "3.6.16".to_owned(),
        raft_term: 9 - member_id,
        committed,
        applied: committed,
        revision,
        serves: false,
        leader: None,
        is_learner: false,
        db_bytes: 4096,
        errors: Vec::new(),
    }
}

fn member(id: u64) -> MemberInfo {
    MemberInfo {
        id,
        name: format!("m{id}"),
        peer_urls: vec![format!("http://10.0.0.{id}:2380")],
        client_urls: vec![format!("http://10.0.0.{id}:2379")],
        is_learner: false,
    }
}

fn survey(answers: Vec<Result<MemberState, String>>) -> Survey {
    let probes = answers
        .into_iter()
        .enumerate()
        .map(|(place, answer)| Probe {
            endpoint: format!("e{place}"),
            answer,
        });
    Survey {
        probes: probes.collect(),
        members: (1..=4).map(member).collect(),
    }
}

fn lost(survey: &Survey, standby: Option<i64>) -> QuorumLoss {
    match survey.verdict(standby.map(Revision::new)) {
        Ok(Verdict::Lost(lost)) => lost,
        other => panic!("{other:?}"),
    }
}

#[test]
fn highest_commit_index_wins_regardless_of_term() {
    let survey = survey(vec![
        Ok(state(1, 100, 90)),
        Err("no connection".to_owned()),
        Ok(state(3, 104, 93)),
    ]);
    let lost = lost(&survey, Some(91));
    assert_eq!((lost.voters, lost.quorum, lost.answered), (4, 3, 2));
    assert_eq!(lost.newest, 2);
    let behind = Behind {
        place: 0,
        entries: 4,
        revisions: 3,
    };
    assert_eq!(lost.behind, [behind]);
    assert_eq!(lost.standby_lacks, Some(2));
}

#[test]
fn a_standby_can_be_ahead_of_every_survivor() {
    let survey = survey(vec![Ok(state(1, 100, 90))]);
    assert_eq!(lost(&survey, Some(95)).standby_lacks, Some(-5));
    assert_eq!(lost(&survey, None).standby_lacks, None);
}

#[test]
fn ties_go_to_the_first_voter() {
    let mut learner = state(1, 100, 90);
    learner.is_learner = true;
    let survey = survey(vec![
        Ok(learner),
        Ok(state(2, 100, 90)),
        Ok(state(3, 100, 90)),
    ]);
    let lost = lost(&survey, None);
    assert_eq!((lost.newest, lost.answered), (1, 2));
}

#[test]
fn one_member_named_by_two_urls_counts_once() {
    let survey = survey(vec![Ok(state(1, 100, 90)), Ok(state(1, 100, 90))]);
    let lost = lost(&survey, None);
    assert_eq!((lost.answered, lost.behind.len()), (1, 0));
}

#[test]
fn only_a_linearizable_read_proves_a_quorum() {
    let remembers = MemberState {
        leader: Some(2),
        ..state(1, 100, 90)
    };
    // A leader that is only remembered, by a member or by itself, is none.
    let deposed = MemberState {
        leader: Some(2),
        ..state(2, 100, 90)
    };
    let lost_it = survey(vec![Ok(remembers.clone()), Ok(deposed)]);
    assert_eq!(lost(&lost_it, None).newest, 0);
    let serves = MemberState {
        serves: true,
        ..remembers
    };
    let verdict = survey(vec![Ok(state(3, 100, 90)), Ok(serves)]).verdict(None);
    assert_eq!(verdict, Ok(Verdict::Serving { leader: Some(2) }));
}

#[test]
fn no_response_and_mixed_clusters_are_errors() {
    let silent = survey(vec![Err("refused".to_owned())]);
    assert_eq!(silent.verdict(None), Err(SurveyError::NoResponse));
    let other = MemberState {
        cluster_id: 8,
        ..state(2, 100, 90)
    };
    let mixed = survey(vec![Ok(state(1, 100, 90)), Ok(other)]);
    let message = mixed.verdict(None).expect_err("two clusters").to_string();
    assert!(
        message.contains("e0 is of cluster 7, e1 of cluster 8"),
        "{message}"
    );
}

#[test]
fn commands_match_the_etcd_version() {
    let (member, mut seen) = (member(3), state(3, 104, 93));
    let rebuild = |seen: &MemberState| {
        let rebuild = Rebuild {
            state: seen,
            member: Some(&member),
            data_dir: Some("/var/lib/etcd"),
        };
        rebuild.procedures().map(|procedure| procedure.commands.join("\n"))
    };
    let [force, restore] = rebuild(&seen);
    let start = "etcd --name=m3 --data-dir=/var/lib/etcd --initial-cluster=m3=http://10.0.0.3:2380 \
        --initial-advertise-peer-urls=http://10.0.0.3:2380 --listen-peer-urls=http://10.0.0.3:2380 \
        --listen-client-urls=http://10.0.0.3:2379 --advertise-client-urls=http://10.0.0.3:2379 \
        --force-new-cluster";
    assert!(force.lines().any(|line| line == start), "{force}");
    let new = "etcdutl snapshot restore /var/lib/etcd/member/snap/db --skip-hash-check --name=m3 \
        --data-dir=/var/lib/etcd.rebuilt --initial-cluster=m3=http://10.0.0.3:2380 \
        --initial-advertise-peer-urls=http://10.0.0.3:2380";
    assert!(restore.lines().any(|line| line == new), "{restore}");
    seen.version = "3.4.23".to_owned();
    let [_, restore] = rebuild(&seen);
    let old = "env ETCDCTL_API=3 etcdctl snapshot restore";
    assert!(restore.contains(old), "{restore}");
}
