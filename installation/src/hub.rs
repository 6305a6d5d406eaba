//! The `Hub` trait: the operations of the machine's hub that the machine's duties (control loops) need.
//!
//! A hub is the node that serves a site's etcd cluster. Through this trait, the duties read and write the installation's
//! record in the home's etcd, compare the site with the home, and prepare new data for a repair. `site.rs` implements the
//! trait for a running site, and the simulation implements it with a model.

pub(crate) mod site;
mod start;

use std::path::{Path, PathBuf};

use anyhow::Result;
use meridian_home::{Durability, cluster::MemberInfo};
use meridian_keyspace::Revision;
use meridian_macros::async_trait;
use meridian_revlog::Epoch;
use meridian_site::{Bucket, Comparison, LostWrites, Outlook};
use tokio_util::sync::DropGuard;

use crate::{
    etcd::{Access, Launch, api::View, external::RepairCommand},
    record::bucket::ArbiterBucket,
};

/// The name of the snapshot that a repair prepares.
pub(crate) const SNAPSHOT: &str = "snapshot.db";

/// Whether another site is the home, so that its data can replace this site's data.
pub(crate) enum HomeState {
    /// Another site serves as the home.
    Elsewhere,
    /// Another site serves as the home, but may have been restored from a backup.
    Restored,
    /// Another site serves as the home, but this site's cluster seems to have been restored from a backup.
    RestoredHere,
    /// This site is the home, or is about to be.
    Here,
    Unavailable(String),
}

#[async_trait]
pub(crate) trait Hub: Send + Sync {
    /// Whether this hub serves the home.
    fn is_home(&self) -> bool;

    /// The nodes that have a link to this hub, as `REGION/NAME`.
    fn linked_nodes(&self) -> Vec<String>;

    /// The newest epoch that the hub has a topology record of, and the region that is or is becoming its home.
    fn newest_home(&self) -> Option<(Epoch, String)>;

    /// Returns which data the site has, and whether the hub sees a working home. Takes a few seconds if etcd or the home
    /// does not respond.
    async fn outlook(&self) -> Outlook;

    /// Estimates the epoch of this site's data if it ends at `revision`.
    fn epoch_at(&self, revision: Revision) -> Epoch;

    /// Returns an epoch above `highest` that no other site uses.
    fn claimable_epoch(&self, highest: Epoch) -> Epoch;

    /// Makes the hub serve no epoch before `epoch`.
    fn observe_epoch(&self, epoch: Epoch);

    /// Makes sure that the arbiter of this `generation` never grants the home's lease again. Only the home's hub can do that.
    async fn close_arbiter(&self, generation: i64) -> Result<()>;

    /// Returns the generation of the arbiter, if this hub has found it closed.
    fn closed_arbiter(&self) -> Option<i64>;

    /// Whether writes need this hub, because the arbiter is a bucket that does not work.
    fn stands_in_for_bucket(&self) -> bool;

    /// Returns a new client for the bucket, with this node's credentials. Sends no request.
    fn open_bucket(&self, bucket: &ArbiterBucket) -> Bucket;

    /// Passes the members of the site's cluster to the hub, or `None` while this machine runs no member.
    fn observe_members(&self, cluster: Option<(&Access, &View)>);

    /// Keeps the writes of clients away from this machine's member until the result is dropped, or at most for a few seconds.
    async fn prepare_member_restart(&self) -> DropGuard;

    /// Hands this machine's roles over to other hubs, so that its removal stalls no write. The roles stay away until
    /// shortly after the result is dropped.
    async fn prepare_departure(&self) -> DropGuard;

    /// Returns the signed record in the home's etcd, and its mod revision. The call has no timeout.
    async fn read_record(&self, durability: Durability) -> Result<Option<(Vec<u8>, Revision)>>;

    /// Replaces the signed record if it still has `revision`, and returns whether it was replaced. The call has no timeout.
    async fn write_record(
        &self,
        value: Vec<u8>,
        revision: Revision,
        durability: Durability,
    ) -> Result<bool>;

    async fn home_members(&self) -> Result<Vec<MemberInfo>>;

    async fn compare_with_home(&self) -> Result<Comparison>;

    async fn examine_home(&self, comparison: Comparison) -> Result<HomeState>;

    /// Whether the site's cluster was restored from a backup, and has not started an epoch since.
    async fn is_restored(&self) -> Result<bool>;

    /// Asks the other hubs whether an operator has paused repairs.
    async fn is_paused(&self) -> bool;

    /// Saves the revisions that only this site has. Returns `false` if they cannot be saved, so that the data directory has
    /// to be kept instead.
    async fn save(&self, lost: LostWrites) -> Result<bool>;

    /// Removes the working copy of saved revisions, once the data has been replaced.
    async fn close(&self, lost: LostWrites);

    /// The files with saved revisions that no operator has acknowledged. Blocks.
    fn saved_files(&self) -> Vec<PathBuf>;

    /// Writes the site's own data without `lost` to `dir`: a [`SNAPSHOT`], and a data directory if there is a `member`.
    async fn rewind(&self, lost: LostWrites, dir: &Path, member: Option<&Launch>) -> Result<()>;

    /// Like [`Self::rewind`], but with the home's data. Resumes an interrupted download.
    async fn download(&self, dir: &Path, member: Option<&Launch>) -> Result<()>;

    /// Returns the operator's command for replacing the data of an external cluster, if one is configured.
    fn repair_command(&self) -> Option<&RepairCommand>;
}
