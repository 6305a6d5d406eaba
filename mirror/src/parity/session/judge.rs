//! What a refused or unanswered step calls for.
//!
//! Invariant: the standby's state has been read before anything here is done.

use meridian_home::{CallError, Outcome};
use meridian_keyspace::Revision;
use tokio::time::sleep;
use tonic::Code;

use super::{BLOCKED, FULL, PAUSE, Replay, Stop};
use crate::{
    parity::{lane::Lane, refusal::Refusal, volley},
    status::State,
};

impl Replay<'_> {
    /// What a refused or unanswered step calls for, now that the standby's state is known.
    pub(super) async fn judge(
        &mut self,
        revision: Revision,
        error: &CallError,
        was_alone: bool,
    ) -> Result<(), Stop> {
        let refusal = Refusal::of(error);
        match refusal {
            Refusal::Member => {
                self.parts
                    .board
                    .set_state(State::Waiting, format!("the standby: {error}"));
                self.lane = Lane::choose(self.parts).await;
                sleep(PAUSE.0).await;
                Ok(())
            }
            Refusal::LeaseMissing => {
                let named = self.queue.iter().take(volley::ROW);
                for lease in named.flat_map(|planned| &planned.leases) {
                    self.parts.leases.forget(*lease);
                }
                Ok(())
            }
            Refusal::Clash | Refusal::TooLarge | Refusal::TooManyOps
                if !was_alone || self.at.next() != revision =>
            {
                // By itself, once it is next; what was refused before it has its own turn.
                self.alone = self.at.next() == revision;
                Ok(())
            }
            Refusal::TooLarge => {
                let remedy = too_large(self.front_bytes());
                self.blocked(beyond(revision, &remedy)).await;
                Ok(())
            }
            Refusal::TooManyOps => {
                let remedy = too_many(self.front_ops());
                self.blocked(beyond(revision, &remedy)).await;
                Ok(())
            }
            Refusal::NoSpace => {
                self.blocked(FULL.to_owned()).await;
                Ok(())
            }
            Refusal::Denied => Err(Stop::denied(error)),
            Refusal::Clash => {
                let why = format!(
                    "the standby refuses revision {revision}: {}; begin it again with `meridian mirror bootstrap`, from a snapshot that has that revision",
                    error.message
                );
                Err(Stop::Operator(State::Blocked, why))
            }
        }
    }

    fn front_bytes(&self) -> usize {
        self.queue.front().map_or(0, |front| front.bytes)
    }

    fn front_ops(&self) -> usize {
        self.queue.front().map_or(0, |front| front.step.ops.len())
    }

    /// Says which limit stops the next revision, and has it tried again after a while.
    async fn blocked(&mut self, why: String) {
        self.parts.board.set_state(State::Blocked, why);
        sleep(BLOCKED).await;
        self.alone = true;
        self.lane = Lane::choose(self.parts).await;
    }
}

/// An answer that did not come.
pub(super) fn silent() -> CallError {
    CallError::new(Code::DeadlineExceeded, "no answer in time", Outcome::Unknown)
}

fn beyond(revision: Revision, remedy: &str) -> String {
    format!("revision {revision} {remedy}; the mirror goes on then")
}

fn too_large(bytes: usize) -> String {
    // etcd counts its own envelope too, some hundred bytes.
    let needed = (bytes + bytes / 64 + 4096).div_ceil(4096) * 4096;
    format!(
        "takes about {bytes} bytes, more than the standby's members accept: start them with --max-request-bytes={needed} or more (the default is 1572864)"
    )
}

fn too_many(ops: usize) -> String {
    // Two levels of 43 below the first: what `FOLD_OPS_MAX` is made of.
    let needed = (ops.div_ceil(43 * 43) + 1 + 2 * 43).max(128);
    format!(
        "has {ops} operations, more than the standby's members accept: start them with --max-txn-ops={needed} or more (the default is 128)"
    )
}
