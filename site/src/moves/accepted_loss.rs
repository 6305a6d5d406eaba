//! Compares what a failover may lose with the limit that the operator gave in `--accept-loss`.
//!
//! A standby may lack the home's last writes. `checks::failover` estimates that loss from the mirror's last contact with the home,
//! and refuses the failover unless the operator has accepted at least as much.

use std::time::Duration;

use crate::role::refusal::{Refusal, refuse};
use meridian_advice::Advice;

/// After this long without contact, the number of missing revisions counts as unknown. The home is polled
/// every second, with a timeout of five seconds.
const COUNT_VALID_FOR: Duration = Duration::from_secs(10);

/// The loss that an operator accepts in a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcceptedLoss {
    /// At most this many revisions. Requires recent contact with the home.
    Revisions(u64),
    /// Any writes, provided that the standby was up to date at most this long ago.
    Age(Duration),
    /// Both limits apply. The number of revisions counts only those that are known to be missing.
    Both(u64, Duration),
    /// Any loss, even an unknown loss or that of a whole epoch.
    Any,
}

/// What a standby may lack, according to its mirror.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PossibleLoss {
    /// Revisions that are known to be missing.
    pub(crate) revisions: Option<u64>,
    pub(crate) no_contact_for: Option<Duration>,
    /// Time since the standby was last up to date.
    pub(crate) staleness: Option<Duration>,
}

impl PossibleLoss {
    pub(crate) fn describe(&self) -> String {
        let time = match self.staleness {
            Some(staleness) => format!(
                "up to {:.1} s of writes may be lost",
                staleness.as_secs_f64()
            ),
            None => "an unknown number of writes may be lost".to_owned(),
        };
        match self.revisions {
            Some(0) => time,
            Some(lag) => format!("{time}, including {lag} revisions that are known to be missing"),
            None => format!("{time}: the home has not responded since this hub started"),
        }
    }

    /// Refuses unless the loss is within `accepted`. The refusal suggests a value that would be enough.
    pub(crate) fn check(&self, accepted: Option<AcceptedLoss>) -> Result<(), Refusal> {
        let in_time = |limit| self.staleness.is_some_and(|staleness| staleness <= limit);
        let in_count = |limit| self.revisions.is_some_and(|lag| lag <= limit);
        let is_count_valid = self
            .staleness
            .is_some_and(|staleness| self.no_contact_for.unwrap_or(staleness) <= COUNT_VALID_FOR);
        let mut reason = self.describe();
        match accepted {
            Some(AcceptedLoss::Any) => return Ok(()),
            Some(AcceptedLoss::Age(time)) if in_time(time) => return Ok(()),
            Some(AcceptedLoss::Both(count, time)) if in_count(count) && in_time(time) => {
                return Ok(());
            }
            Some(AcceptedLoss::Revisions(_)) if !is_count_valid => {
                reason += ", and their revisions cannot be counted without contact with the home"
            }
            Some(AcceptedLoss::Revisions(count)) if in_count(count) => return Ok(()),
            _ => {}
        }
        // The staleness keeps growing, so add at least 30 s for the operator to repeat the command.
        let seconds = self
            .staleness
            .map(|staleness| (staleness.as_secs() + 31).next_multiple_of(10));
        let enough = seconds.map_or("any".to_owned(), |seconds| format!("{seconds}s"));
        refuse(
            reason,
            format!(
                "If a machine of the home still runs, it may have those writes: run `{}` there. \
                 To accept the loss, add `--accept-loss {enough}`",
                Advice::RecoverDryRun
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn loss(revisions: u64, no_contact: u64, staleness: u64) -> PossibleLoss {
        PossibleLoss {
            revisions: Some(revisions),
            no_contact_for: Some(s(no_contact)),
            staleness: Some(s(staleness)),
        }
    }

    fn refusal(loss: &PossibleLoss, accepted: AcceptedLoss) -> String {
        let refused = loss.check(Some(accepted)).unwrap_err();
        format!("{}; {}", refused.reason, refused.fix)
    }

    #[test]
    fn revision_limit_is_not_enough_after_a_long_outage() {
        // Right after the home was killed.
        assert!(
            loss(7, 3, 4)
                .check(Some(AcceptedLoss::Revisions(7)))
                .is_ok()
        );
        // The home may have kept writing during a partition of ten minutes.
        let outage = loss(0, 600, 601);
        let message = refusal(&outage, AcceptedLoss::Revisions(1000));
        assert!(message.contains("cannot be counted"), "{message}");
        assert!(message.contains("--accept-loss 640s"), "{message}");
        assert!(outage.check(Some(AcceptedLoss::Both(1000, s(720)))).is_ok());
        assert!(outage.check(Some(AcceptedLoss::Age(s(720)))).is_ok());
        assert!(outage.check(Some(AcceptedLoss::Any)).is_ok());
    }

    #[test]
    fn loss_above_either_limit_is_refused() {
        let behind = loss(900, 1, 60);
        assert!(behind.check(Some(AcceptedLoss::Revisions(900))).is_ok());
        assert!(refusal(&behind, AcceptedLoss::Revisions(899)).contains("--accept-loss 100s"));
        assert!(refusal(&behind, AcceptedLoss::Both(899, s(60))).contains("--accept-loss 100s"));
        assert!(refusal(&behind, AcceptedLoss::Both(900, s(59))).contains("--accept-loss 100s"));
        assert!(refusal(&behind, AcceptedLoss::Age(s(59))).contains("--accept-loss 100s"));
    }

    #[test]
    fn unknown_loss_needs_accept_loss_any() {
        let unknown = PossibleLoss {
            revisions: None,
            no_contact_for: None,
            staleness: None,
        };
        for accepted in [
            AcceptedLoss::Revisions(u64::MAX),
            AcceptedLoss::Age(Duration::MAX),
            AcceptedLoss::Both(u64::MAX, Duration::MAX),
        ] {
            assert!(refusal(&unknown, accepted).contains("--accept-loss any"));
        }
        assert!(unknown.check(Some(AcceptedLoss::Any)).is_ok());
        assert!(unknown.check(None).is_err());
    }
}
