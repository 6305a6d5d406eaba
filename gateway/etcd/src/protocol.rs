//! Builds the etcd frontend from its configuration.

use std::sync::Arc;

use anyhow::Result;
use meridian_conf::{Advertise, Conf, ProtocolTable};
use meridian_frontend::{Opened, Peer, Protocol, Shared, port};
use meridian_runtime::{telemetry::Metric, tls};

use crate::{
    call::ApiConfig,
    metrics::METRICS,
    server::{FrontendConfig, serve},
};

/// etcd's own protocol.
pub struct Etcd;

impl Protocol for Etcd {
    fn name(&self) -> &'static str {
        "etcd"
    }

    fn table(&self) -> Option<&'static ProtocolTable> {
        None
    }

    fn metrics(&self) -> &'static [Metric] {
        METRICS
    }

    fn open(&self, conf: &Conf) -> Result<Option<Opened>> {
        let Some(etcd) = conf
            .gateway
            .as_ref()
            .and_then(|gateway| gateway.etcd.clone())
        else {
            return Ok(None);
        };
        let mut port = port::open(&etcd.port, tls::Protocol::Http)?;
        if let Advertise::Urls(urls) = &etcd.advertise {
            let hosts = urls.iter().map(|url| url.host().trim_end_matches('.'));
            port.browsers.hosts.extend(hosts.map(str::to_owned));
        }
        let advertise = etcd
            .advertise
            .urls(port.listener.local_addr()?, etcd.port.tls.as_ref());
        let urls = advertise.clone();
        let start = move |shared: &Shared<'_>| {
            let discovered = shared.peers.clone();
            let peers = move || {
                let configured = etcd.peers.iter().map(|peer| Peer {
                    name: peer.name.clone(),
                    urls: vec![peer.url.to_string()],
                });
                configured.chain(discovered()).collect()
            };
            let api = ApiConfig {
                peers: Arc::new(peers),
                max_request_bytes: etcd.max_request_bytes as usize,
                metrics: shared.metrics.cloned(),
                expose_reserved_keys: false,
                operators: etcd.operators,
                protector: Some(shared.protector.clone()),
            };
            let config = FrontendConfig {
                limiter: shared.limiter.clone(),
                listener: port.listener,
                tls: port.tls,
                browsers: port.browsers,
                advertise,
                api,
            };
            Ok(serve(config, shared.engine.clone(), shared.tasks))
        };
        Ok(Some(Opened {
            advertise: Some(urls),
            ..Opened::new(start)
        }))
    }
}
