//! The client for one member of a managed etcd cluster. The machine's duties (control loops) use it to read and change the member list.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        MemberAddRequest, MemberAddResponse, MemberPromoteRequest, MemberRemoveRequest,
        MemberUpdateRequest,
    },
};
use meridian_etcd_client::{RemoteConfig, RemoteHome, RemoteTls};
use meridian_home::{
    CallError,
    cluster::{BuiltinUser, Cluster, Credentials, MemberInfo, Users},
};
use meridian_macros::async_trait;
use meridian_runtime::{TaskGroup, address::HostPort};
use tokio::time::timeout;
use tokio_util::sync::DropGuard;

use super::{
    api::{CALL_TIMEOUT, Client, PROBE_TIMEOUT, Status, View},
    config::Access,
};

/// A connection to one member. It is closed when this is dropped.
pub(crate) struct Connection {
    pub(crate) cluster: Cluster,
    _tasks: DropGuard,
}

impl Connection {
    pub(crate) fn open(access: &Access, address: &HostPort, tasks: &TaskGroup) -> Result<Self> {
        let tasks = tasks.child("client");
        let remote = RemoteConfig {
            tls: Some(RemoteTls {
                ca: Some(access.ca.clone()),
                identity: Some(access.identity.clone()),
            }),
            connections: 1,
            reads_status: false,
            connector: Some(access.router.clone()),
            credentials: access.login.clone(),
            ..RemoteConfig::of([format!("https://{address}")])
        };
        let home = RemoteHome::connect(remote, &tasks).context("cannot connect to etcd")?;
        Ok(Self {
            cluster: Cluster::new(home, access.login.clone()),
            _tasks: tasks.token().drop_guard(),
        })
    }
}

/// Gives a call to etcd a timeout.
pub(crate) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T> {
    match timeout(limit, call).await {
        Ok(result) => result.map_err(|error| anyhow!("a request to etcd failed: {error}")),
        Err(_) => Err(anyhow!("a request to etcd timed out")),
    }
}

#[async_trait]
impl Client for Connection {
    async fn status(&self) -> Result<Status> {
        let status = within(PROBE_TIMEOUT, self.cluster.status()).await?;
        Ok(Status {
            version: status.version,
            has_leader: status.leader.is_some(),
            is_learner: status.is_learner,
        })
    }

    async fn view(&self) -> Result<View> {
        // Connect with a separate call, so that the handshakes with a distant member do not use up the timeout of the reads.
        self.status().await?;
        let read = async {
            // A linearizable read proves that the member has a quorum. Use a plain `get`, because `read_index` would give
            // up after a second, and a distant follower can need longer.
            let ((header, _), members) =
                tokio::try_join!(self.cluster.get(&[0]), self.cluster.members())?;
            Ok(View {
                cluster_id: header.cluster_id,
                member_id: header.member_id,
                members,
            })
        };
        within(PROBE_TIMEOUT, read).await
    }

    async fn add_learner(&self, peer_url: String) -> Result<Vec<MemberInfo>> {
        // etcd refuses a second learner only after it has put the request into its Raft log. etcd 3.7 replays such a request
        // at each start as if it had succeeded, and then keeps dialling a member that does not exist. So ask first.
        let members = within(CALL_TIMEOUT, self.cluster.members()).await?;
        ensure!(
            members.iter().all(|member| !member.is_learner),
            "another member is joining"
        );
        let request = MemberAddRequest {
            peer_ur_ls: vec![peer_url],
            is_learner: true,
        };
        let call = self.cluster.call(Method::ClusterMemberAdd, &request);
        let added: MemberAddResponse = within(CALL_TIMEOUT, call).await?;
        let members = added.members.into_iter().map(|member| MemberInfo {
            id: member.id,
            name: member.name,
            peer_urls: member.peer_ur_ls,
            client_urls: member.client_ur_ls,
            is_learner: member.is_learner,
        });
        Ok(members.collect())
    }

    async fn promote(&self, id: u64) -> Result<()> {
        let request = MemberPromoteRequest { id };
        let call = self.cluster.call(Method::ClusterMemberPromote, &request);
        within(CALL_TIMEOUT, call).await
    }

    async fn remove(&self, id: u64) -> Result<()> {
        remove_member(&self.cluster, id).await
    }

    async fn hand_over_leadership(&self, id: u64) -> Result<bool> {
        let hand_over = async {
            let status = self.cluster.status().await?;
            if status.leader != Some(status.header.member_id) {
                return Ok(false);
            }
            self.cluster.move_leader(id).await.map(|()| true)
        };
        within(CALL_TIMEOUT, hand_over).await
    }

    async fn set_peer_url(&self, id: u64, url: String) -> Result<()> {
        let request = MemberUpdateRequest {
            id,
            peer_ur_ls: vec![url],
        };
        let call = self.cluster.call(Method::ClusterMemberUpdate, &request);
        within(CALL_TIMEOUT, call).await
    }

    async fn is_root(&self) -> Result<bool> {
        let list = async {
            match self.cluster.auth_inventory().await {
                Err(error) if error.is_auth_required() => Ok(false),
                listed => listed.map(|_| true),
            }
        };
        within(CALL_TIMEOUT, list).await
    }

    async fn reset_user(&self, login: &Credentials) -> Result<()> {
        let reset = async {
            // Leave out the password hashes. `ensure_builtin_user` then treats the current password as wrong, and creates the user
            // again with the password of `login`.
            let users = Users {
                inventory: self.cluster.auth_inventory().await?,
                ..Users::default()
            };
            let user = BuiltinUser::new(login, &BTreeSet::new());
            self.cluster.ensure_builtin_user(&user, &users).await
        };
        within(CALL_TIMEOUT, reset).await
    }
}

pub(crate) async fn remove_member(cluster: &Cluster, id: u64) -> Result<()> {
    let request = MemberRemoveRequest { id };
    let call = cluster.call(Method::ClusterMemberRemove, &request);
    within::<()>(CALL_TIMEOUT, call).await?;
    // Cause one more Raft entry, by listing the alarms. etcd stores that the removal is committed only with its next
    // entry. If the last member were killed before that, it would need the removed member's vote for ever. The call fails
    // if the member has removed itself, so its result is ignored.
    let entry = cluster.call::<()>(Method::MaintenanceAlarm, &());
    let _ = within(PROBE_TIMEOUT, entry).await;
    Ok(())
}
