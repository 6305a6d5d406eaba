//! Spawns background tasks that are cancelled when their `TaskGroup` stops, so that each task need not check for shutdown itself.

use meridian_runtime::TaskGroup;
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
pub fn spawn<F>(tasks: &TaskGroup, name: &'static str, task: F)
where
    F: Future<Output = ()> + Send + 'static,
{
    tasks.spawn(name, until(tasks.token(), task));
}

/// Like [`spawn`], for a task that must not end by itself.
pub fn spawn_permanent<F>(tasks: &TaskGroup, name: &'static str, task: F)
where
    F: Future<Output = ()> + Send + 'static,
{
    tasks.spawn_permanent(name, until(tasks.token(), task));
}

/// Like [`spawn`], but dropping the returned guard also cancels the task.
pub fn spawn_guarded<F>(tasks: &TaskGroup, name: &'static str, task: F) -> DropGuard
where
    F: Future<Output = ()> + Send + 'static,
{
    let token = tasks.token().child_token();
    tasks.spawn(name, until(token.clone(), task));
    token.drop_guard()
}
