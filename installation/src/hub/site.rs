//! Implements the [`Hub`] trait, which the machine's duties (control loops) use, for a running [`Site`].
//!
//! Most methods only pass the call on. The exceptions belong to the repair of a standby. They decide whether the home may
//! have been restored from a backup, and prepare the new data by rewinding the site's own data or downloading the home's.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail, ensure};
use meridian_home::{
    Durability,
    cluster::{Cluster, Guard, MemberInfo, RangeRead, WriteOp},
};
use meridian_keyspace::{KeyRange, LeaseId, Revision};
use meridian_macros::async_trait;
use meridian_relay::SiteService;
use meridian_revlog::{
    Epoch,
    topology::{self, Topology},
};
use meridian_runtime::{TaskGroup, address::HostPort};
use meridian_site::{Bucket, Comparison, LostTailError, LostWrites, Outlook, Site};
use meridian_standby::{
    bootstrap::{self, BootstrapError, BootstrapOptions, Fetch, LocalMembers, SnapshotSource},
    leases::Hold,
};
use parking_lot::Mutex;
use tokio_util::sync::DropGuard;

use super::{HomeState, Hub, SNAPSHOT};
use crate::{
    etcd::{
        Access, Launch,
        api::{CALL_TIMEOUT, View, client_address},
        client::{Connection, within},
        external::RepairCommand,
        files::DATA,
        find_etcd,
        process::cluster_token,
    },
    record::{KEY, bucket::ArbiterBucket},
};

/// A rewind is used only if the home is at most this many revisions ahead. A mirror replays that many in about a minute.
/// Beyond that, a download is faster.
const REPLAY_MAX: i64 = 500_000;

/// A write more than this many revisions after a copy's end may follow a restore from a backup. The documented restore
/// skips ten times as many revisions.
const GAP_MAX: i64 = 100_000_000;

/// Opens a connection to the home, which ends when the given tasks stop.
pub type HomeConnector =
    Box<dyn Fn(&TaskGroup) -> Result<(Cluster, Box<dyn SnapshotSource>)> + Send + Sync>;

/// The hub on a driver's machine.
pub struct SiteHub {
    site: Arc<Site>,
    /// A client of the home. Its calls pass the hub's gate, like the calls of clients.
    home: Cluster,
    /// A client of the home for writing the record. Its writes are allowed while the home is full, so that machines and
    /// settings can still change then.
    writer: Cluster,
    connect: HomeConnector,
    command: Option<RepairCommand>,
    voters: Mutex<Vec<(HostPort, Connection)>>,
    tasks: TaskGroup,
}

/// A connection to another site that does not depend on this hub's role.
struct RemoteSite {
    home: Cluster,
    snapshots: Box<dyn SnapshotSource>,
    _tasks: DropGuard,
}

impl SiteHub {
    /// `repair_command` is `move.repair_command`, and may be empty.
    pub fn new(site: Arc<Site>, repair_command: &[String], connect: HomeConnector) -> Self {
        let command = repair_command.split_first();
        Self {
            home: site.home_client(),
            writer: site.home_writer(),
            command: command.map(|(program, arguments)| RepairCommand {
                program: program.clone(),
                arguments: arguments.to_vec(),
                work: site.config().state_dir.join("repair"),
            }),
            tasks: site.threads().clients.clone(),
            site,
            connect,
            voters: Mutex::default(),
        }
    }

    fn ungated(&self, durability: Durability) -> Cluster {
        // At a standby, use the link to the home, which does not need this site's etcd. The home's own hub has no such link.
        if self.site.is_home() {
            self.writer.with_durability(durability)
        } else {
            self.site.ungated_home_client().with_durability(durability)
        }
    }

    fn remote(&self) -> Result<RemoteSite> {
        let tasks = self.tasks.child("repair");
        let guard = tasks.token().drop_guard();
        let (home, snapshots) = (self.connect)(&tasks)?;
        Ok(RemoteSite {
            home,
            snapshots,
            _tasks: guard,
        })
    }

    /// Checks whether the home or this site seems to have been restored from a backup. The topology record does not show a
    /// restore until a recovery has followed it.
    async fn find_restore(
        &self,
        comparison: Comparison,
        home: &Cluster,
        record: &Topology,
    ) -> Result<HomeState> {
        match comparison {
            Comparison::Outdated(last) if has_epoch_after(record, last) => Ok(HomeState::Elsewhere),
            Comparison::Outdated(last) if !has_write_after(home, last).await? => {
                Ok(HomeState::Restored)
            }
            Comparison::Diverged(lost) => {
                let compacted = self.site.cluster().compacted_revision().await?;
                let is_restored = compacted.get() >= lost.divergence.base
                    && compacted > within(CALL_TIMEOUT, home.read_index()).await?.revision;
                Ok(if is_restored {
                    HomeState::RestoredHere
                } else {
                    HomeState::Elsewhere
                })
            }
            Comparison::Outdated(_)
            | Comparison::Unknown
            | Comparison::Following
            | Comparison::Different => Ok(HomeState::Elsewhere),
        }
    }
}

#[async_trait]
impl Hub for SiteHub {
    fn linked_nodes(&self) -> Vec<String> {
        let links = self.site.hub().status().peers;
        links.into_iter().map(|link| link.peer).collect()
    }

    fn is_home(&self) -> bool {
        self.site.is_home()
    }

    fn newest_home(&self) -> Option<(Epoch, String)> {
        let newest = self.site.host().topology();
        newest
            .as_ref()
            .map(|record| (record.epoch, record.next_home().to_owned()))
    }

    async fn outlook(&self) -> Outlook {
        self.site.outlook().await
    }

    fn epoch_at(&self, revision: Revision) -> Epoch {
        self.site.epoch_at(revision)
    }

    fn claimable_epoch(&self, highest: Epoch) -> Epoch {
        let config = self.site.config();
        let first = || Topology::first(&config.region, Revision::new(1), 0, config.sites.clone());
        let newest = self.site.host().topology().clone().unwrap_or_else(first);
        newest.claimable_epoch(highest, &config.region)
    }

    async fn prepare_member_restart(&self) -> DropGuard {
        self.site.prepare_member_restart().await
    }

    async fn prepare_departure(&self) -> DropGuard {
        self.site.prepare_departure().await
    }

    fn observe_epoch(&self, epoch: Epoch) {
        self.site.observe_epoch(epoch);
    }

    async fn close_arbiter(&self, generation: i64) -> Result<()> {
        Ok(self.site.close_arbiter(generation).await?)
    }

    fn closed_arbiter(&self) -> Option<i64> {
        self.site.closed_arbiter()
    }

    fn open_bucket(&self, bucket: &ArbiterBucket) -> Bucket {
        Bucket::open(&bucket.address, &bucket.object)
    }

    fn observe_members(&self, cluster: Option<(&Access, &View)>) {
        let mut voters = self.voters.lock();
        if let Some((access, view)) = cluster {
            let addresses: Vec<_> = view.voters().filter_map(client_address).collect();
            if voters.iter().map(|(address, _)| address).eq(&addresses) {
                return;
            }
            let connect = |address| {
                let connection =
                    Connection::open(access, &address, &self.site.threads().replication);
                Some((address, connection.ok()?))
            };
            *voters = addresses.into_iter().filter_map(connect).collect();
        } else {
            // Close the connections, because their login tokens are useless in a new cluster.
            voters.clear();
        }
        let clients = voters.iter().map(|(_, voter)| voter.cluster.clone());
        self.site.set_members(clients.collect());
    }

    async fn read_record(&self, durability: Durability) -> Result<Option<(Vec<u8>, Revision)>> {
        let home = match durability {
            Durability::Standby => &self.home,
            Durability::Home | Durability::Unreplicated => &self.ungated(durability),
        };
        let (_, stored) = home.get(KEY).await?;
        Ok(stored.map(|stored| (stored.fields().value.to_vec(), stored.mod_revision())))
    }

    async fn write_record(
        &self,
        value: Vec<u8>,
        revision: Revision,
        durability: Durability,
    ) -> Result<bool> {
        let put = WriteOp::Put {
            key: KEY.into(),
            value: value.into(),
            lease: LeaseId::NONE,
        };
        let guard = Guard::ModifiedAt {
            key: KEY.into(),
            revision,
        };
        let home = match durability {
            Durability::Standby => &self.writer,
            Durability::Home | Durability::Unreplicated => &self.ungated(durability),
        };
        Ok(home.transact(&[guard], &[put]).await?.succeeded)
    }

    async fn home_members(&self) -> Result<Vec<MemberInfo>> {
        within(CALL_TIMEOUT, self.home.members()).await
    }

    async fn compare_with_home(&self) -> Result<Comparison> {
        Ok(self.site.compare_with_home().await?)
    }

    async fn examine_home(&self, comparison: Comparison) -> Result<HomeState> {
        let remote = self.remote()?;
        let region = &self.site.config().region;
        let is_here = |record: &Topology| record.home == *region || record.next_home() == region;
        let stored = within(CALL_TIMEOUT, remote.home.get(topology::KEY)).await;
        let stored = stored.map(|(_, record)| Topology::parse(record?.fields().value).ok());
        let known = self.site.host().topology().clone();
        Ok(match stored {
            Ok(Some(record)) if !is_here(&record) && !self.site.is_home() => {
                self.find_restore(comparison, &remote.home, &record).await?
            }
            _ if known.as_ref().is_some_and(is_here) => HomeState::Here,
            Ok(_) => HomeState::Unavailable("no other site is the home".to_owned()),
            Err(error) => HomeState::Unavailable(format!("the home does not respond: {error}")),
        })
    }

    async fn is_restored(&self) -> Result<bool> {
        self.site
            .is_restored()
            .await
            .context("cannot examine this site's etcd")
    }

    fn stands_in_for_bucket(&self) -> bool {
        self.site.stands_in_for_bucket()
    }

    async fn is_paused(&self) -> bool {
        self.site.refresh_pause().await;
        self.site.is_paused()
    }

    async fn save(&self, lost: LostWrites) -> Result<bool> {
        let Err(error) = self.site.preserve(lost).await else {
            return Ok(true);
        };
        let is_final = match &error {
            LostTailError::NotSaved(next) => {
                self.site.cluster().compacted_revision().await?.get() >= *next
            }
            error => matches!(error, LostTailError::TooLarge(_)),
        };
        if !is_final || self.command.is_some() {
            bail!("{error}. {}", error.fix());
        }
        Ok(false)
    }

    async fn close(&self, lost: LostWrites) {
        self.site.archive_tail(lost).await;
    }

    fn saved_files(&self) -> Vec<PathBuf> {
        self.site.unacknowledged_tails()
    }

    async fn rewind(&self, lost: LostWrites, dir: &Path, member: Option<&Launch>) -> Result<()> {
        let remote = self.remote()?;
        let home = &remote.home;
        let base = Revision::new(lost.divergence.base);
        let behind = within(CALL_TIMEOUT, home.read_index())
            .await?
            .revision
            .get()
            - base.get();
        ensure!(
            behind <= REPLAY_MAX && home.compacted_revision().await? < base,
            "the home is too far ahead"
        );
        let options = bootstrap_options(dir, member, Fetch::Copied).await?;
        bootstrap::rewind((self.site.cluster(), home), base, &options.file, &Log).await?;
        options
            .plan(home)
            .await?
            .run(&*remote.snapshots, &Log)
            .await?;
        Ok(())
    }

    async fn download(&self, dir: &Path, member: Option<&Launch>) -> Result<()> {
        let remote = self.remote()?;
        let options = bootstrap_options(dir, member, Fetch::IfNeeded).await?;
        let run = async {
            options
                .plan(&remote.home)
                .await?
                .run(&*remote.snapshots, &Log)
                .await
        };
        let Err(error) = run.await else {
            return Ok(());
        };
        let can_resume = matches!(
            error,
            BootstrapError::Interrupted(_) | BootstrapError::Home(_)
        );
        if !can_resume {
            let _ = tokio::fs::remove_dir_all(dir).await;
        }
        Err(error.into())
    }

    fn repair_command(&self) -> Option<&RepairCommand> {
        self.command.as_ref()
    }
}

/// Creates `dir`, and returns the options for preparing a snapshot and a data directory in it.
async fn bootstrap_options(
    dir: &Path,
    member: Option<&Launch>,
    fetch: Fetch,
) -> Result<BootstrapOptions> {
    let created = tokio::fs::create_dir_all(dir).await;
    created.with_context(|| format!("cannot create {}", dir.display()))?;
    let tool = match member {
        Some(launch) => find_etcd(launch.binary.as_deref()).await?.etcdutl(),
        None => None,
    };
    Ok(BootstrapOptions {
        file: dir.join(SNAPSHOT),
        hold: Hold::EXTENDED.duration(),
        members: vec![bootstrap::Member {
            name: member.map(Launch::member_name).unwrap_or_default(),
            peer_url: member.map(Launch::peer_url).unwrap_or_default(),
        }],
        local: member.map(|_| LocalMembers {
            data_dir: dir.join(DATA),
            only: Vec::new(),
        }),
        token: cluster_token(),
        client_urls: Vec::new(),
        requires_client_certificates: true,
        tool,
        fetch,
    })
}

/// Whether an epoch has begun soon after `last`, and no later epoch has gone back further. The home's history then includes
/// `last`, even if that epoch began with a restore.
fn has_epoch_after(record: &Topology, last: Revision) -> bool {
    let newest_first = record.succession.iter().rev();
    newest_first
        .map(|entry| entry.base - last.get())
        .take_while(|gap| *gap > 0)
        .any(|gap| gap <= GAP_MAX)
}

/// Whether the revisions that `home` has compacted include a write soon after `last`. That distinguishes a compaction from
/// a restore, because the revisions that a restore skips include no write.
async fn has_write_after(home: &Cluster, last: Revision) -> Result<bool> {
    let at = Some(home.compacted_revision().await?);
    let mut from = vec![0];
    loop {
        let read = RangeRead {
            at,
            limit: 2_000,
            keys_only: true,
            ..RangeRead::of(KeyRange::from_wire(&from, &[0]))
        };
        let page = within(CALL_TIMEOUT, home.range(read)).await?;
        let mut gaps = page
            .records
            .iter()
            .map(|record| record.mod_revision().get() - last.get());
        let is_found = gaps.any(|gap| (1..=GAP_MAX).contains(&gap));
        match page.records.last() {
            Some(record) if page.more && !is_found => from = [record.fields().key, &[0]].concat(),
            _ => return Ok(is_found),
        }
    }
}

struct Log;

impl bootstrap::BootstrapProgress for Log {
    fn step(&self, message: &str) {
        tracing::info!("{message}");
    }

    fn note(&self, message: &str) {
        tracing::info!("{message}");
    }

    fn bytes(&self, _: u64, _: u64) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_epoch_soon_after_a_copy_shows_that_the_home_has_its_writes() {
        const SKIPPED: i64 = GAP_MAX * 10;
        let last = Revision::new(50);
        let first = Topology::first("us", Revision::new(1), 7, Default::default());
        let restored = |earlier: &Topology, shared| {
            let epoch = earlier.claimable_epoch(earlier.epoch, "us");
            let base = Revision::new(earlier.base + SKIPPED);
            earlier.restored_at(epoch, "us", Revision::new(shared), base)
        };
        assert!(has_epoch_after(&restored(&first, 50), last));
        assert!(has_epoch_after(&restored(&first, 60), last));

        assert!(!has_epoch_after(&first, last));
        assert!(!has_epoch_after(&restored(&first, 49), last));
        assert!(!has_epoch_after(&restored(&restored(&first, 60), 40), last));
        // A switchover follows a restore that no recovery has recorded.
        let moved = first.successor("eu", Revision::new(SKIPPED), false);
        assert!(!has_epoch_after(&moved, last));
    }
}
