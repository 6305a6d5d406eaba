//! The delays and faults of the simulated network.
//!
//! An address is `10.REGION.0.MACHINE`. A fault is a rule that applies for as long as the test holds the [`Heal`] that it returns.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;

/// Ends a fault when it is dropped.
#[must_use]
#[derive(Default)]
pub(super) struct Heal(Vec<Box<dyn FnOnce() + Send + Sync>>);

impl Heal {
    pub(super) fn by(undo: impl FnOnce() + Send + Sync + 'static) -> Self {
        Self(vec![Box::new(undo)])
    }
}

impl FromIterator<Heal> for Heal {
    fn from_iter<I: IntoIterator<Item = Heal>>(all: I) -> Self {
        Self(
            all.into_iter()
                .flat_map(|mut heal| std::mem::take(&mut heal.0))
                .collect::<Vec<_>>(),
        )
    }
}

impl Drop for Heal {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.0.drain(..).for_each(|undo| undo());
        }
    }
}

/// The rules of one kind that currently apply.
pub(super) struct Rules<T: ?Sized>(Arc<Mutex<Vec<Arc<T>>>>);

impl<T: ?Sized> Default for Rules<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: ?Sized + Send + Sync + 'static> Rules<T> {
    pub(super) fn add(&self, rule: Arc<T>) -> Heal {
        let rules = self.0.clone();
        rules.lock().push(rule.clone());
        Heal::by(move || rules.lock().retain(|added| !Arc::ptr_eq(added, &rule)))
    }

    /// Returns the first result of any rule.
    pub(super) fn find<R>(&self, apply: impl Fn(&T) -> Option<R>) -> Option<R> {
        self.0.lock().iter().find_map(|rule| apply(rule))
    }
}

pub(super) struct Network {
    /// The round trip between two regions.
    round_trip: Duration,
    cuts: Rules<dyn Fn(SocketAddr, SocketAddr) -> bool + Send + Sync>,
    /// The fraction of packets between regions that is lost, and the longest extra delay of the other packets.
    noise: Rules<(f64, Duration)>,
}

pub(super) fn address(region: usize, machine: u8) -> IpAddr {
    Ipv4Addr::new(10, region as u8, 0, machine).into()
}

pub(super) fn region_of(address: SocketAddr) -> usize {
    match address.ip() {
        IpAddr::V4(ip) => ip.octets()[1].into(),
        IpAddr::V6(_) => unreachable!("all machines use IPv4"),
    }
}

impl Network {
    pub(super) fn new(round_trip: Duration) -> Arc<Self> {
        Arc::new(Self {
            round_trip,
            cuts: Rules::default(),
            noise: Rules::default(),
        })
    }

    /// Drops the packets whose source and destination `match`.
    pub(super) fn cut(
        &self,
        matches: impl Fn(SocketAddr, SocketAddr) -> bool + Send + Sync + 'static,
    ) -> Heal {
        self.cuts.add(Arc::new(matches))
    }

    pub(super) fn add_noise(&self, loss: f64, delay: Duration) -> Heal {
        self.noise.add(Arc::new((loss, delay)))
    }

    pub(super) fn is_cut(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.cuts
            .find(|cut| if cut(from, to) { Some(()) } else { None })
            .is_some()
    }

    pub(super) fn latency(&self, from: SocketAddr, to: SocketAddr) -> Duration {
        if region_of(from) == region_of(to) {
            Duration::from_millis(1)
        } else {
            self.round_trip / 2
        }
    }

    /// The delay of a packet, or `None` if it is lost.
    pub(super) fn route(&self, from: SocketAddr, to: SocketAddr) -> Option<Duration> {
        let is_wan = region_of(from) != region_of(to);
        let (loss, delay) = self
            .noise
            .find(|noise| is_wan.then_some(*noise))
            .unwrap_or_default();
        let is_lost = self.is_cut(from, to) || fastrand::f64() < loss;
        if is_lost {
            return None;
        }
        Some(self.latency(from, to) + delay.mul_f64(fastrand::f64()))
    }
}
