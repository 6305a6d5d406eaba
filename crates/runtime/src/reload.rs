//! Requests to read the process's files again, which an operator sends with SIGHUP.

use std::sync::LazyLock;

use tokio::sync::watch;

static REQUESTS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Reloads every [`Reloading`](crate::tls::Reloading) value, and notifies the subscribers. Blocks while it reads files.
pub fn request() {
    crate::tls::reload_all();
    REQUESTS.send_replace(());
}

/// Returns a receiver that changes with each later request. It never closes.
pub fn subscribe() -> watch::Receiver<()> {
    REQUESTS.subscribe()
}
