//! Builds the etcd frontend from its configuration.

use std::sync::Arc;

use anyhow::Result;
use meridian_conf::Advertise;
use meridian_gateway_etcd::{ApiConfig, FrontendConfig, METRICS, Peer, serve};
use meridian_runtime::tls;

use super::{Opened, Protocol};
use crate::{NodeSpec, config::to_usize, listener};

pub(super) const PROTOCOL: Protocol = Protocol {
    name: "etcd",
    metrics: METRICS,
    check: |conf, _| {
        let files = conf
            .gateway
            .as_ref()
            .and_then(|gateway| gateway.etcd.as_ref()?.tls.as_ref());
        Vec::from_iter(listener::tls_problem("gateway.etcd.tls", files))
    },
    open,
};

fn open(spec: &NodeSpec) -> Result<Option<Opened>> {
    let Some(etcd) = spec
        .conf
        .gateway
        .as_ref()
        .and_then(|gateway| gateway.etcd.as_ref())
    else {
        return Ok(None);
    };
    let listener = listener::bind("gateway.etcd.listen", etcd.listen)?;
    let tls = listener::tls(etcd.tls.as_ref(), tls::Protocol::Http)?;
    let mut browsers = listener::browsers(&etcd.browsers, etcd.tls.as_ref());
    if let Advertise::Urls(urls) = &etcd.advertise {
        browsers.hosts.extend(
            urls.iter()
                .map(|url| url.host().trim_end_matches('.').to_owned()),
        );
    }
    let advertise = etcd
        .advertise
        .urls(listener.local_addr()?, etcd.tls.as_ref());
    let peers: Vec<_> = etcd
        .peers
        .iter()
        .map(|peer| Peer {
            name: peer.name.clone(),
            urls: vec![peer.url.to_string()],
        })
        .collect();
    let max_request_bytes = to_usize(etcd.max_request_bytes);
    Ok(Some(Opened {
        derived: None,
        login: None,
        advertise: Some(advertise.clone()),
        start: Box::new(move |shared| {
            let links = shared.upstream.links.clone();
            let peers = move || {
                let discovered = links.iter().flat_map(|links| links.region_gateways());
                let discovered = discovered.map(|gateway| Peer {
                    name: gateway.name,
                    urls: gateway.urls,
                });
                peers.iter().cloned().chain(discovered).collect()
            };
            let api = ApiConfig {
                peers: Arc::new(peers),
                max_request_bytes,
                metrics: Some(shared.metrics.clone()),
                expose_reserved_keys: false,
            };
            let config = FrontendConfig {
                limiter: shared.limiter.clone(),
                listener,
                tls,
                browsers,
                advertise,
                api,
            };
            Ok(Arc::new(serve(config, shared.engine.clone(), shared.tasks)))
        }),
    }))
}
