//! Goal: nothing outlives its group, and a failure is seen. Method: small trees under paused time,
//! so that a deadline costs nothing.

use super::*;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Ends when told to.
fn until_cancelled(group: &TaskGroup) -> impl Future<Output = ()> + Send + 'static {
    let token = group.token();
    async move { token.cancelled().await }
}

#[tokio::test(start_paused = true)]
async fn stop_waits_for_the_whole_subtree() {
    let root = TaskGroup::root("node");
    let frontends = root.child("doors");
    let etcd = frontends.child("etcd");
    frontends.spawn("a", until_cancelled(&frontends));
    etcd.spawn_permanent("b", until_cancelled(&etcd));
    root.spawn("c", until_cancelled(&root));
    assert_eq!((root.task_count(), frontends.task_count(), etcd.task_count()), (3, 2, 1));

    assert!(frontends.stop(TIMEOUT).await.is_clean());
    assert_eq!((root.task_count(), etcd.task_count()), (1, 0));
    assert_eq!(root.failure(), None);
    assert!(!root.token().is_cancelled());
    assert!(root.stop(TIMEOUT).await.is_clean());
}

#[tokio::test(start_paused = true)]
async fn tasks_are_aborted_and_reported_after_the_timeout() {
    let root = TaskGroup::root("node");
    let frontends = root.child("doors");
    frontends.spawn("deaf", std::future::pending());
    frontends.spawn_permanent("deaf too", std::future::pending());
    let report = root.clone().stop(TIMEOUT).await;
    assert_eq!(report.aborted, ["node/doors/deaf", "node/doors/deaf too"]);
    assert_eq!(report.stuck, Vec::<String>::new());
    assert_eq!((root.task_count(), root.failure()), (0, None));
}

#[tokio::test(start_paused = true)]
async fn a_stopped_group_starts_nothing() {
    let root = TaskGroup::root("node");
    let frontends = root.child("doors");
    frontends.clone().stop(TIMEOUT).await;
    frontends.spawn("late", std::future::pending());
    frontends.child("etcd").spawn("later", std::future::pending());
    assert_eq!(root.task_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_permanent_task_that_ends_is_a_failure_of_the_tree() {
    let root = TaskGroup::root("node");
    let engine = root.child("engine");
    engine.spawn_permanent("apply", async {});
    let failure = root.failed().await;
    assert_eq!(
        failure.to_string(),
        "task node/engine/apply ended, which it must not before it is told to"
    );
}

#[tokio::test(start_paused = true)]
async fn permanent_task_may_end_after_cancellation() {
    let root = TaskGroup::root("node");
    root.spawn_permanent("apply", until_cancelled(&root));
    assert!(root.clone().stop(TIMEOUT).await.is_clean());
    assert_eq!(root.failure(), None);
}

#[tokio::test(start_paused = true)]
async fn a_panic_is_a_failure_and_cancels_the_root_when_nobody_handles_it() {
    let root = TaskGroup::root("node");
    root.child("doors")
        .spawn("connection", async { panic!("expected in this test") });
    root.token().cancelled().await;
    let failure = root.failure().unwrap();
    assert_eq!(
        (failure.task.as_str(), failure.kind),
        ("node/doors/connection", FailureKind::Panicked)
    );
}

#[tokio::test(start_paused = true)]
async fn a_handled_failure_leaves_the_stop_order_to_the_handler() {
    let root = TaskGroup::root("node");
    let engine = root.child("engine");
    engine.spawn("wait", until_cancelled(&engine));
    let (failure, ()) = tokio::join!(root.failed(), async {
        root.spawn("bad", async { panic!("expected in this test") });
    });
    assert_eq!(failure.kind, FailureKind::Panicked);
    assert!(!engine.token().is_cancelled());
}
