//! Blocking work of the code that simulations run.

use tokio::task::JoinHandle;

/// Like Tokio's `spawn_blocking`. A simulation runs `work` as a task, because no seed says when a thread finishes.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    #[cfg(all(feature = "simulation", debug_assertions))]
    if crate::simulation::unix_time().is_some() {
        return tokio::spawn(async { work() });
    }
    tokio::task::spawn_blocking(work)
}
