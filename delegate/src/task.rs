//! Background tasks that end when their group stops.

use std::time::Duration;

use meridian_runtime::TaskGroup;
use tokio::{
    sync::watch,
    time::{Interval, MissedTickBehavior},
};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Runs `task` until it ends or `token` is cancelled. Cancellation is checked first, so the task does not log
/// errors about links that the same shutdown has closed.
async fn until(token: CancellationToken, task: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = token.cancelled() => {}
        () = task => {}
    }
}

/// Spawns a task that is dropped when `tasks` stops.
pub(crate) fn spawn<F>(tasks: &TaskGroup, name: &'static str, task: F)
where
    F: Future<Output = ()> + Send + 'static,
{
    tasks.spawn(name, until(tasks.token(), task));
}

/// Like [`spawn`], for a task that must not end by itself.
pub(crate) fn spawn_permanent<F>(tasks: &TaskGroup, name: &'static str, task: F)
where
    F: Future<Output = ()> + Send + 'static,
{
    tasks.spawn_permanent(name, until(tasks.token(), task));
}

/// Like [`spawn`], but dropping the returned guard also cancels the task.
pub(crate) fn spawn_guarded<F>(tasks: &TaskGroup, name: &'static str, task: F) -> DropGuard
where
    F: Future<Output = ()> + Send + 'static,
{
    let token = tasks.token().child_token();
    tasks.spawn(name, until(token.clone(), task));
    token.drop_guard()
}

/// Returns an interval that does not make up for missed ticks. It has a phase of its own, so that a hub with many
/// links does not serve all of them at the same moment.
pub(crate) fn link_ticker(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Stores `value`, and wakes the receivers only if it has changed.
pub(crate) fn publish<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| std::mem::replace(current, value) != *current);
}
