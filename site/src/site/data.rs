//! The methods of [`Site`] that give access to the site's data and etcd users.
//!
//! Their main caller is the `installation` crate, which runs and repairs managed etcd. For a repair, it compares the cluster with
//! the home, saves the *lost tail* (the revisions that only this cluster has after a failover), and then replaces the cluster's
//! data.

use std::{path::PathBuf, sync::Arc};

use meridian_home::{
    CallError,
    cluster::{Cluster, Credentials},
    durability::UngatedHome,
};
use meridian_keyspace::Revision;
use meridian_revlog::Epoch;

use super::Site;
use crate::{
    Comparison, LostTail, LostTailError, LostWrites,
    moves::{comparison, lost, recovery},
    role::record,
    users::own::FrontendPrefixes,
};

impl Site {
    /// The site's own cluster.
    pub fn cluster(&self) -> &Cluster {
        &self.parts.clusters.replication.cluster
    }

    /// Sets the logins of Meridian's own nodes, which clients must not break by changing users. The hub creates the built-in users
    /// among them when authentication is enabled.
    pub fn protect_logins(&self, logins: Vec<Credentials>) {
        *self.parts.users.own.logins.lock() = logins;
    }

    /// Sets the function that lists the key prefixes to which the frontends' built-in user gets access. Later calls are ignored.
    pub fn grant_frontends(&self, prefixes: FrontendPrefixes) {
        let _ = self.parts.users.own.frontend_prefixes.set(prefixes);
    }

    /// Returns a new client of [`Site::home`], with the hub's login.
    pub fn home_client(&self) -> Cluster {
        Cluster::new(self.home(), self.parts.clusters.home_login.clone())
    }

    /// Like [`Site::home_client`], but for Meridian's own writes, to which the space quota does not apply. Reads through this
    /// client can show revisions that no standby has.
    pub fn home_writer(&self) -> Cluster {
        let home = Arc::new(UngatedHome(self.home()));
        Cluster::new(home, self.parts.clusters.home_login.clone())
    }

    /// Returns a client of the home whose reads wait for no standby. It works only while another hub serves.
    pub fn ungated_home_client(&self) -> Cluster {
        self.parts.source().home
    }

    /// Sets one client for each voting member of a managed cluster.
    pub fn set_members(&self, members: Vec<Cluster>) {
        *self.parts.managed_members.lock() = members;
    }

    /// Estimates the epoch of this site's data if it ends at `revision`. Zero if the hub has no topology record.
    pub fn epoch_at(&self, revision: Revision) -> Epoch {
        let newest = self.host().topology();
        newest.as_ref().map_or(Epoch::ZERO, |newest| {
            recovery::epoch_at(newest, &self.config().region, revision)
        })
    }

    /// Compares the site's cluster with the home. It makes calls only if the mirror has stopped.
    pub async fn compare_with_home(&self) -> Result<Comparison, CallError> {
        if let Some(driver) = self.driver() {
            return comparison::compare(&driver.cx).await;
        }
        let mirror = self
            .siblings
            .elected()
            .and_then(|(_, status)| status.mirror);
        Ok(comparison::of_mirror(mirror.map(|mirror| mirror.state)))
    }

    /// Whether the site's cluster was restored from a backup, and has not started an epoch since.
    pub async fn is_restored(&self) -> Result<bool, CallError> {
        let config = self.config();
        let local = record::read(self.cluster(), &config.trust, &config.region).await?;
        recovery::is_restored(self.cluster(), local.epoch_start()).await
    }

    /// Waits a few seconds at most until [`Site::is_paused`] reflects the setting of the home or the arbiter.
    pub async fn refresh_pause(&self) {
        self.parts.pause.refresh().await;
    }

    /// Copies the lost revisions to a file that outlives the cluster. Fails unless that file has all of them.
    pub async fn preserve(&self, writes: LostWrites) -> Result<(), LostTailError> {
        let dir = &self.config().state_dir;
        lost::preserve(dir, &writes.divergence, writes.epoch, !writes.is_unseen).await
    }

    /// Stops collecting lost revisions, once the cluster has been replaced.
    pub async fn archive_tail(&self, writes: LostWrites) {
        lost::archive(&self.config().state_dir, &writes.divergence).await;
    }

    /// Returns the files that [`Site::preserve`] has written and that no operator has acknowledged. Blocks the thread.
    pub fn unacknowledged_tails(&self) -> Vec<PathBuf> {
        lost::unacknowledged(&self.config().state_dir)
    }

    /// Opens the files among `paths` that [`Site::preserve`] has written. Returns no files while the current cluster has a lost
    /// tail of its own.
    pub fn saved_tails(&self, paths: Vec<PathBuf>) -> Vec<LostTail> {
        if self.status().divergence.is_some() {
            return Vec::new();
        }
        let home = self.home_client();
        paths
            .into_iter()
            .filter_map(|path| LostTail::saved(&home, path))
            .collect()
    }
}
