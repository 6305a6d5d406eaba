//! What a gateway does with instances while it reaches neither the home nor most of its region's gateways.
//!
//! It cannot tell whether the others are dead or it has lost the network. So it removes nothing on their behalf, which
//! would spread when the network is back. It asks its clients to try another gateway, and prefers the instances that
//! it knows to be alive.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use parking_lot::RwLock;
use tokio::{sync::watch, time::sleep};

use crate::{catalog::Topic, keys::Lowercase, model::Service, stamp::Stamp, store::Store};

/// How long a client stays, at most, at the start of an isolation and after a long one. Clients that come back have
/// probably found no other gateway.
const STAY_MIN: Duration = Duration::from_secs(4);
const STAY_MAX: Duration = Duration::from_secs(120);

/// How long a client may take to find another gateway.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The stamps and service names of the instances whose owner has been silent for too long, by their id.
pub(crate) type Unconfirmed = HashMap<String, (Stamp, Lowercase)>;

/// Whether this gateway is isolated, and which instances it doubts.
#[derive(Default)]
pub struct Isolation {
    since: watch::Sender<Option<Instant>>,
    last_active: RwLock<Option<Instant>>,
    unconfirmed: RwLock<Unconfirmed>,
}

impl Isolation {
    /// Whether this gateway is isolated.
    pub fn is_active(&self) -> bool {
        self.since.borrow().is_some()
    }

    /// Whether a gateway that is not isolated would have removed this instance.
    pub fn is_unconfirmed(&self, service: &Service) -> bool {
        let unconfirmed = self.unconfirmed.read();
        let found = unconfirmed.get(&service.record.id);
        found.is_some_and(|(stamp, _)| *stamp == service.stamp)
    }

    /// Waits until a client should try another gateway. Callers return at different times.
    pub async fn time_to_move(&self) {
        let mut changes = self.since.subscribe();
        loop {
            let since = *changes.borrow_and_update();
            let Some(since) = since else {
                let _ = changes.changed().await;
                continue;
            };
            let stay = since.elapsed().clamp(STAY_MIN, STAY_MAX);
            sleep(stay.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
            if self.is_active() {
                return;
            }
        }
    }

    /// Whether a client that disconnects may have been asked to, and will register again.
    pub(crate) fn expects_moves(&self) -> bool {
        self.last_active
            .read()
            .is_some_and(|at| at.elapsed() < MOVE_TIMEOUT)
    }

    pub(crate) fn set_active(&self, is_active: bool) {
        if is_active {
            *self.last_active.write() = Some(Instant::now());
        }

        if is_active != self.is_active() {
            self.since.send_replace(is_active.then(Instant::now));
        }
    }

    /// Replaces the unconfirmed instances, and wakes those who follow their services.
    pub(crate) fn set_unconfirmed(&self, store: &Store, new: Unconfirmed) {
        let old = std::mem::replace(&mut *self.unconfirmed.write(), new.clone());
        for (id, (_, service)) in old.iter().chain(&new) {
            if old.get(id) != new.get(id) {
                let region = Lowercase::new(&store.region);
                store.catalog.wake(Topic::Service(region, service.clone()));
            }
        }
    }
}
