//! Derives the role of a hub without `[move]` from the topology record in its cluster.

use std::{sync::Arc, time::Duration};

use meridian_delegate::Hub;
use meridian_home::cluster::Cluster;
use meridian_keyspace::Record;
use meridian_revlog::topology::{KEY, Phase, Role, Topology};
use meridian_runtime::{Backoff, TaskGroup};
use tokio::time::timeout;

const RECORD_TIMEOUT: Duration = Duration::from_secs(3);
const RECORD_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Returns the role of a hub without `[move]`.
///
/// Such a hub never serves a site's cluster: unlike the site's own hub, it would neither drain its writes for a
/// switchover nor contact the other sites before it leads.
pub(super) fn hub_role(record: &Topology, region: &str) -> Role {
    let record = record.clone();
    let (home, epoch) = (&record.home, record.epoch);
    if record.sites.contains_key(region) {
        tracing::error!(
            home,
            epoch,
            "hub rejects all requests: its cluster belongs to a site, which only the hub with [move] may serve. Replace [hub] with link.hubs on this node"
        );
        return Role::Standby(record);
    }
    if record.home != region {
        tracing::warn!(
            home,
            epoch,
            "hub rejects all requests: the home is in another region"
        );
        return Role::Standby(record);
    }
    match record.phase {
        Phase::Open => Role::Leading(record),
        Phase::Fenced { .. } | Phase::HandedOver { .. } => Role::Paused(record),
    }
}

pub(super) struct NoResponse;

/// Sets the hub's role from `first_read`, the result of [`read_record`] before the hub started. The log would
/// deliver the record too late: clients could already have seen the wrong cluster id.
///
/// Pauses writes while the cluster does not respond, because it may no longer be the home.
pub(super) fn set_initial_role(
    hub: &Arc<Hub>,
    region: &str,
    home: Cluster,
    first_read: Result<Option<Record>, NoResponse>,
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
    if let Ok(stored) = first_read {
        return apply(&hub, stored);
    }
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

/// Reads the unverified topology key. A permanent error counts as a missing key.
pub(super) async fn read_record(home: &Cluster) -> Result<Option<Record>, NoResponse> {
    match timeout(RECORD_TIMEOUT, home.get(KEY)).await {
        Ok(Ok((_, found))) => Ok(found),
        Ok(Err(error)) if !error.is_transient() => {
            tracing::info!(%error, "cannot read the topology record");
            Ok(None)
        }
        Ok(Err(_)) | Err(_) => {
            tracing::info!("cannot read the topology record yet: etcd is unavailable");
            Err(NoResponse)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use meridian_keyspace::Revision;

    use super::*;

    fn first() -> Topology {
        Topology::first("eu", Revision::new(7), 1, BTreeMap::new())
    }

    #[test]
    fn role_follows_the_record() {
        let (to, id) = ("us".to_owned(), "m1".to_owned());
        let open = first();
        assert_eq!(hub_role(&open, "eu"), Role::Leading(open.clone()));
        assert_eq!(hub_role(&open, "us"), Role::Standby(open.clone()));
        let handed = open.with_phase(Phase::HandedOver { to, id });
        assert_eq!(hub_role(&handed, "eu"), Role::Paused(handed.clone()));
        assert_eq!(hub_role(&handed, "us"), Role::Standby(handed.clone()));
        let next = handed.successor("us", Revision::new(40), false);
        assert_eq!(hub_role(&next, "us"), Role::Leading(next.clone()));
        assert_eq!(hub_role(&next, "eu"), Role::Standby(next.clone()));
    }

    #[test]
    fn hub_without_move_never_serves_a_site() {
        let hubs = vec!["hub-1.eu:7379".to_owned()];
        let sites = BTreeMap::from([("eu".to_owned(), hubs)]);
        let record = Topology { sites, ..first() };
        let role = hub_role(&record, "eu");
        assert_eq!(role, Role::Standby(record));
    }
}
