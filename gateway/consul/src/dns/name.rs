//! What a name under our domain asks for.
//!
//! Owns the forms that Consul answers: services with tags and in RFC 2782's form, nodes, prepared queries,
//! addresses in hexadecimal. Names come without the domain, in lower case, label by label. It knows no
//! record and no wire.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// What is asked for, and of which region unless of ours.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedName<'a> {
    /// The thing.
    pub subject: Subject<'a>,
    /// The region that the name says.
    pub region: Option<&'a str>,
}

/// A thing that a name stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject<'a> {
    /// The domain itself.
    Domain,
    /// Whoever answers for it.
    NameServer,
    /// A name such as `service.consul`, which has no records but has names below it (RFC 8020).
    Parent,
    /// Instances of a service.
    Service {
        /// Its name.
        name: &'a str,
        /// A tag they must have.
        tag: Option<String>,
        /// Connect-capable endpoints only.
        connect: bool,
    },
    /// A node.
    Node(String),
    /// A prepared query, by name or id.
    Query(String),
    /// The address that the name itself is.
    Address(IpAddr),
}

/// Reads the labels before the domain; `service_type` says that SRV records are asked for, where the
/// label `service` may be left out. None if no such name can be.
pub fn parse<'a>(labels: &[&'a str], is_srv: bool) -> Option<ParsedName<'a>> {
    if labels.is_empty() {
        return Some(ParsedName {
            subject: Subject::Domain,
            region: None,
        });
    }
    if labels == ["ns"] {
        return Some(ParsedName {
            subject: Subject::NameServer,
            region: None,
        });
    }
    let Some((at, kind)) = kind(labels, is_srv) else {
        let region = match labels {
            ["dc" | "_tcp"] => None,
            [region] | [region, "dc"] => Some(*region),
            _ => return None,
        };
        return Some(ParsedName {
            subject: Subject::Parent,
            region,
        });
    };
    let (parts, rest) = (&labels[..at.parts], &labels[at.rest..]);
    let subject = match kind {
        _ if parts.is_empty() => Subject::Parent,
        Kind::Service | Kind::Query if parts == ["_tcp"] => Subject::Parent,
        Kind::Service => service(parts)?,
        Kind::Connect => Subject::Service {
            name: parts.last()?,
            tag: None,
            connect: true,
        },
        Kind::Node => Subject::Node(joined(parts)?),
        Kind::Query => match parts {
            [name, protocol] if name.starts_with('_') && protocol.starts_with('_') => {
                Subject::Query(name[1..].to_owned())
            }
            parts => Subject::Query(joined(parts)?),
        },
        Kind::Address => match parts {
            [hex] => Subject::Address(address(hex)?),
            _ => return None,
        },
    };
    // A prepared query takes the bare region alone, as Consul has it.
    let region = match (kind, rest) {
        (_, []) => None,
        (_, [region]) => Some(*region),
        (Kind::Query, _) => return None,
        (_, [region, "dc"]) => Some(*region),
        (_, _) => return None,
    };
    Some(ParsedName { subject, region })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Service,
    Connect,
    Node,
    Query,
    Address,
}

/// Where the labels of the thing end, and where what comes after the kind begins.
struct At {
    parts: usize,
    rest: usize,
}

/// The last label that is a kind's.
fn kind(labels: &[&str], is_srv: bool) -> Option<(At, Kind)> {
    for (index, label) in labels.iter().enumerate().rev() {
        let kind = match *label {
            "service" => Kind::Service,
            "connect" => Kind::Connect,
            "node" => Kind::Node,
            "query" => Kind::Query,
            "addr" => Kind::Address,
            // Service meshes are not ours: no such names.
            "virtual" | "ingress" => return None,
            label if is_srv && label.starts_with('_') => {
                let at = At {
                    parts: index + 1,
                    rest: index + 1,
                };
                return Some((at, Kind::Service));
            }
            _ => continue,
        };
        let at = At {
            parts: index,
            rest: index + 1,
        };
        return Some((at, kind));
    }
    None
}

fn service<'a>(parts: &[&'a str]) -> Option<Subject<'a>> {
    let (name, tags) = parts.split_last()?;
    if let [service] = tags
        && service.starts_with('_')
        && name.starts_with('_')
    {
        let tag = &name[1..];
        return Some(Subject::Service {
            name: &service[1..],
            tag: (tag != "tcp").then(|| tag.to_owned()),
            connect: false,
        });
    }
    Some(Subject::Service {
        name,
        tag: joined(tags),
        connect: false,
    })
}

fn joined(parts: &[&str]) -> Option<String> {
    (!parts.is_empty()).then(|| parts.join("."))
}

fn address(hex: &str) -> Option<IpAddr> {
    let number = |hex: &str| {
        hex.bytes()
            .all(|byte| byte.is_ascii_hexdigit())
            .then(|| u128::from_str_radix(hex, 16).ok())
            .flatten()
    };
    match hex.len() {
        8 => Some(Ipv4Addr::from(u32::try_from(number(hex)?).ok()?).into()),
        32 => Some(Ipv6Addr::from(number(hex)?).into()),
        _ => None,
    }
}

/// The address that a reverse name is of.
pub fn reverse(labels: &[&str]) -> Option<IpAddr> {
    match labels {
        [parts @ .., "in-addr", "arpa"] if parts.len() == 4 => {
            let mut octets = [0u8; 4];
            for (octet, label) in octets.iter_mut().rev().zip(parts) {
                *octet = label.parse().ok()?;
            }
            Some(Ipv4Addr::from(octets).into())
        }
        [parts @ .., "ip6", "arpa"] if parts.len() == 32 => {
            let mut number = 0u128;
            for label in parts.iter().rev() {
                let digit = (label.len() == 1).then(|| label.chars().next()).flatten()?;
                number = number << 4 | u128::from(digit.to_digit(16)?);
            }
            Some(Ipv6Addr::from(number).into())
        }
        _ => None,
    }
}

/// An address as the label before `addr`.
pub fn hex(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{:08x}", u32::from(address)),
        IpAddr::V6(address) => format!("{:032x}", u128::from(address)),
    }
}

#[cfg(test)]
mod tests;
