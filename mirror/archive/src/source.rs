//! Reads the home, and decides where the archive continues.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use meridian_history::Stamps;
use meridian_home::cluster::{
    AuthVersion, Cluster, RangeRead, Users, is_compacted, is_future_revision,
};
use meridian_keyspace::{KeyRange, LeaseId, Record, Revision};
use meridian_revlog::{
    Epoch, Log, Position,
    topology::{self, Topology, Trust},
};
use meridian_standby::leases::extension;

use crate::{
    format::{Header, Ttls, digest_of},
    store::{ArchiveError, CONCURRENT_REQUESTS, Result},
};

pub(crate) const HOME_TIMEOUT: Duration = Duration::from_secs(10);

type HubUsers = BoxFuture<'static, Option<(AuthVersion, Option<Users>)>>;

/// The installation on whose behalf a node writes.
#[derive(Clone)]
pub struct Owner {
    /// The installation's id.
    pub id: u64,
    /// [`Plan::end`](crate::Plan::end) of the restore that has founded the installation.
    pub restored_from: Option<u64>,
}

/// What an archiver needs from its node.
pub struct Source {
    /// The node's name.
    pub node: String,
    /// The node's installation, if it has one.
    pub owner: Option<Owner>,
    /// Returns the installation's state, which only an archive with a key stores. Called twice a second.
    pub installation: Box<dyn Fn() -> Option<Arc<str>> + Send + Sync>,
    /// The released revisions.
    pub log: Arc<dyn Log>,
    /// Calls to the home, with the role `root`.
    pub home: Cluster,
    /// Verifies the topology records in the log.
    pub trust: Trust,
    /// Returns the position of the node's replica.
    pub position: Box<dyn Fn() -> Position + Send + Sync>,
    /// The times and authors of revisions.
    pub stamps: Arc<dyn Stamps>,
    /// Returns the home's users as far as the node's site has them, or `None` if it does not follow them.
    pub hub_users: Box<dyn Fn() -> HubUsers + Send + Sync>,
}

/// How the home's history relates to the end of the archive.
pub(crate) struct Comparison {
    pub(crate) cluster_id: u64,
    pub(crate) position: Position,
    /// The last revision of the archive that the home may have.
    pub(crate) kept: i64,
    /// Whether the home is known to have the archive's revisions up to `kept`.
    pub(crate) continues: bool,
    /// Whether nothing contradicts that. A compaction can remove the evidence.
    pub(crate) may_continue: bool,
}

impl Source {
    /// `head` is `None` for an empty archive.
    pub(crate) async fn compare(&self, head: Option<&Header>) -> Result<Comparison> {
        let (header, record) = within(self.home.get(topology::KEY)).await??;
        let record = record.and_then(|record| self.topology(&record));
        let epoch = record.as_ref().map_or(Epoch::ZERO, Topology::epoch);
        let revision = header.revision;
        let position = Position { epoch, revision };
        let revision = revision.get();
        let mut found = Comparison {
            cluster_id: header.cluster_id,
            position,
            kept: revision,
            continues: false,
            may_continue: false,
        };
        let Some(head) = head else {
            return Ok(found);
        };
        let bases: Vec<_> = record.iter().flat_map(Topology::bases).collect();
        let later = bases
            .iter()
            .filter(|(epoch, _)| *epoch > head.epoch.max(Epoch::FIRST));
        let kept = later
            .map(|(_, base)| base.get() - 1)
            .fold(head.last, i64::min);
        let is_ancestor =
            head.epoch == Epoch::ZERO || bases.iter().any(|(epoch, _)| *epoch == head.epoch);
        let is_same_cluster = head.cluster_id == header.cluster_id;
        found.kept = kept.min(revision);
        // A promoted standby has another cluster id, and the same history.
        if is_ancestor
            && kept <= revision
            && (is_same_cluster || (kept == head.last && !head.probes.is_empty()))
        {
            let has_probes = self.has_probes(head, kept).await?;
            (found.continues, found.may_continue) =
                (has_probes == Some(true), has_probes != Some(false));
        }
        Ok(found)
    }

    /// Returns `None` if all probes are compacted.
    async fn has_probes(&self, head: &Header, kept: i64) -> Result<Option<bool>> {
        let mut has_read = false;
        let probes: Vec<_> = head
            .probes
            .iter()
            .filter(|probe| probe.revision <= kept)
            .collect();
        for probe in &probes {
            let read = RangeRead {
                at: Some(Revision::new(probe.revision)),
                ..RangeRead::of(KeyRange::single(&probe.key))
            };
            let page = within(self.home.range(read)).await?;
            match page.map(|page| {
                page.records
                    .first()
                    .map(|record| digest_of(record.encoded()))
            }) {
                Ok(digest) if digest == probe.digest => has_read = true,
                Err(error) if is_compacted(&error) => {}
                Err(error) if !is_future_revision(&error) => return Err(error.into()),
                Ok(_) | Err(_) => return Ok(Some(false)),
            }
        }
        let is_confirmed = has_read || probes.is_empty();
        Ok(is_confirmed.then_some(true))
    }

    /// Returns the topology record that `record` stores, if it is authentic.
    pub(crate) fn topology(&self, record: &Record) -> Option<Topology> {
        let is_put = record.key() == topology::KEY && !record.is_tombstone();
        if is_put {
            self.trust.read_key(record)
        } else {
            None
        }
    }

    /// Adds the TTLs of the leases in `ids` that `known` lacks. A lease that has ended gets zero.
    pub(crate) async fn add_ttls(&self, mut ids: Vec<i64>, known: &mut Ttls) -> Result {
        ids.retain(|id| !known.contains_key(id));
        ids.sort_unstable();
        ids.dedup();
        let read = |id: i64| async move {
            let lease = within(self.home.lease_time_to_live(LeaseId::new(id), false)).await??;
            let ttl = lease.map_or(0, |lease| lease.granted_ttl);
            Ok::<_, ArchiveError>((id, extension::original(ttl).unwrap_or(ttl)))
        };
        let ttls = stream::iter(ids)
            .map(read)
            .buffer_unordered(4 * CONCURRENT_REQUESTS);
        known.extend(ttls.try_collect::<Vec<_>>().await?);
        Ok(())
    }
}

pub(crate) fn leases(records: &[Record]) -> impl Iterator<Item = i64> {
    records
        .iter()
        .map(|record| record.fields().lease.get())
        .filter(|id| *id != 0)
}

pub(crate) async fn within<T>(call: impl Future<Output = T>) -> Result<T> {
    let result = tokio::time::timeout(HOME_TIMEOUT, call).await;
    result.map_err(|_| ArchiveError::Home("it does not respond".to_owned()))
}
