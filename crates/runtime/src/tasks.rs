//! Structured concurrency: every task belongs to a [`TaskGroup`] and ends with it.
//!
//! Groups form a tree. A panic in any task, or the early end of a permanent task, is a [`Failure`] of the
//! whole tree. The binary then stops the groups in order. Threads that no longer run their tasks are a [`Stall`],
//! which the liveness probe reports.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    fmt,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    runtime::{Builder, EnterGuard, Handle, Runtime},
    sync::watch,
    task::AbortHandle,
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

/// Maximum time to wait for aborted tasks. Only a task that blocks its thread takes longer.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Threads that are only overloaded still run each task much sooner.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// All tasks have this one type, because Tokio's code for a task is compiled again for each type.
type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A group of tasks. Clones refer to the same group.
#[derive(Clone)]
pub struct TaskGroup {
    group: Arc<Group>,
}

/// A task failure that must stop the process.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("task {task} {kind}")]
pub struct Failure {
    /// The path of the task from the root group.
    pub task: String,
    /// How it failed.
    pub kind: FailureKind,
}

/// How a task failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailureKind {
    /// The task panicked.
    #[error("panicked")]
    Panicked,
    /// A permanent task ended before its group was cancelled.
    #[error("ended unexpectedly")]
    Ended,
}

/// Threads that have not run a task for a long time, because they are blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the threads for {work} have not run for {} s. Restart the node", .duration.as_secs())]
pub struct Stall {
    /// What the threads are for.
    pub work: &'static str,
    /// The time since they last ran.
    pub duration: Duration,
}

/// The result of [`TaskGroup::stop`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StopReport {
    /// The paths of the tasks that were still running at the deadline.
    pub aborted: Vec<String>,
    /// The aborted tasks that still block a thread.
    pub stuck: Vec<String>,
}

impl StopReport {
    /// Returns whether every task ended in time.
    pub fn is_clean(&self) -> bool {
        self.aborted.is_empty()
    }
}

#[derive(Default)]
struct Group {
    path: String,
    token: CancellationToken,
    parent: Option<Arc<Group>>,
    tree: Arc<Tree>,
    /// Running tasks in this group and its descendants. Receivers are woken only when none is left.
    task_count: watch::Sender<usize>,
    closed: AtomicBool,
    /// Where the tasks run. `None` if the root was created outside a runtime: tasks then run on their creator's.
    runtime: Option<Handle>,
    _threads: Option<Threads>,
}

/// A runtime that belongs to a group. It can be dropped from any task.
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        self.0
            .take()
            .into_iter()
            .for_each(Runtime::shutdown_background);
    }
}

#[derive(Default)]
struct Tree {
    next_id: AtomicU64,
    tasks: Mutex<BTreeMap<u64, Task>>,
    failure: watch::Sender<Option<Failure>>,
    /// Each belongs to its task, so a group that has stopped is not taken for stalled.
    heartbeats: Mutex<Vec<Weak<Heartbeat>>>,
}

struct Heartbeat {
    work: &'static str,
    last: Mutex<Instant>,
}

#[derive(Clone)]
struct Task {
    path: String,
    group: Arc<Group>,
    abort: Option<AbortHandle>,
}

#[derive(Clone, Copy, PartialEq)]
enum TaskKind {
    Transient,
    Permanent,
}

impl TaskGroup {
    /// Creates the root of a new tree. Its tasks run on the current runtime.
    pub fn root(name: impl Into<String>) -> Self {
        // A jump is noticed only against an earlier reading, which must precede every lease of the process.
        crate::ClockJumps::now();
        let group = Arc::new(Group {
            path: name.into(),
            runtime: Handle::try_current().ok(),
            ..Group::default()
        });
        Self { group }
    }

    /// Creates a group that is cancelled with this one, and can also be stopped on its own.
    pub fn child(&self, name: impl fmt::Display) -> Self {
        self.child_beside(name, self)
    }

    /// Like [`TaskGroup::child`], but the tasks run on the same threads as those of `other`.
    pub fn child_beside(&self, name: impl fmt::Display, other: &Self) -> Self {
        self.new_child(name, other.group.runtime.clone(), None)
    }

    /// Like [`TaskGroup::child`], but the tasks of the new group and its descendants get their own threads, so
    /// that no other work can delay them.
    pub fn child_with_threads(&self, name: &str, threads: usize) -> std::io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name(name)
            .enable_all()
            .build()?;
        Ok(self.new_child(
            name,
            Some(runtime.handle().clone()),
            Some(Threads(Some(runtime))),
        ))
    }

    /// Makes the group's threads drive the sockets and tasks that libraries create, until the guard is dropped.
    pub fn enter(&self) -> Option<EnterGuard<'_>> {
        self.group.runtime.as_ref().map(Handle::enter)
    }

    fn new_child(
        &self,
        name: impl fmt::Display,
        runtime: Option<Handle>,
        threads: Option<Threads>,
    ) -> Self {
        let group = Arc::new(Group {
            runtime,
            _threads: threads,
            path: format!("{}/{name}", self.group.path),
            token: self.group.token.child_token(),
            parent: Some(Arc::clone(&self.group)),
            tree: Arc::clone(&self.group.tree),
            ..Group::default()
        });
        Self { group }
    }

    /// Returns a token that is cancelled when the group's tasks should end.
    pub fn token(&self) -> CancellationToken {
        self.group.token.clone()
    }

    /// Starts a task that may end at any time. A stopped group drops the task without running it.
    pub fn spawn(
        &self,
        name: impl Into<Cow<'static, str>>,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.start(&name.into(), TaskKind::Transient, Box::pin(task));
    }

    /// Starts a task that must run until the group's token is cancelled. Ending earlier is a [`Failure`].
    pub fn spawn_permanent(
        &self,
        name: impl Into<Cow<'static, str>>,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.start(&name.into(), TaskKind::Permanent, Box::pin(task));
    }

    /// Starts a permanent task that needs no cleanup. It is dropped when the group's token is cancelled.
    pub fn spawn_until_stopped(&self, name: &str, task: impl Future<Output = ()> + Send + 'static) {
        self.start_until_stopped(name, Box::pin(task));
    }

    /// Returns the number of running tasks in this group and its descendants.
    pub fn task_count(&self) -> usize {
        *self.group.task_count.borrow()
    }

    /// Waits for the first failure in the tree. The caller must then stop the groups. If no task is waiting
    /// here, a failure cancels the whole tree at once. Cancel-safe.
    pub async fn failed(&self) -> Failure {
        let _ = self
            .group
            .tree
            .failure
            .subscribe()
            .wait_for(Option::is_some)
            .await;
        self.failure()
            .expect("the channel stays open until a failure is stored")
    }

    /// Returns the first failure in the tree, if any.
    pub fn failure(&self) -> Option<Failure> {
        self.group.tree.failure.borrow().clone()
    }

    /// Makes [`TaskGroup::stall`] report when this group's threads stop running tasks. `work` says what they are for.
    pub fn watch_threads(&self, work: &'static str) {
        let last = Mutex::new(Instant::now());
        let heartbeat = Arc::new(Heartbeat { work, last });
        let heartbeats = &self.group.tree.heartbeats;
        heartbeats.lock().push(Arc::downgrade(&heartbeat));
        self.spawn_until_stopped("heartbeat", async move {
            loop {
                *heartbeat.last.lock() = Instant::now();
                crate::tick(HEARTBEAT_INTERVAL).await;
            }
        });
    }

    /// Returns the first watched threads in the tree that have not run a task for ten seconds.
    pub fn stall(&self) -> Option<Stall> {
        let heartbeats = self.group.tree.heartbeats.lock();
        heartbeats
            .iter()
            .filter_map(Weak::upgrade)
            .map(|heartbeat| Stall {
                work: heartbeat.work,
                duration: heartbeat.last.lock().elapsed(),
            })
            .find(|stall| stall.duration >= STALLED_AFTER)
    }

    /// Cancels the group and its descendants, waits up to `timeout` for their tasks, and aborts the rest.
    /// Must not be called from one of those tasks.
    pub async fn stop(self, timeout: Duration) -> StopReport {
        let group = &self.group;
        group.token.cancel();
        let drained = async {
            // The group stays open while its tasks end, because they may start others to clean up.
            group.wait_until_empty().await;
            group.close();
            // Code outside the group may have started a task just before the group was closed.
            group.wait_until_empty().await;
        };
        if tokio::time::timeout(timeout, drained).await.is_err() {
            group.close();
        }
        let mut aborted = Vec::new();
        for task in group.tasks() {
            task.abort.iter().for_each(AbortHandle::abort);
            aborted.push(task.path);
        }
        aborted.sort();
        let _ = tokio::time::timeout(ABORT_TIMEOUT, group.wait_until_empty()).await;
        let stuck = group.tasks().into_iter().map(|task| task.path).collect();
        StopReport { aborted, stuck }
    }

    fn start_until_stopped(&self, name: &str, task: BoxedTask) {
        let token = self.token();
        let until_stopped = async move {
            token.run_until_cancelled(task).await;
        };
        self.start(name, TaskKind::Permanent, Box::pin(until_stopped));
    }

    fn start(&self, name: &str, kind: TaskKind, task: BoxedTask) {
        let path = format!("{}/{name}", self.group.path);
        let Some(guard) = TaskGuard::register(&self.group, &path) else {
            return tracing::debug!(task = path, "task not started: its group has stopped");
        };
        // Debug level, because a span costs time on every poll and lengthens every log line.
        let span = tracing::debug_span!("task", path);
        let id = guard.id;
        let body = async move {
            // Declared first, so that the task's future is dropped before the guard unregisters the task.
            let guard = guard;
            task.await;
            if kind == TaskKind::Permanent && !guard.group.token.is_cancelled() {
                guard.fail(FailureKind::Ended);
            }
        };
        #[cfg(all(feature = "simulation", debug_assertions))]
        let body = crate::simulation::inherit(body);
        let handle = match &self.group.runtime {
            Some(runtime) => runtime.spawn(body.instrument(span)),
            None => tokio::spawn(body.instrument(span)),
        };
        if let Some(task) = self.group.tree.tasks.lock().get_mut(&id) {
            task.abort = Some(handle.abort_handle());
        }
    }
}

impl fmt::Debug for TaskGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TaskGroup({})", self.group.path)
    }
}

impl Group {
    /// Iterates from this group up to the root.
    fn ancestors(&self) -> impl Iterator<Item = &Group> {
        std::iter::successors(Some(self), |group| group.parent.as_deref())
    }

    /// Returns copies, because aborting a task may drop it at once, which takes the lock again.
    fn tasks(&self) -> Vec<Task> {
        let is_member = |task: &&Task| {
            task.group
                .ancestors()
                .any(|group| std::ptr::eq(group, self))
        };
        self.tree
            .tasks
            .lock()
            .values()
            .filter(is_member)
            .cloned()
            .collect()
    }

    async fn wait_until_empty(&self) {
        let mut count = self.task_count.subscribe();
        let _ = count.wait_for(|count| *count == 0).await;
    }

    /// Refuses new tasks in this group and its descendants. [`TaskGuard::register`] holds the same lock, so every task
    /// is either counted when this returns, or refused.
    fn close(&self) {
        let _tasks = self.tree.tasks.lock();
        self.closed.store(true, Ordering::SeqCst);
    }
}

/// Keeps a task registered until its future is dropped, whether it completed, panicked or was aborted.
struct TaskGuard {
    id: u64,
    group: Arc<Group>,
}

impl TaskGuard {
    /// Returns `None` if `group` or one of its ancestors is closed.
    fn register(group: &Arc<Group>, path: &str) -> Option<Self> {
        let task = Task {
            path: path.to_owned(),
            group: Arc::clone(group),
            abort: None,
        };
        let mut tasks = group.tree.tasks.lock();
        if group
            .ancestors()
            .any(|group| group.closed.load(Ordering::SeqCst))
        {
            return None;
        }
        let id = group.tree.next_id.fetch_add(1, Ordering::Relaxed);
        tasks.insert(id, task);
        for group in group.ancestors() {
            group.task_count.send_if_modified(|count| {
                *count += 1;
                false
            });
        }
        Some(Self {
            id,
            group: Arc::clone(group),
        })
    }

    fn fail(&self, kind: FailureKind) {
        let tree = &self.group.tree;
        let task = tree.tasks.lock()[&self.id].path.clone();
        tracing::error!(task, "task {kind}; stopping the process");
        let is_handled = tree.failure.receiver_count() > 0;
        tree.failure.send_modify(|first| {
            first.get_or_insert(Failure { task, kind });
        });
        if !is_handled && let Some(root) = self.group.ancestors().last() {
            root.token.cancel();
        }
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.fail(FailureKind::Panicked);
        }
        let _task = self.group.tree.tasks.lock().remove(&self.id);
        for group in self.group.ancestors() {
            group.task_count.send_if_modified(|count| {
                *count -= 1;
                *count == 0
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3);

    fn until_cancelled(group: &TaskGroup) -> impl Future<Output = ()> + Send + 'static {
        let token = group.token();
        async move { token.cancelled().await }
    }

    #[tokio::test(start_paused = true)]
    async fn stop_waits_for_the_whole_subtree() {
        let root = TaskGroup::root("node");
        let frontends = root.child("frontends");
        let etcd = frontends.child("etcd");
        frontends.spawn("a", until_cancelled(&frontends));
        etcd.spawn_permanent("b", until_cancelled(&etcd));
        root.spawn("c", until_cancelled(&root));
        assert_eq!(
            (root.task_count(), frontends.task_count(), etcd.task_count()),
            (3, 2, 1)
        );

        assert!(frontends.stop(TIMEOUT).await.is_clean());
        assert_eq!((root.task_count(), etcd.task_count()), (1, 0));
        assert_eq!(root.failure(), None);
        assert!(!root.token().is_cancelled());
        assert!(root.stop(TIMEOUT).await.is_clean());
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_are_aborted_and_reported_after_the_timeout() {
        let root = TaskGroup::root("node");
        let frontends = root.child("frontends");
        frontends.spawn("stuck", std::future::pending());
        frontends.spawn_permanent("stuck too", std::future::pending());
        let report = root.clone().stop(TIMEOUT).await;
        assert_eq!(
            report.aborted,
            ["node/frontends/stuck", "node/frontends/stuck too"]
        );
        assert_eq!(report.stuck, Vec::<String>::new());
        assert_eq!((root.task_count(), root.failure()), (0, None));
    }

    #[tokio::test(start_paused = true)]
    async fn only_threads_that_run_no_tasks_are_stalled() {
        let root = TaskGroup::root("node");
        root.watch_threads("clients");
        let stopped = root.child("stopped");
        stopped.watch_threads("nothing");
        stopped.stop(TIMEOUT).await;
        tokio::time::sleep(STALLED_AFTER * 2).await;
        assert_eq!(root.stall(), None);

        let blocked = root.child_with_threads("blocked", 1).unwrap();
        let (has_started, started) = std::sync::mpsc::channel();
        let (_release, released) = std::sync::mpsc::channel::<()>();
        blocked.spawn("block", async move {
            has_started.send(()).unwrap();
            let _ = released.recv();
        });
        started.recv().unwrap();
        blocked.watch_threads("the authority");
        assert_eq!(root.stall(), None);
        tokio::time::sleep(STALLED_AFTER).await;
        assert_eq!(root.stall().unwrap().work, "the authority");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stopped_group_starts_nothing() {
        let root = TaskGroup::root("node");
        let frontends = root.child("frontends");
        frontends.clone().stop(TIMEOUT).await;
        frontends.spawn("late", std::future::pending());
        frontends
            .child("etcd")
            .spawn("later", std::future::pending());
        assert_eq!(root.task_count(), 0);
    }

    /// The race lasts microseconds and has no await in it, so only many rounds on real threads can meet it.
    #[tokio::test]
    async fn a_task_that_starts_during_a_stop_is_awaited_or_never_runs() {
        for round in 0..500 {
            let root = TaskGroup::root("node");
            let engine = root.child("engine");
            let (is_ready, ready) = tokio::sync::oneshot::channel();
            let outsider = std::thread::spawn(move || {
                let token = engine.token();
                is_ready.send(()).unwrap();
                while !token.is_cancelled() {
                    std::thread::yield_now();
                }
                engine.spawn("late", async {});
            });
            ready.await.unwrap();
            let report = root.clone().stop(Duration::from_secs(60)).await;
            outsider.join().unwrap();
            assert_eq!(report, StopReport::default(), "round {round}");
            assert_eq!(root.task_count(), 0, "round {round}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_permanent_task_that_ends_is_a_failure_of_the_tree() {
        let root = TaskGroup::root("node");
        let engine = root.child("engine");
        engine.spawn_permanent("apply", async {});
        let failure = root.failed().await;
        assert_eq!(
            failure.to_string(),
            "task node/engine/apply ended unexpectedly"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn unhandled_panic_cancels_the_root_group() {
        let root = TaskGroup::root("node");
        root.child("frontends")
            .spawn("connection", async { panic!("expected in this test") });
        root.token().cancelled().await;
        let failure = root.failure().unwrap();
        assert_eq!(
            (failure.task.as_str(), failure.kind),
            ("node/frontends/connection", FailureKind::Panicked)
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
}
