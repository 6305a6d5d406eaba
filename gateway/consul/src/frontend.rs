//! Starts and stops the HTTP port and the background tasks.

use std::{net::SocketAddr, sync::Arc};

use meridian_catalog::{CatalogHandle, permissions::TOKENS_EXPOSED};
use meridian_engine::FrontendStatus;
use meridian_frontend::{DeveloperLogin, Frontend, Shared, SpaceRequest};
use meridian_history::Space;
use meridian_runtime::accept::Server;
use tokio::net::TcpListener;

use crate::{
    acl::AclConfig,
    api,
    config::Settings,
    developer::TokenLogin,
    records::{Records, kv_layout, record_layout},
    sessions,
    space::ConsulKeys,
    store::Store,
};

/// A running frontend.
pub(crate) struct FrontendHandle {
    store: Arc<Store>,
    acl: Arc<AclConfig>,
    value_bytes_max: usize,
    server: Server,
    http: SocketAddr,
    dns: Option<SocketAddr>,
}

/// Starts the HTTP port. `dns` is only for the status.
pub(crate) fn serve(
    settings: Settings,
    listener: TcpListener,
    dns: Option<SocketAddr>,
    CatalogHandle { store, checks, .. }: &CatalogHandle,
    shared: &Shared<'_>,
) -> FrontendHandle {
    let handle = FrontendHandle {
        store: store.clone(),
        acl: settings.acl.clone(),
        value_bytes_max: settings.table.kv_max_value_size as usize,
        server: Server::new("consul", shared.tasks),
        http: settings.listen,
        dns,
    };
    let tasks = handle.server.tasks();
    tasks.spawn("sessions", sessions::reap(store.clone()));
    let own = store.clone();
    tasks.spawn("layout", async move {
        own.run_while_active(record_layout(&own)).await
    });
    api::listen(
        &handle.server,
        listener,
        shared.limiter,
        Arc::new(settings),
        store.clone(),
        checks.clone(),
    );
    handle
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
        let has_acls = self.store.catalog.read(|index| {
            index.is_loaded() && Records::of(index).acls.settings(&self.acl).is_some()
        });
        let is_exposed = has_acls && self.store.are_tokens_exposed();
        let is_unrecorded = self.store.catalog.read(|index| {
            let recorded = Records::of(index).acls.recorded;
            let differs = self
                .acl
                .settings
                .is_some_and(|own| Some(own.tighten(recorded)) != recorded);
            index.is_loaded() && differs
        });
        let exposed = is_exposed.then_some(TOKENS_EXPOSED);
        let unrecorded = is_unrecorded.then_some(
            "The ACL settings are not stored at the home, so other gateways may not enforce them. \
             Check that this gateway reaches the home, and that gateway.consul.user may write there",
        );
        let without_login = self.store.engine.lacks_login().then_some(
            "Consul clients get errors, because etcd has authentication enabled and this gateway has no user with the role root for them. \
             Set gateway.consul.tokens, after which an installation uses its own user. Or set gateway.consul.user and password_file",
        );
        FrontendStatus {
            problem: (without_login.map(str::to_owned))
                .or_else(|| self.store.format_problem())
                .or_else(|| exposed.or(unrecorded).map(str::to_owned)),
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

    fn space(&self, request: &SpaceRequest<'_>) -> Option<Box<dyn Space + '_>> {
        Some(Box::new(ConsulKeys {
            layout: kv_layout(&self.store, request.datacenter),
            catalog: &self.store.catalog,
        }))
    }

    fn log_in(&self, secret: &str) -> Option<Box<dyn DeveloperLogin>> {
        let login = TokenLogin::find(&self.store, &self.acl, secret, self.value_bytes_max)?;
        Some(Box::new(login))
    }
}
