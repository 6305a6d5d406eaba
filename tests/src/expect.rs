//! What a test says about an answer; a refusal names the thing, what came and what should have.

use std::fmt::Debug;

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::etcdserverpb::ResponseHeader;
use tonic::{Code, Status};

/// `got` is `want`.
///
/// # Errors
/// When it is not.
pub fn same<G: PartialEq<W> + Debug, W: Debug>(what: &str, got: G, want: W) -> Result<()> {
    ensure!(got == want, "{what}: got {got:?}, want {want:?}");
    Ok(())
}

/// The call was refused with this code and this text, to the letter.
///
/// # Errors
/// When it succeeded or was refused otherwise.
pub fn refused<T: Debug>(answer: Result<T, Status>, code: Code, text: &str) -> Result<()> {
    refused_with(answer, code, |message| message == text)
        .with_context(|| format!("want {code:?} {text:?}"))
}

/// The call was refused with this code and a text that fits.
///
/// # Errors
/// When it succeeded or was refused otherwise.
pub fn refused_with<T: Debug>(
    answer: Result<T, Status>,
    code: Code,
    predicate: impl Fn(&str) -> bool,
) -> Result<()> {
    match answer {
        Ok(answer) => {
            let mut text = format!("{answer:?}");
            text.truncate(300);
            bail!("answered {text}")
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

/// The header that every answer carries.
///
/// # Errors
/// When it is missing.
pub fn header(header: Option<&ResponseHeader>) -> Result<&ResponseHeader> {
    header.context("the answer has no header")
}

/// The revision in the header.
///
/// # Errors
/// When there is no header.
pub fn revision(response_header: Option<&ResponseHeader>) -> Result<i64> {
    Ok(header(response_header)?.revision)
}

/// Returns `document` unless it contains an integer that jq or JavaScript would round.
///
/// # Errors
/// For the first such integer.
pub fn exact_numbers(document: serde_json::Value) -> Result<serde_json::Value> {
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
