//! Decides when the arbiter's seats change.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::duties::Next;
use crate::{
    keys::PublicKey,
    record::{ARBITER_MEMBERS, Record},
};

/// How long a member may be silent before its seat moves. Longer than a restart of its machine's node.
const VACANT_AFTER: Duration = Duration::from_secs(15);

/// The same while its node responds, and so is probably still taking the seat. Also the time to found an arbiter.
const STUCK_AFTER: Duration = Duration::from_secs(60);

pub(crate) struct Facts {
    pub(crate) record: Arc<Record>,
    /// The holders of seats whose member is not a voter in a quorum.
    pub(crate) silent: Vec<PublicKey>,
    /// Those of the silent holders and their spares whose node responds.
    pub(crate) responding: Vec<PublicKey>,
}

/// A change of the record. It applies only to the arbiter's generation in the facts.
#[derive(Debug)]
pub(crate) enum Step {
    /// From now on the home needs a lease.
    Enable,
    MoveSeat {
        from: PublicKey,
        to: PublicKey,
    },
    /// Founds another arbiter in place of one that has never been used.
    StartOver,
}

#[derive(Default)]
pub(crate) struct Planner {
    generation: i64,
    silent_since: Vec<(PublicKey, Instant)>,
}

/// Whether any state of the members could lead to a step.
pub(crate) fn has_work(record: &Record) -> bool {
    record
        .arbiter()
        .any(|holder| !record.has_arbiter || record.spares(holder).count() > 0)
}

impl Planner {
    /// `facts` is `None` unless this hub serves the home and [`has_work`].
    pub(crate) fn next(&mut self, facts: Option<&Facts>, now: Instant) -> Next<Step> {
        let mut before = std::mem::take(&mut self.silent_since);
        let Some(Facts {
            record,
            silent,
            responding,
        }) = facts
        else {
            return Next::Idle;
        };
        if self.generation != record.arbiter_generation {
            self.generation = record.arbiter_generation;
            before.clear();
        }
        for key in silent {
            let known = before.iter().find(|(known, _)| known == key).cloned();
            self.silent_since.push(known.unwrap_or((key.clone(), now)));
        }
        let is_stuck = self
            .silent_since
            .iter()
            .all(|(_, since)| now - *since > STUCK_AFTER);
        match record.arbiter().count() - silent.len() {
            0 if !record.has_arbiter && is_stuck => Next::Do(Step::StartOver),
            // Only a quorum can admit another member.
            0 => Next::Idle,
            ARBITER_MEMBERS.. if !record.has_arbiter => Next::Do(Step::Enable),
            _ => self
                .move_a_seat(record, responding, now)
                .map_or(Next::Idle, Next::Do),
        }
    }

    fn move_a_seat(&self, record: &Record, responding: &[PublicKey], now: Instant) -> Option<Step> {
        planted!(SeatStaysEmpty, return None);
        self.silent_since.iter().find_map(|(from, since)| {
            let limit = if responding.contains(from) {
                STUCK_AFTER
            } else {
                VACANT_AFTER
            };
            let holder = record.machine(from).filter(|_| now - *since > limit)?;
            let spare = record
                .spares(holder)
                .find(|spare| responding.contains(&spare.key))?;
            Some(Step::MoveSeat {
                from: from.clone(),
                to: spare.key.clone(),
            })
        })
    }
}
