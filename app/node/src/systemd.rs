//! Reports a node's state to systemd.

use std::{convert::Infallible, io, time::Duration};

use meridian_runtime::tick;
use sd_notify::{NotifyState, notify};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};

/// After this time startup counts as complete even if the node is not ready. Otherwise systemd would kill
/// a node that starts while the home is down, which is when a failover needs it.
const START_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a node that is stopping waits for systemd to accept its message.
const STOPPING_TIMEOUT: Duration = Duration::from_millis(250);

/// Keeps a message below systemd's limit of 4 KiB.
const STATUS_CHARS_MAX: usize = 500;

/// Reports when startup is complete, and every change of readiness. Does nothing outside systemd.
pub async fn report_readiness(not_ready: impl Fn() -> Option<String>) -> Infallible {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        std::future::pending::<()>().await;
    }
    let start = Instant::now();
    let mut sent = String::new();
    let mut has_warned = false;
    loop {
        let message = readiness_message(not_ready().as_deref(), start.elapsed());
        if message != sent {
            match send(message.clone()).await {
                Ok(()) => sent = message,
                Err(_) if has_warned => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot notify systemd");
                    has_warned = true;
                }
            }
        }
        tick(POLL_INTERVAL).await;
    }
}

/// Reports that the node is stopping.
pub async fn report_stopping() {
    // systemd also detects the exit without this message.
    let message = "STOPPING=1\nSTATUS=stopping".to_owned();
    let _ = timeout(STOPPING_TIMEOUT, send(message)).await;
}

/// The socket blocks while systemd does not read it, so the message is sent from another thread.
async fn send(message: String) -> io::Result<()> {
    spawn_blocking(move || notify(&[NotifyState::Custom(&message)])).await?
}

fn readiness_message(not_ready: Option<&str>, uptime: Duration) -> String {
    let Some(reason) = not_ready else {
        return "READY=1\nSTATUS=ready".to_owned();
    };
    // The reason can contain text from a peer, and a line break would start another command.
    let reason = reason.chars().filter(|c| !c.is_control());
    let reason: String = reason.take(STATUS_CHARS_MAX).collect();
    let started = if uptime < START_TIMEOUT {
        ""
    } else {
        "READY=1\n"
    };
    format!("{started}STATUS=not ready: {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn startup_completes_when_the_node_is_ready_or_after_the_timeout() {
        let ends = |reason, uptime| {
            readiness_message(reason, uptime)
                .lines()
                .any(|line| line == "READY=1")
        };
        assert!(ends(None, Duration::ZERO));
        assert!(ends(Some("no hub"), START_TIMEOUT));
        assert!(!ends(Some("rejected by a peer:\nREADY=1"), Duration::ZERO));
    }
}
