//! Records made of what the catalog has.
//!
//! Invariant: what cannot be a name or an address makes no record; nothing panics.

use std::net::IpAddr;

use hickory_proto::rr::{
    Name, RData, Record, RecordType,
    rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT},
};

use super::{name, zone::Ttls};
use crate::{
    catalog::Instance,
    model::{Status, StringMap},
};

/// The longest string of a TXT record.
const STRING_BYTES_MAX: usize = 255;

/// Metadata under such a key are whole TXT records of their own.
const PLAIN_TXT: &str = "rfc1035-";

/// Where something is.
pub(super) enum Location {
    /// An address.
    Ip(IpAddr),
    /// A host with a name.
    Host(Name),
    /// Neither.
    None,
}

impl Location {
    pub(super) fn parse(text: &str) -> Self {
        match text.parse() {
            Ok(address) => Self::Ip(address),
            Err(_) if text.is_empty() => Self::None,
            Err(_) => match absolute(text) {
                Some(host) => Self::Host(host),
                None => Self::None,
            },
        }
    }

    /// Its record under `owner`, if it is of the type that is asked for.
    pub(super) fn record(&self, owner: &Name, ttl: u32, query_type: RecordType) -> Option<Record> {
        let record = match self {
            Self::Ip(ip) => address(owner, *ip, ttl),
            Self::Host(host) => {
                let alias = RData::CNAME(CNAME(host.clone()));
                let wanted = matches!(
                    query_type,
                    RecordType::A | RecordType::AAAA | RecordType::CNAME | RecordType::ANY
                );
                return wanted.then(|| Record::from_rdata(owner.clone(), ttl, alias));
            }
            Self::None => return None,
        };
        let wanted = query_type == RecordType::ANY || query_type == record.record_type();
        wanted.then_some(record)
    }
}

pub(super) fn address(owner: &Name, address: IpAddr, ttl: u32) -> Record {
    let data = match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    };
    Record::from_rdata(owner.clone(), ttl, data)
}

pub(super) fn srv(owner: &Name, ttl: u32, instance: &Instance, target: Name) -> Record {
    let weights = instance.service().weights();
    let weight = match instance.worst() {
        Status::Passing => weights.passing,
        Status::Warning => weights.warning,
        Status::Critical => 0,
    };
    let clamp = |number: i64| u16::try_from(number.clamp(0, 65_535)).unwrap_or(0);
    let port = clamp(instance.service().record.port);
    let data = SRV::new(1, clamp(weight), port, target);
    Record::from_rdata(owner.clone(), ttl, RData::SRV(data))
}

pub(super) fn ptr(owner: &Name, target: Name) -> Record {
    Record::from_rdata(owner.clone(), 0, RData::PTR(PTR(target)))
}

pub(super) fn ns(owner: &Name, server: Name) -> Record {
    Record::from_rdata(owner.clone(), 0, RData::NS(NS(server)))
}

pub(super) fn soa(domain: &Name, serial: u32, times: &Ttls) -> Record {
    let within = |label: &str| {
        domain
            .prepend_label(label)
            .unwrap_or_else(|_| domain.clone())
    };
    let number = |seconds: u32| i32::try_from(seconds).unwrap_or(i32::MAX);
    let data = SOA::new(
        within("ns"),
        within("hostmaster"),
        serial,
        number(times.refresh),
        number(times.retry),
        number(times.expire),
        times.minimum,
    );
    Record::from_rdata(domain.clone(), times.minimum, RData::SOA(data))
}

/// A node's metadata as text.
pub(super) fn meta(owner: &Name, meta: &StringMap, ttl: u32) -> Vec<Record> {
    let text = |(key, value): (&String, &String)| match key.starts_with(PLAIN_TXT) {
        true => value.clone(),
        false => format!("{key}={value}"),
    };
    let record = |text: String| {
        let strings = text.as_bytes().chunks(STRING_BYTES_MAX).collect();
        Record::from_rdata(owner.clone(), ttl, RData::TXT(TXT::from_bytes(strings)))
    };
    meta.iter().map(text).map(record).collect()
}

/// `<node>.node.<region>.<domain>`
pub(super) fn node_name(node: &str, region: &str, domain: &Name) -> Option<Name> {
    within(&format!("{node}.node.{region}"), domain)
}

/// `<service>.service.<domain>`
pub(super) fn service_name(service: &str, domain: &Name) -> Option<Name> {
    within(&format!("{service}.service"), domain)
}

/// `<hex>.addr.<region>.<domain>`
pub(super) fn address_name(address: IpAddr, region: &str, domain: &Name) -> Option<Name> {
    within(&format!("{}.addr.{region}", name::hex(address)), domain)
}

/// `ns.<domain>`
pub(super) fn name_server(domain: &Name) -> Option<Name> {
    within("ns", domain)
}

fn within(text: &str, domain: &Name) -> Option<Name> {
    let labels = text.split('.').map(str::as_bytes);
    let name = Name::from_labels(labels).ok()?;
    name.append_domain(domain).ok()
}

fn absolute(text: &str) -> Option<Name> {
    let labels = text.trim_end_matches('.').split('.').map(str::as_bytes);
    Name::from_labels(labels).ok()
}
