//! Sites whose own etcd fails at a critical moment.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use meridian_home::{CallError, EtcdError, Outcome, cluster::Cluster};
use meridian_keyspace::LeaseId;
use meridian_mirror::site::Stage;
use meridian_mirror::site::{AcceptedLoss, Progress};
use meridian_revlog::topology::Role;

use super::{
    faulty::{Fault, Faulty},
    fixture::{EU, Fixture, Moves, US, finish, is_at, put},
};

/// Injects `fault` into eu's calls to its own cluster.
async fn with(fault: &Arc<impl Fault>) -> Fixture {
    let mut fixture = Fixture::new().await;
    let eu = &mut fixture.sides[EU].cluster;
    *eu = Cluster::new(Arc::new(Faulty(eu.home().clone(), fault.clone())), None);
    fixture.started().await
}

#[derive(Default)]
struct Unreachable(AtomicBool);

impl Fault for Unreachable {
    fn refuses(&self, _method: &str) -> Option<CallError> {
        let is_down = self.0.load(Ordering::Acquire);
        is_down.then(CallError::no_connection)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn former_home_steps_down_while_the_new_homes_etcd_is_down() {
    let unreachable = Arc::<Unreachable>::default();
    let fixture = with(&unreachable).await;
    fixture.kill(US).await;
    fixture.link(false);
    fixture.sides[US].hub.clear_records();
    let (_, outcome) = finish(fixture.site(EU).failover(Some(AcceptedLoss::Any), false)).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    let taken = fixture.leads(EU).await;
    // Both start again, and only the former home can read its record.
    fixture.kill(EU).await;
    unreachable.0.store(true, Ordering::Release);
    fixture.link(true);
    fixture.sides[US].hub.roles.lock().clear();
    fixture.start(EU);
    fixture.start(US);
    fixture
        .eventually("us follows", || is_at(&fixture, US, Stage::Following))
        .await;
    let roles = fixture.sides[US].hub.roles.lock().clone();
    let leads = |role: &Role| matches!(role, Role::Leading(_) | Role::Paused(_));
    assert!(!roles.iter().any(leads), "{roles:?}");
    assert!(fixture.sides[EU].hub.leads().is_none());
    unreachable.0.store(false, Ordering::Release);
    assert_eq!(fixture.leads(EU).await, taken);
    fixture.stop().await;
}

/// Rejects lease revocations while busy, and counts the renewals after the first rejection.
#[derive(Default)]
struct Busy {
    is_busy: AtomicBool,
    refused: AtomicUsize,
    renewals: AtomicUsize,
}

impl Fault for Busy {
    fn refuses(&self, method: &str) -> Option<CallError> {
        let has_refused = self.refused.load(Ordering::Acquire) > 0;
        match method {
            "LeaseKeepAlive" if has_refused => {
                self.renewals.fetch_add(1, Ordering::AcqRel);
                None
            }
            "LeaseRevoke" if self.is_busy.load(Ordering::Acquire) => {
                self.refused.fetch_add(1, Ordering::AcqRel);
                let busy = EtcdError::TOO_MANY_REQUESTS;
                Some(CallError::new(
                    busy.code(),
                    busy.message(),
                    Outcome::Rejected,
                ))
            }
            _ => None,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_renewed_while_promotion_keeps_failing() {
    let busy = Arc::<Busy>::default();
    let fixture = with(&busy).await;
    let (us, lease) = (&fixture.sides[US].cluster, LeaseId::new(4711));
    us.lease_grant(lease, 900).await.unwrap();
    put(us, "leased", "x", lease).await;
    fixture.assert_parity(US).await;
    busy.is_busy.store(true, Ordering::Release);
    let renewed = async {
        let is_renewed = || {
            let tries = busy.refused.load(Ordering::Acquire);
            tries > 2 && busy.renewals.load(Ordering::Acquire) > 2
        };
        fixture.eventually("leases are renewed", is_renewed).await;
        busy.is_busy.store(false, Ordering::Release);
    };
    let (outcome, ()) = tokio::join!(fixture.switchover(US, EU), renewed);
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    fixture.leads(EU).await;
    let there = fixture.sides[EU].cluster.lease_time_to_live(lease, true);
    let there = there.await.unwrap().unwrap();
    assert_eq!((there.granted_ttl, there.keys.len()), (900, 1));
    fixture.stop().await;
}
