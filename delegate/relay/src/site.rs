//! The interface between the links and the `site` crate, and the requests that sites send to each other.
//!
//! A site is a region with an etcd cluster. Its logic lives in a crate above this one, so the links call it through
//! [`SiteService`]. The home's hub sends its requests over the links that the standbys' hubs have already opened to it.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use meridian_link::{Link, RecvStream, SendStream, StreamError, StreamKind};
use meridian_macros::async_trait;
use meridian_revlog::{Epoch, Position};
use tokio::time::timeout;

use crate::{
    serve::REQUEST_TIMEOUT,
    timeouts::{SITE_REPLY_TIMEOUT, SITE_WORK_TIMEOUT},
    wire::{SiteReply, StandbyPosition},
};

/// The site in this process, as its links see it. Every `region` argument comes from the peer's hub certificate, so it can
/// be trusted.
#[async_trait]
pub trait SiteService: Send + Sync + 'static {
    /// Handles an authentic topology record of `epoch`, before any other task sees the record.
    fn observe_epoch(&self, epoch: Epoch);

    /// The position in the home's log up to which the site's cluster has stored the revisions. `None` unless this hub is elected.
    fn position(&self) -> Option<StandbyPosition>;

    /// Handles the position that another site has reported to this hub.
    fn observe_position(&self, region: &str, position: StandbyPosition);

    /// Returns the position up to which the standby in `region` may release revisions by itself, which means showing them to its
    /// region's clients as soon as it has stored them. Only the home returns a position.
    ///
    /// This saves a round trip. It is safe because the home waits only for this standby before it releases those revisions itself
    /// (decision 0032).
    ///
    /// `received` is the highest position that the standby has received from earlier subscriptions. Those revisions could belong to a
    /// history that the home has lost, so the result is `None` until the standby has reported at least that position.
    fn vouch(&self, region: &str, received: Position) -> Option<Position>;

    /// Responds to [`Hub::request_site`](crate::Hub::request_site). `None` declines the request.
    async fn respond(&self, region: &str, request: Bytes) -> Option<Bytes>;

    /// Responds to [`Sibling::request`](crate::Sibling::request).
    ///
    /// `from` is usually a hub of the same site, but hubs of other regions also forward operators' commands this way. So the
    /// implementation must check the region of `from`.
    fn respond_to_sibling(
        self: Arc<Self>,
        from: &meridian_link::NodeName,
        request: &str,
    ) -> BoxStream<'static, String>;
}

pub(crate) async fn request(link: Link, request: Bytes) -> Option<Bytes> {
    let response = link
        .request(StreamKind::Site, &request, SITE_REPLY_TIMEOUT)
        .await;
    let (reply, mut recv): (SiteReply, _) = response.ok()?;
    recv.consume_end();
    reply.answer
}

/// Serves one request, if the peer has a hub certificate.
pub(crate) async fn serve(
    site: Option<Arc<dyn SiteService>>,
    link: &Link,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), StreamError> {
    if !link.peer_is_hub() {
        return Ok(());
    }
    let Some(site) = site else {
        return Ok(());
    };
    let request = recv.message_within(REQUEST_TIMEOUT).await?;
    recv.consume_end();
    let answer = timeout(
        SITE_WORK_TIMEOUT,
        site.respond(&link.peer().region, request),
    )
    .await;
    let answer = answer.ok().flatten();
    send.finish_with(&SiteReply { answer }).await
}
