//! Whether a move may be begun, each thing that is looked at said.
//!
//! Invariant: nothing is changed here. What is refused says what to do instead.

mod direct;
mod loss;

use std::time::{Duration, SystemTime};

use crate::site::machine::Stage;
use meridian_keyspace::Revision;
use meridian_revlog::topology::{Phase, Role, Topology};
use tokio::{sync::watch, time::timeout};

use super::{
    Context,
    fit::{self, Candidate},
    journal::{Reporter, MoveStep},
    own,
    promotion_cost::{self, PromotionCost},
    status::Snapshot,
};
use loss::PossibleLoss;

pub use loss::Loss;

/// How long the own cluster may take to tell its revision.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a failover waits for the home to confirm that it has a quorum.
const HOME_PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The mirror polls the home every second. After this long without a response no probe is needed.
const HOME_DOWN_AFTER: Duration = Duration::from_secs(10);

/// How long counting the leased keys may take.
const COUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Revisions that a mirror is sure to bring over in a second of the pause: a third of what one
/// transaction at a time has been measured to do.
const CATCH_UP_PER_SECOND: u64 = 500;

/// Why a move is not begun.
pub(super) struct Refused {
    pub(super) reason: String,
    pub(super) fix: String,
}

pub(super) fn refused(reason: impl Into<String>, fix: impl Into<String>) -> Refused {
    Refused {
        reason: reason.into(),
        fix: fix.into(),
    }
}

/// Whether the home can be moved from here to `to`.
pub(super) async fn switchover(
    cx: &Context,
    snapshot: &watch::Receiver<Snapshot>,
    (to, max_pause): (&str, Duration),
    allow_direct_writes: bool,
    lines: &Reporter,
) -> Result<PromotionCost, Refused> {
    let snapshot = snapshot.borrow().clone();
    let region = &cx.config.region;
    let check = |text: String| {
        lines.step(MoveStep::Check, text);
    };
    leads(region, &snapshot)?;
    check(format!("{region} is home, with epoch {}", snapshot.epoch));
    let lockout = cx.lockout.check().await;
    let lockout = lockout.map_err(|reason| {
        let fix = "see that this site's cluster has authentication on and that [home] user has \
                          the role root, or set move.lockout = false";
        refused(reason, fix)
    })?;
    lockout.into_iter().for_each(&check);
    let sites = snapshot
        .newest()
        .map_or(&cx.config.sites, |record| &record.sites);
    if to == region {
        return Err(refused(
            format!("{to} is home already"),
            "name the region that is to be home",
        ));
    }
    if !sites.contains_key(to) {
        let known: Vec<&str> = sites.keys().map(String::as_str).collect();
        return Err(refused(
            format!("{to} is none of the sites: {}", known.join(", ")),
            "name one of them",
        ));
    }
    check(format!("{to} is a site"));
    fit::refresh(cx).await;
    is_writable(cx)?;
    check(format!(
        "{region}'s etcd has no alarm and is within its quota"
    ));
    let base = snapshot.record.as_ref().map_or(0, |record| record.base);
    check(direct::check_direct_writes(cx, base, allow_direct_writes).await?);
    let per_lease = fits(cx, to, &check).await?;
    let standby = *cx.hub.standby_position(to).borrow();
    let Some(standby) = standby.filter(|standby| standby.get() > 0) else {
        return Err(refused(
            format!("no mirror of {to} says how far it is"),
            format!("see that the site of {to} runs, is linked to this one, and mirrors"),
        ));
    };
    let home = timeout(CALL_TIMEOUT, own::revision(&cx.local.cluster)).await;
    let home = match home {
        Ok(Ok(home)) => home,
        Ok(Err(error)) => return Err(own_silent(error.to_string())),
        Err(_) => return Err(own_silent("no answer in time".to_owned())),
    };
    let lag = home.get().saturating_sub(standby.get()).max(0).unsigned_abs();
    check(format!(
        "the mirror of {to} is at revision {standby}, {lag} behind {home}"
    ));
    let lag_max = CATCH_UP_PER_SECOND.saturating_mul(max_pause.as_secs().max(1));
    if lag > lag_max {
        return Err(refused(
            format!(
                "the mirror of {to} is {lag} revisions behind, and {lag_max} can be caught up in the pause"
            ),
            "wait until it has caught up, or allow a longer pause",
        ));
    }
    let counting = async {
        let (_, leases) = cx.local.cluster.leases().await?;
        let count = leases.len();
        promotion_cost::count_keys(&cx.local.cluster, leases)
            .await
            .map(|keys| (count, keys))
    };
    let (leases, keys) = timeout(COUNT_TIMEOUT, counting)
        .await
        .map_err(|_| own_silent("listing its leases timed out".to_owned()))?
        .map_err(|error| own_silent(error.to_string()))?;
    let cost = PromotionCost { per_lease, keys };
    let needed = cost.total(leases);
    let estimate = format!(
        "{to} needs up to {} ms of the pause to restore {leases} leases with {keys} keys ({})",
        needed.as_millis(),
        per_lease.map_or("speed not measured".to_owned(), |each| format!(
            "measured: {each:.1?} per lease"
        )),
    );
    if needed >= max_pause {
        let seconds = needed.as_secs().saturating_add(3);
        return Err(refused(
            estimate,
            format!("retry with --max-pause {seconds}s, or with fewer leases"),
        ));
    }
    check(estimate);
    check(format!(
        "writes will wait for {} ms at most, or it is undone",
        max_pause.as_millis()
    ));
    Ok(cost)
}

fn is_writable(cx: &Context) -> Result<(), Refused> {
    let (members, disk) = (cx.members.seen(), cx.members.disk_problem());
    fit::check_writable(&cx.config.region, &members, disk.as_deref()).map_or(Ok(()), Err)
}

/// Whether the home completes a linearizable read now.
async fn home_responds(cx: &Context) -> bool {
    if cx.mirror.no_contact_for() > Some(HOME_DOWN_AFTER) {
        return false;
    }
    let response = timeout(HOME_PROBE_TIMEOUT, cx.hub.source().home.read_index()).await;
    response.is_ok_and(|response| {
        response
            .err()
            .is_none_or(|error| error.is_auth_required())
    })
}

/// Checks that the target's etcd can be the home. Returns its measured time per lease.
async fn fits(
    cx: &Context,
    to: &str,
    check: &impl Fn(String),
) -> Result<Option<Duration>, Refused> {
    let (message, home_auth) = tokio::join!(cx.hub.fitness(to), fit::auth(cx));
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let (lines, unfit) = fit::candidate(&Candidate {
        region: to,
        message: message.as_ref(),
        home: &cx.members.seen(),
        home_auth,
        now: since.map_or(0, |since| since.as_secs()),
    });
    lines.into_iter().for_each(check);
    unfit.map_or(Ok(message.and_then(|message| message.per_lease)), Err)
}

fn own_silent(reason: String) -> Refused {
    refused(
        format!("this site's own cluster: {reason}"),
        "see that it answers, then ask again",
    )
}

fn leads(region: &str, snapshot: &Snapshot) -> Result<(), Refused> {
    match (&snapshot.stage, &snapshot.role) {
        (Stage::Leading, Role::Leading(record)) => match &record.phase {
            Phase::Open => Ok(()),
            Phase::Fenced { to, .. } | Phase::Handed { to, .. } => Err(refused(
                format!("a move to {to} is under way"),
                "wait until it has ended",
            )),
        },
        (Stage::Draining | Stage::Writing, _) => Err(refused(
            "a move is under way, or the record is being written",
            "look at the status, and ask again when it has ended",
        )),
        (_, Role::Standby(record) | Role::Paused(record)) => Err(refused(
            format!(
                "{region} is not home; {} is, with epoch {}",
                record.home, record.epoch
            ),
            format!("ask the site of {}", record.home),
        )),
        _ => Err(refused(
            format!("{region} does not lead yet"),
            "look at its status, and ask again when it does",
        )),
    }
}

/// Whether the home can be taken to here, with no more loss than is accepted.
pub(super) async fn failover(
    cx: &Context,
    snapshot: &watch::Receiver<Snapshot>,
    (accept_loss, dry_run): (Option<Loss>, bool),
    force: bool,
    lines: &Reporter,
) -> Result<(), Refused> {
    let snapshot = snapshot.borrow().clone();
    let region = &cx.config.region;
    let check = |text: String| {
        lines.step(MoveStep::Check, text);
    };
    let local = follows(cx, &snapshot).await?;
    is_copy(cx).await?;
    let newest = snapshot.newest().unwrap_or(&local).clone();
    check(format!(
        "{region} stands by; {} is home, with epoch {}",
        newest.home, newest.epoch
    ));
    is_writable(cx)?;
    let is_reachable = home_responds(cx).await;
    if !is_reachable {
        let age = cx
            .mirror
            .no_contact_for()
            .map(|age| format!("; last response {age:.1?} ago"));
        check(format!(
            "{} does not respond{}",
            newest.home,
            age.unwrap_or_default()
        ));
    }
    // It waits for whoever is silent, the home among them; a real failover has no time for that.
    if dry_run {
        let message = fit::look(cx, is_reachable).await;
        message.into_iter().for_each(check);
    }
    fit::unguarded(cx).into_iter().for_each(check);
    let known = snapshot.epoch.max(newest.epoch);
    if known > local.epoch {
        let reason = format!(
            "this site has heard of epoch {known}, and its cluster is of epoch {}",
            local.epoch
        );
        if is_reachable || accept_loss != Some(Loss::Any) {
            return Err(refused(
                reason,
                "ask a site that has that epoch; if all of them are lost, accept any loss",
            ));
        }
        check(format!("{reason}: all of that epoch is lost"));
        return Ok(());
    }
    if is_handed_to(&local, region) {
        check("the home was handed over to this site: nothing is lost".to_owned());
        return Ok(());
    }
    if is_reachable {
        if let Phase::Fenced { to, .. } | Phase::Handed { to, .. } = &newest.phase {
            return Err(refused(
                format!(
                    "{} answers, and a switchover to {to} is under way",
                    newest.home
                ),
                "wait until it has ended or is undone; it takes seconds",
            ));
        }
        let reason = format!("the home, {}, responds and has a quorum", newest.home);
        if !force {
            return Err(refused(
                reason,
                format!(
                    "run `meridian move switchover --to {region}` against its hub, which loses no write. If \
                     that is impossible, repeat this command with --force"
                ),
            ));
        }
        check(format!("{reason}; continuing because of --force"));
    }
    loss(cx, accept_loss, &check)
}

async fn follows(cx: &Context, snapshot: &Snapshot) -> Result<Topology, Refused> {
    let region = &cx.config.region;
    if let Some(parted) = cx.mirror.divergence() {
        return Err(refused(
            format!(
                "this site's cluster has parted from the home at revision {}",
                parted.base
            ),
            "fail over to another site; look at this one's lost tail, then begin it anew with `meridian \
             move rebuild`",
        ));
    }
    // The record may be deleted, forged, or signed with a certificate that is revoked by now. The
    // cluster is still a copy if a mirror has brought it into the newest epoch.
    let mut is_copy = cx.mirror.position().get() > 0;
    if let (false, None, Some(newest)) = (is_copy, &snapshot.record, snapshot.newest()) {
        let cluster = &cx.local.cluster;
        let (revision, is_standby) =
            tokio::try_join!(own::revision(cluster), own::is_standby(cluster))
                .map_err(|error| own_silent(error.to_string()))?;
        is_copy = is_standby && revision.get() >= newest.base;
    }
    let known = snapshot.newest().filter(|_| is_copy);
    match (&snapshot.stage, snapshot.record.as_ref().or(known)) {
        (Stage::Following, Some(record)) => Ok(record.clone()),
        (Stage::Following, None) => Err(refused(
            "this site's cluster has no record of where the home is: it is no copy of the home's",
            "fail over to another site; begin this one anew with `meridian mirror bootstrap`",
        )),
        (Stage::Leading | Stage::Draining | Stage::Writing | Stage::Promoting, _) => Err(refused(
            format!("{region} is home, or about to be"),
            "look at its status",
        )),
        (Stage::Reading | Stage::Asking | Stage::Taking | Stage::Leaving, _) => Err(refused(
            "this site is not ready: it has yet to learn how it stands",
            "look at its status, and ask again",
        )),
    }
}

fn is_handed_to(record: &Topology, region: &str) -> bool {
    match &record.phase {
        Phase::Handed { to, .. } => to == region,
        Phase::Open | Phase::Fenced { .. } => false,
    }
}

/// Whether this cluster is a prefix of what the home was: of another one nobody could tell what is lost.
async fn is_copy(cx: &Context) -> Result<(), Refused> {
    const ANEW: &str = "fail over to another site, or bring back the home; begin this one anew with `meridian \
                        mirror bootstrap`";
    if let Some(reason) = cx.mismatch() {
        return Err(refused(
            format!("this site's cluster is no copy of the home: {reason}"),
            ANEW,
        ));
    }
    if cx.mirror.position() > Revision::ZERO {
        return Ok(());
    }
    // The mirror has not compared them since this process began, and may have nobody to compare with.
    let local = timeout(CALL_TIMEOUT, cx.read_local()).await;
    let local = local
        .map_err(|_| own_silent("no answer in time".to_owned()))?
        .map_err(|error| own_silent(error.to_string()))?;
    match local.foreign_since() {
        None => Ok(()),
        Some(since) => Err(refused(
            format!(
                "this site's cluster is no copy of the home: a mirror brought it to revision {since}, and \
                 somebody else to {}",
                local.revision
            ),
            ANEW,
        )),
    }
}

fn loss(cx: &Context, accepted: Option<Loss>, check: &dyn Fn(String)) -> Result<(), Refused> {
    let lacking = PossibleLoss {
        revisions: cx.mirror.last_known_lag(),
        no_contact_for: cx.mirror.no_contact_for(),
        since: cx.mirror.incomplete_for(),
    };
    check(lacking.describe());
    lacking.check(accepted)
}
