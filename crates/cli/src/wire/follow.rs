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
use meridian_revlog::topology::{KEY, Phase, Posture, Topology};
use meridian_runtime::{Backoff, TaskGroup};
use tokio::{sync::watch, time::timeout};

use super::Way;

/// How long the home may take to say at the start whether it has ever moved; the log says it too, but
/// by then clients may have been answered under another cluster id.
const RECORD_DEADLINE: Duration = Duration::from_secs(3);

/// Between tries to ask it again.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Has engine and links of a process go by one another's records.
pub(super) fn follow(way: &Way, engine: &Arc<Engine>, tasks: &TaskGroup) {
    match way {
        // There is the log alone, and the engine reads that itself.
        Way::Straight(_) => {}
        Way::Linked(node) => {
            hear(engine, node.topologies(), tasks);
            let node = Arc::clone(node);
            let told = move |record: &Topology| node.hear(record);
            each(engine.records(), "home-recorded", tasks, told);
        }
        Way::Hub(hub) => {
            hear(engine, hub.topologies(), tasks);
            let (hub, region) = (Arc::clone(hub), engine.region().to_owned());
            let told = move |record: &Topology| hub.set_posture(&posture(record, &region));
            each(engine.records(), "home-recorded", tasks, told);
        }
        // How its hub stands is its driver's to say.
        Way::Site(site) => {
            hear(engine, site.topologies(), tasks);
            let site = Arc::clone(site);
            let told = move |record: &Topology| site.hear(record);
            each(engine.records(), "home-recorded", tasks, told);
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
    each(heard, "home-heard", tasks, move |record| {
        engine.hear(record);
    });
}

/// Tells of the record that is there and of each that follows.
fn each(
    mut records: watch::Receiver<Option<Topology>>,
    name: &'static str,
    tasks: &TaskGroup,
    told: impl Fn(&Topology) + Send + 'static,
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
            record.iter().for_each(&told);
        }
    });
}

/// How a hub of `region` that is no site stands whose own log carries `record`. Beside the cluster of a
/// site it serves nobody: the site's own hub drains what it has sent itself, and asks the other sites
/// before it leads, and this one does neither.
pub(super) fn posture(record: &Topology, region: &str) -> Posture {
    let record = record.clone();
    let (home, epoch) = (&record.home, record.epoch);
    if record.sites.contains_key(region) {
        tracing::error!(
            home,
            epoch,
            "the home moves between sites, and the one hub of a site that has [move] serves its cluster: this hub has none and serves nobody; give this node [link] hubs in the place of [hub]"
        );
        return Posture::StandingBy(record);
    }
    if record.home != region {
        tracing::warn!(
            home,
            epoch,
            "the home is in another region: this hub serves nobody"
        );
        return Posture::StandingBy(record);
    }
    match record.phase {
        Phase::Open => Posture::Leading(record),
        Phase::Fenced { .. } | Phase::Handed { .. } => Posture::Holding(record),
    }
}

/// The home has not said whether it has ever moved.
pub(super) struct Silent;

/// Has a hub of `region` that is no site stand as its home said when it was asked first. While that is
/// silent writes wait: it may come back as one that has moved away.
pub(super) fn begin(
    (hub, region): (&Arc<Hub>, &str),
    (home, first): (Cluster, Result<Option<Record>, Silent>),
    tasks: &TaskGroup,
) {
    let (hub, region) = (Arc::clone(hub), region.to_owned());
    let tell = move |hub: &Hub, stored: Option<Record>| {
        let record = stored.and_then(|stored| hub.trust().read_key(&stored));
        let newest = hub.topologies().borrow().clone();
        let is_old = |record: &Topology| newest.is_some_and(|newest| newest.supersedes(record));
        if let Some(record) = record.filter(|record| !is_old(record)) {
            hub.set_posture(&posture(&record, &region));
        }
    };
    let Err(Silent) = first else {
        return tell(&hub, first.ok().flatten());
    };
    let (held, stop) = (hub.hold(), tasks.token());
    tasks.spawn("first-record", async move {
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        let asking = async {
            loop {
                match record_at(&home).await {
                    Ok(record) => return tell(&hub, record),
                    Err(Silent) => backoff.pause().await,
                }
            }
        };
        stop.run_until_cancelled(asking).await;
        drop(held);
    });
}

/// Reads the unverified topology key from the home.
///
/// # Errors
/// It does not answer in time. One that answers that it does not tell has said all that it will.
pub(super) async fn record_at(home: &Cluster) -> Result<Option<Record>, Silent> {
    let asked = timeout(RECORD_DEADLINE, home.get(KEY)).await;
    let found = match asked {
        Ok(Ok((_, found))) => found,
        Ok(Err(error)) if !error.will_pass() => {
            tracing::info!(%error, "the home does not say whether it has ever moved");
            None
        }
        Ok(Err(_)) | Err(_) => {
            tracing::info!("the home does not say yet whether it has ever moved");
            return Err(Silent);
        }
    };
    Ok(found)
}

#[cfg(test)]
mod tests;
