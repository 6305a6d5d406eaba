//! What the answers to a volley, or to a row, come to.
//!
//! Invariant: a failure hides no revision that another answer tells to be taken.

use meridian_home::{CallError, cluster::StepResult};
use meridian_keyspace::Revision;

use super::{
    PlannedRevision,
    doubt::{Displaced, matching},
};

/// How a volley ended.
pub(super) struct Ended {
    /// Revisions taken.
    pub(super) taken: Vec<Revision>,
    pub(super) refused: u64,
    /// The highest revision that an answer told.
    pub(super) seen: Revision,
    /// The first failure, and the revision of its transaction.
    pub(super) failure: Option<(Revision, CallError)>,
}

impl Ended {
    /// Takes in the answer to `chain`, the transaction around the revision `centre`.
    pub(super) fn note(
        &mut self,
        centre: Revision,
        chain: &[&PlannedRevision],
        answer: Result<StepResult, CallError>,
    ) -> Result<(), Displaced> {
        match answer {
            Ok(StepResult { header: facts, taken }) => {
                self.seen = self.seen.max(facts.revision);
                match taken {
                    Some(place) => self.taken.push(matching(chain, place, facts.revision)?),
                    None => self.refused += 1,
                }
            }
            Err(error) => {
                let is_first = self.failure.as_ref().is_none_or(|(at, _)| centre < *at);
                if is_first {
                    self.failure = Some((centre, error));
                }
            }
        }
        Ok(())
    }
}
