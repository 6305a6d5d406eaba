//! Keeps the calls of clients from overloading the site's etcd.
//!
//! The home's hub regularly sends etcd a *probe*, a write that creates no revision, and renews the home's lease only while probes
//! commit in time. An overloaded etcd would therefore look dead, and cause a failover. So the *gate*, which every call of a client
//! passes at the hub, waits for a turn from [`ClusterLoad`] before it sends the call to etcd. Calls are held back while a probe is slow.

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

/// Limits the calls of all nodes that are in progress at this hub's own cluster.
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

    /// Waits until `call` may be sent to etcd. The call keeps its turn until the result is dropped.
    ///
    /// `is_restricted` returns whether the call has the token of a user who may lack the role `root`. Puts with a lease cost etcd more
    /// for such a user.
    pub(crate) async fn admit(
        &self,
        call: &Call,
        is_restricted: impl FnOnce() -> bool,
    ) -> Result<Admitted<'_>, CallError> {
        self.load
            .admit(call, self.host.replica(), is_restricted)
            .await
    }

    /// Holds back calls while a probe is slow. The caller polls this future for as long as it waits for the probe.
    ///
    /// `is_busy` is a notification, which makes the caller count etcd as healthy although the probe is late. It is called repeatedly
    /// while a large call that etcd is already executing explains the delay. No new large call starts meanwhile, so clients cannot make
    /// a failed etcd look healthy for ever and so prevent a failover.
    pub(crate) async fn shed_until_dropped(&self, is_busy: impl Fn()) -> Infallible {
        sleep(self.shed_after).await;
        let _shedding = self.load.shed();
        counter!(LOAD_SHED).increment(1);
        loop {
            if self.load.explains_slowness() {
                is_busy();
            }
            sleep(self.interval).await;
        }
    }
}
