//! Clients that compact and read old revisions, and a check that their history is linearizable.
//!
//! The compacted revision only grows, so the check needs no search: it compares each pair of operations.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use meridian_etcd_api::{
    EtcdError,
    etcdserverpb::{RangeRequest, ResponseHeader},
};
use tonic::Status;

use crate::{
    client::Client,
    linearize::Timestamp,
    registers::{PREFIX, Registers, is_transient},
    request,
};

/// Clients choose among this many of the newest revisions, so that their operations collide.
const REVISIONS_BACK_MAX: i64 = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Compact,
    Read,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// With the revision in the response's header.
    Done(i64),
    Compacted,
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub action: Action,
    pub revision: i64,
    pub outcome: Outcome,
    pub called: Timestamp,
    pub returned: Timestamp,
}

impl Operation {
    /// The lowest compacted revision at which the operation fails.
    fn fails_from(&self) -> i64 {
        match self.action {
            Action::Compact => self.revision,
            Action::Read => self.revision + 1,
        }
    }

    /// The cluster is compacted at least this far afterwards.
    fn proves(&self) -> i64 {
        match (self.action, self.outcome) {
            (Action::Compact, Outcome::Done(_)) | (_, Outcome::Compacted) => self.fails_from(),
            (Action::Read, Outcome::Done(_)) | (_, Outcome::Unknown) => 0,
        }
    }

    /// The header of a compaction can be later than its effect, and that of a read is exact.
    fn precedes(&self, other: &Self) -> bool {
        match (self.outcome, other.action, other.outcome) {
            (Outcome::Done(own), Action::Read, Outcome::Done(later)) if own < later => true,
            _ => self.returned < other.called,
        }
    }
}

/// Runs one client until [`Registers::stop`]. Other clients must write meanwhile.
pub async fn run_client(registers: Arc<Registers>, number: u64) -> Result<Vec<Operation>> {
    let url = &registers.urls[usize::try_from(number)? % registers.urls.len()];
    let mut client = Client::connect(url)?;
    let mut rng = fastrand::Rng::with_seed(registers.seed ^ (200 + number));
    let mut pace = tokio::time::interval(crate::registers::OPERATION_INTERVAL);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut history = Vec::new();
    while !registers.is_stopped() {
        pace.tick().await;
        let Ok(Ok(newest)) = tokio::time::timeout(registers.timeout, client.revision()).await
        else {
            client = Client::connect(url)?;
            continue;
        };
        let revision = (newest - rng.i64(0..REVISIONS_BACK_MAX)).max(1);
        let action = if rng.u8(0..8) == 0 {
            Action::Compact
        } else {
            Action::Read
        };
        let called = registers.tick();
        let call = perform(&client, action, revision, rng.bool());
        let outcome = match tokio::time::timeout(registers.timeout, call).await {
            Ok(Ok(header)) => Outcome::Done(crate::expect::revision(header.as_ref())?),
            Ok(Err(status)) if status.message() == EtcdError::COMPACTED.message() => {
                Outcome::Compacted
            }
            Ok(Err(status)) if !is_transient(&status) => bail!("{action:?} {revision}: {status:?}"),
            Ok(Err(_)) | Err(_) => Outcome::Unknown,
        };
        history.push(Operation {
            action,
            revision,
            outcome,
            called,
            returned: registers.tick(),
        });
    }
    Ok(history)
}

async fn perform(
    client: &Client,
    action: Action,
    revision: i64,
    is_txn: bool,
) -> Result<Option<ResponseHeader>, Status> {
    let read = RangeRequest {
        revision,
        ..request::get(format!("{PREFIX}0"))
    };
    Ok(match action {
        Action::Compact => client.compact_at(revision).await?.header,
        Action::Read if is_txn => {
            client
                .txn(request::txn(vec![request::op_range(read)]))
                .await?
                .header
        }
        Action::Read => client.range(read).await?.header,
    })
}

/// Fails if no order of the operations explains their outcomes. Nobody else may have compacted.
pub fn check(history: &[Operation]) -> Result<()> {
    let compactions = history
        .iter()
        .filter(|operation| operation.action == Action::Compact);
    let possible: Vec<_> = compactions
        .filter(|operation| operation.outcome != Outcome::Compacted)
        .collect();
    for (index, operation) in history.iter().enumerate() {
        match operation.outcome {
            Outcome::Done(_) => {
                let is_repeated = |earlier: &Operation| {
                    matches!(earlier.outcome, Outcome::Done(_))
                        && [earlier.action, operation.action] == [Action::Compact; 2]
                        && earlier.revision == operation.revision
                };
                let forbids = |earlier: &&Operation| {
                    earlier.proves() >= operation.fails_from() && earlier.precedes(operation)
                };
                let repeated = history[..index].iter().find(|earlier| is_repeated(earlier));
                if let Some(earlier) = repeated.or(history.iter().find(forbids)) {
                    bail!("{operation:?} has succeeded after {earlier:?}");
                }
            }
            Outcome::Compacted => ensure!(
                possible.iter().any(|cause| {
                    cause.revision >= operation.fails_from() && cause.called < operation.returned
                }),
                "no compaction explains {operation:?}"
            ),
            Outcome::Unknown => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Action::*, Outcome::*, *};

    #[test]
    fn only_outcomes_that_some_order_explains_pass() {
        let operation = |action, revision, outcome, called| Operation {
            action,
            revision,
            outcome,
            called,
            returned: called + 5,
        };
        let compaction = operation(Compact, 7, Done(9), 10);
        for (other, is_valid) in [
            (operation(Read, 6, Done(9), 12), true),
            (operation(Read, 6, Done(10), 12), false),
            (operation(Read, 6, Done(9), 20), false),
            (operation(Read, 7, Done(10), 20), true),
            (operation(Read, 6, Compacted, 8), true),
            (operation(Read, 6, Compacted, 1), false),
            (operation(Read, 7, Compacted, 20), false),
            (operation(Compact, 7, Done(9), 12), false),
            (operation(Compact, 6, Done(10), 12), true),
            (operation(Compact, 6, Done(9), 20), false),
            (operation(Compact, 7, Compacted, 20), true),
        ] {
            assert_eq!(check(&[compaction, other]).is_ok(), is_valid, "{other:?}");
        }
    }
}
