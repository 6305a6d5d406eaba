//! Starts and stops the HTTP port and the background tasks.

use std::{net::SocketAddr, sync::Arc};

use meridian_catalog::{CatalogParts, start};
use meridian_engine::{Frontend, FrontendStatus, Reader};
use meridian_runtime::{TaskGroup, accept::Server, limits::Limiter};
use tokio::net::TcpListener;

use crate::{acl::AclConfig, api, config::Settings, store::Store};

/// The inputs of [`serve`].
pub struct FrontendConfig {
    /// The limits on clients, shared with the other frontends.
    pub limiter: Arc<Limiter>,
    /// The HTTP port.
    pub listener: TcpListener,
    /// The address of the DNS server, if one runs. Health checks may not connect to it.
    pub dns: Option<SocketAddr>,
    /// The configured settings.
    pub settings: Settings,
}

/// A running frontend.
pub struct FrontendHandle {
    store: Arc<Store>,
    acl: Arc<AclConfig>,
    server: Server,
    http: SocketAddr,
    dns: Option<SocketAddr>,
}

/// Starts the catalog and the HTTP port.
pub fn serve(config: FrontendConfig, mut parts: CatalogParts, tasks: &TaskGroup) -> FrontendHandle {
    let server = Server::new("consul", tasks);
    let http = config.settings.listen;
    let dns = config.dns;
    parts
        .config
        .checks
        .protected
        .extend(dns.map(|dns| dns.to_string()));
    let (store, checks) = start(parts, server.draining(), server.tasks());
    let acl = Arc::clone(&config.settings.acl);
    let recording = api::acl::write::record_settings(Arc::clone(&store), Arc::clone(&acl));
    server.tasks().spawn_until_stopped("acl", recording);
    api::listen(
        &server,
        config.listener,
        &config.limiter,
        Arc::new(config.settings),
        Arc::clone(&store),
        checks,
    );
    FrontendHandle {
        store,
        acl,
        server,
        http,
        dns,
    }
}

impl Frontend for FrontendHandle {
    fn status(&self) -> FrontendStatus {
        let figures = self.store.catalog.read(|index| {
            let region = index.region(&self.store.region);
            [
                ("nodes", region.nodes.len() as u64),
                ("services", region.services.len() as u64),
                ("invalid_records", index.invalid_records),
                ("pending_changes", index.pending_changes() as u64),
            ]
        });
        let dns = self.dns.map(|address| ("dns", address));
        let has_acls = self
            .store
            .catalog
            .read(|index| index.is_loaded() && index.acls.settings(&self.acl).is_some());
        let is_exposed = has_acls && self.store.engine.is_readable_by(Reader::Anonymous);
        let is_unrecorded = self.store.catalog.read(|index| {
            let recorded = index.acls.recorded;
            let differs = self
                .acl
                .settings
                .is_some_and(|own| Some(own.tighten(recorded)) != recorded);
            index.is_loaded() && differs
        });
        let exposed = is_exposed.then_some(
            "Consul ACLs are enabled but etcd authentication is not, so any etcd client can get all Consul tokens \
             from a snapshot. Enable etcd authentication",
        );
        let unrecorded = is_unrecorded.then_some(
            "The Consul ACL settings are not stored at the home, so other gateways may not enforce them. \
             Check that this gateway reaches the home, and that gateway.consul.user may write there",
        );
        FrontendStatus {
            problem: exposed.or(unrecorded).map(str::to_owned),
            ..FrontendStatus::new(
                &self.server,
                dns.into_iter().chain([("http", self.http)]),
                figures,
            )
        }
    }

    fn server(&self) -> &Server {
        &self.server
    }
}

impl FrontendHandle {
    /// The catalog and the KV entries that this frontend serves.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }
}
