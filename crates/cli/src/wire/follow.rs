//! How a process goes along when the home moves: what its log says and what its links hear reach the
//! engine, the node and the hub.
//!
//! Invariants: a hub that is no site leads by the record in its own log alone, and what it hears can
//! only make it stop; in a home that has never moved nothing is ever passed on. It decides no move.

use std::{sync::Arc, time::Duration};

use meridian_delegate::Hub;
use meridian_engine::Engine;
use meridian_home::cluster::Cluster;
use meridian_keyspace::Record;
use meridian_mirror::site::SiteHub as _;
use meridian_revlog::topology::{KEY, Phase, Role, Topology};
use meridian_runtime::{Backoff, TaskGroup};
use tokio::{sync::watch, time::timeout};

use super::Upstream;

/// How long the home may take to say at the start whether it has ever moved; the log says it too, but
/// by then clients may have been answered under another cluster id.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);

/// Between tries to ask it again.
const RECORD_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Has engine and links of a process go by one another's records.
pub(super) fn follow(upstream: &Upstream, engine: &Arc<Engine>, tasks: &TaskGroup) {
    match upstream {
        // There is the log alone, and the engine reads that itself.
        Upstream::Direct(_) => {}
        Upstream::Linked(node) => {
            hear(engine, node.topologies(), tasks);
            let node = Arc::clone(node);
            let callback = move |record: &Topology| node.observe_topology(record);
            for_each_record(engine.topology(), "home-recorded", tasks, callback);
        }
        Upstream::Hub(hub) => {
            hear(engine, hub.topologies(), tasks);
            let (hub, region) = (Arc::clone(hub), engine.region().to_owned());
            let callback = move |record: &Topology| hub.set_role(&hub_role(record, &region));
            for_each_record(engine.topology(), "home-recorded", tasks, callback);
        }
        // How its hub stands is its driver's to say.
        Upstream::Site(site) => {
            hear(engine, site.topologies(), tasks);
            let site = Arc::clone(site);
            let callback = move |record: &Topology| site.broadcast(record);
            for_each_record(engine.topology(), "home-recorded", tasks, callback);
        }
    }
}

/// Has the engine take in every record of `heard`: what links hear, say.
pub(crate) fn hear(
    engine: &Arc<Engine>,
    heard: watch::Receiver<Option<Topology>>,
    tasks: &TaskGroup,
) {
    let engine = Arc::clone(engine);
    for_each_record(heard, "home-heard", tasks, move |record| {
        engine.observe_topology(record);
    });
}

/// Tells of the record that is there and of each that follows.
fn for_each_record(
    mut records: watch::Receiver<Option<Topology>>,
    name: &'static str,
    tasks: &TaskGroup,
    callback: impl Fn(&Topology) + Send + 'static,
) {
    records.mark_changed();
    let stop = tasks.token();
    tasks.spawn(name, async move {
        loop {
            tokio::select! {
                changed = records.changed() => if changed.is_err() {
                    return;
                },
                () = stop.cancelled() => return,
            }
            let record = records.borrow_and_update().clone();
            record.iter().for_each(&callback);
        }
    });
}

/// How a hub of `region` that is no site stands whose own log carries `record`. Beside the cluster of a
/// site it serves nobody: the site's own hub drains what it has sent itself, and asks the other sites
/// before it leads, and this one does neither.
pub(super) fn hub_role(record: &Topology, region: &str) -> Role {
    let record = record.clone();
    let (home, epoch) = (&record.home, record.epoch);
    if record.sites.contains_key(region) {
        tracing::error!(
            home,
            epoch,
            "the home moves between sites, and the one hub of a site that has [move] serves its cluster: this hub has none and serves nobody; give this node [link] hubs in the place of [hub]"
        );
        return Role::Standby(record);
    }
    if record.home != region {
        tracing::warn!(
            home,
            epoch,
            "the home is in another region: this hub serves nobody"
        );
        return Role::Standby(record);
    }
    match record.phase {
        Phase::Open => Role::Leading(record),
        Phase::Fenced { .. } | Phase::Handed { .. } => Role::Paused(record),
    }
}

/// The home has not said whether it has ever moved.
pub(super) struct NoResponse;

/// Has a hub of `region` that is no site stand as its home said when it was asked first. While that is
/// silent writes wait: it may come back as one that has moved away.
pub(super) fn begin(
    (hub, region): (&Arc<Hub>, &str),
    (home, first): (Cluster, Result<Option<Record>, NoResponse>),
    tasks: &TaskGroup,
) {
    let (hub, region) = (Arc::clone(hub), region.to_owned());
    let apply = move |hub: &Hub, stored: Option<Record>| {
        let record = stored.and_then(|stored| hub.trust().read_key(&stored));
        let newest = hub.topologies().borrow().clone();
        let is_old = |record: &Topology| newest.is_some_and(|newest| newest.supersedes(record));
        if let Some(record) = record.filter(|record| !is_old(record)) {
            hub.set_role(&hub_role(&record, &region));
        }
    };
    let Err(NoResponse) = first else {
        return apply(&hub, first.ok().flatten());
    };
    let (pause, stop) = (hub.pause_writes(), tasks.token());
    tasks.spawn("first-record", async move {
        let mut backoff = Backoff::new(RECORD_BACKOFF.0, RECORD_BACKOFF.1);
        let retry = async {
            loop {
                match read_record(&home).await {
                    Ok(record) => return apply(&hub, record),
                    Err(NoResponse) => backoff.pause().await,
                }
            }
        };
        stop.run_until_cancelled(retry).await;
        drop(pause);
    });
}

/// Reads the unverified topology key from the home.
///
/// # Errors
/// It does not answer in time. One that answers that it does not tell has said all that it will.
pub(super) async fn read_record(home: &Cluster) -> Result<Option<Record>, NoResponse> {
    let request = timeout(RECORD_TIMEOUT, home.get(KEY)).await;
    let found = match request {
        Ok(Ok((_, found))) => found,
        Ok(Err(error)) if !error.is_transient() => {
            tracing::info!(%error, "the home does not say whether it has ever moved");
            None
        }
        Ok(Err(_)) | Err(_) => {
            tracing::info!("the home does not say yet whether it has ever moved");
            return Err(NoResponse);
        }
    };
    Ok(found)
}

#[cfg(test)]
mod tests;
