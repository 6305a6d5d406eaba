//! Decides who is an operator.

use std::{path::Path, sync::Arc};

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
    /// The accepted origins and host names.
    pub browsers: BrowserPolicy,
}

impl Access {
    pub(super) fn is_operator(
        &self,
        headers: &HeaderMap,
        common_name: Option<&String>,
        local_token: Option<&String>,
    ) -> bool {
        let is_valid = |sent: &str| {
            let configured = self
                .tokens
                .as_ref()
                .map(Reloading::current)
                .unwrap_or_default();
            let mut tokens = configured.iter().chain(local_token);
            tokens.any(|token| verify_slices_are_equal(token.as_bytes(), sent.as_bytes()).is_ok())
        };
        common_name.is_some_and(|name| self.operators.contains(name))
            || bearer_token(headers).is_some_and(is_valid)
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

/// Reads a file with one token per line. An empty file has no tokens.
///
/// # Errors
/// If the file cannot be read, or a token is short enough to be guessed.
pub fn read_tokens(path: &Path) -> Result<Vec<String>, TlsError> {
    const REMEDY: &str = "use a file with one token per line, as `openssl rand -hex 32` prints";
    let text = std::fs::read_to_string(path).map_err(|error| TlsError::new(path, error, REMEDY))?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let parse = |line: &str| {
        if line.len() < TOKEN_LENGTH_MIN || !line.bytes().all(|byte| byte.is_ascii_graphic()) {
            let problem =
                format!("a token needs at least {TOKEN_LENGTH_MIN} ASCII characters and no spaces");
            return Err(TlsError::new(path, problem, REMEDY));
        }
        Ok(line.to_owned())
    };
    lines.map(parse).collect()
}
