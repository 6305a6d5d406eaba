//! A parsed HTTP request, and the parameters that many endpoints share.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use http::{HeaderMap, Method, Uri, request::Parts};
use meridian_home::{Durability, durability};
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;

use crate::{
    checks::Checks,
    config::Settings,
    decode::{self, Mode},
    error::{ApiError, Result, api_error, ensure},
    filter::{Filter, schema::Schema},
    keys::private_prefixes,
    model::or_default,
    nodes::Agent,
    records::Records,
    store::{Caller, Store},
};

/// Everything that a handler needs.
pub(super) struct ApiRequest {
    pub(super) settings: Arc<Settings>,
    pub(super) store: Arc<Store>,
    pub(super) checks: Arc<Checks>,
    pub(super) method: Method,
    pub(super) uri: Uri,
    /// Percent-decoded, and not normalized: a KV key may contain `//` or `..`.
    pub(super) path: String,
    /// The variable part of the path, such as a key or a service name.
    pub(super) name: String,
    pub(super) body: Vec<u8>,
    params: Vec<(String, String)>,
    pub(super) headers: HeaderMap,
    peer: IpAddr,
    /// Whether ACLs have removed anything from the result.
    pub(super) is_filtered: AtomicBool,
    /// Whether its permissions have been consulted.
    pub(super) is_authorized: AtomicBool,
    /// Whether a check for write access has passed.
    pub(super) may_write: AtomicBool,
    /// Whether the gateway made the request itself, so that ACLs do not apply.
    pub(super) is_trusted: bool,
}

impl Caller for ApiRequest {
    type Error = ApiError;

    fn is_authorized(&self) -> bool {
        self.is_trusted || self.is_authorized.load(Relaxed)
    }

    /// No handler runs with an invalid header.
    fn durability(&self) -> Durability {
        let header = self.headers.get(durability::DURABILITY);
        header
            .and_then(|value| durability::parse(value.as_bytes()))
            .unwrap_or_default()
    }

    fn protects(&self, key: &[u8]) -> bool {
        let table = &self.settings.table;
        let prefixes = private_prefixes(&table.kv_prefix);
        (!table.tokens.is_empty()
            || self
                .store
                .catalog
                .read(|index| Records::of(index).has_acls()))
            && (prefixes.iter()).any(|prefix| key.starts_with(prefix.as_bytes()))
    }
}

impl ApiRequest {
    pub(super) fn new(
        settings: Arc<Settings>,
        store: Arc<Store>,
        checks: Arc<Checks>,
        parts: Parts,
        body: Vec<u8>,
        peer: IpAddr,
    ) -> Result<Self> {
        let query = parts.uri.query().unwrap_or_default();
        Ok(Self {
            settings,
            store,
            checks,
            path: decode_path(parts.uri.path())?,
            name: String::new(),
            params: decode_query(query),
            uri: parts.uri,
            method: parts.method,
            headers: parts.headers,
            body,
            peer,
            is_filtered: AtomicBool::new(false),
            is_authorized: AtomicBool::new(false),
            may_write: AtomicBool::new(false),
            is_trusted: false,
        })
    }

    /// Returns [`Self::name`], or the error `Missing <description>` if it is empty.
    pub(super) fn required_name(&self, description: &str) -> Result<&str> {
        ensure!(!self.name.is_empty(), BAD_REQUEST, "Missing {description}");
        Ok(&self.name)
    }

    /// Returns all values of a query parameter.
    pub(super) fn params(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.params
            .iter()
            .filter_map(move |(key, value)| (key == name).then_some(value.as_str()))
    }

    pub(super) fn param(&self, name: &'static str) -> Option<&str> {
        self.params(name).next()
    }

    pub(super) fn non_empty(&self, name: &'static str) -> Option<&str> {
        self.param(name).filter(|value| !value.is_empty())
    }

    pub(super) fn has(&self, name: &'static str) -> bool {
        self.param(name).is_some()
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the secret of the token that the client sent.
    pub(super) fn token(&self) -> Option<&str> {
        let bearer = self
            .header("authorization")
            .and_then(|value| value.split_once(' '));
        let bearer = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let sent = [
            self.param("token"),
            self.header("x-consul-token"),
            bearer.map(|(_, secret)| secret.trim()),
        ];
        sent.into_iter().flatten().find(|secret| !secret.is_empty())
    }

    pub(super) fn json<T: DeserializeOwned>(&self, mode: Mode) -> Result<T> {
        decode::from_slice(&self.body, mode)
            .map_err(|error| api_error!(BAD_REQUEST, "Request decode failed: {error}"))
    }

    /// Applies Consul's size limit to the body. `setting` is Consul's name for that limit.
    pub(super) fn check_size(&self, setting: &str) -> Result<()> {
        let limit = self.settings.table.kv_max_value_size as usize;
        ensure!(
            self.body.len() <= limit,
            PAYLOAD_TOO_LARGE,
            "Request body({} bytes) too large, max size: {limit} bytes. \
             See https://www.consul.io/docs/agent/options.html#{setting}.",
            self.body.len()
        );
        Ok(())
    }

    pub(super) fn filter(&self, schema: &'static Schema) -> Result<Filter> {
        self.non_empty("filter")
            .map_or(Ok(Filter::default()), |text| Filter::new(text, schema))
    }

    /// Whether this is a service discovery request: one to the catalog or health API.
    pub(super) fn is_discovery(&self) -> bool {
        self.path.starts_with("/v1/catalog/") || self.path.starts_with("/v1/health/")
    }

    /// Returns the requested region, by default the gateway's own.
    pub(super) fn region(&self) -> Result<String> {
        self.region_from_body("")
    }

    /// Like [`Self::region`], but a `Datacenter` field in the body takes precedence.
    pub(super) fn region_from_body(&self, datacenter: &str) -> Result<String> {
        let param = self.non_empty("datacenter").or(self.non_empty("dc"));
        let region = or_default(datacenter, param.unwrap_or(&self.store.region)).to_lowercase();
        ensure!(
            region == self.store.region || self.store.known_regions().contains(&region),
            "No path to datacenter"
        );
        Ok(region)
    }

    /// Returns the Consul agent that represents the client's machine.
    pub(super) fn agent(&self) -> Agent {
        Agent::for_client(
            &self.store,
            self.machine_address(&self.settings.table.trusted_proxies),
        )
    }

    /// Returns the address that the client claims to have. Use it only to sort results.
    pub(super) fn claimed_address(&self) -> IpAddr {
        let first_hop = || {
            self.header("x-forwarded-for")?
                .split(',')
                .next()?
                .trim()
                .parse()
                .ok()
        };
        first_hop().unwrap_or(self.peer).to_canonical()
    }

    /// The address of the client's machine. Unlike `claimed_address`, it follows `X-Forwarded-For` only through
    /// trusted proxies, so a client cannot choose it.
    pub(super) fn machine_address(&self, proxies: &[ipnet::IpNet]) -> IpAddr {
        let lines = self.headers.get_all("x-forwarded-for").iter();
        let mut hops = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
        let mut machine = self.peer.to_canonical();
        while proxies.iter().any(|proxy| proxy.contains(&machine)) {
            let hop = hops.next_back().and_then(|hop| {
                // Some load balancers append the client's port.
                let hop = std::str::from_utf8(hop).ok()?.trim();
                let with_port = hop.parse::<std::net::SocketAddr>().map(|hop| hop.ip());
                with_port.or_else(|_| hop.parse::<IpAddr>()).ok()
            });
            match hop.map(|hop| hop.to_canonical()) {
                // If a remote proxy reports a loopback address, the client is on the proxy's machine.
                Some(hop) if !hop.is_loopback() || machine.is_loopback() => machine = hop,
                _ => break,
            }
        }
        machine
    }
}

/// Returns `None` for a malformed escape or invalid UTF-8.
fn percent_decode(text: &str) -> Option<String> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let is_valid = text.split('%').skip(1).all(is_escape);
    let decoded = percent_decode_str(text).decode_utf8().ok()?;
    is_valid.then(|| decoded.into_owned())
}

/// Drops parameters with a malformed escape, like Go's `URL.Query`.
fn decode_query(query: &str) -> Vec<(String, String)> {
    let decode = |pair: &str| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        percent_decode(name).zip(percent_decode(value))
    };
    let query = query.replace('+', " ");
    query.split_terminator('&').filter_map(decode).collect()
}

fn decode_path(path: &str) -> Result<String> {
    let decoded = percent_decode(path)
        .ok_or_else(|| api_error!(BAD_REQUEST, "Bad request: invalid escape in the URL path"))?;
    ensure!(
        !decoded.contains(char::is_control),
        BAD_REQUEST,
        "Bad request: URL path contains non-printable characters"
    );
    Ok(decoded)
}

#[cfg(test)]
mod tests {
    use super::{decode_path, decode_query};

    #[test]
    fn query_parameters_with_malformed_escapes_are_dropped() {
        let params = decode_query("tag=a+b%2B%26=&recurse=%zz&note=9%&%2=x&stale");
        let expected = [("tag", "a b+&="), ("stale", "")];
        assert_eq!(params, expected.map(|(k, v)| (k.to_owned(), v.to_owned())));
    }

    #[test]
    fn path_is_decoded_once_and_must_be_printable() {
        assert_eq!(
            decode_path("/v1/kv/a%2Fb//c+d/%252f").unwrap(),
            "/v1/kv/a/b//c+d/%2f"
        );
        for path in ["/a%0ab", "/%ff", "/%zz", "/%2"] {
            assert_eq!(decode_path(path).unwrap_err().status, 400, "{path}");
        }
    }
}
