//! The requests of the home's hub to the elected hub of another site.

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
    /// Asks for a promise not to take over. The response is its length.
    Heartbeat(Heartbeat),
    /// Asks to store the grant of a lease, or without `ttl` its revocation, which the home made at or before
    /// the position. The response is empty.
    Lease {
        id: i64,
        ttl: Option<i64>,
        epoch: Epoch,
        revision: i64,
    },
    /// Asks to copy all of the home's leases, before a switchover. The response is empty.
    CopyLeases,
    /// Asks to compact the site's cluster as far as the home's. The response is empty.
    Compact { epoch: Epoch, revision: i64 },
    /// The response is the later of this setting and the site's.
    Pause(Setting),
    /// The response is a [`SiteHealth`].
    Health,
    /// The response is whether the site's cluster has these users.
    Users(Update),
    /// The response is whether the site's etcd accepts this JWT of the home's hub, or why not.
    CheckToken { epoch: Epoch, token: String },
    /// The response is a [`Batch`] with the site's own logins after the cursor.
    Logins {
        epoch: Epoch,
        batch: Batch,
        after: Cursor,
    },
}

impl PeerRequest {
    /// The change and the position of a [`PeerRequest::Lease`].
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
