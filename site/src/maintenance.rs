//! Keeps the site's etcd within its quota (decision 0024).
//!
//! etcd's automatic compaction considers neither the quota nor the standbys, and etcd never defragments or clears an alarm by
//! itself. So with `move.maintenance`, the site's elected hub reads the status of all members once a second, and performs the first
//! of these steps that is due:
//!
//! 1. Compact the history. `policy` decides when, and up to which revision.
//! 2. Defragment one member, if all members work. etcd's leader goes last, and first transfers its leadership.
//! 3. Clear the NOSPACE alarm, if every member has room again.
//!
//! A cluster that has diverged from the home is never compacted, because its history may be the only record of lost writes.

mod policy;
pub(crate) mod verification;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use meridian_home::{
    CallError,
    cluster::{Cluster, MemberStatus, is_compacted},
};
use meridian_keyspace::Revision;
use meridian_runtime::tick;
use tokio::time::{Instant, sleep, timeout};

use self::policy::{Compactor, Space};
use crate::{
    role::{machine::Stage, record::with_timeout},
    tenure::context::Context,
};

const INTERVAL: Duration = Duration::from_secs(1);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long a compaction or defragmentation may take. A busy etcd does not count as failed for this long.
const WORK_TIMEOUT: Duration = Duration::from_secs(300);

/// Kubernetes records its compactions in this key.
const KUBERNETES_KEY: &[u8] = b"compact_rev_key";

/// How long the position of a mirror that has disconnected holds back compactions by age.
const MIRROR_MEMORY: Duration = Duration::from_secs(24 * 3600);

#[derive(Default)]
struct Maintenance {
    stage: Stage,
    compactor: Compactor,
    /// The last position of each mirror that is connected to this hub, by region and name.
    mirrors: BTreeMap<(String, String), (Revision, Instant)>,
    /// The database size at which etcd raised the NOSPACE alarm. It stands in for the quota if etcd does not report one.
    full_at: Option<i64>,
    /// The members that have not been defragmented since a compaction during the alarm. Their reported space in use is outdated:
    /// etcd updates that number only with later writes, which the alarm prevents.
    unmeasured: BTreeSet<usize>,
}

/// Maintains the cluster, if the configuration enables that. Never returns.
pub(crate) async fn run(cx: Arc<Context>) {
    let mut state = Maintenance::default();
    loop {
        tick(INTERVAL).await;
        if cx.parts.config.maintenance
            && let Err(error) = state.step(&cx).await
        {
            tracing::warn!(%error, "maintenance of this site's etcd failed");
            state.compactor = Compactor::default();
            sleep(RETRY_DELAY).await;
        }
    }
}

impl Maintenance {
    async fn step(&mut self, cx: &Context) -> Result<(), CallError> {
        let stage = cx.driver_state.lock().stage;
        if std::mem::replace(&mut self.stage, stage) != stage {
            self.compactor = Compactor::default();
        }
        let clients = cx.parts.members(&cx.copy);
        let statuses = clients
            .iter()
            .map(|member| async move { timeout(STATUS_TIMEOUT, member.status()).await.ok()?.ok() });
        let statuses = join_all(statuses).await;
        let members: Vec<_> = statuses.iter().flatten().collect();
        let mut errors = members.iter().flat_map(|member| &member.errors);
        let etcd_has_alarm = errors.any(|error| error.contains("NOSPACE"));
        let own_quota = cx.parts.config.space_quota.map(u64::cast_signed);
        if etcd_has_alarm && own_quota.is_some() {
            // With managed etcd the hub enforces the quota, and etcd has a higher limit. etcd's own alarm survives a restart with a
            // higher limit, and would keep the hubs from using the space between the two.
            with_timeout(cx.copy.cluster.clear_space_alarms()).await?;
        }
        let fullest = members.iter().max_by_key(|member| member.db_in_use);
        let (Some(fullest), Stage::Leading | Stage::Following) = (fullest, stage) else {
            return Ok(());
        };
        let largest = members.iter().map(|member| member.db_size).max();
        let has_alarm = etcd_has_alarm || cx.parts.gate.space_alarm.is_over_quota();
        // Discard the estimate if a file has grown well beyond it, because the quota must have been raised since.
        let full_at = self.full_at.filter(|at| largest <= Some(at + at / 8));
        self.full_at = if has_alarm {
            full_at.or(largest)
        } else {
            full_at
        };
        let full_at = self.full_at;
        let space = |member: &MemberStatus| {
            let quota = own_quota.or(member.db_quota).or(full_at);
            Space::new(member.db_size, member.db_in_use, quota, has_alarm)
        };
        if self
            .compact(cx, fullest.header.revision, space(fullest))
            .await?
        {
            self.unmeasured = if has_alarm {
                (0..statuses.len()).collect()
            } else {
                BTreeSet::new()
            };
            return Ok(());
        }
        // A member is blocked while it defragments, so all others must work.
        if members.len() < statuses.len() || members.iter().any(|member| member.leader.is_none()) {
            return Ok(());
        }
        let is_leader = |member: &MemberStatus| member.leader == Some(member.header.member_id);
        let fragmented = (0..members.len())
            .filter(|at| self.unmeasured.contains(at) || space(members[*at]).is_fragmented());
        if let Some(index) = fragmented.min_by_key(|at| is_leader(members[*at])) {
            let mut others = members.iter();
            let successor = others.find(|member| !is_leader(member) && !member.is_learner);
            return match successor {
                // The leader serves all calls for etcd leases, including those of the hub election, so it must not be blocked.
                Some(next) if is_leader(members[index]) => {
                    with_timeout(clients[index].move_leader(next.header.member_id)).await
                }
                Some(_) | None => {
                    self.unmeasured.remove(&index);
                    defragment(cx, &clients, index, has_alarm).await
                }
            };
        }
        if etcd_has_alarm && members.iter().all(|member| space(member).has_room()) {
            with_timeout(cx.copy.cluster.clear_space_alarms()).await?;
            tracing::info!("NOSPACE alarm cleared");
        }
        Ok(())
    }

    /// Compacts if that is due, and returns whether it did.
    async fn compact(
        &mut self,
        cx: &Context,
        revision: Revision,
        space: Space,
    ) -> Result<bool, CallError> {
        let now = Instant::now();
        let cluster = &cx.copy.cluster;
        let needed_after = match self.stage {
            Stage::Leading => self.slowest_reader(cx, now),
            // The history of a cluster that is not a copy of the home may be the only record of lost writes.
            _ if cx.position() == Revision::ZERO || cx.divergence().is_some() => return Ok(false),
            // On a standby, the mirror repeats the home's compactions. Only a lack of space justifies compacting further.
            _ => Revision::ZERO,
        };
        let Some(due) = self.compactor.due(now, revision, space, needed_after) else {
            return Ok(false);
        };
        let compacted = cluster.compacted_revision().await?;
        let is_kubernetes = with_timeout(cluster.get(KUBERNETES_KEY)).await?.1.is_some();
        let Some(target) = self.compactor.target(now, due, compacted, is_kubernetes) else {
            return Ok(false);
        };
        // A physical compaction returns when the space is free.
        let result = timeout(WORK_TIMEOUT, cluster.compact(target, true)).await;
        match result.map_err(|_| CallError::connection_lost())? {
            Err(error) if !is_compacted(&error) => return Err(error),
            _ => tracing::info!(revision = %target, reason = ?due, "etcd compacted"),
        }
        Ok(true)
    }

    /// Returns the lowest revision that any standby site or standalone mirror has reached. A site counts as zero until it has
    /// reported its position.
    fn slowest_reader(&mut self, cx: &Context, now: Instant) -> Revision {
        // A site's position comes from `standbys` below. Any of its hubs can run the mirror, so a position that one hub reported
        // earlier must not be remembered.
        self.mirrors.retain(|(region, _), (_, seen)| {
            now - *seen < MIRROR_MEMORY && !cx.parts.config.sites.contains_key(region)
        });
        for region in cx.parts.hub.status().regions.into_iter().flatten() {
            for node in region.nodes {
                let position = node.mirrored.map(|at| (Revision::new(at), now));
                let key = (region.region.clone(), node.name);
                self.mirrors
                    .extend(position.map(|position| (key, position)));
            }
        }
        let sites = cx.parts.config.others();
        let sites = sites.map(|region| cx.parts.standbys.position(region).unwrap_or_default());
        let mirrors = self.mirrors.values().map(|(position, _)| *position);
        let slowest = sites.chain(mirrors).min();
        slowest.unwrap_or(Revision::new(i64::MAX))
    }
}

async fn defragment(
    cx: &Context,
    members: &[Cluster],
    index: usize,
    has_alarm: bool,
) -> Result<(), CallError> {
    let config = &cx.parts.config;
    let is_only_member = members.len() == 1;
    // While its only member is blocked, the home keeps its lease (its time-limited right to serve) only while all other sites
    // promise not to take over.
    let mut positions = config
        .others()
        .map(|region| cx.parts.standbys.position(region));
    if is_only_member
        && config.failover.has_arbiter()
        && cx.driver_state.lock().stage == Stage::Leading
        && !has_alarm
        && positions.any(|position| position.is_none())
    {
        return Ok(());
    }
    let stay_healthy = async {
        loop {
            if is_only_member {
                cx.arbiter.note_busy();
            }
            sleep(config.timeouts.arbiter_interval).await;
        }
    };
    tokio::select! {
        result = timeout(WORK_TIMEOUT, members[index].defragment()) => {
            result.map_err(|_| CallError::connection_lost())??;
        }
        () = stay_healthy => {}
    }
    tracing::info!(member = index, "etcd member defragmented");
    Ok(())
}
