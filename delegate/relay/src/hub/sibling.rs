//! Carries requests from one hub to another: reports between the hubs of one site (*siblings*), and operator commands.
//!
//! A request is a string, and its response is a stream of strings. The `site` crate defines their contents. [`Sibling`] is
//! the client, and `SiblingServer` passes requests to the site in this process.

use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use meridian_link::{Link, NodeName, RecvStream, SendStream, StreamError, StreamKind};
use tokio::sync::Semaphore;

use crate::{local::LocalNode, serve::REQUEST_TIMEOUT};

/// The limit on concurrent requests. It is enough for each sibling's stream of reports, and for the operator commands that
/// siblings relay.
const REQUESTS_MAX: usize = 64;

/// A link to another hub.
#[derive(Clone)]
pub struct Sibling {
    link: Link,
    instance: u64,
}

impl Sibling {
    pub(super) async fn connect(local: &LocalNode, region: &str, address: &str) -> Option<Self> {
        let link = local.endpoint.connect_hub(address).await.ok()?;
        let mut response = link.query(StreamKind::Instance).await.ok()?;
        let instance = response.message_within(REQUEST_TIMEOUT).await.ok()?;
        if !has_all_rights(&link) || link.peer().region != region {
            return None;
        }
        Some(Self { link, instance })
    }

    /// The name in the other hub's certificate.
    pub fn name(&self) -> &NodeName {
        self.link.peer()
    }

    /// The random number that identifies the other hub's process.
    pub fn instance(&self) -> u64 {
        self.instance
    }

    /// Sends a request. The caller sets the timeout.
    pub async fn request(
        &self,
        request: String,
    ) -> Result<BoxStream<'static, Result<String, StreamError>>, StreamError> {
        let (mut send, recv) = self.link.open(StreamKind::Sibling).await?;
        send.finish_with(&request).await?;
        let lines = stream::try_unfold(recv, |mut recv| async move {
            let frame = recv.frame().await?;
            Ok(frame.map(|frame| (String::from_utf8_lossy(&frame).into_owned(), recv)))
        });
        Ok(lines.boxed())
    }
}

/// Whether the peer is a hub that may access all keys. Siblings relay operator commands, so they need the same rights as this hub.
fn has_all_rights(link: &Link) -> bool {
    link.peer_is_hub() && !link.peer_identity().scope.is_restricted()
}

pub(super) struct SiblingServer {
    slots: Semaphore,
}

impl Default for SiblingServer {
    fn default() -> Self {
        Self {
            slots: Semaphore::new(REQUESTS_MAX),
        }
    }
}

impl SiblingServer {
    pub(super) async fn serve(
        &self,
        local: &LocalNode,
        link: &Link,
        mut send: SendStream,
        mut recv: RecvStream,
    ) -> Result<(), StreamError> {
        let site = if has_all_rights(link) {
            local.host.site()
        } else {
            None
        };
        // Returning drops the stream, which rejects the request.
        let (Some(site), Ok(_slot)) = (site, self.slots.try_acquire()) else {
            return Ok(());
        };
        let request: String = recv.message_within(REQUEST_TIMEOUT).await?;
        let mut lines = site
            .respond_to_sibling(link.peer(), &request)
            .take_until(Box::pin(send.stopped()));
        while let Some(line) = lines.next().await {
            send.frame(line.into()).await?;
        }
        send.finish();
        Ok(())
    }
}
