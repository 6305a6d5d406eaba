//! Converts `[gateway.limits]` for the limiter.

use meridian_conf::Conf;
use meridian_runtime::limits::{ClientLimits, Limit, Resource};

use super::to_usize;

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
        let (per_client, total) = (to_usize(limit.per_client), to_usize(limit.total));
        limits = limits.with(resource, Limit { per_client, total });
    }
    limits
}
