//! Assertions that return errors instead of panicking.

use std::fmt::Debug;

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::etcdserverpb::ResponseHeader;
use tonic::{Code, Status};

/// Fails unless `got` equals `want`.
pub fn same<G: PartialEq<W> + Debug, W: Debug>(what: &str, got: G, want: W) -> Result<()> {
    ensure!(got == want, "{what}: got {got:?}, want {want:?}");
    Ok(())
}

/// Fails unless the call was rejected with exactly this code and message.
pub fn refused<T: Debug>(response: Result<T, Status>, code: Code, text: &str) -> Result<()> {
    refused_with(response, code, |message| message == text)
        .with_context(|| format!("want {code:?} {text:?}"))
}

/// Fails unless the call was rejected with this code and a message that satisfies `predicate`.
pub fn refused_with<T: Debug>(
    response: Result<T, Status>,
    code: Code,
    predicate: impl Fn(&str) -> bool,
) -> Result<()> {
    match response {
        Ok(response) => {
            let mut text = format!("{response:?}");
            text.truncate(300);
            bail!("unexpected success: {text}")
        }
        Err(status) => {
            let is_expected = status.code() == code && predicate(status.message());
            ensure!(
                is_expected,
                "refused with {:?} {:?}",
                status.code(),
                status.message()
            );
            Ok(())
        }
    }
}

pub fn header(header: Option<&ResponseHeader>) -> Result<&ResponseHeader> {
    header.context("the response has no header")
}

pub fn revision(response_header: Option<&ResponseHeader>) -> Result<i64> {
    Ok(header(response_header)?.revision)
}

/// Returns `document` unless it contains an integer that jq or JavaScript would round.
pub fn require_safe_integers(document: serde_json::Value) -> Result<serde_json::Value> {
    let mut pending = vec![&document];
    while let Some(value) = pending.pop() {
        let magnitude = value.as_u64().or(value.as_i64().map(i64::unsigned_abs));
        anyhow::ensure!(
            magnitude < Some(1 << 53),
            "{value} must be a string in {document}"
        );
        pending.extend(value.as_array().into_iter().flatten());
        pending.extend(value.as_object().into_iter().flat_map(|map| map.values()));
    }
    Ok(document)
}
