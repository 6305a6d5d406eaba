//! Tracks an endpoint's open links (QUIC connections to other nodes).
//!
//! The endpoint registers each link here after its handshake, for two purposes. All links of one peer share one set of
//! quotas. And a link is closed when its peer is removed from the list of members, although TLS checks a certificate only
//! once.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::FutureExt;
use meridian_runtime::{TaskGroup, tick, tls::Reloading};
use parking_lot::Mutex;
use quinn::VarInt;
use rustls_pki_types::CertificateDer;
use tokio::sync::Semaphore;

use crate::{
    connection::{Link, WeakLink},
    identity::NodeIdentity,
    metrics,
    name::NodeName,
    quota::Quotas,
    socket::Socket,
    task,
    tls::TlsConfig,
};

/// How often open links are checked against a changed list of members.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Peers {
    pub(crate) tls: Reloading<TlsConfig>,
    quotas: Mutex<HashMap<NodeName, Weak<Quotas>>>,
    links: Mutex<Vec<OpenLink>>,
}

struct OpenLink {
    link: WeakLink,
    certificate: CertificateDer<'static>,
    /// The TLS configuration against which the certificate was last checked. The check is repeated only after a reload.
    checked_with: Weak<TlsConfig>,
}

impl Peers {
    pub(crate) fn new(tls: Reloading<TlsConfig>) -> Self {
        Self {
            tls,
            quotas: Mutex::default(),
            links: Mutex::default(),
        }
    }

    /// Turns a connection that has completed its handshake into a link, or closes it.
    pub(crate) fn admit(
        &self,
        connection: quinn::Connection,
        socket: &Arc<Socket>,
    ) -> Result<Link, String> {
        self.register(connection.clone(), socket)
            .inspect_err(|reason| connection.close(VarInt::from_u32(1), reason.as_bytes()))
    }

    fn register(
        &self,
        connection: quinn::Connection,
        socket: &Arc<Socket>,
    ) -> Result<Link, String> {
        let chain = connection
            .peer_identity()
            .and_then(|any| any.downcast().ok());
        let chain: Vec<CertificateDer<'static>> = *chain.unwrap_or_default();
        let certificate = chain.first().ok_or("the peer presented no certificate")?;
        let peer = NodeIdentity::of(certificate).map_err(|problem| {
            format!("the peer's certificate is not a node certificate: {problem}")
        })?;
        let quotas = self.quotas_of(&peer.name);
        let link = Link::new(connection, socket.clone(), peer, quotas).map_err(
            |_| "too many links use this node name. Give each node its own certificate.",
        )?;
        self.links.lock().push(OpenLink {
            link: link.downgrade(),
            certificate: certificate.clone(),
            checked_with: Weak::new(),
        });
        Ok(link)
    }

    fn quotas_of(&self, peer: &NodeName) -> Arc<Quotas> {
        let mut all = self.quotas.lock();
        all.get(peer).and_then(Weak::upgrade).unwrap_or_else(|| {
            let quotas = Arc::default();
            all.insert(peer.clone(), Arc::downgrade(&quotas));
            quotas
        })
    }

    /// Periodically closes the links whose certificates were revoked, and removes the entries of ended links. Never returns.
    pub(crate) async fn enforce_revocations(self: Arc<Self>) {
        loop {
            tick(CHECK_INTERVAL).await;
            let tls = self.tls.current();
            self.links.lock().retain_mut(|open| open.check(&tls));
            self.quotas
                .lock()
                .retain(|_, quotas| quotas.strong_count() > 0);
        }
    }
}

impl OpenLink {
    /// Closes the link if a reloaded configuration revokes its certificate. Returns whether the link is still open.
    fn check(&mut self, tls: &Arc<TlsConfig>) -> bool {
        let Some(link) = self.link.upgrade() else {
            return false;
        };
        let previous = std::mem::replace(&mut self.checked_with, Arc::downgrade(tls));
        if !previous.ptr_eq(&self.checked_with) && tls.verifier.is_revoked(&self.certificate) {
            metrics::link_rejected("certificate");
            tracing::warn!(node = %link.peer(), address = %link.remote_address(), "link closed: certificate revoked");
            link.close("this node's certificate is revoked. Issue a new one.");
        }
        !link.is_closed()
    }
}

/// Limits the number of incoming links that are served at once.
pub struct LinkSlots(pub(crate) Arc<Semaphore>);

impl Default for LinkSlots {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(Self::LIMIT)))
    }
}

impl LinkSlots {
    /// Four links for each of a thousand nodes, because dead links take some seconds to time out.
    const LIMIT: usize = 4096;

    /// Spawns `serve(link)` if a slot is free. Otherwise closes the link.
    pub fn spawn<F>(&self, tasks: &TaskGroup, link: Link, serve: impl FnOnce(Link) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Ok(slot) = self.0.clone().try_acquire_owned() else {
            metrics::link_rejected("full");
            tracing::warn!(node = %link.peer(), address = %link.remote_address(), "link rejected: too many links");
            return link.close("too many links; use another hub");
        };
        task::spawn(tasks, "link", serve(link).map(move |()| drop(slot)));
    }
}
