//! The home's compactions: whether the next one may pass the mirror, and the standby's own.
//!
//! Invariants: the standby is compacted only as far as the home is, and only where it has the
//! home's revisions; a home that does not answer changes nothing. Compaction cannot be held up from
//! here, so what is seen coming is told. Pure decisions are [`Watcher`]'s.

use std::time::Duration;

use meridian_home::cluster::Cluster;
use meridian_keyspace::Revision;
use meridian_runtime::TaskGroup;

use crate::status::{StatusTracker, CompactionStatus, Mode, State};

/// How often the home is asked, and by how much that varies. Homes compact every few minutes at the
/// most often (Kubernetes: five), so two or three questions fall between two compactions.
const PAUSE: Duration = Duration::from_secs(30);
const JITTER: Duration = Duration::from_secs(6);

/// While the board knows no revision yet, it is looked at this often.
const EARLY_PAUSE: Duration = Duration::from_secs(1);

/// A mirror that lacks fewer revisions than this is at work on them: as many as it has read and under way.
const UNDER_WAY: i64 = 2000;

/// How a home keeps its history until a new standby has been made of a snapshot.
pub(crate) const KEEP: &str = "let the home keep its history for longer than that takes (etcd: \
     --auto-compaction-mode=periodic --auto-compaction-retention=24h; Kubernetes compacts too: \
     kube-apiserver --etcd-compaction-interval=24h)";

/// Watches the home's compactions for the mirror of `board` until `tasks` stops; in parity mode the
/// standby's history follows.
pub(crate) fn start(board: StatusTracker, home: Cluster, standby: Cluster, tasks: &TaskGroup) {
    let token = tasks.token();
    tasks.spawn_permanent("compaction hold", async move {
        token.run_until_cancelled(run(board, home, standby)).await;
    });
}

async fn run(board: StatusTracker, home: Cluster, standby: Cluster) {
    let mut watcher = Watcher::default();
    loop {
        let status = board.status();
        if status.mirrored_revision == 0 {
            tokio::time::sleep(EARLY_PAUSE).await;
            continue;
        }
        match home.compacted_revision().await {
            Ok(compacted) => watcher.compacted(compacted, Revision::new(status.home_revision)),
            Err(error) => tracing::debug!(%error, "ask the home for its compacted revision"),
        }
        let mirrored = Revision::new(board.status().mirrored_revision);
        // What an operator has to look into, or begin anew, is left as it is.
        let is_ours = !matches!(status.state, State::Diverged | State::NeedsBootstrap);
        let owed = watcher.standby_owes(status.mode, mirrored);
        if let Some(to) = owed.filter(|_| is_ours) {
            compact(&mut watcher, &standby, to).await;
        }
        let seen = watcher.seen(mirrored);
        tell(&status.name, &status.hold, &seen);
        board.hold(seen);
        tokio::time::sleep(jittered()).await;
    }
}

/// Each mirror asks at times of its own.
fn jittered() -> Duration {
    PAUSE - JITTER + JITTER.mul_f64(2.0 * fastrand::f64())
}

async fn compact(watcher: &mut Watcher, standby: &Cluster, to: Revision) {
    // Not physical: the standby removes what is gone in its own time.
    match standby.compact(to, false).await {
        Ok(_) => watcher.standby_compacted(to),
        // Its own auto-compaction, an operator's or another mirror's was first.
        Err(error) if error.message.contains(ALREADY) => watcher.standby_compacted(to),
        Err(error) => tracing::warn!(%error, %to, "compact the standby; tried again"),
    }
}

/// How etcd refuses a compaction that has been done.
const ALREADY: &str = "required revision has been compacted";

fn tell(name: &str, before: &CompactionStatus, now: &CompactionStatus) {
    match (&before.warning, &now.warning) {
        (None, Some(warning)) => tracing::warn!(mirror = %name, "{warning}"),
        (Some(_), None) => tracing::info!(mirror = %name, "out of reach of the next compaction"),
        (Some(_), Some(_)) | (None, None) => {}
    }
}

/// What is known of compactions, and what follows from it.
#[derive(Debug, Default)]
struct Watcher {
    home_compacted: Option<Revision>,
    /// The home's head when a compaction was last noticed. Kubernetes and etcd's periodic mode
    /// compact, after each interval, to where the head was about when they last did.
    head_then: Option<Revision>,
    /// Its head at the first look, if it had compacted before: the last time was then or earlier, so
    /// this is the furthest that its next compaction goes. Counts from the second look on: by then a
    /// mirror that has but begun is beyond it.
    head_first: Option<Revision>,
    /// Its head at the last look.
    head: Revision,
    /// The most revisions that a noticed compaction has left, as far as is known. In etcd's revision mode each
    /// leaves as many, whatever was written since the one before; none before one was noticed.
    left: Option<i64>,
    standby_compacted: Revision,
}

impl Watcher {
    /// The home says how far it has compacted, with its head at `head`.
    fn compacted(&mut self, compacted: Revision, head: Revision) {
        match self.home_compacted {
            None => self.head_first = Some(head).filter(|_| compacted > Revision::ZERO),
            Some(last) if compacted > last => {
                self.head_then = Some(head);
                // It was made after the last look.
                let left = self.head.get() - compacted.get();
                self.left = self.left.max(Some(left.max(UNDER_WAY)));
            }
            Some(_) => self.head_then = self.head_then.or(self.head_first),
        }
        self.home_compacted = self.home_compacted.max(Some(compacted));
        self.head = self.head.max(head);
    }

    /// How far the home's next compaction may go.
    fn reach(&self) -> Option<Revision> {
        let by_count = self.left.map(|left| self.head.get() - left);
        self.head_then.max(by_count.map(Revision::new))
    }

    /// How far the standby is to be compacted now, if it is.
    fn standby_owes(&self, mode: Mode, mirrored: Revision) -> Option<Revision> {
        match mode {
            // Its revisions are its own, and others may use it.
            Mode::Logical => None,
            Mode::Parity => self
                .home_compacted
                .filter(|home| *home > self.standby_compacted && mirrored > *home),
        }
    }

    fn standby_compacted(&mut self, to: Revision) {
        self.standby_compacted = self.standby_compacted.max(to);
    }

    /// What the board is to show for a mirror at `mirrored`.
    fn seen(&self, mirrored: Revision) -> CompactionStatus {
        CompactionStatus {
            home_compacted: self.home_compacted.unwrap_or_default().get(),
            standby_compacted: self.standby_compacted.get(),
            warning: self.warning(mirrored),
        }
    }

    fn warning(&self, mirrored: Revision) -> Option<String> {
        let compacted = self.home_compacted?;
        if mirrored < compacted {
            return Some(format!(
                "the home has compacted up to revision {compacted}, past this mirror at \
                 {mirrored}: once the hub's window has passed it too, it cannot follow any more"
            ));
        }
        let reach = self.reach().filter(|reach| mirrored < *reach)?;
        Some(format!(
            "the home's next compaction may go up to revision {reach}, past this mirror at \
             {mirrored}: let it catch up (is the standby slow or away?) or compact the home later"
        ))
    }
}

#[cfg(test)]
mod tests;
