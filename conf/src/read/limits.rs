//! Reads `[gateway.limits]`.

use super::NO_DEFAULT;
use crate::{
    schema::{Limit, Limits},
    section::Section,
    values,
};

/// A smaller byte limit is probably a mistake in the unit.
const BYTES_MIN: u64 = 16 << 20;

const MAX: u64 = 1 << 40;

pub(super) fn read(limits: &mut Section<'_>) -> Option<Limits> {
    let connections = limit(limits, "connections", 1);
    let streams = limit(limits, "streams", 1);
    let home_streams = limit(limits, "home_streams", 1);
    let watches = limit(limits, "watches", 1);
    let request_bytes = limit(limits, "request_bytes", BYTES_MIN);
    let response_bytes = limit(limits, "response_bytes", BYTES_MIN);
    let event_bytes = limit(limits, "event_bytes", BYTES_MIN);

    let rate = limits.required("dns_responses_per_second", NO_DEFAULT, |raw| {
        values::count(raw, 0, 1_000_000)
    });
    Some(Limits {
        dns_responses_per_second: rate?,
        connections: connections?,
        streams: streams?,
        home_streams: home_streams?,
        watches: watches?,
        request_bytes: request_bytes?,
        response_bytes: response_bytes?,
        event_bytes: event_bytes?,
    })
}

fn limit(limits: &mut Section<'_>, key: &'static str, min: u64) -> Option<Limit> {
    limits.required_section(key, "per_client and total", |limit| {
        let [per_client, total] = ["per_client", "total"]
            .map(|key| limit.required(key, NO_DEFAULT, |raw| values::count(raw, min, MAX)));
        Some(Limit {
            per_client: per_client?,
            total: total?,
        })
    })
}
