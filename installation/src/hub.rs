//! What the driver needs from the hub that runs on its machine.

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

/// Whether the home can replace this site's data.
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

    /// Takes a few seconds if etcd or the home does not respond.
    async fn outlook(&self) -> Outlook;

    /// Estimates the epoch of this site's data if it ends at `revision`.
    fn epoch_at(&self, revision: Revision) -> Epoch;

    /// Returns an epoch above `highest` that no other site uses.
    fn claimable_epoch(&self, highest: Epoch) -> Epoch;

    /// Makes the hub serve no earlier epoch.
    fn observe_epoch(&self, epoch: Epoch);

    /// Makes sure that the arbiter of this `generation` never grants a lease again. Only the home's hub can do that.
    async fn close_arbiter(&self, generation: i64) -> Result<()>;

    /// Returns the generation of the arbiter, if this hub has found it closed.
    fn closed_arbiter(&self) -> Option<i64>;

    /// Returns a new client with this node's credentials. Sends no request.
    fn open_bucket(&self, bucket: &ArbiterBucket) -> Bucket;

    /// Gives the hub the members of its site's cluster, or `None` while this machine runs none.
    fn observe_members(&self, cluster: Option<(&Access, &View)>);

    /// Keeps the writes of clients away from this machine's member until the result is dropped, or for a few seconds.
    async fn prepare_member_restart(&self) -> DropGuard;

    /// Hands this machine's roles over, so that its removal stalls no write. That lasts until shortly after the result is dropped.
    async fn prepare_departure(&self) -> DropGuard;

    /// Returns the signed record in the home's etcd, and its mod revision. It has no timeout.
    async fn read_record(&self, durability: Durability) -> Result<Option<(Vec<u8>, Revision)>>;

    /// Replaces the signed record if it still has `revision`, and returns whether it had. It has no timeout.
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

    /// Saves the revisions that only this site has. Returns `false` if its data directory has to be kept instead.
    async fn save(&self, lost: LostWrites) -> Result<bool>;

    /// Removes the working copy of saved revisions, once the data has been replaced.
    async fn close(&self, lost: LostWrites);

    /// The files with saved revisions that no operator has acknowledged. Blocks.
    fn saved_files(&self) -> Vec<PathBuf>;

    /// Writes the site's own data without `lost` to `dir`: a [`SNAPSHOT`], and a data directory if there is a `member`.
    async fn rewind(&self, lost: LostWrites, dir: &Path, member: Option<&Launch>) -> Result<()>;

    /// Like [`Self::rewind`], with the home's data. It resumes an interrupted download.
    async fn download(&self, dir: &Path, member: Option<&Launch>) -> Result<()>;

    /// How the data of an external cluster is replaced, if the operator has said so.
    fn repair_command(&self) -> Option<&RepairCommand>;
}
