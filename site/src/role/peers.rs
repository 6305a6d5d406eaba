//! The requests that the home's hub sends to the elected hub of a standby site.
//!
//! Requests and responses are JSON, and travel over the links between the hubs. `SiteHandle::respond` handles them at the standby.
//! A sender gets `None` both if the standby is unreachable and if it declines the request.

use std::time::Duration;

use bytes::Bytes;
use meridian_home::durability::LeaseChange;
use meridian_keyspace::{LeaseId, Revision};
use meridian_relay::Hub;
use meridian_revlog::{Epoch, Position};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    role::{arbiter::Heartbeat, health::SiteHealth, pause::Setting},
    users::{
        logins::{Batch, Cursor},
        state::Update,
    },
};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PeerRequest {
    /// Asks the site to promise that it will not take over. The response is the duration of the promise.
    Heartbeat(Heartbeat),
    /// Asks the site to store the grant of an etcd lease, or its revocation if `ttl` is `None`. The home made the change at or
    /// before `epoch` and `revision`. The response is empty.
    Lease {
        id: i64,
        ttl: Option<i64>,
        epoch: Epoch,
        revision: i64,
    },
    /// Asks the site to copy all of the home's leases, before a switchover. The response is empty.
    CopyLeases,
    /// Asks the site to compact its cluster as far as the home's. The response is empty.
    Compact { epoch: Epoch, revision: i64 },
    /// Sends the operator's pause of automatic failover. The response is the later of this setting and the site's own setting.
    Pause(Setting),
    /// Asks for the health of the site's cluster. The response is a [`SiteHealth`].
    Health,
    /// Asks for the checksums of the site's last few commits up to `revision`, as far as they are not compacted.
    Checksums { revision: i64 },
    /// Sends the home's etcd users. The response is whether the site's cluster has these users.
    Users(Update),
    /// Asks the site to try a JWT of the home's hub. The response is whether the site's etcd accepts the token, or why not.
    CheckToken { epoch: Epoch, token: String },
    /// Sends the home's logins of clients. The response is a [`Batch`] with the site's own logins since the cursor `after`.
    Logins {
        epoch: Epoch,
        batch: Batch,
        after: Cursor,
    },
}

impl PeerRequest {
    /// Converts the fields of a [`PeerRequest::Lease`] into the change and its position in the log.
    pub(crate) fn lease(
        id: i64,
        ttl: Option<i64>,
        epoch: Epoch,
        revision: i64,
    ) -> (LeaseChange, Position) {
        let at = Position {
            epoch,
            revision: Revision::new(revision),
        };
        (
            LeaseChange {
                id: LeaseId::new(id),
                ttl,
            },
            at,
        )
    }
}

pub(crate) async fn heartbeat(hub: &Hub, region: &str, heartbeat: Heartbeat) -> Option<Duration> {
    send(hub, region, &PeerRequest::Heartbeat(heartbeat)).await
}

/// Returns whether the cluster of `region` has committed the change.
pub(crate) async fn store_lease(
    hub: &Hub,
    region: &str,
    change: LeaseChange,
    at: Position,
) -> bool {
    let request = PeerRequest::Lease {
        id: change.id.get(),
        ttl: change.ttl,
        epoch: at.epoch,
        revision: at.revision.get(),
    };
    send::<()>(hub, region, &request).await.is_some()
}

pub(crate) async fn health(hub: &Hub, region: &str) -> Option<SiteHealth> {
    send(hub, region, &PeerRequest::Health).await
}

pub(crate) async fn send<T: DeserializeOwned>(
    hub: &Hub,
    region: &str,
    request: &PeerRequest,
) -> Option<T> {
    serde_json::from_slice(&hub.request_site(region, encode(request)).await?).ok()
}

pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    serde_json::to_vec(message)
        .expect("all maps in the messages have string keys")
        .into()
}
