//! Runs a client's change of etcd's users to its end, even if the client gives up or the change is slow.
//!
//! The home's hub keeps a copy of the users for the standbys, and updates it from etcd's response to each change. Without that
//! response the copy would be wrong. No standby would then be in sync (eligible for an automatic failover) until the hub has read a
//! snapshot of etcd, which can take minutes. So a change that has begun runs in its own task.
//!
//! A write may normally be sent only until the hub's election or the home's lease runs out. Hashing a password can take longer than
//! that, so [`Renewals`] extends the deadline for as long as the hub renews its authority without a gap.

use std::{
    future::pending,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use meridian_home::{
    Call, CallError, Home, Outcome, ReadIndex, Replies, Reply, ResponseHeader, StreamCall,
    authority::{Deadline, HubState},
    cluster::UserCache,
};
use meridian_macros::async_trait;
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, timeout, timeout_at},
};

/// The timeout of each write. Longer than etcd's own limit for a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the deadline is extended. Much shorter than the hub's election or the home's lease.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Follows the renewals of the hub's authority, in order to extend the deadline of a slow change.
pub(crate) struct Renewals {
    pub(crate) states: watch::Receiver<HubState>,
    pub(crate) send_grace: Duration,
}

impl Renewals {
    /// Extends `send_by` for as long as the hub serves as the home without a gap. After a gap, another hub may have made a later
    /// change of the same user, which this change must not overwrite. Never returns.
    async fn extend(mut self, send_by: &Mutex<Option<Instant>>) {
        let epoch = self.states.borrow().authority.epoch();
        loop {
            let authority = self.states.borrow_and_update().authority.clone();
            if !authority.leads() || authority.epoch() != epoch {
                break;
            }
            let renewed = authority.validity().send_deadline(self.send_grace);
            if let (Some(end), Deadline::At { end: renewed, .. }) = (&mut *send_by.lock(), renewed)
                && Instant::now() < *end
            {
                *end = renewed.max(*end);
            }
            // Poll, because a renewal does not wake the receiver. Only a gap or another change does.
            if let Ok(Err(_)) = timeout(POLL_INTERVAL, self.states.changed()).await {
                break;
            }
        }
        pending().await
    }
}

/// Like [`UserCache::forward`], but neither the call's deadline nor its cancellation interrupts a change that has begun.
/// [`Call::send_by`] still applies, as extended by `renewals`.
pub(crate) async fn forward(
    cache: Arc<UserCache>,
    etcd: Arc<dyn Home>,
    call: Call,
    renewals: Renewals,
    tasks: &TaskGroup,
) -> Result<Reply, CallError> {
    let deadline = call.deadline;
    let (mut sender, response) = oneshot::channel();
    let change = async move {
        let etcd = UninterruptedWrites {
            etcd,
            has_begun: AtomicBool::new(false),
            send_by: Mutex::new(call.send_by),
        };
        let mut change = pin!(cache.forward(&etcd, call));
        let finish = async {
            tokio::select! {
                biased;
                () = sender.closed() => if etcd.has_begun.load(Relaxed) {
                    let _ = change.await;
                },
                result = &mut change => drop(sender.send(result)),
            }
        };
        tokio::select! {
            biased;
            () = renewals.extend(&etcd.send_by) => {}
            () = finish => {}
        }
    };
    let stop = tasks.token();
    tasks.spawn("user-change", async move {
        stop.run_until_cancelled(change).await;
    });
    let result = match deadline {
        Some(deadline) => timeout_at(deadline, response)
            .await
            .map_err(|_| CallError::deadline_exceeded(Outcome::Unknown))?,
        None => response.await,
    };
    result.map_err(|_| CallError::connection_lost())?
}

/// Wraps etcd for one change. It gives each write a fresh deadline, and records when the first write begins.
struct UninterruptedWrites {
    etcd: Arc<dyn Home>,
    has_begun: AtomicBool,
    send_by: Mutex<Option<Instant>>,
}

#[async_trait]
impl Home for UninterruptedWrites {
    async fn unary(&self, mut call: Call) -> Result<Reply, CallError> {
        call.send_by = *self.send_by.lock();
        if call.method.is_write() {
            self.has_begun.store(true, Relaxed);
            call.deadline = Some(Instant::now() + WRITE_TIMEOUT);
        }
        self.etcd.unary(call).await
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.etcd.stream(call).await
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.etcd.read_index(kind).await
    }
}

#[cfg(test)]
mod tests {
    use meridian_etcd_api::etcdserverpb::{AuthRoleAddRequest, AuthUserAddRequest};
    use meridian_home::{Method, cluster::Users};
    use meridian_keyspace::Revision;
    use meridian_revlog::topology::Topology;
    use tokio::time::sleep;

    use super::*;
    use crate::role::{
        authority::{Election, Facts, Policy, Publisher, Tenure},
        machine::Role,
    };

    const LATENCY: Duration = Duration::from_secs(1);

    /// Applies a write at once, and responds later.
    #[derive(Default)]
    struct SlowEtcd {
        has_changed: AtomicBool,
    }

    #[async_trait]
    impl Home for SlowEtcd {
        async fn unary(&self, call: Call) -> Result<Reply, CallError> {
            call.check_sendable()?;
            self.has_changed.fetch_or(call.method.is_write(), Relaxed);
            sleep(LATENCY).await;
            if call.deadline.is_some_and(|end| end < Instant::now()) {
                return Err(CallError::deadline_exceeded(Outcome::Unknown));
            }
            Ok(Reply {
                metadata: Default::default(),
                message: Default::default(),
            })
        }

        async fn stream(&self, _: StreamCall) -> Result<Replies, CallError> {
            unreachable!()
        }

        async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
            unreachable!()
        }
    }

    fn renewals(publisher: &Publisher) -> Renewals {
        Renewals {
            states: publisher.subscribe(),
            send_grace: Duration::ZERO,
        }
    }

    /// Shorter than one call.
    const LEASE: Duration = Duration::from_millis(350);
    const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

    fn first_record() -> Topology {
        Topology::first("us", Revision::new(1), 7, Default::default())
    }

    /// The facts of a home that has just renewed its lease.
    fn renewed(record: Topology) -> Facts {
        let policy = Policy {
            lease: Deadline::at(Instant::now() + LEASE, LEASE),
            ..Policy::default()
        };
        let mut tenure = Tenure::default();
        tenure.valid_until = Deadline::Never;
        tenure.policy = Some((record.epoch, policy));
        tenure.role = Role::Leading(record);
        Facts {
            election: Election::Elected(Box::new(tenure)),
            ..Facts::default()
        }
    }

    /// Adds a user with a password, and returns whether the copy has it. While etcd handles the first of the two writes,
    /// the hub's facts are changed by `meanwhile`, and not renewed for `duration`.
    async fn add_user(meanwhile: fn(&mut Facts), duration: Duration) -> bool {
        let mut users = Users::default();
        // `$2a$04$` in Base64, which sets the cost.
        users.passwords.insert("root".into(), "JDJhJDA0JA==".into());
        let cache = Arc::<UserCache>::default();
        cache.insert(1, users).await;
        let etcd = Arc::<SlowEtcd>::default();
        let publisher = Publisher::new(|| 0);
        let renew = || publisher.update(|facts| *facts = renewed(first_record()));
        renew();
        let lead = async {
            while !etcd.has_changed.load(Relaxed) {
                sleep(RENEWAL_INTERVAL).await;
                renew();
            }
            publisher.update(meanwhile);
            sleep(duration).await;
            loop {
                renew();
                sleep(RENEWAL_INTERVAL).await;
            }
        };
        let user = AuthUserAddRequest {
            name: "new".into(),
            password: "secret".into(),
            ..Default::default()
        };
        let call = Call {
            send_by: Some(Instant::now() + LEASE),
            ..Call::encode(Method::AuthUserAdd, &user)
        };
        let tasks = TaskGroup::root("test");
        let renewals = renewals(&publisher);
        let change = forward(cache.clone(), etcd.clone(), call, renewals, &tasks);
        tokio::select! {
            () = lead => {}
            result = change => drop(result.unwrap()),
        }
        cache.known().users.unwrap().passwords.contains_key("new")
    }

    #[tokio::test(start_paused = true)]
    async fn change_outlasts_a_lease_only_while_the_hub_leads_without_a_gap() {
        assert!(add_user(|_| {}, RENEWAL_INTERVAL).await);
        assert!(add_user(|facts| facts.pauses = 1, RENEWAL_INTERVAL).await);

        assert!(!add_user(|_| {}, LEASE * 2).await);
        let interruptions: [fn(&mut Facts); 3] = [
            |facts| facts.drained_pauses = 1,
            |facts| facts.election = Election::Waiting,
            |facts| *facts = renewed(first_record().successor("us", Revision::new(2), false)),
        ];
        for interruption in interruptions {
            assert!(!add_user(interruption, RENEWAL_INTERVAL).await);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_copy_follows_etcd_whenever_the_client_gives_up() {
        // The first call only checks the client's rights.
        for (client_timeout, is_applied) in [(LATENCY / 2, false), (LATENCY * 3 / 2, true)] {
            for has_deadline in [false, true] {
                let cache = Arc::<UserCache>::default();
                cache.insert(1, Users::default()).await;
                let etcd = Arc::<SlowEtcd>::default();
                let role = AuthRoleAddRequest { name: "new".into() };
                let call = Call {
                    deadline: has_deadline.then(|| Instant::now() + client_timeout),
                    ..Call::encode(Method::AuthRoleAdd, &role)
                };
                let tasks = TaskGroup::root("test");
                let renewals = renewals(&Publisher::new(|| 0));
                let change = forward(cache.clone(), etcd.clone(), call, renewals, &tasks);
                if has_deadline {
                    assert!(change.await.is_err());
                } else {
                    assert!(timeout(client_timeout, change).await.is_err());
                }
                sleep(WRITE_TIMEOUT).await;
                assert_eq!(etcd.has_changed.load(Relaxed), is_applied);
                let roles = &cache.known().users.unwrap().inventory.roles;
                assert_eq!(roles.contains_key("new"), is_applied);
            }
        }
    }
}
