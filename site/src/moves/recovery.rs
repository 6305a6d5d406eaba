//! A site's part in `meridian recover`, which makes a site the home when neither a switchover nor a failover is possible (decision
//! 0035).
//!
//! 1. The command collects an [`Outlook`] (a report of a site's data and of the home) from every hub that it reaches, to find the
//!    newest data and any home that still works.
//! 2. The command chooses a site and a new epoch, and these arrive in each hub's configuration.
//! 3. At the chosen site, [`take_over`] starts that epoch as a failover does, but without the arbiter.
//!
//! The site's cluster may lack an authentic topology record, may have been written to by clients, or may come from a backup. It is
//! then *adopted*: the new record also states the last revision that the cluster shares with the other copies.

use std::{sync::Arc, time::Duration};

use meridian_home::{CallError, cluster::Cluster};
use meridian_keyspace::Revision;
use meridian_revlog::{
    Epoch,
    topology::{Topology, Validity},
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::{
    moves::adopt,
    parts::Parts,
    role::{
        machine::{Event, Stage},
        record,
        refusal::Refusal,
    },
    tenure::{
        context::{Context, Input},
        progress::{Move, MoveKind},
    },
};

/// How long [`outlook`] waits for etcd and for the home. Longer than a leader election in etcd.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// What a hub reports to `meridian recover` about the installation and about its own data. It needs neither a quorum nor an
/// election.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Outlook {
    /// The home, if it answers this hub or renews the home's lease.
    pub working_home: Option<String>,
    /// Whether the site's elected hub reaches a quorum of the arbiter.
    pub reaches_arbiter: bool,
    /// Whether the hub is the elected hub of its site.
    pub is_elected: bool,
    /// Whether the hub's etcd is part of a quorum.
    pub has_quorum: bool,
    /// The epoch and the revision of the machine's data, if it has any.
    pub copy: Option<(Epoch, i64)>,
    /// The highest epoch that the hub knows.
    pub epoch: Epoch,
    /// The sites that follow this hub with a usable copy.
    pub standbys: Vec<String>,
    /// Whether the site's data differs from the home's in a way that no repair removes by itself.
    pub needs_operator: bool,
    /// Whether the site is the home, and its writes wait while it has no standby.
    pub requires_standby: bool,
}

/// Examines the hub's etcd and the home. Leaves out what only the elected hub knows.
pub(crate) async fn outlook(parts: &Parts) -> Outlook {
    let config = &parts.config;
    let home = Cluster::new(parts.gate.clone(), parts.clusters.home_login.clone());
    let local = record::read(
        &parts.clusters.replication.cluster,
        &config.trust,
        &config.region,
    );
    let (read, local) = tokio::join!(
        timeout(PROBE_TIMEOUT, home.read_index()),
        timeout(PROBE_TIMEOUT, local)
    );
    let responds = read.is_ok_and(|read| read.err().is_none_or(|error| error.is_auth_required()));
    let local = local.ok().and_then(Result::ok);
    let revision = local.as_ref().map(|local| local.revision);
    let newest = parts.host.topology().clone();
    let stored = local.as_ref().and_then(|local| local.record.as_ref());
    let copy = revision.filter(|at| at.get() > 1).map(|at| {
        let epoch = match (stored, &newest) {
            (Some((record, _)), _) => record.epoch,
            (None, Some(newest)) => epoch_at(newest, &config.region, at),
            (None, None) => Epoch::ZERO,
        };
        (epoch, at.get())
    });
    let standbys = config
        .others()
        .filter(|region| parts.standbys.position(region) > Some(Revision::ZERO));
    Outlook {
        working_home: match &newest {
            Some(record) if responds => Some(record.home.clone()),
            Some(_) | None => None,
        },
        reaches_arbiter: false,
        is_elected: parts.authority.state().is_elected,
        has_quorum: local.is_some(),
        copy,
        standbys: standbys.map(ToString::to_string).collect(),
        needs_operator: false,
        requires_standby: false,
        epoch: newest.map_or(Epoch::ZERO, |record| record.epoch),
    }
}

/// Estimates the epoch of a copy in `region` that ends at `revision`.
///
/// A site that has lost the home in a failover may still have revisions of its own under the later numbers. Its copy therefore
/// counts as being in the epoch before that failover.
pub(crate) fn epoch_at(newest: &Topology, region: &str, revision: Revision) -> Epoch {
    let mut reached = None::<(Epoch, bool)>;
    for entry in &newest.succession {
        let is_own = entry.home == region;
        let has_lost_home = entry.lossy && !is_own && reached.is_some_and(|(_, was_own)| was_own);
        if entry.base > revision.get() || has_lost_home {
            break;
        }
        reached = Some((entry.epoch, is_own));
    }
    reached.map_or(Epoch::ZERO, |(epoch, _)| epoch)
}

/// If the configuration has a recovery that names this site, starts the recovery's epoch, unless a topology record already has that
/// epoch or a later one. Never returns.
pub(crate) async fn take_over(cx: Arc<Context>) {
    let cx = &*cx;
    let config = &cx.parts.config;
    if let Some(recovery) = config
        .recovery
        .as_ref()
        .filter(|recovery| recovery.home == config.region)
    {
        let is_pending = || {
            let record = cx.role().record().map(|record| record.epoch);
            record.is_none_or(|epoch| epoch < recovery.epoch)
        };
        // A recovery that was configured before this process started may have been carried out already. Only a topology record can
        // show that, so such a recovery waits for a record.
        let is_new = cx.parts.initial_recovery != config.recovery;
        while is_pending() {
            let driver = cx.driver_state.lock().clone();
            if is_new && driver.stage == Stage::QueryingPeers && driver.record.is_none() {
                cx.send(Event::PeersQueried).await;
            }
            let is_ready =
                driver.stage == Stage::Following && (is_new || cx.role().record().is_some());
            if is_ready && let Err(Refusal { reason, .. }) = start(cx, recovery.epoch).await {
                tracing::warn!("the recovery waits: {reason}");
            }
            sleep(RETRY_DELAY).await;
        }
    }
    std::future::pending().await
}

async fn start(cx: &Context, mut epoch: Epoch) -> Result<(), Refusal> {
    let (mut report, _) = Move::new(MoveKind::Failover, &cx.parts.config.region);
    let mut is_authentic = true;
    if cx.role().record().is_none() {
        let earlier = salvage_record(cx, epoch).await?;
        is_authentic = has_valid_signature(cx, &earlier);
        epoch = epoch.max(earlier.claimable_epoch(earlier.epoch, &cx.parts.config.region));
        cx.send(Event::Salvaged(earlier)).await;
    }
    if !is_authentic || !is_original(cx).await? {
        report.shared_revision = Some(adopt::last_shared_revision(&cx.copy.cluster).await?);
        adopt::end_history(cx, &mut report).await?;
    }
    report.claimed_epoch = Some(epoch);
    report.start_timers(Duration::ZERO);
    cx.send(Input::Start(report)).await;
    Ok(())
}

/// Finds a topology record to continue from, for a site that has no authentic record.
///
/// Nodes reject a record whose cluster id differs from the id that they know. An earlier, plausible value of the key is therefore
/// better than a new record, even without a valid signature.
async fn salvage_record(cx: &Context, next: Epoch) -> Result<Topology, CallError> {
    let config = &cx.parts.config;
    let local = cx.read_local().await?;
    let mut values = record::earlier_values(&cx.copy.cluster, local.revision).await?;
    values.retain(|value| {
        has_valid_signature(cx, value)
            || value.epoch < next && value.sites.contains_key(&config.region)
    });
    let best = values
        .into_iter()
        .max_by_key(|value| (has_valid_signature(cx, value), value.order()));
    Ok(best.unwrap_or_else(|| {
        Topology::first(
            &config.region,
            Revision::new(1),
            local.cluster_id,
            config.sites.clone(),
        )
    }))
}

fn has_valid_signature(cx: &Context, record: &Topology) -> bool {
    let trust = &cx.parts.config.trust;
    trust.check(record, Validity::WhenSigned).is_ok()
}

/// Whether every revision of the cluster was created by a home, and not by a direct write to a standby or by a restore.
async fn is_original(cx: &Context) -> Result<bool, CallError> {
    let local = cx.read_local().await?;
    let was_home =
        (local.record.as_ref()).is_some_and(|(record, _)| record.home == cx.parts.config.region);
    let differs = cx.mismatch().is_some()
        || local.direct_writes_after().is_some()
        || cx.health().is_different();
    if differs && !was_home {
        return Ok(false);
    }
    Ok(!is_restored(&cx.copy.cluster, local.epoch_start()).await?)
}

/// Whether `cluster` was restored from a backup after `base`, the first revision of its epoch. A restore skips revisions,
/// and compacts the cluster after them.
pub(crate) async fn is_restored(cluster: &Cluster, base: i64) -> Result<bool, CallError> {
    let compacted = record::with_timeout(cluster.compacted_revision())
        .await?
        .get();
    if compacted - base < adopt::RESTORE_GAP {
        return Ok(false);
    }
    let shared = adopt::last_shared_revision(cluster).await?;
    Ok(compacted - shared.get() >= adopt::RESTORE_GAP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_of_a_former_home_does_not_count_as_part_of_the_later_epoch() {
        let first = Topology::first("us", Revision::new(1), 7, Default::default());
        let newest = first.successor("eu", Revision::new(10), true);
        for (region, revision, expected) in [
            ("ap", 9, first.epoch),
            ("ap", 10, newest.epoch),
            ("eu", 12, newest.epoch),
            ("us", 12, first.epoch),
        ] {
            let found = epoch_at(&newest, region, Revision::new(revision));
            assert_eq!(found, expected, "{region} at {revision}");
        }
    }
}
