//! What a mirror tells about itself: one board that its parts write on and `status`, metrics and
//! `/readyz` read.
//!
//! Invariant: reading waits for nothing; a state that needs an operator says what to do. It decides
//! nothing.

pub mod metrics;

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use meridian_keyspace::Revision;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Parity, or a logical copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Same revisions.
    Parity,
    /// Same keys and values, its own revisions.
    Logical,
}

/// What a mirror is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// It looks for the home and the standby, and checks that they belong together.
    #[default]
    Starting,
    /// Logical mode: the first copy, or one after the home's history was compacted.
    Copying,
    /// It follows the log.
    Following,
    /// The home, the way to it, or the standby is away; it goes on by itself.
    Waiting,
    /// The standby's limits are too small for the next revision; it goes on when they are raised.
    Blocked,
    /// Someone else wrote on the standby; nothing more is written. Ends with a bootstrap.
    Diverged,
    /// The standby cannot be used as it is: no restore of this home, or too far behind. Ends with a
    /// bootstrap.
    NeedsBootstrap,
}

impl State {
    /// Whether an operator has to act.
    pub fn needs_operator(self) -> bool {
        matches!(self, Self::Blocked | Self::Diverged | Self::NeedsBootstrap)
    }
}

/// What a verification came to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VerifyVerdict {
    /// All that it was asked for is proven.
    Equal,
    /// The clusters differ.
    Different,
    /// Neither: it ended early, or hashes could not be compared.
    #[default]
    Unproven,
}

/// How the last verification ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifySummary {
    /// When it ended, seconds since 1970.
    pub at_unix: u64,
    /// The revision compared; zero where none was.
    pub revision: i64,
    /// Keys that differ; zero is what is wanted.
    pub differences: u64,
    /// What it came to.
    #[serde(default)]
    pub verdict: VerifyVerdict,
    /// In one line.
    pub result: String,
}

impl VerifySummary {
    /// Whether it found the clusters to differ.
    pub(crate) fn is_different(&self) -> bool {
        self.differences > 0 || self.verdict == VerifyVerdict::Different
    }
}

/// The home's compactions, as far as known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactionStatus {
    /// The home's compacted revision.
    pub home_compacted: i64,
    /// The standby's, as this mirror has made it.
    pub standby_compacted: i64,
    /// Whether the home's next compaction may pass this mirror, and what to do.
    pub warning: Option<String>,
}

/// One mirror's state, for people and programs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MirrorStatus {
    /// As configured.
    pub name: String,
    /// As configured.
    pub mode: Mode,
    /// What it is doing.
    pub state: State,
    /// Why, and what to do, in one or two sentences; empty while it follows.
    pub reason: String,
    /// The home's revision as last heard.
    pub home_revision: i64,
    /// The home's revision up to which the standby has everything.
    pub mirrored_revision: i64,
    /// The standby's own revision; the same number in parity mode.
    pub standby_revision: i64,
    /// Revisions that the standby lacks.
    pub lag_revisions: i64,
    /// For how long the oldest of them has been known here; zero when none is lacking, none while the
    /// standby has not once been level since this process began: then it may be any time.
    pub lag_seconds: Option<f64>,
    /// Revisions a second over the last seconds.
    pub rate: f64,
    /// Until the standby has everything, at this rate less the home's. Zero while the mirror keeps up,
    /// none when it falls behind.
    pub eta_seconds: Option<f64>,
    /// Leases kept alive on the standby.
    pub leases_held: u64,
    /// Pipelined transactions that arrived out of order and changed nothing. Normal under load.
    pub refused: u64,
    /// Revisions that went in rows, by the standby's peer ports.
    #[serde(default)]
    pub in_rows: u64,
    /// The last verification.
    pub last_verify: Option<VerifySummary>,
    /// The home's compactions.
    pub hold: CompactionStatus,
}

/// Revisions heard of and not mirrored yet, with when: how the lag gets its seconds. Bounded: a
/// newer mark is merged into the last when there are this many.
const MARKS_MAX: usize = 512;

/// How far back the rate looks.
const RATE_WINDOW_S: f64 = 5.0;

/// For how long the home may be silent while the mirror still counts as following it.
const SILENT: Duration = Duration::from_secs(3);

/// A mirror whose oldest pending revision is younger than this keeps up with the home.
const IN_FLIGHT: Duration = Duration::from_secs(2);

/// Questions to the home whose answers are not all mirrored; they are a second apart.
const ASKED_MAX: usize = 64;

struct Seen {
    status: MirrorStatus,
    /// It needs a bootstrap only because the home has compacted what it lacks.
    is_outrun: bool,
    /// The id of the standby cluster that the last verification applies to.
    standby_id: Option<u64>,
    position: watch::Sender<Revision>,
    /// What the home was at when it was asked, and when that was.
    asked: std::collections::VecDeque<(i64, Instant)>,
    /// When the home was last asked for its revision, and told it.
    heard: Option<Instant>,
    /// When the standby last had all that the home had.
    complete: Option<Instant>,
    /// When the home last responded; until it has, when it first failed to.
    silent: Option<Instant>,
    marks: std::collections::VecDeque<(i64, Instant)>,
    rates: std::collections::VecDeque<(Instant, i64)>,
    home_rates: std::collections::VecDeque<(Instant, i64)>,
}

/// The board. Cloning shares it.
#[derive(Clone)]
pub struct StatusTracker(Arc<Mutex<Seen>>);

impl StatusTracker {
    /// Of a mirror that is starting.
    pub fn new(name: impl Into<String>, mode: Mode) -> Self {
        let status = MirrorStatus {
            name: name.into(),
            mode,
            state: State::Starting,
            reason: String::new(),
            home_revision: 0,
            mirrored_revision: 0,
            standby_revision: 0,
            lag_revisions: 0,
            lag_seconds: None,
            rate: 0.0,
            eta_seconds: None,
            leases_held: 0,
            refused: 0,
            in_rows: 0,
            last_verify: None,
            hold: CompactionStatus::default(),
        };
        Self(Arc::new(Mutex::new(Seen {
            status,
            is_outrun: false,
            standby_id: None,
            position: watch::Sender::new(Revision::ZERO),
            asked: [].into(),
            heard: None,
            complete: None,
            silent: None,
            marks: [].into(),
            rates: [].into(),
            home_rates: [].into(),
        })))
    }

    /// What is so now.
    pub fn status(&self) -> MirrorStatus {
        let mut seen = self.0.lock();
        let now = Instant::now();
        seen.refresh(now);
        seen.as_told(now)
    }

    /// Notes whether the home has answered: of one that has not, nobody knows how far it is.
    pub fn home_answers(&self, answers: bool) {
        let mut seen = self.0.lock();
        seen.silent = match answers {
            true => Some(Instant::now()),
            false => seen.silent.or_else(|| Some(Instant::now())),
        };
    }

    /// How far the standby is known to be the home's; zero while that is not known, or not so.
    pub fn position(&self) -> watch::Receiver<Revision> {
        self.0.lock().position.subscribe()
    }

    /// For how long the home may have had something that the standby has not; none if it is not known
    /// ever to have had all.
    pub fn incomplete_for(&self) -> Option<Duration> {
        self.0.lock().complete.map(|at| at.elapsed())
    }

    /// For how long revisions have been known here that the standby lacks, whatever it lacked before.
    pub(crate) fn behind_for(&self) -> Duration {
        self.0.lock().behind(Instant::now())
    }

    /// For how long the home may have written what nobody has heard of here; none if it never told
    /// its revision.
    pub fn since_last_contact(&self) -> Option<Duration> {
        self.0.lock().heard.map(|at| at.elapsed())
    }

    /// Notes what the home answered to be at, to a question asked at `asked`.
    pub fn record_home_probe(&self, revision: Revision, asked: Instant) {
        self.set_home_revision(revision);
        let mut seen = self.0.lock();
        seen.heard = Some(asked);
        if seen.asked.len() == ASKED_MAX {
            seen.asked.pop_back();
        }
        seen.asked.push_back((revision.get(), asked));
        seen.note_complete();
    }

    /// Notes what it does, and why.
    pub fn set_state(&self, set_state: State, reason: impl Into<String>) {
        self.stands((set_state, false), reason.into());
    }

    /// Notes that the home has compacted what the standby lacks: it needs a bootstrap, and is what the home
    /// was all the same.
    pub(crate) fn outrun(&self, reason: impl Into<String>) {
        self.stands((State::NeedsBootstrap, true), reason.into());
    }

    /// Why the standby is not what the home was, if that was found.
    pub(crate) fn mismatch_reason(&self) -> Option<String> {
        let seen = self.0.lock();
        let is_none = match seen.status.state {
            State::Diverged => true,
            State::NeedsBootstrap => !seen.is_outrun,
            State::Starting
            | State::Copying
            | State::Following
            | State::Waiting
            | State::Blocked => false,
        };
        is_none.then(|| seen.status.reason.clone())
    }

    fn stands(&self, (state, is_outrun): (State, bool), reason: String) {
        let mut seen = self.0.lock();
        seen.is_outrun = is_outrun;
        let (was, because) = (seen.status.state, &seen.status.reason);
        if was == state && *because == reason {
            return;
        }
        let name = &seen.status.name;
        if state.needs_operator() {
            tracing::error!(mirror = %name, ?state, "{reason}");
        } else if was != state {
            tracing::info!(mirror = %name, ?state, reason, "mirror state changed");
        }
        seen.status.state = state;
        seen.status.reason = reason;
        if matches!(state, State::Diverged | State::NeedsBootstrap) {
            seen.position.send_replace(Revision::ZERO);
            drop(seen);
            self.discard_verification();
        }
    }

    /// Notes that the home has reached a revision.
    pub fn set_home_revision(&self, revision: Revision) {
        let mut seen = self.0.lock();
        let (revision, now) = (revision.get(), Instant::now());
        if revision <= seen.status.home_revision {
            return;
        }
        seen.status.home_revision = revision;
        if seen.marks.len() < MARKS_MAX {
            seen.marks.push_back((revision, now));
        } else if let Some(last) = seen.marks.back_mut() {
            // The older time stays: a lag is said too large rather than too small.
            last.0 = revision;
        }
        note(&mut seen.home_rates, now, revision);
    }

    /// Notes how far the standby is: the home's revision it has, and its own.
    pub fn set_standby_revision(&self, mirrored: Revision, own: Revision) {
        let mut seen = self.0.lock();
        let mirrored = mirrored.get();
        seen.status.mirrored_revision = mirrored;
        seen.status.standby_revision = own.get();
        while seen.marks.front().is_some_and(|(r, _)| *r <= mirrored) {
            seen.marks.pop_front();
        }
        note(&mut seen.rates, Instant::now(), mirrored);
        seen.note_complete();
        seen.position.send_replace(Revision::new(mirrored));
    }

    /// Notes the leases kept alive.
    pub fn leases_held(&self, held: usize) {
        self.0.lock().status.leases_held = held as u64;
    }

    /// Counts transactions that changed nothing.
    pub fn refused(&self, more: u64) {
        self.0.lock().status.refused += more;
    }

    /// Counts revisions taken in rows.
    pub fn in_rows(&self, more: usize) {
        self.0.lock().status.in_rows += more as u64;
    }

    /// Notes a verification that ended before it had compared anything. If the last one found differences they are
    /// known on: nobody has seen that they went.
    pub fn record_failed_verification(&self, why: &str) {
        let last = self.0.lock().status.last_verify.clone();
        let Some(last) = last.filter(VerifySummary::is_different) else {
            let told = format!("nothing was proven: {why}");
            return self.record_verification(Revision::ZERO, 0, VerifyVerdict::Unproven, told);
        };
        let at = last.revision;
        self.set_last_verification(VerifySummary {
            result: format!("DIFFERENT at revision {at}; nothing was proven since: {why}"),
            ..last
        });
    }

    /// Records the standby's cluster id. A rebuilt cluster has a new one, and has not been verified.
    pub(crate) fn set_standby_id(&self, id: u64) {
        let mut seen = self.0.lock();
        if seen.standby_id.replace(id).is_some_and(|old| old != id) {
            seen.status.last_verify = None;
        }
    }

    pub(crate) fn standby_id(&self) -> Option<u64> {
        self.0.lock().standby_id
    }

    /// Discards the last verification, unless it found differences.
    pub(crate) fn discard_verification(&self) {
        self.0
            .lock()
            .status
            .last_verify
            .take_if(|last| !last.is_different());
    }

    /// Notes how a verification ended that another process has made.
    pub(crate) fn set_last_verification(&self, seen: VerifySummary) {
        self.0.lock().status.last_verify = Some(seen);
    }

    /// Notes what a verification found.
    pub fn record_verification(
        &self,
        revision: Revision,
        differences: u64,
        verdict: VerifyVerdict,
        result: impl Into<String>,
    ) {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        self.set_last_verification(VerifySummary {
            at_unix: since.map_or(0, |s| s.as_secs()),
            revision: revision.get(),
            differences,
            verdict,
            result: result.into(),
        });
    }

    /// Notes what is known of compactions.
    pub fn hold(&self, hold: CompactionStatus) {
        self.0.lock().status.hold = hold;
    }
}

impl Seen {
    fn note_complete(&mut self) {
        let mirrored = self.status.mirrored_revision;
        while let Some((_, at)) = self
            .asked
            .pop_front_if(|(revision, _)| *revision <= mirrored)
        {
            self.complete = Some(at);
        }
    }

    /// For how long the oldest revision that the standby lacks has been known here.
    fn behind(&self, now: Instant) -> Duration {
        let mirrored = self.status.mirrored_revision;
        let first = self.marks.iter().find(|(revision, _)| *revision > mirrored);
        first.map_or(Duration::ZERO, |(_, since)| now - *since)
    }

    /// A log that is open and still looks like one that has nothing to tell.
    fn as_told(&self, now: Instant) -> MirrorStatus {
        let mut status = self.status.clone();
        let silent = self.silent.map(|since| now - since);
        if let (State::Following, Some(silent)) = (status.state, silent.filter(|s| *s > SILENT)) {
            status.state = State::Waiting;
            status.reason = format!(
                "the home has not answered for {} s: what it has written since is not known, and not in the lag",
                silent.as_secs()
            );
        }
        status
    }

    fn refresh(&mut self, now: Instant) {
        let rate = rate(&mut self.rates, now);
        let growth = rate_of(&mut self.home_rates, now);
        let behind = self.behind(now);
        let status = &mut self.status;
        status.lag_revisions = (status.home_revision - status.mirrored_revision).max(0);
        status.lag_seconds = self.complete.map(|_| behind.as_secs_f64());
        status.rate = rate;
        // Under a steady load some revisions are always in flight, and both rates are equal.
        let keeps_up =
            status.state == State::Following && self.complete.is_some() && behind < IN_FLIGHT;
        status.eta_seconds = match (status.lag_revisions, rate - growth) {
            (0, _) => Some(0.0),
            (_, _) if keeps_up => Some(0.0),
            (lag, gain) if gain > 0.0 => Some(lag as f64 / gain),
            (_, _) => None,
        };
    }
}

fn note(rates: &mut std::collections::VecDeque<(Instant, i64)>, now: Instant, revision: i64) {
    // Ten notes a second are enough for a rate.
    if rates
        .back()
        .is_some_and(|(at, _)| (now - *at).as_secs_f64() < 0.1)
    {
        if rates.len() > 1 {
            rates.back_mut().expect("it has two").1 = revision;
        }
        return;
    }
    rates.push_back((now, revision));
    forget(rates, now);
}

fn forget(rates: &mut std::collections::VecDeque<(Instant, i64)>, now: Instant) {
    while rates.len() > 1
        && rates
            .front()
            .is_some_and(|(at, _)| (now - *at).as_secs_f64() > RATE_WINDOW_S)
    {
        rates.pop_front();
    }
}

fn rate(rates: &mut std::collections::VecDeque<(Instant, i64)>, now: Instant) -> f64 {
    rate_of(rates, now)
}

fn rate_of(rates: &mut std::collections::VecDeque<(Instant, i64)>, now: Instant) -> f64 {
    forget(rates, now);
    match (rates.front(), rates.back()) {
        (Some((from, first)), Some((_, last))) if last > first => {
            (last - first) as f64 / (now - *from).as_secs_f64().max(0.1)
        }
        (_, _) => 0.0,
    }
}

#[cfg(test)]
mod tests;
