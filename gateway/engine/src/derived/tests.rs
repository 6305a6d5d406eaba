//! What is derived is never behind what a read is admitted to, through rebuilds too.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use meridian_keyspace::Revision;

use super::*;
use crate::{
    Admission, EngineConfig, Epoch, EpochBase, Level, Mode,
    scripted::{ScriptedHome, eventually, start_with_derived},
};

#[derive(Default)]
struct CountingIndex {
    at: AtomicI64,
    rebuilds: AtomicU64,
}

impl Derived for CountingIndex {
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
async fn derived_state_is_never_behind_an_admitted_read() {
    let home = ScriptedHome::new();
    let index = Arc::new(CountingIndex::default());
    let (engine, tasks) = start_with_derived(&home, EngineConfig::new("n", "r"), vec![index.clone()]);
    let admitted = async |level| match engine.admit(level, Revision::ZERO, None).await {
        Ok(Admission::Local(view)) => Some(view.header.revision.get()),
        Ok(Admission::Forward) | Err(_) => None,
    };
    eventually("the replica serves", || engine.mode() == Mode::Local).await;
    for n in 0..100 {
        let written = home.commit(&[("a", &n.to_string())]).get();
        let seen = admitted(Level::Linearizable).await;
        assert!(seen.is_none_or(|seen| seen >= written));
        assert!(index.at.load(Ordering::SeqCst) >= written);
    }
    home.replace();
    eventually("it is derived anew", || {
        index.rebuilds.load(Ordering::SeqCst) >= 2
    })
    .await;
    tasks.stop(std::time::Duration::from_secs(5)).await;
}

#[tokio::test]
async fn derived_state_is_rebuilt_after_a_rollback() {
    let home = ScriptedHome::new();
    home.commit_record(1);
    let index = Arc::new(CountingIndex::default());
    let config = EngineConfig {
        trust: crate::Trust::insecure(),
        ..EngineConfig::new("n", "r")
    };
    let (engine, tasks) = start_with_derived(&home, config, vec![index.clone()]);
    let at = || index.at.load(Ordering::SeqCst);
    eventually("the replica serves", || engine.mode() == Mode::Local).await;
    let rebuilds = index.rebuilds.load(Ordering::SeqCst);
    let kept = home.commit(&[("a", "kept")]);
    home.commit(&[("a", "lost")]);
    let lost = home.commit(&[("a", "lost too")]);
    eventually("the tail is derived", || at() == lost.get()).await;

    let base = home.fail_over(2, kept);
    let epoch = Epoch::new(2);
    engine.observe_epochs([EpochBase { epoch, base }]);
    // From here on each revision is told once again, in order.
    eventually("the new log is derived", || at() == base.get()).await;
    let last = home.commit(&[("a", "new")]);
    eventually("it goes on", || at() == last.get()).await;
    assert_eq!(index.rebuilds.load(Ordering::SeqCst), rebuilds + 1);
    assert_eq!(*engine.home_replaced().borrow(), 0);
    tasks.stop(std::time::Duration::from_secs(5)).await;
}
