//! A request, taken apart.
//!
//! Invariant: the path is decoded once; a KV key in it is whatever follows, slashes and all.

use std::net::IpAddr;

use bytes::Bytes;
use http::{HeaderMap, Method, request::Parts};
use serde::de::DeserializeOwned;

use super::ApiError;
use crate::decode::{self, Names, Unknown};

/// A request.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) method: Method,
    /// Decoded, with its first slash.
    pub(crate) path: String,
    params: Vec<(String, String)>,
    headers: HeaderMap,
    pub(crate) body: Bytes,
    /// Who asks: the first of `X-Forwarded-For`, or else the connection's other end.
    pub(crate) source: IpAddr,
    peer: IpAddr,
}

impl Request {
    /// Takes a request apart.
    pub(crate) fn new(parts: &Parts, body: Bytes, peer: IpAddr) -> Result<Self, ApiError> {
        let path = decoded(parts.uri.path(), Plus::IsPlus)
            .ok_or_else(|| ApiError::bad_request("the path is no text"))?;
        if path.chars().any(char::is_control) {
            return Err(ApiError::bad_request(
                "Bad request: URL path contains non-printable characters",
            ));
        }
        let query = parts.uri.query().unwrap_or_default();
        let pairs = query.split('&').filter(|pair| !pair.is_empty());
        let params = pairs.filter_map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Some((
                decoded(name, Plus::IsSpace)?,
                decoded(value, Plus::IsSpace)?,
            ))
        });
        let forwarded = parts.headers.get("x-forwarded-for");
        let forwarded = forwarded.and_then(|value| value.to_str().ok()?.split(',').next());
        let source = forwarded.and_then(|first| first.trim().parse().ok());
        Ok(Self {
            method: parts.method.clone(),
            path,
            params: params.collect(),
            headers: parts.headers.clone(),
            body,
            source: source.unwrap_or(peer),
            peer,
        })
    }

    /// The address of the client's machine. Unlike `source`, it follows `X-Forwarded-For` only through
    /// trusted proxies, so a client cannot choose it.
    pub(crate) fn machine(&self, proxies: &[ipnet::IpNet]) -> IpAddr {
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
                // A remote proxy's loopback client is on the proxy's machine.
                Some(hop) if !hop.is_loopback() || machine.is_loopback() => machine = hop,
                _ => break,
            }
        }
        machine
    }

    /// A parameter's value; empty for one that is there without.
    pub(crate) fn param(&self, name: &str) -> Option<&str> {
        let found = self.params.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }

    /// All values of a parameter that may come several times.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let found = self.params.iter().filter(move |(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }

    /// A parameter that has a value.
    pub(crate) fn non_empty(&self, name: &str) -> Option<&str> {
        self.param(name).filter(|value| !value.is_empty())
    }

    /// Whether a parameter is there at all.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.param(name).is_some()
    }

    /// The datacenter asked for; none for this one.
    pub(crate) fn region(&self) -> Option<&str> {
        self.non_empty("datacenter").or_else(|| self.non_empty("dc"))
    }

    /// A header's text.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The token shown: parameter, header, bearer, in this order.
    pub(crate) fn token(&self) -> Option<&str> {
        let bearer = || self.header("authorization")?.strip_prefix("Bearer ");
        let header = || self.header("x-consul-token");
        self.non_empty("token").or_else(header).or_else(bearer)
    }

    /// The body as a document whose unknown fields are refused.
    pub(crate) fn decoded<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        self.decoded_as(Unknown::Refused, Names::AnyCase)
    }

    /// The body as a document.
    pub(crate) fn decoded_as<T: DeserializeOwned>(
        &self,
        unknown: Unknown,
        names: Names,
    ) -> Result<T, ApiError> {
        decode::from_slice(&self.body, unknown, names)
            .map_err(|error| ApiError::bad_request(format!("Request decode failed: {error}")))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Plus {
    IsSpace,
    IsPlus,
}

fn decoded(text: &str, plus: Plus) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'%' => {
                let hex = [rest.next()?, rest.next()?];
                let hex = std::str::from_utf8(&hex).ok()?;
                u8::from_str_radix(hex, 16).ok()?
            }
            b'+' if plus == Plus::IsSpace => b' ',
            byte => byte,
        });
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests;
