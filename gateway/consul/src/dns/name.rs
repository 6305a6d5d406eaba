//! Parses the labels in front of the Consul domain, such as `v1.web.service.eu`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// What a name refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Subject<'a> {
    Domain,
    NameServer,
    /// A name such as `service.consul`, which has no records but has names below it (RFC 8020).
    Parent,
    /// A service and an optional tag.
    Service(&'a str, Option<String>),
    Connect(&'a str),
    Node(String),
    Query(String),
    /// An address that is encoded in the name itself.
    Address(IpAddr),
}

const KINDS: [&str; 7] = [
    "service", "connect", "node", "query", "addr", "virtual", "ingress",
];

/// Parses lowercase labels into a subject and an optional region. Returns `None` if no such name can exist.
pub(super) fn parse<'a>(
    labels: &[&'a str],
    is_srv: bool,
) -> Option<(Subject<'a>, Option<&'a str>)> {
    let is_kind = |label: &&str| KINDS.contains(label) || (is_srv && label.starts_with('_'));
    let Some(position) = labels.iter().rposition(is_kind) else {
        return match labels {
            [] => Some((Subject::Domain, None)),
            ["ns"] => Some((Subject::NameServer, None)),
            ["dc" | "_tcp"] => Some((Subject::Parent, None)),
            [region] | [region, "dc"] => Some((Subject::Parent, Some(region))),
            _ => None,
        };
    };
    let (kind, parts) = match labels[position] {
        // An SRV name in the form of RFC 2782 may omit `service`.
        label if label.starts_with('_') => ("service", &labels[..=position]),
        kind => (kind, &labels[..position]),
    };
    let is_rfc2782 = parts.iter().all(|label| label.starts_with('_'));
    let subject = match (kind, parts) {
        // There is no service mesh.
        ("virtual" | "ingress", _) => return None,
        (_, []) | ("service" | "query", ["_tcp"]) => Subject::Parent,
        ("service", [name, tag]) if is_rfc2782 => {
            Subject::Service(&name[1..], (*tag != "_tcp").then(|| tag[1..].to_owned()))
        }
        ("service", [name]) => Subject::Service(name, None),
        ("service", [tag @ .., name]) => Subject::Service(name, Some(tag.join("."))),
        ("connect", [.., name]) => Subject::Connect(name),
        ("node", _) => Subject::Node(parts.join(".")),
        ("query", [name, _]) if is_rfc2782 => Subject::Query(name[1..].to_owned()),
        ("query", _) => Subject::Query(parts.join(".")),
        ("addr", [hex]) => Subject::Address(from_hex(hex)?),
        _ => return None,
    };
    match labels[position + 1..] {
        [] => Some((subject, None)),
        [region] => Some((subject, Some(region))),
        // Consul does not accept this form for prepared queries.
        [region, "dc"] if kind != "query" => Some((subject, Some(region))),
        _ => None,
    }
}

fn from_hex(hex: &str) -> Option<IpAddr> {
    match hex.len() {
        _ if hex.starts_with('+') => None,
        8 => Some(Ipv4Addr::from(u32::from_str_radix(hex, 16).ok()?).into()),
        32 => Some(Ipv6Addr::from(u128::from_str_radix(hex, 16).ok()?).into()),
        _ => None,
    }
}

/// Formats an address as the label in front of `addr`.
pub(super) fn to_hex(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{:08x}", u32::from(address)),
        IpAddr::V6(address) => format!("{:032x}", u128::from(address)),
    }
}

#[cfg(test)]
mod tests {
    use super::{Subject::*, *};

    fn read(name: &str, is_srv: bool) -> Option<(Subject<'_>, Option<&str>)> {
        parse(&name.split('.').collect::<Vec<_>>(), is_srv)
    }

    #[test]
    fn all_of_consuls_name_forms_are_parsed() {
        for (name, subject, region) in [
            ("web.service.eu.dc", Service("web", None), Some("eu")),
            (
                "v1.2.web.service",
                Service("web", Some("v1.2".into())),
                None,
            ),
            ("_web._tcp.service.eu", Service("web", None), Some("eu")),
            ("_web._v1.service", Service("web", Some("v1".into())), None),
            ("_web._tcp", Service("web", None), None),
            ("node.service", Service("node", None), None),
            ("web.connect", Connect("web"), None),
            ("a.b.c.query", Query("a.b.c".into()), None),
            ("_q._tcp.query.eu", Query("q".into()), Some("eu")),
            ("n.1.node.eu", Node("n.1".into()), Some("eu")),
            (
                "0a000001.addr.eu",
                Address([10, 0, 0, 1].into()),
                Some("eu"),
            ),
        ] {
            assert_eq!(read(name, true), Some((subject, region)), "{name}");
        }
    }

    #[test]
    fn other_names_do_not_exist() {
        for name in [
            "_web._tcp",
            "web.service.eu.peer",
            "q.query.eu.dc",
            "0a0000.addr",
            "+a000001.addr",
            "x.0a000001.addr",
            "web.virtual",
            "what.ever",
        ] {
            assert_eq!(read(name, false), None, "{name}");
        }
    }
}
