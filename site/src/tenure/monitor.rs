//! Background tasks with which the elected hub observes its site's etcd and the other sites.
//!
//! - They tell the driver, the task that decides the site's role, about the topology record: both the record in the site's own
//!   cluster, and the records that other nodes send.
//! - They poll the health of etcd's members, of the state directory and of the hub's certificate, for the status and for the checks
//!   before a move.
//! - They find the lowest request size limit of any standby, so that the hub can reject a write that a standby could not store.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use meridian_home::cluster::{Cluster, RequestLimits};
use meridian_runtime::tick;

use meridian_revlog::topology::{KeyVersion, Topology};
use tokio::time::{sleep, timeout};

use crate::{
    role::{
        health::{MemberHealth, SiteHealth},
        machine::Event,
        peers, record,
    },
    tenure::context::{Context, Input},
};

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const AUTH_INTERVAL: Duration = Duration::from_secs(10);
const LIMITS_INTERVAL: Duration = Duration::from_secs(10);

/// Free space that the state file needs, with a wide margin.
const STATE_BYTES: u64 = 1 << 20;

pub(crate) async fn run(cx: Arc<Context>, peer_wait: Duration) {
    tokio::join!(
        record::watch(&cx.local.cluster, || cx.read_requests.notify_one()),
        read_on_request(&cx),
        forward_peer_records(&cx, peer_wait),
        poll_health(&cx),
        poll_auth(&cx),
        poll_limits(&cx),
    );
}

/// Reads the topology record whenever that is requested, and sends the result to the driver.
async fn read_on_request(cx: &Context) {
    loop {
        cx.read_requests.notified().await;
        let mut backoff = record::backoff();
        let audited = cx.parts.audit.position();
        let local = loop {
            match cx.read_local().await {
                Ok(local) => break local,
                Err(error) => cx.send(Input::Read(Err(error))).await,
            }
            backoff.pause().await;
        };
        // The cluster was restored to an earlier revision. So restart the audit that looks for writes which have bypassed the hub.
        if local.revision < audited {
            cx.parts.audit.restart(local.revision);
        }
        let cluster = &cx.local.cluster;
        let trust = &cx.parts.config.trust;
        // A client may have deleted the topology record which says that this site has handed the home over in a switchover. Find that
        // record in etcd's history, so that this site does not lead again.
        if local.record.is_none()
            && let Some(saved) = cx.state.get().record
            && saved.leads(&cx.parts.config.region)
            && let Some(handed) =
                record::find_hand_over(cluster, trust, &saved, local.revision).await
        {
            cx.send(Event::PeerRecord(handed)).await;
        }
        cx.send(Input::Read(Ok(local))).await;
    }
}

/// Sends peers' topology records to the driver. Also sends [`Event::PeersQueried`] once all other sites have responded or
/// `peer_wait` has passed.
///
/// Receiving a record does not count as a site's response, because this region's own gateways may send an outdated record.
///
/// If the state file was damaged, it may have lost a later epoch. The function then waits for all sites without a timeout, unless an
/// arbiter prevents a second home, or another site has responded as the home.
async fn forward_peer_records(cx: &Context, peer_wait: Duration) {
    let mut records = cx.parts.host.topologies();
    let mut responded = cx.parts.node.confirmed_regions();
    let others: Vec<&String> = cx.parts.config.others().collect();
    let mut is_reported = false;
    let mut timed_out = false;
    let mut forwarded = None;
    let mut peer_timeout = std::pin::pin!(sleep(peer_wait));
    let mut was_damaged = cx.state.get().was_damaged;
    if was_damaged {
        tracing::warn!("the state file was damaged; restoring it from etcd and the other sites");
    }
    loop {
        // Read who has responded before reading the record, so that those sites' records are forwarded before `PeersQueried`.
        let regions = responded.borrow_and_update().clone();
        let has_all = others.iter().all(|site| regions.contains(*site));
        let record = records.borrow_and_update().clone();
        if let Some(record) = record.filter(|record| forwarded.as_ref() != Some(record)) {
            forwarded = Some(record.clone());
            cx.send(Event::PeerRecord(record)).await;
        }
        if was_damaged
            && let Some(record) = &forwarded
            && (has_all || others.contains(&&record.home) && regions.contains(&record.home))
        {
            was_damaged = false;
            restore_state_file(cx, record.clone());
        }
        let may_time_out = !was_damaged || cx.parts.config.failover.has_arbiter();
        if !is_reported && (has_all || timed_out && may_time_out) {
            is_reported = true;
            cx.send(Event::PeersQueried).await;
        }
        tokio::select! {
            Ok(()) = records.changed() => {}
            Ok(()) = responded.changed() => {}
            () = &mut peer_timeout, if !timed_out => timed_out = true,
            else => std::future::pending().await,
        }
    }
}

fn restore_state_file(cx: &Context, newest: Topology) {
    let state = cx.state.clone();
    cx.tasks.spawn("persist", async move {
        let restore = async {
            state.save_record(newest).await?;
            state.update(|state| state.was_damaged = false).await
        };
        if let Err(error) = restore.await {
            tracing::warn!(%error, "cannot update the state file");
        }
    });
}

async fn poll_health(cx: &Context) {
    loop {
        refresh(cx).await;
        // The cluster has diverged from the home, or is not a copy of it. An earlier verification that found no differences is then
        // outdated.
        if cx.divergence().is_some() || cx.mismatch().is_some() {
            cx.verification.tracker.discard_verification();
        }
        cx.verification.save().await;
        tick(POLL_INTERVAL).await;
    }
}

/// Checks the members, the state directory and the hub's certificate now.
pub(crate) async fn refresh(cx: &Context) -> SiteHealth {
    let dir = cx.parts.config.state_dir.clone();
    let disk = cx.disk_check.run(move || {
        let error = check_disk(&dir).err()?;
        Some(format!("{}: {error}", dir.display()))
    });
    let members = cx.parts.members(&cx.local);
    let urls = members.iter().map(url_of).collect();
    let members = join_all(members.iter().map(member_health));
    let (members, disk) = tokio::join!(members, timeout(PROBE_TIMEOUT, disk));
    check_certificate(cx);
    let alarm = &cx.parts.gate.space_alarm;
    if let Some(largest) = members.iter().flatten().map(|member| member.db_bytes).max() {
        alarm.observe(largest);
    }
    let mut health = cx.health.lock();
    health.set_members(members);
    health.urls = urls;
    health.is_external = !cx.parts.config.is_managed;
    health.space_quota = cx.parts.config.space_quota;
    health.is_full = alarm.is_over_quota();
    health.short_of_memory = alarm.short_of_memory();
    health.disk_problem = match disk {
        Ok(Ok(problem)) => problem,
        Ok(Err(_)) | Err(_) => Some("its directory: the disk does not respond".to_owned()),
    };
    health.clone()
}

/// Checks now that the hub's certificate can sign a topology record. Unlike [`refresh`], it does not wait for the members or the
/// disk.
pub(crate) fn check_certificate(cx: &Context) {
    let mut trial = cx.role().record().cloned();
    if let Some(trial) = &mut trial {
        trial.home.clone_from(&cx.parts.config.region);
    }
    let rejection = trial.and_then(|trial| {
        cx.parts
            .config
            .trust
            .sign(trial, KeyVersion::default())
            .err()
    });
    cx.health.lock().signing_problem = rejection.map(|reason| reason.to_string());
}

fn url_of(member: &Cluster) -> String {
    let endpoint = member.home().describe().endpoints.pop();
    endpoint.map(|endpoint| endpoint.url).unwrap_or_default()
}

fn check_disk(dir: &Path) -> std::io::Result<()> {
    rustix::fs::access(dir, rustix::fs::Access::WRITE_OK)?;
    let disk = rustix::fs::statvfs(dir)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < STATE_BYTES {
        return Err(std::io::ErrorKind::StorageFull.into());
    }
    Ok(())
}

pub(crate) async fn member_health(member: &Cluster) -> Result<MemberHealth, String> {
    let status = timeout(PROBE_TIMEOUT, member.status()).await;
    let status = status
        .map_err(|_| "timed out")?
        .map_err(|error| error.to_string())?;
    Ok(MemberHealth {
        version: status.version,
        is_leader: status.leader == Some(status.header.member_id),
        db_bytes: status.db_size.unsigned_abs(),
        db_in_use: status.db_in_use.unsigned_abs(),
        db_quota: status.db_quota.map(i64::unsigned_abs),
        errors: status.errors,
    })
}

async fn poll_auth(cx: &Context) {
    loop {
        check_auth(cx).await;
        tick(AUTH_INTERVAL).await;
    }
}

/// Checks now whether the site's cluster has authentication enabled.
pub(crate) async fn check_auth(cx: &Context) -> Option<bool> {
    let enabled = auth_enabled(&cx.local.cluster).await;
    cx.health.lock().auth = enabled;
    cx.arbiter.set_auth(enabled);
    enabled
}

/// Finds etcd's request limits at all sites, and makes the gate reject the writes that a standby could not store.
async fn poll_limits(cx: &Context) {
    let members = &cx.local.members;
    let mut probed = None;
    loop {
        // A member's flags change only when it restarts, so probe them again only after a new connection.
        let connections: u64 = members
            .iter()
            .map(|member| member.home().connections())
            .sum();
        if probed != Some(connections)
            && let Some(limits) = RequestLimits::of(members).await
        {
            (cx.health.lock().limits, probed) = (Some(limits), Some(connections));
        }
        let mut lowest = None;
        let mut has_all = true;
        for region in cx.parts.config.others() {
            let reported = peers::health(&cx.parts.hub, region)
                .await
                .filter(|health| health.limits.is_some());
            has_all &= reported.is_some();
            let own = cx.health.lock().limits;
            let mut known = cx.standby_health.lock();
            known.extend(reported.map(|health| (region.clone(), health)));
            let bytes = known
                .get(region)
                .and_then(|health| health.limits)
                .or(own)
                .map(|limits| limits.bytes);
            lowest = lowest.into_iter().chain(bytes).min();
        }
        if let Some(bytes) = lowest {
            cx.parts
                .gate
                .standby_request_bytes
                .store(bytes, Ordering::Relaxed);
        }
        tick(if has_all {
            LIMITS_INTERVAL
        } else {
            POLL_INTERVAL
        })
        .await;
    }
}

async fn auth_enabled(cluster: &Cluster) -> Option<bool> {
    let enabled = timeout(PROBE_TIMEOUT, cluster.home().auth_enabled()).await;
    enabled.ok()?.ok()
}
