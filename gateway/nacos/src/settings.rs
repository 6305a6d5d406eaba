//! `[gateway.nacos]`: the Nacos frontend.

use std::{net::SocketAddr, sync::Arc};

use meridian_conf::{
    Acl, Listener, Login, Port, ProtocolSettings, ProtocolTable, Section, tables, values::boolean,
};

use crate::{names::PREFIX, wire::GRPC_PORT_OFFSET};

pub(crate) static TABLE: ProtocolTable = ProtocolTable {
    shared_prefix: Some(meridian_catalog::keys::PREFIX),
    ..ProtocolTable::new(
        "gateway.nacos",
        "Enables the Nacos frontend: naming and configuration.",
        PREFIX,
        |section| Some(Arc::new(Settings::read(section)?)),
    )
};

/// Names the second port in errors.
pub(crate) const GRPC_KEY: &str = "gateway.nacos.listen + 1000";

tables! {
    /// The Nacos frontend.
    pub(crate) struct Settings checked by check {
        /// Listen address of the HTTP API. gRPC uses that port + 1000, with the same TLS.
        port: Port = port("listen", "127.0.0.1:8848"),
        /// Serves clients without a login even if `listen` is not a loopback address or etcd has authentication enabled.
        allow_open: bool = or(false, boolean()),
        /// The etcd user for Nacos requests. An installation has one already, unless `allow_open` is set.
        login: Option<Login> = all_or_none(Login::read),
    }
}

impl Settings {
    fn check(&self, section: &mut Section<'_>) {
        if grpc_address(self.port.listen).is_none() {
            section.report(
                "listen",
                "leaves no room for gRPC at its port + 1000; choose a port up to 64535",
            );
        }
    }
}

impl ProtocolSettings for Settings {
    fn port(&self) -> &Port {
        &self.port
    }

    fn other_listeners(&self) -> Vec<Listener> {
        let address = match self.port.listen.port() {
            0 => None,
            _ => grpc_address(self.port.listen),
        };
        vec![Listener::new(GRPC_KEY, address, None)]
    }

    fn login(&self) -> Option<&Login> {
        self.login.as_ref()
    }

    fn is_open(&self, _: Option<&Acl>) -> bool {
        self.allow_open
    }
}

pub(crate) fn grpc_address(http: SocketAddr) -> Option<SocketAddr> {
    Some(SocketAddr::new(
        http.ip(),
        http.port().checked_add(GRPC_PORT_OFFSET)?,
    ))
}
