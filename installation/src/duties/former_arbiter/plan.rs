//! Decides when to try to close an abandoned bucket, and when to give up. It does no I/O.

use std::time::Duration;

use tokio::time::Instant;

use crate::{duties::Next, record::bucket::ArbiterBucket};

/// The time between two attempts. It is well below the 4.4 s for which a former home watches the bucket before it takes
/// its lease back.
pub(super) const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);

/// The home gives a bucket up after trying for this long, because the bucket may be gone for good.
const GIVE_UP_AFTER: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    /// Closes the bucket, and then deletes it from the record (the installation's list of machines). Only the first failure is logged.
    Close { is_first: bool },
    /// Deletes the bucket from the record without having closed it.
    GiveUp,
}

#[derive(Default)]
pub(super) struct Planner {
    attempts: Option<Attempts>,
}

struct Attempts {
    /// The name of the object that these attempts were for.
    object: String,
    first: Instant,
    last: Instant,
}

impl Planner {
    /// `abandoned` is `None` unless this hub serves the home, and the record names an abandoned bucket.
    pub(super) fn next(&mut self, abandoned: Option<&ArbiterBucket>, now: Instant) -> Next<Step> {
        let Some(bucket) = abandoned else {
            self.attempts = None;
            return Next::Idle;
        };
        match &mut self.attempts {
            Some(attempts) if attempts.object == bucket.object => {
                if now - attempts.first > GIVE_UP_AFTER {
                    return Next::Do(Step::GiveUp);
                }
                if now - attempts.last < ATTEMPT_INTERVAL {
                    return Next::Idle;
                }
                attempts.last = now;
                Next::Do(Step::Close { is_first: false })
            }
            Some(_) | None => {
                self.attempts = Some(Attempts {
                    object: bucket.object.clone(),
                    first: now,
                    last: now,
                });
                Next::Do(Step::Close { is_first: true })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_site::BucketAddress;

    use super::*;

    #[test]
    fn each_bucket_is_tried_for_a_day() {
        let url = "s3://old".to_owned();
        let address = BucketAddress { url, ca: None };
        let [first, second] = [(); 2].map(|()| ArbiterBucket::new(address.clone()));
        let start = Instant::now();
        let mut planner = Planner::default();
        let mut step = |bucket, offset| match planner.next(Some(bucket), start + offset) {
            Next::Do(step) => Some(step),
            _ => None,
        };
        let close = |is_first| Some(Step::Close { is_first });
        assert_eq!(step(&first, Duration::ZERO), close(true));
        assert_eq!(step(&first, ATTEMPT_INTERVAL / 2), None);
        assert_eq!(step(&first, GIVE_UP_AFTER), close(false));
        assert_eq!(step(&first, 2 * GIVE_UP_AFTER), Some(Step::GiveUp));
        assert_eq!(step(&second, 2 * GIVE_UP_AFTER), close(true));
    }
}
