//! The checks that run when an operator requests a switchover or a failover. They change nothing, and a dry run consists only of
//! them.
//!
//! - A switchover is checked at the home. The target must be healthy, and close enough to catch up while writes are paused. Clients
//!   must not write to etcd directly, because the hub can neither pause nor redirect such writes.
//! - A failover is checked at the standby that takes over. The standby must be a usable copy, the home must be unreachable, and the
//!   operator must have accepted the possible loss.
//!
//! Each check that passes adds a line to the command's output. The first check that fails returns a [`Refusal`].

use std::time::Duration;

use futures_util::{StreamExt, stream};
use meridian_advice::Advice;
use meridian_home::{
    audit::{DIRECT_WRITE_WINDOW, DirectWrite},
    cluster::{Cluster, DIRECT_ROLE, RangeRead},
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_problems::DIRECT_RENEWAL;
use meridian_revlog::topology::{Phase, Topology};
use tokio::time::{Instant, timeout, timeout_at};

use crate::{
    config::is_on_trial,
    moves::{
        accepted_loss::{AcceptedLoss, PossibleLoss},
        takeover,
    },
    role::{
        machine::{Role, Stage},
        peers,
        record::{self, with_timeout},
        refusal::{Refusal, refuse, retry_later},
    },
    serve::lockout,
    tenure::{context::Context, monitor, progress::Move},
};

/// How long a failover waits for the home to confirm that it has a quorum.
const HOME_PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The mirror polls the home every second. After this long without a response, a failover treats the home
/// as down and does not probe it again.
const HOME_DOWN_AFTER: Duration = Duration::from_secs(10);

/// The number of revisions per second that a mirror reliably replays: a third of the rate measured without pipelining.
const CATCH_UP_PER_SECOND: u64 = 500;

const DIRECT_WRITES_INTERVAL: Duration = Duration::from_secs(1);

const KEYS_SHOWN: usize = 5;
const CONCURRENCY: usize = 32;

/// Checks a switchover from this site.
pub(crate) async fn switchover(
    cx: &Context,
    report: &mut Move,
    max_pause: Duration,
    allow_direct_writes: bool,
) -> Result<(), Refusal> {
    let region = &cx.parts.config.region;
    let to = &report.status.to.clone();
    let record = leading_record(cx)?;
    report.add_check(format!("{region} is the home"));
    if to == region {
        return refuse(format!("{to} is already the home"), "Choose another site");
    }
    if !record.sites.contains_key(to) {
        let sites = record.sites.into_keys().collect::<Vec<_>>().join(", ");
        return refuse(
            format!("{to} is not a configured site"),
            format!("The sites are {sites}"),
        );
    }
    let position_due = Instant::now() + cx.parts.config.timeouts.peer_wait;
    wait_for_position(cx, to, position_due).await;
    if cx.parts.config.lockout {
        if let Err(reason) = lockout::check(&cx.local.cluster).await {
            return refuse(
                reason,
                format!(
                    "Enable etcd's authentication, or run `{}`",
                    Advice::ConfigSetTo(&"move.lockout=false")
                ),
            );
        }
        report.add_check(format!("the role {DIRECT_ROLE} will lose write access"));
    }
    let mut home = monitor::refresh(cx).await;
    home.check_writable(region)?;
    report.add_check(format!(
        "{region}'s etcd has no alarm and is within its quota"
    ));
    let direct_writes = check_direct_writes(cx, report, record.base, allow_direct_writes).await?;
    report.add_check(direct_writes);
    if is_on_trial(cx.parts.config.is_managed, record.epoch) {
        report.add_check(format!(
            "after this first move, deleting Meridian no longer takes you back to {region}'s etcd. `{}` does", Advice::LeaveAll
        ));
    }

    let (target, auth) = tokio::join!(peers::health(&cx.parts.hub, to), monitor::check_auth(cx));
    home.auth = auth;
    if let Some(target) = target.filter(|target| !target.members.is_empty()) {
        for line in target.describe(to, home.oldest_member()) {
            report.add_check(line);
        }
        if let Some(warning) = home.settings_warning(to, &target) {
            report.add_check(format!("warning: {warning}"));
        }
        if target.is_external {
            report.add_check(format!(
                "warning: keep all clients on gateways. In {to}, {DIRECT_RENEWAL}"
            ));
        }
        report.add_check(target.describe_verification(to));
        target.check_target(to, &home)?;
    } else {
        report.add_check(format!("warning: {to} has not reported its etcd's health"));
    }
    // A standby that has just entered this epoch has no position until its history has been compared.
    wait_for_position(cx, to, position_due).await;
    check_lag(cx, report, to, max_pause).await?;
    if cx.parts.standbys.stopping().contains(to) {
        return refuse(format!("{to} is stopping"), "Start its machines again");
    }

    report.add_check(format!("writes will pause for at most {max_pause:?}"));
    Ok(())
}

/// Returns the topology record if this site is the home and no move is in progress.
fn leading_record(cx: &Context) -> Result<Topology, Refusal> {
    let driver_state = cx.driver_state.lock().clone();
    let region = &cx.parts.config.region;
    match (driver_state.stage, cx.role()) {
        (Stage::Leading, Role::Leading(record)) if record.phase == Phase::Open => Ok(record),
        (Stage::Leading | Stage::Draining | Stage::Writing, _) => {
            refuse("a move or topology update is in progress", retry_later())
        }
        (_, Role::Standby(record) | Role::Paused(record)) => refuse(
            format!("{region} is not the home"),
            format!("Run the command on a machine of {}", record.home),
        ),
        _ => refuse(format!("{region} is not the home yet"), retry_later()),
    }
}

/// Waits until the standby in `region` has reported its position, or until `deadline`. A hub that has just started to lead has no
/// reports yet.
async fn wait_for_position(cx: &Context, region: &str, deadline: Instant) {
    let standbys = &cx.parts.standbys;
    let mut changes = standbys.changes();
    let reported = async {
        while standbys.position(region) <= Some(Revision::ZERO) && changes.changed().await.is_ok() {
        }
    };
    let _ = timeout_at(deadline, reported).await;
}

async fn check_lag(
    cx: &Context,
    report: &mut Move,
    to: &str,
    max_pause: Duration,
) -> Result<(), Refusal> {
    let standby = cx.parts.standbys.position(to);
    let Some(standby) = standby.filter(|at| *at > Revision::ZERO) else {
        return refuse(
            format!("{to} has not reported its position"),
            "Check that its hub is running, connected and mirroring",
        );
    };
    let home = record::revision(&cx.local.cluster).await?;
    let lag = u64::try_from(home.get() - standby.get()).unwrap_or(0);
    report.add_check(format!("{to} is at revision {standby}, {lag} behind"));
    if lag > CATCH_UP_PER_SECOND.saturating_mul(max_pause.as_secs().max(1)) {
        return refuse(
            format!("{to} cannot catch up {lag} revisions within the pause"),
            "Wait for it, or raise --max-pause",
        );
    }
    Ok(())
}

/// Counts the recent writes that bypassed the hub, while the site is the home. The status shows the count, and local reads at
/// gateways are suspended while it is not zero. Never returns.
pub(crate) async fn count_direct_writes(cx: std::sync::Arc<Context>) {
    loop {
        let count = match cx.role() {
            Role::Leading(record) => find_direct_writes(&cx, record.base).await.len(),
            _ => 0,
        };
        cx.observed.lock().direct_writes = count;
        cx.parts.standbys.set_bypassed(count > 0);
        tokio::time::sleep(DIRECT_WRITES_INTERVAL).await;
    }
}

/// Returns the recent writes of clients that bypass the hub, which a move can neither pause nor redirect.
///
/// Revisions before `base`, the first revision of the epoch, are ignored, because they may have been mirrored from another home.
/// Deletes of leased keys are ignored too, because etcd itself makes them when an etcd lease expires.
async fn find_direct_writes(cx: &Context, base: i64) -> Vec<DirectWrite> {
    let mut writes = cx.parts.audit.report().await;
    writes.retain(|write| write.revision.get() >= base);
    let known = &cx.observed.lock().deletes.clone();
    let deletes: Vec<_> = writes
        .iter()
        .filter(|write| write.is_delete)
        .cloned()
        .collect();
    let deletes: std::collections::BTreeMap<Revision, bool> = stream::iter(deletes)
        .map(|write| async move {
            let is_by_client = match known.get(&write.revision) {
                Some(is_by_client) => *is_by_client,
                None => had_no_lease(&cx.copy.cluster, &write).await,
            };
            (write.revision, is_by_client)
        })
        .buffered(CONCURRENCY)
        .collect()
        .await;
    writes.retain(|write| deletes.get(&write.revision) != Some(&false));
    cx.observed.lock().deletes = deletes;
    writes
}

async fn check_direct_writes(
    cx: &Context,
    report: &mut Move,
    base: i64,
    is_allowed: bool,
) -> Result<String, Refusal> {
    let writes = find_direct_writes(cx, base).await;
    let region = &cx.parts.config.region;
    let minutes = DIRECT_WRITE_WINDOW.as_secs() / 60;
    let Some(last) = writes.last() else {
        return Ok(format!(
            "all writes came through the hub (the check covers at most the last {minutes} minutes)"
        ));
    };
    let mut keys = Vec::new();
    for write in writes.iter().rev() {
        let key = format!("\"{}\"", write.key.escape_ascii());
        if keys.len() < KEYS_SHOWN && !keys.contains(&key) {
            keys.push(key);
        }
    }
    report.add_private_check(format!(
        "warning: direct clients have written keys such as {}. The log omits these names",
        keys.join(", ")
    ));
    let found = format!(
        "clients write directly to {region}'s etcd: at least {} revisions in the last {minutes} minutes, the \
         latest {} s ago",
        writes.len(),
        last.time.elapsed().as_secs()
    );
    if cx.parts.config.lockout {
        Ok(format!(
            "warning: {found}. Lockout stops them only if {DIRECT_ROLE} is their only role that can write"
        ))
    } else if is_allowed {
        Ok(format!(
            "warning: {found}; continuing because of --allow-direct-writes"
        ))
    } else {
        refuse(
            found,
            "Their writes after a switchover would be lost. Point them at a gateway (docs/adopt.md). If they \
             have stopped, retry with --allow-direct-writes",
        )
    }
}

/// Whether etcd confirms that a deleted key had no lease, so that the delete was not an expiry.
async fn had_no_lease(cluster: &Cluster, write: &DirectWrite) -> bool {
    let before = RangeRead {
        at: Some(write.revision.previous()),
        ..RangeRead::of(KeyRange::from_wire(&write.key, &[]))
    };
    let page = with_timeout(cluster.range(before)).await;
    page.is_ok_and(|page| {
        page.records
            .first()
            .is_some_and(|record| record.fields().lease.is_none())
    })
}

/// Checks a failover to this site.
pub(crate) async fn failover(
    cx: &Context,
    report: &mut Move,
    accept_loss: Option<AcceptedLoss>,
    dry_run: bool,
) -> Result<(), Refusal> {
    let region = &cx.parts.config.region;
    let (local, _) = takeover::check(cx).await?;
    let role = cx.role();
    let newest = role.record().unwrap_or(&local);
    let home = &newest.home;
    let epoch = cx.arbiter.highest_epoch().max(newest.epoch);
    report.add_check(format!("{region} is a standby of {home}"));
    let health = cx.health();
    if let Some(error) = cx.arbiter.error() {
        return refuse(
            format!("the arbiter is unavailable ({error})"),
            format!(
                "Restore it. If it is lost, run `{}` on this machine",
                Advice::Recover
            ),
        );
    }
    let is_reachable = home_responds(cx).await;
    if !is_reachable {
        report.add_check(match possible_loss(cx).no_contact_for {
            Some(age) => {
                format!("{home} does not respond or has no quorum; last response {age:.1?} ago")
            }
            None => format!("{home} does not respond or has no quorum"),
        });
        report.add_check(format!(
            "a machine of {home} that still runs may have newer data. `{}` compares all copies",
            Advice::RecoverDryRun
        ));
        if cx.arbiter.status().home_renews {
            report.add_check(format!(
                "warning: {home} has renewed its lease at the arbiter in the last {:.0?}, so it may still accept writes",
                cx.arbiter.lease()
            ));
        }
    }
    // Only a dry run queries the members' health. A real failover has no time to wait for members that are down.
    if dry_run {
        let home = if is_reachable {
            monitor::member_health(&cx.parts.source().home).await.ok()
        } else {
            None
        };
        for line in monitor::refresh(cx).await.describe(region, home.as_ref()) {
            report.add_check(line);
        }
    }
    let users = &cx.parts.users;
    let is_open = || {
        if users.is_current() {
            None
        } else {
            health.auth_warning(region, None)
        }
    };
    if let Some(warning) = users.lacking(region).or_else(is_open) {
        report.add_check(format!("warning: {warning}"));
    }
    if epoch > local.epoch {
        let reason =
            format!("{region} has no revision of epoch {epoch}, whose writes would all be lost");
        if is_reachable || accept_loss != Some(AcceptedLoss::Any) {
            return refuse(
                reason,
                "Use a site that has that epoch. If all of those are down, add `--accept-loss any`",
            );
        }
        report.add_check(reason);
        return Ok(());
    }
    if matches!(&local.phase, Phase::HandedOver { to, .. } if to == region) {
        report.add_check("the home has already handed over to this site, so nothing is lost");
        return Ok(());
    }
    if is_reachable {
        if let Phase::Fenced { to, .. } | Phase::HandedOver { to, .. } = &newest.phase {
            return refuse(
                format!("a switchover to {to} is in progress"),
                retry_later(),
            );
        }
        let fix = format!(
            "Run `{}` against its hub, which loses no write. If that \
             is impossible, stop the home's nodes first",
            Advice::SwitchoverTo(&region)
        );
        return refuse(format!("the home, {home}, responds and has a quorum"), fix);
    }
    let loss = possible_loss(cx);
    loss.check(accept_loss)?;
    report.add_check(loss.describe());
    Ok(())
}

fn possible_loss(cx: &Context) -> PossibleLoss {
    let status = cx.mirror_status().filter(|status| status.home_revision > 0);
    PossibleLoss {
        revisions: status.map(|status| status.lag_revisions.unsigned_abs()),
        no_contact_for: cx.tracker().and_then(|mirror| mirror.since_last_contact()),
        staleness: cx.tracker().and_then(|mirror| mirror.incomplete_for()),
    }
}

/// Whether the home completes a linearizable read now.
async fn home_responds(cx: &Context) -> bool {
    if possible_loss(cx).no_contact_for > Some(HOME_DOWN_AFTER) {
        return false;
    }
    let response = timeout(HOME_PROBE_TIMEOUT, cx.parts.source().home.read_index()).await;
    response.is_ok_and(|response| response.err().is_none_or(|error| error.is_auth_required()))
}
