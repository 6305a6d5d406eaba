//! What the hub's home is, kept up in the background, because whoever asks does not wait.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use meridian_home::{HomeStatus, EndpointStatus};
use tokio_util::sync::CancellationToken;

use super::{caller::Caller, convert};
use crate::link::{StreamKind, wire::answer};

/// How often the hub is asked: a few hundred bytes, and an operator looks again after as long.
const INTERVAL: Duration = Duration::from_secs(3);

/// How long the hub may take, a link included.
const PATIENCE: Duration = Duration::from_secs(5);

/// The home as the hub described it last.
pub(super) struct Described(ArcSwap<HomeStatus>);

impl Described {
    pub(super) fn new() -> Self {
        Self(ArcSwap::from_pointee(unreached(
            "the hub has not been reached yet",
        )))
    }

    pub(super) fn now(&self) -> HomeStatus {
        HomeStatus::clone(&self.0.load())
    }

    /// Asks until `token` is cancelled.
    pub(super) async fn keep(self: Arc<Self>, caller: Arc<Caller>, token: CancellationToken) {
        let asking = async {
            loop {
                self.ask(&caller).await;
                let is_healthy = self.0.load().endpoints.iter().all(|member| member.healthy);
                tokio::time::sleep(if is_healthy { INTERVAL } else { INTERVAL / 3 }).await;
            }
        };
        tokio::select! {
            () = asking => {}
            () = token.cancelled() => {}
        }
    }

    async fn ask(&self, caller: &Caller) {
        let problem = match caller.ask(StreamKind::Describe, Instant::now() + PATIENCE).await {
            Ok(answer::Body::Description(told)) => {
                self.0.store(Arc::new(convert::description(told)));
                return;
            }
            Ok(
                answer::Body::Failure(_)
                | answer::Body::Success(_)
                | answer::Body::ReadIndex(_)
                | answer::Body::AuthStatus(_),
            ) => "the hub gave another answer".to_owned(),
            Err(error) => error.message,
        };
        // What was known stays known, but not how it is.
        let mut last = self.now();
        for endpoint in &mut last.endpoints {
            endpoint.healthy = false;
            endpoint.last_error = Some(format!("the hub did not report its state: {problem}"));
        }
        self.0.store(Arc::new(last));
    }
}

fn unreached(problem: &str) -> HomeStatus {
    HomeStatus {
        kind: "etcd",
        replicated: false,
        version: None,
        endpoints: vec![EndpointStatus {
            url: "hub".to_owned(),
            version: None,
            healthy: false,
            last_error: Some(problem.to_owned()),
            warning: None,
        }],
    }
}
