//! Refuses to run a second hub with `[move]` in one site. A switchover pauses only its own hub's writes.
//!
//! The hub connects to its site's addresses and checks which process responds. Only the holder of a hub
//! certificate for the region can stop it this way; a lock in etcd could be taken by any client.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::{Result, bail};
use futures_util::future::join_all;
use meridian_delegate::{Hub, NodeName};
use meridian_revlog::topology::Topology;
use meridian_runtime::TaskGroup;
use tokio::time::{sleep, timeout};

/// How long a hub or etcd member of the same site may take to respond.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const RECORDED_ADDRESSES_MAX: usize = 8;

#[derive(PartialEq)]
struct OtherHub {
    name: NodeName,
    address: String,
    instance: u64,
}

impl OtherHub {
    fn refusal(&self) -> String {
        let Self { name, address, .. } = self;
        format!(
            "site {} already has a hub: {name} at {address}. Only one hub per site may have [move]. Stop the \
             other hub first, or run this node as a gateway ([link] hubs instead of [home], [hub] and [move])",
            name.region
        )
    }
}

struct Prober {
    hub: Arc<Hub>,
    region: String,
    configured: Vec<String>,
    /// Addresses that lead to this process. They are not probed again.
    own: BTreeSet<String>,
}

/// Fails if the site has another hub now, and stops the process if one appears later.
pub(super) async fn enforce(
    hub: Arc<Hub>,
    region: String,
    configured: Vec<String>,
    record: Option<Topology>,
    tasks: &TaskGroup,
) -> Result<()> {
    let mut prober = Prober {
        hub,
        region,
        configured,
        own: BTreeSet::new(),
    };
    if let Some(other) = prober.probe(record).await {
        bail!(other.refusal());
    }
    let stop = tasks.token();
    // The process stops when a permanent task ends.
    tasks.spawn_permanent("sole-hub", async move {
        if let Some(other) = stop.run_until_cancelled(prober.wait_for_other()).await {
            tracing::error!("{}", other.refusal());
        }
    });
    Ok(())
}

impl Prober {
    /// Waits until the same process responds twice in a row. One that is starting exits by itself sooner.
    async fn wait_for_other(&mut self) -> OtherHub {
        let mut previous = None;
        loop {
            sleep(PROBE_INTERVAL).await;
            let record = self.hub.topologies().borrow().clone();
            match self.probe(record).await {
                Some(other) if previous.as_ref() == Some(&other) => return other,
                found => previous = found,
            }
        }
    }

    async fn probe(&mut self, record: Option<Topology>) -> Option<OtherHub> {
        let recorded = record.and_then(|mut record| record.sites.remove(&self.region));
        let mut addresses: BTreeSet<String> = recorded
            .into_iter()
            .flatten()
            .take(RECORDED_ADDRESSES_MAX)
            .collect();
        addresses.extend(self.configured.iter().cloned());
        addresses.retain(|address| !self.own.contains(address));
        let hub = &self.hub;
        let probes = addresses.into_iter().map(|address| async move {
            let (name, instance) = timeout(PROBE_TIMEOUT, hub.identify(&address))
                .await
                .ok()??;
            Some(OtherHub {
                name,
                address,
                instance,
            })
        });
        for found in join_all(probes).await.into_iter().flatten() {
            if found.instance != hub.instance() {
                return Some(found);
            }
            self.own.insert(found.address);
        }
        None
    }
}
