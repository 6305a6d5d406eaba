//! Somebody who comes to a hub for a while: calls and the home's database, without a node.
//!
//! Owns one link, made when it is wanted and made again when it is gone. Invariant: it says no hello,
//! so that the hub counts it to no region and the node of the same name, should that run, stays what
//! it is. It follows no log.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use meridian_home::{CallError, Home};
use meridian_runtime::{Backoff, TaskGroup};
use tokio::{sync::Mutex, time::timeout_at};
use tonic::metadata::MetadataMap;

use crate::{
    LinkHome, LinkProvider, NodeName, SpoolError, SpoolOffset, SpoolDownload,
    link::{Endpoint, Link, LinkConfig, LinkError, OpenError},
    spool,
};

/// Pauses between dials of all hubs.
const DIAL_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// For a link, before the home's database is asked for: each of three hubs in its turn.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A visitor of hubs.
pub struct PeerClient {
    endpoint: Endpoint,
    hubs: Vec<String>,
    link: Mutex<Option<Link>>,
}

impl PeerClient {
    /// Takes a port; `hubs` (host:port), the best first. The certificate names `me`.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(
        config: &LinkConfig,
        me: &NodeName,
        hubs: Vec<String>,
        tasks: &TaskGroup,
    ) -> Result<Arc<Self>, OpenError> {
        Ok(Arc::new(Self {
            endpoint: Endpoint::open(None, config, me, tasks)?,
            hubs,
            link: Mutex::default(),
        }))
    }

    /// The home, for calls. It has neither log nor snapshots.
    pub fn home(self: &Arc<Self>, tasks: &TaskGroup) -> Arc<dyn Home> {
        LinkHome::new(Arc::clone(self) as Arc<dyn LinkProvider>, tasks)
    }

    /// The home's database, or the rest of it.
    ///
    /// # Errors
    /// [`SpoolError`], here or later in the bytes.
    pub async fn spool(&self, resume: Option<SpoolOffset>) -> Result<SpoolDownload, SpoolError> {
        self.spool_as(resume, &MetadataMap::new()).await
    }

    /// The same with credentials, for a home that has authentication enabled.
    ///
    /// # Errors
    /// As for [`PeerClient::spool`].
    pub async fn spool_as(
        &self,
        resume: Option<SpoolOffset>,
        metadata: &MetadataMap,
    ) -> Result<SpoolDownload, SpoolError> {
        let link = self.connect(Instant::now() + CONNECT_TIMEOUT).await;
        let link = link.map_err(|reason| SpoolError::Interrupted(format!("no hub can be reached: {reason}")))?;
        spool::ask(link, resume, metadata).await
    }

    /// The link as it is, or a new one; why there is none, as the last hub said.
    async fn connect(&self, deadline: Instant) -> Result<Link, String> {
        let mut reason = "no hub answered in time".to_owned();
        let linking = async {
            let mut link = self.link.lock().await;
            if let Some(link) = link.as_ref().filter(|link| !link.is_closed()) {
                return link.clone();
            }
            let mut backoff = Backoff::new(DIAL_PAUSE.0, DIAL_PAUSE.1);
            loop {
                for hub in &self.hubs {
                    let dialled: Result<Link, LinkError> = self.endpoint.connect_hub(hub).await;
                    match dialled {
                        Ok(made) => return link.insert(made).clone(),
                        Err(error) => reason = error.to_string(),
                    }
                }
                backoff.pause().await;
            }
        };
        let linked = timeout_at(deadline.into(), linking).await;
        linked.map_err(|_| reason)
    }
}

#[async_trait]
impl LinkProvider for PeerClient {
    async fn hub(&self, deadline: Instant) -> Result<Link, CallError> {
        let linked = self.connect(deadline).await;
        linked.map_err(|reason| {
            tracing::debug!(reason, "no hub can be reached");
            CallError::no_connection()
        })
    }

    fn delegate(&self) -> Option<Link> {
        None
    }
}


