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

fn standing() -> Arc<Standing> {
    Standing::new(Relay::new(1 << 20))
}

fn let_in(standing: &Arc<Standing>, reach: Reach) -> &'static str {
    match standing.try_enter(reach) {
        Some(Entered::Here(_)) => "here",
        Some(Entered::Up(_)) => "up",
        None => "waits",
    }
}

fn all(standing: &Arc<Standing>) -> [&'static str; 4] {
    let leases = let_in(standing, Reach::Leases);
    let expected = match standing.serves() {
        true => "here",
        false => let_in(standing, Reach::Reads),
    };
    assert_eq!(
        leases, expected,
        "lease times are told as long as it serves"
    );
    [Reach::Reads, Reach::Writes, Reach::Waits, Reach::Upkeep].map(|reach| let_in(standing, reach))
}

#[test]
fn each_posture_lets_in_what_it_may() {
    let standing = standing();
    assert_eq!(all(&standing), ["here"; 4]);
    standing.set(&Posture::Holding(record(1, fenced())));
    assert_eq!(all(&standing), ["here", "waits", "waits", "here"]);
    assert!(standing.serves());
    standing.set(&Posture::Holding(record(1, handed())));
    assert_eq!(all(&standing), ["waits"; 4]);
    standing.set(&Posture::Unknown);
    assert_eq!(all(&standing), ["waits"; 4]);
    assert!(!standing.serves());
    standing.set(&Posture::StandingBy(record(2, Phase::Open)));
    // There is no uplink to pass them on to.
    assert_eq!(all(&standing), ["waits"; 4]);
    assert_eq!(*standing.gate().borrow(), Gate::Closed);
    standing.set(&Posture::Leading(record(3, Phase::Open)));
    assert_eq!(all(&standing), ["here"; 4]);
    assert_eq!(*standing.gate().borrow(), Gate::Open);
}

#[test]
fn a_hub_that_has_heard_of_a_later_epoch_lets_nobody_in_and_does_not_forget() {
    let standing = standing();
    let Some(Entered::Here(permit)) = standing.try_enter(Reach::Reads) else {
        panic!("it leads");
    };
    standing.set(&Posture::Leading(record(2, Phase::Open)));
    assert!(!permit.is_revoked());
    standing.heard(Epoch::new(2));
    assert!(standing.serves());
    standing.heard(Epoch::new(3));
    assert!(permit.is_revoked(), "what is under way is not answered");
    assert_eq!(all(&standing), ["waits"; 4]);
    assert_eq!(*standing.gate().borrow(), Gate::Closed);
    standing.set(&Posture::Leading(record(2, Phase::Open)));
    assert!(!standing.serves(), "it has seen epoch 3");
    standing.set(&Posture::Leading(record(3, Phase::Open)));
    assert!(standing.serves());
}

#[tokio::test(start_paused = true)]
async fn a_home_that_starts_again_and_has_heard_of_its_own_epoch_lets_calls_wait_for_it() {
    let standing = standing();
    standing.set(&Posture::Unknown);
    standing.heard(Epoch::new(2));
    let begins = async {
        sleep(OUTRANKED_PATIENCE * 5).await;
        standing.set(&Posture::Leading(record(2, Phase::Open)));
    };
    let (entered, ()) = tokio::join!(standing.enter(Reach::Writes, 1, None), begins);
    assert!(matches!(entered, Ok(Entered::Here(_))));
    standing.set(&Posture::Leading(record(1, Phase::Open)));
    assert!(!standing.serves(), "it has seen epoch 2");
}

#[tokio::test(start_paused = true)]
async fn writes_are_drained_and_then_reads_wait_too_until_the_hold_ends() {
    let standing = standing();
    let Some(Entered::Here(write)) = standing.try_enter(Reach::Writes) else {
        panic!("it leads");
    };
    let held = standing.hold();
    assert_eq!(all(&standing), ["here", "waits", "waits", "here"]);
    let soon = || Instant::now() + Duration::from_secs(1);
    assert!(!held.drained(soon()).await, "a write is under way");
    assert_eq!(held.under_way(), 1);
    assert_eq!(let_in(&standing, Reach::Reads), "here");
    drop(write);
    assert!(held.drained(soon()).await);
    assert_eq!(all(&standing), ["waits"; 4]);
    drop(held);
    assert_eq!(all(&standing), ["here"; 4]);
}

#[tokio::test(start_paused = true)]
async fn what_waits_is_let_in_when_the_hub_leads_or_told_by_its_own_deadline() {
    let standing = standing();
    let held = standing.hold();
    let deadline = Instant::now() + Duration::from_millis(300);
    let late = standing.enter(Reach::Writes, 1, Some(deadline)).await;
    let error = late.err().unwrap();
    assert_eq!(
        (error.code, error.fate),
        (tonic::Code::DeadlineExceeded, Fate::NotSent)
    );
    let waits = standing.enter(Reach::Writes, 1, None);
    let releases = async {
        while held.waiting() == 0 {
            tokio::task::yield_now().await;
        }
        drop(held);
    };
    let (entered, ()) = tokio::join!(waits, releases);
    assert!(matches!(entered, Ok(Entered::Here(_))));
    assert_eq!(standing.waiting.load(Ordering::Relaxed), 0);
    assert_eq!(standing.waiting_bytes.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn what_waits_outlasts_the_pause_that_a_move_has_announced() {
    let standing = standing();
    let pause = Duration::from_secs(60);
    standing.may_pause(pause);
    standing.set(&Posture::Holding(record(1, fenced())));
    let begun = tokio::time::Instant::now();
    let refused = standing.enter(Reach::Writes, 1, None).await;
    assert_eq!(refused.err().unwrap().fate, Fate::NotSent);
    assert!(begun.elapsed() > pause, "{:?}", begun.elapsed());
    standing.set(&Posture::Leading(record(1, Phase::Open)));
    assert_eq!(standing.state.borrow().patience, WAITING_PATIENCE);
}

#[tokio::test(start_paused = true)]
async fn what_waits_is_bounded_in_bytes_and_in_number() {
    let standing = standing();
    let _held = standing.hold();
    let bytes = WAITING_BYTES_MAX;
    let first = standing.enter(Reach::Writes, bytes, None);
    let second = async {
        while standing.waiting.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        standing.enter(Reach::Writes, 1, None).await
    };
    tokio::select! {
        _ = first => panic!("it waits"),
        told = second => {
            let error = told.err().unwrap();
            assert_eq!((error.code, error.fate), (tonic::Code::ResourceExhausted, Fate::NotSent));
        }
    }
    let many: Vec<_> = (0..WAITING_MAX)
        .map(|_| standing.enter(Reach::Writes, 0, None))
        .collect();
    let mut waiting: futures_util::stream::FuturesUnordered<_> = many.into_iter().collect();
    assert!(
        futures_util::FutureExt::now_or_never(futures_util::StreamExt::next(&mut waiting))
            .is_none()
    );
    assert!(standing.enter(Reach::Writes, 0, None).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_a_lock_is_given_up_when_writes_are_held() {
    let standing = standing();
    let Some(Entered::Here(mut lock)) = standing.try_enter(Reach::Waits) else {
        panic!("it leads");
    };
    assert!(!lock.is_revoked());
    let held = standing.hold();
    lock.revoked().await;
    drop(lock);
    let began = tokio::time::Instant::now();
    assert!(held.drained(Instant::now() + Duration::from_secs(1)).await);
    assert!(
        began.elapsed() >= GIVEN_UP_PAUSE,
        "its key is deleted first"
    );
}

/// A call must not be caught in a way that leads nowhere: this hub may lead by the time it leads somewhere.
#[tokio::test(start_paused = true)]
async fn a_call_waits_here_while_the_uplink_has_no_link_and_not_for_ever() {
    let standing = standing();
    let (link, linked) = watch::channel(None);
    let uplink: Arc<dyn Home> = crate::testing::home::LogHome::new(1);
    standing.set_uplink(uplink, Some(linked));
    standing.set(&Posture::StandingBy(record(2, Phase::Open)));
    assert_eq!(all(&standing), ["waits"; 4]);
    let waiting = {
        let standing = Arc::clone(&standing);
        tokio::spawn(async move { standing.enter(Reach::Writes, 0, None).await })
    };
    tokio::task::yield_now().await;
    standing.set(&Posture::Leading(record(3, Phase::Open)));
    let entered = waiting.await.unwrap();
    assert!(matches!(entered, Ok(Entered::Here(_))), "it leads now");
    standing.set(&Posture::StandingBy(record(4, Phase::Open)));
    let refused = standing.enter(Reach::Writes, 0, None).await;
    assert_eq!(refused.err().unwrap().fate, Fate::NotSent);
    drop(link);
}
