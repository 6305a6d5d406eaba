//! Remembers across restarts that the home has served in a standby's absence, without having compared its cluster with that standby.
//!
//! The standby may have revisions that the home has lost. Once the home has made revisions of its own, it must not stop when the
//! standby returns, because a failover would lose those (decision 0018). With an arbiter, the arbiter's record shows this. Without
//! one, each absence is an etcd lease in the home's cluster, whose TTL encodes the revision at which the home began to serve. A
//! lease creates no revision, every hub of the site sees it, and it is stored before the revisions that depend on it.

use std::{collections::BTreeMap, time::Duration};

use meridian_home::{CallError, EtcdError, cluster::is_lease_id_taken};
use meridian_keyspace::{LeaseId, Revision};
use meridian_revlog::Epoch;
use tokio::time::timeout;

use crate::{
    role::{
        election::{TTL_BASE_S, lease_id},
        peers::{self, PeerRequest},
        record::{self, with_timeout},
    },
    serve::trail::{TAIL_COMMITS, Tail},
    tenure::context::Context,
};

/// A TTL has room for the revision only modulo this number.
const REVISIONS: i64 = 1 << 32;

const STANDBY_TIMEOUT: Duration = Duration::from_secs(5);

/// The absences in one epoch, by the standby's region.
pub(super) struct Absences {
    epoch: Epoch,
    cluster_id: u64,
    all: BTreeMap<String, Absence>,
}

struct Absence {
    /// The home's revision when it began to serve without the standby.
    since: Revision,
    /// Decided once, when the standby is found to be ahead. The home must not stop after it has acknowledged further writes.
    has_continued: Option<bool>,
}

impl Absences {
    pub(super) async fn load(cx: &Context, epoch: Epoch) -> Result<Self, CallError> {
        let mut this = Self {
            epoch,
            cluster_id: 0,
            all: BTreeMap::new(),
        };
        planted!(ForgetsAbsences, return Ok(this));
        if !are_needed(cx) {
            return Ok(this);
        }
        let cluster = &cx.local.cluster;
        let (header, _) = with_timeout(cluster.get(&[0])).await?;
        this.cluster_id = header.cluster_id;
        for region in cx.parts.config.others() {
            let lease = with_timeout(cluster.lease_time_to_live(this.id(region), false)).await?;
            if let Some(lease) = lease {
                let now = header.revision.get();
                let age = (now - (lease.granted_ttl - TTL_BASE_S)).rem_euclid(REVISIONS);
                this.insert(region, Revision::new(now - age));
            }
        }
        Ok(this)
    }

    /// Stores that the home is about to serve after `revision`, although only the standbys in `compared` have confirmed its history.
    pub(super) async fn begin(
        &mut self,
        cx: &Context,
        compared: &[String],
        revision: Revision,
    ) -> Result<(), CallError> {
        for region in cx.parts.config.others() {
            if !are_needed(cx) || compared.contains(region) || self.all.contains_key(region) {
                continue;
            }
            let ttl = TTL_BASE_S + revision.get() % REVISIONS;
            match with_timeout(cx.local.cluster.lease_grant(self.id(region), ttl)).await {
                Ok(_) => self.insert(region, revision),
                Err(error) if is_lease_id_taken(&error) => self.insert(region, revision),
                // A full cluster grants no lease. It must still serve, so that clients can delete keys.
                Err(error) if error.is(EtcdError::NO_SPACE) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Ends the absences of the standbys in `compared`. The caller repeats this, so a failure is ignored.
    pub(super) async fn end(&mut self, cx: &Context, compared: &[String]) {
        for region in compared {
            if self.all.contains_key(region)
                && with_timeout(cx.local.cluster.lease_revoke(self.id(region)))
                    .await
                    .is_ok()
            {
                self.all.remove(region);
            }
        }
    }

    /// Whether the home has made revisions in the absence of `region`, which that standby lacks.
    pub(super) async fn has_continued(&mut self, cx: &Context, region: &str) -> bool {
        let Some(absence) = self.all.get_mut(region) else {
            return false;
        };
        if absence.has_continued.is_none() {
            absence.has_continued = differs(cx, region, absence.since).await.ok();
        }
        absence.has_continued == Some(true)
    }

    fn insert(&mut self, region: &str, since: Revision) {
        let has_continued = None;
        let absence = Absence {
            since,
            has_continued,
        };
        self.all.insert(region.to_owned(), absence);
    }

    fn id(&self, region: &str) -> LeaseId {
        lease_id(&format!("absence/{region}/{}", self.epoch), self.cluster_id)
    }
}

/// Returns the checksums of the standby's commits up to `revision`, for [`differs`] at the home.
pub(crate) async fn read_checksums(cx: &Context, revision: Revision) -> Option<Vec<u32>> {
    let cluster = &cx.copy.cluster;
    if record::revision(cluster).await.ok()? < revision {
        return None;
    }
    Some(Tail::read(cluster, revision).await.ok()?.checksums)
}

/// An asynchronous home without an arbiter never stops for a standby.
fn are_needed(cx: &Context) -> bool {
    let failover = cx.parts.config.failover;
    failover.is_synchronous() && !failover.has_arbiter()
}

/// Whether the home has revisions after `since` that the standby in `region` is not known to have.
///
/// The standby does have them if the absence had ended, and the home's disk has then gone back to a time during the absence.
async fn differs(cx: &Context, region: &str, since: Revision) -> Result<bool, CallError> {
    let last = record::revision(&cx.local.cluster).await?;
    if last <= since {
        return Ok(false);
    }
    let revision = last.get().min(since.get() + TAIL_COMMITS as i64);
    let own = Tail::read(&cx.copy.cluster, Revision::new(revision)).await?;
    let request = PeerRequest::Checksums { revision };
    let asked = peers::send::<Vec<u32>>(&cx.parts.hub, region, &request);
    let theirs = timeout(STANDBY_TIMEOUT, asked).await.ok().flatten();
    let theirs = theirs.unwrap_or_default();
    let mut pairs = own.checksums.iter().rev().zip(theirs.iter().rev());
    Ok(pairs.len() == 0 || pairs.any(|(own, theirs)| own != theirs))
}
