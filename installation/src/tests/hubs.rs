//! The simulation's model of the hubs, which replaces the real sites to keep the runs fast.
//!
//! In the model, the home writes all the time and the standbys copy its writes. When the home's lease has expired, the
//! standby that the arbiter records as in sync takes over.

use std::{
    future::pending,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use meridian_home::{Durability, cluster::MemberInfo};
use meridian_keyspace::Revision;
use meridian_macros::async_trait;
use meridian_revlog::Epoch;
use meridian_site::{Bucket, Comparison, Divergence, LostWrites, Outlook};
use tokio::time::{Instant, sleep};

use super::{
    etcd::DATABASES,
    secs,
    state::{Env, State, Write},
    world::REGIONS,
};
use crate::{
    ArbiterBucket, Record,
    disk::Disk,
    etcd::{Access, Kind, Launch, api::View, external::RepairCommand, files::DATA},
    hub::{HomeState, Hub},
};

const LEASE_TIME: Duration = secs(3);

/// The number of revisions that a restore skips.
pub(super) const RESTORE_GAP: i64 = 1_000_000_000;

/// What the arbiter stores.
#[derive(Clone, Copy)]
pub(super) struct Lease {
    pub(super) epoch: Epoch,
    /// The standby in sync, and a revision that it has reached.
    pub(super) in_sync: Option<(&'static str, i64)>,
    renewed: Instant,
}

/// An elected hub.
#[derive(Clone, Copy)]
pub(super) struct Elected {
    pub(super) host: usize,
    pub(super) cluster: usize,
    pub(super) head: usize,
    pub(super) region: &'static str,
}

impl State {
    pub(super) fn config(&self, host: usize) -> Option<&Arc<Record>> {
        self.hosts[host].run.as_ref()?.hub.as_ref()
    }

    /// The working home of the newest epoch that `from` reaches.
    pub(super) fn home(&self, from: usize) -> Option<Elected> {
        let serving = self
            .sites(from)
            .filter(|site| self.leads(*site) && self.has_lease(*site));
        serving.max_by_key(|site| self.writes[site.head].epoch)
    }

    /// The standbys that have a prefix of the history of `home`, and that it reaches.
    pub(super) fn standbys(&self, home: Elected) -> Vec<Elected> {
        let record = self.config(home.host).unwrap();
        let standbys = self.sites(home.host).filter(|site| {
            site.region != home.region
                && record.machine(&self.hosts[site.host].machine.key).is_some()
                && self.epoch(site.host) <= self.writes[home.head].epoch
                && self.contains(home.head, site.head)
        });
        standbys.collect()
    }

    /// The arbiter's cluster, if the hub on `host` uses such a cluster and reaches its quorum.
    pub(super) fn arbiter(&self, host: usize) -> Option<usize> {
        let record = self
            .config(host)
            .filter(|record| record.uses_arbiter_cluster)?;
        self.reachable(host).find_map(|seat| {
            let cluster = self.voting(seat, Kind::Arbiter)?;
            let holder = record.machine(&self.hosts[seat].machine.key)?;
            holder.state.in_arbiter.then_some(cluster)
        })
    }

    /// The home of the newest epoch that the hub on `host` has seen, if the hub sees that home renew its lease at the arbiter.
    fn renewing_home(&self, host: usize) -> Option<Elected> {
        self.elected(host)?;
        let arbiter = self.arbiter(host)?;
        let mut sites = self.reachable(host).filter_map(|peer| self.elected(peer));
        sites.find(|site| {
            self.leads(*site)
                && self.writes[site.head].epoch >= self.epoch(host)
                && self.arbiter(site.host) == Some(arbiter)
                && self.has_lease(*site)
        })
    }

    pub(super) fn update_hubs(&mut self) -> Result<()> {
        for host in 0..self.hosts.len() {
            if self.config(host).is_some() {
                let known = self.linked(host).map(|peer| self.hosts[peer].topology);
                self.hosts[host].topology = known.max().flatten();
            }
            match self.elected(host) {
                Some(site) if self.leads(site) && self.has_lease(site) => {
                    self.replicate(site)?;
                    // One write is always in flight, so a former home always diverges.
                    self.write(site, |_| {});
                }
                Some(site) => self.take_over(site),
                None => {}
            }
        }
        Ok(())
    }

    pub(super) fn switch_over(&mut self, from: usize, to: &'static str) -> Result<()> {
        let home = self.home(from).context("there is no home")?;
        let standbys = self.standbys(home);
        ensure!(
            standbys.iter().any(|site| site.region == to),
            "{to} is no standby"
        );
        let head = self
            .start_epoch(home, self.writes[home.head].epoch.next(), to)
            .head;
        standbys
            .iter()
            .for_each(|site| self.commit(site.cluster, head));
        Ok(())
    }

    fn elected(&self, host: usize) -> Option<Elected> {
        let cluster = self.voting(host, Kind::Site)?;
        let first = self.clusters[cluster]
            .quorum
            .iter()
            .find(|voter| self.config(**voter).is_some())?;
        if *first != host {
            return None;
        }
        Some(Elected {
            host,
            cluster,
            head: self.clusters[cluster].head,
            region: self.hosts[host].region,
        })
    }

    fn sites(&self, from: usize) -> impl Iterator<Item = Elected> {
        self.linked(from).filter_map(|host| self.elected(host))
    }

    /// The highest epoch that a running hub has seen.
    fn epoch(&self, host: usize) -> Epoch {
        let host = &self.hosts[host];
        let started = host.topology.map_or(Epoch::ZERO, |(epoch, _)| epoch);
        started.max(host.run.as_ref().map_or(Epoch::ZERO, |run| run.epoch_min))
    }

    fn leads(&self, site: Elected) -> bool {
        let last = &self.writes[site.head];
        last.home == site.region && last.epoch >= self.epoch(site.host)
    }

    fn has_lease(&self, home: Elected) -> bool {
        let record = self.config(home.host).unwrap();
        match self.arbiter(home.host) {
            _ if !record.uses_arbiter_cluster => true,
            Some(arbiter) => self.clusters[arbiter]
                .lease
                .is_none_or(|lease| lease.epoch <= self.writes[home.head].epoch),
            None => {
                let standbys = self.standbys(home);
                let promises = |region: &str| {
                    region == home.region || standbys.iter().any(|site| site.region == region)
                };
                record.hubs().iter().all(|hub| promises(&hub.region))
            }
        }
    }

    pub(super) fn write(&mut self, site: Elected, change: impl FnOnce(&mut Write)) -> Elected {
        let head = self.append(Some(site.head), change);
        self.commit(site.cluster, head);
        Elected { head, ..site }
    }

    /// Copies the home's writes to its standbys, renews its lease, and acknowledges the writes.
    fn replicate(&mut self, home: Elected) -> Result<()> {
        let standbys = self.standbys(home);
        for standby in &standbys {
            self.commit(standby.cluster, home.head);
            for host in self.clusters[standby.cluster].quorum.clone() {
                self.hosts[host]
                    .run
                    .iter_mut()
                    .for_each(|run| run.promised = Instant::now());
            }
        }
        let in_sync = standbys
            .first()
            .map(|site| (site.region, self.writes[home.head].revision));
        self.renew(home, in_sync);
        self.acknowledge(home.host, home.head)
    }

    fn renew(&mut self, home: Elected, in_sync: Option<(&'static str, i64)>) {
        if let Some(arbiter) = self.arbiter(home.host) {
            self.clusters[arbiter].lease = Some(Lease {
                epoch: self.writes[home.head].epoch,
                in_sync,
                renewed: Instant::now(),
            });
        }
    }

    fn start_epoch(&mut self, site: Elected, epoch: Epoch, home: &'static str) -> Elected {
        tracing::info!("{home} starts epoch {epoch}");
        let recovery = self.config(site.host).unwrap().recovery_epoch();
        let site = self.write(site, |write| {
            write.epoch = epoch;
            write.home = home;
            if epoch == recovery {
                write.recovery = epoch;
            }
        });
        self.hosts[site.host].topology = Some((epoch, home));
        self.renew(site, None);
        site
    }

    fn take_over(&mut self, site: Elected) {
        let has_promised = self.run(site.host).promised.elapsed() < LEASE_TIME;
        let record = self.config(site.host).unwrap();
        let last = &self.writes[site.head];
        let known = self.epoch(site.host);
        let lease = self
            .arbiter(site.host)
            .and_then(|arbiter| self.clusters[arbiter].lease);
        let is_due = lease.is_some_and(|lease| {
            let is_in_sync = lease
                .in_sync
                .is_some_and(|(region, at)| region == site.region && at <= last.revision);
            is_in_sync
                && !has_promised
                && lease.epoch >= known
                && lease.renewed.elapsed() > LEASE_TIME
        });
        let is_pending = |epoch| {
            epoch == known
                && self.hosts[site.host]
                    .topology
                    .is_none_or(|(started, _)| started < epoch)
        };
        let epoch = match &record.recovery {
            Some(recovery) if recovery.home == site.region && is_pending(recovery.epoch) => {
                recovery.epoch
            }
            _ if last.epoch == Epoch::ZERO && record.first == site.region => known.next(),
            _ if is_due => epoch_above(known, site.region),
            _ => return,
        };
        self.start_epoch(site, epoch, site.region);
    }

    fn compare(&self, host: usize) -> Option<Comparison> {
        let head = self.clusters[self.voting(host, Kind::Site)?].head;
        let home = self
            .home(host)
            .filter(|home| home.region != self.hosts[host].region)?;
        let common = self
            .history(head)
            .find(|write| self.contains(home.head, *write));
        if common == Some(head) {
            return Some(Comparison::Following);
        }
        self.elected(host)?;
        let epoch = self.writes[home.head].epoch;
        Some(match common {
            Some(common) if self.writes[head].epoch < epoch => Comparison::Diverged(LostWrites {
                divergence: Divergence {
                    epoch,
                    base: self.writes[common].revision + 1,
                    last: self.writes[head].revision,
                },
                epoch: self.writes[head].epoch,
                is_unseen: false,
            }),
            Some(_) | None => Comparison::Different,
        })
    }
}

fn epoch_above(epoch: Epoch, region: &str) -> Epoch {
    let slot = REGIONS.iter().position(|known| *known == region).unwrap() as u64;
    Epoch::new((epoch.get() / 10_000 + 1) * 10_000 + slot * 100)
}

impl Env {
    /// Runs a call at the home. Without a home, the call never returns.
    async fn at_home<T: Send>(&self, call: impl FnOnce(&mut State, Elected) -> T) -> T {
        self.delay().await;
        let response = self.lock().ok().and_then(|mut state| {
            state.update_clusters();
            let home = state.home(self.host)?;
            Some(call(&mut state, home))
        });
        self.delay().await;
        match response {
            Some(response) => response,
            None => pending().await,
        }
    }

    /// The write with `revision` in this machine's data.
    fn own_write(&self, revision: i64) -> Result<usize> {
        let state = self.lock()?;
        let head = state.hosts[self.host]
            .number(DATABASES[0])
            .context("there is no data")?;
        let found = state
            .history(head)
            .find(|write| state.writes[*write].revision == revision);
        found.context("there is no such revision")
    }
}

#[async_trait]
impl Hub for Env {
    async fn prepare_member_restart(&self) -> tokio_util::sync::DropGuard {
        tokio_util::sync::CancellationToken::new().drop_guard()
    }

    async fn prepare_departure(&self) -> tokio_util::sync::DropGuard {
        tokio_util::sync::CancellationToken::new().drop_guard()
    }

    fn linked_nodes(&self) -> Vec<String> {
        self.state.lock().tunnels.clone()
    }

    fn is_home(&self) -> bool {
        let state = self.state.lock();
        state
            .elected(self.host)
            .is_some_and(|site| state.leads(site))
    }

    fn newest_home(&self) -> Option<(Epoch, String)> {
        let (epoch, home) = self.state.lock().hosts[self.host].topology?;
        Some((epoch, home.to_owned()))
    }

    async fn outlook(&self) -> Outlook {
        self.delay().await;
        let state = self.state.lock();
        let home = state
            .home(self.host)
            .filter(|home| state.writes[home.head].epoch >= state.epoch(self.host));
        let last = state
            .voting(self.host, Kind::Site)
            .map(|cluster| &state.writes[state.clusters[cluster].head]);
        let standbys = home
            .filter(|home| home.host == self.host)
            .map(|home| state.standbys(home));
        Outlook {
            working_home: home
                .or(state.renewing_home(self.host))
                .map(|home| home.region.to_owned()),
            reaches_arbiter: last.is_some() && state.arbiter(self.host).is_some(),
            is_elected: home.is_some_and(|home| home.host == self.host),
            has_quorum: last.is_some(),
            requires_standby: false,
            copy: last.map(|last| (last.epoch, last.revision)),
            epoch: state.epoch(self.host),
            standbys: standbys
                .iter()
                .flatten()
                .map(|site| site.region.to_owned())
                .collect(),
            needs_operator: false,
        }
    }

    fn epoch_at(&self, revision: Revision) -> Epoch {
        let write = self.own_write(revision.get());
        let state = self.state.lock();
        let host = &state.hosts[self.host];
        match host.topology {
            // Like the real hub, the model assumes that a copy at the home's site belongs to the newest epoch if the copy
            // is long enough.
            Some((epoch, home))
                if home == host.region
                    && state
                        .writes
                        .iter()
                        .any(|write| write.epoch == epoch && write.revision <= revision.get()) =>
            {
                epoch
            }
            Some(_) | None => write.map_or(Epoch::ZERO, |write| state.writes[write].epoch),
        }
    }

    fn claimable_epoch(&self, highest: Epoch) -> Epoch {
        epoch_above(highest, self.state.lock().hosts[self.host].region)
    }

    fn observe_epoch(&self, epoch: Epoch) {
        if let Ok(mut state) = self.lock() {
            let run = state.run(self.host);
            run.epoch_min = run.epoch_min.max(epoch);
        }
    }

    async fn close_arbiter(&self, _: i64) -> Result<()> {
        anyhow::bail!("only real hubs change their arbiter")
    }

    fn closed_arbiter(&self) -> Option<i64> {
        None
    }

    fn open_bucket(&self, bucket: &ArbiterBucket) -> Bucket {
        let refusal = "only real hubs use a bucket".to_owned();
        Bucket::new(&bucket.address.url, &bucket.object, Err(refusal))
    }

    fn observe_members(&self, _: Option<(&Access, &View)>) {}

    async fn read_record(&self, _: Durability) -> Result<Option<(Vec<u8>, Revision)>> {
        let stored = self
            .at_home(|state, home| state.writes[home.head].record.clone())
            .await;
        Ok(stored.map(|(value, revision)| (value.to_vec(), Revision::new(revision))))
    }

    async fn write_record(
        &self,
        value: Vec<u8>,
        revision: Revision,
        _: Durability,
    ) -> Result<bool> {
        let swap = |state: &mut State, home: Elected| {
            let is_current = state.writes[home.head]
                .record
                .as_ref()
                .map_or(0, |(_, at)| *at)
                == revision.get();
            if is_current {
                let home = state.write(home, |write| {
                    write.record = Some((value.into(), write.revision))
                });
                state.replicate(home).unwrap();
                state.count_step(self.host);
            }
            is_current
        };
        Ok(self.at_home(swap).await)
    }

    async fn home_members(&self) -> Result<Vec<MemberInfo>> {
        let state = self.lock()?;
        let home = state.home(self.host).context("there is no home")?;
        Ok(state.clusters[home.cluster].members.clone())
    }

    async fn compare_with_home(&self) -> Result<Comparison> {
        Ok(self
            .lock()?
            .compare(self.host)
            .unwrap_or(Comparison::Unknown))
    }

    async fn examine_home(&self, _: Comparison) -> Result<HomeState> {
        self.delay().await;
        let state = self.lock()?;
        Ok(match state.home(self.host) {
            Some(home) if home.region != state.hosts[self.host].region => HomeState::Elsewhere,
            Some(_) => HomeState::Here,
            None => HomeState::Unavailable("there is no home".to_owned()),
        })
    }

    async fn is_restored(&self) -> Result<bool> {
        let state = self.state.lock();
        Ok(state.voting(self.host, Kind::Site).is_some_and(|cluster| {
            let last = &state.writes[state.clusters[cluster].head];
            last.parent
                .is_some_and(|parent| last.revision - state.writes[parent].revision > RESTORE_GAP)
        }))
    }

    fn stands_in_for_bucket(&self) -> bool {
        false
    }

    async fn is_paused(&self) -> bool {
        false
    }

    async fn save(&self, lost: LostWrites) -> Result<bool> {
        self.delay().await;
        let last = self.own_write(lost.divergence.last)?.to_string();
        self.write(
            Path::new(&format!("/node/site/lost-writes-{last}.jsonl")),
            last.as_bytes(),
        )?;
        Ok(true)
    }

    async fn close(&self, _: LostWrites) {}

    fn saved_files(&self) -> Vec<PathBuf> {
        let mut files = self.list(Path::new("/node/site"));
        files.retain(|path| path.extension().is_some_and(|end| end == "jsonl"));
        files
    }

    async fn rewind(&self, lost: LostWrites, dir: &Path, member: Option<&Launch>) -> Result<()> {
        sleep(secs(1)).await;
        ensure!(
            fastrand::bool(),
            "the home has compacted the last common revision"
        );
        self.create_cluster(
            member.unwrap(),
            self.own_write(lost.divergence.base - 1)?,
            &dir.join(DATA),
        )
    }

    async fn download(&self, dir: &Path, member: Option<&Launch>) -> Result<()> {
        let home = self.lock()?.home(self.host).context("there is no home")?;
        sleep(secs(2)).await;
        self.create_cluster(member.unwrap(), home.head, &dir.join(DATA))
    }

    fn repair_command(&self) -> Option<&RepairCommand> {
        None
    }
}
