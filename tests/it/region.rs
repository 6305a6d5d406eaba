//! The fixture of most tests: one etcd, a WAN proxy, and one gateway behind it.

use std::time::Duration;

use anyhow::Result;
use meridian_etcd_api::etcdserverpb::RangeRequest;
use meridian_tests::{
    client::Client,
    cluster::Cluster,
    gateway::{Gateway, GatewayPlan},
    release::Release,
    request,
    wan::TcpWan,
};

pub(crate) struct Region {
    pub(crate) gateway: Gateway,
    pub(crate) wan: TcpWan,
    pub(crate) cluster: Cluster,
}

impl Region {
    /// Starts a region with these lines in `[gateway.replica]`.
    pub(crate) async fn start(replica: &str) -> Result<Self> {
        Self::start_with(replica, &[]).await
    }

    pub(crate) async fn start_with(replica: &str, env: &[(&str, &str)]) -> Result<Self> {
        let cluster = Cluster::single(Release::newest()?).await?;
        let wan = TcpWan::start(cluster.address(0)).await?;
        let env = env
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let plan = GatewayPlan {
            env: env.collect(),
            ..plan(&wan, replica)
        };
        let gateway = Gateway::start(&plan).await?;
        Ok(Self {
            gateway,
            wan,
            cluster,
        })
    }

    pub(crate) fn home(&self) -> Result<Client> {
        Client::connect(&self.cluster.endpoint(0))
    }
}

pub(crate) fn plan(wan: &TcpWan, replica: &str) -> GatewayPlan {
    GatewayPlan {
        replica: replica.to_owned(),
        ..GatewayPlan::new(vec![wan.endpoint()])
    }
}

/// A serializable read.
pub(crate) fn local(key: &str) -> RangeRequest {
    RangeRequest {
        serializable: true,
        ..request::get(key.to_owned())
    }
}

/// Twice the longest time that a gateway may take to fail a call (12 s).
pub(crate) const REJECTION_TIMEOUT: Duration = Duration::from_secs(25);
