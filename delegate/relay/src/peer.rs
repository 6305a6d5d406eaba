//! [`PeerClient`]: a lightweight client of the hubs, for CLI commands and for the repair of a site.
//!
//! Unlike a `Node`, the client does not follow the log. It sends calls to the home through a hub, and downloads the home's
//! database file from the hub.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{
    StreamExt,
    stream::{self, BoxStream, FuturesUnordered},
};
use meridian_home::Home;
use meridian_link::{Endpoint, Link, LinkConfig, NodeName, OpenError, StreamError, StreamKind};
use meridian_macros::async_trait;
use meridian_runtime::{Backoff, TaskGroup};
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataMap;

use crate::{
    calls::{
        client::{LinkHome, LinkProvider},
        convert,
    },
    machine::hubs::STAGGER_DELAY,
    status::{NodeDocument, fetch_documents},
    wire::{NOT_LEADING, SpoolHead, SpoolReply, SpoolRequest},
};

const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// How long a download tries to reach a hub. This is enough to try 25 hubs that do not respond.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes calls through a hub and downloads the home's database. Connects on demand.
///
/// The client opens no session, so it can share a certificate with a running node without replacing that node at the hub.
pub struct PeerClient {
    endpoint: Endpoint,
    hubs: Vec<String>,
    /// The current hub's index in `hubs`, and the link to it.
    link: tokio::sync::Mutex<Option<(usize, Link)>>,
}

impl PeerClient {
    /// Creates a client for `hubs` (`host:port`, in order of preference). The certificate must name `me`.
    pub fn open(
        config: &LinkConfig,
        me: &NodeName,
        hubs: Vec<String>,
        tasks: &TaskGroup,
    ) -> Result<Arc<Self>, OpenError> {
        Ok(Arc::new(Self {
            endpoint: Endpoint::open(None, config, me, tasks)?,
            hubs,
            link: Default::default(),
        }))
    }

    /// Returns the home, reached through the hub.
    pub fn home(self: &Arc<Self>, tasks: &TaskGroup) -> Arc<dyn Home> {
        LinkHome::new(self.clone(), tasks)
    }

    /// Connects once to the hub at `address`. Returns the hub's name and the status of its nodes. The list is empty if the
    /// hub accepts the link but not the request.
    pub async fn probe(&self, address: &str) -> Result<(NodeName, Vec<NodeDocument>), String> {
        let link = self
            .endpoint
            .connect_hub(address)
            .await
            .map_err(|error| error.to_string())?;
        let nodes = StreamError::within(CONNECT_TIMEOUT, fetch_documents(&link)).await;
        // If the hub rejects this client's certificate, the link closes only after the handshake has succeeded.
        if link.is_closed() {
            return Err(link.closed().await.to_string());
        }
        Ok((link.peer().clone(), nodes.unwrap_or_default()))
    }

    /// Whether this client has a hub certificate.
    pub fn is_hub(&self) -> bool {
        self.endpoint.identity().is_hub
    }

    /// Starts or resumes a download of the home's database, with the given etcd credentials.
    pub async fn download(
        &self,
        resume: Option<SpoolOffset>,
        credentials: &MetadataMap,
    ) -> Result<SpoolDownload, SpoolError> {
        let mut declined = Vec::new();
        loop {
            let mut error = "timed out".to_owned();
            let connected = timeout(CONNECT_TIMEOUT, self.connect(&declined, &mut error)).await;
            let (hub, link) = connected
                .map_err(|_| SpoolError::Interrupted(format!("no hub can be reached: {error}")))?;
            match SpoolDownload::start(link, resume, credentials).await {
                Err(SpoolError::Rejected(reason))
                    if reason == NOT_LEADING && declined.len() + 1 < self.hubs.len() =>
                {
                    declined.push(hub)
                }
                result => return result,
            }
        }
    }

    /// Returns the index of a hub that is not `excluded`, and a link to it. The dials overlap, so that hubs which are
    /// down do not use up the caller's time.
    async fn connect(&self, excluded: &[usize], last_error: &mut String) -> (usize, Link) {
        let mut current = self.link.lock().await;
        if let Some((hub, link)) = &*current
            && !link.is_closed()
            && !excluded.contains(hub)
        {
            return (*hub, link.clone());
        }
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            let mut dials = FuturesUnordered::new();
            let candidates = (0..self.hubs.len()).filter(|hub| !excluded.contains(hub));
            for (hub, rank) in candidates.zip(0..) {
                dials.push(async move {
                    sleep(STAGGER_DELAY * rank).await;
                    (hub, self.endpoint.connect_hub(&self.hubs[hub]).await)
                });
            }
            while let Some((hub, result)) = dials.next().await {
                match result {
                    Ok(link) => return current.insert((hub, link)).clone(),
                    Err(error) => *last_error = format!("{}: {error}", self.hubs[hub]),
                }
                tracing::debug!(error = %last_error, "hub unreachable");
            }
            backoff.pause().await;
        }
    }
}

#[async_trait]
impl LinkProvider for PeerClient {
    async fn hub(&self) -> Link {
        self.connect(&[], &mut String::new()).await.1
    }

    async fn wait_until_replaced(&self, link: &Link) {
        link.closed().await;
    }
}

/// Longer than the hub's own timeouts towards etcd.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(45);

/// Where an interrupted download continues in the *spool*, the hub's temporary copy of the database file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpoolOffset {
    /// The download's [`SpoolDownload::id`].
    pub id: u64,
    /// The number of bytes already received.
    pub offset: u64,
}

/// A download of the home's database.
pub struct SpoolDownload {
    /// Identifies the file at the hub, which keeps it for up to an hour after the last read.
    pub id: u64,
    /// The offset of the first byte. Zero if the download could not be resumed.
    pub offset: u64,
    /// The total size, including the SHA-256 that etcd appends.
    pub size: u64,
    /// The data. A truncated stream ends with an error.
    pub bytes: BoxStream<'static, Result<Bytes, SpoolError>>,
}

/// Why a download failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SpoolError {
    /// The link or the home failed. A retry may succeed.
    #[error("{0}")]
    Interrupted(String),
    /// The hub or the home rejected the request. A retry will not succeed.
    #[error("{0}")]
    Rejected(String),
}

impl From<StreamError> for SpoolError {
    fn from(error: StreamError) -> Self {
        Self::Interrupted(error.to_string())
    }
}

impl SpoolDownload {
    async fn start(
        link: Link,
        resume: Option<SpoolOffset>,
        credentials: &MetadataMap,
    ) -> Result<Self, SpoolError> {
        let SpoolOffset { id, offset } = resume.unwrap_or_default();
        let request = SpoolRequest {
            id,
            offset,
            metadata: convert::encode_metadata(credentials),
        };
        let (reply, recv): (SpoolReply, _) = link
            .request(StreamKind::Spool, &request, DOWNLOAD_TIMEOUT)
            .await?;
        let SpoolHead { id, offset, size } = match reply.into_result() {
            Ok(head) => head,
            Err(error) if error.retryable => return Err(SpoolError::Interrupted(error.reason)),
            Err(error) => return Err(SpoolError::Rejected(error.reason)),
        };
        let bytes = stream::try_unfold(
            (link, recv, offset),
            move |(link, mut recv, offset)| async move {
                if offset >= size {
                    return Ok(None);
                }
                let chunk = StreamError::within(DOWNLOAD_TIMEOUT, recv.chunk()).await?;
                let chunk = chunk.ok_or(StreamError::Ended)?;
                let offset = offset + chunk.len() as u64;
                Ok(Some((chunk, (link, recv, offset))))
            },
        );
        Ok(Self {
            id,
            offset,
            size,
            bytes: bytes.boxed(),
        })
    }
}
