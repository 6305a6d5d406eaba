//! Decides whether this hub may serve. The result is the [`Authority`], which the gate enforces on every call.
//!
//! The decision has four inputs: the hub election, the site's role, the home's lease at the arbiter, and the check that etcd has
//! lost no revisions. Each comes from a different task. If each task switched a part of the hub on and off, safety would depend on
//! the order of those switches. Instead:
//!
//! 1. Each task stores its result in [`Facts`].
//! 2. After every change, the pure function [`decide`] derives the authority from all facts.
//! 3. [`Publisher`] publishes the authority.
//!
//! A missing fact never lets the hub serve, so the order of the updates does not matter. A result also must never count for another
//! epoch, or for another *tenure* (one period in which this hub is elected). Each result is therefore stored inside its [`Tenure`],
//! together with its epoch.

use std::{sync::Arc, time::Duration};

use meridian_home::{
    VirtualCluster,
    authority::{Authority, Deadline, History, HubState, RequiredStandbys, Validity, Writes},
};
use meridian_revlog::{Epoch, topology::Phase};
use metrics::gauge;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::{metrics::HUB_SERVING, role::machine::Role};

/// Everything that the authority depends on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Facts {
    pub(crate) election: Election,
    /// The highest epoch of any authentic topology record that this process has seen.
    pub(crate) newest_epoch: Epoch,
    /// The number of [`WritePause`](crate::serve::gate::pause::WritePause) guards.
    pub(crate) pauses: usize,
    /// How many of those guards have seen all writes in flight finish.
    pub(crate) drained_pauses: usize,
    /// The process is shutting down.
    pub(crate) is_stopping: bool,
}

/// The result of the hub election.
#[derive(Clone, Debug, Default)]
pub(crate) enum Election {
    /// The process has just started.
    #[default]
    Undecided,
    /// Another hub is elected, or none is.
    Waiting,
    Elected(Box<Tenure>),
}

/// One period in which this hub is elected, and what its driver has determined in that period.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tenure {
    /// Distinguishes the tenures of this process.
    number: u64,
    /// The end of the election's validity. It is in the past while etcd is too slow to confirm the election.
    pub(crate) valid_until: Deadline,
    /// Whether the hub serves without an election, because etcd is too full to hold one. Another hub may then serve too.
    pub(crate) is_fallback: bool,
    pub(crate) role: Role,
    pub(crate) has_read_record: bool,
    /// The arbiter's result, and the epoch that it applies to.
    pub(crate) policy: Option<(Epoch, Policy)>,
    /// The result of the check that etcd has lost no revisions, and the epoch that it applies to.
    pub(crate) history: Option<(Epoch, History)>,
}

/// What the arbiter protocol allows the home to *release*, that is, to show to clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Policy {
    /// The end of the home's lease. Without an arbiter, the lease never ends.
    pub(crate) lease: Deadline,
    /// In synchronous mode, these standbys must store a revision before it is released.
    pub(crate) standbys: RequiredStandbys,
}

impl Facts {
    pub(crate) fn tenure(&self) -> Option<&Tenure> {
        match &self.election {
            Election::Elected(tenure) => Some(tenure),
            Election::Undecided | Election::Waiting => None,
        }
    }

    /// The hub's role as `status` shows it.
    pub(crate) fn label(&self) -> &'static str {
        let Some(tenure) = self.tenure() else {
            return "waiting";
        };
        match (&tenure.role, decide(self)) {
            (
                _,
                Authority::Serve {
                    writes: Writes::Open,
                    ..
                },
            ) => "leading",
            (_, Authority::Serve { .. }) => "paused",
            (_, Authority::Forward) => "standby",
            (Role::Unknown, Authority::Closed) => "unknown",
            (_, Authority::Closed) => "superseded",
        }
    }
}

/// Returns what the hub may do.
pub(crate) fn decide(facts: &Facts) -> Authority {
    let tenure = match &facts.election {
        _ if facts.is_stopping => return Authority::Closed,
        Election::Undecided => return Authority::Closed,
        Election::Waiting => return Authority::Forward,
        Election::Elected(tenure) => tenure,
    };
    let record = match &tenure.role {
        Role::Unknown => return Authority::Closed,
        Role::Standby(_) => return Authority::Forward,
        Role::Leading(record) | Role::Paused(record) => record,
    };
    let cluster = VirtualCluster {
        id: record.cluster_id,
        epoch: record.epoch(),
    };
    let policy = of_epoch(&tenure.policy, cluster.epoch);
    let history = of_epoch(&tenure.history, cluster.epoch);
    // A higher epoch exists, so another site may already be the home.
    if facts.newest_epoch > cluster.epoch {
        return Authority::Closed;
    }
    let writes = match &tenure.role {
        Role::Paused(record) if matches!(record.phase, Phase::HandedOver { .. }) => Writes::Drained,
        _ if facts.drained_pauses > 0 => Writes::Drained,
        Role::Paused(_) => Writes::Paused,
        _ if facts.pauses > 0 => Writes::Paused,
        _ => Writes::Open,
    };
    Authority::Serve {
        cluster,
        validity: Validity {
            election: tenure.valid_until,
            lease: policy.lease,
            history,
        },
        writes,
        required: policy.standbys,
    }
}

/// Returns the value in `result` if it was determined for `epoch`. Otherwise returns the default, which allows nothing.
fn of_epoch<T: Clone + Default>(result: &Option<(Epoch, T)>, epoch: Epoch) -> T {
    let result = result.as_ref().filter(|(of, _)| *of == epoch);
    result.map(|(_, value)| value.clone()).unwrap_or_default()
}

/// Stores the facts, and publishes the authority that follows from them.
pub(crate) struct Publisher {
    facts: Mutex<(Facts, u64)>,
    state: watch::Sender<HubState>,
    /// A copy of the value in `state`, so that readers need not hold the channel's lock.
    snapshot: Mutex<Arc<HubState>>,
    connections: Box<dyn Fn() -> u64 + Send + Sync>,
    /// Wakes the task that compares the cluster's history with the standbys'.
    pub(crate) history_in_doubt: Notify,
}

impl Publisher {
    /// Creates a publisher whose authority is closed. `connections` returns how many connections to etcd have been opened whose
    /// responses can reach clients.
    pub(crate) fn new(connections: impl Fn() -> u64 + Send + Sync + 'static) -> Arc<Self> {
        gauge!(HUB_SERVING).set(0.0);
        Arc::new(Self {
            facts: Mutex::default(),
            state: watch::Sender::default(),
            snapshot: Mutex::default(),
            connections: Box::new(connections),
            history_in_doubt: Notify::new(),
        })
    }

    /// Subscribes to changes of the state. Receivers are not woken when a deadline is extended before it has passed.
    pub(crate) fn subscribe(&self) -> watch::Receiver<HubState> {
        self.state.subscribe()
    }

    /// The current state.
    pub(crate) fn state(&self) -> Arc<HubState> {
        self.snapshot.lock().clone()
    }

    /// Returns the current state, and blocks all updates until the result is dropped.
    ///
    /// A blocked update holds the lock of the facts, and possibly the arbiter client's lock. The caller must take neither lock
    /// meanwhile.
    pub(crate) fn block_updates(&self) -> watch::Ref<'_, HubState> {
        self.state.borrow()
    }

    /// Returns how many connections to etcd have been opened. A new connection invalidates the check that etcd has lost no
    /// revisions (see [`History::holds`]).
    pub(crate) fn connections(&self) -> u64 {
        (self.connections)()
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Facts) -> T) -> T {
        read(&self.facts.lock().0)
    }

    /// Changes the facts. The new authority applies when this returns.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Facts)) {
        let facts = &mut self.facts.lock().0;
        change(facts);
        let new = HubState {
            authority: decide(facts),
            is_elected: facts.tenure().is_some(),
            has_read_record: facts.tenure().is_some_and(|tenure| tenure.has_read_record),
        };
        self.state.send_if_modified(|old| {
            let wakes = !extends(old, &new, Instant::now());
            if wakes {
                gauge!(HUB_SERVING).set(f64::from(new.authority.epoch().is_some()));
            }
            // Update the copy under the channel's lock, so that no reader sees the new state and then the old state.
            *self.snapshot.lock() = Arc::new(new.clone());
            *old = new;
            wakes
        });
    }

    /// Begins a tenure. The hub stays closed until the site's role is determined.
    pub(crate) fn elect(self: &Arc<Self>) -> TenureHandle {
        let number = {
            let count = &mut self.facts.lock().1;
            *count += 1;
            *count
        };
        self.update(|facts| {
            facts.election = Election::Elected(Box::new(Tenure {
                number,
                ..Tenure::default()
            }))
        });
        TenureHandle {
            publisher: self.clone(),
            number,
            started: Instant::now(),
        }
    }
}

/// Whether `new` differs from `old` only by extending deadlines that have not passed yet. No call can be waiting for such a change,
/// so it need not wake any receiver.
fn extends(old: &HubState, new: &HubState, now: Instant) -> bool {
    let mut old = old.clone();
    if let Authority::Serve { validity, .. } = &mut old.authority {
        let Validity {
            election, lease, ..
        } = new.authority.validity();
        for (old, new) in [
            (&mut validity.election, election),
            (&mut validity.lease, lease),
        ] {
            if old.covers(now) && *old <= new {
                *old = new;
            }
        }
    }
    old == *new
}

/// Reads and changes the facts of one tenure. After that tenure has ended, updates have no effect, so a driver that is still
/// stopping cannot affect the next tenure.
#[derive(Clone)]
pub(crate) struct TenureHandle {
    publisher: Arc<Publisher>,
    number: u64,
    pub(crate) started: Instant,
}

impl TenureHandle {
    /// Applies `read` to the tenure. Returns the default value if the tenure has ended.
    pub(crate) fn read<T: Default>(&self, read: impl FnOnce(&Tenure) -> T) -> T {
        self.publisher.read(|facts| {
            facts
                .tenure()
                .filter(|tenure| tenure.number == self.number)
                .map(read)
                .unwrap_or_default()
        })
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Tenure)) {
        self.publisher.update(|facts| {
            if let Election::Elected(tenure) = &mut facts.election
                && tenure.number == self.number
            {
                change(tenure);
            }
        });
    }

    /// Whether the election is valid at this instant, or was less than `grace` ago.
    pub(crate) fn may_send(&self, grace: Duration) -> bool {
        self.read(|tenure| tenure.valid_until.extended_by(grace).covers(Instant::now()))
    }

    /// Whether this hub is certainly the site's only elected hub at this instant.
    pub(crate) fn is_exclusive(&self) -> bool {
        self.read(|tenure| !tenure.is_fallback && tenure.valid_until.covers(Instant::now()))
    }
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::Revision;
    use meridian_revlog::topology::Topology;

    use super::*;

    fn lets_clients_write(publisher: &Publisher) -> bool {
        let authority = publisher.state().authority.clone();
        let now = Instant::now();
        let Validity {
            election,
            lease,
            history,
        } = authority.validity();
        election.covers(now)
            && lease.covers(now)
            && history.holds(0)
            && matches!(
                authority,
                Authority::Serve {
                    writes: Writes::Open,
                    ..
                }
            )
    }

    /// The facts that a home needs. The results of the arbiter and of the comparison are for `epoch`.
    type Step = Box<dyn Fn(&mut Tenure)>;

    fn steps(epoch: Epoch) -> [Step; 4] {
        let record = Topology::first("us", Revision::new(1), 7, Default::default());
        let policy = Policy {
            lease: Deadline::Never,
            ..Policy::default()
        };
        [
            Box::new(|tenure| tenure.valid_until = Deadline::Never),
            Box::new(move |tenure| tenure.role = Role::Leading(record.clone())),
            Box::new(move |tenure| tenure.policy = Some((epoch, policy.clone()))),
            Box::new(move |tenure| tenure.history = Some((epoch, History::CheckedAt(0)))),
        ]
    }

    #[test]
    fn hub_serves_only_with_every_fact_of_its_epoch() {
        for (subset, epoch) in
            (0..16).flat_map(|subset| [(subset, Epoch::FIRST), (subset, Epoch::new(2))])
        {
            let publisher = Publisher::new(|| 0);
            let tenure = publisher.elect();
            for (_, step) in steps(epoch)
                .iter()
                .enumerate()
                .filter(|(n, _)| subset >> n & 1 == 1)
            {
                tenure.update(step);
            }
            assert_eq!(
                lets_clients_write(&publisher),
                subset == 15 && epoch == Epoch::FIRST
            );
        }
    }

    #[test]
    fn newer_epoch_pause_and_shutdown_each_stop_writes() {
        let changes: [fn(&mut Facts); 4] = [
            |facts| facts.newest_epoch = Epoch::new(2),
            |facts| facts.pauses = 1,
            |facts| facts.is_stopping = true,
            |facts| facts.election = Election::Waiting,
        ];
        for change in changes {
            let publisher = Publisher::new(|| 0);
            let tenure = publisher.elect();
            steps(Epoch::FIRST)
                .iter()
                .for_each(|step| tenure.update(step));
            publisher.update(change);
            assert!(!lets_clients_write(&publisher));
        }
    }

    #[test]
    fn driver_of_an_earlier_tenure_changes_nothing() {
        let publisher = Publisher::new(|| 0);
        let earlier = publisher.elect();
        let _current = publisher.elect();
        steps(Epoch::FIRST)
            .iter()
            .for_each(|step| earlier.update(step));
        assert_eq!(publisher.state().authority, Authority::Closed);
    }

    /// Readers take the lock of the standbys both before and after they read the state. If an update had to wait for a reader, and
    /// the next reader had to wait for that update, the three would deadlock.
    #[test]
    fn reader_of_the_state_blocks_no_update() {
        let publisher = Publisher::new(|| 0);
        let before = publisher.state();
        let (sender, updated) = std::sync::mpsc::channel();
        let writer = publisher.clone();
        std::thread::spawn(move || sender.send(writer.elect().number));
        updated.recv_timeout(Duration::from_secs(30)).unwrap();
        assert!(!before.is_elected && publisher.state().is_elected);
    }

    #[tokio::test(start_paused = true)]
    async fn renewal_wakes_calls_only_after_a_lapse() {
        let publisher = Publisher::new(|| 0);
        let tenure = publisher.elect();
        steps(Epoch::FIRST)
            .iter()
            .for_each(|step| tenure.update(step));
        let renew = || {
            let length = Duration::from_secs(2);
            tenure
                .update(|tenure| tenure.valid_until = Deadline::at(Instant::now() + length, length))
        };
        renew();
        for (seconds, wakes) in [(1, false), (3, true)] {
            let changes = publisher.subscribe();
            tokio::time::advance(Duration::from_secs(seconds)).await;
            renew();
            assert_eq!(changes.has_changed().unwrap(), wakes);
        }
    }
}
