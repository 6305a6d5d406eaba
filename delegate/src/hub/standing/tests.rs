//! Who is let in where, in each posture.

use std::collections::BTreeMap;

use super::*;
use meridian_revlog::topology::Topology;

fn record(epoch: u64, phase: Phase) -> Topology {
    Topology {
        v: 1,
        epoch,
        home: "us".to_owned(),
        base: 10,
        cluster_id: 7,
        phase,
        turn: 0,
        succession: Vec::new(),
        sites: BTreeMap::new(),
        places: Vec::new(),
        signature: None,
    }
}

fn fenced() -> Phase {
    Phase::Fenced {
        to: "ap".to_owned(),
        id: "m1".to_owned(),
    }
}

fn handed() -> Phase {
    Phase::Handed {
        to: "ap".to_owned(),
        id: "m1".to_owned(),
    }
}

fn admission() -> Arc<Admission> {
    Admission::new(Relay::new(1 << 20))
}

fn route(admission: &Arc<Admission>, reach: CallClass) -> &'static str {
    match admission.try_admit(reach) {
        Some(Route::Local(_)) => "here",
        Some(Route::Forward(_)) => "up",
        None => "waits",
    }
}

fn routes(admission: &Arc<Admission>) -> [&'static str; 4] {
    let leases = route(admission, CallClass::Leases);
    let expected = match admission.serves() {
        true => "here",
        false => route(admission, CallClass::Reads),
    };
    assert_eq!(
        leases, expected,
        "lease times are told as long as it serves"
    );
    [CallClass::Reads, CallClass::Writes, CallClass::Waits, CallClass::Maintenance].map(|reach| route(admission, reach))
}

#[test]
fn role_determines_which_calls_are_admitted() {
    let standing = admission();
    assert_eq!(routes(&standing), ["here"; 4]);
    standing.set_role(&Role::Paused(record(1, fenced())));
    assert_eq!(routes(&standing), ["here", "waits", "waits", "here"]);
    assert!(standing.serves());
    standing.set_role(&Role::Paused(record(1, handed())));
    assert_eq!(routes(&standing), ["waits"; 4]);
    standing.set_role(&Role::Unknown);
    assert_eq!(routes(&standing), ["waits"; 4]);
    assert!(!standing.serves());
    standing.set_role(&Role::Standby(record(2, Phase::Open)));
    // There is no uplink to pass them on to.
    assert_eq!(routes(&standing), ["waits"; 4]);
    assert_eq!(*standing.gate().borrow(), Gate::Closed);
    standing.set_role(&Role::Leading(record(3, Phase::Open)));
    assert_eq!(routes(&standing), ["here"; 4]);
    assert_eq!(*standing.gate().borrow(), Gate::Open);
}

#[test]
fn superseded_hub_never_serves_the_older_epoch() {
    let standing = admission();
    let Some(Route::Local(permit)) = standing.try_admit(CallClass::Reads) else {
        panic!("it leads");
    };
    standing.set_role(&Role::Leading(record(2, Phase::Open)));
    assert!(!permit.is_revoked());
    standing.observe_epoch(Epoch::new(2));
    assert!(standing.serves());
    standing.observe_epoch(Epoch::new(3));
    assert!(permit.is_revoked(), "what is under way is not answered");
    assert_eq!(routes(&standing), ["waits"; 4]);
    assert_eq!(*standing.gate().borrow(), Gate::Closed);
    standing.set_role(&Role::Leading(record(2, Phase::Open)));
    assert!(!standing.serves(), "it has seen epoch 3");
    standing.set_role(&Role::Leading(record(3, Phase::Open)));
    assert!(standing.serves());
}

#[tokio::test(start_paused = true)]
async fn restarting_hub_is_not_superseded_by_its_own_epoch() {
    let standing = admission();
    standing.set_role(&Role::Unknown);
    standing.observe_epoch(Epoch::new(2));
    let begins = async {
        sleep(SUPERSEDED_TIMEOUT * 5).await;
        standing.set_role(&Role::Leading(record(2, Phase::Open)));
    };
    let (admitted, ()) = tokio::join!(standing.admit(CallClass::Writes, 1, None), begins);
    assert!(matches!(admitted, Ok(Route::Local(_))));
    standing.set_role(&Role::Leading(record(1, Phase::Open)));
    assert!(!standing.serves(), "it has seen epoch 2");
}

#[tokio::test(start_paused = true)]
async fn reads_wait_once_writes_are_drained() {
    let standing = admission();
    let Some(Route::Local(write)) = standing.try_admit(CallClass::Writes) else {
        panic!("it leads");
    };
    let pause = standing.pause_writes();
    assert_eq!(routes(&standing), ["here", "waits", "waits", "here"]);
    let soon = || Instant::now() + Duration::from_secs(1);
    assert!(!pause.drained(soon()).await, "a write is under way");
    assert_eq!(pause.in_flight(), 1);
    assert_eq!(route(&standing, CallClass::Reads), "here");
    drop(write);
    assert!(pause.drained(soon()).await);
    assert_eq!(routes(&standing), ["waits"; 4]);
    drop(pause);
    assert_eq!(routes(&standing), ["here"; 4]);
}

#[tokio::test(start_paused = true)]
async fn paused_call_resumes_or_times_out() {
    let standing = admission();
    let pause = standing.pause_writes();
    let deadline = Instant::now() + Duration::from_millis(300);
    let late = standing.admit(CallClass::Writes, 1, Some(deadline)).await;
    let error = late.err().unwrap();
    assert_eq!(
        (error.code, error.outcome),
        (tonic::Code::DeadlineExceeded, Outcome::NotSent)
    );
    let waits = standing.admit(CallClass::Writes, 1, None);
    let releases = async {
        while pause.waiting() == 0 {
            tokio::task::yield_now().await;
        }
        drop(pause);
    };
    let (admitted, ()) = tokio::join!(waits, releases);
    assert!(matches!(admitted, Ok(Route::Local(_))));
    assert_eq!(standing.waiting.load(Ordering::Relaxed), 0);
    assert_eq!(standing.waiting_bytes.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn calls_wait_longer_than_the_announced_pause() {
    let standing = admission();
    let pause = Duration::from_secs(60);
    standing.expect_pause(pause);
    standing.set_role(&Role::Paused(record(1, fenced())));
    let started = tokio::time::Instant::now();
    let refused = standing.admit(CallClass::Writes, 1, None).await;
    assert_eq!(refused.err().unwrap().outcome, Outcome::NotSent);
    assert!(started.elapsed() > pause, "{:?}", started.elapsed());
    standing.set_role(&Role::Leading(record(1, Phase::Open)));
    assert_eq!(standing.state.borrow().max_wait, WAIT_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn waiting_calls_are_limited_in_bytes_and_number() {
    let standing = admission();
    let _held = standing.pause_writes();
    let bytes = WAITING_BYTES_MAX;
    let first = standing.admit(CallClass::Writes, bytes, None);
    let second = async {
        while standing.waiting.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        standing.admit(CallClass::Writes, 1, None).await
    };
    tokio::select! {
        _ = first => panic!("it waits"),
        result = second => {
            let error = result.err().unwrap();
            assert_eq!((error.code, error.outcome), (tonic::Code::ResourceExhausted, Outcome::NotSent));
        }
    }
    let many: Vec<_> = (0..WAITING_MAX)
        .map(|_| standing.admit(CallClass::Writes, 0, None))
        .collect();
    let mut waiting: futures_util::stream::FuturesUnordered<_> = many.into_iter().collect();
    assert!(
        futures_util::FutureExt::now_or_never(futures_util::StreamExt::next(&mut waiting))
            .is_none()
    );
    assert!(standing.admit(CallClass::Writes, 0, None).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn pause_cancels_lock_requests() {
    let standing = admission();
    let Some(Route::Local(mut lock)) = standing.try_admit(CallClass::Waits) else {
        panic!("it leads");
    };
    assert!(!lock.is_revoked());
    let pause = standing.pause_writes();
    lock.revoked().await;
    drop(lock);
    let started = tokio::time::Instant::now();
    assert!(pause.drained(Instant::now() + Duration::from_secs(1)).await);
    assert!(
        started.elapsed() >= LOCK_CLEANUP_DELAY,
        "its key is deleted first"
    );
}

/// A call must not be caught in a way that leads nowhere: this hub may lead by the time it leads somewhere.
#[tokio::test(start_paused = true)]
async fn call_waits_for_the_uplink_with_a_timeout() {
    let standing = admission();
    let (link, linked) = watch::channel(None);
    let uplink: Arc<dyn Home> = crate::testing::home::LogHome::new(1);
    standing.set_uplink(uplink, Some(linked));
    standing.set_role(&Role::Standby(record(2, Phase::Open)));
    assert_eq!(routes(&standing), ["waits"; 4]);
    let waiting = {
        let standing = Arc::clone(&standing);
        tokio::spawn(async move { standing.admit(CallClass::Writes, 0, None).await })
    };
    tokio::task::yield_now().await;
    standing.set_role(&Role::Leading(record(3, Phase::Open)));
    let admitted = waiting.await.unwrap();
    assert!(matches!(admitted, Ok(Route::Local(_))), "it leads now");
    standing.set_role(&Role::Standby(record(4, Phase::Open)));
    let refused = standing.admit(CallClass::Writes, 0, None).await;
    assert_eq!(refused.err().unwrap().outcome, Outcome::NotSent);
    drop(link);
}
