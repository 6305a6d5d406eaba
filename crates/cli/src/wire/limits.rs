//! Converts `[gateway.limits]` for the limiter.

use meridian_conf::Conf;
use meridian_runtime::limits::{ClientLimits, Limit, Resource};

use super::bytes_bound;

pub(super) fn client_limits(conf: &Conf) -> ClientLimits {
    let mut limits = ClientLimits::default();
    let Some(configured) = conf.roles.gateway().map(|gateway| &gateway.limits) else {
        return limits;
    };
    limits.dns_responses_per_second = configured.dns_responses_per_second;
    for (resource, limit) in [
        (Resource::Connections, configured.connections),
        (Resource::Streams, configured.streams),
        (Resource::HomeStreams, configured.home_streams),
        (Resource::Watches, configured.watches),
        (Resource::RequestBytes, configured.request_bytes),
        (Resource::ResponseBytes, configured.response_bytes),
        (Resource::EventBytes, configured.event_bytes),
    ] {
        let (per_client, total) = (bytes_bound(limit.per_client), bytes_bound(limit.total));
        limits = limits.with(resource, Limit { per_client, total });
    }
    limits
}
