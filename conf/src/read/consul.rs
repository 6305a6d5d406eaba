//! Reads `[gateway.consul]`: the Consul door.

mod answers;

use std::{net::IpAddr, path::Path, time::Duration};

use ipnet::IpNet;

use super::{NO_DEFAULT, cluster, listener};
use crate::{
    ClientNode, ConsulChecks,
    schema::{Consul, NodeMeta, Secret},
    section::{Raw, Section, Wrong},
    values,
};

/// A day old is not discovery any more.
const MAX_STALE: (Duration, Duration) = (Duration::ZERO, Duration::from_secs(86_400));

/// What is kept under here is ours, but KV may be put below.
const RESERVED: &str = "meridian/";

pub(super) fn read(consul: &mut Section<'_>, folder: &Path) -> Option<Consul> {
    let http = consul.required("http", NO_DEFAULT, values::address);
    let dns = consul.optional("dns", values::address);
    let tls = consul.section("tls", |s| listener::tls(s, folder));
    let dns_tls = consul.section("dns_tls", |s| listener::dns_tls(s, folder));
    let allow_plaintext = consul.required("allow_plaintext", NO_DEFAULT, values::truth);
    let browsers = listener::browsers(consul);
    let domain = consul.required("domain", NO_DEFAULT, domain);
    let recursors = consul.list("recursors", values::address);
    let kv_prefix = consul.required("kv_prefix", NO_DEFAULT, kv_prefix);
    let discovery_max_stale = consul.required("discovery_max_stale", NO_DEFAULT, |raw| {
        values::duration(raw, MAX_STALE.0, MAX_STALE.1)
    });
    let tokens = consul.list("tokens", token);
    let allow_open = consul.required("allow_open", NO_DEFAULT, values::truth);
    let agent = consul.optional("agent", values::name);
    let address = consul.optional("address", address);
    let node_id = consul.optional("node_id", node_id);
    let node_meta = consul.list("node_meta", node_meta);
    let client_nodes = consul.list("client_nodes", client_node);
    let trusted_proxies = consul.list("trusted_proxies", network);
    let checks = consul.section("checks", health_checks);
    let advertise = consul.optional("advertise", values::address);
    let login = cluster::read_login(consul, folder);
    let query = consul.required_section("query", "for prepared queries", answers::query);
    let zone = consul.required_section("zone", "for DNS", answers::zone);
    let read = Consul {
        http: http?,
        dns: dns?,
        tls: tls?,
        dns_tls: dns_tls?,
        allow_plaintext: allow_plaintext?,
        browsers: browsers?,
        domain: domain?,
        recursors: recursors?.unwrap_or_default(),
        kv_prefix: kv_prefix?,
        discovery_max_stale: discovery_max_stale?,
        tokens: tokens?.unwrap_or_default(),
        allow_open: allow_open?,
        agent: agent?,
        address: address?,
        node_id: node_id?,
        node_meta: node_meta?.unwrap_or_default(),
        client_nodes: client_nodes?.unwrap_or_default(),
        trusted_proxies: trusted_proxies?.unwrap_or_default(),
        checks: checks?.unwrap_or_default(),
        advertise: advertise?,
        login: login?,
        query: query?,
        zone: zone?,
    };
    check(consul, &read).then_some(read)
}

/// Whether the fields go together.
fn check(consul: &Section<'_>, read: &Consul) -> bool {
    let open = read.tokens.is_empty() && !read.allow_open;
    let mut right = true;
    if open && !read.http.ip().is_loopback() {
        let wrong = format!(
            "{} can be reached from other machines, and no token is asked for",
            read.http
        );
        let mend = "give tokens, listen on 127.0.0.1, or set allow_open = true";
        consul.report("http", false, Wrong::new(wrong, mend));
        right = false;
    }
    if open && read.login.is_some() {
        let wrong =
            "is given, and no token is asked for: whoever reaches the port would be that user";
        let mend = "give tokens, or set allow_open = true";
        consul.report("user", false, Wrong::new(wrong, mend));
        right = false;
    }
    let everywhere = read.http.ip().is_unspecified();
    if everywhere && read.advertise.is_none() {
        let wrong = format!(
            "is missing, and {} is no address that others reach",
            read.http
        );
        let mend = "give the address by which other machines reach it";
        consul.report("advertise", false, Wrong::new(wrong, mend));
        right = false;
    }
    right
}

fn domain(raw: &Raw) -> Result<String, Wrong> {
    const RIGHT: &str = "give a domain, as in \"consul\" or \"sd.example.org\"";
    let text = values::text(raw, RIGHT)?
        .trim_end_matches('.')
        .to_lowercase();
    let label = |label: &str| {
        let known = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        (1..=63).contains(&label.len()) && label.chars().all(known)
    };
    if text.len() <= 200 && text.split('.').all(label) {
        Ok(text)
    } else {
        Err(Wrong::new(format!("{text:?} is no domain"), RIGHT))
    }
}

fn kv_prefix(raw: &Raw) -> Result<String, Wrong> {
    const RIGHT: &str = "give what KV keys begin with, as in \"consul/\"; it may not be empty";
    let text = values::text(raw, RIGHT)?;
    let ours = "meridian/v1/consul/kv/";
    if text.is_empty() {
        return Err(Wrong::new("is empty", RIGHT));
    }
    if RESERVED.starts_with(text) || (text.starts_with(RESERVED) && !text.starts_with(ours)) {
        return Err(Wrong::new(
            format!("{text:?} holds keys of meridian itself"),
            RIGHT,
        ));
    }
    Ok(text.to_owned())
}

fn token(raw: &Raw) -> Result<Secret, Wrong> {
    const RIGHT: &str = "give a secret text, as `uuidgen` prints one";
    match values::text(raw, RIGHT)? {
        "<hidden>" => {
            let wrong = "is what `meridian config check` shows instead of a token";
            Err(Wrong::new(wrong, RIGHT))
        }
        text if text.chars().all(|c| c.is_ascii_graphic()) && text.len() >= 8 => {
            Ok(Secret::new(text))
        }
        _ => Err(Wrong::new(
            "is shorter than 8 characters, or has blanks",
            RIGHT,
        )),
    }
}

fn node_id(raw: &Raw) -> Result<String, Wrong> {
    const RIGHT: &str = "give a UUID, as `uuidgen` prints one";
    let text = values::text(raw, RIGHT)?.to_lowercase();
    let digits = [8, 4, 4, 4, 12];
    let parts: Vec<_> = text.split('-').collect();
    let is_hex = |part: &&str| part.bytes().all(|byte| byte.is_ascii_hexdigit());
    if parts.iter().map(|part| part.len()).eq(digits) && parts.iter().all(is_hex) {
        Ok(text)
    } else {
        Err(Wrong::new(format!("{text:?} is no UUID"), RIGHT))
    }
}

fn node_meta(raw: &Raw) -> Result<NodeMeta, Wrong> {
    const RIGHT: &str = "give a name and a value, as in \"rack:7\"";
    let text = values::text(raw, RIGHT)?;
    match text.split_once(':') {
        Some((name, value)) if !name.is_empty() => Ok(NodeMeta {
            name: name.to_owned(),
            value: value.to_owned(),
        }),
        _ => Err(Wrong::new(format!("{text:?} has no name and value"), RIGHT)),
    }
}

fn address(raw: &Raw) -> Result<String, Wrong> {
    const RIGHT: &str = "give an IP address or a host name, as in \"10.0.0.5\"";
    match values::text(raw, RIGHT)? {
        text if !text.is_empty() && !text.contains(['/', ' ']) => Ok(text.to_owned()),
        text => Err(Wrong::new(format!("{text:?} is no address"), RIGHT)),
    }
}

fn health_checks(checks: &mut Section<'_>) -> Option<ConsulChecks> {
    let allow_networks = checks.list("allow_networks", network);
    let deny_networks = checks.list("deny_networks", network);
    let allow_methods = checks.list("allow_methods", http_name);
    let allow_headers = checks.list("allow_headers", http_name);
    let default = ConsulChecks::default();
    Some(ConsulChecks {
        allow_networks: allow_networks?.unwrap_or(default.allow_networks),
        deny_networks: deny_networks?.unwrap_or(default.deny_networks),
        allow_methods: allow_methods?.unwrap_or(default.allow_methods),
        allow_headers: allow_headers?.unwrap_or(default.allow_headers),
    })
}

fn network(raw: &Raw) -> Result<IpNet, Wrong> {
    const RIGHT: &str = "give an IP address or a network, as in \"10.1.0.0/16\"";
    let text = values::text(raw, RIGHT)?;
    text.parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
        .map_err(|_| Wrong::new(format!("{text:?} is not a network"), RIGHT))
}

fn http_name(raw: &Raw) -> Result<String, Wrong> {
    const RIGHT: &str = "give the name of an HTTP method or header, or \"*\" for all";
    let text = values::text(raw, RIGHT)?;
    let valid = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if text == "*" || (!text.is_empty() && text.chars().all(valid)) {
        return Ok(text.to_owned());
    }
    Err(Wrong::new(format!("{text:?} is not a valid name"), RIGHT))
}

fn client_node(raw: &Raw) -> Result<ClientNode, Wrong> {
    const RIGHT: &str = "give a node name and an IP address, as in \"web-1=10.0.0.5\"";
    let text = values::text(raw, RIGHT)?;
    let parsed = text.split_once('=').and_then(|(name, address)| {
        values::check_name(name).ok()?;
        Some(ClientNode {
            name: name.to_owned(),
            address: address.parse().ok()?,
        })
    });
    parsed.ok_or_else(|| Wrong::new(format!("{text:?} is not NAME=ADDRESS"), RIGHT))
}
