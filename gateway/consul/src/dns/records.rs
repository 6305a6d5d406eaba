//! Builds DNS records from catalog data. An invalid name or address yields no record.

use std::net::IpAddr;

use hickory_proto::rr::{
    Name, RData, Record,
    rdata::{CNAME, SOA, SRV, TXT},
};
use meridian_runtime::unix_secs;

use crate::{
    catalog::Instance,
    model::{Status, StringMap},
};

/// The longest string of a TXT record.
const STRING_BYTES_MAX: usize = 255;

/// Node metadata whose key has this prefix is served without the key.
const PLAIN_TXT_PREFIX: &str = "rfc1035-";

/// Returns A or AAAA data for an IP address, and a CNAME for a host name.
pub(super) fn address(text: &str) -> Option<RData> {
    match text.parse::<IpAddr>() {
        Ok(ip) => Some(ip.into()),
        Err(_) => subdomain(text.trim_end_matches('.'), &Name::root())
            .map(|host| RData::CNAME(CNAME(host))),
    }
}

pub(super) fn srv(owner: &Name, ttl: u32, instance: &Instance, target: Name) -> Record {
    let weights = instance.service.weights();
    let weight = match instance.status {
        Status::Passing => weights.passing,
        Status::Warning => weights.warning,
        Status::Critical => 0,
    };
    let clamp = |number: i64| u16::try_from(number.clamp(0, 65_535)).unwrap_or(0);
    let port = clamp(instance.service.record.port);
    let data = SRV::new(1, clamp(weight), port, target);
    Record::from_rdata(owner.clone(), ttl, RData::SRV(data))
}

/// Uses Consul's default timers. The serial number is the current time, and may wrap.
pub(super) fn soa(domain: &Name) -> Record {
    let name = |label| subdomain(label, domain).unwrap_or_else(|| domain.clone());
    let serial = unix_secs() as u32;
    let refresh = 3600;
    let retry = 600;
    let expire = 86_400;
    let data = SOA::new(
        name("ns"),
        name("hostmaster"),
        serial,
        refresh,
        retry,
        expire,
        0,
    );
    Record::from_rdata(domain.clone(), 0, RData::SOA(data))
}

/// Returns a node's metadata as TXT records. Leaves out an entry that exceeds the 64 KiB of a record.
pub(super) fn meta(owner: &Name, meta: &StringMap, ttl: u32) -> Vec<Record> {
    let text = |(key, value): (&String, &String)| {
        if key.starts_with(PLAIN_TXT_PREFIX) {
            value.clone()
        } else {
            format!("{key}={value}")
        }
    };
    let record = |text: String| {
        let data = TXT::try_new(text.as_bytes().chunks(STRING_BYTES_MAX)).ok()?;
        Some(Record::from_rdata(owner.clone(), ttl, RData::TXT(data)))
    };
    meta.iter().map(text).filter_map(record).collect()
}

pub(super) fn subdomain(labels: &str, domain: &Name) -> Option<Name> {
    let name = Name::from_labels(labels.split('.').map(str::as_bytes)).ok()?;
    name.append_domain(domain).ok()
}
