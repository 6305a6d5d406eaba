//! Decides whether a standby can take over as the home.
//!
//! Every failover needs a standby whose etcd is healthy, and whose history is a prefix of the home's ([`check`]). An automatic
//! failover also needs the home's latest users, and at least the revision that the arbiter has recorded for this standby
//! ([`check_automatic`]).
//!
//! A failover runs these checks before it starts. [`monitor`] also runs them continuously: every second, and four times a second
//! while they fail. So the site's status reports that it can take over only if the checks would allow it, and the home can prefer
//! another standby while they fail.
//!
//! There is one difference. A failover first refreshes two facts: whether the hub's certificate can sign, and whether etcd has
//! authentication enabled. [`monitor`] uses their last known values.

use std::{sync::Arc, time::Duration};

use meridian_advice::Advice;
use meridian_keyspace::Revision;
use meridian_revlog::topology::Topology;
use meridian_standby::status::{MirrorStatus, Mode, State};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{
    role::{
        machine::Stage,
        record,
        refusal::{Refusal, refuse, retry_later},
    },
    tenure::{
        context::{Context, Inspection},
        monitor,
    },
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long the checks must fail before the home prefers another standby. Longer than a leader election in etcd.
const UNABLE_DELAY: Duration = Duration::from_secs(3);

/// A mirror in the state `Waiting` counts as stopped if the standby was last known to be up to date longer ago than this. A mirror
/// also waits when the home is down, and this is long enough for the node to have detected such an outage first.
const WAITING_MAX: Duration = Duration::from_secs(5);

const USE_OTHER_SITE: &str = "Fail over to another site or recover the home. Save a snapshot of this \
    cluster before you rebuild it";

/// Whether a standby can take over, and what that would lose.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Takeover {
    /// The revision at which the standby would continue.
    pub revision: i64,
    /// The standby has every write that is older than this. `None` if that is unknown.
    pub loss_seconds: Option<f64>,
    /// Why every failover to the standby would be refused.
    pub obstacle: Option<String>,
    /// Why an automatic failover would be refused, even if the arbiter records the standby as *in sync* (eligible to take over).
    pub needs_operator: Option<String>,
    /// Why the standby receives no new writes. It can still take over with the writes that it has.
    pub stopped: Option<String>,
}

impl Takeover {
    /// Assesses a standby from the status of its mirror alone. Returns `None` for a logical copy, which has its own revision
    /// numbers and cannot take over.
    pub fn of_mirror(mirror: &MirrorStatus, incomplete_for: Option<Duration>) -> Option<Self> {
        let is_different = mirror
            .last_verify
            .as_ref()
            .is_some_and(|last| last.is_different());
        let obstacle = match mirror.state {
            State::Diverged => Some("it has diverged from the home"),
            State::NeedsBootstrap => Some("it is not a usable copy of the home"),
            _ if is_different => Some("its last verification found differences"),
            _ => None,
        };
        let has_waited =
            mirror.state == State::Waiting && incomplete_for.is_none_or(|time| time > WAITING_MAX);
        let stopped = if mirror.state.needs_operator() || has_waited {
            Some("its mirror has stopped")
        } else if mirror.mirrored_revision <= 0 {
            Some("its copy is not confirmed yet")
        } else {
            None
        };
        if mirror.mode != Mode::Parity {
            return None;
        }
        Some(Self {
            revision: mirror.mirrored_revision,
            loss_seconds: incomplete_for.map(|time| time.as_secs_f64()),
            obstacle: obstacle.map(str::to_owned),
            needs_operator: None,
            stopped: stopped.map(str::to_owned),
        })
    }
}

/// Returns the latest result of the checks, without I/O. Returns `None` while the site is the home or is becoming the home.
pub(crate) fn status(cx: &Context, mirror: &MirrorStatus) -> Option<Takeover> {
    let stage = cx.driver_state.lock().stage;
    if is_home_or_taking_over(stage) {
        return None;
    }
    let incomplete_for = cx.tracker().and_then(|mirror| mirror.incomplete_for());
    let mut takeover = Takeover::of_mirror(mirror, incomplete_for)?;
    let known = check_state(cx).and_then(|()| cx.health().check_leader(&cx.parts.config.region));
    let inspection = cx.observed.lock().takeover.clone();
    takeover.obstacle = match (known, inspection) {
        (Err(refusal), _) => Some(refusal.reason),
        (Ok(()), None) => Some("its copy is not checked yet".to_owned()),
        (Ok(()), Some(found)) => {
            if let (0, Ok(revision)) = (takeover.revision, &found.revision) {
                takeover.revision = revision.get();
            }
            takeover.needs_operator = found.needs_operator;
            found.revision.err()
        }
    };
    Some(takeover)
}

/// Repeats the checks that need I/O while the site is a standby. Also passes the results that standbys have reported to this hub to
/// the arbiter client. That happens at every site, but matters only at the home, which chooses the standby in sync. Never returns.
pub(crate) async fn monitor(cx: Arc<Context>) {
    let mut last_able = Instant::now();
    loop {
        let mut inspection = None;
        if cx.driver_state.lock().stage == Stage::Following {
            let (required, _) = cx.arbiter.successor_requirements();
            let revision = check_copy(&cx).await.map(|(_, revision)| revision);
            let has_arbiter = cx.parts.config.failover.has_arbiter();
            let refusal = match &revision {
                Ok(at) if has_arbiter => check_unattended(&cx, *at, required).err(),
                Ok(_) | Err(_) => None,
            };
            inspection = Some(Inspection {
                revision: revision.map_err(|refusal| refusal.reason),
                needs_operator: refusal.map(|refusal| refusal.reason),
            });
        }
        let has_passed = inspection
            .as_ref()
            .is_some_and(|found| found.revision.is_ok() && found.needs_operator.is_none());
        if inspection.is_none() || (has_passed && check_state(&cx).is_ok()) {
            last_able = Instant::now();
        }
        cx.observed.lock().takeover = inspection;
        cx.observed.lock().cannot_take_over = last_able.elapsed() > UNABLE_DELAY;
        cx.arbiter.set_unable(cx.parts.standbys.unsuitable());
        sleep(if has_passed {
            CHECK_INTERVAL
        } else {
            CHECK_INTERVAL / 4
        })
        .await;
    }
}

/// Checks what every failover to this site needs. Returns the record and the revision of its cluster.
pub(crate) async fn check(cx: &Context) -> Result<(Topology, Revision), Refusal> {
    monitor::check_certificate(cx);
    check_state(cx)?;
    check_copy(cx).await
}

/// Checks a failover that no operator has requested. Returns the revision of this site's cluster.
pub(crate) async fn check_automatic(cx: &Context) -> Result<Revision, Refusal> {
    let (required, needs_auth) = cx.arbiter.successor_requirements();
    let (_, revision) = check(cx).await?;
    if needs_auth {
        monitor::check_auth(cx).await;
    }
    check_unattended(cx, revision, required).map(|()| revision)
}

fn is_home_or_taking_over(stage: Stage) -> bool {
    match stage {
        Stage::Leading
        | Stage::Draining
        | Stage::TakingOver
        | Stage::Writing
        | Stage::Promoting => true,
        Stage::Reading | Stage::QueryingPeers | Stage::SteppingDown | Stage::Following => false,
    }
}

/// Runs the checks that need no I/O: the site must be a standby that has not diverged, and its etcd must be writable.
fn check_state(cx: &Context) -> Result<(), Refusal> {
    let stage = cx.driver_state.lock().stage;
    let region = &cx.parts.config.region;
    if let Some(divergence) = cx.divergence() {
        let reason = format!("{region}'s etcd diverged at revision {}", divergence.base);
        return refuse(reason, USE_OTHER_SITE);
    }
    if is_home_or_taking_over(stage) {
        return refuse(
            format!("{region} is already the home, or is becoming it"),
            format!("Check `{}`", Advice::Status),
        );
    }
    if stage != Stage::Following {
        return refuse(
            format!("the role of {region} is not determined yet"),
            retry_later(),
        );
    }
    if let Some(reason) = cx.mismatch() {
        return not_a_copy(cx, &reason);
    }
    let health = cx.health();
    health.check_writable(region)?;
    if health.is_different() {
        refuse(
            health.describe_verification(region),
            format!(
                "Fail over to another site, or run `{}` to continue with this data",
                Advice::Recover
            ),
        )
    } else {
        Ok(())
    }
}

/// Checks that the cluster responds, and that its history is a prefix of the home's. Otherwise the loss cannot
/// be determined.
async fn check_copy(cx: &Context) -> Result<(Topology, Revision), Refusal> {
    let cluster = &cx.local.cluster;
    let stored = cx.driver_state.lock().record.clone();
    let revision = record::revision(cluster).await?;
    // A zero position means that the mirror has not checked this cluster since the process started.
    let is_checked = cx.position() > Revision::ZERO;
    if !is_checked && let Some(mirrored) = cx.read_local().await?.direct_writes_after() {
        return not_a_copy(
            cx,
            &format!("a client wrote to it after revision {mirrored}"),
        );
    }
    match (stored, cx.role().record()) {
        (Some(record), _) => Ok((record, revision)),
        // The record may be deleted, forged, or signed with a certificate that has been revoked. The
        // cluster is still a copy if a mirror has brought it into the newest epoch.
        (None, Some(newest))
            if is_checked
                || (revision.get() >= newest.base && record::is_standby(cluster).await?) =>
        {
            Ok((newest.clone(), revision))
        }
        (None, _) => not_a_copy(cx, "it has no topology record"),
    }
}

/// Runs the checks that only an automatic failover needs.
///
/// `required` is the revision that the arbiter has recorded for this standby, and `revision` is the cluster's revision. `required`
/// must have been read first: otherwise a standby that is advancing could seem to have gone back.
fn check_unattended(cx: &Context, revision: Revision, required: Revision) -> Result<(), Refusal> {
    let region = &cx.parts.config.region;
    let last_contact = cx.tracker().and_then(|mirror| mirror.since_last_contact());
    if last_contact.is_some_and(|age| age < cx.arbiter.lease() / 2)
        && !cx.arbiter.receives_heartbeats()
    {
        return refuse(
            "the home responds, but does not use the arbiter",
            format!("Run `{}` on the home's machines", Advice::Doctor),
        );
    }
    if let Some(reason) = cx.parts.users.lacking(region) {
        return refuse(
            reason,
            format!(
                "`{}` continues with the users that it has",
                Advice::Failover
            ),
        );
    }
    // Use the arbiter's `needs_auth` only if this site's copy of the home's users is not current, because the arbiter's value can
    // be older than that copy.
    let (_, needs_auth) = cx.arbiter.successor_requirements();
    if needs_auth && !cx.parts.users.is_current() && cx.health.lock().auth != Some(true) {
        return refuse(
            format!("the home's etcd has authentication enabled, but {region}'s does not"),
            "Recover the home, or enable authentication there",
        );
    }
    if revision < required {
        not_a_copy(
            cx,
            &format!("it went back from revision {required} to {revision}"),
        )
    } else {
        Ok(())
    }
}

fn not_a_copy<T>(cx: &Context, reason: &str) -> Result<T, Refusal> {
    let region = &cx.parts.config.region;
    refuse(
        format!("{region}'s etcd is not a copy of the home: {reason}"),
        USE_OTHER_SITE,
    )
}
