//! Tests that logical mirrors, which copy prefixes between clusters, refuse to form a loop.
//!
//! A chain of mirrors is allowed. A mirror whose writes would return to the keys that it reads must stop before it copies anything.

use meridian_home::scoped;
use meridian_keyspace::{KeyRange, KeyScope};
use meridian_runtime::TaskGroup;
use meridian_standby::{
    Mirror, MirrorConfig, MirrorMode,
    logical::{LogicalConfig, LogicalError},
    promote::{self, LogicalScope, PromoteOptions},
    reserved,
    status::State,
};

use crate::{
    logical::{Clusters, HOLD, RunningMirror},
    support::{TestCluster, eventually, newest, rules, stop_tasks},
};

fn start(
    name: &str,
    rule: (&str, &str),
    home: &TestCluster,
    standby: &TestCluster,
) -> RunningMirror {
    let config = LogicalConfig::new(name, rules(&[rule], &[]), HOLD);
    RunningMirror::start(config, home, standby)
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_that_would_close_a_loop_writes_nothing_and_names_the_others() {
    let Clusters {
        home: a,
        standby: b,
    } = Clusters::start(newest(), 1).await;
    let c = TestCluster::etcd(newest()).await;
    // The second mirror of the chain starts first, so it must notice the first mirror while it is already running.
    let second = start("second", ("b/", "c/"), &b, &c);
    second.wait_for_state(State::Following).await;
    let first = start("first", ("a/", "b/"), &a, &b);
    a.put("a/1", "v").await;
    eventually("the key has passed both mirrors", async || {
        c.value("c/1").await.is_some()
    })
    .await;

    let before = a.revision().await;
    for (home, prefix, others) in [(&b, "b/", "`first`:"), (&c, "c/", "`first` and `second`:")] {
        let error = start("back", (prefix, "a/"), home, &a)
            .wait_for_error()
            .await;
        assert!(error.to_string().contains(others), "{error}");
    }
    assert_eq!(a.revision().await, before);

    let elsewhere = start("elsewhere", ("c/", "other/"), &c, &a);
    a.put("a/2", "v").await;
    eventually("the key has passed all mirrors", async || {
        a.value("other/2").await.is_some()
    })
    .await;
    for mirror in [first, second, elsewhere] {
        mirror.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn opposite_mirrors_that_start_together_do_not_both_copy() {
    let Clusters { home, standby } = Clusters::start(newest(), 1).await;
    let mut there = start("there", ("a/", "a/"), &home, &standby);
    let mut back = start("back", ("a/", "a/"), &standby, &home);
    let first = futures_util::future::select(&mut there.running, &mut back.running);
    let first = tokio::time::timeout(crate::support::TIMEOUT, first).await;
    let error = first.unwrap().factor_first().0.unwrap();
    assert!(matches!(error, LogicalError::Loop { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_can_be_reversed_after_a_promotion_or_without_its_checkpoint() {
    let Clusters { home, standby } = Clusters::start(newest(), 1).await;
    let there = start("there", ("a/", "a/"), &home, &standby);
    there.wait_for_state(State::Following).await;
    there.kill().await;
    let options = PromoteOptions {
        logical: Some(LogicalScope {
            mirror: "there".to_owned(),
            ranges: vec![KeyRange::prefix(b"a/")],
        }),
        hold: Some(HOLD),
    };
    promote::run(&standby, &options, &|_| {}).await.unwrap();
    let back = start("back", ("", ""), &standby, &home);
    back.wait_for_revision(standby.put("b/1", "v").await).await;
    back.kill().await;

    let again = || start("again", ("b/", "b/"), &home, &standby);
    let advice = again().wait_for_error().await.to_string();
    let key = String::from_utf8(reserved::checkpoint("back")).unwrap();
    assert!(advice.contains(&key), "{advice}");
    home.delete(&key).await;
    again().wait_for_state(State::Following).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parity_standby_is_not_mirrored_back_to_its_home() {
    let Clusters { home, standby } = Clusters::start(newest(), 1).await;
    let tasks = TaskGroup::root("parity");
    let config = MirrorConfig {
        name: "parity".to_owned(),
        mode: MirrorMode::Parity,
        lease_hold: HOLD,
    };
    let _parity = Mirror::start(config, home.as_source(), standby.as_standby(), &tasks);
    home.put("a/1", "v").await;
    eventually("the key is replayed", async || {
        standby.value("a/1").await.is_some()
    })
    .await;
    let error = start("back", ("a/", "a/"), &standby, &home)
        .wait_for_error()
        .await;
    assert!(matches!(error, LogicalError::ParityLoop { .. }), "{error}");
    stop_tasks(tasks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_that_may_not_see_the_others_writes_nothing() {
    let Clusters { mut home, standby } = Clusters::start(newest(), 1).await;
    let scope = KeyScope::of_prefixes([b"a/".to_vec()]);
    home.cluster = home.with_home(scoped::restrict(home.home().clone(), &scope));
    let before = standby.revision().await;
    let error = start("one", ("a/", "a/"), &home, &standby)
        .wait_for_error()
        .await;
    assert!(
        matches!(error, LogicalError::HiddenMirrors { .. }),
        "{error}"
    );
    assert_eq!(standby.revision().await, before);
}
