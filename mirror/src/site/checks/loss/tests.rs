//! What is accepted, and what is said of the rest.

use super::*;

const fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn loss(revisions: u64, no_contact: u64, since: u64) -> PossibleLoss {
    PossibleLoss {
        revisions: Some(revisions),
        no_contact_for: Some(s(no_contact)),
        since: Some(s(since)),
    }
}

fn refusal(loss: &PossibleLoss, accepted: Loss) -> String {
    let refused = loss.check(Some(accepted)).unwrap_err();
    format!("{}; {}", refused.reason, refused.fix)
}

#[test]
fn revision_limit_is_not_enough_after_a_long_outage() {
    // Right after the home was killed.
    assert!(loss(7, 3, 4).check(Some(Loss::Revisions(7))).is_ok());
    // Ten minutes of a cut, the home writing all the time: nothing of it was heard of.
    let silent = loss(0, 600, 601);
    let message = refusal(&silent, Loss::Revisions(1000));
    assert!(message.contains("not responded for 600 s"), "{message}");
    assert!(message.contains("--accept-loss 1000revs,12m"), "{message}");
    assert!(silent.check(Some(Loss::Both(1000, s(720)))).is_ok());
    assert!(silent.check(Some(Loss::Age(s(720)))).is_ok());
    assert!(silent.check(Some(Loss::Any)).is_ok());
}

#[test]
fn loss_above_either_limit_is_refused() {
    let behind = loss(900, 1, 60);
    assert!(behind.check(Some(Loss::Revisions(900))).is_ok());
    assert!(refusal(&behind, Loss::Revisions(899)).contains("raise --accept-loss"));
    assert!(refusal(&behind, Loss::Both(899, s(60))).contains("raise --accept-loss"));
    assert!(refusal(&behind, Loss::Both(900, s(59))).contains("raise --accept-loss"));
    assert!(refusal(&behind, Loss::Age(s(59))).contains("raise --accept-loss"));
}

#[test]
fn unknown_loss_needs_accept_loss_any() {
    let unknown = PossibleLoss {
        revisions: None,
        no_contact_for: None,
        since: None,
    };
    for accepted in [
        Loss::Revisions(u64::MAX),
        Loss::Age(Duration::MAX),
        Loss::Both(u64::MAX, Duration::MAX),
    ] {
        assert!(refusal(&unknown, accepted).contains("--accept-loss any"));
    }
    assert!(unknown.check(Some(Loss::Any)).is_ok());
    assert!(unknown.check(None).is_err());
}
