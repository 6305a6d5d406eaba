//! Network conditions, and a model without I/O that decides whether and when each packet arrives.

use std::time::{Duration, Instant};

/// The conditions of both directions, indexed by [`FORWARD`] and [`REVERSE`].
pub(super) type Directions = [Conditions; 2];
pub(super) const FORWARD: usize = 0;
pub(super) const REVERSE: usize = 1;

/// A bandwidth-limited path drops packets that would queue for longer than this.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(250);

/// Additional delay of a reordered packet.
const REORDER_DELAY: Duration = Duration::from_millis(3);

/// Whether a path passes traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Gate {
    #[default]
    Open,
    /// Drops new datagrams. TCP connections stay open but stall.
    Blackhole,
    /// Drops all datagrams, including those in flight. Closes existing and new TCP connections.
    Cut,
}

/// The conditions in one direction. The default is an unimpaired network.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Conditions {
    pub delay: Duration,
    /// Maximum additional random delay. It does not reorder packets.
    pub jitter: Duration,
    /// Probability that a packet is lost. For TCP, a loss causes a retransmission delay.
    pub loss: f64,
    /// Probability that a datagram arrives after later ones. UDP only.
    pub reorder: f64,
    /// Probability that a datagram arrives twice. UDP only.
    pub duplicate: f64,
    /// Bandwidth limit: per proxy for UDP, per connection for TCP.
    pub bytes_per_second: Option<u64>,
    pub gate: Gate,
}

impl Conditions {
    /// Returns a one-way delay of half of `round_trip`.
    pub fn half_of(round_trip: Duration) -> Self {
        Self {
            delay: round_trip / 2,
            ..Self::default()
        }
    }

    pub fn with_loss(self, loss: f64) -> Self {
        Self { loss, ..self }
    }

    pub fn with_gate(self, gate: Gate) -> Self {
        Self { gate, ..self }
    }

    /// Whether datagrams that are sent together also arrive together.
    pub(super) fn preserves_batches(&self) -> bool {
        self.jitter.is_zero()
            && self.reorder <= 0.0
            && self.duplicate <= 0.0
            && self.bytes_per_second.is_none()
    }
}

/// Shorthand for common [`Conditions`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Network {
    Normal,
    /// One-way delay.
    Delay(Duration),
    /// Bandwidth limit in bytes per second.
    Slow(usize),
    Blackhole,
    Cut,
}

impl From<Network> for Conditions {
    fn from(network: Network) -> Self {
        let unimpaired = Self::default();
        match network {
            Network::Normal => unimpaired,
            Network::Delay(delay) => Self {
                delay,
                ..unimpaired
            },
            Network::Slow(bytes) => Self {
                bytes_per_second: Some(u64::try_from(bytes).unwrap_or(u64::MAX)),
                ..unimpaired
            },
            Network::Blackhole => unimpaired.with_gate(Gate::Blackhole),
            Network::Cut => unimpaired.with_gate(Gate::Cut),
        }
    }
}

/// The arrival times of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    Lost,
    Once(Instant),
    Twice(Instant, Instant),
}

/// The state of one direction.
#[derive(Debug)]
pub(super) struct PathModel {
    rng: fastrand::Rng,
    /// When the bottleneck will have transmitted all queued packets.
    free_at: Option<Instant>,
    /// Arrival time of the last packet that was not reordered.
    last_due: Option<Instant>,
}

impl PathModel {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: fastrand::Rng::with_seed(seed),
            free_at: None,
            last_due: None,
        }
    }

    pub(super) fn schedule(
        &mut self,
        now: Instant,
        bytes: usize,
        conditions: &Conditions,
    ) -> Delivery {
        if conditions.gate != Gate::Open || self.happens(conditions.loss) {
            return Delivery::Lost;
        }
        let Some(sent) = self.transmit(now, bytes, conditions) else {
            return Delivery::Lost;
        };
        let due = self.arrival(sent, conditions);
        if self.happens(conditions.duplicate) {
            return Delivery::Twice(due, due);
        }
        if self.happens(conditions.reorder) {
            return Delivery::Once(due + REORDER_DELAY);
        }
        self.last_due = Some(due);
        Delivery::Once(due)
    }

    pub(super) fn loses(&mut self, conditions: &Conditions) -> bool {
        conditions.gate != Gate::Open || self.happens(conditions.loss)
    }

    /// Returns the arrival time, including delay and jitter, of a packet that is sent at `sent`.
    pub(super) fn arrival(&mut self, sent: Instant, conditions: &Conditions) -> Instant {
        let jitter = if conditions.jitter.is_zero() {
            Duration::ZERO
        } else {
            conditions.jitter.mul_f64(self.rng.f64())
        };
        let due = sent + conditions.delay + jitter;
        self.last_due.map_or(due, |last| due.max(last))
    }

    /// Returns when the packet leaves the bottleneck, or `None` if the queue is full.
    fn transmit(&mut self, now: Instant, bytes: usize, conditions: &Conditions) -> Option<Instant> {
        let Some(rate) = conditions.bytes_per_second else {
            return Some(now);
        };
        let start = self.free_at.map_or(now, |free| free.max(now));
        if start - now > QUEUE_DELAY_MAX {
            return None;
        }
        let departure = start + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
        self.free_at = Some(departure);
        Some(departure)
    }

    pub(super) fn happens(&mut self, fraction: f64) -> bool {
        fraction > 0.0 && self.rng.f64() < fraction
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deliveries(seed: u64, conditions: Conditions) -> Vec<Delivery> {
        let mut path = PathModel::new(seed);
        let start = Instant::now();
        (0..10_000u64)
            .map(|n| path.schedule(start + Duration::from_micros(n * 100), 1_200, &conditions))
            .collect()
    }

    fn fraction(deliveries: &[Delivery], of: impl Fn(&Delivery) -> bool) -> f64 {
        deliveries.iter().filter(|delivery| of(delivery)).count() as f64 / deliveries.len() as f64
    }

    #[test]
    fn rates_match_the_probabilities() {
        let conditions = Conditions {
            loss: 0.05,
            duplicate: 0.1,
            ..Conditions::default()
        };
        let deliveries = deliveries(7, conditions);
        let lost = fraction(&deliveries, |delivery| *delivery == Delivery::Lost);
        let twice = fraction(&deliveries, |delivery| {
            matches!(delivery, Delivery::Twice(..))
        });
        assert!((0.04..0.06).contains(&lost), "{lost}");
        assert!((0.08..0.12).contains(&twice), "{twice}");
    }

    #[test]
    fn losses_depend_only_on_the_seed() {
        let conditions = Conditions {
            loss: 0.1,
            ..Conditions::default()
        };
        let lost = |seed| -> Vec<bool> {
            deliveries(seed, conditions)
                .iter()
                .map(|delivery| *delivery == Delivery::Lost)
                .collect()
        };
        assert_eq!(lost(3), lost(3));
        assert_ne!(lost(3), lost(4));
    }

    #[test]
    fn packets_and_batches_are_due_after_half_the_round_trip() {
        let conditions = Conditions::half_of(Duration::from_millis(40));
        let now = Instant::now();
        let expected = now + Duration::from_millis(20);
        let mut path = PathModel::new(1);
        let delivery = path.schedule(now, 100, &conditions);
        std::assert_matches!(delivery, Delivery::Once(due) if due == expected);
        assert_eq!(path.arrival(now, &conditions), expected);
    }

    #[test]
    fn jitter_delays_and_keeps_order() {
        let conditions = Conditions {
            delay: Duration::from_millis(10),
            jitter: Duration::from_millis(5),
            ..Conditions::default()
        };
        let mut path = PathModel::new(1);
        let start = Instant::now();
        let mut before = start;
        for n in 0..1_000u64 {
            let now = start + Duration::from_micros(n * 50);
            let Delivery::Once(due) = path.schedule(now, 100, &conditions) else {
                panic!("lost");
            };
            assert!(
                due >= before
                    && due >= now + conditions.delay
                    && due <= now + conditions.delay + conditions.jitter
            );
            before = due;
        }
    }

    #[test]
    fn reordered_packet_arrives_after_later_ones() {
        let conditions = Conditions {
            reorder: 0.1,
            ..Conditions::default()
        };
        let arrival_times: Vec<Instant> = deliveries(9, conditions)
            .iter()
            .map(|delivery| match delivery {
                Delivery::Once(due) => *due,
                Delivery::Lost | Delivery::Twice(..) => panic!("{delivery:?}"),
            })
            .collect();
        let overtaken = arrival_times
            .windows(2)
            .filter(|two| two[0] > two[1])
            .count();
        assert!((700..1_300).contains(&overtaken), "{overtaken}");
    }

    #[test]
    fn bandwidth_limit_spaces_packets_and_drops_on_queue_overflow() {
        // 100 packets of 1,250 bytes a second; the buffer holds a quarter of a second.
        let conditions = Conditions {
            bytes_per_second: Some(125_000),
            ..Conditions::default()
        };
        let mut path = PathModel::new(1);
        let now = Instant::now();
        let deliveries: Vec<Delivery> = (0..100)
            .map(|_| path.schedule(now, 1_250, &conditions))
            .collect();
        let through: Vec<Instant> = deliveries
            .iter()
            .filter_map(|delivery| match delivery {
                Delivery::Once(due) => Some(*due),
                Delivery::Lost | Delivery::Twice(..) => None,
            })
            .collect();
        assert_eq!(through.len(), 26);
        for two in through.windows(2) {
            assert_eq!(two[1] - two[0], Duration::from_millis(10));
        }
    }

    #[test]
    fn closed_gate_drops_all_packets() {
        for gate in [Gate::Blackhole, Gate::Cut] {
            let deliveries = deliveries(1, Conditions::default().with_gate(gate));
            assert!(
                deliveries
                    .iter()
                    .all(|delivery| *delivery == Delivery::Lost)
            );
        }
    }
}
