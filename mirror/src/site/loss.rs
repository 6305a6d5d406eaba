//! Compares what a failover may lose with what the operator accepts.

use std::time::Duration;

use super::progress::{Refused, refuse};

/// After this long without contact, the home may have any number of unknown revisions. The home is polled
/// every second, with a timeout of five seconds.
const COUNT_VALID_FOR: Duration = Duration::from_secs(10);

/// The loss that an operator accepts in a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// At most this many revisions. Requires recent contact with the home.
    Revisions(u64),
    /// The writes of at most this much time.
    Age(Duration),
    /// Both limits. The first applies only to revisions that are known to be missing.
    Both(u64, Duration),
    /// Any loss, even an unknown one or a whole epoch.
    Any,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PossibleLoss {
    /// Revisions that are known to be missing.
    pub(super) revisions: Option<u64>,
    pub(super) no_contact_for: Option<Duration>,
    /// Time since the standby was last up to date.
    pub(super) since: Option<Duration>,
}

impl PossibleLoss {
    pub(super) fn describe(&self) -> String {
        let time = match self.since {
            Some(since) => format!("up to {:.1} s of writes may be lost", since.as_secs_f64()),
            None => "an unknown number of writes may be lost".to_owned(),
        };
        match self.revisions {
            Some(0) => time,
            Some(lag) => format!("{time}, including {lag} revisions that are known to be missing"),
            None => format!("{time}: the home has not responded since this hub started"),
        }
    }

    pub(super) fn check(&self, accepted: Option<Loss>) -> Result<(), Refused> {
        let in_time = |limit| self.since.is_some_and(|since| since <= limit);
        let in_count = |limit| self.revisions.is_some_and(|lag| lag <= limit);
        let is_count_valid = self
            .since
            .is_some_and(|since| self.no_contact_for.unwrap_or(since) <= COUNT_VALID_FOR);
        let mut reason = self.describe();
        match accepted {
            Some(Loss::Any) => return Ok(()),
            Some(Loss::Age(time)) if in_time(time) => return Ok(()),
            Some(Loss::Both(count, time)) if in_count(count) && in_time(time) => return Ok(()),
            Some(Loss::Revisions(_)) if !is_count_valid => {
                reason += ", and their revisions cannot be counted without contact with the home"
            }
            Some(Loss::Revisions(count)) if in_count(count) => return Ok(()),
            _ => {}
        }
        // The time keeps growing, so leave at least 30 s to repeat the command.
        let seconds = self
            .since
            .map(|since| (since.as_secs() + 31).next_multiple_of(10));
        let enough = seconds.map_or("any".to_owned(), |seconds| format!("{seconds}s"));
        refuse(
            reason,
            format!("To accept this, add `--accept-loss {enough}`"),
        )
    }
}

#[cfg(test)]
mod tests {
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
        // The home may have kept writing during a partition of ten minutes.
        let outage = loss(0, 600, 601);
        let message = refusal(&outage, Loss::Revisions(1000));
        assert!(message.contains("cannot be counted"), "{message}");
        assert!(message.contains("--accept-loss 640s"), "{message}");
        assert!(outage.check(Some(Loss::Both(1000, s(720)))).is_ok());
        assert!(outage.check(Some(Loss::Age(s(720)))).is_ok());
        assert!(outage.check(Some(Loss::Any)).is_ok());
    }

    #[test]
    fn loss_above_either_limit_is_refused() {
        let behind = loss(900, 1, 60);
        assert!(behind.check(Some(Loss::Revisions(900))).is_ok());
        assert!(refusal(&behind, Loss::Revisions(899)).contains("--accept-loss 100s"));
        assert!(refusal(&behind, Loss::Both(899, s(60))).contains("--accept-loss 100s"));
        assert!(refusal(&behind, Loss::Both(900, s(59))).contains("--accept-loss 100s"));
        assert!(refusal(&behind, Loss::Age(s(59))).contains("--accept-loss 100s"));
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
}
