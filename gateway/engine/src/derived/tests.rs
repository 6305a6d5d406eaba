//! What is derived is never behind what a read is admitted to, through rebuilds too.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use meridian_keyspace::Revision;

use super::*;
use crate::{
    Admitted, EngineConfig, Epoch, Era, Level, Mode,
    scripted::{ScriptedHome, eventually, start_deriving},
};

#[derive(Default)]
struct Counted {
    at: AtomicI64,
    rebuilds: AtomicU64,
}

impl Derived for Counted {
    fn rebuild(&self, keyspace: &Arc<SharedKeyspace>) {
        self.rebuilds.fetch_add(1, Ordering::SeqCst);
        self.at.store(keyspace.revision().get(), Ordering::SeqCst);
    }

    fn apply(&self, change: &Arc<Change>) {
        let before = self.at.swap(change.revision.get(), Ordering::SeqCst);
        assert_eq!(
            before + 1,
            change.revision.get(),
            "each revision once, in order"
        );
    }
}

#[tokio::test]
async fn what_is_derived_is_never_behind_an_admitted_read() {
    let home = ScriptedHome::new();
    let counted = Arc::new(Counted::default());
    let (engine, tasks) = start_deriving(&home, EngineConfig::new("n", "r"), vec![counted.clone()]);
    let admitted = async |level| match engine.admit(level, Revision::ZERO, None).await {
        Ok(Admitted::Local(view)) => Some(view.facts.revision.get()),
        Ok(Admitted::Forward) | Err(_) => None,
    };
    eventually("the replica serves", || engine.mode() == Mode::Local).await;
    for n in 0..100 {
        let written = home.commit(&[("a", &n.to_string())]).get();
        let seen = admitted(Level::Linearizable).await;
        assert!(seen.is_none_or(|seen| seen >= written));
        assert!(counted.at.load(Ordering::SeqCst) >= written);
    }
    home.replace();
    eventually("it is derived anew", || {
        counted.rebuilds.load(Ordering::SeqCst) >= 2
    })
    .await;
    tasks.stop(std::time::Duration::from_secs(5)).await;
}

#[tokio::test]
async fn what_is_derived_of_a_lost_tail_goes_with_it() {
    let home = ScriptedHome::new();
    home.commit_record(1);
    let counted = Arc::new(Counted::default());
    let config = EngineConfig {
        trust: crate::Trust::insecure(),
        ..EngineConfig::new("n", "r")
    };
    let (engine, tasks) = start_deriving(&home, config, vec![counted.clone()]);
    let at = || counted.at.load(Ordering::SeqCst);
    eventually("the replica serves", || engine.mode() == Mode::Local).await;
    let rebuilds = counted.rebuilds.load(Ordering::SeqCst);
    let kept = home.commit(&[("a", "kept")]);
    home.commit(&[("a", "lost")]);
    let lost = home.commit(&[("a", "lost too")]);
    eventually("the tail is derived", || at() == lost.get()).await;

    let base = home.fail_over(2, kept);
    let epoch = Epoch::new(2);
    engine.succession_is([Era { epoch, base }]);
    // From here on each revision is told once again, in order.
    eventually("the new log is derived", || at() == base.get()).await;
    let last = home.commit(&[("a", "new")]);
    eventually("it goes on", || at() == last.get()).await;
    assert_eq!(counted.rebuilds.load(Ordering::SeqCst), rebuilds + 1);
    assert_eq!(*engine.home_replaced().borrow(), 0);
    tasks.stop(std::time::Duration::from_secs(5)).await;
}
