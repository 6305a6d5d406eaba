//! Keeps the site's etcd within its quota: compacts, defragments, and clears the NOSPACE alarm (decision 0024).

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
    /// The size at which a cluster that does not report its quota has raised the alarm.
    full_at: Option<i64>,
    /// The members that have not been defragmented since a compaction under the alarm. etcd updates the space in
    /// use only with later writes, which the alarm prevents.
    unmeasured: BTreeSet<usize>,
}

/// Never returns.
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
        let etcd_has_alarm = errors.any(|it| it.contains("NOSPACE"));
        let own_quota = cx.parts.config.space_quota.map(u64::cast_signed);
        if etcd_has_alarm && own_quota.is_some() {
            // The alarm outlasts a restart with a higher limit, and would keep the hubs from using the reserve.
            with_timeout(cx.copy.cluster.clear_space_alarms()).await?;
        }
        let fullest = members.iter().max_by_key(|member| member.db_in_use);
        let (Some(fullest), Stage::Leading | Stage::Following) = (fullest, stage) else {
            return Ok(());
        };
        let largest = members.iter().map(|member| member.db_size).max();
        let has_alarm = etcd_has_alarm || cx.parts.gate.space_alarm.is_over_quota();
        // The quota may have been raised since.
        let full_at = self.full_at.filter(|at| largest <= Some(at + at / 8));
        self.full_at = full_at.or(largest.filter(|_| has_alarm));
        let full_at = self.full_at;
        let space = |it: &MemberStatus| {
            let quota = own_quota.or(it.db_quota).or(full_at);
            Space::new(it.db_size, it.db_in_use, quota, has_alarm)
        };
        if self
            .compact(cx, fullest.header.revision, space(fullest))
            .await?
        {
            self.unmeasured = (0..statuses.len()).filter(|_| has_alarm).collect();
            return Ok(());
        }
        // A member is blocked while it defragments, so all others must work.
        if members.len() < statuses.len() || members.iter().any(|it| it.leader.is_none()) {
            return Ok(());
        }
        let is_leader = |member: &MemberStatus| member.leader == Some(member.header.member_id);
        let fragmented = (0..members.len())
            .filter(|at| self.unmeasured.contains(at) || space(members[*at]).is_fragmented());
        if let Some(index) = fragmented.min_by_key(|at| is_leader(members[*at])) {
            let mut others = members.iter();
            let successor = others.find(|other| !is_leader(other) && !other.is_learner);
            return match successor.filter(|_| is_leader(members[index])) {
                // The leader answers all lease calls, and those include the hubs' election.
                Some(next) => with_timeout(clients[index].move_leader(next.header.member_id)).await,
                None => {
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
            // The history of a cluster that is no copy of the home may be the only record of lost writes.
            _ if cx.position() == Revision::ZERO || cx.divergence().is_some() => return Ok(false),
            // The mirror repeats the home's compactions, so only a lack of space needs another one.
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

    /// Returns the lowest position of any standby or mirror. That of a site is zero until it has reported one.
    fn slowest_reader(&mut self, cx: &Context, now: Instant) -> Revision {
        // Any hub of a site can run its mirror, so the position of one that has stopped means nothing.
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
    // While its only member is blocked, a home keeps its lease only through the promises of all other sites.
    let mut positions = config.others().map(|it| cx.parts.standbys.position(it));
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
