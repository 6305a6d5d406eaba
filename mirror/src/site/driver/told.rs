//! What a move says at each of its steps, seen from how the machine's stage and record change.
//!
//! Invariant: each move that has begun is told its end, once. It changes nothing of the move.

use std::time::{Duration, Instant};

use crate::site::machine::Stage;
use meridian_revlog::topology::{Phase, Role, Topology};

use super::{Driver, drain, of};
use crate::{
    promote::Promoted,
    site::{
        TAKEOVER_TIMEOUT,
        journal::{Journal, MoveKind, MoveStep},
    },
};

/// How long a command waits for the rollback to be stored after writes have resumed.
const ROLLBACK_WAIT: Duration = Duration::from_secs(5);

/// Stage and record before an event.
pub(super) type Before = (Stage, Option<Topology>);

impl Driver {
    pub(super) fn tell(&mut self, before: &Before) {
        let Some(journal) = self.work.journal.as_ref().filter(|j| j.is_under_way()) else {
            return;
        };
        match journal.seen().kind {
            MoveKind::Switchover => self.tell_switchover(before),
            MoveKind::Failover => self.tell_failover(before),
        }
    }

    pub(super) fn tell_drain(&mut self, message: &drain::DrainEvent) {
        if self.site.stage() != Stage::Draining {
            return;
        }
        let Some(journal) = self.work.journal.as_mut().filter(|j| j.is_under_way()) else {
            return;
        };
        match message {
            drain::DrainEvent::Drained { at, leases } => {
                self.work.due = Some(*at);
                let waiting = self.work.holding.as_ref().map_or(0, |held| held.waiting());
                journal.step(
                    MoveStep::Drain,
                    format!(
                        "no write is under way at revision {at}, {waiting} calls wait, \
                         {leases} leases were renewed: the new home writes their keys twice"
                    ),
                );
            }
            // On its way it tells each few milliseconds.
            drain::DrainEvent::Mirrored(at) if self.work.due.is_none_or(|due| *at < due) => {}
            drain::DrainEvent::Mirrored(at) => {
                let to = journal.seen().to.clone();
                journal.step(
                    MoveStep::Mirror,
                    format!("the mirror of {to} is at revision {at}"),
                );
            }
            drain::DrainEvent::Failed(_) => {}
        }
    }

    fn tell_switchover(&mut self, (was, record): &Before) {
        let stage = self.site.stage();
        let now = self.site.record().cloned();
        let newest = of(&self.work.role).cloned();
        let region = self.cx.config.region.clone();
        let reason = self.work.reason.take();
        let Some(journal) = self.work.journal.as_mut() else {
            return;
        };
        let to = journal.seen().to.clone();
        if *was == Stage::Leading && stage == Stage::Writing {
            journal.paused();
            journal.step(MoveStep::Fence, "writes wait here from now on");
        }
        let is_new = now.is_some() && now != *record;
        if is_new && let Some(now) = &now {
            tell_phase(journal, now);
            if matches!(now.phase, Phase::Handed { .. }) {
                self.work.taken_by = Some(Instant::now() + TAKEOVER_TIMEOUT);
            }
        }
        if journal.is_paused() && matches!(self.work.role, Role::Leading(_)) {
            journal.resumed();
            let reason = reason.as_deref().unwrap_or("the pause ended");
            journal.step(
                MoveStep::Undo,
                format!("rolled back, writes resumed: {reason}"),
            );
            self.work.taken_by = Some(Instant::now() + ROLLBACK_WAIT);
        }
        let taken = newest.filter(|newest| now.as_ref().is_none_or(|now| newest.epoch > now.epoch));
        match (stage, taken) {
            (Stage::Following | Stage::Leaving | Stage::Reading, Some(next)) if next.home == to => {
                let text = format!("{to} is home since revision {}", next.base);
                journal.done(text, (next.epoch, next.base));
            }
            (Stage::Following | Stage::Leaving | Stage::Reading, Some(next)) => {
                let reason = format!("{} has become home, with epoch {}", next.home, next.epoch);
                journal.failed(
                    reason,
                    format!("{region} stands by; ask {} instead", next.home),
                );
            }
            (Stage::Leading, _) if *was != Stage::Leading => {
                let reason = reason.or_else(|| last_undo(journal));
                let reason = reason.unwrap_or_else(|| "it was undone".to_owned());
                journal.failed(
                    reason,
                    format!(
                        "{region} is home as before, and nothing was lost. See to that, then ask again; if \
                         only time was short, with a longer --max-pause"
                    ),
                );
            }
            _ => self.work.reason = reason,
        }
        if !journal.is_under_way() {
            self.work.taken_by = None;
        }
    }

    fn tell_failover(&mut self, (was, record): &Before) {
        let stage = self.site.stage();
        let region = self.cx.config.region.clone();
        let now = self.site.record().cloned();
        let reason = self.work.reason.take();
        let Some(journal) = self.work.journal.as_mut() else {
            return;
        };
        if *was == Stage::Following && stage == Stage::Taking {
            journal.step(MoveStep::Stop, "the mirror is being stopped");
        }
        if *was == Stage::Taking && stage == Stage::Writing {
            journal.step(
                MoveStep::Take,
                "the mirror is stopped, the next epoch's record is written",
            );
        }
        let is_new = now.is_some() && now != *record;
        if is_new
            && stage == Stage::Promoting
            && let Some(now) = &now
        {
            let text = format!(
                "{region} is home since revision {}, with epoch {}; its leases get their own time",
                now.base, now.epoch
            );
            journal.step(MoveStep::Promote, text);
        }
        match (stage, now) {
            (Stage::Leading, Some(now)) => {
                let text = format!("{region} is home since revision {}", now.base);
                journal.done(text, (now.epoch, now.base));
            }
            (Stage::Following, _) if *was != Stage::Following => {
                let reason = reason.unwrap_or_else(|| {
                    "the record in this site's cluster is not the newest that it has heard of"
                        .to_owned()
                });
                let what =
                    "look at the status of all sites: another one may be home; else ask again";
                journal.failed(reason, what);
            }
            _ => self.work.reason = reason,
        }
    }

    /// What it took to give the leases their own time: each of their keys was taken off its lease, and put
    /// back on it.
    pub(super) fn tell_promoted(&mut self, Promoted { leases, keys, .. }: Promoted) {
        if leases == 0 {
            return;
        }
        let text = format!(
            "{leases} leases have their own time again; their {keys} keys were written twice for it, with \
             the same values"
        );
        match self.work.journal.as_mut().filter(|j| j.is_under_way()) {
            Some(journal) => journal.step(MoveStep::Promote, text),
            None => tracing::info!("{text}"),
        }
    }

    /// Ends the command of a move that is overdue. The site itself keeps trying.
    pub(super) fn not_taken(&mut self) {
        self.work.taken_by = None;
        let Some(journal) = self.work.journal.as_mut().filter(|j| j.is_under_way()) else {
            return;
        };
        let to = journal.seen().to.clone();
        let is_handed = self
            .site
            .record()
            .is_some_and(|record| matches!(record.phase, Phase::Handed { .. }));
        if !is_handed || journal.seen().kind == MoveKind::Failover {
            let reason = (self.work.problem.clone())
                .or_else(|| self.work.write_error.clone())
                .or_else(|| self.cx.mirror.problem())
                .unwrap_or_else(|| "this site's etcd is slow or does not respond".to_owned());
            let state = match self.work.role {
                Role::Leading(_) => "the switchover was rolled back and nothing was lost",
                _ => "the move has not finished and continues in the background",
            };
            return journal.failed(
                reason,
                format!("{state}. Repair this site's etcd and check `meridian status`"),
            );
        }
        journal.failed(
            format!("the home was handed over, and {to} has not said yet that it took it"),
            format!(
                "see that the site of {to} runs and is linked: it takes the home as soon as its \
                 mirror has the last revision. Only if it is lost, fail over to another site"
            ),
        );
    }
}

fn tell_phase(journal: &mut Journal, now: &Topology) {
    let to = journal.seen().to.clone();
    match &now.phase {
        Phase::Fenced { .. } => journal.step(MoveStep::Drain, "the fence is written"),
        Phase::Handed { .. } => {
            journal.step(MoveStep::Hand, format!("the home is {to}'s to take"));
        }
        Phase::Open => {}
    }
}

/// Why it was undone, as it was said.
fn last_undo(journal: &Journal) -> Option<String> {
    let undo = journal.seen().steps.iter().rev();
    let mut undo = undo.filter(|step| step.step == MoveStep::Undo);
    undo.next().map(|step| step.text.clone())
}
