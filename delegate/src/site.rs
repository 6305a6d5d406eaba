//! Requests from the home's hub to a standby site. They use the existing link to that site's hub.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use meridian_home::durability::LeaseChange;
use meridian_keyspace::LeaseId;
use meridian_revlog::Position;
use tokio::time::timeout;

use crate::link::{
    Link, RecvStream, SendStream, StreamError, StreamKind,
    wire::{LeaseUpdate, SiteReply, SiteRequest},
};

const TIMEOUT: Duration = Duration::from_secs(5);

/// What a standby site provides to the home's hub.
#[async_trait]
pub trait SiteService: Send + Sync + 'static {
    /// The last revision that the site's cluster has committed, and the epoch of its topology record.
    /// `None` if this process does not run the site.
    fn position(&self) -> Option<Position>;

    /// Answers [`Hub::heartbeat`](crate::Hub::heartbeat). `region` is from the sender's hub certificate.
    fn answer_heartbeat(&self, region: &str, request: &[u8]) -> Option<Bytes>;

    /// Applies a lease change that the home made at or before `at`. Returns whether the site's cluster has
    /// committed it.
    async fn store_lease(&self, change: LeaseChange, at: Position) -> bool;
}

pub(crate) async fn heartbeat(link: Link, request: Bytes) -> Option<Bytes> {
    send(
        &link,
        SiteRequest {
            heartbeat: Some(request),
            lease: None,
        },
    )
    .await
}

pub(crate) async fn store_lease(link: &Link, change: LeaseChange, at: Position) -> bool {
    let lease = LeaseUpdate {
        id: change.id.get(),
        ttl: change.ttl,
        at: Some(at.into()),
    };
    send(
        link,
        SiteRequest {
            heartbeat: None,
            lease: Some(lease),
        },
    )
    .await
    .is_some()
}

async fn send(link: &Link, request: SiteRequest) -> Option<Bytes> {
    let (reply, mut recv): (SiteReply, _) = link
        .request(StreamKind::Site, &request, TIMEOUT)
        .await
        .ok()?;
    recv.consume_end();
    reply.answer
}

/// Serves one request, if the peer has a hub certificate.
pub(crate) async fn serve(
    site: &dyn SiteService,
    link: &Link,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), StreamError> {
    if !link.peer_is_hub() {
        return Ok(());
    }
    let request: SiteRequest = recv.message_within(TIMEOUT).await?;
    recv.consume_end();
    let answer = match (request.heartbeat, request.lease) {
        (Some(heartbeat), _) => site.answer_heartbeat(&link.peer().region, &heartbeat),
        (None, Some(LeaseUpdate { id, ttl, at })) => {
            let change = LeaseChange {
                id: LeaseId::new(id),
                ttl,
            };
            let stored = timeout(
                TIMEOUT,
                site.store_lease(change, at.unwrap_or_default().into()),
            )
            .await;
            (stored == Ok(true)).then(Bytes::new)
        }
        (None, None) => None,
    };
    send.finish_with(&SiteReply { answer }).await
}
