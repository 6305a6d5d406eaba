//! Sites whose own etcd is silent, or refuses, at the wrong moment.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use meridian_home::{CallError, EtcdError, Fate, cluster::Cluster};
use meridian_keyspace::LeaseId;
use meridian_mirror::site::machine::Stage;
use meridian_mirror::site::{Loss, Progress};
use meridian_revlog::topology::Posture;

use super::{
    faulty::{Fault, Faulty},
    world::{EU, US, World, is_at, last, put},
};

/// Two sites at work; the calls of that at `eu` to its own cluster go by `fault`.
async fn with(fault: &Arc<impl Fault>) -> Option<World> {
    let mut world = World::new().await?;
    let eu = &mut world.sides[EU].cluster;
    *eu = Cluster::new(Arc::new(Faulty(eu.home().clone(), fault.clone())), None);
    world.start(US);
    world.start(EU);
    world.leads(US).await;
    world.level(US).await;
    Some(world)
}

/// Answers nothing while this is so.
#[derive(Default)]
struct Silent(AtomicBool);

impl Fault for Silent {
    fn refuses(&self, _method: &str) -> Option<CallError> {
        let is_silent = self.0.load(Ordering::Acquire);
        is_silent.then(CallError::no_connection)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_home_hears_of_the_next_while_the_etcd_of_that_is_silent() {
    let silent = Arc::<Silent>::default();
    let Some(world) = with(&silent).await else {
        return;
    };
    world.kill(US).await;
    world.link(false);
    world.sides[US].hub.forgets();
    let (_, ended) = last(world.site(EU).failover(Some(Loss::Any), false)).await;
    assert!(matches!(&ended, Progress::Done { .. }), "{ended:?}");
    let taken = world.leads(EU).await;
    // Both start again, and only the former home can read its record.
    world.kill(EU).await;
    silent.0.store(true, Ordering::Release);
    world.link(true);
    world.sides[US].hub.stood.lock().clear();
    world.start(EU);
    world.start(US);
    world
        .eventually("us follows", || is_at(&world, US, Stage::Following))
        .await;
    let stood = world.sides[US].hub.stood.lock().clone();
    let leads = |posture: &Posture| matches!(posture, Posture::Leading(_) | Posture::Holding(_));
    assert!(!stood.iter().any(leads), "{stood:?}");
    assert!(world.sides[EU].hub.leads().is_none(), "it knows no more");
    silent.0.store(false, Ordering::Release);
    assert_eq!(world.leads(EU).await, taken);
    world.stop().await;
}

/// Revokes no lease while it is busy; renewals since it first refused that.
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
                Some(CallError::new(busy.code(), busy.message(), Fate::Refused))
            }
            _ => None,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_renewed_while_every_try_to_promote_them_fails() {
    let busy = Arc::<Busy>::default();
    let Some(world) = with(&busy).await else {
        return;
    };
    let (us, lease) = (&world.sides[US].cluster, LeaseId::new(4711));
    us.lease_grant(lease, 900).await.unwrap();
    put(us, "leased", "x", lease).await;
    world.level(US).await;
    busy.is_busy.store(true, Ordering::Release);
    let renewed = async {
        let is_renewed = || {
            let tries = busy.refused.load(Ordering::Acquire);
            tries > 2 && busy.renewals.load(Ordering::Acquire) > 2
        };
        world.eventually("leases are renewed", is_renewed).await;
        busy.is_busy.store(false, Ordering::Release);
    };
    let (ended, ()) = tokio::join!(world.switchover(US, EU), renewed);
    assert!(matches!(&ended, Progress::Done { .. }), "{ended:?}");
    world.leads(EU).await;
    let there = world.sides[EU].cluster.lease_time_to_live(lease, true);
    let there = there.await.unwrap().unwrap();
    assert_eq!((there.granted_ttl, there.keys.len()), (900, 1));
    world.stop().await;
}
