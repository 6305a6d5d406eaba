//! The revisions at which the two clusters are to be alike.
//!
//! Invariant: the standby is read before the home, so a standby that follows is never seen ahead of
//! it. In logical mode the checkpoint says which revisions belong together.

use std::time::Duration;

use meridian_home::cluster::Cluster;
use meridian_keyspace::{KeyRange, Revision};
use meridian_runtime::Backoff;
use tokio::time::Instant;

use super::{Options, Side, Subject, VerifyError};
use crate::{
    logical::{Checkpoint, Phase},
    reserved,
};

/// Pauses between two looks at a standby that is waited for.
const LOOK_PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// How long a revision may stay there in part only: some requests, one after another.
const PARTS_PATIENCE: Duration = Duration::from_secs(10);

/// Where each side is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Revisions {
    pub(super) home: Revision,
    pub(super) standby: Revision,
    /// The home's newest when it was asked.
    pub(super) home_newest: Revision,
    /// How many keys the whole home had at `home`; none in logical mode.
    pub(super) keys: Option<u64>,
}

impl Revisions {
    /// Those of the standby's newest state.
    pub(super) async fn of_now(
        home: &Cluster,
        standby: &Cluster,
        subject: &Subject,
    ) -> Result<Self, VerifyError> {
        let (at_home, at_standby) = match subject {
            Subject::Parity => {
                let newest = newest(Side::Standby, standby).await?;
                (newest, newest)
            }
            Subject::Logical { name, rules: _ } => checkpoint(standby, name).await?,
        };
        let home_newest = newest(Side::Home, home).await?;
        if at_home > home_newest {
            return Err(VerifyError::StandbyAhead {
                standby: at_home,
                home: home_newest,
            });
        }
        let keys = match subject {
            // A count that fails costs the progress bar, not the proof.
            Subject::Parity => home.count(&all(), None).await.ok(),
            Subject::Logical { .. } => None,
        };
        Ok(Self {
            home: at_home,
            standby: at_standby,
            home_newest,
            keys: keys.and_then(|keys| u64::try_from(keys).ok()),
        })
    }

    /// The next ones that are newer than these, as soon as there are any.
    pub(super) async fn newer(
        self,
        home: &Cluster,
        standby: &Cluster,
        options: &Options,
    ) -> Result<Self, VerifyError> {
        let since = Instant::now();
        let mut backoff = Backoff::new(LOOK_PAUSE.0, LOOK_PAUSE.1);
        loop {
            let now = Self::of_now(home, standby, &options.subject).await?;
            if now.home > self.home && now.standby > self.standby {
                return Ok(now);
            }
            if since.elapsed() >= options.timeout {
                return Err(VerifyError::StandbyBehind {
                    standby: now.standby,
                    wanted: self.standby.next(),
                    waited_s: since.elapsed().as_secs(),
                });
            }
            backoff.pause().await;
        }
    }
}

/// Waits until the standby has `wanted`.
pub(super) async fn reach(
    standby: &Cluster,
    wanted: Revision,
    patience: Duration,
) -> Result<(), VerifyError> {
    let since = Instant::now();
    let mut backoff = Backoff::new(LOOK_PAUSE.0, LOOK_PAUSE.1);
    loop {
        let now = newest(Side::Standby, standby).await?;
        if now >= wanted {
            return Ok(());
        }
        if since.elapsed() >= patience {
            return Err(VerifyError::StandbyBehind {
                standby: now,
                wanted,
                waited_s: since.elapsed().as_secs(),
            });
        }
        backoff.pause().await;
    }
}

/// A cluster's linearizable revision.
async fn newest(place: Side, cluster: &Cluster) -> Result<Revision, VerifyError> {
    match cluster.get(reserved::GUARD).await {
        Ok((facts, _)) => Ok(facts.revision),
        Err(error) => Err(VerifyError::call(place, "read its revision", error)),
    }
}

/// The home's revision that the standby shows, and the standby's own for it. A home revision too
/// large for one request is there in parts for a moment, which is waited out.
async fn checkpoint(standby: &Cluster, name: &str) -> Result<(Revision, Revision), VerifyError> {
    let key = reserved::checkpoint(name);
    let without = |reason: &str| VerifyError::NoCheckpoint {
        name: name.to_owned(),
        reason: reason.to_owned(),
    };
    let mut backoff = Backoff::new(LOOK_PAUSE.0, LOOK_PAUSE.1);
    let until = Instant::now() + PARTS_PATIENCE;
    loop {
        let read = standby.get(&key).await;
        let (_, record) =
            read.map_err(|e| VerifyError::call(Side::Standby, "read the checkpoint", e))?;
        let record = record.ok_or_else(|| without("the standby has no checkpoint of this name"))?;
        let told = Checkpoint::read(&record).map_err(|error| without(&error.to_string()))?;
        match told.phase {
            Phase::Copying => {
                return Err(without("it copies; verify when the copy is done"));
            }
            Phase::Following if told.part == 0 => {
                return Ok((Revision::new(told.home_revision), record.mod_revision()));
            }
            Phase::Following if Instant::now() >= until => {
                return Err(without("it stands within a large revision; is it running?"));
            }
            Phase::Following => backoff.pause().await,
        }
    }
}

/// Every key.
fn all() -> KeyRange {
    KeyRange::from_wire(&[0], &[0])
}
