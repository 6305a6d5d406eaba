//! Keeps the calls of clients from overloading the site's etcd, and from making it look dead.

use std::{convert::Infallible, sync::Arc, time::Duration};

use meridian_home::{
    Call, CallError, Home,
    load::{Admitted, Destination, Load},
};
use meridian_relay::Host;
use meridian_runtime::TaskGroup;
use metrics::counter;
use tokio::time::sleep;

use crate::{config::Timeouts, metrics::LOAD_SHED};

/// The calls that all nodes have at this hub's own cluster.
pub(crate) struct ClusterLoad {
    load: Load,
    host: Arc<Host>,
    shed_after: Duration,
    interval: Duration,
}

impl ClusterLoad {
    pub(crate) fn new(
        timeouts: &Timeouts,
        etcd: Arc<dyn Home>,
        host: Arc<Host>,
        tasks: &TaskGroup,
    ) -> Self {
        Self {
            load: Load::new(Destination::Etcd, etcd, tasks.clone()),
            host,
            shed_after: timeouts.probe_validity / 2,
            interval: timeouts.arbiter_interval,
        }
    }

    pub(crate) async fn admit(
        &self,
        call: &Call,
        is_restricted: impl FnOnce() -> bool,
    ) -> Result<Admitted<'_>, CallError> {
        self.load
            .admit(call, self.host.replica(), is_restricted)
            .await
    }

    /// Runs for as long as the hub waits for etcd to commit a probe. If that takes long, it holds back calls, and
    /// reports with `is_busy` while one that etcd already has explains the delay.
    ///
    /// No large call starts meanwhile, so clients cannot keep a failed etcd from being replaced.
    pub(crate) async fn shed_until_dropped(&self, is_busy: impl Fn()) -> Infallible {
        sleep(self.shed_after).await;
        let _shedding = self.load.shed();
        counter!(LOAD_SHED).increment(1);
        loop {
            self.load.explains_slowness().then(&is_busy);
            sleep(self.interval).await;
        }
    }
}
