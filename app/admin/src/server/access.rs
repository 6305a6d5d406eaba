//! Decides who is an operator.

use std::{net::IpAddr, path::Path, sync::Arc};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use http::{HeaderMap, header};
use meridian_runtime::{
    browser::BrowserPolicy,
    tls::{ReloadableServer, Reloading, TlsError},
};

const TOKEN_LENGTH_MIN: usize = 16;

/// Who may use an admin port. By default only the generated local token identifies an operator.
#[derive(Debug, Default)]
pub struct Access {
    /// TLS for the TCP listener.
    pub tls: Option<Arc<ReloadableServer>>,
    /// The operators' bearer tokens.
    pub tokens: Option<Reloading<Vec<String>>>,
    /// The common names of the operators' client certificates.
    pub operators: Vec<String>,
    /// Whether anyone may send a developer's request, whose credential the node checks.
    pub allows_developers: bool,
    /// The accepted origins and host names.
    pub browsers: BrowserPolicy,
    /// The same for the metrics port, which has no TLS.
    pub metrics_browsers: BrowserPolicy,
}

/// An authenticated operator.
#[derive(Clone, Debug)]
pub struct Operator {
    /// The certificate's common name, or which token was sent.
    pub name: String,
    /// `None` on the Unix socket.
    pub address: Option<IpAddr>,
    /// Whether the token is the local one, which only the node's own user can read.
    pub has_local_token: bool,
}

/// Who sends a request for keys.
#[derive(Clone, Debug)]
pub enum Requester {
    /// The admin port has authenticated this operator.
    Operator(Operator),
    /// Anyone who reaches the port. **The receiver must check the credential in the request.**
    Developer {
        /// `None` on the Unix socket.
        address: Option<IpAddr>,
    },
}

impl Access {
    /// Returns the operator who sends a request, if it comes from one.
    pub(super) fn operator(
        &self,
        headers: &HeaderMap,
        (address, common_name): (Option<IpAddr>, Option<&String>),
        local_token: Option<&String>,
    ) -> Option<Operator> {
        let sent = bearer_token(headers);
        let is_sent = |token: &String| {
            sent.is_some_and(|sent| {
                verify_slices_are_equal(token.as_bytes(), sent.as_bytes()).is_ok()
            })
        };
        let configured = self
            .tokens
            .as_ref()
            .map(Reloading::current)
            .unwrap_or_default();
        let has_local_token = local_token.is_some_and(is_sent);
        let name = match common_name.filter(|name| self.operators.contains(name)) {
            Some(name) => name.clone(),
            None if has_local_token => "local operator".to_owned(),
            None => format!(
                "operator token {}",
                configured.iter().position(is_sent)? + 1
            ),
        };
        Some(Operator {
            name,
            address,
            has_local_token,
        })
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Reads a file with one token per line, and again when it changes. An empty file has no tokens.
///
/// # Errors
/// If the file cannot be read, or a token is short enough to be guessed.
pub fn read_tokens(path: &Path) -> Result<Reloading<Vec<String>>, TlsError> {
    const FORMAT: &str = "write one token per line, with at least 16 ASCII characters and no spaces, as `openssl rand -hex 32` prints";
    Reloading::list(path, parse_token, FORMAT)
}

/// A comment may follow the token, which has no spaces.
fn parse_token(line: &str) -> Option<String> {
    let mut words = line.split_whitespace();
    let token = words.next()?;
    let is_valid = token.len() >= TOKEN_LENGTH_MIN
        && token.bytes().all(|byte| byte.is_ascii_graphic())
        && words.next().is_none_or(|word| word.starts_with('#'));
    is_valid.then(|| token.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comment_is_no_token() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("tokens");
        let text =
            "####################\n# token-of-a-former-operator\ntoken-of-an-operator # Ann\n";
        std::fs::write(&file, text).unwrap();
        assert_eq!(
            *read_tokens(&file).unwrap().current(),
            ["token-of-an-operator"]
        );
    }
}
