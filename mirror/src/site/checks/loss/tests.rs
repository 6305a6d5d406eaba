//! What is accepted, and what is said of the rest.

use super::*;

const fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn lacking(revisions: u64, unheard: u64, since: u64) -> Lacking {
    Lacking {
        revisions: Some(revisions),
        unheard: Some(s(unheard)),
        since: Some(s(since)),
    }
}

fn why(lacking: &Lacking, accepted: Loss) -> String {
    let refused = lacking.judge(Some(accepted)).unwrap_err();
    format!("{}; {}", refused.why, refused.what_to_do)
}

#[test]
fn revisions_alone_bound_nothing_that_a_silent_home_may_have_written() {
    // Right after the home was killed.
    assert!(lacking(7, 3, 4).judge(Some(Loss::Revisions(7))).is_ok());
    // Ten minutes of a cut, the home writing all the time: nothing of it was heard of.
    let silent = lacking(0, 600, 601);
    let told = why(&silent, Loss::Revisions(1000));
    assert!(told.contains("not responded for 600 s"), "{told}");
    assert!(told.contains("--accept-loss 1000revs,12m"), "{told}");
    assert!(silent.judge(Some(Loss::Both(1000, s(720)))).is_ok());
    assert!(silent.judge(Some(Loss::Age(s(720)))).is_ok());
    assert!(silent.judge(Some(Loss::Any)).is_ok());
}

#[test]
fn a_standby_that_is_behind_a_home_that_answers_lacks_what_is_counted() {
    let behind = lacking(900, 1, 60);
    assert!(behind.judge(Some(Loss::Revisions(900))).is_ok());
    assert!(why(&behind, Loss::Revisions(899)).contains("raise --accept-loss"));
    assert!(why(&behind, Loss::Both(899, s(60))).contains("raise --accept-loss"));
    assert!(why(&behind, Loss::Both(900, s(59))).contains("raise --accept-loss"));
    assert!(why(&behind, Loss::Age(s(59))).contains("raise --accept-loss"));
}

#[test]
fn what_is_not_known_is_covered_by_any_loss_alone() {
    let unknown = Lacking {
        revisions: None,
        unheard: None,
        since: None,
    };
    for accepted in [
        Loss::Revisions(u64::MAX),
        Loss::Age(Duration::MAX),
        Loss::Both(u64::MAX, Duration::MAX),
    ] {
        assert!(why(&unknown, accepted).contains("--accept-loss any"));
    }
    assert!(unknown.judge(Some(Loss::Any)).is_ok());
    assert!(unknown.judge(None).is_err());
}
