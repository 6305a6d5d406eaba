//! The traits through which the machine's duties (control loops) use etcd: its programs, a running process, and calls to a member.
//!
//! `process.rs` and `client.rs` implement them for the real etcd, and the simulation implements them with a model.

use std::{path::Path, time::Duration};

use anyhow::Result;
use meridian_home::cluster::{Credentials, MemberInfo};
use meridian_keyspace::Revision;
use meridian_macros::async_trait;
use meridian_runtime::address::HostPort;

use super::config::{Access, Launch, split_name};

/// The timeout for a connection and its first response, and again for a read. Each takes up to six round trips.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout of other calls. etcd itself gives up on a proposal after 7 s.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// How long etcd gets to stop. It takes up to 7 s to hand over its leadership, and as long again to end its streams.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(20);

#[async_trait]
pub(crate) trait Etcd: Send + Sync {
    /// Returns the version of `binary`, or of the default program.
    async fn version(&self, binary: Option<&Path>) -> Result<String>;

    /// Finds the program, and keeps other nodes out of the member's directory from now on.
    async fn prepare(&self, launch: &Launch) -> Result<()>;

    async fn spawn(&self, launch: &Launch, start: Start) -> Result<Box<dyn Process>>;

    /// Creates the data directory `to` from a database file. The resulting cluster has a new id, and only this member.
    async fn restore(&self, launch: &Launch, database: &Path, to: &Path) -> Result<()>;

    /// Fails if [`Self::restore`] lacks its program.
    async fn check_restore_tool(&self, launch: &Launch) -> Result<()>;

    /// Returns the revision in a database file, if the file can be read. Blocks.
    fn revision(&self, database: &Path) -> Option<Revision>;

    /// Returns a connection that is closed when it is dropped.
    fn connect(&self, access: &Access, address: &HostPort) -> Result<Box<dyn Client>>;
}

/// How a member finds its cluster.
#[derive(Clone, Debug)]
pub(crate) enum Start {
    /// The member continues from its data directory.
    Resume,
    /// The member creates an empty cluster.
    Empty,
    /// The member joins the cluster with this member list, to which it has just been added.
    Join(Vec<MemberInfo>),
}

/// A member's process. Dropping this value kills the process.
#[async_trait]
pub(crate) trait Process: Send + Sync {
    /// Waits until the process ends. Cancel-safe.
    async fn wait(&mut self);

    /// Returns why the process has ended, or `None` if it still runs.
    fn exit(&mut self) -> Option<Exit>;

    /// Returns the version of the installed program, if that differs from the running version.
    async fn new_version(&mut self) -> Result<Option<String>>;

    /// Stops the process, and kills it after `limit`. Returns whether etcd has shut down cleanly, and so has written
    /// everything to its database file.
    async fn stop(&mut self, limit: Duration) -> bool;
}

/// Why etcd has ended.
pub(crate) struct Exit {
    pub(crate) message: String,
    pub(crate) is_damaged: bool,
}

/// A connection to one member. Every call has a timeout.
#[async_trait]
pub(crate) trait Client: Send + Sync {
    async fn status(&self) -> Result<Status>;

    /// Returns the cluster's id and members. Fails unless the member is a voter in a quorum.
    async fn view(&self) -> Result<View>;

    /// Adds a learner, and returns the new member list.
    async fn add_learner(&self, peer_url: String) -> Result<Vec<MemberInfo>>;

    async fn promote(&self, id: u64) -> Result<()>;

    async fn remove(&self, id: u64) -> Result<()>;

    /// Makes the voter `id` the leader, if this member is the leader. Returns whether this member was the leader.
    async fn hand_over_leadership(&self, id: u64) -> Result<bool>;

    async fn set_peer_url(&self, id: u64, url: String) -> Result<()>;

    /// Whether this client has the rights of `root`. Fails if the member gives no answer.
    async fn is_root(&self) -> Result<bool>;

    /// Gives a built-in user its current password and its role, whatever password and roles it has now.
    async fn reset_user(&self, login: &Credentials) -> Result<()>;
}

/// What a member reports without asking others.
pub(crate) struct Status {
    pub(crate) version: String,
    pub(crate) has_leader: bool,
    pub(crate) is_learner: bool,
}

/// A cluster with a quorum, as one of its members reports it.
pub(crate) struct View {
    pub(crate) cluster_id: u64,
    /// The member that has responded.
    pub(crate) member_id: u64,
    pub(crate) members: Vec<MemberInfo>,
}

impl View {
    pub(crate) fn find(&self, launch: &Launch) -> Option<&MemberInfo> {
        let url = launch.peer_url();
        self.members
            .iter()
            .find(|member| member.peer_urls.contains(&url) || member.name == launch.member_name())
    }

    /// Whether all members that have started belong to this generation of the cluster. A member's name contains its generation.
    pub(crate) fn is_of(&self, generation: i64) -> bool {
        let mut started = self.members.iter().filter(|member| !member.name.is_empty());
        started.all(|member| split_name(&member.name).1 == generation)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &MemberInfo> {
        self.members.iter().filter(|member| !member.is_learner)
    }
}

/// Returns the member's client address, or `None` for a member that has never started.
pub(crate) fn client_address(member: &MemberInfo) -> Option<HostPort> {
    let url = member.client_urls.first()?;
    url.strip_prefix("https://")?.parse().ok()
}

/// Fails unless etcd supports the upgrade. The error names the fix.
pub(crate) fn check_upgrade(from: &str, to: &str) -> Result<(), String> {
    let parse = |text: &str| {
        text.parse()
            .map_err(|error| format!("the version {text} of etcd is {error}"))
    };
    meridian_etcd_client::version::check_upgrade(parse(from)?, parse(to)?)
}
