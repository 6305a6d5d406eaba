//! Reads and changes the member list of a managed cluster.

use std::time::Duration;

use futures_util::future::join_all;
use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        MemberAddRequest, MemberAddResponse, MemberPromoteRequest, MemberRemoveRequest,
        MemberUpdateRequest,
    },
};
use meridian_etcd_client::{RemoteConfig, RemoteHome, RemoteTls};
use meridian_home::{
    CallError, Outcome,
    cluster::{Cluster, MemberInfo, MemberStatus},
};
use meridian_runtime::{TaskGroup, address::HostPort};
use tokio::time::timeout;

use super::config::{EtcdError, Launch, MemberConfig};
use crate::record::with_timeout;

/// A handshake, a login and two reads take eight round trips.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection to one member. It is closed when this is dropped.
pub(super) struct Client {
    pub(super) cluster: Cluster,
    _tasks: tokio_util::sync::DropGuard,
}

/// A cluster with a quorum, as one of its members reports it.
pub(super) struct View {
    pub(super) cluster_id: u64,
    pub(super) members: Vec<MemberInfo>,
}

impl View {
    pub(super) fn find(&self, launch: &Launch) -> Option<&MemberInfo> {
        let url = launch.peer_url();
        self.members
            .iter()
            .find(|member| member.peer_urls.contains(&url))
    }
}

pub(super) fn client_address(member: &MemberInfo) -> Option<HostPort> {
    member
        .client_urls
        .first()?
        .strip_prefix("https://")?
        .parse()
        .ok()
}

/// Returns those of the members at `addresses` that are part of a quorum.
pub(super) async fn survey(
    config: &MemberConfig,
    addresses: &[HostPort],
    tasks: &TaskGroup,
) -> Vec<(Client, View)> {
    let probe = |address| async move {
        let client = Client::connect(config, address, tasks).ok()?;
        let view = client.view().await.ok()?;
        Some((client, view))
    };
    join_all(addresses.iter().map(probe))
        .await
        .into_iter()
        .flatten()
        .collect()
}

async fn probe<T>(call: impl Future<Output = Result<T, CallError>>) -> Result<T, CallError> {
    let result = timeout(PROBE_TIMEOUT, call).await;
    result.map_err(|_| CallError::deadline_exceeded(Outcome::Unknown))?
}

impl Client {
    pub(super) fn connect(
        config: &MemberConfig,
        address: &HostPort,
        tasks: &TaskGroup,
    ) -> Result<Self, EtcdError> {
        let (launch, tasks) = (&config.launch, tasks.child("client"));
        let remote = RemoteConfig {
            tls: Some(RemoteTls {
                ca: Some(launch.ca.clone()),
                identity: Some(launch.identity.clone()),
            }),
            connections: 1,
            credentials: config.login.clone(),
            ..RemoteConfig::of([format!("https://{address}")])
        };
        let home = RemoteHome::connect(remote, &tasks);
        let home =
            home.map_err(|error| EtcdError::Waiting(format!("cannot use [etcd]: {error}")))?;
        Ok(Self {
            cluster: Cluster::new(home, config.login.clone()),
            _tasks: tasks.token().drop_guard(),
        })
    }

    pub(super) async fn status(&self) -> Result<MemberStatus, CallError> {
        probe(self.cluster.status()).await
    }

    pub(super) async fn view(&self) -> Result<View, CallError> {
        probe(async {
            // etcd 3.4 lists the members without asking the quorum.
            let cluster_id = self.cluster.read_index().await?.cluster_id;
            let members = self.cluster.members().await?;
            Ok(View {
                cluster_id,
                members,
            })
        })
        .await
    }

    /// Adds a learner, and returns the value of `--initial-cluster` for it.
    pub(super) async fn add_learner(&self, launch: &Launch) -> Result<String, CallError> {
        let url = launch.peer_url();
        let request = MemberAddRequest {
            peer_ur_ls: vec![url.clone()],
            is_learner: true,
        };
        let added: MemberAddResponse =
            with_timeout(self.cluster.call(Method::ClusterMemberAdd, &request)).await?;
        let urls = added
            .members
            .iter()
            .flat_map(|member| member.peer_ur_ls.iter().map(|url| (member.id, url)));
        let entries = urls.map(|(id, peer)| match *peer == url {
            true => format!("{}={peer}", launch.name),
            false => format!("{id:x}={peer}"),
        });
        Ok(Vec::from_iter(entries).join(","))
    }

    pub(super) async fn promote(&self, id: u64) -> Result<(), CallError> {
        with_timeout(
            self.cluster
                .call(Method::ClusterMemberPromote, &MemberPromoteRequest { id }),
        )
        .await
    }

    pub(super) async fn remove(&self, member: &MemberInfo) -> Result<(), CallError> {
        let request = MemberRemoveRequest { id: member.id };
        with_timeout(
            self.cluster
                .call::<()>(Method::ClusterMemberRemove, &request),
        )
        .await?;
        tracing::info!(member = member.name, "etcd member removed");
        Ok(())
    }

    pub(super) async fn set_peer_url(&self, id: u64, url: String) -> Result<(), CallError> {
        let request = MemberUpdateRequest {
            id,
            peer_ur_ls: vec![url],
        };
        with_timeout(self.cluster.call(Method::ClusterMemberUpdate, &request)).await
    }
}
