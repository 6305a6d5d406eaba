//! Network addresses that may contain host names. Names are not resolved here.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
    ops::Deref,
    str::FromStr,
};

use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};

/// An invalid address. The message omits the address, so callers prepend it: `"etcd:2379" has no scheme`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AddressError(&'static str);

const BAD_HOST: AddressError = AddressError("has no valid host");
const BAD_PORT: AddressError = AddressError("has no port from 1 to 65535");

/// An IP address in its usual spelling, or a lowercase DNS name. URLs, certificates and TLS clients accept every one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Host(String);

impl Host {
    /// Returns the host if it is an IP address.
    pub fn ip(&self) -> Option<IpAddr> {
        self.0.parse().ok()
    }

    /// Returns this host with a port, which must not be 0.
    pub fn with_port(&self, port: u16) -> HostPort {
        HostPort {
            host: self.clone(),
            port,
        }
    }
}

impl FromStr for Host {
    type Err = AddressError;

    /// An IPv6 address has no brackets.
    fn from_str(text: &str) -> Result<Self, AddressError> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(ip.into());
        }
        let name = text.to_ascii_lowercase();
        // A resolver takes a name that ends in a number for an IPv4 address. TLS refuses only the decimal ones.
        let last = name.trim_end_matches('.').rsplit('.').next();
        let hexadecimal = last.and_then(|label| label.strip_prefix("0x"));
        let is_number =
            hexadecimal.is_some_and(|digits| digits.chars().all(|c| c.is_ascii_hexdigit()));
        if is_number || DnsName::try_from(name.as_str()).is_err() {
            return Err(BAD_HOST);
        }
        Ok(Self(name))
    }
}

impl From<IpAddr> for Host {
    fn from(ip: IpAddr) -> Self {
        Self(ip.to_string())
    }
}

impl TryFrom<String> for Host {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<Host> for String {
    fn from(host: Host) -> Self {
        host.0
    }
}

impl Deref for Host {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self)
    }
}

/// A host and a port, such as `hub-1.us.example.org:7379`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostPort {
    host: Host,
    port: u16,
}

impl HostPort {
    /// Returns the lowercase name or IP address. IPv6 addresses have no brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the host if it is an IP address.
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.ip()
    }

    /// Returns the same host with another port.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        self.host.with_port(port)
    }

    /// Returns the port, which is never 0.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL for TLS at this address.
    pub fn into_https(self) -> Endpoint {
        Endpoint {
            scheme: Scheme::Https,
            address: self,
        }
    }
}

impl TryFrom<String> for HostPort {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<HostPort> for String {
    fn from(address: HostPort) -> Self {
        address.to_string()
    }
}

impl FromStr for HostPort {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        if text.contains("://") {
            return Err(AddressError("has a scheme"));
        }
        let (host, port) = if let Some(rest) = text.strip_prefix('[') {
            let (host, port) = rest.split_once(']').ok_or(BAD_HOST)?;
            let host: Ipv6Addr = host.parse().map_err(|_| BAD_HOST)?;
            (
                IpAddr::V6(host).into(),
                port.strip_prefix(':').ok_or(BAD_PORT)?,
            )
        } else {
            let (host, port) = text.rsplit_once(':').unwrap_or((text, ""));
            if host.contains(':') {
                return Err(BAD_HOST);
            }
            (host.parse()?, port)
        };
        match port.parse() {
            Ok(0) | Err(_) => Err(BAD_PORT),
            Ok(port) => Ok(Self { host, port }),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// The scheme of an [`Endpoint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Scheme {
    /// Plaintext.
    Http,
    /// TLS.
    Https,
}

/// A URL that has only a scheme, a host and a port.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Endpoint {
    scheme: Scheme,
    address: HostPort,
}

impl Endpoint {
    /// Returns the scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns the host and port.
    pub fn address(&self) -> &HostPort {
        &self.address
    }

    /// See [`HostPort::host`].
    pub fn host(&self) -> &str {
        &self.address.host
    }

    /// See [`HostPort::port`].
    pub fn port(&self) -> u16 {
        self.address.port
    }
}

impl FromStr for Endpoint {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let (scheme, rest) = match text.split_once("://") {
            Some(("http", rest)) => (Scheme::Http, rest),
            Some(("https", rest)) => (Scheme::Https, rest),
            Some(_) => return Err(AddressError("has an unknown scheme")),
            None => return Err(AddressError("has no scheme")),
        };
        let authority = rest.strip_suffix('/').unwrap_or(rest);
        if authority.contains(['/', '?', '#']) {
            return Err(AddressError("has a path after the port"));
        }
        if authority.contains('@') {
            return Err(AddressError("contains credentials"));
        }
        let address = authority.parse()?;
        Ok(Self { scheme, address })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme, self.address)
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Http => "http",
            Self::Https => "https",
        })
    }
}

/// Returns whether `text` is non-empty and has only ASCII letters, digits and `punctuation`.
pub fn is_word(text: &str, punctuation: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    !text.is_empty() && text.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_urls_round_trip() {
        for url in [
            "http://127.0.0.1:2379",
            "https://etcd-1.example.org:2379",
            "http://[::1]:1",
        ] {
            assert_eq!(url.parse::<Endpoint>().unwrap().to_string(), url);
        }
        let tidied: Endpoint = "http://ETCD:2379/".parse().unwrap();
        assert_eq!(tidied.to_string(), "http://etcd:2379");
    }

    #[test]
    fn invalid_hosts_and_ports_are_rejected() {
        for text in [
            "",
            ":1",
            "a b:1",
            "root:secret@a:1",
            "a/b:1",
            "::1:1",
            "[::g]:1",
            "2130706433:1",
            "127.1:1",
            "0x7f000001:1",
            "a..b:1",
            "-a:1",
        ] {
            assert_eq!(text.parse::<HostPort>(), Err(BAD_HOST), "{text}");
        }
        for text in ["a", "[::1]", "a:0", "a:65536", "a:http"] {
            assert_eq!(text.parse::<HostPort>(), Err(BAD_PORT), "{text}");
        }
    }
}
