//! Background tasks that observe the site's cluster and its peers. They run until the site stops.

use std::{path::Path, sync::Arc, time::Duration};

use futures_util::future::join_all;
use meridian_home::cluster::Cluster;
use meridian_keyspace::Revision;
use meridian_revlog::topology::KeyVersion;
use tokio::time::{sleep, timeout};

use super::{
    context::{Context, Input, record_of},
    health::{MemberHealth, SiteHealth},
    machine::Event,
    promotion_cost, record,
};
use crate::leases::Hold;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const AUTH_INTERVAL: Duration = Duration::from_secs(10);
const AUTH_RETRY_DELAY: Duration = Duration::from_millis(500);
const MEASURE_INTERVAL: Duration = Duration::from_secs(30);

/// Free space that the state file needs, with a wide margin.
const STATE_BYTES: u64 = 1 << 20;

pub(super) async fn run(cx: Arc<Context>) {
    tokio::join!(
        record::watch(&cx.local.cluster, || cx.read_requests.notify_one()),
        read_on_request(&cx),
        forward_peer_records(&cx),
        poll_health(&cx),
        poll_auth(&cx),
        measure_promotion(&cx),
    );
}

async fn read_on_request(cx: &Context) {
    loop {
        cx.read_requests.notified().await;
        let mut backoff = record::backoff();
        let local = loop {
            match cx.read_local().await {
                Ok(local) => break local,
                Err(error) => cx.send(Input::Read(Err(error))).await,
            }
            backoff.pause().await;
        };
        let (cluster, trust) = (&cx.local.cluster, &cx.config.trust);
        if local.record.is_none()
            && let Some(saved) = cx.state.get().record
            && saved.leads(&cx.config.region)
            && let Some(handed) =
                record::find_hand_over(cluster, trust, &saved, local.revision).await
        {
            cx.send(Event::PeerRecord(handed)).await;
        }
        cx.send(Input::Read(Ok(local))).await;
    }
}

/// Sends peers' records to the driver, and [`Event::PeersQueried`] once all other sites have responded or
/// `peer_wait` has passed. A record alone does not count as a response, because this region's own gateways
/// may send an outdated one.
async fn forward_peer_records(cx: &Context) {
    let (mut records, mut responded) = (cx.hub.newest_record(), cx.hub.responded_sites());
    let sites = cx.config.sites.keys();
    let others: Vec<&String> = sites.filter(|site| **site != cx.config.region).collect();
    let (mut is_reported, mut timed_out, mut forwarded) = (false, false, None);
    let mut peer_timeout = std::pin::pin!(sleep(cx.config.peer_wait));
    loop {
        // Checked first, so that the records of these sites are forwarded before `PeersQueried`.
        let has_all = {
            let responded = responded.borrow_and_update();
            others.iter().all(|other| responded.contains(*other))
        };
        let record = records.borrow_and_update().clone();
        if let Some(record) = record.filter(|record| forwarded.as_ref() != Some(record)) {
            forwarded = Some(record.clone());
            cx.send(Event::PeerRecord(record)).await;
        }
        if !is_reported && (has_all || timed_out) {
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

async fn poll_health(cx: &Context) {
    loop {
        refresh(cx).await;
        if cx.divergence().is_some() || cx.mismatch().is_some() {
            cx.verification.tracker.discard_verification();
        }
        cx.verification.save().await;
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks the members, the state directory and the hub's certificate now.
pub(super) async fn refresh(cx: &Context) -> SiteHealth {
    let dir = cx.config.state_dir.clone();
    let disk = cx.disk_check.run(move || {
        let error = check_disk(&dir).err()?;
        Some(format!("{} (move.state_dir): {error}", dir.display()))
    });
    let members = join_all(cx.local.members.iter().map(member_health));
    let (members, disk) = tokio::join!(members, timeout(PROBE_TIMEOUT, disk));
    check_certificate_now(cx);
    let mut health = cx.health.lock();
    health.set_members(members);
    health.disk_problem = match disk {
        Ok(Ok(problem)) => problem,
        Ok(Err(_)) | Err(_) => Some("move.state_dir: the disk does not respond".to_owned()),
    };
    health.clone()
}

/// Checks the hub's certificate now. Unlike [`refresh`], it does not wait for the members or the disk.
pub(super) fn check_certificate_now(cx: &Context) -> SiteHealth {
    let mut trial = record_of(&cx.driver_state.lock().role).cloned();
    if let Some(trial) = &mut trial {
        trial.home.clone_from(&cx.config.region);
    }
    let rejection =
        trial.and_then(|trial| cx.config.trust.sign(trial, KeyVersion::default()).err());
    let mut health = cx.health.lock();
    health.signing_problem = rejection.map(|reason| reason.to_string());
    health.clone()
}

fn check_disk(dir: &Path) -> std::io::Result<()> {
    rustix::fs::access(dir, rustix::fs::Access::WRITE_OK)?;
    let disk = rustix::fs::statvfs(dir)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < STATE_BYTES {
        return Err(std::io::ErrorKind::StorageFull.into());
    }
    Ok(())
}

pub(super) async fn member_health(member: &Cluster) -> Result<MemberHealth, String> {
    let status = timeout(PROBE_TIMEOUT, member.status()).await;
    let status = status
        .map_err(|_| "timed out")?
        .map_err(|error| error.to_string())?;
    Ok(MemberHealth {
        version: status.version,
        db_bytes: status.db_size.unsigned_abs(),
        db_in_use: status.db_in_use.unsigned_abs(),
        db_quota: status.db_quota.map(i64::unsigned_abs),
        errors: status.errors,
    })
}

async fn poll_auth(cx: &Context) {
    loop {
        let local = auth_enabled(&cx.local.cluster).await;
        cx.health.lock().auth = local;
        cx.arbiter.set_auth(local);
        if cx.lag().is_some()
            && let Some(enabled) = auth_enabled(&cx.hub.source().home).await
        {
            *cx.home_auth.lock() = Some(enabled);
        }
        // End the wait early when the home first becomes reachable. A failover needs the home's
        // authentication setting, and by then the home is down.
        let first_contact = async {
            sleep(AUTH_RETRY_DELAY).await;
            while cx.home_auth.lock().is_some() || cx.lag().is_none() {
                sleep(AUTH_RETRY_DELAY).await;
            }
        };
        let _ = timeout(AUTH_INTERVAL, first_contact).await;
    }
}

pub(super) async fn auth_enabled(cluster: &Cluster) -> Option<bool> {
    let enabled = timeout(PROBE_TIMEOUT, cluster.home().auth_enabled()).await;
    enabled.ok()?.ok()
}

async fn measure_promotion(cx: &Context) {
    let cluster = &cx.local.cluster;
    loop {
        sleep(POLL_INTERVAL).await;
        if cx.position() > Revision::ZERO
            && let Ok((_, leases)) = cluster.leases().await
            && leases.len() > promotion_cost::SAMPLE as usize
        {
            let measured = promotion_cost::measure(cluster, Hold::of(cx.config.lease_hold)).await;
            cx.health.lock().per_lease = measured.ok();
            sleep(MEASURE_INTERVAL).await;
        }
    }
}
