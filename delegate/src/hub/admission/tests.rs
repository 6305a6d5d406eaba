//! Which calls are admitted in each role.

use std::collections::BTreeMap;

use meridian_keyspace::Revision;
use meridian_revlog::topology::Topology;

use super::*;
use crate::testing::{log::FakeCluster, metrics_used_by};

fn record(epoch: u64, phase: Phase) -> Topology {
    let first = Topology::first("us", Revision::new(10), 7, BTreeMap::new());
    Topology {
        epoch,
        phase,
        ..first
    }
}

fn fenced() -> Phase {
    Phase::Fenced {
        to: "ap".to_owned(),
        id: "m1".to_owned(),
    }
}

fn handed() -> Phase {
    Phase::HandedOver {
        to: "ap".to_owned(),
        id: "m1".to_owned(),
    }
}

fn admission() -> Arc<Admission> {
    Admission::new(watch::Sender::new(LogAccess::Open))
}

fn route(admission: &Arc<Admission>, class: CallClass) -> &'static str {
    match admission.try_admit(class) {
        Some(Route::Local(_)) => "here",
        Some(Route::Forward(_)) => "up",
        None => "waits",
    }
}

fn routes(admission: &Arc<Admission>) -> [&'static str; 4] {
    let leases = route(admission, CallClass::LeaseReads);
    let expected = match admission.serves() {
        true => "here",
        false => route(admission, CallClass::Reads),
    };
    assert_eq!(leases, expected, "lease lookups are never paused");
    [
        CallClass::Reads,
        CallClass::Writes,
        CallClass::Waits,
        CallClass::Maintenance,
    ]
    .map(|class| route(admission, class))
}

#[test]
fn hub_without_a_topology_record_exports_the_serving_metric() {
    let used = metrics_used_by(|| drop(admission()));
    assert_eq!(used, [metrics::HUB_SERVING]);
}

#[test]
fn role_determines_which_calls_are_admitted() {
    let admission = admission();
    assert_eq!(routes(&admission), ["here"; 4]);
    admission.set_role(&Role::Paused(record(1, fenced())));
    assert_eq!(routes(&admission), ["here", "waits", "waits", "here"]);
    assert!(admission.serves());
    admission.set_role(&Role::Paused(record(1, handed())));
    assert_eq!(routes(&admission), ["waits"; 4]);
    admission.set_role(&Role::Unknown);
    assert_eq!(routes(&admission), ["waits"; 4]);
    assert!(!admission.serves());
    admission.set_role(&Role::Standby(record(2, Phase::Open)));
    // There is no uplink.
    assert_eq!(routes(&admission), ["waits"; 4]);
    assert_eq!(*admission.log_access.borrow(), LogAccess::Closed);
    admission.set_role(&Role::Leading(record(3, Phase::Open)));
    assert_eq!(routes(&admission), ["here"; 4]);
    assert_eq!(*admission.log_access.borrow(), LogAccess::Open);
}

#[test]
fn superseded_hub_never_serves_the_older_epoch() {
    let admission = admission();
    let Some(Route::Local(permit)) = admission.try_admit(CallClass::Reads) else {
        panic!("the call was not admitted");
    };
    admission.set_role(&Role::Leading(record(2, Phase::Open)));
    assert!(!permit.is_revoked());
    admission.observe_epoch(Epoch::new(2));
    assert!(admission.serves());
    admission.observe_epoch(Epoch::new(3));
    assert!(permit.is_revoked());
    assert_eq!(routes(&admission), ["waits"; 4]);
    assert_eq!(*admission.log_access.borrow(), LogAccess::Closed);
    admission.set_role(&Role::Leading(record(2, Phase::Open)));
    assert!(!admission.serves(), "it has seen epoch 3");
    admission.set_role(&Role::Leading(record(3, Phase::Open)));
    assert!(admission.serves());
}

#[tokio::test(start_paused = true)]
async fn restarting_hub_is_not_superseded_by_its_own_epoch() {
    let admission = admission();
    admission.set_role(&Role::Unknown);
    admission.observe_epoch(Epoch::new(2));
    let begins = async {
        sleep(SUPERSEDED_TIMEOUT * 5).await;
        admission.set_role(&Role::Leading(record(2, Phase::Open)));
    };
    let (admitted, ()) = tokio::join!(admission.admit(CallClass::Writes, 1, None), begins);
    assert!(matches!(admitted, Ok(Route::Local(_))));
    admission.set_role(&Role::Leading(record(1, Phase::Open)));
    assert!(!admission.serves(), "it has seen epoch 2");
}

#[tokio::test(start_paused = true)]
async fn reads_wait_once_writes_are_drained() {
    let admission = admission();
    let Some(Route::Local(write)) = admission.try_admit(CallClass::Writes) else {
        panic!("the call was not admitted");
    };
    let pause = admission.pause_writes();
    assert_eq!(routes(&admission), ["here", "waits", "waits", "here"]);
    let soon = || Instant::now() + Duration::from_secs(1);
    assert!(!pause.drained(soon()).await, "a write is in flight");
    assert_eq!(pause.in_flight(), 1);
    assert_eq!(route(&admission, CallClass::Reads), "here");
    drop(write);
    assert!(pause.drained(soon()).await);
    assert_eq!(routes(&admission), ["waits"; 4]);
    drop(pause);
    assert_eq!(routes(&admission), ["here"; 4]);
}

#[tokio::test(start_paused = true)]
async fn paused_call_resumes_or_times_out() {
    let admission = admission();
    let pause = admission.pause_writes();
    let deadline = Instant::now() + Duration::from_millis(300);
    let late = admission.admit(CallClass::Writes, 1, Some(deadline)).await;
    let error = late.err().unwrap();
    assert_eq!(
        (error.code, error.outcome),
        (tonic::Code::DeadlineExceeded, Outcome::NotSent)
    );
    let waits = admission.admit(CallClass::Writes, 1, None);
    let releases = async {
        while pause.waiting() == 0 {
            tokio::task::yield_now().await;
        }
        drop(pause);
    };
    let (admitted, ()) = tokio::join!(waits, releases);
    assert!(matches!(admitted, Ok(Route::Local(_))));
    assert_eq!(admission.waiting.load(Ordering::Relaxed), 0);
    assert_eq!(admission.waiting_bytes.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn calls_wait_longer_than_the_announced_pause() {
    let admission = admission();
    let pause = Duration::from_secs(60);
    admission.expect_pause(pause);
    admission.set_role(&Role::Paused(record(1, fenced())));
    let started = tokio::time::Instant::now();
    let refused = admission.admit(CallClass::Writes, 1, None).await;
    assert_eq!(refused.err().unwrap().outcome, Outcome::NotSent);
    assert!(started.elapsed() > pause, "{:?}", started.elapsed());
    admission.set_role(&Role::Leading(record(1, Phase::Open)));
    assert_eq!(admission.state.borrow().expected_pause, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn waiting_calls_are_limited_in_bytes_and_number() {
    let admission = admission();
    let _held = admission.pause_writes();
    let bytes = WAITING_BYTES_MAX;
    let first = admission.admit(CallClass::Writes, bytes, None);
    let second = async {
        while admission.waiting.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        admission.admit(CallClass::Writes, 1, None).await
    };
    tokio::select! {
        _ = first => panic!("the first call did not wait"),
        result = second => {
            let error = result.err().unwrap();
            assert_eq!((error.code, error.outcome), (tonic::Code::ResourceExhausted, Outcome::NotSent));
        }
    }
    let many: Vec<_> = (0..WAITING_MAX)
        .map(|_| admission.admit(CallClass::Writes, 0, None))
        .collect();
    let mut waiting: futures_util::stream::FuturesUnordered<_> = many.into_iter().collect();
    assert!(
        futures_util::FutureExt::now_or_never(futures_util::StreamExt::next(&mut waiting))
            .is_none()
    );
    assert!(admission.admit(CallClass::Writes, 0, None).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn pause_cancels_lock_requests() {
    let admission = admission();
    let Some(Route::Local(mut lock)) = admission.try_admit(CallClass::Waits) else {
        panic!("the call was not admitted");
    };
    assert!(!lock.is_revoked());
    let pause = admission.pause_writes();
    lock.revoked().await;
    drop(lock);
    let started = tokio::time::Instant::now();
    assert!(pause.drained(Instant::now() + Duration::from_secs(1)).await);
    assert!(
        started.elapsed() >= LOCK_CLEANUP_DELAY,
        "etcd needs time to delete the lock's key"
    );
}

#[tokio::test(start_paused = true)]
async fn call_waits_for_the_uplink_with_a_timeout() {
    let admission = admission();
    let (link, is_connected) = watch::channel(false);
    admission.set_uplink(FakeCluster::new(7, 1), is_connected);
    admission.set_role(&Role::Standby(record(2, Phase::Open)));
    assert_eq!(routes(&admission), ["waits"; 4]);
    let waiting = {
        let admission = Arc::clone(&admission);
        tokio::spawn(async move { admission.admit(CallClass::Writes, 0, None).await })
    };
    tokio::task::yield_now().await;
    admission.set_role(&Role::Leading(record(3, Phase::Open)));
    let admitted = waiting.await.unwrap();
    assert!(
        matches!(admitted, Ok(Route::Local(_))),
        "the hub was promoted"
    );
    admission.set_role(&Role::Standby(record(4, Phase::Open)));
    let refused = admission.admit(CallClass::Writes, 0, None).await;
    assert_eq!(refused.err().unwrap().outcome, Outcome::NotSent);
    let connect = async { link.send_replace(true) };
    let (route, _) = tokio::join!(admission.admit(CallClass::Writes, 0, None), connect);
    assert!(matches!(route, Ok(Route::Forward(_))));
}
