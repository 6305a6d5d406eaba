//! Periodic timers that fire together.
//!
//! Waking a thread, and etcd after it, costs more than most periodic checks do. All ticks of a process are multiples
//! of their period from one origin, so checks share their wake-ups and packets. Processes have different origins.

use std::{sync::OnceLock, time::Duration};

use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep_until};

fn origin() -> Instant {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    #[cfg(all(feature = "simulation", debug_assertions))]
    if let Some(origin) = crate::simulation::process_start() {
        return origin;
    }
    *ORIGIN.get_or_init(Instant::now)
}

fn last_tick(period: Duration) -> Instant {
    let origin = origin();
    let now = Instant::now();
    let phase = (now - origin).as_nanos() % period.as_nanos().max(1);
    now - Duration::from_nanos(phase as u64)
}

/// Returns the time of the next tick, which is in the future by at most `period`.
pub fn next_tick(period: Duration) -> Instant {
    last_tick(period) + period
}

/// Waits for the [`next_tick`]. That may be very soon, so it does not replace a delay or a backoff.
pub fn tick(period: Duration) -> Sleep {
    sleep_until(next_tick(period))
}

/// Returns an interval that fires at once, and then at each tick. It does not make up for missed ticks.
pub fn ticker(period: Duration) -> Interval {
    let mut ticks = interval_at(last_tick(period), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn loops_share_their_wake_ups_however_long_they_work() {
        let ms = Duration::from_millis;
        let run = async |period, work, rounds| {
            let mut times = BTreeSet::new();
            for _ in 0..rounds {
                sleep(ms(work)).await;
                let before = Instant::now();
                tick(ms(period)).await;
                assert!(before.elapsed() <= ms(period + 1));
                times.insert(Instant::now());
            }
            times
        };
        let (often, rarely) = tokio::join!(run(250, 7, 50), run(1000, 130, 10));
        assert_eq!(rarely.len(), 10);
        assert!(rarely.is_subset(&often));
    }
}
