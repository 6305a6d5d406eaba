//! Hands a hub's roles to other machines before the hub stops, so that a planned stop fails no write (decision 0043).
//!
//! 1. The hub marks itself as stopping, and then asks its *siblings* (the site's other hubs) whether they stay. Because of that
//!    order, if two hubs stop at once, at least one of them counts the other as gone.
//! 2. If the site cannot work without this hub, its elected hub *releases* the site: it switches the home over to another site, and
//!    waits until the home's writes no longer need this site as a standby ([`Site::hand_over`]).
//! 3. The hub pauses writes, transfers etcd's leadership, and resigns from the hub election ([`Site::step_down`]).
//!
//! A restart of only the machine's etcd member, and the removal of a machine, use parts of the same steps.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::{
    StreamExt,
    future::join_all,
    stream::{self, BoxStream},
};
use meridian_keyspace::Revision;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{RESIGN_TIMEOUT, Site};
use crate::{
    control::{handle::SiteHandle, siblings::PROBE_TIMEOUT},
    role::machine::Stage,
    tenure::context::Context,
};

/// Asks a sibling whether it stays. The response is an [`Intention`].
const STAYS: &str = "stays";
/// Asks the elected hub to make the installation independent of its site. The response is an [`Outcome`].
const RELEASE_SITE: &str = "release-site";
/// Asks the elected hub to pause writes until the stream is closed. The hub responds when no write is in flight.
const PAUSE_WRITES: &str = "pause-writes";

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long a failing hand-over is retried. Longer than a hub election, and longer than a new home needs to receive its standbys'
/// positions.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for a transfer of etcd's leadership. etcd itself gives up after its election timeout.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How long writes wait at the hub while its etcd member restarts. Afterwards they wait as in any other outage of etcd.
const MEMBER_RESTART_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a machine that was removed from the installation needs to receive that change and stop.
const DEPARTURE_TIME: Duration = Duration::from_secs(3);

/// The result of an attempt to make the installation independent of a site.
#[derive(Serialize, Deserialize)]
enum Outcome {
    Released,
    /// Another attempt may succeed.
    Failed(String),
    Impossible(String),
}

/// Whether a hub stays, and how its etcd is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Intention {
    Stays,
    /// The hub's etcd works. The hub has received a signal to stop, but stays until it has claimed the turn to stop (see `turns`).
    WaitsForTurn,
    /// The hub's etcd works. The hub has claimed the turn to stop, or is claiming it.
    ClaimsTurn,
    /// The hub stays. Its etcd has not responded in time, but has not failed either.
    StaysButIsSlow,
    StaysWithoutQuorum,
    Stops,
}

/// The other hubs of a site that are not stopping.
#[derive(Clone, Copy, Debug)]
pub struct Remaining {
    /// The number of hubs whose etcd has just served a linearizable read, and that neither wait for nor claim a turn to stop.
    pub working: usize,
    /// The number of all hubs that have responded and are not stopping yet, including those that may still be joining.
    pub running: usize,
}

impl Site {
    /// Announces that this hub is about to stop, and counts the hubs that remain.
    pub async fn announce_stop(&self) -> Remaining {
        let answers = self.ask_siblings().await;
        Remaining {
            working: answers
                .iter()
                .filter(|answer| **answer == Intention::Stays)
                .count(),
            running: answers
                .iter()
                .filter(|answer| **answer != Intention::Stops)
                .count(),
        }
    }

    /// Leaves etcd's leadership and the hub election to other machines, for good. This hub then forwards calls until
    /// [`Site::drain`].
    pub async fn step_down(&self, deadline: Instant) {
        if self.election_tasks.token().is_cancelled() {
            return;
        }
        // The election and the standbys' links continue meanwhile, because the writes in flight need both.
        let pause = self.parts.gate.pause_writes();
        pause.drained(deadline).await;
        self.transfer_leadership().await;
        self.election_tasks.clone().stop(RESIGN_TIMEOUT).await;
    }

    /// Keeps clients' writes away from this machine's etcd member until the result is dropped, so that a restart of the member
    /// fails no write. The writes go to another hub if the site can work without the member, and otherwise they wait.
    pub async fn prepare_member_restart(&self) -> DropGuard {
        let pause = self.parts.gate.pause_writes();
        pause
            .drained(Instant::now() + self.config().timeouts.max_pause)
            .await;
        self.transfer_leadership().await;
        let siblings = self.siblings.clone();
        siblings.is_member_restarting.store(true, Relaxed);
        let restarted = CancellationToken::new();
        let guard = restarted.clone().drop_guard();
        let tasks = &self.parts.threads.replication;
        tasks.spawn("member-restart", async move {
            let _ = timeout(MEMBER_RESTART_TIMEOUT, restarted.cancelled()).await;
            siblings.is_member_restarting.store(false, Relaxed);
            drop(pause);
        });
        if self.config().can_spare_a_hub() && self.driver().is_some() {
            self.resign().await;
        }
        guard
    }

    /// Hands this machine's roles over before the machine is removed from its site. If the removal fails, the machine can take them
    /// on again a few seconds after the result is dropped.
    pub async fn prepare_departure(&self) -> DropGuard {
        if self.config().hub_count() == 1 {
            return self.leave_synchronous_mode().await;
        }
        let guard = self.prepare_member_restart().await;
        // This machine's etcd member still runs, so even a single other hub can take over.
        if self.driver().is_some() {
            self.resign().await;
        }
        guard
    }

    /// Reports this site as stopping until shortly after the result is dropped, and waits until the home's writes no longer need
    /// this standby.
    async fn leave_synchronous_mode(&self) -> DropGuard {
        let siblings = self.siblings.clone();
        siblings.departures.fetch_add(1, Relaxed);
        // The mirror has not advanced. This call makes the node report the standby's position, which includes `is_stopping`, before
        // the next heartbeat.
        self.parts.node.mirror_advanced();
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let tasks = &self.parts.threads.replication;
        let stop = tasks.token();
        tasks.spawn("departure", async move {
            stop.run_until_cancelled(ended.cancelled()).await;
            stop.run_until_cancelled(sleep(DEPARTURE_TIME)).await;
            siblings.departures.fetch_sub(1, Relaxed);
        });
        if let Some(driver) = self.driver()
            && driver.stage() == Stage::Following
        {
            wait_until_dispensable(&driver.cx).await;
        }
        guard
    }

    /// Gives up the election once, and waits until the driver has stopped.
    pub(super) async fn resign(&self) {
        let timeouts = self.config().timeouts;
        self.siblings.must_resign.store(true, Relaxed);
        let resigned = async {
            while self.driver().is_some() {
                sleep(timeouts.arbiter_retry).await;
            }
        };
        let _ = timeout(timeouts.max_pause, resigned).await;
    }

    /// Makes the installation independent of this site, if the site cannot work without this hub.
    ///
    /// That moves the home away from the site, and waits until writes no longer need the site as a standby. The hub keeps working
    /// meanwhile and afterwards.
    ///
    /// Returns `true` if nothing had to be handed over. The caller may have to call again in that case, because the answer can
    /// change when another hub of the site begins to stop. Returns `false` in all other cases: after a hand-over, a failure or a
    /// timeout.
    pub async fn hand_over(&self, deadline: Instant) -> bool {
        if !self.parts.standbys.exist() {
            return true;
        }
        let result = timeout_at(deadline, self.release_if_needed()).await;
        let late = || "node.drain_timeout has expired".to_owned();
        let result = result.unwrap_or_else(|_| Err(late()));
        if let Err(reason) = &result
            && self.is_home_site()
        {
            tracing::warn!(reason, "stopping without handing the home over");
        }
        result == Ok(false)
    }

    /// Releases the site (makes the installation independent of it) if too few of its hubs stay. Returns whether that was needed.
    async fn release_if_needed(&self) -> Result<bool, String> {
        let retry_until = Instant::now() + RETRY_TIMEOUT;
        loop {
            let answers = self.ask_siblings().await;
            // A hub with a slow etcd counts as staying, because that is no reason to move the home. So does a hub that will stop
            // later, because it then makes this check itself.
            let stays = |answer: &&Intention| {
                !matches!(answer, Intention::StaysWithoutQuorum | Intention::Stops)
            };
            let staying = answers.iter().filter(stays).count();
            if self.config().can_work_with(staying) {
                return Ok(false);
            }
            if !self.config().can_work_with(answers.len() + 1) {
                return Err("the site has lost its majority".to_owned());
            }
            match self.ask_to_release().await {
                Outcome::Released => return Ok(true),
                Outcome::Failed(_) if Instant::now() < retry_until => sleep(RETRY_DELAY).await,
                Outcome::Failed(reason) | Outcome::Impossible(reason) => return Err(reason),
            }
        }
    }

    fn is_home_site(&self) -> bool {
        let newest = self.parts.host.topology();
        newest
            .as_ref()
            .is_some_and(|record| record.next_home() == self.config().region)
    }

    /// Marks this hub as stopping, and then returns the [`Self::intentions`] of the other hubs.
    async fn ask_siblings(&self) -> Vec<Intention> {
        self.siblings.note_stopping();
        // Report the standby's position before the next heartbeat, because it includes whether the site is stopping.
        self.parts.node.mirror_advanced();
        self.intentions().await
    }

    /// Asks each other hub whether it stays, and returns the responses. It opens new connections, because the link to a hub that
    /// has just restarted may not be back yet.
    pub(super) async fn intentions(&self) -> Vec<Intention> {
        let config = self.config();
        let hub = &self.parts.hub;
        let addresses = config.sites.get(&config.region).into_iter().flatten();
        let questions = addresses.map(|address| {
            timeout(PROBE_TIMEOUT, async move {
                let sibling = hub.connect_sibling(&config.region, address).await;
                let sibling = sibling.filter(|sibling| sibling.instance() != hub.instance())?;
                let mut lines = sibling.request(STAYS.to_owned()).await.ok()?;
                serde_json::from_str::<Intention>(&lines.next().await?.ok()?).ok()
            })
        });
        let answers = join_all(questions).await;
        answers.into_iter().flatten().flatten().collect()
    }

    /// Runs [`Self::release`] on the site's elected hub.
    async fn ask_to_release(&self) -> Outcome {
        let Some(mut lines) = self.relay_command(RELEASE_SITE) else {
            return self.release().await;
        };
        let line = lines.next().await.unwrap_or_default();
        serde_json::from_str(&line)
            .unwrap_or_else(|_| Outcome::Failed("the elected hub does not respond".to_owned()))
    }

    /// Moves the home away if it is here, and waits until the new home no longer needs this site. Only the elected hub can do that.
    async fn release(&self) -> Outcome {
        // Several hubs may ask at once.
        let _only_attempt = self.releasing.lock().await;
        let Some(driver) = self.driver() else {
            return Outcome::Failed(self.why_undetermined());
        };
        if driver.stage() == Stage::Leading
            && let Err(failure) = move_home_away(&driver).await
        {
            return failure;
        }
        match driver.stage() {
            Stage::Following => {
                wait_until_dispensable(&driver.cx).await;
                Outcome::Released
            }
            _ => Outcome::Failed("the site's role is changing".to_owned()),
        }
    }

    /// If this machine's member leads the site's managed etcd, makes another member the leader.
    ///
    /// etcd does that by itself when it stops. But it drops the writes that arrive during the transfer, and their clients wait for
    /// 7 s and get an unknown outcome. So the elected hub pauses writes during this transfer.
    pub(super) async fn transfer_leadership(&self) {
        let members = self.parts.managed_members.lock().clone();
        let own = &self.parts.clusters.authority.cluster;
        let transfer = async {
            let status = own.status().await.ok()?;
            let leader = status.leader.filter(|id| *id == status.header.member_id)?;
            let mut statuses: stream::FuturesUnordered<_> =
                members.iter().map(|member| member.status()).collect();
            let successor = loop {
                let Some(status) = statuses.next().await else {
                    // No member in `members` qualifies. That list may lack a newly promoted member, so ask etcd. Use etcd's answer
                    // only if `members` has just this member. Otherwise the other members were asked above, and have failed the
                    // check.
                    let mut others = own.members().await.ok()?;
                    others.retain(|member| !member.is_learner && member.id != leader);
                    if members.len() != 1 {
                        return None;
                    }
                    break others.first()?.id;
                };
                if let Ok(status) = status
                    && status.leader == Some(leader)
                    && status.header.member_id != leader
                {
                    break status.header.member_id;
                }
            };
            let mut pause = match self.relay_command(PAUSE_WRITES) {
                Some(lines) => lines,
                None => self.pause_writes(),
            };
            pause.next().await;
            Some(own.move_leader(successor).await)
        };
        let config = self.config();
        let hubs = config.sites.get(&config.region).map_or(0, Vec::len);
        if !members.is_empty() && members.len().max(hubs) > 1 {
            match timeout(TRANSFER_TIMEOUT, transfer).await {
                Ok(None) => {}
                Ok(Some(Ok(()))) => tracing::info!("etcd's leadership handed over"),
                Ok(Some(Err(error))) => {
                    tracing::warn!(%error, "cannot hand etcd's leadership over")
                }
                Err(_) => tracing::warn!("cannot hand etcd's leadership over in time"),
            }
        }
    }

    /// Pauses writes until the stream is dropped, at most for [`TRANSFER_TIMEOUT`]. The stream yields one line when the wait for
    /// the writes in flight has ended.
    fn pause_writes(&self) -> BoxStream<'static, String> {
        let pause = Arc::new(self.parts.gate.pause_writes());
        let deadline = Instant::now() + self.config().timeouts.step_down;
        let held = pause.clone();
        let drained = stream::once(async move { pause.drained(deadline).await.to_string() });
        let end = async move {
            sleep(TRANSFER_TIMEOUT).await;
            drop(held);
        };
        drained.chain(stream::pending()).take_until(end).boxed()
    }

    /// Responds to a sibling's request. Returns `None` if `request` is not one of the requests of this module.
    pub(super) fn respond_to_stopping_sibling(
        self: &Arc<Self>,
        request: &str,
    ) -> Option<BoxStream<'static, String>> {
        let site = self.clone();
        Some(match request {
            STAYS => stream::once(async move {
                serde_json::to_string(&site.intention().await).unwrap_or_default()
            })
            .boxed(),
            RELEASE_SITE => stream::once(async move {
                serde_json::to_string(&site.release().await).unwrap_or_default()
            })
            .boxed(),
            PAUSE_WRITES => self.pause_writes(),
            _ => return None,
        })
    }

    /// Returns what this hub tells a sibling that asks whether it stays.
    pub(super) async fn intention(&self) -> Intention {
        let read = self.parts.clusters.authority.cluster.get(&[0]);
        match timeout(PROBE_TIMEOUT / 2, read).await {
            _ if self.siblings.is_stopping() => Intention::Stops,
            Ok(Ok(_)) => self.turn.intention(),
            Err(_) if self.siblings.election_problem.lock().is_none() => Intention::StaysButIsSlow,
            Ok(Err(_)) | Err(_) => Intention::StaysWithoutQuorum,
        }
    }
}

/// Switches over to the first standby that passes the checks. It begins with the standby *in sync*, the one that the arbiter allows
/// to take over automatically.
async fn move_home_away(driver: &SiteHandle) -> Result<(), Outcome> {
    let cx = &driver.cx;
    if cx.parts.pause.is_paused() {
        return Err(Outcome::Impossible("automatic moves are paused".to_owned()));
    }
    // Until the operator has turned on automatic failover, clients may still use an adopted cluster directly.
    if !cx.parts.config.is_managed && !cx.parts.config.failover.has_arbiter() {
        let reason = "without automatic failover, the home leaves your own etcd only on command";
        return Err(Outcome::Impossible(reason.to_owned()));
    }
    let standbys = &cx.parts.standbys;
    let in_sync = cx.arbiter.status().in_sync;
    let stopping = standbys.stopping();
    let mut targets: Vec<_> = cx.parts.config.others().collect();
    targets.retain(|region| !stopping.contains(*region));
    let since = cx.driver_state.lock().stage_since;
    let may_get_positions =
        !targets.is_empty() && since.is_some_and(|at| at.elapsed() < RETRY_TIMEOUT);
    targets.retain(|region| standbys.position(region) > Some(Revision::ZERO));
    targets.sort_by_key(|region| Some(*region) != in_sync.as_ref());
    let reason = "no standby can take it".to_owned();
    let mut failure = if may_get_positions {
        Outcome::Failed(reason)
    } else {
        Outcome::Impossible(reason)
    };
    for to in targets {
        tracing::info!(to, "handing the home over, because this site is stopping");
        match driver.switch_over(to).await {
            Ok(()) => return Ok(()),
            Err(reason) => failure = Outcome::Failed(reason),
        }
    }
    Err(failure)
}

/// Waits until the home has reacted to [`StandbyPosition::is_stopping`](meridian_relay::StandbyPosition::is_stopping).
/// Otherwise its writes would wait for this standby until `standby_timeout` has passed.
async fn wait_until_dispensable(cx: &Context) {
    let config = &cx.parts.config;
    let failover = config.failover;
    let has_alternative = failover.continue_without_standby || config.others().count() > 1;
    if !failover.is_synchronous() || !has_alternative {
        return;
    }
    if !failover.has_arbiter() {
        // The home reacts at its next probe of etcd. Without an arbiter, this site cannot see that reaction, so wait for two
        // intervals.
        return sleep(config.timeouts.arbiter_interval * 2).await;
    }
    let deadline = Instant::now() + config.timeouts.standby_timeout;
    while cx.arbiter.may_depend_on(&config.region) && Instant::now() < deadline {
        sleep(RETRY_DELAY).await;
    }
}
